//! Who holds which rights. It may overstate a session's rights to read, which costs only a needless recall.
//!
//! Invariants: the rights of different sessions do not conflict, except for reclaimed ones. An object with an entry is not covered by
//! [`Extent::Unlisted`].

use super::{Parts, Rights, Scope};
use crate::fop::{Bucket, Gfid};
use brickraft_driver::collections::{HashMap, HashSet};
use brickraft_driver::mutation::LeaseMutation;
use std::time::Instant;

/// Leases on single objects. From half as many on, readers get leases on buckets instead.
pub(super) const OBJECT_LEASES_MAX: usize = 200_000;
/// The same in one bucket, in objects.
const LISTED_MAX: usize = 8192;
/// Pairs of a session and a bucket.
const MEMBERS_MAX: usize = 1_000_000;

/// What a session holds in a bucket beside its leases on single objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Extent {
    /// Nothing. It may still cache names in the bucket's directories, so it must hear when the bucket moves.
    Listed,
    /// It may read all objects without an entry. A conflict splits the object off.
    Unlisted,
    /// A lease of a released mount, which can only be returned as a whole.
    Whole { writes: bool, granted: Instant },
    /// It has deferred changes somewhere in the bucket, under the leases of an earlier primary.
    Reclaimed,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub session: u64,
    pub extent: Extent,
    /// How many of its leases here have a right to write.
    pub writes: usize,
}

impl Member {
    /// Its rights on an object, by its extent.
    pub fn rights(&self, is_listed: bool) -> Option<Rights> {
        match self.extent {
            Extent::Listed => None,
            Extent::Unlisted => (!is_listed).then(|| Rights::read(Parts::ALL)),
            Extent::Whole { writes: false, .. } => Some(Rights::read(Parts::ALL)),
            Extent::Whole { .. } | Extent::Reclaimed => Some(Rights::ALL),
        }
    }
}

#[derive(Debug)]
pub(super) struct Lease {
    pub session: u64,
    pub rights: Rights,
    /// Where in the file the session has last read or written.
    pub position: Option<u64>,
    /// It was split off a lease on the bucket, so the session may never have seen the object.
    pub is_presumed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Object {
    pub leases: Vec<Lease>,
    /// The size that a reply has last shown. Only a hint.
    pub size: u64,
    /// It was changed since the last escalation. Without its entry, the next change would recall it from all readers of the bucket.
    pub is_hot: bool,
}

#[derive(Debug, Default)]
struct InBucket {
    /// Sorted by session.
    members: Vec<Member>,
    objects: HashMap<Gfid, Object>,
}

#[derive(Debug, Default)]
struct OfSession {
    buckets: HashSet<Bucket>,
    /// Its leases with a right to write, and their last use.
    written: HashMap<Scope, Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Registry {
    buckets: HashMap<Bucket, InBucket>,
    sessions: HashMap<u64, OfSession>,
    pub members: usize,
    pub object_leases: usize,
    writes: usize,
}

impl Registry {
    pub fn members_of(&self, bucket: Bucket) -> &[Member] {
        self.buckets.get(&bucket).map_or(&[], |bucket| &bucket.members)
    }

    pub fn member(&self, session: u64, bucket: Bucket) -> Option<&Member> {
        let members = self.members_of(bucket);
        members.get(members.binary_search_by_key(&session, |member| member.session).ok()?)
    }

    pub fn object(&self, gfid: Gfid) -> Option<&Object> {
        self.buckets.get(&gfid.bucket())?.objects.get(&gfid)
    }

    pub fn leases_on(&self, gfid: Gfid) -> &[Lease] {
        self.object(gfid).map_or(&[], |object| &object.leases)
    }

    fn lease_mut(&mut self, session: u64, gfid: Gfid) -> Option<&mut Lease> {
        self.buckets.get_mut(&gfid.bucket())?.objects.get_mut(&gfid)?.leases.iter_mut().find(|lease| lease.session == session)
    }

