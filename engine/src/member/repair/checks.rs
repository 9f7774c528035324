//! The checks of a running member: it scrubs its store, and compares it with the voters'.
//!
//! Each member judges only itself. If a majority of the voters agrees on something else, it stops in order to be refilled. If members
//! differ and none has a majority, nobody knows which is right: the CORRUPT alarm then stops writes until all voters agree again.

use super::protocol::{Peers, QUICK_REPLY_MAX, Reply, Request, SILENCE_MAX, Subject, ask};
use super::serve::digest;
use crate::kv::scrub::Scrub;
use crate::kv::types::Command;
use crate::kv::{Alarm, AlarmType};
use crate::member::MemberHandle;
use crate::types::{Index, NodeId};
use brickraft_driver::task::{sleep, timeout};
use brickraft_driver::{now, since};
use futures_util::future::{join, join_all};
use std::cell::Cell;
use std::time::Duration;

/// How long an initial check keeps clients waiting. One that takes longer is repeated while they are served.
const INITIAL_CHECK_MAX: Duration = Duration::from_secs(5);
/// A store of up to this size is compared after every start: its directory may have been exchanged.
const SMALL_STORE_BYTES: u64 = 256 << 20;
/// How often that is tried while too few members answer.
const START_ATTEMPTS: u32 = 3;
/// How often a member that has started looks for a leader.
const LEADER_POLL: Duration = Duration::from_millis(100);
/// The first scrub comes early, for members that are often restarted.
const FIRST_SCRUB_MAX: Duration = Duration::from_secs(600);
/// A scrub rests this many times as long as it works.
const SCRUB_REST: u32 = 3;
/// A pool can have many learners, and they all ask the same few voters.
const LEARNER_SLOWDOWN: u32 = 12;
/// A peer that hashes more slowly is not waited for.
const HASHED_BYTES_PER_S_MIN: u64 = 5 << 20;
/// The alarm that names no member, as in etcd. Alarms that somebody has raised for a member are never cleared here.
const NO_MAJORITY: Alarm = Alarm { member: NodeId(0), kind: AlarmType::Corrupt };

/// When a member checks what.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Schedule {
    /// Whether it compares its content before it serves clients.
    pub initial: bool,
    /// Between two scrubs, each with a comparison of the content.
    pub full: Duration,
    /// Between two comparisons of what was applied, which read no data.
    pub quick: Duration,
}

impl Default for Schedule {
    fn default() -> Self {
        Self { initial: false, full: Duration::from_secs(24 * 3600), quick: Duration::from_secs(5) }
    }
}

/// The result of a comparison, for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// All voters agree with it.
    Unanimous,
    /// A majority does.
    Confirmed,
    /// Too few have answered, and none of them differs.
    Unconfirmed,
    Outvoted,
    /// Some differ, and no digest has a majority.
    Disputed,
}

impl Verdict {
    /// `votes` has an element for each voter, including the member if it is one.
    fn of(own: u64, votes: &[Option<u64>]) -> Self {
        let count = |digest: u64| votes.iter().filter(|vote| **vote == Some(digest)).count();
        match votes.iter().flatten().find(|digest| count(**digest) > votes.len() / 2) {
            Some(&digest) if digest != own => Self::Outvoted,
            Some(_) if count(own) == votes.len() => Self::Unanimous,
            Some(_) => Self::Confirmed,
            None if votes.iter().flatten().all(|digest| *digest == own) => Self::Unconfirmed,
            None => Self::Disputed,
        }
    }
}

/// Checks one member, and answers the others' checks and refills.
pub struct Checks<P> {
    pub(super) member: MemberHandle,
    peers: P,
    schedule: Schedule,
    /// Whether a majority has confirmed its content since the last dispute.
    is_confirmed: Cell<bool>,
}

impl<P: Peers> Checks<P> {
    /// Nothing is checked before [`Self::run`].
    pub fn new(member: MemberHandle, peers: P, schedule: Schedule) -> Self {
        Self { member, peers, schedule, is_confirmed: Cell::new(false) }
    }

    /// Does the initial check, if the schedule has one. The member need not run yet; it stops at once if it was outvoted.
    pub async fn before_serving(&self) {
        if self.schedule.initial {
            let _ = timeout(INITIAL_CHECK_MAX, self.compare_content()).await;
        }
    }

    /// Never returns.
    pub async fn run(&self) {
        join(self.run_quick(), self.run_full()).await;
    }

    /// A copy of a wrong store would give it another vote. So one that no majority has confirmed is first compared with those that answer.
    pub(super) async fn may_be_copied(&self) -> bool {
        if self.is_confirmed.get() {
            return true;
        }
        let verdict = timeout(SILENCE_MAX / 2, self.compare_content()).await.unwrap_or(Verdict::Unconfirmed);
        self.is_confirmed.get() || (verdict == Verdict::Unconfirmed && !self.has_alarm())
    }

    fn has_alarm(&self) -> bool {
        self.member.store().alarms().contains(&NO_MAJORITY)
    }

    async fn run_quick(&self) {
        let mut next = Index(0);
        loop {
            sleep(self.schedule.quick * if self.member.last_status().is_learner { LEARNER_SLOWDOWN } else { 1 }).await;
            let known = self.member.store().known_outcomes();
            let entries = next.max(*known.start())..=*known.end();
            if self.has_alarm() {
                self.act(self.compare_content().await).await;
            } else if !entries.is_empty() {
                next = entries.end().next();
                self.act(self.compare(Subject::Outcomes(entries), QUICK_REPLY_MAX).await).await;
            }
        }
    }

