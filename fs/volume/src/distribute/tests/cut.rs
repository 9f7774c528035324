//! A mount dies after each of an operation's requests. Whoever comes next must find a tree, with nothing lost in it.

use super::groups::Servers;
use super::tree::{Dump, Op, act, dump, random_op};
use brickraft_vocabulary::fop::FileKind;
use brickraft_vocabulary::volume::Volume;
use rand::SeedableRng;
use rand::rngs::SmallRng;

/// How far an operation may have come: each row is a way to make what is found then.
fn ways(op: &Op) -> Vec<Vec<Op>> {
    let mut ways = vec![vec![], vec![op.clone()]];
    if let Op::Rename(from, to, _) = op {
        // A file has its old name still. An empty directory was removed to make place.
        let link = Op::Link(from.clone(), to.clone());
        ways.extend([vec![link.clone()], vec![Op::Unlink(to.clone()), link], vec![Op::Rmdir(to.clone())]]);
    }
    ways
}

/// Links are not counted: a file that has lost a name may keep the link for it.
fn dump_names(volume: &dyn Volume) -> Dump {
    let mut all = dump(volume);
    all.values_mut().for_each(|seen| seen.links = 0);
    all
}

/// The tree after `steps`, if they can be done.
fn after(model: &Servers, steps: &[Op]) -> Option<Dump> {
    let volume = model.copy().single();
    steps.iter().all(|step| act(&volume, step).is_ok()).then(|| dump_names(&volume))
}

fn remove_all(volume: &dyn Volume, context: &str) {
    for (path, seen) in dump(volume).into_iter().rev() {
        let op = if seen.kind == FileKind::Dir { Op::Rmdir(path) } else { Op::Unlink(path) };
        assert_eq!(act(volume, &op), Ok(()), "{op:?} {context}");
    }
    assert!(dump(volume).is_empty(), "{context}");
}

/// How often a tree was found that is neither the one before an operation nor the one after it.
fn run(seed: u64, groups: usize) -> usize {
    let mut rng = SmallRng::seed_from_u64(seed);
    let (servers, model) = (Servers::new(groups), Servers::new(1));
    let mut done: Vec<Op> = Vec::new();
    let mut between = 0;
    for _ in 0..40 {
        let op = random_op(&mut rng);
        let whole = servers.copy();
        let mount = whole.mount();
        if act(&mount.volume, &op).is_err() {
            continue;
        }
        let possible: Vec<Dump> = ways(&op).iter().filter_map(|steps| after(&model, steps)).collect();
        for requests in 0..mount.asked().len() as u64 {
            let context = format!("seed {seed}, {groups} groups, {op:?} with {requests} requests, after {done:?}");
            let cut = servers.copy();
            let dying = cut.mount();
            dying.dies_after(requests);
            let _ = act(&dying.volume, &op);
            drop(dying);
            let next = cut.mount();
            let found = dump_names(&next.volume);
            assert!(possible.contains(&found), "{context}: {found:#?}");
            between += usize::from(!possible[..2].contains(&found));
            assert_eq!(dump_names(&next.volume), found, "it was looked at: {context}");
            // Whoever did not hear the outcome tries again.
            let _ = act(&next.volume, &op);
            let found = dump_names(&next.volume);
            assert!(possible.contains(&found), "{context}, and again: {found:#?}");
            remove_all(&next.volume, &context);
        }
        act(&servers.mount().volume, &op).expect("it went well before");
        act(&model.single(), &op).expect("the model can do it too");
        done.push(op);
    }
    between
}

#[test]
fn an_operation_that_is_cut_off_leaves_a_tree() {
    let between: usize = (0..60).map(|seed| run(seed, [2, 5][seed as usize % 2])).sum();
    assert!(between > 0, "no file was found with both names");
}
