//! Compares the snapshots of two volumes that should be equal, gfids included.
//!
//! It walks both trees and reads all data. It never asks what has changed, and shares no logic with the applier, so it finds their errors.
//! It holds the names of the directories on its path in memory.

use crate::jobs::apply::Source;
use brickraft_vocabulary::acl::is_local_xattr;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, SEEK_DATA};
use brickraft_vocabulary::snapshot::query::{Answer, Answered, Query, Target};
use brickraft_vocabulary::snapshot::{Cut, Object};
use brickraft_vocabulary::stripe::{Layout, XATTR_LAYOUT};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The comparison ends after so many.
pub const DIFFERENCES_MAX: usize = 20;
/// Objects that are compared at once.
const BATCH_MAX: usize = 128;
/// Reads of one file at once.
const READS_MAX: u64 = 64;
const READ_BYTES: u64 = PAYLOAD_BYTES_MAX as u64;
/// It describes space beyond the end of a file, which is not replicated.
const XATTR_RESERVED: &[u8] = b"trusted.brickraft-reserved";

/// Answers each read with a hash of its data.
pub struct Hashed<'a>(pub &'a dyn Source);

impl Source for Hashed<'_> {
    fn ask(&self, queries: &[Query]) -> Result<Vec<Answered>, Errno> {
        let hash = |data: Bytes| if data.is_empty() { data } else { xxhash_rust::xxh3::xxh3_128(&data).to_le_bytes().to_vec().into() };
        let mut answers = Vec::new();
        // A large read goes alone, so that little data is in memory.
        for some in queries.chunk_by(|query, _| !matches!(query, Query::At(_, Fop::Read { len, .. }) if u64::from(*len) == READ_BYTES)) {
            answers.extend(self.0.ask(some)?.into_iter().map(|answer| answer.map(|(answer, data)| (answer, hash(data)))));
        }
        Ok(answers)
    }
}

/// What [`compare`] has found.
#[derive(Debug, Default)]
pub struct Comparison {
    /// Those that both sides have.
    pub objects: u64,
    /// Each begins with a path.
    pub differences: Vec<String>,
}

/// An object and its path.
type Item = (Gfid, String);

