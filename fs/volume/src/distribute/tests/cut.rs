//! A mount dies after each of an operation's requests, and groups lose power. When the servers have resolved the intents, the tree is
//! the one before the operation or the one after it, and nothing has leaked.

use super::groups::{Life, Servers};
use super::model::check_far;
use super::tree::{Dump, Op, act, dump, random_op, walk};
use crate::config::check_record::Findings;
use crate::jobs::check;
use crate::support::soak::scaled;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid};
use brickraft_vocabulary::volume::Volume;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;

fn remove_all(volume: &dyn Volume, context: &str) {
    for (path, seen) in dump(volume).into_iter().rev() {
        let op = if seen.kind == FileKind::Dir { Op::Rmdir(path) } else { Op::Unlink(path) };
        assert_eq!(act(volume, &op), Ok(()), "{op:?} {context}");
    }
    assert!(dump(volume).is_empty(), "{context}");
}

fn sync_all(servers: &Servers) {
    for group in 0..servers.groups.len() {
        servers.client(group, &Life::new()).call(&Fop::Fsync { gfid: Gfid::FAR, data_only: true }, &[]).expect("synced");
    }
}

/// How often an operation that was cut off was finished by the servers.
fn run(seed: u64, groups: usize) -> usize {
    let mut rng = SmallRng::seed_from_u64(seed);
    let (servers, model) = (Servers::new(groups), Servers::new(1).single());
    let (mut done, mut finished): (Vec<Op>, _) = (Vec::new(), 0);
    for _ in 0..40 {
        let (op, before) = (random_op(&mut rng), dump(&model));
        // Content and attributes are not ordered by the journal.
        if matches!(op, Op::Write(..) | Op::Chmod(..)) || act(&model, &op).is_err() {
            continue;
        }
        let possible: [Dump; 2] = [before, dump(&model)];
        let mount = servers.copy().mount();
        act(&mount.volume, &op).expect("as on one group");
        mount.volume.transactions.settle_all(Duration::ZERO);
        for (requests, power_cut) in (0..=mount.asked().len() as u64).flat_map(|n| [(n, false), (n, true)]) {
            let context = format!("seed {seed}, {groups} groups, {op:?} with {requests} requests, power cut {power_cut}, after {done:?}");
            let cut = servers.copy();
            let dying = cut.mount();
            dying.dies_after(requests);
            let result = act(&dying.volume, &op);
            drop(dying);
            for group in (0..groups).filter(|_| power_cut) {
                rng.random_bool(0.6).then(|| cut.power_cut(group, &mut rng));
            }
            cut.resolve_intents();
            let next = cut.mount();
            let found = dump(&next.volume);
            assert_eq!(check::check(&next.volume, false, &|| true), Ok(Findings::default()), "{context}");
            assert!(possible[usize::from(result.is_ok() && !power_cut)..].contains(&found), "{context}: {found:#?}");
            finished += usize::from(result.is_err() && found != possible[0]);
            check_far(&cut, &next.volume);
            remove_all(&next.volume, &context);
        }
        act(&servers.mount().volume, &op).expect("it went well before");
        sync_all(&servers);
        done.push(op);
    }
    finished
}

#[test]
fn a_directory_whose_removal_a_power_cut_undoes_has_its_name_back() {
    let mut undone = 0;
    for seed in 0..60 {
        let (servers, dir) = (Servers::new(4), format!("/{seed}"));
        let file = format!("{dir}/file");
        [Op::Mkdir(dir.clone()), Op::Create(file.clone())].iter().for_each(|op| act(&servers.mount().volume, op).expect("made"));
        sync_all(&servers);
        let (mount, before) = (servers.mount(), dump(&servers.mount().volume));
        let home = mount.volume.router.home(walk(&mount.volume, &dir).expect("there").gfid);
        [Op::Unlink(file), Op::Rmdir(dir)].iter().for_each(|op| act(&mount.volume, op).expect("removed"));
        mount.dies_after(if seed % 2 == 0 { 0 } else { u64::MAX });
        servers.power_cut(home, &mut SmallRng::seed_from_u64(seed));
        let is_told = mount.volume.transactions.settle_all(Duration::ZERO) && mount.volume.transactions.errors.take(Gfid::ROOT).is_err();
        servers.resolve_intents();
        let next = servers.mount();
        let found = dump(&next.volume);
        assert_eq!(check::check(&next.volume, false, &|| true), Ok(Findings::default()), "seed {seed}");
        if home != next.volume.router.home(Gfid::ROOT) {
            assert!(found.is_empty() || found == before, "seed {seed}: {found:#?}");
            assert_eq!(is_told, seed % 2 == 1 && !found.is_empty(), "seed {seed}");
            undone += usize::from(is_told);
        }
    }
    assert!(undone > 0, "no power cut has undone an rmdir");
}

