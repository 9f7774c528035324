//! Plans for made-up bricks: which copy is chosen, and what is said to be lost.

use super::*;
use crate::records::{BucketTable, VolumeRecord, VolumeStatus, brick_key, group_key, volume_key};
use brickraft_brick::replica::GroupConfig;
use brickraft_engine::types::NodeId;
use brickraft_vocabulary::fop::Bucket;
use brickraft_volume::rebalance::RebalanceState;
use serde_json::json;
use std::collections::BTreeMap;

const ID: &str = "00000000000000000000000000000007";

/// Records at epoch 5 with these groups, all bricks in sync. Brick `n` is on server `hn` and has incarnation `n`.
fn store(groups: &[&[BrickId]]) -> ClusterView {
    let mut view = ClusterView::default();
    let volume = VolumeRecord {
        id: ID.into(),
        name: "v".into(),
        replica: groups[0].len(),
        status: VolumeStatus::Started,
        groups: groups.iter().map(|group| group.to_vec()).collect(),
        buckets: BucketTable::equal(groups.len()),
        options: BTreeMap::new(),
        apart: groups.len() > 1,
        check: None,
        workers: BTreeMap::new(),
        rebalance: None,
    };
    put(&mut view, &volume_key("v"), &volume);
    for (group, members) in groups.iter().enumerate() {
        put(
            &mut view,
            &group_key("v", group),
            &GroupConfig { epoch: 5, ..GroupConfig::initial(members, members.iter().map(|b| (*b, *b)).collect()) },
        );
        for &id in *members {
            let (volume, host, path) = ("v".into(), format!("h{id}"), "/b".into());
            put(&mut view, &brick_key(id), &BrickRecord { id, volume, group, node: NodeId(id), host, path, on_root: false, reset: false });
        }
    }
    view
}

fn put(view: &mut ClusterView, key: &str, record: &impl Serialize) {
    view.apply(key.as_bytes(), Some(&serde_json::to_vec(record).expect("plain data")), 1);
}

/// A brick that last ran under `view` and in `epoch`, with agreed changes as (primary, sequence number).
fn disk(brick: BrickId, view: &ClusterView, epoch: u64, changes: &[(u64, u64)]) -> Found {
    let applied: Vec<_> = changes.iter().map(|(primary, seq)| json!({ "primary": primary, "seq": seq })).collect();
    let history = json!({ "applied": applied, "agreed": applied.last(), "changed_at": 86_400, "healing": false });
    let (history, label) = (serde_json::from_value(history).expect("a history"), Label::of("v", view));
    let disk = Examined { volume: ID.into(), brick, epoch, offered: brick, held: brick, history, label, ..Examined::default() };
    Found { disk: Ok(disk), ..unreachable(brick) }
}

fn unreachable(brick: BrickId) -> Found {
    let (name, host, path) = (format!("h{brick}:/b"), format!("h{brick}"), "/b".into());
    Found {
        name,
        node: Some(NodeId(brick)),
        host,
        path,
        expected: Some(brick),
        chosen: false,
        disk: Err("its server does not answer".into()),
    }
}

fn with(mut found: Found, change: impl FnOnce(&mut Examined)) -> Found {
    change(found.disk.as_mut().expect("a disk"));
    found
}

fn actions(recovery: &Recovery) -> Vec<Action> {
    recovery.report.bricks.iter().map(|brick| brick.action).collect()
}

#[test]
fn right_records_are_left_alone_even_if_a_brick_is_away() {
    let view = store(&[&[1, 2]]);
    let recovery = plan("v", &view, &[disk(1, &view, 5, &[(1, 9)]), unreachable(2)]).expect("a plan");
    assert!(!recovery.report.changes && recovery.report.losses.is_empty(), "{recovery:?}");
}

#[test]
fn an_outdated_copy_can_be_promoted_when_the_newer_one_is_lost() {
    let view = store(&[&[1, 2]]);
    let recovery = plan("v", &view, &[with(disk(1, &view, 5, &[(1, 9)]), |disk| disk.outdated = true), unreachable(2)]).expect("a plan");
    assert!(recovery.configs[&0].epoch == 6 && recovery.report.losses.len() == 1, "{recovery:?}");
}

