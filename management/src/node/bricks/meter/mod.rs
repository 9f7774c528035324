//! Watches what one brick is asked and what it answers, and counts it.

pub mod counts;
pub mod files;
pub mod kind;

use brickraft_brick::replica::{BrickId, PeerMsg, RepOp, ReplicaError, ReplicaEvent, ReplicaOutput};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::wire::DirectRead;
use counts::{Asker, Counts, Span};
use files::Files;
use kind::Kind;
use std::ops::Range;
use std::time::Duration;

/// Operations that are timed at once; as many as a brick takes.
const UNDER_WAY_MAX: usize = 4096;
/// In place of a connection's number, which count from 1.
const PRIMARY: u64 = 0;
/// What takes longer is told in the log.
const SLOW: Duration = Duration::from_secs(2);
/// One line in so long: a disk that is slow is slow for all.
const TELL_INTERVAL: Duration = Duration::from_secs(1);

/// An operation without its answer.
#[derive(Clone, Copy)]
struct Begun {
    at: Time,
    /// Whom the answer goes to, and its number there.
    asker: (u64, u64),
    /// The mount's session, and the operation's number there.
    request: (u64, u64),
    kind: Kind,
    object: Gfid,
    /// It opens a file, or begins a listing.
    begins: bool,
    /// Bytes of data that came with it.
    bytes: u64,
}

impl Begun {
    fn new(at: Time, asker: (u64, u64), request: (u64, u64), fop: &Fop, bytes: usize) -> Self {
        let (kind, object) = Kind::of(fop);
        let begins = matches!(fop, Fop::Open { .. } | Fop::Create { open: true, .. } | Fop::ReadDir { cookie: 0, .. });
        Self { at, asker, request, kind, object, begins, bytes: bytes as u64 }
    }
}

/// See the module's text.
pub struct Meter {
    brick: BrickId,
    pub counts: Counts,
    pub files: Files,
    /// What `volume profile` tells of: all, and since it was last asked.
    pub all: Span,
    pub interval: Span,
    /// The number of that interval, from 0.
    pub intervals: u64,
    /// `volume profile start` was said.
    pub is_profiled: bool,
    under_way: Vec<Begun>,
    /// The last operation that the primary asked for: it may ask again.
    last: u64,
    /// When the log was last told of trouble, and of how much it was not.
    told: (Time, u64),
}

impl Meter {
    pub fn new(brick: BrickId, now: Time) -> Self {
        let counts = Counts::default();
        let (all, interval) = (Span::begin(now, &counts), Span::begin(now, &counts));
        Self {
            brick,
            counts,
            files: Files::default(),
            all,
            interval,
            intervals: 0,
            is_profiled: false,
            under_way: Vec::new(),
            last: 0,
            told: (Time(0), 0),
        }
    }

    /// The brick is about to get this.
    pub fn asked(&mut self, now: Time, event: &ReplicaEvent) {
        let begun = match event {
            // The server's own have no session.
            ReplicaEvent::Client(r) if r.session != 0 => Begun::new(now, (r.conn, r.request), (r.session, r.op), &r.fop, r.payload.len()),
            ReplicaEvent::DirectRead { conn, request, session, read } => Begun::new(now, (*conn, *request), (*session, 0), &read.fop(), 0),
            ReplicaEvent::Peer { msg: PeerMsg::Op { seq, session, op, rep: RepOp::Fop { fop, .. }, .. }, payload, .. }
                if *seq > self.last =>
            {
                if seq >> 32 != self.last >> 32 {
                    // Another brick has become primary: what the one before asked for has no answer.
                    self.under_way.retain(|begun| begun.asker.0 != PRIMARY);
                }
                self.last = *seq;
                Begun::new(now, (PRIMARY, *seq), (*session, *op), fop, payload.len())
            }
            ReplicaEvent::Peer { msg: PeerMsg::Heal(_), payload, .. } => {
                self.counts.heal_bytes += payload.len() as u64;
                return;
            }
            _ => return,
        };
        if self.under_way.len() >= UNDER_WAY_MAX {
            // They have no answer, or there would be fewer.
            self.under_way.clear();
        }
        self.under_way.push(begun);
    }

    /// The brick says this. `now` is asked only if that matters.
    pub fn answers(&mut self, now: impl FnOnce() -> Time, output: &ReplicaOutput) {
        let (asker, outcome, read) = match output {
            ReplicaOutput::Reply { conn, request, result, payload } => {
                let outcome = match result {
                    Ok(_) => Some(Ok(())),
                    Err(ReplicaError::Errno(e)) => Some(Err(*e)),
                    // It was not carried out, and is said again.
                    Err(_) => None,
                };
                ((*conn, *request), outcome, payload.len())
            }
            ReplicaOutput::ToPeer { msg: PeerMsg::Ack { seq, result, .. }, .. } => ((PRIMARY, *seq), Some(*result), 0),
            _ => return,
        };
        // Most are answered at once, and so the last ones.
        let Some(place) = self.under_way.iter().rposition(|begun| begun.asker == asker) else { return };
        let begun = self.under_way.swap_remove(place);
        if let Some(outcome) = outcome {
            self.count(now(), &begun, outcome, read as u64);
        }
    }

