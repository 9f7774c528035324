//! Takes a volume from the state of one [snapshot](brickraft_vocabulary::snapshot) to that of another, for restore, clone and
//! geo-replication. It runs beside its target, and its [`Source`] may be far away.
//!
//! It makes three passes over what has changed:
//!
//! 1. `detach` removes the names that differ. Objects that are still needed are *parked* in `FAR`, so no order of renames can form a cycle.
//! 2. `attach` creates the new names. It takes each object from its parking place, revives it, or creates and fills it.
//! 3. `fill` updates the attributes and `content` of the objects that both states have.
//!
//! The source never changes, and each step can be repeated. So an applier continues from its last [`Cursor`], whichever later changes each
//! group has lost. In between the target is not a tree: a [claim](Applier::claim) keeps everybody else away from it.
//!
//! The claim also fences earlier appliers, and delays rebalance and check. A directory's clone needs none: it gets its name last. An *undo*
//! applies the difference between the live tree and a snapshot; a restore that gives up its safety snapshot continues that way.
//! A `comparison` applies the difference between the live tree and a snapshot elsewhere, and so repairs any target.
//! Data that the source cannot read is skipped, and reported as a [`Gap`]. The restore of a directory stays within its `scope`.
//! A target with small groups can `spread` the files over its buckets.
//! An applier revokes the tickets under which chunks are freed, so that a delayed request cannot free restored data.

mod attach;
mod comparison;
mod content;
mod cursor;
mod detach;
mod diff;
mod estimate;
mod fill;
mod scope;
mod source;
mod space;
mod spread;
mod sweep;
mod target;
mod walk;
mod window;

pub use cursor::{Cursor, Gap, Progress};
pub use diff::{Difference, diff};
pub use source::Source;
pub use spread::{as_placed, bucket_bytes_max};

use crate::config::record::VolumeRecord;
use crate::jobs::maintenance::Maintenance;
use crate::jobs::rebalance::RebalanceState;
use crate::shared::network::Network;
use crate::shared::view::OpenError;
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::{Cut, Object};
use comparison::Comparison;
use scope::Scope;
use source::{Derivation, Reader};
use std::collections::BTreeSet;
use std::sync::Arc;
use target::Target;
use walk::Run;

/// The claim that keeps all other sessions away from the volume's live objects. Other claims begin with the same word.
pub const WHOLE_VOLUME: &str = "apply";

/// Why an applier has stopped. It can always continue from its last stored cursor.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ApplyError {
    /// Its [`Observer`] has told it to stop.
    #[error("cancelled")]
    Cancelled,
    /// Another job has to end first.
    #[error("waiting for the volume's {0} to end")]
    Excluded(&'static str),
    /// A group has another primary, which may lack the changes since the last cursor.
    #[error("a primary of the target has restarted or changed, so the last changes are sent again")]
    Unsynced,
    /// Its [`Observer`] could not store a cursor.
    #[error("store the position: {0}")]
    Checkpoint(String),
    /// What was being done, and the answer of the source or target.
    #[error("{0}: {1}")]
    Failed(String, Errno),
}

type Res<T = ()> = Result<T, ApplyError>;

/// Follows and controls an applier.
pub trait Observer {
    /// Whether to continue. It is asked often.
    fn go_on(&mut self) -> bool;

    /// Stores the cursor. All work before it is durable.
    ///
    /// # Errors
    /// Why it may not be stored.
    fn checkpoint(&mut self, cursor: &Cursor) -> Result<(), String>;
}

/// The two states of the source between which the target is taken.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// `None` is the empty state.
    from: Option<Cut>,
    to: Option<Cut>,
    /// The target is the source, so the source knows what differs in a file that the target has kept without a name.
    is_in_place: bool,
    /// The source is a [`Comparison`].
    compares: bool,
    /// The top directory at the target.
    root: Gfid,
    derivation: Option<Derivation>,
}

impl Plan {
    /// For another volume that equals the source at `from`, or is empty. Objects keep their gfids and labels.
    #[must_use]
    pub const fn replicate(from: Option<Cut>, to: Cut) -> Self {
        Self { from, to: Some(to), is_in_place: false, compares: false, root: Gfid::ROOT, derivation: None }
    }

