//! A command that leaves a replica group with one copy in sync scrubs first, while the brick that leaves can still repair that copy.

use super::health::brick_name;
use crate::Context_;
use anyhow::{Result, anyhow};
use brickraft_fs::replica::GroupInfo;
use brickraft_management::protocol::{Ask, HealReport};
use clap::Args;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct ScrubFirst {
    /// Do not scrub first, although only one copy will be in sync afterwards
    #[arg(long)]
    no_scrub: bool,
}

impl ScrubFirst {
    /// Damage that remains does not stop the command, since the bricks that are `leaving` could not repair it.
    pub(super) fn run(self, c: &Context_, name: &str, leaving: &[String]) -> Result<()> {
        if self.no_scrub {
            return Ok(());
        }
        let warn = |why: &str| eprintln!("warning: keep the files of {} until a scrub succeeds: {why}", leaving.join(" "));
        // A volume that is stopped or down cannot be scrubbed, and its bricks must still be replaceable.
        let Ok(report) = c.ask::<HealReport>(&Ask::VolumeHealInfo { name: name.to_owned() }) else {
            warn("the other copies cannot be verified now");
            return Ok(());
        };
        if !report.groups.iter().any(|group| leaves_one_copy(&report, group, leaving)) {
            return Ok(());
        }
        eprintln!("Scrubbing {name} first, since only one copy will be in sync; --no-scrub skips this.");
        let scrub = c.ask(&Ask::VolumeScrub { name: name.to_owned() }).map_err(|e| anyhow!("volume scrub: {name}: failed: {e}"))?;
        let (_, failures) = super::scrub::complete(c, &scrub)?;
        if !failures.is_empty() {
            warn(&failures.join("; "));
        }
        Ok(())
    }
}

fn leaves_one_copy(report: &HealReport, group: &GroupInfo, leaving: &[String]) -> bool {
    let in_sync = group.config.in_sync.iter().filter(|brick| !group.away.contains(brick)).map(|brick| brick_name(report, *brick));
    let (gone, kept): (Vec<_>, Vec<_>) = in_sync.partition(|brick| leaving.iter().any(|typed| is_same_brick(typed, brick)));
    !gone.is_empty() && kept.len() == 1
}

/// A host may be given by any of its names.
fn is_same_brick(a: &str, b: &str) -> bool {
    let addresses =
        |host: &str| -> Vec<SocketAddr> { (host.trim_matches(['[', ']']), 0).to_socket_addrs().into_iter().flatten().collect() };
    let is_same_host = |a, b| a == b || addresses(a).iter().any(|address| addresses(b).contains(address));
    a.split_once(":/").zip(b.split_once(":/")).is_some_and(|(a, b)| Path::new(a.1) == Path::new(b.1) && is_same_host(a.0, b.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_brick_is_recognized_as_it_is_typed() {
        assert!(is_same_brick("localhost:/data/b/", "127.0.0.1:/data/b") && is_same_brick("[0::1]:/b", "[::1]:/b"));
        assert!(!is_same_brick("127.0.0.2:/b", "127.0.0.1:/b") && !is_same_brick("127.0.0.1:/a", "127.0.0.1:/b"));
    }
}