    async fn compare_after_start(&self) {
        for attempt in 0..START_ATTEMPTS {
            sleep(self.schedule.quick * attempt).await;
            while self.member.last_status().leader.is_none() {
                sleep(LEADER_POLL).await;
            }
            if self.is_confirmed.get() {
                return;
            }
            self.act(self.compare_content().await).await;
        }
    }

    async fn run_full(&self) {
        let is_small = self.member.store().sizes().in_use_bytes <= SMALL_STORE_BYTES && !self.member.last_status().is_learner;
        let compared = async {
            if self.schedule.initial || is_small {
                self.compare_after_start().await;
            }
        };
        join(compared, self.run_scrubs()).await;
    }

    async fn run_scrubs(&self) {
        sleep(self.schedule.full.min(FIRST_SCRUB_MAX)).await;
        loop {
            match self.scrub().await {
                Ok(()) => tracing::debug!("the scrub of the store found no damage"),
                Err(cause) => tracing::warn!(cause, "the scrub of the store has failed"),
            }
            self.act(self.compare_content().await).await;
            sleep(self.schedule.full).await;
        }
    }

    async fn scrub(&self) -> Result<(), String> {
        let mut rest = Some(Scrub::new());
        while let Some(scrub) = rest {
            let began = now();
            rest = self.member.read_store(move |store| scrub.step(store)).await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
            sleep(since(began) * SCRUB_REST).await;
        }
        Ok(())
    }

    async fn compare_content(&self) -> Verdict {
        let store = self.member.store();
        let (index, revisions) = store.revisions();
        let limit = 2 * QUICK_REPLY_MAX + Duration::from_secs(store.sizes().in_use_bytes / HASHED_BYTES_PER_S_MIN);
        let verdict = self.compare(Subject::Content(index, revisions), limit).await;
        self.is_confirmed.update(|before| before || matches!(verdict, Verdict::Unanimous | Verdict::Confirmed));
        if verdict == Verdict::Unanimous && self.has_alarm() {
            tracing::info!("all voters hold the same keys again; clearing the CORRUPT alarm");
            // The next comparison tries again.
            drop(self.member.propose(Command::Alarm { activate: false, alarm: NO_MAJORITY }));
        }
        verdict
    }

    async fn compare(&self, subject: Subject, limit: Duration) -> Verdict {
        let status = self.member.last_status();
        let others = Vec::from_iter(status.membership.voters.keys().filter(|voter| **voter != status.id));
        if others.is_empty() {
            return Verdict::Unanimous;
        }
        let request = Request::Digest(subject.clone());
        let vote = async |voter: &NodeId| match ask(&self.peers, *voter, &request, limit).await {
            Ok((Reply::Digest(digest), _)) => Some(digest),
            _ => None,
        };
        let (Ok(own), mut votes) = join(digest(&self.member, &subject), join_all(others.iter().copied().map(vote))).await else {
            return Verdict::Unconfirmed;
        };
        for (voter, _) in others.iter().zip(&votes).filter(|(_, vote)| vote.is_some_and(|digest| digest != own)) {
            tracing::warn!(member = format_args!("{:016x}", voter.0), ?subject, "the store of another member differs from this one's");
        }
        votes.extend(status.membership.is_voter(status.id).then_some(Some(own)));
        let verdict = Verdict::of(own, &votes);
        match (verdict, subject) {
            (Verdict::Outvoted, Subject::Outcomes(entries)) => {
                self.member.store().mark_diverged(format!("entries {} to {} had other results here", entries.start(), entries.end()));
            }
            (Verdict::Outvoted, Subject::Content(_, [revision, _])) => {
                self.member.store().mark_diverged(format!("it has other keys or values at revision {revision}"));
            }
            (Verdict::Disputed, _) => self.is_confirmed.set(false),
            _ => {}
        }
        verdict
    }

    /// Raises the alarm after a dispute.
    async fn act(&self, verdict: Verdict) {
        if verdict == Verdict::Disputed && !self.has_alarm() && !self.member.last_status().is_learner {
            tracing::error!(
                "the members' stores differ, and none has a majority; raising the CORRUPT alarm. Start the members that are down. \
                 Before you replace one, compare their keys and save a snapshot of each"
            );
            while self.member.propose(Command::Alarm { activate: true, alarm: NO_MAJORITY }).await.is_err() {
                sleep(self.schedule.quick).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_that_agrees_outvotes_a_member() {
        let (own, other, third) = (Some(1), Some(2), Some(3));
        for (votes, expected) in [
            (&[own, own, own][..], Verdict::Unanimous),
            (&[own, own, other], Verdict::Confirmed),
            (&[own, own, None], Verdict::Confirmed),
            (&[own, None, None], Verdict::Unconfirmed),
            (&[own, other, other], Verdict::Outvoted),
            (&[other], Verdict::Outvoted),
            (&[own, other], Verdict::Disputed),
            (&[own, other, None], Verdict::Disputed),
            (&[own, other, third], Verdict::Disputed),
            (&[own, other, other, None, None], Verdict::Disputed),
        ] {
            assert_eq!(Verdict::of(1, votes), expected, "{votes:?}");
        }
    }
}
