//! Leases on objects and ranges, with mounts that answer each recall at once.

use super::registry::OBJECT_LEASES_MAX;
use super::*;
use crate::fop::{Bucket, FileKind, Fop, Gfid, Reply};
use std::time::Instant;

struct Primary {
    table: LeaseTable,
    now: Instant,
    recalls: usize,
}

impl Primary {
    fn with_sessions(count: u64) -> Self {
        let (mut table, now) = (LeaseTable::default(), Instant::now());
        for session in 0..count {
            table.connected(session, "");
            table.renew(session, now + 1000 * LEASE);
        }
        Self { table, now, recalls: 0 }
    }

    fn answer_recalls(&mut self) {
        for session in self.table.news() {
            while let Some(recalls) = self.table.recalls(session) {
                self.recalls += recalls.objects.len() + recalls.buckets.len();
                self.table.answered(self.now, session, &recalls, &[]);
            }
        }
    }

    /// Runs a request with one byte of data for each operation, and returns the rights on its last object.
    fn run(&mut self, session: u64, fops: &[Fop]) -> Rights {
        let (mut ticket, mut footprint) = (self.table.ticket(session), Footprint::default());
        fops.iter().for_each(|fop| footprint.add(fop, 1, &|_| None));
        while self.table.resolve(self.now, &mut ticket, &footprint).is_some() {
            self.answer_recalls();
        }
        self.table.start(self.now, &mut ticket, &footprint, true);
        let (request, done) = (LeaseRequest::default(), Ok(Reply::Done));
        let mut granted = self.table.grant(self.now, (&ticket, &request), fops.iter().map(|fop| (fop, 1, &done)), |_| true, true);
        self.table.finish(ticket);
        granted.pop().map(|(_, rights)| rights).unwrap_or_default()
    }
}

/// A thousand files share a bucket.
fn file(number: u64) -> Gfid {
    Gfid(u128::from(number).to_be_bytes()).moved_to(Bucket(1 + (number / 1000) as u16))
}

#[test]
fn writers_of_one_file_keep_their_own_sides() {
    let (mut primary, write) = (Primary::with_sessions(3), |offset| [Fop::Write { gfid: file(1), offset }]);
    assert_eq!(primary.run(0, &write(0)), Rights::ALL);
    assert!(!primary.run(1, &write(1000)).writes(), "a request that had to wait earns no right to write");
    for (session, side) in [(1, 1000..u64::MAX), (0, 0..1000)] {
        assert_eq!(primary.run(session, &write(side.start + 1)).write, Parts::bytes(side).with(&Parts::ATTRIBUTES));
    }
    assert_eq!((primary.run(2, &[Fop::Append { gfid: file(2) }]), primary.recalls), (Rights::ALL, 1));
    assert_eq!((primary.run(2, &[Fop::GetAttr { gfid: file(1) }]), primary.recalls), (Rights::read(Parts::ALL), 3));
}

fn create(number: u64) -> Fop {
    Fop::Create { parent: file(0), name: number.to_string().into(), gfid: file(number), mode: 0o644, uid: 0, gid: 0, open: false }
}

#[test]
fn a_directory_that_mounts_change_in_turns_is_leased_only_to_one_that_goes_on_alone() {
    let (mut primary, stat) = (Primary::with_sessions(3), [Fop::GetAttr { gfid: file(0) }]);
    let turn = |primary: &mut Primary, number: u64| {
        primary.run(number % 3, &[create(number)]);
        primary.run(number % 3, &stat)
    };
    assert_eq!(turn(&mut primary, 1), Rights::read(Parts::ALL));
    (2..10).for_each(|number| _ = turn(&mut primary, number));
    primary.recalls = 0;
    (10..100).for_each(|number| assert_eq!(turn(&mut primary, number), Rights::read(Parts::STABLE)));
    assert_eq!(primary.recalls, 0);
    let is_leased = |primary: &mut Primary, session| primary.run(session, &stat).read.contains(&Parts::STAT);
    assert!((0..10).any(|_| is_leased(&mut primary, 0)), "requests without a conflict earn a lease");
    assert!(!is_leased(&mut primary, 1));
    primary.now += LEASE;
    assert!(is_leased(&mut primary, 1), "the conflicts have ended");
}

