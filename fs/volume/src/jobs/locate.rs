//! Finds the paths of files that are known only by their gfids, or by those of their chunks. No index leads there, so it walks the volume.

use crate::distribute::Distribute;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{DirEntry, Errno, FileKind, Gfid, Reply, if_any};
use brickraft_vocabulary::stripe::{HEAD_BYTES_MIN, is_chunk};
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeMap;

const PAGE_BYTES: u32 = 32 << 10;
/// Deeper directories are not searched.
const DEPTH_MAX: usize = 1024;

/// A directory on the way down from the root.
struct Level {
    dir: Gfid,
    path: String,
    /// Where its listing goes on; `None` at the end.
    cookie: Option<u64>,
    page: Vec<DirEntry>,
}

/// See [`crate::jobs::maintenance::Maintenance::locate`].
pub(crate) fn locate<V: Translator>(
    groups: &Distribute<V>,
    wanted: &[Gfid],
    go_on: &dyn Fn() -> bool,
) -> Result<BTreeMap<Gfid, String>, Errno> {
    let (caller, wants_chunks) = (&Caller::process(), wanted.iter().copied().any(is_chunk));
    let level = |dir, path| Level { dir, path, cookie: Some(0), page: Vec::new() };
    let (mut found, mut stack) = (BTreeMap::new(), vec![level(Gfid::ROOT, String::new())]);
    while let Some(top) = stack.last_mut().filter(|_| found.len() < wanted.len()) {
        let Some(entry) = top.page.pop() else {
            go_on().then_some(()).ok_or(Errno::EINTR)?;
            let list = |cookie| if_any(groups.namespace.list(caller, top.dir, (cookie, PAGE_BYTES), wants_chunks));
            match top.cookie.map_or(Ok(None), list)? {
                Some(Reply::Entries { entries, end }) => {
                    (top.cookie, top.page) = (entries.last().filter(|_| !end).map(|e| e.cookie), entries)
                }
                _ => drop(stack.pop()),
            }
            continue;
        };
        let path = format!("{}/{}", top.path, String::from_utf8_lossy(&entry.name).escape_debug());
        let is_large = entry.attr.is_some_and(|attr| attr.kind == FileKind::File && attr.size > HEAD_BYTES_MIN);
        let head = is_large.then(|| groups.chunks.head(caller, entry.gfid).ok()).flatten();
        let parts = head.iter().flat_map(|head| head.layout.chunks()).chain([entry.gfid]);
        found.extend(parts.filter(|part| wanted.contains(part)).map(|part| (part, path.clone())));
        if entry.kind == FileKind::Dir && stack.len() < DEPTH_MAX {
            stack.push(level(entry.gfid, path));
        }
    }
    Ok(found)
}
