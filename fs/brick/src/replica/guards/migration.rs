//! Buckets that move to another group: the [gate](brickraft_vocabulary::gate) keeps clients out of them, and a
//! [log](brickraft_vocabulary::changes) tells the mover what has changed while it copied.
//!
//! Both act when an operation has its turn. The mover's next request for the same object therefore queues behind every operation
//! that has passed the gate or was logged.

use super::locks::Locks;
use super::snapshots::{FOR_MOVER, is_own, names_marker};
use super::{Admission, Event, Guard};
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{ClientRequest, Cx, Disk, ReplicaError};
use crate::touches::touches;
use brickraft_engine::types::Time;
use brickraft_vocabulary::changes::{ChangeLog, InUse};
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::gate::{GATE, Gate, MOVER_TIME, Passage, Span};
use brickraft_vocabulary::pointer::bucket_of_name;
use bytes::Bytes;
use rand::RngExt;
use std::time::Duration;

/// A rebalance yields for so long after a mount's request.
const IN_USE: Duration = Duration::from_secs(1);

/// The names in `FAR` that an operation works on.
fn far_names(fop: &Fop) -> impl Iterator<Item = &Bytes> {
    fop.names().filter(|(parent, _)| *parent == Gfid::FAR).map(|(_, name)| name)
}

/// Gates and the markers of snapshots are in no bucket.
fn is_about_group(fop: &Fop) -> bool {
    far_names(fop).any(|name| name.starts_with(GATE)) || names_marker(fop)
}

pub fn changes_gate(fop: &Fop) -> bool {
    far_names(fop).any(|name| name == GATE)
}

/// The buckets that an operation works in. Each group has a [`Gfid::FAR`] and a [`Gfid::INTENTS`] of its own, in which the names tell the
/// buckets; but the locks of `FAR` are the volume's, and go with its bucket.
#[must_use]
pub fn buckets(fop: &Fop) -> Vec<Bucket> {
    if is_about_group(fop) {
        return Vec::new();
    }
    let named = touches(fop).map(|(gfid, _)| gfid).filter(|gfid| !gfid.is_per_group());
    let locked = if let Fop::Lock { gfid, .. } = fop { Some(*gfid) } else { None };
    let by_name = fop.names().filter(|(parent, _)| parent.is_per_group()).filter_map(|(parent, name)| bucket_of_name(parent, name));
    named.chain(locked).map(Gfid::bucket).chain(by_name).collect()
}

/// The most restrictive state among the buckets of an operation.
pub fn passage(gate: &Gate, fop: &Fop, behind: &[Attr]) -> Passage {
    if (gate.closed.is_empty() && gate.gone.is_empty()) || is_about_group(fop) {
        return Passage::Open;
    }
    let all = buckets(fop).into_iter().chain(behind.iter().map(|attr| attr.gfid.bucket()));
    all.map(|bucket| gate.passage(0, bucket)).max().unwrap_or(Passage::Open)
}

fn is_in_gone_buckets(gate: &Gate, fop: &Fop) -> bool {
    buckets(fop).into_iter().map(|bucket| gate.passage(0, bucket)).min() == Some(Passage::Gone)
}

pub fn read_gate(store: &mut (impl Disk + ?Sized), name: Bytes) -> Option<Gate> {
    let Ok(Reply::Attr(link)) = store.query(&Fop::Lookup { parent: Gfid::FAR, name }) else { return None };
    let Ok(Reply::Data(text)) = store.query(&Fop::ReadLink { gfid: link.gfid }) else { return None };
    std::str::from_utf8(&text).ok()?.parse().ok()
}

/// Enforces the gate and keeps the log.
#[derive(Default)]
pub struct Migration {
    log: Option<ChangeLog>,
    /// Until then the group counts as being used by mounts.
    in_use_until: Time,
    /// Until then mounts may still report open files to this primary.
    grace_until: Time,
}

impl Migration {
    pub fn new(grace_until: Time) -> Self {
        Self { grace_until, ..Self::default() }
    }

    pub const fn is_running(&self) -> bool {
        self.log.is_some()
    }

    /// A mount has sent a request.
    pub fn note_use(&mut self, now: Time) {
        self.in_use_until = now.after(IN_USE);
    }

    /// Refuses an operation in buckets that are closed (`Busy`) or belong to another group (`EREMCHG`).
    pub fn check(&mut self, cx: &mut Cx, r: &ClientRequest, behind: &[Attr]) -> Admission {
        if cx.gate().mover != r.session {
            if r.time == Some(MOVER_TIME) {
                return Err(ReplicaError::Errno(Errno::ESTALE));
            }
            self.note_use(cx.now);
        }
        match passage(cx.gate(), &r.fop, behind) {
            Passage::Closed if !cx.is_mover(r) && !is_own(r, FOR_MOVER) => Err(ReplicaError::Busy),
            Passage::Gone if !cx.is_mover(r) => Err(ReplicaError::Errno(Errno::EREMCHG)),
            _ => Ok(()),
        }
    }
}

impl Guard for Migration {
    fn admit(&mut self, cx: &mut Cx, _: &mut Pipeline, r: &mut ClientRequest, behind: &[Attr]) -> Admission {
        self.check(cx, r, behind)
    }

