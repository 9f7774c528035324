//! The real client of one group over a simulated disk that loses power.

use super::claims::DATA_BYTES_MAX;
use super::*;
use crate::distribute::tests::groups::{Client, Servers};
use crate::distribute::tests::tree::{Op, act, dump, random_op, walk};
use crate::group::lease::LeaseHolder;
use crate::support::soak::scaled;
use brickraft_vocabulary::caller::Alone;
use brickraft_vocabulary::copy::{Piece, checksum};
use brickraft_vocabulary::errseq::Cursor;
use brickraft_vocabulary::fop::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, RENAME_EXCHANGE, SetAttr};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use brickraft_vocabulary::volume::Volume;
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::sync::Weak;
use std::sync::atomic::{AtomicU64, Ordering};

struct Group(Client, AtomicU64);

impl Translator for Group {
    fn call_through_as(&self, _: &Caller, fop: &Fop, payload: &[u8], _: Through) -> Outcome {
        self.0.call(fop, payload)
    }
}

impl LeaseClient for Group {
    fn stats(&self) -> &crate::shared::stats::Stats {
        unreachable!("only write-behind counts")
    }

    fn leases(&self) -> Option<Alone> {
        None
    }

    fn set_holder(&self, _: Weak<dyn LeaseHolder>) {}

    fn verifier(&self) -> u64 {
        self.1.load(Ordering::Relaxed)
    }
}

struct Mount {
    servers: Servers,
    group: Group,
    unsynced: Unsynced,
}

impl Volume for Mount {
    fn call(&self, fop: &Fop, payload: &[u8]) -> Outcome {
        let step = Step::Do { fop: fop.clone(), through: Default::default(), bytes: payload.len() as u32 };
        self.unsynced.track(&Caller::process(), &self.group, &[step], payload, || vec![self.group.call(fop, payload)]).remove(0)
    }
}

impl Mount {
    fn new() -> Self {
        let servers = Servers::new(1);
        Self { group: Group(servers.single(), AtomicU64::new(0)), servers, unsynced: Unsynced::new(Arc::default()) }
    }

    /// With a file that is durable.
    fn with_file() -> (Self, Gfid) {
        let mount = Self::new();
        act(&mount, &Op::Create("/f".into())).unwrap();
        mount.call(&SYNC_GROUP, &[]).unwrap();
        let gfid = walk(&mount, "/f").unwrap().gfid;
        (mount, gfid)
    }

    fn restart(&self, power_cut: Option<&mut SmallRng>) {
        if let Some(rng) = power_cut {
            self.servers.power_cut(0, rng);
        }
        self.group.1.fetch_add(1, Ordering::Relaxed);
    }

    fn fsync(&self, gfid: Gfid) -> Result<(), Errno> {
        self.call(&Fop::Fsync { gfid, data_only: false }, &[]).and_then(|_| self.unsynced.errors.take(gfid))
    }

    fn has_errors(&self) -> bool {
        self.unsynced.errors.open(Gfid::ROOT) != Cursor::default()
    }

    fn content(&self, gfid: Gfid) -> Bytes {
        self.call(&Fop::Read { gfid, offset: 0, len: 1 << 20 }, &[]).unwrap().1
    }
}

fn random_change(gfid: Gfid, rng: &mut SmallRng) -> (Fop, Vec<u8>) {
    let (offset, len) = (rng.random_range(0..3000), rng.random_range(1..1500));
    let data = (0..len).map(|_| rng.random_range(1..=u8::MAX)).collect();
    match rng.random_range(0..10) {
        0..4 => (Fop::Write { gfid, offset }, data),
        4..7 => (Fop::Append { gfid }, data),
        7 => (Fop::SetAttr { gfid, set: SetAttr { size: Some(offset), ..SetAttr::default() } }, Vec::new()),
        8 => (Fop::Fallocate { gfid, offset, len, mode: FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE }, Vec::new()),
        _ => (Fop::Fsync { gfid, data_only: rng.random() }, Vec::new()),
    }
}

#[test]
fn fsync_reports_the_loss_of_data_that_the_bricks_copied() {
    for (found, expected) in [(b"data", Ok(())), (b"lost", Err(Errno::EIO))] {
        let (mount, gfid) = Mount::with_file();
        let steps = Piece { from: (gfid, 4), to: (gfid, 0), len: 4 }.steps(Through::default());
        let written = mount.group.call(&Fop::Write { gfid, offset: 0 }, found).map(|(reply, _)| (reply, checksum(b"data")));
        mount.unsynced.track(&Caller::process(), &mount.group, &steps, &[], || vec![Ok((Reply::Done, Bytes::new())), written]);
        mount.restart(None);
        assert_eq!(mount.fsync(gfid), expected);
    }
}

