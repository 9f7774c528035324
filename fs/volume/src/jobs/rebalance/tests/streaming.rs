//! Moves of buckets that take many batches.

use super::{Book, begin, held};
use crate::distribute::tests::groups::{Client, Life, Servers};
use crate::distribute::tests::tree::{Op, act, dump, random_op, walk};
use crate::jobs::rebalance::Mover;
use crate::jobs::rebalance::mirror::BATCH_NAMES;
use crate::support::soak::scaled;
use brickraft_vocabulary::acl::{XATTR_ACCESS, XATTR_DEFAULT};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::gate::{GATE, Gate, Passage, Span};
use brickraft_vocabulary::inspection::{BucketSizes, Inspection};
use brickraft_vocabulary::steps::Outcome;
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

/// A client that passes each operation through a function.
struct Hooked<F>(Client, F);

impl<F: Fn(&Client, &Fop, &[u8]) -> Outcome + Send + Sync + 'static> Translator for Hooked<F> {
    fn call_through_as(&self, _: &Caller, fop: &Fop, payload: &[u8], _: Through) -> Outcome {
        self.1(&self.0, fop, payload)
    }
}

/// The first group as a volume whose directories all lie in the root's bucket.
fn one_bucket(servers: &Servers) -> impl Translator + use<> {
    Hooked(servers.single(), |client: &Client, fop: &Fop, payload: &[u8]| {
        let mut fop = fop.clone();
        if let Fop::MkDir { gfid, .. } = &mut fop {
            *gfid = gfid.moved_to(Bucket(0));
        }
        client.call_late(&fop, payload, None, 0)
    })
}

#[derive(Clone, Debug, Default)]
struct Cost {
    operations: usize,
    /// The files that were created at the target and are not filled yet, which the mover has to remember; and their peak number.
    pending: BTreeSet<Gfid>,
    peak: usize,
    /// How often a copy of the root's bucket began.
    attempts: usize,
    /// The new files that have inherited an ACL.
    inherited: usize,
}

/// Empties the only group into a new one. `write` runs before each operation of the mover, while the root's bucket is being copied and open.
fn empty_group(servers: &Servers, write: impl FnMut() + Send + 'static) -> Cost {
    servers.grow();
    begin(servers, vec![0]);
    let (life, state) = (Life::new(), Arc::new(Mutex::new((Cost::default(), true, write))));
    let open = |number| {
        let state = Arc::clone(&state);
        Hooked(servers.client(number, &life), move |client: &Client, fop: &Fop, payload: &[u8]| {
            let (cost, is_open, write) = &mut *state.lock().unwrap();
            match (number, fop) {
                (0, Fop::Symlink { .. }) => *is_open = false,
                (0, Fop::Fsync { .. }) => *is_open = is_root_open(client),
                (0, Fop::Changes { first: 0, since: 0, .. }) => cost.attempts += 1,
                (1, Fop::Create { gfid, .. }) => _ = cost.pending.insert(*gfid),
                (1, Fop::SetAttr { gfid, .. }) => _ = cost.pending.remove(gfid),
                _ => {}
            }
            (cost.operations, cost.peak) = (cost.operations + 1, cost.peak.max(cost.pending.len()));
            assert!(cost.operations < 30_000, "the move does not end");
            (*is_open && cost.attempts > 0).then(write);
            client.call_late(fop, payload, None, 0).inspect(|_| cost.inherited += usize::from(inherit_acl(client, fop)))
        })
    };
    Mover::new(&Book(&servers.record, Cell::new(u64::MAX)), life.hold, &open).run().expect("moved");
    let cost = state.lock().unwrap().0.clone();
    assert_eq!((held(servers, 0), cost.attempts), (0, 1));
    cost
}

/// Gives a new file its directory's default ACL, which the simulated store does not do.
fn inherit_acl(client: &Client, fop: &Fop) -> bool {
    let &Fop::Create { parent, gfid, .. } = fop else { return false };
    let Ok(Reply::Data(value)) = client.query_disk(&Fop::GetXattr { gfid: parent, name: XATTR_DEFAULT.into() }) else { return false };
    client.call_late(&Fop::SetXattr { gfid, name: XATTR_ACCESS.into(), value, flags: 0 }, &[], None, 0).is_ok()
}

fn is_root_open(client: &Client) -> bool {
    let link = client.query_disk(&Fop::Lookup { parent: Gfid::FAR, name: GATE.into() }).expect("a gate");
    let Ok(Reply::Data(text)) = client.query_disk(&Fop::ReadLink { gfid: link.object().expect("a link") }) else { panic!("no text") };
    String::from_utf8_lossy(&text).parse::<Gate>().expect("a gate").passage(0, Bucket(0)) == Passage::Open
}

/// Moves one directory, while a writer adds a file after every `period` operations of the mover.
fn move_directory(files: usize, period: usize) -> Cost {
    let (servers, count) = (Servers::new(1), Arc::new(AtomicUsize::new(0)));
    let (source, next, mut calls) = (servers.single(), Arc::clone(&count), 0);
    let create = move || act(&source, &Op::Create(format!("/{}", next.fetch_add(1, Relaxed)))).expect("created");
    (0..files).for_each(|_| create());
    let cost = empty_group(&servers, move || {
        calls += 1;
        (calls % period == 0).then(&create);
    });
    assert_eq!(dump(&servers.mount().volume).len(), count.load(Relaxed));
    cost
}

