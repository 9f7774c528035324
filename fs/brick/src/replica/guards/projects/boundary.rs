//! Confines a client to some projects: each object that it names must lie in one of them, or not exist.
//!
//! Names in a directory of the project are the client's. `FAR` and `INTENTS` are shared, so a name there is judged by what it stands for.
//! A file of another project can have a hard link in the client's directory. The client may look that name up and remove it.

use super::accounts::{Accounts, optional};
use crate::replica::guards::Admission;
use crate::replica::{Cx, ReplicaError};
use crate::touches::touches;
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::gate::Passage;
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::intent::{DIRECTORY, Intent, Part, parse_intent_name};
use brickraft_vocabulary::pointer::{bucket_of_name, parse_far_name, parse_passing_name};
use brickraft_vocabulary::project::{ProjectId, ProjectOp};
use brickraft_vocabulary::snapshot::layout::find_retired;
use brickraft_vocabulary::stripe::is_chunk;
use bytes::Bytes;

const DENIED: ReplicaError = ReplicaError::Errno(Errno::EACCES);

fn allow_if(is_allowed: bool) -> Admission {
    if is_allowed { Ok(()) } else { Err(DENIED) }
}

/// Whether a label lies within one of the projects `scope`.
pub fn covers(cx: &Cx, scope: &[ProjectId], label: ProjectId) -> bool {
    let is_covered = cx.projects.iter().flat_map(|config| config.projects.ancestry(label)).any(|id| scope.contains(&id));
    is_covered || Mutation::IgnoreBoundary.is_on()
}

pub struct Boundary<'a> {
    pub cx: &'a mut Cx<'a>,
    pub accounts: &'a mut Accounts,
    pub scope: &'a [ProjectId],
}