#[test]
fn a_brick_that_lost_its_history_is_not_overwritten_without_force() {
    let mut view = store(&[&[1, 2]]);
    let found = [with(disk(1, &view, 6, &[]), |disk| disk.outdated = true), disk(2, &view, 6, &[(1, 9)])];
    let both = view.group("v", 0).expect("a group").clone();
    put(&mut view, &group_key("v", 0), &both.without(&[2]));
    for records in [&view, &ClusterView::default()] {
        let losses = plan("v", records, &found).expect("a plan").report.losses;
        assert!(losses.concat().contains("source-brick h1:/b"), "{losses:?}");
    }
    put(&mut view, &group_key("v", 0), &both.without(&[1]));
    assert!(plan("v", &view, &found).expect("a plan").report.losses.is_empty(), "the records show that it is stale");
}

#[test]
fn the_newest_copy_wins_whatever_the_store_says() {
    let (view, none) = (store(&[&[1, 2]]), ClusterView::default());
    let found = [disk(1, &view, 5, &[(1, 9)]), disk(2, &view, 8, &[(1, 9), (2, 3)])];
    for records in [&view, &none] {
        let recovery = plan("v", records, &found).expect("a plan");
        assert_eq!((actions(&recovery), recovery.report.losses.len()), (vec![Action::Heal, Action::Source], 0));
        let config = &recovery.configs[&0];
        assert!(config.epoch == 9 && config.in_sync == [2] && config.holds(2, 2), "{config:?}");
    }
}

#[test]
fn a_copy_that_may_be_stale_needs_force_and_the_loss_is_dated() {
    let mut view = store(&[&[1, 2]]);
    let found = [unreachable(1), disk(2, &view, 5, &[(1, 9)])];
    let unknown = plan("v", &ClusterView::default(), &found).expect("a plan");
    assert!(unknown.report.losses[0].starts_with("if h1:/b kept serving without h2:/b, all changes after 1970-01-02 00:00:00 UTC"));
    let without = view.group("v", 0).and_then(|config| config.without(&[2])).expect("1 stays");
    put(&mut view, &group_key("v", 0), &without);
    let stale = plan("v", &view, &found).expect("a plan");
    assert!(stale.report.losses[0].starts_with("h2:/b is not the copy that was in sync last"), "{stale:?}");
}

#[test]
fn diverged_copies_need_a_choice() {
    let view = store(&[&[1, 2]]);
    let mut found = [disk(1, &view, 5, &[(1, 4), (7, 1)]), disk(2, &view, 5, &[(1, 9)])];
    let open = plan("v", &view, &found).expect("a plan");
    assert!(open.report.diverged == [["h1:/b", "h2:/b"]] && open.configs.is_empty(), "{open:?}");
    found[1].chosen = true;
    let chosen = plan("v", &view, &found).expect("a plan");
    assert_eq!((actions(&chosen), &chosen.overwritten[..]), (vec![Action::Overwrite, Action::Source], &[1][..]));
    assert!(chosen.report.losses.len() == 1 && !chosen.configs[&0].incarnations.contains_key(&1), "it is compared in full");
    found[0].chosen = true;
    assert!(plan("v", &view, &found).is_err());
}

#[test]
fn bricks_that_were_replaced_after_the_snapshot_are_followed() {
    let (old, new) = (store(&[&[1, 2]]), store(&[&[3, 2]]));
    let found = [disk(1, &old, 5, &[(1, 9)]), disk(2, &new, 8, &[(1, 9), (2, 3)]), disk(3, &new, 9, &[(1, 9), (2, 3), (3, 1)])];
    let recovery = plan("v", &old, &found).expect("a plan");
    assert_eq!((&recovery.volume.groups, actions(&recovery)), (&vec![vec![3, 2]], vec![Action::Source, Action::Heal]));
}

