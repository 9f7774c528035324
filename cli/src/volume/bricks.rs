//! `volume replace-brick`, `reset-brick`, `add-brick`, `remove-brick`.

use super::last_copy::ScrubFirst;
use super::rebalance;
use crate::Context_;
use crate::mistyped::did_you_mean;
use crate::print::note;
use anyhow::{Context, Result, anyhow, bail, ensure};
use brickraft_management::protocol::Ask;
use serde_json::Value;

/// What can have a value behind it.
const VALUED: [&str; 3] = ["replica", "arbiter", "transport"];

/// `[replica N] BRICK... [WORD...]`, as all commands have it that name bricks.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Words {
    pub(super) replica: Option<usize>,
    pub(super) bricks: Vec<String>,
    /// What else stands there, in its order.
    pub(super) verbs: Vec<String>,
}

/// Reads it. `verbs`: what else may stand there.
pub(super) fn read(words: &[String], verbs: &[&str]) -> Result<Words> {
    let mut read = Words { replica: None, bricks: Vec::new(), verbs: Vec::new() };
    // `replica=2` is what the options of mounts look like.
    let split = |w: &String| match w.split_once('=') {
        Some((word, value)) if VALUED.contains(&word) => vec![word.to_owned(), value.to_owned()],
        _ => vec![w.clone()],
    };
    let mut rest = words.iter().flat_map(split);
    while let Some(word) = rest.next() {
        match word.as_str() {
            "replica" => {
                let n = rest.next().context("replica needs a count, as in `replica 2`")?;
                read.replica =
                    Some(n.parse().ok().filter(|n| *n > 0).with_context(|| format!("{n} is not a replica count, as in `replica 2`"))?);
            }
            "transport" => {
                let kind = rest.next().unwrap_or_default();
                ensure!(kind == "tcp", "transport {kind} is not supported yet; leave it out for tcp");
            }
            "arbiter" | "stripe" | "disperse" | "disperse-data" | "redundancy" | "thin-arbiter" => {
                bail!("{word} volumes are not supported yet; `replica N` keeps N copies")
            }
            verb if verbs.contains(&verb) => read.verbs.push(word),
            _ if word.starts_with('/') => bail!("{word}: the host is missing; write HOST:{word}"),
            _ if !word.contains(':') => {
                bail!("{word} is not a brick; expected HOST:/DIRECTORY{}", did_you_mean(&word, verbs.iter().copied().chain(VALUED)))
            }
            _ => read.bricks.push(word),
        }
    }
    Ok(read)
}

fn done(c: &Context_, verb: &str, ask: &Ask, said: &str) -> Result<()> {
    let answer: Value = c.ask(ask).map_err(|e| anyhow!("volume {verb}: failed: {e}"))?;
    c.print.show(&answer, |a| format!("volume {verb}: success{said}{}", note(a)));
    Ok(())
}

fn healing(name: &str) -> String {
    format!("; `brickraft volume heal {name} info` shows the heal progress")
}

pub(super) fn replace(c: &Context_, name: &str, words: &[String], scrub: ScrubFirst) -> Result<()> {
    let wrong = |e: anyhow::Error| anyhow!("volume replace-brick: {e}");
    let read = read(words, &["start", "status", "pause", "abort", "commit", "force"]).map_err(wrong)?;
    let [old, new] = &read.bricks[..] else {
        bail!("volume replace-brick: usage: brickraft volume replace-brick {name} OLD-HOST:/DIR NEW-HOST:/DIR commit force")
    };
    ensure!(
        read.verbs == ["commit", "force"],
        "volume replace-brick: add `commit force` at the end: brickraft volume replace-brick {name} {old} {new} commit force"
    );
    ensure!(old != new, "volume replace-brick: to reuse the same directory, run `brickraft volume reset-brick {name} {old} commit force`");
    scrub.run(c, name, &read.bricks[..1])?;
    let ask = Ask::VolumeReplaceBrick { name: name.to_owned(), old: old.clone(), new: new.clone() };
    done(c, "replace-brick", &ask, &format!(": replace-brick commit force operation successful{}", healing(name)))
}

