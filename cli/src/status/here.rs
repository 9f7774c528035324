//! Volumes and unions that are mounted on this host.

use crate::probe::{self, Question, Stage};
use brickraft_fs::fuse::{Mounted, UnionMount, mounts};
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

/// How long a mount may take to say that it is there. Those whose servers are gone wait for them.
const PATIENCE: Duration = Duration::from_millis(400);

/// One mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Here {
    /// Where it is mounted.
    pub(super) on: PathBuf,
    /// `HOST:VOLUME`, if it is a volume.
    pub(super) volume: Option<String>,
    /// `BRANCH=PERMISSION`, topmost first, if it is a union.
    pub(super) branches: Vec<String>,
    /// What keeps it from being used.
    pub(super) trouble: Option<String>,
}

impl Here {
    /// The servers that it, or its branches, were mounted from.
    pub(super) fn servers(&self) -> impl Iterator<Item = &str> {
        // `HOSTS:VOLUME`, or `HOST:PORT:VOLUME/DIR=PERMISSION`; the name of a local branch begins with a slash.
        let sources = self.volume.iter().chain(&self.branches).filter_map(|source| source.split('/').next()?.rsplit_once(':'));
        sources.flat_map(|(hosts, _)| hosts.split(',')).filter(|host| !host.is_empty())
    }
}

/// All of them. Those that hang take [`PATIENCE`] together.
pub(super) fn look() -> Vec<Here> {
    let found: Vec<Mounted> = mounts().unwrap_or_default().into_iter().filter(probe::is_ours).collect();
    std::thread::scope(|scope| {
        let looking: Vec<_> = found.iter().map(|m| scope.spawn(|| one(m))).collect();
        looking.into_iter().filter_map(|looked| looked.join().ok()).collect()
    })
}

fn one(mounted: &Mounted) -> Here {
    let on = mounted.point.clone();
    // A union's source is a word that means nothing.
    let volume = Some(mounted.source.clone()).filter(|source| mounted.kind != UnionMount::TYPE && source.contains(':'));
    let answer = match probe::ask(&on, if volume.is_some() { Question::Servers } else { Question::Branches }, PATIENCE) {
        Ok(Stage::Answered(answer)) => answer,
        Ok(Stage::Responded) if volume.is_some() => Err("waiting for its servers".into()),
        Ok(_) => Err("not responding".into()),
        Err(e) => Err(format!("not checked: {e:#}")),
    };
    Here { on, volume, trouble: answer.as_ref().err().cloned(), branches: answer.unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_names_its_servers() {
        let here = |volume: Option<&str>| Here { on: "/m".into(), volume: volume.map(str::to_owned), branches: Vec::new(), trouble: None };
        assert_eq!(here(Some("h1,h2:24008:rep")).servers().collect::<Vec<_>>(), ["h1", "h2:24008"]);
        assert_eq!(here(None).servers().count(), 0);
        let union = Here { branches: vec!["/a:b=rw".into(), "[fd00::1]:24007:rep/x:y=ro".into()], ..here(None) };
        assert_eq!(union.servers().collect::<Vec<_>>(), ["[fd00::1]:24007"]);
    }
}