impl Boundary<'_> {
    fn covers(&self, label: ProjectId) -> bool {
        covers(self.cx, self.scope, label)
    }

    pub fn fop(&mut self, fop: &Fop, payload: &[u8]) -> Admission {
        match *fop {
            // The server filters the answer, which finds the object of an NFS file handle.
            Fop::Objects { first, last, .. } => allow_if(first == last),
            Fop::Inspect { gfid, query: Inspection::Allocated { .. } } => self.object(gfid, false),
            Fop::Changes { .. } | Fop::Inspect { .. } | Fop::Project { op: ProjectOp::Relabel { .. }, .. } => Err(DENIED),
            Fop::Project { op: ProjectOp::Credit(project) | ProjectOp::Status(project), .. } => allow_if(self.covers(project)),
            Fop::Fsync { gfid, .. } | Fop::Lock { gfid, .. } | Fop::GetAttr { gfid } if gfid.is_per_group() => Ok(()),
            Fop::Lock { gfid, .. } => self.object(gfid, false),
            Fop::GetAttr { gfid } => self.object(gfid, true),
            Fop::ReadLink { gfid } => self.object(gfid, false).or_else(|_| self.recorded_intent(gfid)),
            Fop::Lookup { parent, ref name } if name == ".." => self.object(parent, false).and_then(|()| self.parent_of(parent)),
            Fop::Lookup { parent: Gfid::FAR, ref name } => {
                self.name(Gfid::FAR, name).or_else(|refusal| if self.finds_file(fop) { Ok(()) } else { Err(refusal) })
            }
            Fop::MkDir { parent: Gfid::FAR, ref name, gfid: Gfid::INTENTS, .. } => allow_if(name == DIRECTORY),
            Fop::Symlink { parent: Gfid::INTENTS, gfid, .. } => {
                self.object(gfid, true).and_then(|()| self.intent(&Intent::recorded_by(fop).ok_or(DENIED)?))
            }
            Fop::Lookup { parent: Gfid::INTENTS, .. }
            | Fop::Unlink { parent: Gfid::INTENTS, .. }
            | Fop::Rename { parent: Gfid::INTENTS, new_parent: Gfid::INTENTS, .. } => {
                fop.names().try_for_each(|(_, name)| self.recorded_intent(parse_intent_name(name).ok_or(DENIED)?.0))
            }
            Fop::Point { parent, ref name, gfid, to, .. } => self.name(parent, name).and(self.object(gfid, true)).and(self.reference(to)),
            _ => {
                allow_if(!matches!(fop.creates(), Some((Gfid::FAR, _))) || self.covers(ProjectId::from_label(payload)))?;
                fop.names().try_for_each(|(parent, name)| self.name(parent, name))?;
                touches(fop).skip(fop.names().count()).try_for_each(|(gfid, _)| self.object(gfid, false))
            }
        }
    }

    /// `may_be_internal`: pointers and intents pass, which have no label.
    fn object(&mut self, gfid: Gfid, may_be_internal: bool) -> Admission {
        allow_if(!gfid.is_per_group() && gfid != Gfid::ROOT)?;
        let entry = optional(self.accounts.entry(self.cx, gfid)).map_err(ReplicaError::Errno)?;
        // A retired file counts as missing.
        if entry.is_none_or(|entry| {
            self.covers(entry.label)
                || (entry.label.is_snapshots() && self.cx.store.query(&find_retired(gfid)).is_ok())
                || (may_be_internal && entry.is_internal)
        }) {
            return Ok(());
        }
        // The mover may not have copied the label yet.
        Err(match self.cx.gate().passage(0, gfid.bucket()) {
            Passage::Open => DENIED,
            Passage::Closed => ReplicaError::Busy,
            Passage::Gone => ReplicaError::Errno(Errno::EREMCHG),
        })
    }

    /// An object that is only mentioned. If it is in another group, that group checks each use of it.
    fn reference(&mut self, gfid: Gfid) -> Admission {
        if self.cx.has_left(gfid) { Ok(()) } else { self.object(gfid, true) }
    }

    fn name(&mut self, parent: Gfid, name: &Bytes) -> Admission {
        if parent != Gfid::FAR {
            return self.object(parent, false);
        }
        self.object(parse_far_name(name).map(|(object, _)| object).or_else(|| parse_passing_name(name)).ok_or(DENIED)?, true)?;
        let holder = optional(self.cx.store.query(&Fop::Lookup { parent, name: name.clone() })).map_err(ReplicaError::Errno)?;
        holder.and_then(|holder| holder.object()).map_or(Ok(()), |holder| self.object(holder, true))
    }

    /// A file's name in `FAR` contains the gfid of its pointer, which only a lookup in the pointer's directory reveals.
    fn finds_file(&mut self, lookup: &Fop) -> bool {
        let is_link = lookup.names().all(|(_, name)| parse_far_name(name).is_some_and(|(object, _)| !is_chunk(object)));
        is_link && matches!(self.cx.store.query(lookup), Ok(Reply::Attr(attr)) if attr.kind != FileKind::Dir)
    }

    /// `EXDEV` tells the client that it has reached the top.
    fn parent_of(&self, dir: Gfid) -> Admission {
        let project = self.cx.projects.as_ref().and_then(|config| config.projects.get(ProjectId::of(dir)));
        if project.is_some_and(|project| !self.covers(project.parent)) { Err(ReplicaError::Errno(Errno::EXDEV)) } else { Ok(()) }
    }

    fn recorded_intent(&mut self, gfid: Gfid) -> Admission {
        self.object(gfid, true)?;
        match optional(self.cx.store.query(&Fop::ReadLink { gfid })).map_err(ReplicaError::Errno)? {
            Some(Reply::Data(text)) => self.intent(&Intent::parse(&text).ok_or(DENIED)?),
            _ => Ok(()),
        }
    }

    /// A server finishes an abandoned intent with its own rights. So what the intent is about must be here, where it can be checked.
    fn intent(&mut self, intent: &Intent) -> Admission {
        let bucket = match &intent.part {
            Part::Permit(dir) => self.object(*dir, false).map(|()| Some(dir.bucket())),
            Part::Create(link) => self.object(link.object, false).and(self.reference(link.parent)).map(|()| Some(link.object.bucket())),
            // The server removes a file's link only after its pointer is gone.
            Part::Remove(link) if link.kind != FileKind::Dir && !is_chunk(link.object) => {
                self.object(link.parent, false).map(|()| Some(link.parent.bucket()))
            }
            Part::Remove(link) => self.object(link.parent, false).and(self.reference(link.object)).map(|()| Some(link.parent.bucket())),
            Part::Rename { slot, .. } | Part::Lock(slot) => {
                slot.staged.into_iter().chain(slot.holder.map(|holder| holder.gfid)).try_for_each(|gfid| self.reference(gfid))?;
                self.name(slot.parent, &slot.name).map(|()| bucket_of_name(slot.parent, &slot.name))
            }
        };
        allow_if(bucket? == Some(intent.gfid.bucket()))
    }
}
