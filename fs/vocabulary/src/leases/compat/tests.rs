//! Leases on whole buckets, and the life of sessions.

use super::*;
use crate::leases::table::{IDLE_MAX, RECLAIM, RECONNECT};

const PAUSE: Duration = Duration::from_millis(40);

const A: Bucket = Bucket(7);
const B: Bucket = Bucket(8);

fn look(bucket: Bucket) -> Touched {
    Touched { bucket, changes: false }
}

fn change(bucket: Bucket) -> Touched {
    Touched { bucket, changes: true }
}

/// Sessions 1 to 3 listen, and were there just now.
fn three() -> (Leases, Instant) {
    let (mut leases, now) = (Leases::default(), Instant::now());
    for session in 1..=3 {
        leases.listens(session, true);
        leases.renew(session, now + Duration::from_secs(1));
    }
    (leases, now)
}

#[test]
fn a_suspended_session_keeps_its_leases_until_they_conflict_and_holds_up_nobody() {
    let (mut l, now) = three();
    assert!(l.ask(now, 1, A, true));
    let (term, later) = (l.renew(1, now), now + Duration::from_secs(20));
    l.suspend(1);
    l.disconnected(later, 1);
    l.tidy(later);
    assert_eq!((l.lent(), l.renew(1, later)), (1, term));
    assert_eq!(l.clear(later, 2, &[look(A)]), None);
    assert_ne!(l.renew(1, later), term);
}

#[test]
fn many_read_or_one_writes() {
    let (mut l, now) = three();
    assert!(l.ask(now, 1, A, false) && l.ask(now, 2, A, false) && !l.ask(now, 3, A, true) && !l.ask(now, 1, A, true));
    assert!(l.ask(now, 3, B, true) && !l.ask(now, 1, B, false) && l.ask(now, 3, B, false));
    assert!(l.clear(now, 3, &[look(A), look(B), change(B)]).is_none(), "nobody is in the way");
    assert!(l.concern(1, false) && !l.concern(3, false) && l.concern(3, true) && !Leases::default().concern(1, true));
}

#[test]
fn what_is_in_the_way_is_asked_back_and_ends_with_its_holders_time() {
    let (mut l, now) = three();
    assert!(l.ask(now, 1, A, false) && l.ask(now, 2, A, false) && l.ask(now, 2, B, true));
    let over = now + Duration::from_secs(1);
    assert_eq!((l.clear(now, 3, &[change(A)]), l.clear(now, 3, &[change(A), look(B)])), (Some(over), Some(now + DELIVERY)));
    assert_eq!([1, 2, 2, 3].map(|session| l.asked_back(session)), [vec![A], vec![A, B], vec![A, B], vec![]]);
    l.given_back(2, &[A, B]);
    assert_eq!(l.asked_back(2), []);
    assert_eq!((l.clear(now, 3, &[look(B)]), l.clear(now, 3, &[change(A)])), (None, Some(over)), "one is left");
    assert!(l.ask(now, 1, Bucket(9), false));
    let term = l.renew(1, over);
    assert_eq!(l.clear(over, 3, &[change(A)]), None, "it has not answered");
    assert!(l.renew(1, over + Duration::from_secs(1)) != term && l.lent() == 1, "it has to ask anew");
}

#[test]
fn who_was_silent_keeps_what_is_in_nobodys_way() {
    let (mut l, now) = three();
    let term = l.renew(1, now);
    assert!(!l.ask(now, 1, A, true) && l.renew(1, now + PAUSE) == term && l.ask(now, 1, A, true));
    let later = now + Duration::from_secs(60);
    l.tidy(later);
    assert_eq!(l.renew(1, later + PAUSE), term);
    assert_eq!(l.clear(later, 2, &[look(A)]), Some(later + DELIVERY));
    l.tidy(later + 2 * IDLE_MAX);
    assert!(l.renew(1, later) != term && l.lent() == 0);
}

#[test]
fn nobody_gets_a_lease_while_somebody_else_changes_the_bucket_or_it_is_on_its_way() {
    let (mut l, now) = three();
    l.changes(1, A);
    l.changes(1, A);
    l.changed(1, A);
    assert!(l.ask(now, 1, A, true) && l.ask(now, 2, B, false));
    l.given_back(1, &[A]);
    assert!(!l.ask(now, 2, A, false));
    l.changed(1, A);
    assert!(l.ask(now, 2, A, false));
    assert_eq!(l.bar(vec![Span { first: 0, last: 7 }]), [change(A)]);
    l.given_back(2, &[A]);
    assert!(!l.ask(now, 2, A, false));
    l.bar(Vec::new());
    assert!(l.ask(now, 2, A, false));
}

#[test]
fn where_they_are_asked_back_again_and_again_there_are_none_for_a_while() {
    let (mut l, mut now) = three();
    let mut pauses = Vec::new();
    for _ in 0..5 {
        l.renew(1, now + Duration::from_secs(9));
        assert!(l.ask(now, 1, A, false) && l.clear(now, 2, &[change(A)]).is_some());
        l.given_back(1, &[A]);
        let began = now;
        while !l.ask(now, 1, A, false) {
            now += PAUSE / 4;
        }
        l.given_back(1, &[A]);
        pauses.push((now - began).as_millis());
    }
    assert_eq!(pauses, [0, 0, 40, 160, 640]);
}

