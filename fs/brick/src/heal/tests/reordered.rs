//! Heals whose calls are answered in a random order, so that their units overtake each other.

use super::crashes::directories;
use super::midway::apply;
use super::stores::dir_store;
use super::*;
use crate::heal::healer::Absence;
use crate::heal::wire::Side;
use crate::store::DirStore;
use crate::store::seals::SealStore;
use brickraft_vocabulary::fop::Fop;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::fs;

enum Pending {
    Call(HealCall),
    Message(bytes::Bytes),
}

fn run_reordered(mut healer: Healer, [local, remote]: &mut [DirStore; 2], seed: u64) {
    let (wire, mut rng, mut pending) = (healer.task().wire().clone(), SmallRng::seed_from_u64(seed), Vec::new());
    wire.allow_messages();
    loop {
        let mut defer = |id, call: &HealCall| {
            pending.push((id, Side::Local, Pending::Call(call.clone())));
            None
        };
        if healer.step_or_defer(NOW, &mut defer) == Step::Finished {
            return assert_eq!(healer.finished(), Some(Ok(())), "seed {seed}");
        }
        pending.extend(std::iter::from_fn(|| healer.poll_call()).map(|(id, call)| (id, Side::Remote, Pending::Call(call))));
        pending.extend(std::iter::from_fn(|| wire.pop_message()).map(|(id, side, message)| (id, side, Pending::Message(message))));
        let (id, side, next) = pending.swap_remove(rng.random_range(0..pending.len()));
        let store = if side == Side::Local { &mut *local } else { &mut *remote };
        match next {
            Pending::Call(call) => healer.on_return(id, execute(store, &call)),
            Pending::Message(message) => {
                let result = SealStore::execute(store, &seals::decode(&message).expect("a call"));
                wire.put_answer(id, postcard::to_vec(&result).expect("plain data").into());
            }
        }
    }
}

#[test]
fn a_damaged_name_of_a_directory_does_not_spread_while_its_subdirectories_are_healed() {
    let (top, (mode, uid, gid)) = (gfid(1, 0), (0o750, 0, 0));
    for seed in 0..repeats(600) {
        let temp = directories();
        let mut stores = temp.each_ref().map(dir_store);
        for store in &mut stores {
            store.enable();
            apply(store, 2, &Fop::MkDir { parent: Gfid::ROOT, name: "it".into(), gfid: top, mode, uid, gid });
            for (seq, bucket) in (3..).zip(2..6) {
                apply(store, seq, &Fop::MkDir { parent: top, name: bucket.to_string().into(), gfid: gfid(bucket, 0), mode, uid, gid });
            }
        }
        fs::rename(stores[0].path().join("it"), stores[0].path().join("iu")).expect("rename");
        // Its use puts the damaged name into the index.
        execute(&mut stores[0], &HealCall::Entries { dir: Gfid::ROOT, cookie: 0, max: 10 }).expect("list");
        execute(&mut stores[0], &HealCall::Lookup { parent: Gfid::ROOT, name: "iu".into() }).expect("look up");
        // Objects that no longer exist put each directory into a unit of its own.
        let objects = (2..6).flat_map(|bucket| (0..64).map(move |number| gfid(bucket, number)));
        let objects = objects.chain((1..64).map(|number| gfid(1, number))).chain([Gfid::ROOT]);
        let absence = Absence { changed: Some([].into()), ..Absence::default() };
        run_reordered(Healer::of_return(HealPlan::objects(objects), Default::default(), RETURNING, absence), &mut stores, seed);
        assert!(stores.iter().all(|store| store.path().join("it/2").exists() && !store.path().join("iu").exists()), "seed {seed}");
    }
}
