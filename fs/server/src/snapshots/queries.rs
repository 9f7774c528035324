//! Answers clients' [queries](brickraft_vocabulary::snapshot::query). Confinement and squashing judge each object as it was.

use super::diff::Diff;
use super::history::{Content, History, Names, next_page};
use super::job::Job;
use super::{Res, error, except};
use crate::admission::Admission;
use crate::brick::BrickServer;
use crate::root_group::Credentials;
use crate::squash::needs;
use brickraft_brick::replica::{ReplicaError, is_hidden_xattr};
use brickraft_driver::{now, since, task};
use brickraft_vocabulary::acl::is_local_xattr;
use brickraft_vocabulary::acl::{READ, SEARCH, WRITE, XATTR_ACCESS, permits};
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply};
use brickraft_vocabulary::snapshot::query::{Answer, Answers, Cursor, QUERIES_MAX, Query};
use brickraft_vocabulary::snapshot::{Cut, NO_SNAPSHOT, Object};
use brickraft_vocabulary::stripe::{ChunkSizes, Head, Layout, StripeOp, XATTR_LAYOUT};
use brickraft_vocabulary::wire::LEASE;
use bytes::Bytes;
use std::ops::Range;
use std::rc::Rc;

impl BrickServer {
    /// Answers as many of the queries in `payload` as fit into a response.
    pub(crate) async fn answer_snapshot_queries(
        self: &Rc<Self>,
        admission: &Admission,
        (user, groups): (Option<User>, Option<Vec<u32>>),
        epoch: u64,
        payload: &[u8],
    ) -> Res<(Reply, Bytes)> {
        let queries: Vec<Query> = postcard::from_bytes(payload).map_err(|_| error(Errno::EINVAL))?;
        // The core checks the epoch and the lease, or names the primary.
        self.call(epoch, Fop::GetAttr { gfid: Gfid::FAR }).await.ok_or(ReplicaError::Busy)??;
        let member = user.zip(admission.anonymous_group()).map(|(user, anonymous_gid)| Credentials { user, groups, anonymous_gid });
        let reader = Reader { job: Job::new(self)?, admission, anonymous: admission.anonymous(user)?, member };
        let (mut answers, mut data, mut bytes, began) = (Answers::new(), Vec::new(), 0, now());
        for query in queries.iter().take(QUERIES_MAX) {
            let (answer, payload) = match reader.answer(query).await {
                Ok((answer, payload)) => (Ok((answer, payload.len() as u32)), payload),
                Err(ReplicaError::Errno(e)) if e != Errno::EREMCHG => (Err(e), Bytes::new()),
                Err(e) if answers.is_empty() => return Err(e),
                Err(_) => break,
            };
            bytes += payload.len() + postcard::to_vec(&answer).expect("plain data").len();
            if bytes <= PAYLOAD_BYTES_MAX || answers.is_empty() {
                answers.push(answer);
                data.push(payload);
            }
            if bytes >= PAYLOAD_BYTES_MAX || since(began) > LEASE {
                break;
            }
            if answers.len().is_multiple_of(16) {
                task::yield_now().await;
            }
        }
        let data = if data.len() == 1 { data.remove(0) } else { data.concat().into() };
        Ok((Reply::Data(postcard::to_vec(&answers).expect("plain data").into()), data))
    }
}

struct Reader<'a> {
    job: Job,
    admission: &'a Admission,
    /// Whom a squashed user counts as.
    anonymous: Option<User>,
    /// Another user, if group 0 is squashed.
    member: Option<Credentials>,
}

