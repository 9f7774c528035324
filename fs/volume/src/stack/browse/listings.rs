//! Listings of directories in snapshots.
//!
//! A primary's list has no fixed order, and may repeat names. So all names are fetched and sorted first. A cookie is then a position
//! that holds in every mount, and after any failover or move.

use super::lock;
use super::reader::Reader;
use crate::support::timeouts::OPTIONAL;
use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::fop::{Attr, DirEntry, Errno, Fop, Gfid, NAME_BYTES_MAX};
use brickraft_vocabulary::listing::Page;
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::query::{Answer, Query, Target};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Listings of several pages that are kept.
const LISTINGS_MAX: usize = 64;
/// Names of one listing that keep their attributes. Those of the others are fetched again with their page.
const ATTRS_MAX: usize = 4096;

type Names = Arc<Vec<(Bytes, (Target, Option<Box<Attr>>))>>;

/// Each listing, and whether its last page was the latest to be read. The next large directory then replaces it.
pub(super) struct Listings(Mutex<Lru<(Cut, Gfid), (Names, bool)>>);

impl Listings {
    pub fn new() -> Self {
        Self(Mutex::new(Lru::new(LISTINGS_MAX)))
    }

    /// See [`Fop::ReadDir`].
    pub fn page(&self, reader: &Reader, dir: Gfid, cookie: u64, bytes: u32, plus: bool) -> Result<Page, Errno> {
        let kept = lock(&self.0).get((reader.cut, dir));
        let names = match kept {
            // The primary checks that the snapshot still exists, and that this user may read the directory.
            Some((names, _)) => reader.call(Fop::Open { gfid: dir, flags: 0 }).map(|_| names)?,
            None => fetch(reader, dir)?,
        };
        let rest = usize::try_from(cookie).ok().and_then(|start| names.get(start..)).unwrap_or_default();
        let mut entries = Vec::new();
        for (name, ((gfid, kind), attr)) in rest.iter().take(1 + bytes as usize / NAME_BYTES_MAX) {
            let (cookie, attr) = (cookie + 1 + entries.len() as u64, attr.as_deref().filter(|_| plus).cloned());
            entries.push(DirEntry { cookie, name: name.clone(), gfid: *gfid, kind: *kind, attr });
        }
        let end = entries.len() == rest.len();
        if entries.len() < names.len() {
            let mut kept = lock(&self.0);
            if kept.peek((reader.cut, dir)).is_none() {
                kept.take_unless(|(_, has_ended), _| !has_ended);
            }
            kept.put((reader.cut, dir), (names, end));
        }
        // While another group is down, names are listed without attributes.
        let lacking: Vec<_> = entries.iter_mut().filter(|entry| plus && entry.attr.is_none()).collect();
        let attrs = reader.caller.within(OPTIONAL, || reader.attrs(lacking.iter().map(|entry| entry.gfid))).unwrap_or_default();
        lacking.into_iter().zip(attrs).for_each(|(entry, attr)| entry.attr = attr.ok());
        Ok((entries, end))
    }
}

fn fetch(reader: &Reader, dir: Gfid) -> Result<Names, Errno> {
    let (mut names, mut cursor) = (BTreeMap::new(), None);
    loop {
        let (Answer::Entries(page, next), _) = reader.query(Query::List { cut: reader.cut, dir, cursor })? else { return Err(Errno::EIO) };
        for (name, target, attr) in page {
            names.insert(name, (target, attr.filter(|_| names.len() < ATTRS_MAX).map(Box::new)));
        }
        match next {
            None => return Ok(Arc::new(names.into_iter().collect())),
            Some(_) if reader.caller.is_killed() => return Err(Errno::EINTR),
            Some(_) => cursor = next,
        }
    }
}