#[test]
fn ten_times_the_files_take_ten_times_the_operations_and_bounded_memory() {
    let [small, large] = [70, 700].map(|files| move_directory(files, 30));
    assert!(large.operations <= 12 * small.operations && large.peak <= 8 * BATCH_NAMES, "{small:?} and {large:?}");
}

#[test]
fn a_writer_that_is_faster_than_the_copy_is_slowed_down() {
    let cost = move_directory(100, 5);
    assert!(cost.peak < 50 * BATCH_NAMES, "{cost:?}");
}

#[test]
fn a_tree_may_change_between_any_two_operations_of_its_move() {
    for seed in 0..scaled(200) {
        let (servers, model, mut rng) = (Servers::new(1), Servers::new(1), SmallRng::seed_from_u64(seed));
        let volumes = [&servers, &model].map(one_bucket);
        let change = move |op: &Op| assert_eq!(act(&volumes[0], op), act(&volumes[1], op));
        // All paths of three components exist, so that renames move whole trees between what is copied and what is not.
        let mut paths = vec![String::new()];
        for _ in 0..3 {
            paths = paths.iter().flat_map(|dir| ["a", "b", "c"].map(|name| format!("{dir}/{name}"))).collect();
            paths.iter().for_each(|path| change(&Op::Mkdir(path.clone())));
        }
        (0..150).for_each(|_| change(&random_op(&mut rng)));
        empty_group(&servers, move || _ = rng.random_bool(0.5).then(|| change(&random_op(&mut rng))));
        assert_eq!(dump(&servers.mount().volume), dump(&model.single()), "seed {seed}");
    }
}

#[test]
fn files_do_not_inherit_a_default_acl_that_was_copied_before_them() {
    let servers = Servers::new(1);
    let (source, caller) = (one_bucket(&servers), Caller::process());
    act(&source, &Op::Mkdir("/d".into())).expect("created");
    // So many directories that their attributes are copied before the scan ends.
    (0..10 * BATCH_NAMES).for_each(|n| act(&source, &Op::Mkdir(format!("/d/{n}"))).expect("created"));
    act(&source, &Op::Create("/d/file".into())).expect("created");
    let [dir, file] = ["/d", "/d/file"].map(|path| walk(&source, path).expect("there").gfid);
    let value = "acl".into();
    source.call_as(&caller, &Fop::SetXattr { gfid: dir, name: XATTR_DEFAULT.into(), value, flags: 0 }, &[]).expect("set");
    assert_eq!(empty_group(&servers, || {}).inherited, 1);
    assert_eq!(servers.client(1, &Life::new()).query_disk(&Fop::GetXattr { gfid: file, name: XATTR_ACCESS.into() }), Err(Errno::ENODATA));
}

fn create_in(servers: &Servers, bucket: u16) -> Gfid {
    let gfid = Gfid::in_bucket(Bucket(bucket), rand::random());
    let create = Fop::Create { parent: Gfid::ROOT, name: gfid.to_string().into(), gfid, mode: 0o644, uid: 0, gid: 0, open: false };
    servers.single().call_late(&create, &[], None, 0).map(|_| gfid).expect("created")
}

#[test]
fn a_piece_ends_although_its_limit_falls_on_the_end_of_a_page() {
    let (servers, life) = (Servers::new(1), Life::new());
    (0..1100).for_each(|n| _ = create_in(&servers, n / 256));
    let (book, open) = (Book(&servers.record, Cell::new(u64::MAX)), |number| servers.client(number, &life));
    assert_eq!(Mover::new(&book, life.hold, &open).piece(0, Span { first: 0, last: u16::MAX }, 1024), Ok(3));
}

#[test]
fn planning_visits_only_the_buckets_that_the_primary_has_not_counted() {
    let (servers, life) = (Servers::new(1), Life::new());
    for bucket in 0..50 {
        let gfid = create_in(&servers, bucket);
        servers.single().call_late(&Fop::Write { gfid, offset: 0 }, &[1; 4096], None, 0).expect("written");
    }
    let open = |number| {
        Hooked(servers.client(number, &life), |client: &Client, fop: &Fop, payload: &[u8]| {
            let Fop::Inspect { query: Inspection::SIZES, .. } = fop else { return client.call_late(fop, payload, None, 0) };
            let sizes: BucketSizes = (vec![(Bucket(0), 77)], vec![(2, 3)]);
            Ok((Reply::Data(postcard::to_vec(&sizes).expect("encoded").into()), Default::default()))
        })
    };
    let mut bytes = [0; 50];
    Mover::new(&Book(&servers.record, Cell::new(u64::MAX)), life.hold, &open).weigh(&open(0), &mut bytes).expect("weighed");
    assert_eq!(bytes[..5], [77, 0, 4096, 4096, 0]);
    assert!(life.asked().len() < 10);
}