/// How many of 20 changes, one in each `interval`, find all `readers` with a lease.
fn turns_with_leases(readers: &[u64], interval: Duration) -> usize {
    let (mut l, start) = three();
    readers.iter().for_each(|reader| _ = l.renew(*reader, start + IDLE_MAX));
    let turn = |number: &u32| {
        let now = start + interval * *number;
        let is_granted = readers.iter().all(|reader| l.ask(now, *reader, A, false));
        l.clear(now + interval, 3, &[change(A)]);
        readers.iter().for_each(|reader| l.answered(*reader, &[A]));
        is_granted
    };
    (0..20).filter(turn).count()
}

#[test]
fn mounts_that_take_turns_are_not_backed_off() {
    assert_eq!([turns_with_leases(&[1], MARGIN), turns_with_leases(&[1, 2], 2 * MARGIN)], [20, 20]);
    assert!(turns_with_leases(&[1], MARGIN / 2) <= 5 && turns_with_leases(&[1, 2], MARGIN) <= 5);
}

#[test]
fn a_late_answer_takes_nothing_that_was_lent_anew() {
    let mut l = Leases::with_pause(Duration::ZERO);
    let now = Instant::now();
    l.listens(1, true);
    l.renew(1, now + PAUSE);
    assert!(l.ask(now, 1, A, false) && l.clear(now, 2, &[change(A)]).is_some());
    let later = now + 2 * MARGIN;
    assert_eq!(l.clear(later, 2, &[change(A)]), None, "it was taken");
    l.renew(1, later + PAUSE);
    assert!(l.ask(later, 1, A, false));
    l.answered(1, &[A]);
    assert!(l.clear(later, 2, &[change(A)]).is_some(), "it relies on it");
    l.answered(1, &[A]);
    assert_eq!(l.clear(later, 2, &[change(A)]), None);
}

#[test]
fn all_of_a_session_is_asked_back_once() {
    let (mut l, now) = three();
    assert!(l.ask(now, 1, A, true) && l.ask(now, 1, B, false) && l.ask(now, 2, B, false));
    l.recall(now, 1);
    l.recall(now, 1);
    let mut asked = l.asked_back(1);
    asked.sort_unstable();
    assert_eq!((asked, l.asked_back(2), l.news()), (vec![A, B], vec![], vec![1, 1]));
    l.answered(1, &[A, B]);
    assert_eq!(l.lent(), 1);
}

#[test]
fn a_lease_to_write_lasts_while_its_holder_is_in_touch_but_not_for_ever() {
    let (mut l, now) = three();
    assert!(l.ask(now, 1, A, true) && l.ask(now, 2, B, true) && l.clear(now, 3, &[look(A), look(B)]).is_some());
    l.listens(2, false);
    assert_eq!([A, B].map(|bucket| l.clear(now + DELIVERY / 2, 3, &[look(bucket)])), [Some(now + DELIVERY), None]);
    assert_eq!(l.clear(now + DELIVERY, 3, &[look(A)]), None);
}

#[test]
fn a_write_lease_outlasts_a_broken_connection_for_long_enough_to_reconnect() {
    let (mut l, now) = three();
    assert!(l.ask(now, 1, A, true) && l.ask(now, 2, B, true));
    // Their changes are held up, so neither has renewed.
    let broken = now + Duration::from_secs(2);
    [1, 2].into_iter().for_each(|session| l.disconnected(broken, session));
    assert_eq!([A, B].map(|bucket| l.clear(broken, 3, &[look(bucket)])), [Some(broken + RECONNECT); 2]);
    l.listens(1, true);
    assert_eq!([A, B].map(|bucket| l.clear(broken + RECONNECT, 3, &[look(bucket)])), [Some(broken + DELIVERY), None]);
}

#[test]
fn what_is_reclaimed_in_time_holds_up_the_others() {
    let (mut l, now) = three();
    assert!(l.ask(now, 1, B, false));
    l.reclaim(now, 4, &[A, B]);
    l.tidy(now);
    assert_eq!([A, B].map(|bucket| l.clear(now, 2, &[look(bucket)])), [Some(now + RECLAIM), None]);
    assert!(l.clear(now, 4, &[change(A)]).is_none() && !l.ask(now, 2, A, false) && l.asked_back(4) == [A]);
    l.answered(4, &[A]);
    assert_eq!(l.clear(now, 2, &[look(A)]), None);
}

#[test]
fn no_lease_outlives_a_time_under_another_primary() {
    let (mut l, now) = three();
    assert!(l.ask(now, 1, A, false));
    let term = l.renew(1, now);
    l.void();
    assert!(l.renew(1, now) != term && l.lent() == 0);
}

#[test]
fn who_is_gone_leaves_nothing() {
    let (mut l, now) = three();
    assert!(l.ask(now, 1, A, false) && l.ask(now, 2, B, true));
    l.listens(1, false);
    assert!(!l.ask(now, 1, B, false) && l.clear(now, 2, &[change(A)]).is_some(), "it may still count on it");
    l.tidy(now + Duration::from_secs(1));
    assert_eq!((l.lent(), l.concern(3, false), l.table.holders.all.len()), (1, true, 2));
    l.leave(2);
    assert_eq!((l.lent(), l.concern(3, false), l.table.holders.all.len()), (0, false, 1));
}
