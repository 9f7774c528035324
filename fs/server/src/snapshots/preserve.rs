//! Holds a change back until what it destroys is saved. It waits before the core sees it, so no deferred change can overtake it.

use super::job::Job;
use super::needs::{Need, Saved, has_versions, needs};
use super::save::Saver;
use super::{Res, error, except};
use crate::admission::Admission;
use crate::brick::BrickServer;
use brickraft_brick::replica::{FOR_MOVER, ReplicaError, changes};
use brickraft_driver::{now, since, task};
use brickraft_vocabulary::acl::WRITE;
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, Fop, Gfid, Reply};
use brickraft_vocabulary::pointer::bucket_of_name;
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::wire::LEASE;
use futures_util::StreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// Objects of one request that are saved at once. They share their flushes.
const OBJECTS_MAX: usize = 64;
/// After a round that has ended with its tenure.
const RETRY_PAUSE: Duration = Duration::from_millis(2);

/// An operation and its payload.
pub(crate) type Change<'a> = (&'a Fop, &'a [u8]);

impl BrickServer {
    /// Whether changes may need versions. A brick that is not the primary refuses them anyway.
    fn has_snapshots(&self) -> bool {
        self.snapshot_view(|view| !view.markers().is_ok_and(|markers| markers.newest().is_none())) == Some(true)
    }

    /// Waits until the core may have operation `op` of `session`. It must get it without another wait in between.
    pub(crate) async fn preserve(self: &Rc<Self>, admission: &Admission, (session, op): (u64, u64), change: Change<'_>) -> Res {
        let (index_version, mut failed_at) = (|| self.snapshot_view(|view| view.index_version()), None);
        while changes(change.0) {
            if *self.snapshots.is_held.borrow() {
                let _ = Box::pin(self.snapshots.is_held.subscribe().wait_for(|is_held| !is_held)).await;
                continue;
            }
            if !self.has_snapshots() || self.snapshot_view(|view| view.has_executed(session, op)) == Some(true) {
                break;
            }
            // Any client can write a gate, but only the real mover may skip the saving. Its record may still be on the way.
            if session != 0
                && self.snapshot_view(|view| view.gate().mover) == Some(session)
                && !admission.is_mover()
                && !needs(change.0, change.1).is_empty()
            {
                return Err(ReplicaError::Busy);
            }
            let Some(round) = Round::plan(self, session, &[change])? else { break };
            let before = index_version();
            // A trim may remove a directory in between. If none has, damage has taken it.
            if except(Errno::ENOENT, Box::pin(round.run()).await)?.is_none() && failed_at.replace(before) == Some(index_version()) {
                return Err(error(Errno::EIO));
            }
        }
        Ok(())
    }

    /// Saves for all changes of a request at once, and leaves errors to [`Self::preserve`]. Returns false if a large truncation or
    /// punch is still making progress after a while, which the client must hear before it times out.
    pub(crate) async fn preserve_all(
        self: &Rc<Self>,
        admission: &Admission,
        (session, user): (u64, Option<User>),
        all: impl Iterator<Item = Change<'_>>,
    ) -> bool {
        let mut all = all.filter(|(fop, _)| changes(fop)).peekable();
        if all.peek().is_none() || !self.has_snapshots() {
            return true;
        }
        let is_allowed =
            |(fop, payload): &Change<'_>| admission.refusal(fop).is_none() && self.check_boundary(admission, fop, payload).is_ok();
        // The permissions of squashed users are checked later, and a refused truncation must not copy the file.
        let is_unchecked =
            |(gfid, need): &(Gfid, Need)| matches!(need, Need::Discard(..)) && !self.open_files.allows(session, *gfid, WRITE);
        let all = all.filter(|(fop, payload)| admission.anonymous(user) == Ok(None) || !needs(fop, payload).iter().any(is_unchecked));
        let (all, began) = (all.filter(is_allowed).collect::<Vec<_>>(), now());
        while let Ok(Some(round)) = Round::plan(self, session, &all) {
            if since(began) > LEASE && round.needs.iter().any(|(_, need)| matches!(need, Need::Discard(..))) {
                return false;
            }
            let tenure = round.job.tenure;
            if Box::pin(round.run()).await.is_err() {
                if Job::new(self).is_ok_and(|job| job.tenure == tenure) || since(began) > 2 * LEASE {
                    break;
                }
                // A round that meets damage fails without any wait, and the repair runs on this thread.
                task::sleep(RETRY_PAUSE).await;
            }
        }
        true
    }
}