    /// The brick has lent its pages for a read, which took that time.
    pub fn spliced(&mut self, time: Range<Time>, session: u64, read: &DirectRead) {
        self.counts.spliced_bytes += read.bytes() as u64;
        self.count(time.end, &Begun::new(time.start, (!PRIMARY, 0), (session, 0), &read.fop(), 0), Ok(()), read.bytes() as u64);
    }

    fn count(&mut self, now: Time, begun: &Begun, outcome: Result<(), Errno>, read: u64) {
        let took = now.since(begun.at);
        let (us, kind) = (took.as_micros() as u64, begun.kind);
        let bytes = if outcome.is_ok() { begun.bytes + read } else { 0 };
        self.counts.add(if begun.asker.0 == PRIMARY { Asker::Primary } else { Asker::Mount }, kind, us, bytes);
        self.all.add(kind, us);
        self.interval.add(kind, us);
        match outcome {
            Ok(()) => self.files.add(now, (kind, begun.object), begun.begins, us, bytes),
            Err(e) => self.counts.add_error(e.0),
        }
        if took >= SLOW || outcome.is_err_and(Errno::is_trouble) {
            self.tell(now, begun, outcome, took);
        }
    }

    /// The mount's log names the request in the same way.
    fn tell(&mut self, now: Time, begun: &Begun, outcome: Result<(), Errno>, took: Duration) {
        let (at, silent) = self.told;
        if at != Time(0) && now.since(at) < TELL_INTERVAL {
            self.told.1 += 1;
            return;
        }
        self.told = (now, 0);
        let (session, op) = begun.request;
        let what = outcome.map_or_else(|e| e.to_string(), |()| "slow".to_owned());
        tracing::warn!(
            brick = format_args!("{:016x}", self.brick),
            request = format_args!("{session:016x}/{op}"),
            operation = Kind::NAMES[begun.kind as usize],
            gfid = %begun.object,
            ms = took.as_millis() as u64,
            more = silent,
            "slow or failed operation: {what}"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_brick::replica::ClientRequest;
    use brickraft_vocabulary::fop::Reply;
    use bytes::Bytes;

    fn asks(request: u64, session: u64, fop: Fop, payload: &'static [u8]) -> ReplicaEvent {
        let (conn, op, acked, retry, epoch, fence, hold, time) = (1, request, 0, false, 1, 0, 0, None);
        let payload = Bytes::from_static(payload);
        ReplicaEvent::Client(ClientRequest { conn, request, session, op, acked, retry, epoch, fence, hold, time, fop, payload })
    }

    fn says(request: u64, result: Result<Reply, ReplicaError>, payload: &'static [u8]) -> ReplicaOutput {
        ReplicaOutput::Reply { conn: 1, request, result, payload: Bytes::from_static(payload) }
    }

    #[test]
    fn what_is_carried_out_for_mounts_is_counted_once() {
        let (mut meter, gfid) = (Meter::new(1, Time(0)), Gfid::ROOT);
        let calls = |meter: &Meter, kind| meter.counts.times(Asker::Mount, kind as usize).count();
        meter.asked(Time(10), &asks(1, 7, Fop::Read { gfid, offset: 0, len: 9 }, b""));
        meter.asked(Time(11), &asks(2, 7, Fop::Write { gfid, offset: 0 }, b"four"));
        meter.asked(Time(12), &asks(3, 0, Fop::StatFs, b""));
        meter.answers(|| Time(110), &says(1, Ok(Reply::Payload), b"123"));
        meter.answers(|| Time(110), &says(1, Ok(Reply::Payload), b"123"));
        meter.answers(|| Time(111), &says(3, Ok(Reply::Done), b""));
        assert_eq!((calls(&meter, Kind::Read), calls(&meter, Kind::Write), calls(&meter, Kind::StatFs)), (1, 0, 0));
        assert_eq!((meter.counts.read_bytes, meter.all.extremes(Kind::Read as usize)), (3, (100, 100)));
        // It is to be said again, and is.
        meter.answers(|| Time(120), &says(2, Err(ReplicaError::Busy), b""));
        assert_eq!(calls(&meter, Kind::Write), 0);
        meter.asked(Time(130), &asks(4, 7, Fop::Write { gfid, offset: 0 }, b"four"));
        meter.answers(|| Time(140), &says(4, Err(ReplicaError::Errno(Errno::ENOSPC)), b""));
        assert_eq!((calls(&meter, Kind::Write), meter.counts.written_bytes), (1, [0, 0]));
        assert_eq!(meter.counts.errors().collect::<Vec<_>>(), [(Errno::ENOSPC.0, 1)]);
        assert!(meter.under_way.is_empty());
    }
}
