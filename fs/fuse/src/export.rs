//! File handles (open_by_handle_at(2), NFS). A handle holds a node id and a generation. For a node that it does not know, the kernel looks up
//! `.` in it, and `..` to connect a directory to the root.

use super::backend::Backend;
use super::nodes::Nodes;
use brickraft_vocabulary::caller::{Caller, ELSEWHERE};
use brickraft_vocabulary::fop::{Attr, Errno, Fop, Gfid, Reply};
use bytes::Bytes;
use fuser::INodeNo;

/// The object with this node id, which may come from an earlier mount.
pub(super) fn find(backend: &Backend, nodes: &Nodes, caller: &Caller, ino: INodeNo) -> Result<Attr, Errno> {
    let gfid = nodes.gfid(ino).or_else(|_| search(backend, caller, ino))?;
    backend.call_attr(caller, &Fop::GetAttr { gfid })
}

/// A node id is the first half of a gfid, so the object is the next one in its bucket's index.
fn search(backend: &Backend, caller: &Caller, ino: INodeNo) -> Result<Gfid, Errno> {
    let after = Gfid((u128::from(ino.0) << 64).to_be_bytes());
    let look = || match backend.call(caller, &Fop::Objects { first: after.bucket().0, last: after.bucket().0, after: Some(after) }) {
        Ok(Reply::Objects(next)) => Ok(next.first().map(|(gfid, ..)| *gfid).filter(|gfid| gfid.0[..8] == after.0[..8])),
        // A client gives up a stale handle for good, so a temporary failure must not look like one.
        Err(e) if e.is_trouble() || matches!(e, ELSEWHERE | Errno::EINTR | Errno::ENOTCONN) => Err(e),
        _ => Err(Errno::ESTALE),
    };
    if let Some(gfid) = look()? {
        return Ok(gfid);
    }
    // Another mount may have deferred the object's creation. A query for half of a gfid recalls the bucket from its writers.
    let _ = backend.call(caller, &Fop::GetAttr { gfid: after });
    look()?.ok_or(Errno::ESTALE)
}

/// The directory that holds a directory; for the root, the root.
pub(super) fn parent(backend: &Backend, nodes: &Nodes, caller: &Caller, ino: INodeNo, dir: Gfid) -> Result<Gfid, Errno> {
    if let Some(parent) = (dir == Gfid::ROOT).then_some(dir).or_else(|| nodes.parent(ino)) {
        return Ok(parent);
    }
    match backend.call(caller, &Fop::Lookup { parent: dir, name: Bytes::from_static(b"..") })? {
        Reply::Pointer { to, .. } => Ok(to),
        _ => Err(Errno::EIO),
    }
}