    /// For the source itself, which has not changed since the snapshot `from`. Both snapshots have the same directory.
    #[must_use]
    pub const fn restore(from: Cut, to: Cut) -> Self {
        Self { is_in_place: true, ..Self::replicate(Some(from), to) }
    }

    /// For a copy of `dir` in `project`, which has no name until [`Applier::publish`]. Its gfids are derived with the random `seed`.
    #[must_use]
    pub fn clone_directory(cut: Cut, dir: Gfid, seed: u128, project: ProjectId) -> Self {
        let derivation = Derivation { seed, project };
        Self { root: derivation.map(dir), derivation: Some(derivation), ..Self::replicate(None, cut) }
    }
}

/// The claims on a volume, each with its applier's session. While there is one, no rebalance or check may run.
pub fn claims(volume: &VolumeRecord) -> impl Iterator<Item = (&str, u64)> {
    volume.workers.iter().map(|(key, session)| (key.as_str(), *session)).filter(|(key, _)| key.starts_with(WHOLE_VOLUME))
}

/// Ends a claim, once the target is a tree again.
pub fn release(volume: &mut VolumeRecord, claim: &str) {
    volume.workers.remove(claim);
}

/// A server's own session at the target. After an error all methods can be called again.
#[derive(Debug)]
pub struct Applier {
    target: Target,
}

impl Applier {
    /// Learns of `volume` from one of `servers`.
    ///
    /// # Errors
    /// No server answers, or the volume is not started.
    pub fn open(network: Box<dyn Network>, servers: &[String], volume: &str) -> Result<Self, OpenError> {
        Ok(Self { target: Target::new(Arc::new(Maintenance::open(network, servers, volume)?)) })
    }

    /// Its client of the target, which is also the [`Source`] of a restore.
    #[must_use]
    pub fn client(&self) -> Arc<Maintenance> {
        self.target.client.clone()
    }

    /// Names this session in the target's record, in place of the claim's earlier applier. The caller commits that by compare-and-swap.
    ///
    /// # Errors
    /// [`ApplyError::Excluded`].
    pub fn claim(&mut self, volume: &mut VolumeRecord, claim: &str) -> Res {
        let is_new = !volume.workers.contains_key(claim);
        if is_new && volume.rebalance.as_ref().is_some_and(|rebalance| rebalance.state == RebalanceState::Running) {
            return Err(ApplyError::Excluded("rebalance"));
        }
        if is_new && volume.check.as_ref().is_some_and(|check| check.findings.is_none()) {
            return Err(ApplyError::Excluded("check"));
        }
        volume.workers.insert(claim.to_owned(), self.target.client.session());
        self.target.configure(volume, claim);
        Ok(())
    }

    /// Waits until all groups know of the claim. From then on they refuse its earlier appliers.
    ///
    /// # Errors
    /// A group does not answer, or another applier has the claim.
    pub fn await_claim(&mut self) -> Res {
        self.target.await_claim()
    }

    /// Keeps later restores away from all objects but those of `projects`, which are nested in `top`. Where the snapshot has an object that
    /// is elsewhere now, they make a copy. Its gfid is derived with the random `seed`.
    pub fn confine(&mut self, top: ProjectId, projects: BTreeSet<ProjectId>, seed: u128) {
        self.target.scope = Some(Arc::new(Scope { projects, derivation: Derivation { seed, project: top } }));
    }

    /// Checks that each group has room for the files that `plan` adds. It reads the metadata of all of them.
    ///
    /// # Errors
    /// See [`ApplyError`]; `ENOSPC` if a group is too full.
    pub fn check_room(&self, source: Arc<dyn Source>, plan: Plan, observer: &mut dyn Observer) -> Res {
        space::check_room(&self.target, estimate::new_bytes(&Reader::new(source, plan.derivation), plan, observer)?)
    }