impl Reader<'_> {
    async fn answer(&self, query: &Query) -> Res<(Answer, Bytes)> {
        let (job, gfid) = (&self.job, query.subject());
        if job.has_left(gfid.bucket())? {
            return Err(error(Errno::EREMCHG));
        }
        if let Query::Pin(cut) = *query {
            job.markers(|markers| markers.get(cut).map(|_| job.server.snapshots.pins.renew(cut)))?.ok_or(error(NO_SNAPSHOT))?;
            return Ok((Answer::Reply(Reply::Done), Bytes::new()));
        }
        job.confirm(gfid.bucket()).await?;
        if !matches!(query, Query::Snapshots(_)) && job.view(|view| view.has_lost_versions(gfid.bucket()))? {
            return Err(error(Errno::EIO));
        }
        let diff = |cuts: &Range<Cut>| Diff { job, cuts: cuts.clone() };
        let (is_restricted, mut payload) = (self.admission.scope().is_some() || self.admission.squashes(), Bytes::new());
        let (cuts, answer) = match *query {
            Query::At(cut, ref fop) => (cut..cut, self.at(cut, gfid, fop, &mut payload).await.map(Answer::Reply)),
            Query::List { cut, cursor, .. } => (cut..cut, self.list(cut, gfid, cursor).await),
            Query::Snapshots(_) => (Cut::LIVE..Cut::LIVE, self.snapshots(gfid).await),
            _ if is_restricted => return Err(error(Errno::EPERM)),
            Query::Describe(cut, _) => (cut..cut, self.describe(cut, gfid).await.map(|object| Answer::Object(object.into()))),
            Query::ChangedBuckets { ref cuts, first, last } => (cuts.clone(), diff(cuts).buckets(first, last).await),
            Query::ChangedObjects { ref cuts, bucket, cursor } => (cuts.clone(), diff(cuts).objects(bucket, cursor).await),
            Query::ChangedNames { ref cuts, cursor, .. } => (cuts.clone(), diff(cuts).names(gfid, cursor).await),
            Query::ChangedRanges { ref cuts, offset, .. } => (cuts.clone(), diff(cuts).ranges(gfid, offset).await),
            _ => return Err(error(Errno::EINVAL)),
        };
        // It comes last, because nothing is saved for a snapshot once it is deleted.
        let exist = job.markers(|markers| [cuts.start, cuts.end].iter().all(|cut| *cut == Cut::LIVE || markers.get(*cut).is_some()))?;
        match answer {
            _ if !exist => Err(error(NO_SNAPSHOT)),
            _ if cuts.start > cuts.end => Err(error(Errno::EINVAL)),
            answer => Ok((answer?, payload)),
        }
    }

    fn may_see(&self, object: &Object) -> Res<bool> {
        self.job.view(|view| Ok(self.admission.scope().is_none_or(|scope| view.is_within(&scope, object.label.project))))
    }

    /// `is_open`: the access is through an open file, which its owner and other users than squashed ones were permitted to open.
    fn check(&self, object: &Object, want: u32, is_open: bool) -> Res {
        let (attr, acl) = (&object.attr, object.xattr(XATTR_ACCESS).map(|acl| &acl[..]));
        let is_permitted = match (self.anonymous, &self.member) {
            _ if want == 0 => true,
            (Some(user), _) => permits(attr, acl, user, want) || (is_open && attr.uid == user.uid),
            (None, Some(member)) => is_open || member.permits(attr, acl, want),
            (None, None) => true,
        };
        if is_permitted && self.may_see(object)? { Ok(()) } else { Err(error(Errno::EACCES)) }
    }

    async fn describe(&self, cut: Cut, gfid: Gfid) -> Res<Object> {
        let _lock = self.job.lock_shared(gfid).await;
        History { job: &self.job, gfid }.at(cut).await
    }

    /// The attributes of an object that a name stands for, if this group has it.
    async fn attributes(&self, cut: Cut, gfid: Gfid) -> Res<Option<Attr>> {
        if self.job.has_left(gfid.bucket())? {
            return Ok(None);
        }
        Ok(except(Errno::EIO, except(Errno::ENOENT, self.describe(cut, gfid).await))?.flatten().map(|object| object.attr))
    }

    async fn at(&self, cut: Cut, gfid: Gfid, fop: &Fop, payload: &mut Bytes) -> Res<Reply> {
        let (history, lock) = (History { job: &self.job, gfid }, self.job.lock_shared(gfid).await);
        let object = history.at(cut).await?;
        let (want, kind) = match fop {
            Fop::Lookup { .. } => (SEARCH, Some(FileKind::Dir)),
            Fop::Read { .. } | Fop::Lseek { .. } | Fop::Stripe { .. } => (READ, Some(FileKind::File)),
            Fop::ReadLink { .. } => (0, Some(FileKind::Symlink)),
            Fop::Open { flags, .. } => (needs(*flags), None),
            Fop::GetXattr { name, .. } if name.starts_with(b"user.") => (READ, None),
            _ => (0, None),
        };
        self.check(&object, want, kind == Some(FileKind::File))?;
        kind.map_or(Ok(()), |kind| expect(&object, kind))?;
        let is_visible =
            |name: &[u8]| !(is_hidden_xattr(name) || is_local_xattr(name) || (self.anonymous.is_some() && name.starts_with(b"trusted.")));
        let (size, pointer) = (object.attr.size, |to, kind| Reply::Pointer { pointer: to, to, kind });
        Ok(match *fop {
            Fop::Lookup { ref name, .. } if name == ".." => pointer(object.parent.unwrap_or(gfid), FileKind::Dir),
            Fop::Lookup { ref name, .. } => {
                let (to, kind) = Names::look_up(history, cut, name).await?.ok_or(error(Errno::ENOENT))?;
                drop(lock);
                self.attributes(cut, to).await?.map_or(pointer(to, kind), Reply::Attr)
            }
            Fop::GetAttr { .. } | Fop::Open { .. } if want & WRITE == 0 => Reply::Attr(object.attr),
            Fop::ReadLink { .. } => Reply::Data(object.target),
            Fop::GetXattr { ref name, .. } => {
                Reply::Data(object.xattr(name).filter(|_| is_visible(name)).ok_or(error(Errno::ENODATA))?.clone())
            }
            Fop::ListXattr { .. } => Reply::Data(
                object.xattrs.iter().filter(|(name, _)| is_visible(name)).flat_map(|(name, _)| name.iter().copied().chain([0])).collect(),
            ),
            Fop::Lseek { offset, whence, .. } => Reply::Offset(Content::open(history, cut).await?.seek(offset, whence, size).await?),
            Fop::Read { len, .. } if len as usize > PAYLOAD_BYTES_MAX => return Err(error(Errno::EINVAL)),
            Fop::Read { offset, len, .. } => {
                *payload = Content::open(history, cut).await?.read(offset.min(size)..offset.saturating_add(len.into()).min(size)).await?;
                Reply::Payload
            }
            Fop::Stripe { op: StripeOp::Get, .. } => head(object, payload).map_err(error)?,
            _ => return Err(error(Errno::EROFS)),
        })
    }

    async fn list(&self, cut: Cut, gfid: Gfid, cursor: Option<Cursor>) -> Res<Answer> {
        let (history, lock) = (History { job: &self.job, gfid }, self.job.lock_shared(gfid).await);
        let object = history.at(cut).await?;
        self.check(&object, READ, false).and(expect(&object, FileKind::Dir))?;
        let names = Names::open(history, cut).await?;
        let ((page, next), mut entries) = (next_page(&self.job, &names.sources, cursor).await?, Vec::new());
        for (source, name) in page {
            // If an older version has the name too, it is listed from there.
            let (target, oldest) = names.resolve(&name).await?;
            entries.extend(target.filter(|_| oldest == source).map(|target| (name, target, None)));
        }
        drop(lock);
        for (_, (gfid, _), attr) in &mut entries {
            *attr = self.attributes(cut, *gfid).await?;
        }
        task::yield_now().await;
        Ok(Answer::Entries(entries, next))
    }

    async fn snapshots(&self, gfid: Gfid) -> Res<Answer> {
        let (history, _lock) = (History { job: &self.job, gfid }, self.job.lock_shared(gfid).await);
        let live = except(Errno::ENOENT, history.live().await)?;
        live.iter().try_for_each(|dir| self.check(dir, SEARCH, false))?;
        let (all, scope) = (self.job.server.snapshots.coverage.of(history, live.as_ref()).await?, self.admission.scope());
        self.job.view(|view| {
            let visible =
                Vec::from_iter(all.iter().filter(|(_, project)| scope.as_ref().is_none_or(|scope| view.is_within(scope, *project))));
            let markers = view.markers()?;
            let describe = |&(cut, _): &(Cut, _)| markers.get(cut).map(|marker| (cut, marker.name.clone(), marker.created));
            Ok(Answer::Snapshots(visible.into_iter().filter_map(describe).collect()))
        })
    }
}

fn expect(object: &Object, kind: FileKind) -> Res {
    match (object.attr.kind, kind) {
        (actual, _) if actual == kind => Ok(()),
        (_, FileKind::Dir) => Err(error(Errno::ENOTDIR)),
        (FileKind::Dir, FileKind::File) => Err(error(Errno::EISDIR)),
        _ => Err(error(Errno::EINVAL)),
    }
}

/// The reply to [`StripeOp::Get`], whose payload has the chunk sizes.
fn head(object: Object, payload: &mut Bytes) -> Result<Reply, Errno> {
    let mut layout = Layout::default();
    if let Some(value) = object.xattr(XATTR_LAYOUT) {
        let mut sizes = ChunkSizes::decode_after_layout(value)?;
        layout = Layout::decode(value, object.attr.size)?.0;
        sizes.clip(&layout, object.attr.size);
        *payload = sizes.encode().into();
    }
    Ok(Reply::Head(Box::new(Head { attr: object.attr, layout, is_deleted: false, generation: None })))
}
