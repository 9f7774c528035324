//! Finds servers whose release is too old for a volume that needs them. One gets there if it is down while a volume is created or upgraded.

use crate::records::{ClusterView, VolumeRecord, VolumeStatus};
use crate::survey::{Finding, Kind, Remedy, Server, Severity, Survey};
use brickraft_vocabulary::level::FormatLevel;

/// One for each such server.
pub fn findings(view: &ClusterView, survey: &Survey) -> Vec<Finding> {
    survey.servers.iter().filter_map(|server| too_old(view, server)).collect()
}

fn too_old(view: &ClusterView, server: &Server) -> Option<Finding> {
    let (host, release) = (&server.host, &server.machine.as_ref()?.version);
    // 0.2.0 calls itself 0.1.0.
    let supported = FormatLevel::of_release(release).max(FormatLevel::V2);
    let has_brick = |volume: &VolumeRecord| view.bricks.values().any(|brick| brick.node == server.id && brick.volume == volume.name);
    let newer = view.volumes.values().filter(|volume| volume.status == VolumeStatus::Started && volume.recorded_level() > Some(supported));
    let volumes = Vec::from_iter(newer.filter(|volume| server.leader || has_brick(volume)).map(|volume| volume.name.clone()));
    let more = if volumes.len() > 1 { format!(" and {} more", volumes.len() - 1) } else { String::new() };
    let effect = if server.leader { "while it leads the store, quota grants, snapshots and jobs wait" } else { "its bricks do not start" };
    let what = format!("{host} runs {release}, which is too old for the format level of {}{more}: {effect}", volumes.first()?);
    let restart = Remedy::on(host, "systemctl restart brickraft").when("the other servers' release is installed there");
    Some(Finding { severity: Severity::Degraded, kind: Kind::Versions, what, volumes, remedies: vec![restart] })
}

#[test]
fn an_old_server_counts_if_it_leads_a_newer_volume() {
    use crate::records::BucketTable;
    use crate::survey::Host;
    let record = serde_json::json!({
        "id": "1", "name": "v", "replica": 1, "status": "Started", "groups": [[1]], "buckets": BucketTable::single(), "options": {}
    });
    let (mut volume, mut view): (VolumeRecord, _) = (serde_json::from_value(record).unwrap(), ClusterView::default());
    volume.raise_format_level(FormatLevel::V5);
    view.volumes.insert("v".into(), volume);
    let is_found = |(version, leader): (&str, bool)| {
        too_old(&view, &Server { leader, machine: Some(Host { version: version.into(), ..Host::default() }), ..Server::default() })
            .is_some()
    };
    assert_eq!([("0.4.0", true), ("0.4.0", false), ("0.5.0", true)].map(is_found), [true, false, false]);
}