    pub fn buckets(&self) -> impl Iterator<Item = Bucket> {
        self.buckets.keys().copied()
    }

    pub fn buckets_of(&self, session: u64) -> impl Iterator<Item = Bucket> {
        self.sessions.get(&session).into_iter().flat_map(|own| &own.buckets).copied()
    }

    /// A session's leases with a right to write, and their last use.
    pub fn written_by(&self, session: u64) -> impl Iterator<Item = (&Scope, &Instant)> {
        self.sessions.get(&session).into_iter().flat_map(|own| &own.written)
    }

    /// The objects of a bucket on which a session has a lease without a right to write.
    pub fn only_read_by(&self, session: u64, bucket: Bucket) -> impl Iterator<Item = Gfid> {
        let only_reads = move |object: &Object| object.leases.iter().any(|lease| lease.session == session && !lease.rights.writes());
        let objects = self.buckets.get(&bucket).into_iter().flat_map(|bucket| &bucket.objects);
        objects.filter(move |(_, object)| only_reads(object)).map(|(gfid, _)| *gfid)
    }

    pub fn last_write(&self, session: u64, gfid: Gfid) -> Option<Instant> {
        self.sessions.get(&session)?.written.get(&gfid.into()).copied()
    }

    /// Whether other sessions hold any lease, or any to write.
    pub fn has_others(&self, session: u64, only_writers: bool) -> bool {
        let (members, writes) = self.sessions.get(&session).map_or((0, 0), |own| (own.buckets.len(), own.written.len()));
        if only_writers { self.writes > writes } else { self.members > members }
    }

    pub fn has_room_for(&self, session: u64, bucket: Bucket) -> bool {
        self.members < MEMBERS_MAX || self.member(session, bucket).is_some()
    }

    /// Whether readers get a lease on the bucket, instead of new entries.
    pub fn is_crowded(&self, bucket: Bucket) -> bool {
        let listed = self.buckets.get(&bucket).map_or(0, |bucket| bucket.objects.len());
        self.object_leases >= OBJECT_LEASES_MAX / 2 || listed >= brickraft_driver::Limit::ObjectsPerBucket.or(LISTED_MAX)
    }

    /// Gives a session at least this extent.
    pub fn join(&mut self, session: u64, bucket: Bucket, extent: Extent) {
        let members = &mut self.buckets.entry(bucket).or_default().members;
        if self.sessions.entry(session).or_default().buckets.insert(bucket) {
            members.reserve_exact(1);
            members.insert(members.partition_point(|member| member.session < session), Member { session, extent, writes: 0 });
            self.members += 1;
        } else if let Some(member) = members.iter_mut().find(|member| member.session == session) {
            member.extent = member.extent.max(extent);
        }
    }

    /// Records that a lease has a right to write and was `used` then, or that it has none.
    pub fn set_written(&mut self, session: u64, scope: Scope, used: Option<Instant>) {
        let (Some(own), Some(bucket)) = (self.sessions.get_mut(&session), self.buckets.get_mut(&scope.bucket)) else { return };
        let before = match used {
            Some(used) => own.written.insert(scope, used),
            None => own.written.remove(&scope),
        };
        let member = bucket.members.iter_mut().find(|member| member.session == session);
        for count in member.map(|member| &mut member.writes).into_iter().chain([&mut self.writes]) {
            *count = *count + usize::from(used.is_some()) - usize::from(before.is_some());
        }
    }

    /// Gives an object in a bucket with members an entry. The bucket's readers get leases on it, unless it is too new for them to know.
    pub fn split(&mut self, gfid: Gfid, is_new: bool) -> &mut Object {
        let InBucket { members, objects } = self.buckets.entry(gfid.bucket()).or_default();
        objects.entry(gfid).or_insert_with(|| {
            let is_known = !is_new && !LeaseMutation::SplitDropsReaders.is_on();
            let readers = members.iter().filter(|member| is_known && member.extent == Extent::Unlisted);
            let lease =
                |reader: &Member| Lease { session: reader.session, rights: Rights::read(Parts::ALL), position: None, is_presumed: true };
            let leases: Vec<Lease> = readers.map(lease).collect();
            self.object_leases += leases.len();
            Object { leases, ..Object::default() }
        })
    }

