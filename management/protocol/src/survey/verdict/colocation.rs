//! Copies of one replica group that share a server.

use super::{count, list};
use crate::survey::{Finding, Kind, Remedy, Severity, Survey};

/// A sentence about the groups that have several copies on one server, if there are any. A copy is its server's host and its name.
pub fn colocated<'a>(volume: &str, groups: impl Iterator<Item = Vec<(&'a str, String)>>) -> Option<String> {
    let mut shared = groups.filter_map(|mut copies| {
        copies.sort();
        let together = copies.chunk_by(|a, b| a.0 == b.0).find(|copies| copies.len() > 1)?;
        Some(list(&together.iter().map(|(_, name)| name.clone()).collect::<Vec<_>>()))
    });
    let first = shared.next()?;
    let others = match shared.count() {
        0 => String::new(),
        n => format!(" (likewise in {})", count(n as u64, "other replica group")),
    };
    Some(format!("{volume}: the copies {first} are on the same server, and fail together with it{others}"))
}

/// They are notes, like a volume with one copy, because `force` allows this layout.
pub(super) fn findings(survey: &Survey) -> impl Iterator<Item = Finding> {
    survey.volumes.iter().filter_map(|volume| {
        let groups = volume.groups.iter().map(|group| group.copies.iter().map(|copy| (copy.host.as_str(), copy.name.clone())).collect());
        let what = colocated(&volume.name, groups)?;
        let remedies =
            vec![Remedy::anywhere(format!("brickraft volume replace-brick {} HOST:/DIR OTHER-HOST:/DIR commit force", volume.name))];
        Some(Finding { severity: Severity::Note, kind: Kind::SingleCopy, what, volumes: vec![volume.name.clone()], remedies })
    })
}