pub(super) fn reset(c: &Context_, name: &str, words: &[String], scrub: ScrubFirst) -> Result<()> {
    let read = read(words, &["start", "commit", "force"]).map_err(|e| anyhow!("volume reset-brick: {e}"))?;
    let brick = match &read.bricks[..] {
        [brick] => brick,
        // As GlusterFS has it: its new directory is named too.
        [brick, again] if brick == again => brick,
        [old, new] => {
            bail!("volume reset-brick: to use another directory, run `brickraft volume replace-brick {name} {old} {new} commit force`")
        }
        _ => bail!("volume reset-brick: usage: brickraft volume reset-brick {name} HOST:/DIR start | commit force"),
    };
    let verbs: Vec<&str> = read.verbs.iter().map(String::as_str).collect();
    let (start, said) = match verbs[..] {
        ["start"] => (
            true,
            format!(
                ": reset-brick start operation successful; the brick stays offline until you run\n    brickraft volume reset-brick \
                 {name} {brick} commit force"
            ),
        ),
        ["commit"] | ["commit", "force"] => (false, format!(": reset-brick commit operation successful{}", healing(name))),
        _ => bail!("volume reset-brick: add `start` at the end, and `commit force` once the disk is back"),
    };
    start.then(|| scrub.run(c, name, &read.bricks[..1])).transpose()?;
    done(c, "reset-brick", &Ask::VolumeResetBrick { name: name.to_owned(), brick: brick.clone(), start }, &said)
}

pub(super) fn add(c: &Context_, name: &str, words: &[String]) -> Result<()> {
    let read = read(words, &["force"]).map_err(|e| anyhow!("volume add-brick: {e}"))?;
    let ask = Ask::VolumeAddBrick { name: name.to_owned(), replica: read.replica, bricks: read.bricks, force: !read.verbs.is_empty() };
    let answer: Value = c.ask(&ask).map_err(|e| anyhow!("volume add-brick: failed: {e}"))?;
    c.print.show(&answer, |a| {
        let next = if a["groups"].is_null() {
            healing(name)
        } else {
            format!("; run `brickraft volume rebalance {name} start` to move files onto the new bricks")
        };
        format!("volume add-brick: success{next}{}", note(a))
    });
    Ok(())
}

pub(super) fn remove(c: &Context_, name: &str, words: &[String], scrub: ScrubFirst, wait: bool) -> Result<()> {
    let read = read(words, &["start", "status", "stop", "commit", "force"]).map_err(|e| anyhow!("volume remove-brick: {e}"))?;
    let verbs: Vec<&str> = read.verbs.iter().map(String::as_str).collect();
    let bricks = read.bricks.join(" ");
    match verbs[..] {
        ["start"] if read.replica.is_none() => {
            let ask = Ask::VolumeRemoveGroups { name: name.to_owned(), bricks: read.bricks, commit: false };
            if wait {
                return rebalance::start_and_wait(c, "remove-brick start", name, &ask);
            }
            done(
                c,
                "remove-brick start",
                &ask,
                &format!("; data is being migrated to the other bricks: brickraft volume remove-brick {name} {bricks} status"),
            )
        }
        ["status"] => rebalance::status(c, name, wait),
        ["stop"] => rebalance::stop(c, name),
        ["commit"] if read.replica.is_none() => {
            if !c.confirm("The bricks will be removed from the volume. Do you want to continue?")? {
                return Ok(());
            }
            let ask = Ask::VolumeRemoveGroups { name: name.to_owned(), bricks: read.bricks, commit: true };
            done(c, "remove-brick commit", &ask, "")
        }
        ["force"] => {
            if !c.confirm("Files that only these bricks hold will be gone from the volume. Do you want to continue?")? {
                return Ok(());
            }
            read.replica.map(|_| scrub.run(c, name, &read.bricks)).transpose()?;
            let ask = Ask::VolumeRemoveBrick { name: name.to_owned(), replica: read.replica, bricks: read.bricks };
            let answer: Value = c.ask(&ask).map_err(|e| anyhow!("volume remove-brick: failed: {e}"))?;
            let kept = "; the files stay in the directory, and `add-brick` can reuse them";
            c.print.show(&answer, |a| format!("volume remove-brick: success{}{}", if a["dropped"].is_null() { kept } else { "" }, note(a)));
            Ok(())
        }
        _ => bail!(
            "volume remove-brick: add `start`, `status`, `stop` or `commit` to migrate a replica group's data and remove it, or \
             `replica N ... force` to reduce the replica count to N"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::words;

    #[test]
    fn words_are_read_as_gluster_reads_them() {
        let read = |text: &str| super::read(&words(text), &["force", "commit"]);
        let plain = read("replica 3 a:/x b:/y force").expect("plain");
        assert_eq!(plain, Words { replica: Some(3), bricks: words("a:/x b:/y"), verbs: words("force") });
        assert_eq!(read("replica=1 a:/x").expect("as an option").replica, Some(1));
        for (typed, answer) in
            [("replica 0 a:/x", "not a replica count"), ("/x", "HOST:/x"), ("a:/x forse", "did you mean `force`?"), ("replica", "a count")]
        {
            let why = read(typed).expect_err(typed).to_string();
            assert!(why.contains(answer), "{typed}: {why}");
        }
    }
}
