//! Listings with attributes: a directory's group does not know those of what is at home elsewhere.

use super::look::At;
use super::{Distribute, seen, unexpected};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{DirEntry, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::steps::{STEPS_MAX, Step};
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeMap;

impl<V: Translator> Distribute<V> {
    pub(super) fn list(&self, caller: &Caller, dir: Gfid, fop: &Fop, plus: bool) -> Result<Reply, Errno> {
        let (mut entries, end) = match self.ask(caller, dir, fop)? {
            Reply::Entries { entries, end } => (entries, end),
            other => return Err(unexpected(fop, &other)),
        };
        if plus {
            let mut missing: BTreeMap<usize, Vec<&mut DirEntry>> = BTreeMap::new();
            for entry in entries.iter_mut().filter(|e| e.attr.is_none()) {
                missing.entry(self.home(entry.gfid)).or_default().push(entry);
            }
            for (home, mut of_group) in missing {
                self.fill(caller, dir, home, &mut of_group)?;
            }
            for entry in &mut entries {
                entry.attr = entry.attr.take().map(seen);
            }
        }
        Ok(Reply::Entries { entries, end })
    }

    /// Asks a group for the attributes of what names in `dir` point to there, in few requests.
    fn fill(&self, caller: &Caller, dir: Gfid, home: usize, mut entries: &mut [&mut DirEntry]) -> Result<(), Errno> {
        while !entries.is_empty() {
            let steps: Vec<Step> = entries.iter().take(STEPS_MAX).map(|entry| Step::plain(question(dir, entry))).collect();
            let outcomes = self.group(home)?.compound_as(caller, &steps, &[]);
            let (answered, rest) = std::mem::take(&mut entries).split_at_mut(outcomes.len().clamp(1, steps.len()));
            for (entry, outcome) in answered.iter_mut().zip(outcomes) {
                entry.attr = match outcome {
                    Ok((Reply::Attr(attr), _)) => Some(attr),
                    // As a lookup, which mends the name, and finds what has moved. What is gone stays without attributes: nothing is
                    // shown of it.
                    Err(Errno::ENOENT | Errno::EREMCHG) => {
                        self.look_for(caller, At { parent: dir, name: &entry.name })?.map(|named| named.attr)
                    }
                    Ok((other, _)) => return Err(unexpected(&question(dir, entry), &other)),
                    Err(e) => return Err(e),
                };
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
