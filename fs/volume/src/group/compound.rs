//! Compound requests: several operations in one request. A primary of an older release gets them one by one under the same numbers,
//! because its predecessor may have carried out some of them.

use crate::config::client_options::ClientOptions;
use crate::group::Again;
use crate::group::Asked;
use crate::group::Client;
use crate::group::lease::LeaseExchange;
use crate::shared::view::Route;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::copy::{COPIES, is_source};
use brickraft_vocabulary::fop::{Errno, Fop, Reply};
use brickraft_vocabulary::leases::SPLIT_LEASES;
use brickraft_vocabulary::steps::{Outcome, STEPS_MAX, Step, one_by_one};
use brickraft_vocabulary::volume::Through;
use brickraft_vocabulary::wire::{ClientMessage, LATE, LATE_READS, OBJECT_LEASES, SEVERAL, STRIPES};
use bytes::Bytes;
use std::time::{Duration, Instant};

/// Gives each outcome of an answer its share of the payload.
pub(super) fn outcomes(answer: Vec<(Result<Reply, Errno>, u32)>, mut data: Bytes) -> Vec<Outcome> {
    let share = |(outcome, bytes): (Result<Reply, Errno>, u32)| {
        let share = data.split_to(data.len().min(bytes as usize));
        outcome.map(|reply| (reply, share))
    };
    answer.into_iter().map(share).collect()
}

/// How many operations a primary with these features takes in one request.
pub(super) const fn steps_per_request(features: u64) -> usize {
    if features & SEVERAL == 0 { 1 } else { STEPS_MAX }
}

impl Client {
    /// See [`brickraft_vocabulary::translator::Translator::compound_as`].
    pub(super) fn compound(&self, caller: &Caller, steps: &[Step], payload: &[u8], leases: Option<LeaseExchange<'_>>) -> Vec<Outcome> {
        let hold = steps.iter().map(|step| step.through().hold).find(|&hold| hold != 0).unwrap_or(0);
        if hold != 0 && !self.locks.keeps(hold) {
            return vec![Err(Errno::EIO)];
        }
        let ticket = self.session.begin(steps.len()).opening(steps.iter().filter_map(Step::fop));
        let timeout = if steps.iter().all(Step::is_late) { self.deferred_timeout() } else { self.options.op_timeout };
        let mut outcomes = self.compound_numbered(caller, (ticket.op(), false), timeout, steps, payload, leases);
        drop(ticket);
        if let Some(refusal @ Err(Errno::ESTALE)) = outcomes.last_mut()
            && hold != 0
        {
            *refusal = Err(self.why_stale(caller, hold));
        }
        outcomes
    }

    /// How long deferred operations are retried under the same numbers. Servers keep the replies of a disconnected session only for the
    /// default timeout, so a later retry could execute them twice.
    pub(super) fn deferred_timeout(&self) -> Duration {
        self.options.op_timeout.min(ClientOptions::default().op_timeout)
    }

    /// [`Self::compound`] under the session's numbers from `first` on; `tried`: it may have been executed before.
    pub(super) fn compound_numbered(
        &self,
        caller: &Caller,
        (first, mut tried): (u64, bool),
        timeout: Duration,
        steps: &[Step],
        payload: &[u8],
        mut leases: Option<LeaseExchange<'_>>,
    ) -> Vec<Outcome> {
        let needs = steps.iter().fold(SEVERAL, |needs, step| match step {
            _ if matches!(step.fop(), Some(Fop::Stripe { .. })) => needs | STRIPES,
            Step::Late { fop: Fop::Read { .. }, .. } => needs | LATE | LATE_READS,
            Step::Late { .. } => needs | LATE,
            _ if is_source(step) => needs | COPIES,
            Step::LeaseObject | Step::ReadLeased { .. } => needs | OBJECT_LEASES,
            _ => needs,
        });
        let answer = self.persist(caller, Some((first, &steps)), timeout, |route, features, _, deadline| {
            if features & needs != needs {
                return Ok(Ok(None));
            }
            // Some may have been carried out before another one was deferred.
            let retry = std::mem::replace(&mut tried, true);
            let leases = leases.as_mut().filter(|_| features & SPLIT_LEASES != 0);
            Ok(self.ask_compound(caller, route, (first, retry), (steps, payload), leases, deadline)?.map(Some))
        });
        let outcomes = match answer {
            Ok(Some(outcomes)) => {
                for ((op, step), outcome) in (first..).zip(steps).zip(&outcomes) {
                    self.view.troubles().tell(self.session.id, Some((op, step)), Duration::ZERO, outcome.as_ref().err().copied());
                }
                outcomes
            }
            Ok(None) if needs & COPIES != 0 => vec![Err(Errno::ENOSYS)],
            Ok(None) => one_by_one(steps, payload, |number, fop, data, handle| match number {
                Some(number) => self.carry_out_numbered(caller, first + number as u64, tried, fop, data, handle),
                None => self.carry_out(caller, fop, data, handle),
            }),
            Err(e) => vec![Err(e)],
        };
        self.note_opens(steps, &outcomes);
        outcomes
    }

