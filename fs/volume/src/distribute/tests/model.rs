//! Volumes of several groups beside one of a single group: the same random changes, the same errnos, the same trees.

use super::groups::{Client, Life, Mount, Servers};
use super::tree::{act, dump, random_op};
use crate::distribute::Distribute;
use crate::support::soak::scaled;
use brickraft_vocabulary::fop::{FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::pointer::parse_far_name;
use brickraft_vocabulary::volume::Volume;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;

/// Every object that stands in `FAR` has its name, and every name its object.
pub fn check_far(servers: &Servers, volume: &Distribute<Client>) {
    let list = |group: usize, gfid| match servers
        .client(group, &Life::new())
        .call(&Fop::ReadDir { gfid, cookie: 0, bytes: 1 << 20, plus: true }, &[])
    {
        Ok((Reply::Entries { entries, end: true }, _)) => entries,
        other => panic!("{other:?}"),
    };
    let mut pointers = 0;
    let mut dirs = vec![Gfid::ROOT];
    while let Some(dir) = dirs.pop() {
        for entry in list(volume.router.home(dir), dir) {
            pointers += usize::from(entry.attr.is_none());
            if entry.kind == FileKind::Dir {
                dirs.push(entry.gfid);
            }
        }
    }
    // Gates stand there too.
    let objects = |group| list(group, Gfid::FAR).iter().filter(|entry| parse_far_name(&entry.name).is_some()).count();
    let standing: usize = (0..servers.groups.len()).map(objects).sum();
    assert_eq!(standing, pointers, "objects in FAR, and names that point there");
}

fn run(seed: u64, groups: usize) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let servers = Servers::new(groups);
    let (mounts, model) = ([servers.mount(), servers.mount()], Servers::new(1).single());
    let mut done: Vec<String> = Vec::new();
    for n in 0..120 {
        let op = random_op(&mut rng);
        let Mount { volume, .. } = &mounts[rng.random_range(0..2)];
        let ours = act(volume, &op);
        // What its background thread would do before another mount has to wait for long.
        volume.transactions.settle_all(Duration::ZERO);
        let theirs = act(&model, &op);
        done.push(format!("{op:?} {ours:?}"));
        assert_eq!(ours, theirs, "seed {seed}, {groups} groups, change {n}: {op:?}\n{done:#?}");
        assert_eq!(dump(&mounts[n % 2].volume), dump(&model), "seed {seed}, {groups} groups, after change {n}: {done:#?}");
    }
    assert!(mounts.iter().all(|mount| mount.volume.transactions.settle_all(Duration::ZERO)));
    check_far(&servers, &mounts[0].volume);
}

#[test]
fn a_volume_of_many_groups_behaves_as_one_of_a_single_group() {
    for seed in 0..scaled(150) {
        run(seed, [1, 2, 5][seed as usize % 3]);
    }
}
