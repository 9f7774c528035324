//! New names for objects of other buckets: mkdir, create and link.
//!
//! 1. The directory's group records a *permit* for the pointer.
//! 2. The object's home records an intent, and creates the object or its new link in `FAR`.
//! 3. The directory's group creates the pointer under the permit. That is the commit point.
//! 4. In the background both groups sync, and the intent is removed. Until then it delays fsyncs that depend on the pointer.
//!
//! Whoever gives up on the operation removes the permit first, so the pointer cannot appear later. If one group has both buckets,
//! steps 1 to 3 are one request. Otherwise, in a series of new names in one directory, step 3 records the permit for the next name too.

use super::Namespace;
use crate::distribute::pointers::{At, Pointer};
use crate::distribute::routing::requests::{Fenced, erase, is_unanswered, sync};
use crate::distribute::transactions::pending::Stage;
use crate::distribute::transactions::permit_in;
use crate::distribute::{CHANGED, shown, unexpected};
use crate::support::timeouts::OPTIONAL;
use brickraft_driver as driver;
use brickraft_vocabulary::acl;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::intent::{Intent, Link, Part, Transaction, UNCACHED, token};
use brickraft_vocabulary::steps::Outcome;
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;

/// Within this module: the object's home is down, and the name was not created.
const HOME_DOWN: Errno = Errno(i32::MAX - 1);

/// The same creation with another gfid.
pub(crate) fn in_bucket(mut fop: Fop, bucket: Bucket) -> Fop {
    if let Fop::Create { gfid, .. } | Fop::MkDir { gfid, .. } = &mut fop {
        *gfid = gfid.moved_to(bucket);
    }
    fop
}

impl<V: Translator> Namespace<V> {
    /// `Create` and `MkDir`.
    pub(crate) fn create(&self, caller: &Caller, at: At<'_>, fop: &Fop, handle: Through) -> Outcome {
        let elsewhere = |bucket| self.create_in(caller, at, in_bucket(fop.clone(), bucket)).map(|attr| (Reply::Attr(attr), Bytes::new()));
        if let Some(bucket) = self.placement.place(caller, fop)? {
            match elsewhere(bucket) {
                Err(HOME_DOWN) => self.capacity.is_down(self.router.known().table.group_of(bucket)),
                Err(e) if self.router.is_out_of_space(e) => self.capacity.is_out(self.router.known().table.group_of(bucket)),
                made => return shown(made),
            }
        }
        let here = if matches!(fop, Fop::MkDir { .. }) { in_bucket(fop.clone(), at.parent.bucket()) } else { fop.clone() };
        match self.locks.call(caller, at.parent, &here, &[], handle) {
            Err(e) => {
                elsewhere(self.placement.find_room(caller, fop, e).ok_or(e)?).map_err(|other| if other == HOME_DOWN { e } else { other })
            }
            made => shown(made),
        }
    }

    /// Creates an object in the bucket of its gfid, which is not that of its parent.
    pub(crate) fn create_with_gfid(&self, caller: &Caller, at: At<'_>, fop: Fop) -> Result<(), Errno> {
        self.create_in(caller, at, fop).map(drop).map_err(|e| if e == HOME_DOWN { Errno::ENOTCONN } else { e })
    }

    fn create_in(&self, caller: &Caller, at: At<'_>, mut fop: Fop) -> Result<Attr, Errno> {
        caller.waits()?;
        let began = driver::now();
        let kind = if matches!(fop, Fop::MkDir { .. }) { FileKind::Dir } else { FileKind::File };
        let (Fop::Create { gfid, mode, .. } | Fop::MkDir { gfid, mode, .. }) = &mut fop else { return Err(Errno::EINVAL) };
        let (gfid, mut acls) = (*gfid, Vec::new());
        if let Some(default) = self.default_acl(caller, at.parent)?
            && let Some((access, masked)) = acl::inherit(&default, *mode)
        {
            *mode = masked;
            let lists = [(acl::XATTR_DEFAULT, (kind == FileKind::Dir).then_some(default)), (acl::XATTR_ACCESS, access.map(Bytes::from))];
            acls.extend(
                lists.into_iter().filter_map(|(name, value)| Some(Fop::SetXattr { gfid, name: name.into(), value: value?, flags: 0 })),
            );
        }
        let link = Link { parent: at.parent, name: at.name.clone(), object: gfid, kind };
        let attr = self.name_object(caller, &link, &fop, &acls)?;
        self.router.history.created_elsewhere(&fop, self.router.home(gfid), began);
        Ok(attr)
    }