struct Walk<'a> {
    sides: [(&'a dyn Source, Cut); 2],
    pending: Vec<Item>,
    found: Comparison,
}

/// Compares a source with its target. An object that cannot be read counts as a difference.
///
/// # Errors
/// A side cannot be reached.
pub fn compare(sides: [(&dyn Source, Cut); 2]) -> Result<Comparison, Errno> {
    let mut walk = Walk { sides, pending: vec![(Gfid::ROOT, "/".into())], found: Comparison::default() };
    while !walk.pending.is_empty() && walk.found.differences.len() < DIFFERENCES_MAX {
        let batch = walk.pending.split_off(walk.pending.len().saturating_sub(BATCH_MAX));
        walk.objects(&batch)?;
    }
    Ok(walk.found)
}

/// What must be equal. Link counts, space and ctimes depend on the volume.
fn essentials(Object { attr, label, target, xattrs, .. }: &Object) -> impl PartialEq {
    let Attr { kind, mode, uid, gid, size, mtime, rdev, .. } = *attr;
    let xattrs = BTreeSet::from_iter(xattrs.iter().filter(|(name, _)| name != XATTR_RESERVED && !is_local_xattr(name)));
    (kind, mode, uid, gid, (kind == FileKind::File).then_some(size), mtime, rdev, label.project, target, xattrs)
}

impl Walk<'_> {
    fn report(&mut self, path: &str, what: &str) {
        if self.found.differences.len() < DIFFERENCES_MAX {
            self.found.differences.push(format!("{path}: {what}"));
        }
    }

    fn ask_both<T>(&self, items: &[T], query: impl Fn(Cut, &T) -> Query) -> Result<Vec<[Answered; 2]>, Errno> {
        let [ours, theirs] = self.sides.map(|(side, cut)| side.ask(&Vec::from_iter(items.iter().map(|item| query(cut, item)))));
        Ok(ours?.into_iter().zip(theirs?).map(Into::into).collect())
    }

    fn objects(&mut self, batch: &[Item]) -> Result<(), Errno> {
        let (mut dirs, mut files) = (Vec::new(), Vec::new());
        for (item @ (_, path), answers) in batch.iter().zip(self.ask_both(batch, |cut, (gfid, _)| Query::Describe(cut, *gfid))?) {
            let [Ok((Answer::Object(source), _)), Ok((Answer::Object(target), _))] = &answers else {
                self.report(path, &mismatch(&answers, "attributes"));
                continue;
            };
            self.found.objects += 1;
            if essentials(source) != essentials(target) {
                self.report(path, &mismatch(&answers, "attributes"));
            }
            if let Some(Ok((layout, _))) = source.xattr(XATTR_LAYOUT).map(|value| Layout::decode(value, source.attr.size)) {
                self.pending.extend(layout.chunks().map(|chunk| (chunk, format!("{path} (chunk {chunk})"))));
            }
            match source.attr.kind {
                FileKind::Dir => dirs.push(item),
                FileKind::File if source.attr.size > READ_BYTES => self.large_file(item, source.attr.size)?,
                FileKind::File if source.attr.size > 0 => files.push((item, 0, source.attr.size)),
                _ => {}
            }
        }
        self.data(&files)?;
        self.names(&dirs)
    }

    /// Compares ranges, given by offset and length. Returns whether all are equal.
    fn data(&mut self, ranges: &[(&Item, u64, u64)]) -> Result<bool, Errno> {
        let read = |cut, &(&(gfid, _), offset, len): &(&Item, u64, u64)| Query::At(cut, Fop::Read { gfid, offset, len: len as u32 });
        let mut differing = BTreeMap::new();
        for (((_, path), ..), answers) in ranges.iter().zip(self.ask_both(ranges, read)?) {
            if !matches!(&answers, [Ok((_, source)), Ok((_, target))] if source == target) {
                differing.insert(path, mismatch(&answers, "contents"));
            }
        }
        differing.iter().for_each(|(path, what)| self.report(path, what));
        Ok(differing.is_empty())
    }

    /// Skips only what is a hole on both sides.
    fn large_file(&mut self, item: &Item, size: u64) -> Result<(), Errno> {
        let mut offset = 0;
        while offset < size {
            let seeks = self.ask_both(&[item.0], |cut, &gfid| Query::At(cut, Fop::Lseek { gfid, offset, whence: SEEK_DATA }))?;
            let data_at = |answer| match answer {
                Ok((Answer::Reply(Reply::Offset(data)), _)) => offset.max(data),
                Err(Errno::ENXIO) => size,
                _ => offset,
            };
            let start = seeks.into_iter().flatten().map(data_at).min().unwrap_or(offset);
            offset = start.saturating_add(READS_MAX * READ_BYTES).min(size);
            if !self.data(&Vec::from_iter((start..offset).step_by(PAYLOAD_BYTES_MAX).map(|at| (item, at, READ_BYTES.min(size - at)))))? {
                break;
            }
        }
        Ok(())
    }

    fn names(&mut self, dirs: &[&Item]) -> Result<(), Errno> {
        let mut all = BTreeMap::<(usize, Bytes), [Option<Target>; 2]>::new();
        for (number, (side, cut)) in self.sides.into_iter().enumerate() {
            let mut open = Vec::from_iter((0..dirs.len()).map(|index| (index, None)));
            while !open.is_empty() {
                let pages =
                    side.ask(&Vec::from_iter(open.iter().map(|&(index, cursor)| Query::List { cut, dir: dirs[index].0, cursor })))?;
                for ((index, _), page) in std::mem::take(&mut open).into_iter().zip(pages) {
                    let Ok((Answer::Entries(entries, next), _)) = page else {
                        self.report(&dirs[index].1, "cannot be listed");
                        continue;
                    };
                    entries.into_iter().for_each(|(name, target, _)| all.entry((index, name)).or_default()[number] = Some(target));
                    open.extend(next.map(|next| (index, Some(next))));
                }
            }
        }
        for ((index, name), targets) in all {
            let path = format!("{}/{}", dirs[index].1.trim_end_matches('/'), String::from_utf8_lossy(&name));
            match targets {
                [Some(source), Some(target)] if source == target => self.pending.push((source.0, path)),
                [_, None] => self.report(&path, "missing at the target"),
                [None, _] => self.report(&path, "only at the target"),
                _ => self.report(&path, "another file at the target"),
            }
        }
        Ok(())
    }
}

fn mismatch(answers: &[Answered; 2], what: &str) -> String {
    match answers {
        [Err(e), _] => format!("the {what} cannot be read at the source ({e})"),
        [_, Err(e)] => format!("the {what} cannot be read at the target ({e})"),
        _ => format!("the {what} differ"),
    }
}