/// A bounded amount of saving for the newest cut.
pub(super) struct Round {
    pub job: Job,
    /// The highest cut when it was planned.
    pub cut: Cut,
    needs: BTreeSet<(Gfid, Need)>,
}

impl Round {
    /// `None`: everything is saved.
    fn plan(server: &Rc<BrickServer>, session: u64, all: &[Change<'_>]) -> Res<Option<Self>> {
        let mut job = Job { confirms_missing: true, ..Job::new(server)? };
        let cut = job.markers(|markers| markers.iter().next_back().map(|(cut, ..)| cut).unwrap_or_default())?;
        let (mut saved, mut missing) = (server.snapshots.saved.borrow_mut(), BTreeSet::new());
        saved.revalidate((job.tenure, cut));
        for (fop, payload) in all {
            // The other modes move data, and no mount sends them.
            if matches!(fop, Fop::Fallocate { mode, .. } if mode & !(FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE | FALLOC_ZERO_RANGE) != 0) {
                return Err(error(Errno::EOPNOTSUPP));
            }
            for need in needs(fop, payload).into_iter().filter(|need| !saved.has(need)) {
                let bucket = if let (dir, Need::Name(name)) = &need { bucket_of_name(*dir, name) } else { None };
                // In another group's bucket the core refuses all but the mover, which copies the versions too.
                if !job.has_left(bucket.unwrap_or(need.0.bucket()))? {
                    missing.insert(need);
                } else if job.view(|view| Ok(view.gate().mover != session && view.is_gate_changing()))? {
                    return Err(ReplicaError::Busy);
                }
            }
        }
        if missing.is_empty() {
            return Ok(None);
        }
        saved.evict();
        job.purpose = job.view(|view| Ok((session != 0 && view.gate().mover == session).then_some(FOR_MOVER)))?;
        Ok(Some(Self { job, cut, needs: missing }))
    }

    /// Uses the cache, unless another cut has come meanwhile.
    pub fn saved<T>(&self, work: impl FnOnce(&mut Saved) -> T) -> Option<T> {
        let mut saved = self.job.server.snapshots.saved.borrow_mut();
        (saved.valid_for == (self.job.tenure, self.cut)).then(|| work(&mut saved))
    }

    async fn run(self) -> Res {
        let mut by_object: BTreeMap<Gfid, Vec<Need>> = BTreeMap::new();
        for (gfid, need) in &self.needs {
            if has_versions(*gfid) {
                if !by_object.contains_key(gfid) && self.is_new(*gfid).await? {
                    continue;
                }
                by_object.entry(*gfid).or_default().push(need.clone());
            }
            if let Need::Name(name) = need
                && let Some(Reply::Attr(behind)) = self.job.find_live(*gfid, name.clone()).await?
                && has_versions(behind.gfid)
                && !self.is_new(behind.gfid).await?
            {
                by_object.entry(behind.gfid).or_default().push(Need::Record);
            }
        }
        if by_object.is_empty() {
            self.finish();
            return Ok(());
        }
        // The task outlives a connection that ends meanwhile.
        let save = task::spawn(async move {
            let saves = by_object.into_iter().map(|(gfid, needs)| Saver { round: &self, gfid }.run(needs));
            let results: Vec<Res> = futures_util::stream::iter(saves).buffer_unordered(OBJECTS_MAX).collect().await;
            results.into_iter().collect::<Res>().map(|()| self.finish())
        });
        save.await.unwrap_or(Err(ReplicaError::Busy))
    }

    fn finish(&self) {
        self.saved(|saved| {
            saved.done.extend(self.needs.iter().filter(|(dir, need)| matches!(need, Need::Name(_)) && !saved.new.contains(dir)).cloned())
        });
    }

    /// An object that does not exist yet is new too.
    async fn is_new(&self, gfid: Gfid) -> Res<bool> {
        if self.saved(|saved| saved.new.contains(&gfid)) == Some(true) {
            return Ok(true);
        }
        self.job.server.prefetch(&Fop::GetAttr { gfid }).await;
        let (label, newest) =
            (except(Errno::ENOENT, self.job.view(|view| view.label(gfid)))?, self.job.markers(|markers| markers.newest())?);
        let is_new = label.is_none_or(|label| Some(label.born) >= newest);
        self.saved(|saved| saved.new.extend(is_new.then_some(gfid)));
        Ok(is_new)
    }
}