#[test]
fn a_replaced_brick_is_preferred_to_its_half_healed_replacement() {
    let (old, mut view) = (store(&[&[1, 2]]), store(&[&[1, 3]]));
    let healing = view.group("v", 0).and_then(|config| config.without(&[3])).expect("1 stays");
    put(&mut view, &group_key("v", 0), &healing);
    // The replacement has received the latest changes, but not all old files.
    let replacement = |held| {
        with(disk(3, &view, healing.epoch, &[(1, 20)]), |disk| {
            let mut history = json!(disk.history);
            history["healing"] = true.into();
            (disk.held, disk.history) = (held, serde_json::from_value(history).expect("a history"));
        })
    };
    let replaced = || disk(2, &old, 4, &[(1, 9)]);

    let recovery = plan("v", &view, &[unreachable(1), replacement(0), replaced()]).expect("a plan");
    assert_eq!((&recovery.volume.groups, actions(&recovery)), (&vec![vec![2, 3]], vec![Action::Source, Action::Overwrite]));
    assert!(recovery.report.losses.concat().contains("h3:/b has changes that h2:/b lacks"), "{recovery:?}");

    let source = |found: &[Found]| plan("v", &view, found).expect("a plan").configs[&0].primary;
    assert_eq!(source(&[unreachable(1), replacement(0)]), 3, "it is the only copy");
    assert_eq!(source(&[unreachable(1), Found { chosen: true, ..replacement(0) }, replaced()]), 3, "it was chosen");
    assert_eq!(source(&[unreachable(1), replacement(3), replaced()]), 3, "it has been in sync before");
}

#[test]
fn the_gates_correct_a_table_that_even_the_labels_have_missed() {
    let view = store(&[&[1], &[2]]);
    let gated =
        |brick, gate: &str| with(disk(brick, &view, 5, &[(brick, 1)]), |disk| disk.gate = Some(format!("3 0000000000000009 {gate}")));
    let moved = plan("v", &view, &[gated(1, "7000-7fff 8000-ffff"), gated(2, "- 0000-6fff")]).expect("a plan");
    assert_eq!([0x6fff, 0x7000].map(|bucket| moved.volume.buckets.group_of(Bucket(bucket))), [0, 1]);
    assert!(moved.report.losses.is_empty() && moved.volume.rebalance.is_some_and(|r| r.term > 3 && r.state == RebalanceState::Stopped));
    let nowhere = plan("v", &view, &[gated(1, "- 7000-ffff"), gated(2, "- 0000-7fff")]).expect("a plan");
    assert!(nowhere.report.losses[0].contains("7000-7fff"), "{nowhere:?}");
    assert_eq!(nowhere.volume.rebalance.and_then(|r| r.salvage), Some(vec![(0x7000, 0x7fff)]));
}

#[test]
fn a_group_without_a_copy_cannot_be_taken_by_an_empty_disk() {
    let view = store(&[&[1], &[2]]);
    let recovery = plan("v", &ClusterView::default(), &[disk(1, &view, 5, &[(1, 1)]), unreachable(2)]).expect("a plan");
    assert!(!recovery.configs[&1].holds(2, 0) && recovery.report.notes[0].contains("remove-brick v h2:/b force"), "{recovery:?}");
}

#[test]
fn bricks_of_an_earlier_release_are_recovered_only_on_a_guess() {
    let (view, none) = (store(&[&[1, 2]]), ClusterView::default());
    let old = |brick, distributed| with(disk(brick, &view, brick, &[]), |disk| (disk.label, disk.distributed) = (None, distributed));
    let recovery = plan("v", &none, &[old(1, false), old(2, false)]).expect("a plan");
    assert!(recovery.volume.groups == [[1, 2]] && recovery.report.losses[0].contains("h2:/b is a guess"), "{recovery:?}");
    assert!(plan("v", &none, &[old(1, true), old(2, true)]).expect_err("no layout").to_string().contains("brick export"));
}

#[test]
fn directories_that_do_not_belong_together_are_refused() {
    let view = store(&[&[1, 2]]);
    let named = || Found { expected: None, ..disk(1, &view, 5, &[]) };
    let refusal = |name, found: &[Found]| plan(name, &ClusterView::default(), found).expect_err("refused").to_string();
    assert!(refusal("w", &[named()]).contains("is a brick of volume v, not of w"));
    assert!(refusal("v", &[named(), named()]).contains("copies of the same brick"));
    assert!(refusal("v", &[unreachable(1)]).contains("h1:/b: its server does not answer"));
}