#[test]
fn the_loss_of_a_new_directory_in_another_group_is_reported_to_its_parent() {
    let mut losses = 0;
    for seed in 0..30 {
        let (servers, path) = (Servers::new(4), format!("/{seed}"));
        let mount = servers.mount();
        act(&mount.volume, &Op::Mkdir(path.clone())).expect("made");
        let gfid = walk(&mount.volume, &path).expect("there").gfid;
        let home = mount.volume.router.home(gfid);
        if home == mount.volume.router.home(Gfid::ROOT) {
            continue;
        }
        servers.power_cut(home, &mut SmallRng::seed_from_u64(seed));
        let is_lost = servers.client(home, &Life::new()).call(&Fop::GetAttr { gfid }, &[]).is_err();
        if is_lost {
            // As `unsynced` does, which these mounts lack.
            mount.volume.transactions.errors.record(gfid, Errno::EIO);
            losses += 1;
        }
        assert!(mount.volume.transactions.settle_all(Duration::ZERO), "seed {seed}");
        assert_eq!(mount.volume.transactions.errors.take(Gfid::ROOT).is_err(), is_lost, "seed {seed}");
    }
    assert!(losses > 0, "no power cut has undone a mkdir");
}

#[test]
fn a_series_of_links_that_is_cut_off_keeps_what_was_acknowledged_and_leaks_nothing() {
    const LINKS: usize = 4;
    let servers = Servers::new(2);
    let mount = servers.mount();
    let is_elsewhere = |dir: &String| {
        act(&mount.volume, &Op::Mkdir(dir.clone())).expect("made");
        mount.volume.router.home(walk(&mount.volume, dir).expect("there").gfid) != mount.volume.router.home(Gfid::ROOT)
    };
    let dir = (0..).map(|n| format!("/{n}")).find(is_elsewhere).expect("there are many");
    act(&mount.volume, &Op::Create("/f".into())).expect("made");
    drop(mount);
    sync_all(&servers);
    let mut most = 0;
    for (requests, power_cut) in (0..120).flat_map(|n| [(n, false), (n, true)]) {
        let (cut, context) = (servers.copy(), format!("{requests} requests, power cut {power_cut}"));
        let dying = cut.mount();
        dying.dies_after(requests);
        let acknowledged = (0..LINKS).take_while(|n| act(&dying.volume, &Op::Link("/f".into(), format!("{dir}/{n}"))).is_ok()).count();
        drop(dying);
        (0..2).filter(|_| power_cut).for_each(|group| cut.power_cut(group, &mut SmallRng::seed_from_u64(requests)));
        cut.resolve_intents();
        let next = cut.mount();
        let found = (0..LINKS).filter(|n| walk(&next.volume, &format!("{dir}/{n}")).is_ok()).count();
        assert!((acknowledged..=acknowledged + 1).contains(&found), "{context}: {found} of {acknowledged}");
        assert_eq!(walk(&next.volume, "/f").expect("there").nlink as usize, 1 + found, "{context}");
        assert_eq!(check::check(&next.volume, false, &|| true), Ok(Findings::default()), "{context}");
        check_far(&cut, &next.volume);
        most = most.max(acknowledged);
    }
    assert_eq!(most, LINKS, "the series was never finished");
}

#[test]
fn an_operation_that_is_cut_off_is_atomic() {
    let finished: usize = (0..scaled(40)).map(|seed| run(seed, [2, 5][seed as usize % 2])).sum();
    assert!(finished > 0, "no operation was cut off after its commit point");
}
