//! etcdctl and etcdutl take a command's flags before its name too: `etcdutl --data-dir DIR snapshot restore FILE`.

use clap::{Arg, Command};
use std::ffi::OsString;

/// `args` with the command's words moved in front of its flags, if some command accepts all flags that precede them.
pub(super) fn command_first(mut cli: Command, args: &[OsString]) -> Option<Vec<OsString>> {
    cli.build();
    let positions = find(&cli, &[], args)?;
    let rest = (1..args.len()).filter(|at| !positions.contains(at));
    Some([0].into_iter().chain(positions.iter().copied()).chain(rest).map(|at| args[at].clone()).collect())
}

/// The positions in `args` of the words of a command below `command`, whose own words are `path`.
fn find(command: &Command, path: &[&str], args: &[OsString]) -> Option<Vec<usize>> {
    if command.has_subcommands() {
        return command.get_subcommands().find_map(|below| find(below, &[path, &[below.get_name()]].concat(), args));
    }
    let mut words = args.iter().enumerate().skip(1);
    let mut positions = Vec::new();
    while let Some(name) = path.get(positions.len()) {
        let (at, word) = words.next()?;
        match word.to_str()? {
            word if word == *name => positions.push(at),
            word if value_follows(command, word)? => drop(words.next()),
            _ => {}
        }
    }
    Some(positions)
}

/// Whether the next word is this flag's value; `None` if `word` is not a flag of `command`.
fn value_follows(command: &Command, word: &str) -> Option<bool> {
    let (arg, has_value): (&Arg, bool) = match word.strip_prefix("--") {
        Some(long) => (super::etcd::find(command, long.split('=').next()?)?, long.contains('=')),
        None => {
            let mut letters = word.strip_prefix('-')?.chars();
            let short = letters.next()?;
            (command.get_arguments().find(|arg| arg.get_short() == Some(short))?, letters.next().is_some())
        }
    };
    Some(!has_value && !super::etcd::is_bool(arg))
}

#[cfg(test)]
mod tests {
    use super::super::Cli;
    use super::*;
    use clap::CommandFactory;

    fn reordered(line: &str) -> Option<String> {
        let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        command_first(Cli::command(), &args).map(|args| args.join(" ".as_ref()).to_string_lossy().into_owned())
    }

    #[test]
    fn flags_may_precede_their_command() {
        for (typed, meant) in [
            ("x --write-out=table snapshot status f", "x snapshot status --write-out=table f"),
            ("x snapshot -w table status f", "x snapshot status -w table f"),
            ("x --data-dir snapshot --mark-compacted snapshot restore f", "x snapshot restore --data-dir snapshot --mark-compacted f"),
            ("x --json --endpoints a:1 member list", "x member list --json --endpoints a:1"),
        ] {
            assert_eq!(reordered(typed).as_deref(), Some(meant));
        }
        assert_eq!(reordered("x --data-dir d volume list"), None);
    }
}
