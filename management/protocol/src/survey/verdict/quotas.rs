//! Directories near their quotas. A full one is no fault of the cluster, so this is only a note.

use super::finding;
use crate::quota::NearLimit;
use crate::survey::{Finding, Kind, Remedy, Severity, Survey};

const NAMED_MAX: usize = 5;

pub(super) fn findings(survey: &Survey) -> impl Iterator<Item = Finding> {
    let all = survey.servers.iter().filter_map(|server| server.machine.as_ref()).flat_map(|host| &host.quotas);
    all.filter(|near| near.count > 0).map(|NearLimit { volume, count, fullest }| {
        let named: Vec<String> = fullest.iter().take(NAMED_MAX).map(|quota| format!("{} ({}%)", quota.path, quota.percent())).collect();
        let subject =
            if *count == 1 { "1 directory is near its quota".into() } else { format!("{count} directories are near their quotas") };
        let what = format!("Volume {volume}: {subject}{}{}", if named.is_empty() { "" } else { ": " }, named.join(", "));
        let list =
            if fullest.first().is_some_and(|quota| !quota.bytes.is_some_and(|gauge| gauge.is_near())) { "list-objects" } else { "list" };
        let remedy = Remedy::anywhere(format!("brickraft volume quota {volume} {list}"));
        Finding { volumes: vec![volume.clone()], ..finding(Severity::Note, Kind::Quota, what, vec![remedy]) }
    })
}
