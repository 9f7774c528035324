use super::*;
use crate::roster::store::RecordChange;
use brickraft_driver::LocalFuture;
use brickraft_vocabulary::session::{IncidentKind, Report};
use std::ops::RangeInclusive;

const SESSION: u64 = 7;
const TICK: Duration = Duration::from_millis(200);
const TERMS: Terms = Terms { timeout: SessionTimeout(10), has_projects: false, may_lease: true, is_only_mount: false, hears_recalls: true };

/// The tests take the changes from the queue themselves.
struct NoStore;

impl SessionStore for NoStore {
    fn read(&self, _: String) -> LocalFuture<'_, Option<Vec<(String, Vec<u8>)>>> {
        Box::pin(async { None })
    }

    fn commit(&self, _: Vec<RecordChange>) -> LocalFuture<'_, bool> {
        Box::pin(async { false })
    }

    fn group(&self) -> usize {
        0
    }

    fn buckets(&self) -> Vec<RangeInclusive<u16>> {
        vec![0..=9, 20..=29]
    }

    fn report(&self, _: u64, _: &str, _: IncidentKind, _: &str) {}
}

/// A group with one writing member, whose primary can be replaced.
struct Group {
    stored: Option<Vec<u8>>,
    roster: Roster,
    table: LeaseTable,
    now: Instant,
}

impl Group {
    fn new() -> Self {
        let record = Record { scope: WriteScope::Group, ..Record::default() };
        Self::load(postcard::to_vec(&record).ok(), Instant::now())
    }

    fn load(stored: Option<Vec<u8>>, now: Instant) -> Self {
        let records = Vec::from_iter(stored.clone().map(|record| (format!("{SESSION:016x}"), record)));
        Self { stored, roster: Roster::new(Rc::new(NoStore), Arc::default(), &records, now), table: LeaseTable::default(), now }
    }

    fn fail_over(&mut self) {
        *self = Self::load(self.stored.take(), self.now);
    }

    fn commit(&mut self) {
        while let batch @ [_, ..] = &self.roster.queue.batch()[..] {
            batch.iter().filter(|(key, _)| *key == self.roster.key(SESSION)).for_each(|(_, value)| self.stored.clone_from(value));
            self.roster.queue.confirm(batch.len());
        }
    }

    fn wait(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.now += TICK;
            self.roster.review(self.now, &mut self.table, |_| TERMS);
            self.commit();
        }
    }

    fn grant(&mut self) -> SessionReply {
        self.roster.grant(self.now, &mut self.table, SESSION, TERMS)
    }
}

#[test]
fn failovers_in_a_row_do_not_begin_the_wait_for_a_dead_mount_anew() {
    let mut group = Group::new();
    let is_over = |_: &u32| {
        group.wait(17);
        group.fail_over();
        !group.roster.has_absentees()
    };
    assert_eq!((1..20).find(is_over), Some(4), "tenures of 3.4 s, and an expiry of 11.7 s");
}

#[test]
fn a_mount_that_returns_has_its_whole_timeout_again_before_it_gets_a_grant() {
    let mut group = Group::new();
    group.wait(50);
    group.fail_over();
    let SessionReply::Recalled(previous) = group.grant() else { panic!("it has to report first") };
    let renewal = Renew { previous, scope: WriteScope::Group, report: Some(Report::default()) };
    assert!(group.roster.enrol(group.now, &mut group.table, SESSION, &renewal, TERMS).is_ok());
    assert!(matches!(group.grant(), SessionReply::Later), "the store still has its absence");
    group.commit();
    assert!(matches!(group.grant(), SessionReply::Granted(_)));
    group.fail_over();
    group.wait(55);
    assert!(group.roster.has_absentees());
}

#[test]
fn a_member_is_asked_to_renew_as_soon_as_its_terms_change_and_then_once_a_second() {
    let mut group = Group::load(None, Instant::now());
    let renewal = Renew { previous: 0, scope: WriteScope::default(), report: None };
    assert!(group.roster.enrol(group.now, &mut group.table, SESSION, &renewal, TERMS).is_ok());
    group.commit();
    for _ in 0..2 {
        assert!(matches!(group.grant(), SessionReply::Granted(_)));
        let asks = |_: &u32| {
            group.now += TICK;
            group.roster.review(group.now, &mut group.table, |_| Terms { has_projects: true, ..TERMS }).must_renew == [SESSION]
        };
        assert_eq!(Vec::from_iter((0..12).filter(asks)), [0, 5, 10]);
    }
}
