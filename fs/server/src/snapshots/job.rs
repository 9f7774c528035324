//! A series of the server's own requests that is valid during one [`Tenure`]. Once that ends, each step fails with `Busy`.

use super::{Res, error, except};
use crate::brick::{BrickServer, Sink};
use crate::compound::core_request;
use brickraft_brick::replica::{ClientRequest, Markers, ReplicaError, ReplicaEvent, SnapshotView, Tenure, is_change};
use brickraft_driver::{now, since, task};
use brickraft_vocabulary::fop::{Bucket, DirEntry, Errno, Fop, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::internal::envelope::Position;
use brickraft_vocabulary::snapshot::layout::{Version, cut_dir, new_gfid, object_name, past_dir};
use brickraft_vocabulary::snapshot::{Cut, record};
use brickraft_vocabulary::volume::Through;
use brickraft_vocabulary::wire::LEASE;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use std::ops::Range;
use std::rc::Rc;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, mpsc};

/// Requests of one call that the core has at once.
const IN_FLIGHT_MAX: usize = 128;
/// A page of a listing has a few hundred names, each of which is then examined.
const PAGE_BYTES: u32 = if cfg!(test) { 256 } else { 12 << 10 };

/// An operation and its payload.
pub(super) type Request = (Fop, Bytes);

#[derive(Clone)]
pub(super) struct Job {
    pub server: Rc<BrickServer>,
    pub tenure: Tenure,
    /// `FOR_MOVER` or `FOR_TRIM`.
    pub purpose: Option<TimeSpec>,
    /// Set for jobs that change versions. If they trusted a name that only this disk has lost, they would damage all copies.
    /// Other jobs rely on the directory's seal where they can.
    pub confirms_missing: bool,
}

impl BrickServer {
    /// `None` unless the brick is the primary.
    pub(super) fn snapshot_view<T>(&self, work: impl FnOnce(&mut SnapshotView<'_>) -> T) -> Option<T> {
        self.core(|core| core.snapshots().as_mut().map(work))?
    }
}

impl Job {
    pub fn new(server: &Rc<BrickServer>) -> Res<Self> {
        let tenure = server.snapshot_view(|view| view.tenure()).flatten().ok_or(ReplicaError::Busy)?;
        Ok(Self { server: server.clone(), tenure, purpose: None, confirms_missing: false })
    }

