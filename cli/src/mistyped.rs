//! What was probably meant by a word that is not known, and where to go with those of GlusterFS and etcd that are not here.

use clap::Command;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};
use std::error::Error as _;
use std::num::{IntErrorKind, ParseIntError};

/// Words that users of GlusterFS and etcd know: below which command, and what is said to who types them.
const ELSEWHERE: &[(&str, &[&str], &str)] = &[
    ("volume", &["tier"], "not supported yet: volumes have no storage tiers"),
    ("volume", &["inode-quota"], "`brickraft volume quota NAME enable` covers limits on objects too"),
    ("volume", &["statedump"], "not supported yet; `brickraft volume status` shows the bricks"),
    ("volume", &["clear-locks", "barrier"], "not supported yet"),
    ("volume", &["bitrot"], "use `brickraft volume scrub NAME` to verify file contents"),
    ("volume", &["sync"], "not needed: every server has the configuration of all volumes"),
    ("volume", &["log"], "servers log to standard error, and mounts to the file set with `brickraft mount -o log-file=`"),
    (
        "",
        &[
            "put",
            "get",
            "del",
            "watch",
            "txn",
            "lease",
            "lock",
            "elect",
            "user",
            "role",
            "auth",
            "endpoint",
            "alarm",
            "defrag",
            "compaction",
        ],
        "use etcdctl: ETCDCTL_API=3 etcdctl --endpoints=127.0.0.1:2379 ...",
    ),
    ("", &["umount", "unmount"], "use `umount DIRECTORY`"),
    ("", &["version"], "use `brickraft --version`"),
];

/// `ls` for `list`, `vol` for `volume`: the first letter, and others in their order.
fn shortens(word: &str, full: &str) -> bool {
    let mut letters = full.chars();
    word.len() > 1 && word.chars().next() == full.chars().next() && word.chars().all(|c| letters.any(|l| l == c))
}

/// The candidate that `word` was probably meant to be.
pub(super) fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = word.to_lowercase();
    let most = word.chars().count().div_ceil(3);
    let far = |candidate: &str| match strsim::osa_distance(&word, candidate) {
        _ if shortens(&word, candidate) => 1,
        n => n,
    };
    let near = candidates.into_iter().map(|c| (far(c), !c.starts_with(&word), c)).filter(|(far, ..)| *far <= most);
    near.min().map(|(.., candidate)| candidate)
}

/// `; did you mean ...?`, or nothing.
pub(super) fn did_you_mean<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> String {
    nearest(word, candidates).map(|c| format!("; did you mean `{c}`?")).unwrap_or_default()
}

/// The commands that were understood before the line went wrong, and the last of them.
fn understood<'a>(cli: &'a Command, args: &[String], wrong: &str) -> (String, &'a Command) {
    let mut at = cli;
    let mut path = String::new();
    for word in args.iter().skip(1).take_while(|a| *a != wrong) {
        if let Some(next) = at.find_subcommand(word) {
            path = format!("{path} {}", next.get_name());
            at = next;
        }
    }
    (path.trim_start().to_owned(), at)
}

/// Every command below `at` that is called `name`, with all its words.
fn called(at: &Command, path: &str, name: &str, found: &mut Vec<String>) {
    for command in at.get_subcommands().filter(|c| c.get_name() != "help") {
        let path = format!("{path} {}", command.get_name());
        if command.get_name() == name {
            found.push(format!("`{path}`"));
        }
        called(command, &path, name, found);
    }
}

fn unknown_command(cli: &Command, args: &[String], word: &str) -> String {
    let (path, at) = understood(cli, args, word);
    let said = format!("{path} {word}").trim_start().to_owned();
    let base = format!("brickraft {path}").trim_end().to_owned();
    if let Some((.., answer)) = ELSEWHERE.iter().find(|(below, words, _)| *below == path && words.contains(&word)) {
        return format!("{said}: {answer}");
    }
    let mut elsewhere = Vec::new();
    called(cli, "brickraft", word, &mut elsewhere);
    let here = nearest(word, at.get_subcommands().map(Command::get_name));
    let next = match (elsewhere.is_empty(), here) {
        (false, _) => format!("did you mean {}?", elsewhere.join(" or ")),
        (true, Some(meant)) => format!("did you mean `{base} {meant}`?"),
        (true, None) => format!("`{base} --help` lists the commands"),
    };
    format!("{said}: unknown command; {next}")
}

/// What is said besides to a line that the parser refused.
fn hint(cli: &Command, args: &[String], e: &Error) -> String {
    let text = |kind| match e.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    };
    match (e.kind(), text(ContextKind::InvalidArg), text(ContextKind::InvalidValue), e.get(ContextKind::ValidValue)) {
        (ErrorKind::InvalidValue, _, Some(value), Some(ContextValue::Strings(valid))) => {
            did_you_mean(value, valid.iter().map(String::as_str))
        }
        (ErrorKind::UnknownArgument, Some("--xml" | "--write-out"), ..) => "; did you mean `--json`?".into(),
        (ErrorKind::UnknownArgument, Some(flag), ..) if flag.starts_with("--") => {
            let (_, at) = understood(cli, args, flag);
            let flags: Vec<String> = at.get_arguments().filter_map(clap::Arg::get_long).map(|f| format!("--{f}")).collect();
            let flag = flag.split('=').next().unwrap_or_default();
            did_you_mean(flag, flags.iter().map(String::as_str).filter(|other| *other != flag))
        }
        (ErrorKind::UnknownArgument | ErrorKind::MissingRequiredArgument, ..) => match understood(cli, args, "").0.split_once(' ') {
            Some(("snapshot", verb @ ("status" | "restore"))) => format!("; {}", crate::volume::snapshot::aliases::hint(verb)),
            _ => String::new(),
        },
        _ => String::new(),
    }
}

