//! Listings with attributes: a directory's group does not know those of what is at home elsewhere.
//!
//! An entry whose home does not answer, refuses a confined mount or has a damaged object is listed without attributes.
//! One whose object is gone is left out.

use super::Namespace;
use crate::distribute::pointers::At;
use crate::distribute::{seen, unexpected};
use crate::support::timeouts::OPTIONAL;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{DirEntry, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::steps::{STEPS_MAX, Step};
use brickraft_vocabulary::translator::Translator;
use std::collections::{BTreeMap, BTreeSet};

impl<V: Translator> Namespace<V> {
    pub(crate) fn list(&self, caller: &Caller, gfid: Gfid, (mut cookie, bytes): (u64, u32), plus: bool) -> Result<Reply, Errno> {
        loop {
            let fop = Fop::ReadDir { gfid, cookie, bytes, plus };
            let (mut entries, end) = match self.router.ask(caller, gfid, &fop)? {
                Reply::Entries { entries, end } => (entries, end),
                other => return Err(unexpected(&fop, &other)),
            };
            let Some(last) = entries.last().filter(|_| plus) else { return Ok(Reply::Entries { entries, end }) };
            cookie = last.cookie;
            let (mut missing, mut gone) = (BTreeMap::<usize, Vec<&mut DirEntry>>::new(), BTreeSet::new());
            for entry in entries.iter_mut().filter(|e| e.attr.is_none()) {
                missing.entry(self.router.home(entry.gfid)).or_default().push(entry);
            }
            for (home, mut of_group) in missing {
                match caller.within(OPTIONAL, || self.fill(caller, gfid, home, &mut of_group, &mut gone)) {
                    Ok(()) | Err(Errno::ENOTCONN) => {}
                    Err(e) => return Err(e),
                }
            }
            entries.retain(|entry| !gone.contains(&entry.cookie));
            entries.iter_mut().for_each(|entry| entry.attr = entry.attr.take().map(seen));
            // An empty page would end the listing.
            if end || !entries.is_empty() {
                return Ok(Reply::Entries { entries, end });
            }
        }
    }

    /// Asks a group for the attributes of what names in `dir` point to there, in few requests. `gone` collects cookies.
    fn fill(
        &self,
        caller: &Caller,
        dir: Gfid,
        home: usize,
        mut entries: &mut [&mut DirEntry],
        gone: &mut BTreeSet<u64>,
    ) -> Result<(), Errno> {
        while !entries.is_empty() {
            let steps: Vec<Step> = entries.iter().take(STEPS_MAX).map(|entry| Step::plain(question(dir, entry))).collect();
            let outcomes = self.router.group(home)?.compound_as(caller, &steps, &[]);
            let (answered, rest) = std::mem::take(&mut entries).split_at_mut(outcomes.len().clamp(1, steps.len()));
            for (entry, outcome) in answered.iter_mut().zip(outcomes) {
                entry.attr = match outcome {
                    Ok((Reply::Attr(attr), _)) => Some(attr),
                    // As a lookup, which mends the name, and finds what has moved.
                    Err(Errno::ENOENT | Errno::EREMCHG) => match self.look_for(caller, At { parent: dir, name: &entry.name }) {
                        Err(Errno::EIO) => continue,
                        found => found?.map(|named| named.attr),
                    },
                    Err(Errno::EACCES | Errno::EIO) => continue,
                    Ok((other, _)) => return Err(unexpected(&question(dir, entry), &other)),
                    Err(e) => return Err(e),
                };
                gone.extend(entry.attr.is_none().then_some(entry.cookie));
            }
            entries = rest;
        }
        Ok(())
    }
}

fn question(dir: Gfid, entry: &DirEntry) -> Fop {
    match entry.kind {
        FileKind::Dir => Fop::Lookup { parent: Gfid::FAR, name: far_name(entry.gfid, dir) },
        _ => Fop::GetAttr { gfid: entry.gfid },
    }
}
