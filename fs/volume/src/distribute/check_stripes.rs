//! The part of `volume check` that compares the layouts of striped files with the chunks that exist.

use super::Distribute;
use super::requests::if_any;
use crate::check::Findings;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::stripe::{BAD_LAYOUT, Extent, Head, StripeOp, WRONG_LAYOUT};
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeSet;

impl<V: Translator> Distribute<V> {
    /// The layouts among these objects, as the chunks that each names. A damaged one is left for the second look.
    pub(super) fn layouts_among(&self, caller: &Caller, objects: &[(Gfid, FileKind, bool)]) -> Result<Vec<(Gfid, Vec<Gfid>)>, Errno> {
        let files: Vec<Gfid> = objects.iter().filter(|(_, kind, _)| *kind == FileKind::File).map(|(gfid, ..)| *gfid).collect();
        let heads = self.send_each(caller, files.iter().map(|&gfid| (gfid, (StripeOp::Get.on(gfid), UNCACHED))).collect());
        let mut striped = Vec::new();
        for (file, head) in files.into_iter().zip(heads) {
            match head {
                Ok(Reply::Head(head)) if !head.layout.extents.is_empty() => striped.push((file, head.layout.chunks().collect())),
                Err(BAD_LAYOUT) => striped.push((file, Vec::new())),
                other => drop(if_any(other)?),
            }
        }
        Ok(striped)
    }

    /// Finds the missing chunks of a file, of which the scan has seen those in `seen`. A repair frees what a truncation has left.
    pub(super) fn check_head(&self, file: Gfid, seen: &BTreeSet<Gfid>, repair: bool, findings: &mut Findings) -> Result<(), Errno> {
        let caller = &Caller::process();
        let current = || if_any(self.head(caller, file)).map(|head| head.filter(|head| !head.is_deleted));
        let head = match current() {
            Err(BAD_LAYOUT) => {
                findings.missing_chunks += 1;
                findings.example(format!("the layout of {file} is damaged"));
                return Ok(());
            }
            head => head?,
        };
        let Some(head) = head else { return Ok(()) };
        for chunk in head.layout.chunks().filter(|chunk| !seen.contains(chunk)) {
            if !self.exists(caller, chunk)? && current()?.is_some_and(|now| now.layout.chunks().any(|other| other == chunk)) {
                findings.missing_chunks += 1;
                findings.example(format!("{file} lacks its chunk {chunk} in group {}", self.home(chunk)));
            }
        }
        match (repair && head.layout.extents.iter().any(|extent| extent.has_garbage)).then(|| self.reclaim(caller, file)) {
            Some(Err(e)) if e != WRONG_LAYOUT => Err(e),
            _ => Ok(()),
        }
    }

    /// Looks again at a chunk that the scan found in no layout. An empty one is what a mount leaves that dies while it adds an extent.
    pub(super) fn check_chunk(&self, (chunk, file): (Gfid, Gfid), repair: bool, findings: &mut Findings) -> Result<(), Errno> {
        let (caller, name) = (&Caller::process(), far_name(chunk, file));
        let names_it = |head: &Head| head.layout.extents.iter().flat_map(Extent::chunks).any(|other| other == chunk);
        match if_any(self.durable_head(caller, file)) {
            Err(BAD_LAYOUT) => return Ok(()),
            Ok(Some(head)) if names_it(&head) => return Ok(()),
            Ok(Some(head)) if repair => {
                // A mount may be about to add it. That fails once the layout has a new version.
                self.send(caller, file, (StripeOp::SetHoles { id: 0, holes: 0 }.on(file), UNCACHED))?;
                let now = self.durable_head(caller, file)?;
                if names_it(&now) || now.layout.version == head.layout.version {
                    return Ok(());
                }
            }
            other => drop(other?),
        }
        match if_any(self.send(caller, chunk, (Fop::Lookup { parent: Gfid::FAR, name: name.clone() }, UNCACHED)))? {
            Some(Reply::Attr(attr)) if attr.size > 0 && !self.has_pointer(caller, &name, FileKind::File)? => {
                // It may have been added and written since the first look.
                if !if_any(self.head(caller, file))?.is_some_and(|head| names_it(&head)) {
                    findings.orphans += 1;
                    findings.example(format!("the chunk {chunk} is not in the layout of {file}"));
                    findings.repaired += u64::from(repair && self.adopt(caller, chunk, FileKind::File, &name)?);
                }
                Ok(())
            }
            Some(Reply::Attr(attr)) if attr.size == 0 && repair => self.remove_chunk(caller, file, chunk),
            _ => Ok(()),
        }
    }
}