    /// Counts the files that `steps` have opened and closed.
    pub(super) fn note_opens(&self, steps: &[Step], outcomes: &[Outcome]) {
        // Undelivered ones are counted when they are replayed.
        let is_replayed = |(step, outcome): &(&Step, &Outcome)| step.is_late() && **outcome == Err(Errno::ENOTCONN);
        for (step, outcome) in steps.iter().zip(outcomes).filter(|pair| !is_replayed(pair)) {
            // What was closed is closed, whatever the servers say.
            if let Some(fop) = step.fop()
                && (outcome.is_ok() || matches!(fop, Fop::Release { .. }))
            {
                self.session.note(fop, true);
            }
        }
    }

    /// One request, the first step of which has this number; it may be a retry.
    fn ask_compound(
        &self,
        caller: &Caller,
        route: &Route,
        (first, retry): (u64, bool),
        (steps, payload): (&[Step], &[u8]),
        leases: Option<&mut LeaseExchange<'_>>,
        deadline: Instant,
    ) -> Result<Result<Vec<Outcome>, Errno>, Again> {
        let message = ClientMessage::Several { first, acked: self.session.acked(), retry, epoch: route.epoch, steps: steps.to_vec() };
        let Some((request, reply)) = leases else {
            return Ok(self.exchange(caller, route, (None, &message), 0, payload, deadline)?.map(|(answer, data)| outcomes(answer, data)));
        };
        Ok(self.exchange(caller, route, (Some(request), &message), 0, payload, deadline)?.map(|((answer, granted), data)| {
            **reply = granted;
            outcomes(answer, data)
        }))
    }

    /// Tells a primary these things in order, in as few requests as it allows: the first that it refuses, and why.
    pub(super) fn tell(
        &self,
        caller: &Caller,
        route: &Route,
        features: u64,
        fops: &[Fop],
        deadline: Instant,
    ) -> Result<Option<(usize, Errno)>, Again> {
        let at_once = steps_per_request(features);
        for (number, fops) in fops.chunks(at_once).enumerate() {
            let ticket = self.session.begin(fops.len());
            if let Some((index, e)) = self.tell_numbered(caller, route, (ticket.op(), false), fops, deadline)? {
                return Ok(Some((number * at_once + index, e)));
            }
        }
        Ok(None)
    }