/// Replaces the parsers' own descriptions of a malformed value.
fn reword(message: &str, e: &Error) -> String {
    let Some(cause) = e.source() else { return message.to_owned() };
    let original = cause.to_string();
    let range = original.split_once(" is not in ").and_then(|(_, range)| range.split_once("..="));
    let plain = match (cause.downcast_ref::<ParseIntError>().map(ParseIntError::kind), range) {
        (Some(IntErrorKind::PosOverflow | IntErrorKind::NegOverflow), _) => "the number is out of range".to_owned(),
        (Some(_), _) => "expected a whole number".to_owned(),
        (None, Some((min, max))) => format!("must be from {min} to {max}"),
        (None, None) => original.replace("value was not a boolean", "expected true or false"),
    };
    message.replace(&original, &plain)
}

/// A usage error as one line: what is wrong, what was probably meant, and the usage where the parser tells it.
pub(super) fn explain(mut cli: Command, args: &[String], e: &Error) -> String {
    cli.build();
    if let (ErrorKind::InvalidSubcommand, Some(ContextValue::String(word))) = (e.kind(), e.get(ContextKind::InvalidSubcommand)) {
        return unknown_command(&cli, args, word);
    }
    let rendered = e.to_string();
    let parts = rendered.split("\n\n").map(|part| part.split_whitespace().collect::<Vec<_>>().join(" "));
    let told = parts.filter(|p| !p.is_empty() && !p.starts_with("tip:") && !p.starts_with("For more information"));
    let line = told.collect::<Vec<_>>().join("; ");
    let line = line.strip_prefix("error: ").unwrap_or(&line);
    let (wrong, usage) = line.split_once("; Usage:").unwrap_or((line, ""));
    let wrong = reword(wrong, e);
    let usage = if usage.is_empty() { String::new() } else { format!("; usage:{usage}") };
    format!("{wrong}{}{usage}", hint(&cli, args, e))
}

#[cfg(test)]
mod tests {
    use super::super::Cli;
    use super::*;
    use clap::{CommandFactory, Parser};

    fn said(line: &str) -> String {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let text = explain(Cli::command(), &args, &Cli::try_parse_from(&args).expect_err(line));
        assert!(!text.contains('\n'), "{text}");
        text
    }

    #[test]
    fn a_usage_error_is_one_line() {
        let text = said("brickraft volume create -x replica 2 a:/b");
        assert!(text.starts_with("unexpected argument '-x' found; usage: brickraft volume create"), "{text}");
        assert!(said("brickraft volume create").starts_with("the following required arguments were not provided: <NAME>"));
    }

    #[test]
    fn a_mistyped_word_gets_the_nearest_right_one() {
        for (typed, meant) in [
            ("volum list", "`brickraft volume`"),
            ("volume lsit", "`brickraft volume list`"),
            ("volume strat v", "`brickraft volume start`"),
            ("volume stat", "`brickraft volume status`"),
            ("snapshto save x", "`brickraft snapshot`"),
            ("peer prob h", "`brickraft peer probe`"),
            ("--json peer stauts", "`brickraft peer status`"),
            ("pool ls", "`brickraft pool list`"),
            ("create v a:/b", "`brickraft volume create`"),
            ("volume probe h", "`brickraft peer probe`"),
            ("volume list --jsno", "`--json`"),
            ("volume list --sever=h", "`--server`"),
            ("volume info --xml", "`--json`"),
            ("volume start v forc", "`force`"),
            ("dev --peer-port x", "expected a whole number"),
            ("dev --peer-port 0", "must be from 1 to 65535"),
            ("server --auto-tls=maybe", "expected true or false"),
            ("volume list --write-out json", "`--json`"),
            ("frobnicate", "`brickraft --help` lists"),
            ("volume frobnicate", "`brickraft volume --help` lists"),
        ] {
            let text = said(&format!("brickraft {typed}"));
            assert!(text.contains(meant), "{typed}: {text}");
        }
    }

    #[test]
    fn words_of_glusterfs_and_etcd_are_known() {
        for (typed, answer) in [
            ("volume tier v status", "volume tier: not supported yet"),
            ("volume inode-quota v enable", "volume quota NAME enable"),
            ("volume bitrot v scrub status", "volume scrub"),
            ("put a b", "etcdctl"),
        ] {
            let text = said(&format!("brickraft {typed}"));
            assert!(text.contains(answer), "{typed}: {text}");
        }
    }
}