    fn observe(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, event: Event<'_>) {
        self.log.take_if(|log| match event {
            Event::Started(f) if f.op.fop().is_some_and(names_marker) => false,
            // The mover is removing the old copy, and reads the log no more.
            Event::Started(f) if f.op.fop().is_some_and(|fop| is_in_gone_buckets(cx.gate(), fop)) => false,
            Event::Started(f) => f.op.fop().is_some_and(|fop| log.note(fop, f.op.payload.len(), |query| cx.store.query(query)).is_err()),
            Event::GateChanged(old) => cx.gate().mover != old.mover,
            Event::SessionGone(session) => cx.gate().mover == session,
            Event::Healed => true,
            _ => false,
        });
        if let Event::GateChanged(_) = event {
            // Another group has these now, or their move here has failed.
            let orphans = cx.store.orphans().unwrap_or_default();
            orphans.into_iter().filter(|gfid| cx.has_left(*gfid)).for_each(|gfid| pipeline.drop_orphan(gfid));
        }
    }
}

/// Handles the mover's own requests, which depend on the locks in its buckets.
pub struct Mover<'a> {
    pub migration: &'a mut Migration,
    pub locks: &'a Locks,
}

impl Guard for Mover<'_> {
    /// Refuses a gate of an earlier mover (`ESTALE`), and one that closes buckets with files in use that cannot follow a move (`EBUSY`).
    /// A gate that closes or gains buckets waits until a new primary knows all locks.
    fn admit(&mut self, cx: &mut Cx, _: &mut Pipeline, r: &mut ClientRequest, _: &[Attr]) -> Admission {
        let Fop::Rename { parent: Gfid::FAR, name, new_parent: Gfid::FAR, new_name, .. } = &r.fop else { return Ok(()) };
        if new_name != GATE {
            return Ok(());
        }
        let next = read_gate(&mut cx.store, name.clone()).ok_or(ReplicaError::Errno(Errno::EINVAL))?;
        let now = cx.gate().clone();
        if (next.term, next.mover) != (now.term, now.mover) && next.term <= now.term {
            return Err(ReplicaError::Errno(Errno::ESTALE));
        }
        let gains = now.gone.iter().any(|old| !next.gone.iter().any(|new| new.first <= old.first && old.last <= new.last));
        if (gains || !next.closed.is_empty()) && self.locks.expects_locks(cx, !next.closed.is_empty()) {
            return Err(ReplicaError::Busy);
        }
        let closes = |gfid: Gfid| next.passage(0, gfid.bucket()) == Passage::Closed && now.passage(0, gfid.bucket()) == Passage::Open;
        // A mover of 0.2.0 reads no log, and takes neither locks nor unlinked files along.
        let is_busy = if self.migration.log.is_some() && next.mover == now.mover {
            self.locks.cannot_move(closes)
        } else {
            self.locks.concern(closes) || cx.store.orphans().map_err(ReplicaError::Errno)?.into_iter().any(closes)
        };
        if is_busy { Err(ReplicaError::Errno(Errno::EBUSY)) } else { Ok(()) }
    }

    fn answer(&mut self, cx: &mut Cx, r: &ClientRequest) -> Option<FopResult> {
        let Fop::Changes { first, last, since } = r.fop else { return None };
        Some(if cx.is_mover(r) { self.read_changes(cx, Span { first, last }, since) } else { Err(Errno::EPERM) })
    }
}

impl Mover<'_> {
    /// Answers [`brickraft_vocabulary::fop::Fop::Changes`].
    fn read_changes(&mut self, cx: &mut Cx, span: Span, since: u64) -> FopResult {
        if since == 0 {
            self.migration.log = Some(ChangeLog::new(span, cx.rng.random()));
        }
        let mut page = self.migration.log.as_mut().ok_or(Errno::ESTALE)?.read(since)?;
        if !page.more {
            let files = (cx.sessions.open_files(), cx.store.orphans()?);
            page.in_use = InUse::of(span, files, self.locks.table(), |query| cx.store.query(query))?;
            page.has_users = cx.now < self.migration.in_use_until;
            page.more_open = cx.now < self.migration.grace_until;
        }
        Ok(Reply::Changes(Box::new(page)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::fop::FileKind;
    use brickraft_vocabulary::pointer::{far_name, passing_name};

    fn gfid(bucket: u16) -> Gfid {
        Gfid::in_bucket(Bucket(bucket), [9; 14])
    }

    #[test]
    fn operations_tell_their_buckets() {
        let (parent, name) = (Gfid::FAR, far_name(gfid(3), gfid(4)));
        let of = |fop: Fop| buckets(&fop).into_iter().map(|b| b.0).collect::<Vec<_>>();
        assert_eq!(of(Fop::Lookup { parent, name: name.clone() }), [3]);
        assert_eq!(of(Fop::Rename { parent, name, new_parent: gfid(5), new_name: "x".into(), flags: 0 }), [5, 3]);
        let point = Fop::Point { parent, name: passing_name(gfid(6)), gfid: gfid(6), to: gfid(7), kind: FileKind::File };
        assert_eq!(of(point), [6, 6]);
        let (target, uid, gid) = (Bytes::new(), 0, 0);
        assert_eq!(of(Fop::Symlink { parent, name: "gate.1".into(), gfid: gfid(8), target, uid, gid }), []);
        assert_eq!(of(Fop::Fsync { gfid: Gfid::FAR, data_only: false }), []);
        assert_eq!(of(Fop::GetAttr { gfid: Gfid::ROOT }), [0]);
        assert_eq!(of(Fop::StatFs), []);
    }
}