    /// One request of [`Self::tell`], under the numbers from `op` on.
    pub(super) fn tell_numbered(
        &self,
        caller: &Caller,
        route: &Route,
        (op, retry): (u64, bool),
        fops: &[Fop],
        deadline: Instant,
    ) -> Result<Option<(usize, Errno)>, Again> {
        let step = |fop: &Fop| Step::Do { fop: fop.clone(), through: Through { fence: 0, hold: fop.hold().unwrap_or(0) }, bytes: 0 };
        let mut outcomes: Vec<Outcome> = if let [fop] = fops {
            vec![self.attempt(caller, route, Asked { op, retry, handle: Through::default(), fop }, &[], deadline)?]
        } else {
            let steps: Vec<Step> = fops.iter().map(step).collect();
            self.ask_compound(caller, route, (op, retry), (&steps, &[]), None, deadline)?.unwrap_or_else(|e| vec![Err(e)])
        };
        Ok(outcomes.pop().and_then(Result::err).map(|e| (outcomes.len(), e)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::client_options::ClientOptions;
    use crate::config::record::{BucketTable, VolumeRecord, VolumeStatus, VolumeView};
    use crate::shared::network::{Connection, Network, Notices, Unanswered};
    use crate::stack::VolumeClient;
    use brickraft_vocabulary::fop::{Attr, FileKind, Gfid, TimeSpec};
    use brickraft_vocabulary::group::ReplicaError;
    use brickraft_vocabulary::volume::Volume;
    use brickraft_vocabulary::wire::{ClientHello, FEATURES, LOCKS, NoticeHello, ServerMessage, SeveralAnswer, VERSION};
    use std::collections::BTreeMap;
    use std::io;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    /// A server with these features, and the numbers of the operations that it was asked for, by request. 0: a question.
    #[derive(Clone, Debug)]
    struct Server {
        features: u64,
        requests: Arc<Mutex<Vec<Vec<u64>>>>,
        /// How many more requests it answers by closing the connection.
        hang_ups: Arc<AtomicUsize>,
        /// It hangs up after it has carried out the request with this number.
        loses_answer: Option<usize>,
    }

    fn answer(fop: &Fop) -> Result<Reply, Errno> {
        let (gfid, time) = (Gfid::ROOT, TimeSpec::default());
        let (kind, mode) = (FileKind::File, 0o4755);
        let attr = Attr { gfid, kind, mode, nlink: 1, uid: 0, gid: 0, rdev: 0, size: 0, blocks: 0, atime: time, mtime: time, ctime: time };
        match fop {
            Fop::GetXattr { .. } => Err(Errno::ENODATA),
            Fop::Unlink { .. } => Err(Errno::ENOENT),
            _ => Ok(Reply::Attr(attr)),
        }
    }

    impl Connection for Server {
        fn call_into(&mut self, _: &[u8], _: &mut [u8], _: &mut dyn FnMut(Duration) -> bool) -> std::io::Result<(Bytes, usize)> {
            Err(std::io::ErrorKind::Unsupported.into())
        }

        fn call(&mut self, head: &[u8], _: &[u8], _: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, Bytes)> {
            if self.hang_ups.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let (message, _) = ClientMessage::read(head).expect("a message");
            let (head, numbers) = match message {
                ClientMessage::Op { op, fop, .. } => {
                    let answer: ServerMessage = answer(&fop).map_err(ReplicaError::Errno);
                    (postcard::to_vec(&answer), vec![op])
                }
                ClientMessage::Several { first, steps, .. } => {
                    let outcomes = one_by_one(&steps, &[], |_, fop, _, _| answer(fop).map(|reply| (reply, Bytes::new())));
                    let answer: SeveralAnswer = Ok(outcomes.into_iter().map(|o| (o.map(|(reply, _)| reply), 0)).collect());
                    (postcard::to_vec(&answer), (first..).take(steps.len()).collect())
                }
                _ => {
                    let answer: ServerMessage = Ok(Reply::Session { version: VERSION, features: self.features });
                    return Ok((postcard::to_vec(&answer).expect("plain data").into(), Bytes::new()));
                }
            };
            self.requests.lock().unwrap().push(numbers);
            if self.loses_answer == Some(self.requests.lock().unwrap().len()) {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            Ok((head.expect("plain data").into(), Bytes::new()))
        }
    }

    impl Network for Server {
        fn view(&self, _: &str, volume: &str, _: Duration) -> Result<VolumeView, Unanswered> {
            let volume = VolumeRecord {
                id: "1".into(),
                name: volume.into(),
                replica: 1,
                status: VolumeStatus::Started,
                groups: vec![vec![1]],
                buckets: BucketTable::single(),
                options: BTreeMap::new(),
                apart: false,
                rebalance: None,
                check: None,
                workers: BTreeMap::new(),
            };
            Ok(VolumeView { volume, groups: Vec::new(), bricks: BTreeMap::new(), servers: vec!["a".into()] })
        }

        fn connect(&self, _: &str, _: &ClientHello, _: Duration) -> io::Result<Box<dyn Connection>> {
            Ok(Box::new(self.clone()))
        }

        fn notices(&self, _: &str, _: &NoticeHello, _: Duration) -> io::Result<Box<dyn Notices>> {
            Err(io::ErrorKind::ConnectionRefused.into())
        }
    }

    fn asked(features: u64, steps: &[Step]) -> (Vec<Vec<u64>>, Outcome) {
        let server = Server { features, requests: Arc::default(), hang_ups: Arc::default(), loses_answer: None };
        let client = VolumeClient::open(Box::new(server.clone()), &["a".into()], "v", ClientOptions::default()).expect("open");
        let outcome = client.in_order(steps, &[]);
        let requests = server.requests.lock().unwrap().clone();
        (requests, outcome)
    }

    /// A server of 0.1.0 hangs up on the question for its features, but so does one whose brick hangs.
    #[test]
    fn a_server_that_hangs_up_on_everything_is_not_taken_for_an_old_one() {
        let server = Server { features: FEATURES, requests: Arc::default(), hang_ups: Arc::new(AtomicUsize::new(4)), loses_answer: None };
        let client = VolumeClient::open(Box::new(server.clone()), &["a".into()], "v", ClientOptions::default()).expect("open");
        let steps = [Step::DropSetId { gfid: Gfid([3; 16]), by_root: false }, Step::plain(Fop::Write { gfid: Gfid([3; 16]), offset: 0 })];
        client.in_order(&steps, &[]).expect("written");
        assert_eq!(server.requests.lock().unwrap().last().map(Vec::len), Some(2), "both steps are in one request");
    }

    #[test]
    fn an_interrupted_introduction_opens_no_file_twice() {
        let server = Server { features: FEATURES, requests: Arc::default(), hang_ups: Arc::default(), loses_answer: Some(2) };
        let client = VolumeClient::open(Box::new(server.clone()), &["a".into()], "v", ClientOptions::default()).expect("open");
        let (opens, group) = (3 * STEPS_MAX, client.group(0).expect("a group").client());
        (0..opens).for_each(|number| group.0.session.note(&Fop::Open { gfid: Gfid([number as u8 % 5; 16]), flags: 0 }, true));
        client.call(&Fop::GetAttr { gfid: Gfid::ROOT }, &[]).expect("answered");
        let requests = server.requests.lock().unwrap().clone();
        assert_eq!(requests[1], requests[2], "the retry has the same numbers");
        assert_eq!(requests.iter().filter(|numbers| numbers.len() > 1).flatten().count(), opens + STEPS_MAX);
    }

    /// What the kernel asks for when a user makes a file, and when he writes.
    #[test]
    fn a_system_call_costs_one_request() {
        let (parent, gfid, name) = (Gfid::ROOT, Gfid([3; 16]), Bytes::from_static(b"f"));
        let create =
            [Step::Make { fop: Fop::Create { parent, name: name.clone(), gfid, mode: 0o666, uid: 1, gid: 1, open: true }, umask: 0o022 }];
        let write = [Step::DropSetId { gfid, by_root: false }, Step::plain(Fop::Write { gfid, offset: 0 })];
        assert_eq!(asked(FEATURES, &create).0, [[1]]);
        assert_eq!(asked(FEATURES, &write).0, [[1, 2]]);
        // An older server: its questions have numbers of their own, behind those of the steps.
        assert_eq!(asked(LOCKS, &create).0, [[2], [3], [1]], "attributes, ACL, creation");
        assert_eq!(asked(LOCKS, &write).0, [[3], [1], [2]], "attributes, mode, write");
        for features in [FEATURES, LOCKS] {
            let refused = [Step::plain(Fop::Unlink { parent, name: name.clone() }), Step::plain(Fop::StatFs)];
            let (requests, outcome) = asked(features, &refused);
            assert_eq!((requests.len(), outcome), (1, Err(Errno::ENOENT)), "what stands behind a refusal is not tried");
        }
    }
}