    pub fn view<T>(&self, work: impl FnOnce(&mut SnapshotView<'_>) -> Result<T, Errno>) -> Res<T> {
        let result = self.server.snapshot_view(|view| {
            let result = (view.tenure() == Some(self.tenure)).then(|| work(view)).filter(|_| view.tenure() == Some(self.tenure));
            result.filter(|result| !(matches!(result, Err(Errno::EIO)) && view.fail_over()))
        });
        result.flatten().ok_or(ReplicaError::Busy)?.map_err(|e| error(if e == record::DAMAGED { Errno::EIO } else { e }))
    }

    pub fn markers<T>(&self, work: impl FnOnce(&Markers) -> T) -> Res<T> {
        self.view(|view| view.markers().map(work))
    }

    pub fn has_left(&self, bucket: Bucket) -> Res<bool> {
        self.view(|view| Ok(view.has_left(bucket)))
    }

    pub async fn lock_shared(&self, gfid: Gfid) -> OwnedRwLockReadGuard<()> {
        self.server.snapshots.locks.of(gfid).read_owned().await
    }

    /// The holder must not be cancelled while it has changes in flight.
    pub async fn lock(&self, gfid: Gfid) -> OwnedRwLockWriteGuard<()> {
        self.server.snapshots.locks.of(gfid).write_owned().await
    }

    /// Asks this brick's disk alone; `None` for `ENOENT`.
    pub async fn look(&self, query: Fop) -> Res<Option<Reply>> {
        self.server.prefetch(&query).await;
        if let Fop::GetAttr { gfid } | Fop::ReadDir { gfid, .. } | Fop::Lookup { parent: gfid, .. } = query {
            self.compare(gfid).await?;
        }
        if let Fop::ReadDir { gfid, cookie: 0, .. } = query
            && self.view(|view| Ok(view.has_unsealed_names(gfid)))?
        {
            // This compares its names with a second brick.
            except(Errno::ENOENT, Box::pin(self.call(Fop::Open { gfid, flags: 0 })).await)?;
        }
        let found = except(Errno::ENOENT, self.view(|view| view.query(&query)))?;
        if self.view(|view| Ok(found.as_ref().is_some_and(|reply| view.ends_uncompared_listing(&query, reply))))? {
            // So does this for a large directory. A repair ends the tenure.
            Box::pin(self.call(query)).await?;
        }
        Ok(found)
    }

    /// Has the core compare an object with a second brick before its first use, since this disk may have lost a write of its inode.
    async fn compare(&self, gfid: Gfid) -> Res {
        if self.view(|view| Ok(view.is_uncompared(gfid)))? {
            // Errors about the object are left to the query that follows.
            if let Err(ReplicaError::Busy) = Box::pin(self.call(Fop::GetAttr { gfid })).await {
                return Err(ReplicaError::Busy);
            }
        }
        Ok(())
    }

    /// The entry with this name. See [`Self::confirms_missing`].
    pub async fn lookup(&self, parent: Gfid, name: Bytes) -> Res<Option<Reply>> {
        let found = self.look(Fop::Lookup { parent, name: name.clone() }).await?;
        self.confirm_lookup(parent, name, found.is_some()).await.map(|()| found)
    }

    /// The entry of a user's directory that is about to change. Without a seal, a lost name would be saved as absent.
    pub async fn find_live(&self, parent: Gfid, name: Bytes) -> Res<Option<Reply>> {
        let lookup = Fop::Lookup { parent, name };
        let found = self.look(lookup.clone()).await?;
        if found.is_some() || !self.view(|view| Ok(view.may_have_lost(&lookup) && view.has_unsealed_names(parent)))? {
            return Ok(found);
        }
        // A repair ends the tenure. The answer is `Busy` too if the change's own intent has locked the name, so it is ignored.
        let _ = Box::pin(self.call(lookup)).await;
        self.view(|_| Ok(None))
    }

    /// The object with this name.
    pub async fn find(&self, parent: Gfid, name: Bytes) -> Res<Option<Gfid>> {
        Ok(self.lookup(parent, name).await?.and_then(|found| found.object()))
    }

    /// Those of the names that a directory lacks.
    pub async fn missing(&self, parent: Gfid, names: Vec<Bytes>) -> Res<Vec<Bytes>> {
        let lookups = futures_util::stream::iter(&names).map(|name| self.find(parent, name.clone()));
        let found: Vec<_> = lookups.buffered(IN_FLIGHT_MAX).try_collect().await?;
        Ok(names.into_iter().zip(found).filter(|(_, found)| found.is_none()).map(|(name, _)| name).collect())
    }

    pub async fn has_version(&self, version: Version) -> Res<bool> {
        Ok(self.find(version.dir(), object_name(version.gfid)).await?.is_some())
    }

    /// Has the core ask a second brick where no seal suffices. If this disk's answer was wrong, its repair ends the tenure.
    async fn confirm_lookup(&self, parent: Gfid, name: Bytes, is_found: bool) -> Res {
        let lookup = Fop::Lookup { parent, name };
        let may_be_lost = |view: &mut SnapshotView<'_>| {
            !is_found && view.may_have_lost(&lookup) && (self.confirms_missing || view.is_too_large_to_verify(&lookup))
        };
        if self.view(|view| Ok(may_be_lost(view) || view.has_unsealed_names(parent)))? {
            except(Errno::ENOENT, Box::pin(self.call(lookup)).await)?;
        }
        Ok(())
    }

    /// This disk lacks an object. The core asks a second brick, and if that has it, the job must start again.
    pub async fn confirm_absent(&self, gfid: Gfid) -> Res {
        let query = Fop::GetAttr { gfid };
        let is_found = self.view(|view| Ok(view.may_have_lost(&query)))?
            && matches!(Box::pin(self.call(query)).await, Ok(_) | Err(ReplicaError::Busy));
        if is_found { Err(ReplicaError::Busy) } else { Ok(()) }
    }

