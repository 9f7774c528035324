//! The part of `volume check` that compares the layouts of striped files with the chunks that exist.

use super::Checker;
use crate::distribute::DIRECT;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::stripe::{BAD_LAYOUT, Extent, Head, Measured, StripeOp, WRONG_LAYOUT};
use brickraft_vocabulary::translator::Translator;

impl<V: Translator> Checker<'_, V> {
    /// Finds the missing and the short chunks of a file. A repair frees what a truncation has left.
    pub(super) fn check_head(&mut self, file: Gfid) -> Result<(), Errno> {
        let caller = &Caller::process();
        let current = || if_any(self.chunks.head(caller, file)).map(|head| head.filter(|head| !head.is_deleted));
        let head = match current() {
            Err(BAD_LAYOUT) => {
                self.findings.missing_chunks += 1;
                self.findings.example(format!("the layout of {file} is damaged"));
                return Ok(());
            }
            head => head?,
        };
        let Some(head) = head else { return Ok(()) };
        for chunk in head.layout.chunks() {
            if !self.router.exists(caller, chunk)? && current()?.is_some_and(|now| now.layout.chunks().any(|other| other == chunk)) {
                self.findings.missing_chunks += 1;
                self.findings.example(format!("{file} lacks its chunk {chunk} in group {}", self.router.home(chunk)));
            }
        }
        match self.check_sizes(caller, file) {
            // It was removed or truncated meanwhile.
            Ok(()) | Err(Errno::ENOENT | WRONG_LAYOUT) => {}
            Err(BAD_LAYOUT) => return Ok(()),
            Err(e) => return Err(e),
        }
        match (self.repair && head.layout.extents.iter().any(|extent| extent.has_garbage)).then(|| self.chunks.reclaim(caller, file)) {
            Some(Err(e)) if e != WRONG_LAYOUT => Err(e),
            _ => Ok(()),
        }
    }

    /// Has the bricks repair short copies, and reports what stays short. A repair records the sizes of a whole file, which an earlier
    /// release or a crashed mount has not done. Fails with [`BAD_LAYOUT`] after it has reported a short head.
    fn check_sizes(&mut self, caller: &Caller, file: Gfid) -> Result<(), Errno> {
        self.chunks.repaired_size(caller, file)?;
        let (head, mut measured, mut short) = (self.chunks.fresh_head(caller, file)?, Measured::new(), Vec::new());
        if head.attr.size < head.sizes.head_size() {
            self.findings.missing_chunks += 1;
            self.findings.example(format!("the head of {file} has {} of {} bytes", head.attr.size, head.sizes.head_size()));
            return Err(BAD_LAYOUT);
        }
        for column in head.layout.columns() {
            let (chunk, required) = (column.gfid(), head.sizes.required(column));
            let Some(size) = if_any(self.chunks.repaired_size(caller, chunk))? else { continue };
            measured.insert(chunk, size);
            if size < required {
                let (offset, group) = (column.file_offset(size), self.router.home(chunk));
                short.push(format!(
                    "{file} has lost data from offset {offset} on: its chunk {chunk} in group {group} has {size} of {required} bytes"
                ));
            }
        }
        if !short.is_empty() {
            self.chunks.check_unchanged(caller, &head)?;
            if head.intact_size(&measured).is_none() {
                self.findings.missing_chunks += short.len() as u64;
                short.into_iter().for_each(|text| self.findings.example(text));
            }
        } else if self.repair && head.checkpoint(measured).is_some() {
            let synced =
                head.layout.chunks().map(|chunk| Ok((chunk, self.chunks.sync_chunk(caller, chunk, 0)?))).collect::<Result<_, Errno>>()?;
            head.checkpoint(synced).map(|op| self.chunks.send_size_op(caller, file, &op, DIRECT)).transpose()?;
        }
        Ok(())
    }

    /// Looks again at a chunk that the scan found in no layout. An empty one is what a mount leaves that dies while it adds an extent.
    pub(super) fn check_chunk(&mut self, (chunk, file): (Gfid, Gfid)) -> Result<(), Errno> {
        let (caller, name) = (&Caller::process(), far_name(chunk, file));
        let names_it = |head: &Head| head.layout.extents.iter().flat_map(Extent::chunks).any(|other| other == chunk);
        match if_any(self.chunks.durable_head(caller, file)) {
            Err(BAD_LAYOUT) => return Ok(()),
            Ok(Some(head)) if names_it(&head) => return Ok(()),
            Ok(Some(head)) if self.repair => {
                // A mount may be about to add it. That fails once the layout has a new version.
                self.router.send(caller, file, (StripeOp::SetHoles { id: 0, holes: 0 }.on(file), UNCACHED))?;
                let now = self.chunks.durable_head(caller, file)?;
                if names_it(&now) || now.layout.version == head.layout.version {
                    return Ok(());
                }
            }
            other => drop(other?),
        }
        match if_any(self.router.send(caller, chunk, (Fop::Lookup { parent: Gfid::FAR, name: name.clone() }, UNCACHED)))? {
            Some(Reply::Attr(attr)) if attr.size > 0 && !self.pointers.has_pointer(caller, &name, FileKind::File)? => {
                // It may have been added and written since the first look.
                if !if_any(self.chunks.head(caller, file))?.is_some_and(|head| names_it(&head)) {
                    self.findings.orphans += 1;
                    self.findings.example(format!("the chunk {chunk} is not in the layout of {file}"));
                    self.findings.repaired += u64::from(self.repair && self.namespace.adopt(caller, chunk, FileKind::File, &name)?);
                }
                Ok(())
            }
            Some(Reply::Attr(attr)) if attr.size == 0 && self.repair => self.chunks.remove_chunk(caller, file, chunk),
            _ => Ok(()),
        }
    }
}
