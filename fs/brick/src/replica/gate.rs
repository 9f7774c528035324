//! Keeps clients out of buckets that are on their way to another group, or have gone there ([`brickraft_vocabulary::gate`]).
//!
//! The primary looks when an operation's turn has come. So whatever began before the gate was closed is done by the time that the
//! mover's next question to the same object has its turn, and nothing begins after it.

use super::types::{ClientRequest, ReplicaError};
use super::{Disk, ReplicaCore};
use crate::touches::touches;
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::gate::{GATE, Gate, MOVER_TIME, Passage};
use brickraft_vocabulary::pointer::bucket_of_name;
use bytes::Bytes;

/// The names in `FAR` that an operation works on.
fn far_names(fop: &Fop) -> impl Iterator<Item = &Bytes> {
    fop.names().filter(|(parent, _)| *parent == Gfid::FAR).map(|(_, name)| name)
}

/// The buckets that an operation works in. Each group has a [`Gfid::FAR`] and a [`Gfid::INTENTS`] of its own, in which the names tell the
/// buckets; but the locks of `FAR` are the volume's, and go with its bucket.
#[must_use]
pub fn buckets(fop: &Fop) -> Vec<Bucket> {
    if far_names(fop).any(|name| name.starts_with(GATE)) {
        return Vec::new();
    }
    let named = touches(fop).map(|(gfid, _)| gfid).filter(|gfid| !gfid.is_per_group());
    let locked = if let Fop::Lock { gfid, .. } = fop { Some(*gfid) } else { None };
    let by_name = fop.names().filter(|(parent, _)| parent.is_per_group()).filter_map(|(parent, name)| bucket_of_name(parent, name));
    named.chain(locked).map(Gfid::bucket).chain(by_name).collect()
}

impl<S: Disk> ReplicaCore<S> {
    /// Refuses a client's operation in buckets that are closed to it (`Busy`) or are another group's (`EREMCHG`), and one that an intent
    /// rules out. `behind`: the objects behind the names that it takes away.
    pub(super) fn check_passage(&mut self, r: &ClientRequest, behind: &[Attr]) -> Result<(), ReplicaError> {
        if self.gate().mover != r.session {
            if r.time == Some(MOVER_TIME) {
                return Err(ReplicaError::Errno(Errno::ESTALE));
            }
            self.note_use();
        }
        let gate = self.gate();
        // Gates themselves are in no bucket that counts.
        if (gate.closed.is_empty() && gate.gone.is_empty()) || far_names(&r.fop).any(|name| name.starts_with(GATE)) {
            return self.check_intents(r);
        }
        let all = buckets(&r.fop).into_iter().chain(behind.iter().map(|attr| attr.gfid.bucket()));
        match all.map(|bucket| gate.passage(0, bucket)).max() {
            None | Some(Passage::Open) => self.check_intents(r),
            // The mover copies and removes intents together with the names that they lock.
            Some(_) if r.session == gate.mover && r.session != 0 => Ok(()),
            Some(Passage::Closed) => Err(ReplicaError::Busy),
            Some(Passage::Gone) => Err(ReplicaError::Errno(Errno::EREMCHG)),
        }
    }

    pub(super) fn gate(&mut self) -> &Gate {
        if self.p.gate.is_none() {
            self.p.gate = Some(self.read_gate(Bytes::from_static(GATE)).unwrap_or_default());
        }
        self.p.gate.get_or_insert_default()
    }

    fn read_gate(&mut self, name: Bytes) -> Option<Gate> {
        let Ok(Reply::Attr(link)) = self.store.query(&Fop::Lookup { parent: Gfid::FAR, name }) else { return None };
        let Ok(Reply::Data(text)) = self.store.query(&Fop::ReadLink { gfid: link.gfid }) else { return None };
        std::str::from_utf8(&text).ok()?.parse().ok()
    }

    /// The gate that `fop` puts in place, if it does.
    fn next_gate(&mut self, fop: &Fop) -> Option<Result<Gate, Errno>> {
        let Fop::Rename { parent: Gfid::FAR, name, new_parent: Gfid::FAR, new_name, .. } = fop else { return None };
        (new_name == GATE).then(|| self.read_gate(name.clone()).ok_or(Errno::EINVAL))
    }

    /// Refuses a gate of an earlier mover (`ESTALE`), and one that closes buckets with files in use that cannot follow a move (`EBUSY`).
    /// A gate that closes or gains buckets waits until a new primary knows all locks.
    pub(super) fn check_gate(&mut self, fop: &Fop) -> Result<(), ReplicaError> {
        let Some(next) = self.next_gate(fop).transpose().map_err(ReplicaError::Errno)? else { return Ok(()) };
        let now = self.gate().clone();
        if (next.term, next.mover) != (now.term, now.mover) && next.term <= now.term {
            return Err(ReplicaError::Errno(Errno::ESTALE));
        }
        let gains = now.gone.iter().any(|old| !next.gone.iter().any(|new| new.first <= old.first && old.last <= new.last));
        if (gains || !next.closed.is_empty()) && self.expects_locks(!next.closed.is_empty()) {
            return Err(ReplicaError::Busy);
        }
        let closes = |gfid: Gfid| next.passage(0, gfid.bucket()) == Passage::Closed && now.passage(0, gfid.bucket()) == Passage::Open;
        // A mover of 0.2.0 reads no log, and takes neither locks nor unlinked files along.
        let is_busy = if self.p.change_log.is_some() && next.mover == now.mover {
            self.p.locks.cannot_move(closes)
        } else {
            self.p.locks.concern(closes) || self.store.orphans().map_err(ReplicaError::Errno)?.into_iter().any(closes)
        };
        if is_busy { Err(ReplicaError::Errno(Errno::EBUSY)) } else { Ok(()) }
    }

    /// A change was made: the gate may be another one now.
    pub(super) fn note_gate(&mut self, fop: &Fop) {
        if far_names(fop).any(|name| name == GATE) {
            let (old, new) = (self.p.gate.take().unwrap_or_default(), self.gate().clone());
            if old.mover != new.mover {
                self.p.change_log = None;
            }
            self.locks_follow_gate(&old, &new);
            self.sum_open_buckets();
            // Another group has these now, or their move here has failed.
            for gfid in self.store.orphans().unwrap_or_default() {
                if self.has_left(gfid) {
                    self.drop_orphan(gfid);
                }
            }
        }
    }

    /// Whether the object's bucket is another group's.
    pub(super) fn has_left(&mut self, gfid: Gfid) -> bool {
        self.gate().passage(0, gfid.bucket()) == Passage::Gone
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
