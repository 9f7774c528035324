//! GlusterFS's `snapshot VERB` stands for `volume snapshot VERB`. `status` and `restore` are the store's, unless the program runs as `gluster`.

use super::{Snapshot, find};
use crate::Context_;
use anyhow::{Result, bail};
use clap::Subcommand;
use std::ffi::OsString;
use std::path::Path;

/// The global flags whose value is the next word.
const VALUE_FLAGS: [&str; 3] = ["--server", "--credential", "--mode"];

/// Inserts `volume` into a command line that uses an alias.
pub(crate) fn expand(args: &mut Vec<OsString>) {
    let is_word = |at: &usize| !args[*at].as_encoded_bytes().starts_with(b"-") && !VALUE_FLAGS.iter().any(|flag| args[at - 1] == *flag);
    let mut words = (1..args.len()).filter(is_word);
    let Some(at) = words.next().filter(|at| args[*at] == "snapshot") else { return };
    let verb = words.next().and_then(|verb| args[verb].to_str()).unwrap_or_default();
    // The word may be the value of one of the store's flags.
    let is_for_store = crate::snapshot::Snapshot::has_subcommand(verb) || args[..args.len().min(at + 2)].iter().any(is_store_flag);
    if Path::new(&args[0]).ends_with("gluster") || (Snapshot::has_subcommand(verb) && !is_for_store) {
        args.insert(at, "volume".into());
    }
}

fn is_store_flag(arg: &OsString) -> bool {
    let flag = arg.to_str().and_then(|arg| arg.split('=').next()).unwrap_or_default();
    flag.starts_with('-') && flag != "--json" && !VALUE_FLAGS.contains(&flag)
}

/// What to tell someone who may have meant a volume's snapshot with the store's `status` or `restore`.
pub(crate) fn hint(verb: &str) -> String {
    format!("`brickraft snapshot {verb}` reads a backup file of the store; for a volume's snapshot use `brickraft volume snapshot {verb}`")
}

/// Snapshots are always active, so this only checks that one exists.
pub(super) fn activate(c: &Context_, name: &str, words: &[String]) -> Result<()> {
    let volume = match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] | ["force"] => None,
        ["volume", volume] | ["volume", volume, "force"] => Some(volume),
        _ => bail!("usage: brickraft volume snapshot activate NAME [volume VOL] [force]"),
    };
    c.print.show(&find(c, name, volume)?, |_| format!("Snapshot activate: {name}: Snap activated successfully"));
    Ok(())
}

/// The refusal of `deactivate`, and of `activate-on-create disable`.
pub(super) const ALWAYS_ACTIVE: &str =
    "not supported yet: snapshots are always active, which costs nothing. `brickraft volume set VOL features.uss off` hides .snaps";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_verbs_of_volumes_are_aliases() {
        for (typed, is_alias) in [
            ("brickraft --mode script --json snapshot --server=h delete all", true),
            ("brickraft snapshot create restore v", true),
            ("/usr/sbin/gluster snapshot restore s", true),
            ("gluster snapshot status", true),
            ("gluster volume snapshot list", false),
            ("brickraft snapshot restore list", false),
            ("brickraft snapshot --data-dir config restore f", false),
            ("brickraft --server snapshot config check", false),
            ("brickraft snapshot", false),
        ] {
            let mut args: Vec<OsString> = typed.split(' ').map(OsString::from).collect();
            expand(&mut args);
            assert_eq!(args.join(" ".as_ref()), *typed.replacen("snapshot", "volume snapshot", is_alias.into()));
        }
    }
}