    /// Whether the files of the snapshot `cut` are spread at this target; `None` if it seems to have none of them. See [`as_placed`].
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn is_spread(&mut self, source: Arc<dyn Source>, cut: Cut) -> Res<Option<bool>> {
        self.target.await_claim()?;
        spread::detect(&self.target.client, source, cut)
    }

    /// Whether this target should spread the files of a source with that [`bucket_bytes_max`].
    ///
    /// # Errors
    /// A group does not answer.
    pub fn needs_spreading(&self, bucket_bytes: u64) -> Res<bool> {
        spread::is_needed(&self.target.client, bucket_bytes)
    }

    /// The printable paths of the files that a finished plan has left with gaps.
    #[must_use]
    pub fn damaged_files(&self, cursor: &Cursor) -> Vec<String> {
        diff::paths(&self.target.client, cursor.gaps().iter().map(|gap| gap.gfid).collect())
    }

    /// Carries out `plan` from `cursor` on, and makes the result durable.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn apply(&mut self, source: Arc<dyn Source>, plan: Plan, cursor: Cursor, observer: &mut dyn Observer) -> Res<Cursor> {
        Run::start(&mut self.target, source, plan, cursor, observer)?.finish()
    }

    /// Returns a half-applied target to its own snapshot `to`, which has these `projects`; none for the volume. It lists each group's
    /// `FAR`, and starts again after an error.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn undo(&mut self, to: Cut, projects: &[ProjectId], observer: &mut dyn Observer) -> Res<Cursor> {
        self.apply_to_live(self.client(), Plan::restore(Cut::LIVE, to), projects, observer)
    }

    /// Makes the volume equal to the snapshot `to` of another one, whatever it contains. It reads all data on both sides, and starts again
    /// after an error. `hashes` is the source with its reads [hashed](crate::compare::Hashed).
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn repair(&mut self, data: Arc<dyn Source>, hashes: Arc<dyn Source>, to: Cut, observer: &mut dyn Observer) -> Res<Cursor> {
        let source = Arc::new(Comparison { own: self.client(), data, hashes, cut: to });
        let plan = Plan { compares: true, ..Plan::restore(Cut::LIVE, to) };
        self.apply_to_live(source, plan, &[], observer)
    }

    /// Carries out a plan that starts from the live tree, and sweeps the objects of `projects`; none stands for all.
    fn apply_to_live(&mut self, source: Arc<dyn Source>, plan: Plan, projects: &[ProjectId], observer: &mut dyn Observer) -> Res<Cursor> {
        let mut run = Run::start(&mut self.target, source, plan, Cursor::default(), observer)?;
        let is_covered = |object: Object| projects.is_empty() || projects.contains(&object.label.project);
        sweep::sweep(&mut run, |own, objects| {
            Ok(own.describe(Some(Cut::LIVE), objects)?.into_iter().map(|live| live.is_some_and(is_covered)).collect())
        })?;
        run.finish()
    }

    /// Whether the complete copy of [`Plan::clone_directory`] has got its name. Users may have renamed or removed it since.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn is_published(&mut self, plan: Plan, parent: Gfid, name: &str) -> Res<bool> {
        self.target.await_claim()?;
        attach::is_published(&mut self.target, plan, (parent, name.to_owned().into()))
    }

    /// Gives that copy its name, durably.
    ///
    /// # Errors
    /// See [`ApplyError`]; the name may be taken.
    pub fn publish(&mut self, plan: Plan, parent: Gfid, name: &str) -> Res {
        if !self.is_published(plan, parent, name)? {
            attach::publish(&mut self.target, plan, (parent, name.to_owned().into()))?;
        }
        self.target.sync()
    }

    /// Removes what [`Plan::clone_directory`] has made. It must not be published.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn discard(&mut self, source: Arc<dyn Source>, plan: Plan, observer: &mut dyn Observer) -> Res {
        assert!(plan.derivation.is_some(), "only derived gfids are known to belong to the copy");
        let (mut run, original) = (Run::removal(&mut self.target, observer)?, Reader::new(source, plan.derivation));
        sweep::sweep(&mut run, |_, objects| original.exist(plan.to, objects))?;
        self.target.sync()
    }
}
