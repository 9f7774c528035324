//! What a brick's server needs of the primary to save, read and trim versions.

use super::markers::Markers;
use super::{names_hidden, read_label};
use crate::replica::guards::migration::changes_gate;
use crate::replica::guards::projects::boundary::covers;
use crate::replica::protocol::{primary::Primary, sessions::Known};
use crate::replica::verify::first_use::FirstUse;
use crate::replica::{Cx, changes};
use crate::store::seals::NameCheck;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::gate::Gate;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::layout::{cut_dir, past_dir, revived_by};
use brickraft_vocabulary::snapshot::{Cut, Label};
use bytes::Bytes;

/// While it stays the same, only this server has changed the versions in the buckets that it serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tenure {
    /// The incarnation, and the epoch in which the brick became the primary.
    pub primary: (u64, u64),
    generation: u64,
}

/// A primary between two events. Errors are the disk's.
pub struct SnapshotView<'a> {
    pub(in crate::replica) cx: &'a mut Cx<'a>,
    pub(in crate::replica) primary: &'a mut Primary,
}

impl SnapshotView<'_> {
    /// `None` during the takeover.
    #[must_use]
    pub fn tenure(&self) -> Option<Tenure> {
        let (primary, generation) =
            ((self.cx.incarnation, self.primary.pipeline.last_seq() >> 32), self.primary.guards.snapshots.generation);
        self.primary.is_serving().then_some(Tenure { primary, generation })
    }

    /// Whether another brick may have a name that this disk does not find.
    #[must_use]
    pub fn may_have_lost(&self, lookup: &Fop) -> bool {
        self.cx.group.in_sync.len() > 1 && !self.primary.confirmer.hints.never_existed(lookup)
    }

    /// Whether a `GetAttr` through the core would first compare the object with a second brick.
    pub fn is_uncompared(&mut self, gfid: Gfid) -> bool {
        let (query, Primary { confirmer, repairs, .. }) = ((&Fop::GetAttr { gfid }, &Ok(Reply::Done)), &mut *self.primary);
        FirstUse::of(self.cx, query, Some(&mut confirmer.compared), |gfid| repairs.undecided.is_worth_repairing(gfid)).is_some()
    }

    /// Whether only a second brick can verify a directory's names, and there is one.
    pub fn has_unsealed_names(&mut self, dir: Gfid) -> bool {
        self.cx.group.in_sync.len() > 1 && self.cx.lacks_seal(dir)
    }

    /// Whether the same query through the core would first compare the names of a large directory.
    pub fn ends_uncompared_listing(&mut self, query: &Fop, reply: &Reply) -> bool {
        self.primary.uncompared_listing(self.cx, query, reply).is_some()
    }

    /// Whether a lookup's directory has a seal, but too many names for it to confirm a failed lookup.
    pub fn is_too_large_to_verify(&mut self, lookup: &Fop) -> bool {
        let (Fop::Lookup { parent, .. }, Some(seals)) = (lookup, self.cx.store.seals()) else { return false };
        seals.check_names(*parent) == NameCheck::TooMany
    }

    /// Whether a bucket's directories of versions, or their parent, have lost a name on all copies in sync. What is missing would look unchanged.
    pub fn has_lost_versions(&mut self, bucket: Bucket) -> Result<bool, Errno> {
        if self.primary.repairs.undecided.contains(Gfid::FAR) || (self.cx.group.in_sync.len() == 1 && self.cx.has_wrong_names(Gfid::FAR)) {
            return Ok(true);
        }
        let (cuts, undecided) = (self.primary.guards.snapshots.index.cuts(self.cx, bucket)?, &self.primary.repairs.undecided);
        Ok(undecided.contains(past_dir(bucket)) || cuts.iter().any(|cut| undecided.contains(cut_dir(bucket, *cut))))
    }

    /// The group's epoch.
    #[must_use]
    pub const fn epoch(&self) -> u64 {
        self.cx.group.epoch
    }

    /// What the file systems of all the group's bricks can hold.
    #[must_use]
    pub const fn limits(&self) -> crate::store::Limits {
        self.cx.limits
    }

    /// The group's gate.
    pub fn gate(&mut self) -> &Gate {
        self.cx.gate()
    }

    /// Whether a bucket is another group's.
    pub fn has_left(&mut self, bucket: Bucket) -> bool {
        self.cx.has_left(Gfid::placeholder(bucket))
    }

    /// Whether a new gate waits for its turn.
    #[must_use]
    pub fn is_gate_changing(&self) -> bool {
        self.primary.waiting(self.cx).any(changes_gate)
    }

    /// Whether every change of a client that the core was given has ended on all bricks.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let counts = |fop: &Fop| changes(fop) && (!names_hidden(fop) || revived_by(fop).is_some());
        !self.primary.waiting(self.cx).any(counts) && !self.primary.pipeline.has_open_requests()
    }

    /// Whether the core would answer this operation from its reply table.
    pub fn has_executed(&mut self, session: u64, op: u64) -> bool {
        self.cx.sessions.known(session, op) != Known::New
    }

    /// The group's list of snapshots.
    pub fn markers(&mut self) -> Result<&Markers, Errno> {
        let snapshots = &mut self.primary.guards.snapshots;
        // The job starts again after the repair.
        snapshots.generation += u64::from(snapshots.markers(self.cx).err() == Some(super::AWAITS_REPAIR));
        snapshots.markers(self.cx)
    }

    /// It changes when a bucket gains or loses a cut.
    #[must_use]
    pub const fn index_version(&self) -> u64 {
        self.primary.guards.snapshots.index.version
    }

    /// Whether [`Self::cuts`] needs no disk.
    #[must_use]
    pub fn knows_cuts(&self, bucket: Bucket) -> bool {
        self.primary.guards.snapshots.index.is_known(bucket)
    }

    /// The cuts at which a bucket has versions, oldest first.
    pub fn cuts(&mut self, bucket: Bucket) -> Result<&[Cut], Errno> {
        self.primary.guards.snapshots.index.cuts(self.cx, bucket)
    }

    /// Whether a directory of versions is known not to have a name. It needs no disk.
    #[must_use]
    pub fn lacks_name(&self, dir: Gfid, name: &[u8]) -> bool {
        self.primary.guards.snapshots.names.lacks(dir, name)
    }

    /// Lists a directory of versions for [`Self::lacks_name`], if its seal can verify that.
    pub fn learn_names(&mut self, dir: Gfid) {
        self.primary.guards.snapshots.names.add(self.cx, dir);
    }

    /// The first bucket from `from` on that may have versions at a cut that `is_wanted`.
    pub fn next_bucket(&mut self, from: Bucket, is_wanted: impl Fn(Cut) -> bool) -> Result<Option<Bucket>, Errno> {
        self.primary.guards.snapshots.index.next_bucket(self.cx, from, is_wanted)
    }

    /// Asks this brick's disk. Damage ends the tenure, so that the job starts again after the repair.
    pub fn query(&mut self, fop: &Fop) -> FopResult {
        self.primary.query_verified(self.cx, fop, true).unwrap_or_else(|| {
            self.primary.guards.snapshots.generation += 1;
            Err(Errno::ESTALE)
        })
    }

    /// An object's label.
    pub fn label(&mut self, gfid: Gfid) -> Result<Label, Errno> {
        read_label(self.cx, gfid)
    }

    /// An object's replicated extended attributes.
    pub fn xattrs(&mut self, gfid: Gfid) -> Result<Vec<(Bytes, Bytes)>, Errno> {
        self.cx.store.heal_xattrs(gfid)
    }

    /// Whether a file's size differs from the one in its checksums.
    pub fn has_wrong_size(&mut self, gfid: Gfid) -> bool {
        self.cx.checksums.has_wrong_size(&mut self.cx.store, gfid, &Fop::Open { gfid, flags: 0 })
    }

    /// The size of a file with any end that it has lost.
    pub fn full_size(&mut self, gfid: Gfid) -> Option<u64> {
        self.cx.checksums.full_size(&mut self.cx.store, gfid)
    }

    /// Whether a version may record a file's unreadable pages as lost: it has bad blocks that no member of the group can supply.
    /// Programs below format level 5 would ignore that record.
    #[must_use]
    pub fn may_record_loss(&self, gfid: Gfid) -> bool {
        let (group, suspects) = (&self.cx.group, &self.cx.checksums.suspects);
        let is_lost = suspects.is_lost(gfid) || (group.members.len() == 1 && suspects.damaged_files().contains(&gfid));
        is_lost && group.in_sync.len() == group.members.len() && self.cx.format_level >= FormatLevel::V5
    }

    /// Whether `project` lies within one of the projects `scope`.
    #[must_use]
    pub fn is_within(&self, scope: &[ProjectId], project: ProjectId) -> bool {
        covers(self.cx, scope, project)
    }

    /// Reports that the disk has failed a query. Returns whether another brick takes over.
    pub fn fail_over(&mut self) -> bool {
        self.cx.note_damage("the disk returned an I/O error for a snapshot's metadata".into());
        let others = self.cx.others();
        (!others.is_empty()).then(|| self.primary.pipeline.health.step_down(others)).is_some()
    }
}
