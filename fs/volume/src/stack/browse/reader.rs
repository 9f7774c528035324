//! Typed queries about one snapshot. They use the objects' own gfids.

use crate::stack::Groups;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::query::{Answer, Answered, Query};
use brickraft_vocabulary::steps::Outcome;
use bytes::Bytes;
use std::sync::Arc;

/// One caller's access to the volume at a cut.
#[derive(Clone)]
pub(super) struct Reader {
    pub groups: Arc<Groups>,
    /// A copy, because the validity of the answers does not depend on leases.
    pub caller: Caller,
    pub cut: Cut,
}

impl Reader {
    pub fn query(&self, query: Query) -> Answered {
        self.groups.router.query_snapshots(&self.caller, &[query])?.pop().unwrap_or(Err(Errno::EIO))
    }

    pub fn call(&self, fop: Fop) -> Outcome {
        let (Answer::Reply(reply), data) = self.query(Query::At(self.cut, fop))? else { return Err(Errno::EIO) };
        Ok((reply, data))
    }

    pub fn attr(&self, gfid: Gfid) -> Result<Attr, Errno> {
        attr_of(self.query(Query::At(self.cut, Fop::GetAttr { gfid })))
    }

    /// The same for many objects in few requests.
    pub fn attrs(&self, gfids: impl Iterator<Item = Gfid>) -> Result<Vec<Result<Attr, Errno>>, Errno> {
        let queries: Vec<_> = gfids.map(|gfid| Query::At(self.cut, Fop::GetAttr { gfid })).collect();
        Ok(self.groups.router.query_snapshots(&self.caller, &queries)?.into_iter().map(attr_of).collect())
    }

    /// Follows a pointer.
    pub fn lookup(&self, parent: Gfid, name: &[u8]) -> Result<Attr, Errno> {
        match self.call(Fop::Lookup { parent, name: Bytes::copy_from_slice(name) })?.0 {
            Reply::Attr(attr) => Ok(attr),
            Reply::Pointer { to, .. } => self.attr(to),
            _ => Err(Errno::EIO),
        }
    }

    /// See [`Answer::Snapshots`].
    pub fn snapshots(&self, dir: Gfid) -> Result<Vec<(Cut, String, i64)>, Errno> {
        let (Answer::Snapshots(all), _) = self.query(Query::Snapshots(dir))? else { return Err(Errno::EIO) };
        Ok(all)
    }

    /// The snapshot with this name, if it has the directory.
    pub fn find_snapshot(&self, dir: Gfid, name: &[u8]) -> Result<Option<Cut>, Errno> {
        Ok(self.snapshots(dir)?.into_iter().rfind(|(_, other, _)| other.as_bytes() == name).map(|(cut, ..)| cut))
    }

    /// Completes the first `half` of the gfid of an object that has changed or gone since the cut.
    pub fn find_changed(&self, half: Gfid) -> Result<Option<Gfid>, Errno> {
        let mut cursor = None;
        loop {
            let query = Query::ChangedObjects { cuts: self.cut..Cut::LIVE, bucket: half.bucket(), cursor };
            let (Answer::Objects(page, next), _) = self.query(query)? else { return Err(Errno::EIO) };
            match page.into_iter().find(|gfid| gfid.0[..8] == half.0[..8]) {
                None if next.is_some() => cursor = next,
                found => return Ok(found),
            }
        }
    }
}

fn attr_of(answered: Answered) -> Result<Attr, Errno> {
    let (Answer::Reply(Reply::Attr(attr)), _) = answered? else { return Err(Errno::EIO) };
    Ok(attr)
}
