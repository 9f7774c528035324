//! Labelling in legs.

use super::groups::Servers;
use super::tree::{Op, act, walk};
use crate::jobs::maintenance::{LabelCursor, Labelling};
use crate::jobs::relabel;
use brickraft_vocabulary::project::{Phase, Project, ProjectId, Projects};

#[test]
fn a_walk_that_restarts_after_each_leg_visits_each_object_once() {
    let servers = Servers::new(3);
    let middle = (0..5).map(|a| format!("/top/{a}"));
    let leaves = middle.clone().flat_map(|dir| (0..3).map(move |b| format!("{dir}/{b}")));
    for dir in ["/other".to_owned(), "/top".to_owned()].into_iter().chain(middle).chain(leaves) {
        [Op::Mkdir(dir.clone()), Op::Create(dir + "/file")].iter().for_each(|op| act(&servers.mount().volume, op).expect("done"));
    }
    let dir = walk(&servers.mount().volume, "/top").expect("there").gfid;
    let (top, parent, mut projects) = (ProjectId::of(dir), ProjectId::ROOT, Projects::default());
    projects.set(
        top,
        Some(Project { dir, path: "/top".into(), is_displaced: false, parent, phase: Phase::Labelling, bytes: None, objects: None }),
    );
    let run = |restarts: bool| {
        let (mut labelling, mut changed, mut shares) = (Labelling::new(top, LabelCursor::default()), 0, Vec::new());
        while !labelling.is_done() {
            if restarts {
                let stored = serde_json::to_value(labelling.cursor()).expect("plain data");
                labelling = Labelling::new(top, serde_json::from_value(stored).expect("a cursor"));
            }
            changed += relabel::relabel_leg(&servers.mount().volume, &projects, &mut labelling, &|| true).expect("labelled").changed;
            shares.push(labelling.cursor().estimate.share());
        }
        assert!(shares.len() > 5 && shares.is_sorted(), "{shares:?}");
        (changed, labelling.cursor().estimate.done)
    };
    // 21 directories with a file each. They have 41 entries.
    assert_eq!([run(true), run(false)], [(42, 21 + 41), (0, 21 + 41)]);
}