    pub async fn exists(&self, gfid: Gfid) -> Res<bool> {
        Ok(self.look(Fop::GetAttr { gfid }).await?.is_some())
    }

    /// A page of a directory that need not exist, and the cookie of the next.
    pub async fn list(&self, gfid: Gfid, cookie: u64) -> Res<(Vec<DirEntry>, Option<u64>)> {
        let Some(Reply::Entries { entries, end }) = self.look(Fop::ReadDir { gfid, cookie, bytes: PAGE_BYTES, plus: false }).await? else {
            return Ok(Default::default());
        };
        let next = entries.last().filter(|_| !end).map(|last| last.cookie);
        Ok((entries, next))
    }

    /// The cuts `within` a range at which a bucket has versions, oldest first.
    pub async fn cuts(&self, bucket: Bucket, within: Range<Cut>) -> Res<Vec<Cut>> {
        if !self.view(|view| Ok(view.knows_cuts(bucket)))? {
            self.server.prefetch(&Fop::ReadDir { gfid: past_dir(bucket), cookie: 0, bytes: PAGE_BYTES, plus: false }).await;
        }
        self.view(|view| Ok(view.cuts(bucket)?.iter().copied().filter(|cut| within.contains(cut)).collect()))
    }

    /// Has the core compare a bucket's directories of versions with a second brick, at most once in a lease period. A version that this disk has
    /// lost would look like an object that has not changed. A repair ends the tenure.
    pub async fn confirm(&self, bucket: Bucket) -> Res {
        let confirmed = &self.server.snapshots.confirmed;
        if confirmed.borrow().get(&bucket).is_some_and(|at| since(*at) < LEASE) {
            return Ok(());
        }
        let dirs = self.cuts(bucket, Cut(0)..Cut::LIVE).await?.into_iter().map(|cut| cut_dir(bucket, cut));
        let opens: Vec<_> = [past_dir(bucket)].into_iter().chain(dirs).map(|gfid| (Fop::Open { gfid, flags: 0 }, Bytes::new())).collect();
        for batch in opens.chunks(IN_FLIGHT_MAX) {
            self.execute(batch).await?.into_iter().try_for_each(|result| except(Errno::ENOENT, result).map(drop))?;
        }
        confirmed.borrow_mut().insert(bucket, now());
        Ok(())
    }

    pub async fn read_record(&self, parent: Gfid, name: &Bytes) -> Res<Option<Vec<u8>>> {
        self.server.prefetch(&Fop::Lookup { parent, name: name.clone() }).await;
        self.compare(parent).await?;
        // A page of names asks each snapshot about each of them, and other requests must not wait for all that.
        let lookups = &self.server.snapshots.lookups;
        if lookups.replace(lookups.get().wrapping_add(1)) == u8::MAX {
            task::yield_now().await;
        }
        // Any link of a long record can be missing or damaged.
        let mut links = Vec::new();
        let value = self.view(|view| {
            let ask = |query: &Fop| {
                let result = view.query(query);
                if let Fop::Lookup { name, .. } = query {
                    links.push((name.clone(), result.is_ok()));
                }
                result
            };
            record::read(ask, parent, name)
        });
        for (name, is_found) in links {
            self.confirm_lookup(parent, name, is_found).await?;
        }
        if matches!(value, Ok(None)) && !self.confirms_missing {
            self.server.snapshot_view(|view| view.learn_names(parent));
        }
        value
    }