#[test]
fn a_series_of_removals_waits_for_a_reader_of_all_its_files_only_at_first() {
    // With more files the reader has a lease on the bucket.
    for files in [500, 10_000] {
        let (mut primary, object) = (Primary::with_sessions(2), |number| file(number).moved_to(file(0).bucket()));
        primary.run(0, &(1..=files).map(|number| Fop::GetAttr { gfid: object(number) }).collect::<Vec<_>>());
        primary.table.expire(primary.now);
        let waits = (1..=files).filter(|number| {
            let (mut ticket, mut footprint) = (primary.table.ticket(1), Footprint::default());
            let named = Reply::Pointer { pointer: object(*number), to: object(*number), kind: FileKind::File };
            footprint.add(&Fop::Unlink { parent: file(0), name: number.to_string().into() }, 0, &|_| Some(Ok(named.clone())));
            let waits = primary.table.resolve(primary.now, &mut ticket, &footprint).is_some();
            primary.answer_recalls();
            primary.table.finish(ticket);
            waits
        });
        assert!((1..=20).contains(&waits.count()), "{files} files");
    }
}

#[test]
fn the_table_stays_bounded_with_2000_clients_and_a_million_files() {
    let mut primary = Primary::with_sessions(2000);
    for session in 0..2000 {
        // Each uses 500 files of its own, and every tenth client writes them.
        let using = |gfid| if session % 10 == 9 { Fop::Append { gfid } } else { Fop::GetAttr { gfid } };
        let fops: Vec<Fop> = (session * 500..).take(500).map(file).map(using).collect();
        assert!(primary.run(session, &fops).read.contains(&Parts::STAT), "client {session} gets its leases");
        assert!(primary.table.count() <= OBJECT_LEASES_MAX + 2000, "{} leases", primary.table.count());
        if session % 500 == 499 {
            primary.now += LEASE;
            primary.table.expire(primary.now);
            primary.answer_recalls();
        }
    }
    // The first client's leases have become one on the bucket, and a conflict splits only its object off.
    assert!(primary.table.has_readers(file(0).bucket()));
    for number in 0..2 {
        primary.recalls = 0;
        primary.run(1, &[Fop::Append { gfid: file(number) }]);
        assert_eq!(primary.recalls, 1);
    }
    (0..2000).for_each(|session| primary.table.leave(session));
    assert_eq!((primary.table.count(), primary.table.may_conflict(0, false)), (0, false));
}

#[test]
fn mounts_that_reclaim_the_same_bucket_hold_up_others_but_not_each_other() {
    let Primary { mut table, now, .. } = Primary::with_sessions(3);
    let mut deferred = Footprint::new(true, None);
    deferred.add(&Fop::Append { gfid: file(1) }, 1, &|_| None);
    (0..2).for_each(|session| table.reclaim(now, session, &[file(1).bucket()]));
    let waits = [0, 1, 2].map(|session| table.ticket(session)).map(|mut ticket| table.resolve(now, &mut ticket, &deferred).is_some());
    assert_eq!(waits, [false, false, true]);
}

#[test]
fn a_request_for_too_many_leases_is_refused() {
    let decodes = |count| LeaseRequest::decode(&LeaseRequest::wanting(vec![(file(1), Rights::ALL); count]).encode()).is_ok();
    assert_eq!([WANTED_MAX, WANTED_MAX + 1].map(decodes), [true, false]);
}

#[test]
fn an_answer_carries_the_time_that_a_kernel_needs() {
    for ms in [&[][..], &[1], &[255], &[256], &[0, 600]] {
        let times: Vec<_> = ms.iter().copied().map(Duration::from_millis).collect();
        assert_eq!(Recall::decode_answer(&Recall::encode_answer(&times)), times);
    }
}

#[test]
fn a_change_waits_only_while_a_kernel_caches_its_own_object() {
    let mut primary = Primary::with_sessions(2);
    primary.run(0, &[1, 2].map(|number| Fop::GetAttr { gfid: file(number) }));
    let Primary { mut table, now, .. } = primary;
    let waits = |table: &mut LeaseTable, changed| {
        let (mut ticket, mut footprint) = (table.ticket(1), Footprint::default());
        footprint.add(&Fop::Append { gfid: file(changed) }, 1, &|_| None);
        (1..=2).for_each(|number| footprint.guess(file(number), &Rights::ALL));
        table.resolve(now, &mut ticket, &footprint).is_some()
    };
    assert!(waits(&mut table, 1));
    table.answered(now, 0, &table.recalls(0).expect("both files"), &[Duration::ZERO, MARGIN]);
    assert_eq!([1, 2].map(|changed| waits(&mut table, changed)), [false, true]);
}