    fn default_acl(&self, caller: &Caller, dir: Gfid) -> Result<Option<Bytes>, Errno> {
        let fop = Fop::GetXattr { gfid: dir, name: Bytes::from_static(acl::XATTR_DEFAULT) };
        match self.router.ask(caller, dir, &fop) {
            Ok(Reply::Data(default)) => Ok(Some(default)),
            Ok(other) => Err(unexpected(&fop, &other)),
            Err(Errno::ENODATA | Errno::EOPNOTSUPP) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub(crate) fn link(&self, caller: &Caller, gfid: Gfid, at: At<'_>) -> Result<Attr, Errno> {
        let fop = Fop::Link { gfid, parent: at.parent, name: at.name.clone() };
        if gfid.bucket() == at.parent.bucket() {
            return self.router.ask_attr(caller, gfid, &fop);
        }
        caller.waits()?;
        let kind = self.router.ask_attr(caller, gfid, &Fop::GetAttr { gfid })?.kind;
        if kind == FileKind::Dir {
            return Err(Errno::EPERM);
        }
        self.router.check_same_project(caller, gfid, at.parent)?;
        let link = Link { parent: at.parent, name: at.name.clone(), object: gfid, kind };
        // The caller may remove the other name next, so the new one is synced. The directories above it have to be durable too.
        let is_above = |above: &Link| above.kind == FileKind::Dir && above.object.bucket() == at.parent.bucket();
        self.transactions.settle(caller, |pending| matches!(&pending.part, Part::Create(above) if is_above(above)))?;
        self.name_object(caller, &link, &fop, &[])
    }

    /// `make` creates the object or links it.
    fn name_object(&self, caller: &Caller, link: &Link, make: &Fop, acls: &[Fop]) -> Result<Attr, Errno> {
        let label = self.router.project_of(caller, link.parent)?.label();
        let naming = |id: Option<Transaction>| Naming::new(id.unwrap_or_else(|| Transaction(driver::random())), link, make.clone(), acls);
        // A failed attempt may have opened the file.
        let close = || {
            if matches!(make, Fop::Create { open: true, .. }) && self.router.opens_of(link.object).0 > 0 {
                let _ = self.router.release(caller, link.object, &Fop::Release { gfid: link.object });
            }
        };
        if self.router.home(link.parent) == self.router.home(link.object) {
            match self.name_in_one_request(caller, &naming(None), &label) {
                Some(named) => return named.inspect_err(|_| close()),
                None => close(),
            }
        }
        self.transactions.retry(caller, || {
            let (is_series, spare) = self.router.pending.take_permit(link.parent);
            let naming = naming(spare);
            let permit = || self.transactions.record(caller, &naming.permit, []);
            spare.is_none().then(permit).transpose().inspect_err(|e| self.transactions.abandon(caller, &naming.permit, *e))?;
            match self.name_in_steps(caller, &naming, &label, is_series).inspect_err(|_| close()) {
                // The servers took this mount for dead.
                Err(Errno::ESTALE) => Err(CHANGED),
                named => named,
            }
        })
    }

    /// `None`: the name and the object are in two groups, or a step was refused and the others are undone.
    fn name_in_one_request(&self, caller: &Caller, naming: &Naming, label: &[u8]) -> Option<Result<Attr, Errno>> {
        let Naming { permit, intent, object, make, commit, .. } = naming;
        let all = [&[permit, intent].map(|intent| (intent.record(), UNCACHED))[..], make, commit].concat();
        let (replies, failure) = self.router.send_together(caller, &[permit.gfid, intent.gfid], &all, label)?;
        if let ([_, _, Reply::Attr(attr), ..], None) = (&replies[..], failure) {
            self.transactions.hand_over(caller, intent, Stage::Applied);
            return Some(Ok(attr.clone()));
        }
        let e = failure.unwrap_or(Errno::EIO);
        // A request that was repeated after a restart of the bricks fails although it took effect.
        match self.transactions.roll_back(caller, intent, e).and_then(|()| self.router.exists(caller, intent.pointer)) {
            Ok(true) => Some(self.router.ask_attr(caller, *object, &Fop::GetAttr { gfid: *object })),
            Ok(false) => None,
            Err(e) => Some(Err(e)),
        }
    }

    /// The steps after the permit.
    fn name_in_steps(&self, caller: &Caller, naming: &Naming, label: &[u8], is_series: bool) -> Result<Attr, Errno> {
        let &Naming { ref permit, ref intent, is_new, ref make, .. } = naming;
        let made = if is_new {
            // A new object can go to another group instead.
            caller.within(OPTIONAL, || self.transactions.record_labelled(caller, intent, make.iter().cloned(), label))
        } else {
            // A pointer that survives a power cut must have its link, unless the whole file is gone.
            self.transactions.record(caller, intent, make.iter().cloned().chain([sync(Gfid::FAR)]))
        };
        let Ok([Reply::Attr(attr), ..]) = made.as_deref() else {
            let e = made.err().unwrap_or(Errno::EIO);
            self.transactions.abandon(caller, permit, Errno::EIO);
            self.transactions.abandon(caller, intent, e);
            return Err(if is_new && e == Errno::ENOTCONN { HOME_DOWN } else { e });
        };
        let Err(e) = self.commit_name(caller, naming, is_series) else { return Ok(attr.clone()) };
        self.transactions.abandon(caller, intent, e);
        if !is_unanswered(e) && self.router.exists(caller, intent.pointer)? { Ok(attr.clone()) } else { Err(e) }
    }

    /// Creates the pointer. The outcome does not depend on that of the next name's permit.
    fn commit_name(&self, caller: &Caller, naming: &Naming, is_series: bool) -> Result<(), Errno> {
        let Naming { dir, intent, commit, .. } = naming;
        let (next, mut replies) = (is_series.then(|| Transaction(driver::random())), Vec::new());
        let all: Vec<Fenced> = commit.iter().cloned().chain(next.map(|id| (permit_in(*dir, id).record(), UNCACHED))).collect();
        let sent = self.router.send_rest(caller, *dir, &all, &[], &mut replies);
        let has_committed = replies.len() >= commit.len();
        // Even a step that is refused may have succeeded in a request that had to be repeated.
        if let Some(id) = next.filter(|_| sent.is_err()) {
            self.transactions.hand_over(caller, &permit_in(*dir, id), Stage::InDoubt);
        }
        if !has_committed {
            return sent;
        }
        self.transactions.hand_over(caller, intent, Stage::Applied);
        self.transactions.continue_series(*dir, next.filter(|_| sent.is_ok()));
        Ok(())
    }
}

/// The steps of one attempt.
struct Naming {
    dir: Gfid,
    permit: Intent,
    intent: Intent,
    object: Gfid,
    /// False for a link.
    is_new: bool,
    /// At the object's home.
    make: Vec<Fenced>,
    /// At the directory's group.
    commit: Vec<Fenced>,
}

impl Naming {
    /// The name in `make` is replaced by the one in `FAR`.
    fn new(id: Transaction, link: &Link, mut make: Fop, acls: &[Fop]) -> Self {
        let permit = permit_in(link.parent, id);
        let pointer = Pointer { own: permit.pointer, to: link.object, kind: link.kind };
        let intent = Intent { gfid: id.gfid(link.object.bucket(), 1), pointer: pointer.own, part: Part::Create(link.clone()) };
        if let Fop::Create { parent, name, .. } | Fop::MkDir { parent, name, .. } | Fop::Link { parent, name, .. } = &mut make {
            (*parent, *name) = (Gfid::FAR, link.far_name(pointer.own));
        }
        let is_new = !matches!(make, Fop::Link { .. });
        let make = std::iter::once((make, token(intent.gfid))).chain(acls.iter().map(|fop| (fop.clone(), UNCACHED))).collect();
        let point = (pointer.create(At { parent: link.parent, name: &link.name }), token(permit.gfid));
        let commit = [point, erase(permit.gfid, false)].into_iter().chain((!is_new).then(|| sync(Gfid::INTENTS))).collect();
        Self { dir: link.parent, permit, intent, object: link.object, is_new, make, commit }
    }
}