    /// Leaves out what is known to lack a name, so that it costs no lookup. Jobs that change versions look for themselves.
    pub fn unless_lacking<T>(&self, mut all: Vec<T>, lacks: impl Fn(&SnapshotView<'_>, &T) -> bool) -> Res<Vec<T>> {
        self.view(|view| {
            all.retain(|item| self.confirms_missing || !lacks(view, item));
            Ok(all)
        })
    }

    /// Adds the creation of a record to `batch`. If the record is long, that first executes the batch with its other links.
    pub async fn add_record(&self, batch: &mut Vec<Request>, (parent, name): (Gfid, &Bytes), value: &[u8], label: &Bytes) -> Res {
        let link = |(name, target)| (Fop::Symlink { parent, name, gfid: new_gfid(parent), target, uid: 0, gid: 0 }, label.clone());
        let mut links = record::encode(name, value).into_iter().map(link);
        let first = links.next();
        if links.len() > 0 {
            self.change(batch.drain(..).chain(links).collect()).await?;
        }
        batch.extend(first);
        Ok(())
    }

    /// Executes changes, those with a common object in their order. A name that exists already is no error.
    pub async fn change(&self, requests: Vec<Request>) -> Res {
        for batch in requests.chunks(IN_FLIGHT_MAX) {
            for ((_, data), result) in batch.iter().zip(self.execute(batch).await?) {
                if matches!(except(Errno::EEXIST, result)?, Some((Reply::Written { len, .. }, _)) if len as usize != data.len()) {
                    return Err(error(Errno::ENOSPC));
                }
            }
        }
        Ok(())
    }

    /// The same for changes without a payload.
    pub async fn apply(&self, fops: impl IntoIterator<Item = Fop>) -> Res {
        self.change(fops.into_iter().map(|fop| (fop, Bytes::new())).collect()).await
    }

    /// Executes one operation. The core verifies what it reads, and repairs it from another copy.
    pub async fn call(&self, fop: Fop) -> Res<(Reply, Bytes)> {
        self.execute(&[(fop, Bytes::new())]).await?.remove(0)
    }

    pub async fn read(&self, gfid: Gfid, range: Range<u64>) -> Res<Bytes> {
        Ok(self.call(Fop::Read { gfid, offset: range.start, len: (range.end - range.start) as u32 }).await?.1)
    }

    pub async fn seek(&self, gfid: Gfid, offset: u64, whence: u32) -> Res<Option<u64>> {
        let reply = except(Errno::ENXIO, self.call(Fop::Lseek { gfid, offset, whence }).await)?;
        Ok(if let Some((Reply::Offset(found), _)) = reply { Some(found) } else { None })
    }

    /// Returns only when none of the requests is in flight any more.
    async fn execute(&self, requests: &[Request]) -> Res<Vec<Res<(Reply, Bytes)>>> {
        let (sink, mut responses) = mpsc::unbounded_channel();
        let (route, position) =
            (self.server.route(Sink::Local(sink)), Position { epoch: self.view(|view| Ok(view.epoch()))?, ..Position::default() });
        for (number, (fop, payload)) in (0..).zip(requests) {
            // Reads are about the object itself, whatever its layout.
            let through = Through { fence: if is_change(fop) { 0 } else { UNCACHED }, hold: 0 };
            let request = core_request(position, (route.conn, number), 0, through, fop.clone(), payload.clone());
            self.server.deliver(ReplicaEvent::Client(ClientRequest { time: self.purpose, ..request }));
        }
        let (mut results, mut missing) = (vec![Err(ReplicaError::Busy); requests.len()], requests.len());
        while missing > 0 {
            match task::timeout(LEASE, responses.recv()).await {
                Ok(Some(response)) => {
                    // What a redirection says about this request does not hold for the client's.
                    let is_final = |e: &ReplicaError| matches!(e, ReplicaError::Errno(errno) if *errno != Errno::EREMCHG);
                    let result = response.result.map_err(|e| if is_final(&e) { e } else { ReplicaError::Busy });
                    (results[response.request as usize], missing) = (result.map(|reply| (reply, response.payload)), missing - 1);
                }
                // A brick that was closed answers nothing.
                _ if Self::new(&self.server)?.tenure.primary != self.tenure.primary => break,
                _ => {}
            }
        }
        self.view(|_| Ok(results))
    }
}

/// Creates a hidden directory.
pub(super) const fn mkdir(parent: Gfid, name: Bytes, gfid: Gfid) -> Fop {
    Fop::MkDir { parent, name, gfid, mode: 0o700, uid: 0, gid: 0 }
}