    pub fn add(&mut self, now: Instant, session: u64, gfid: Gfid, rights: &Rights) {
        self.join(session, gfid.bucket(), Extent::Listed);
        let leases = &mut self.split(gfid, false).leases;
        if let Some(lease) = leases.iter_mut().find(|lease| lease.session == session) {
            lease.rights.add(rights);
            lease.is_presumed = false;
        } else {
            leases.reserve_exact(1);
            leases.push(Lease { session, rights: rights.clone(), position: None, is_presumed: false });
            self.object_leases += 1;
        }
        if rights.writes() {
            self.set_written(session, gfid.into(), Some(now));
        }
    }

    /// Notes where and when a session uses its lease.
    pub fn note_use(&mut self, now: Instant, session: u64, gfid: Gfid, used: &Rights) {
        let Some(lease) = self.lease_mut(session, gfid) else { return };
        lease.position = used.span().map(|span| span.start).or(lease.position);
        if used.writes() && lease.rights.writes() {
            self.set_written(session, gfid.into(), Some(now));
        }
    }

    pub fn remove(&mut self, session: u64, gfid: Gfid, rights: &Rights) {
        let Some(lease) = self.lease_mut(session, gfid) else { return };
        lease.rights = lease.rights.without(rights);
        let (is_empty, writes) = (lease.rights.is_empty(), lease.rights.writes());
        if !writes {
            self.set_written(session, gfid.into(), None);
        }
        if is_empty {
            self.split(gfid, false).leases.retain(|lease| lease.session != session);
            self.object_leases -= 1;
        }
    }

    /// Removes all that a session holds in a bucket.
    pub fn leave(&mut self, session: u64, bucket: Bucket) {
        let (Some(own), Some(all)) = (self.sessions.get_mut(&session), self.buckets.get_mut(&bucket)) else { return };
        let Some(member) = all.members.extract_if(.., |member| member.session == session).next() else { return };
        (self.members, self.writes) = (self.members - 1, self.writes - member.writes);
        own.buckets.remove(&bucket);
        own.written.remove(&bucket.into());
        for (gfid, object) in &mut all.objects {
            if object.leases.extract_if(.., |lease| lease.session == session).next().is_some() {
                own.written.remove(&(*gfid).into());
                self.object_leases -= 1;
            }
        }
        if own.buckets.is_empty() {
            self.sessions.remove(&session);
        }
        if all.members.is_empty() {
            self.buckets.remove(&bucket);
        }
    }

    /// Lock escalation: in crowded buckets, leases that only read become leases on the bucket. Their holders need not know.
    pub fn escalate(&mut self) {
        let is_full = self.buckets.values().map(|bucket| bucket.objects.len()).sum::<usize>() >= OBJECT_LEASES_MAX / 2;
        let crowded: Vec<Bucket> = self.buckets().filter(|bucket| is_full || self.is_crowded(*bucket)).collect();
        for bucket in crowded {
            let Some(InBucket { members, objects }) = self.buckets.get_mut(&bucket) else { continue };
            let only_read = objects
                .extract_if(|_, object| !std::mem::take(&mut object.is_hot) && !object.leases.iter().any(|lease| lease.rights.writes()));
            let leases = only_read.flat_map(|(_, object)| object.leases).inspect(|_| self.object_leases -= 1);
            let readers: HashSet<u64> = leases.map(|lease| lease.session).collect();
            for member in members.iter_mut().filter(|member| readers.contains(&member.session)) {
                member.extent = member.extent.max(Extent::Unlisted);
            }
            objects.shrink_to_fit();
        }
    }
}