#[test]
fn fsync_succeeds_only_with_all_content_there_and_always_if_nothing_was_lost() {
    let mut reported = 0;
    for seed in 0..scaled(1500) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let ((mount, gfid), model, cuts) = (Mount::with_file(), Servers::new(1).single(), seed % 3 != 0);
        model.call(&Fop::Create { parent: Gfid::ROOT, name: "f".into(), gfid, mode: 0o644, uid: 0, gid: 0, open: false }, &[]).unwrap();
        for _ in 0..rng.random_range(1..16) {
            let (fop, data) = random_change(gfid, &mut rng);
            mount.call(&fop, &data).unwrap();
            model.call(&fop, &data).unwrap();
            if rng.random_bool(0.2) {
                mount.restart(cuts.then_some(&mut rng));
            }
        }
        if mount.fsync(gfid).is_ok() {
            mount.restart(Some(&mut rng));
            assert!(mount.content(gfid) == model.call(&Fop::Read { gfid, offset: 0, len: 1 << 20 }, &[]).unwrap().1, "seed {seed}");
        } else {
            assert!(cuts, "seed {seed}: nothing was lost");
            reported += 1;
        }
        assert_eq!(mount.fsync(gfid), Ok(()), "seed {seed}: a loss is reported once");
    }
    assert!(reported > scaled(100) as usize, "only {reported} losses");
}

#[test]
fn lost_names_and_modes_are_reported() {
    let mut reported = 0;
    for seed in 0..scaled(400) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (mount, cuts) = (Mount::new(), seed % 3 != 0);
        for n in 0..60 {
            let op = random_op(&mut rng);
            if !matches!(op, Op::Widen(_) | Op::Rename(_, _, RENAME_EXCHANGE)) {
                let _ = act(&mount, &op);
            }
            if cuts && n == 40 {
                mount.call(&SYNC_GROUP, &[]).unwrap();
            }
        }
        let before = dump(&mount);
        mount.restart(cuts.then_some(&mut rng));
        mount.unsynced.verify(&Caller::process(), &mount.group).unwrap();
        assert!(if mount.has_errors() { cuts } else { dump(&mount) == before }, "seed {seed}");
        reported += usize::from(mount.has_errors());
    }
    assert!(reported > scaled(50) as usize, "only {reported} losses");
}

#[test]
fn a_lost_rename_fails_the_fsync_of_the_file_and_of_the_directory() {
    let (mount, gfid) = Mount::with_file();
    act(&mount, &Op::Rename("/f".into(), "/g".into(), 0)).unwrap();
    act(&mount.group, &Op::Rename("/g".into(), "/f".into(), 0)).unwrap();
    mount.restart(None);
    assert_eq!((mount.fsync(gfid), mount.fsync(Gfid::ROOT)), (Err(Errno::EIO), Err(Errno::EIO)));
}

#[test]
fn large_writes_are_checked_by_their_checksums() {
    let data = vec![7; DATA_BYTES_MAX + 1];
    // What happens to the first byte, and whether this mount does it.
    for (first, own, synced) in [(7, false, Ok(())), (0, false, Err(Errno::EIO)), (7, true, Err(Errno::EIO))] {
        let (mount, gfid) = Mount::with_file();
        mount.call(&Fop::Write { gfid, offset: 0 }, &data).unwrap();
        let writer: &dyn Volume = if own { &mount } else { &mount.group };
        writer.call(&Fop::Write { gfid, offset: 0 }, &[first]).unwrap();
        mount.restart(None);
        assert_eq!(mount.fsync(gfid), synced);
    }
}

#[test]
fn old_changes_are_synced_in_the_background() {
    let (mount, gfid) = Mount::with_file();
    mount.call(&Fop::Write { gfid, offset: 0 }, b"kept").unwrap();
    mount.unsynced.tend(&mount.group, Instant::now());
    assert!(mount.unsynced.claims().is_stale(1), "it is too early");
    mount.unsynced.tend(&mount.group, Instant::now() + UNSYNCED_MAX);
    assert!(!mount.unsynced.claims().is_stale(1));
    mount.restart(Some(&mut SmallRng::seed_from_u64(1)));
    assert_eq!((mount.fsync(gfid), mount.content(gfid)), (Ok(()), Bytes::from_static(b"kept")));
}

#[test]
fn with_too_many_changes_any_restart_counts_as_a_loss() {
    let (mount, gfid) = Mount::with_file();
    (0..2100).for_each(|offset| drop(mount.call(&Fop::Write { gfid, offset }, b"x").unwrap()));
    mount.restart(None);
    assert_eq!((mount.fsync(gfid), mount.fsync(gfid)), (Err(Errno::EIO), Ok(())));
}
