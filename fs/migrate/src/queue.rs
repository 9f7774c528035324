//! Sends the changes for the staged bricks in batches, and counts what they cost. A survey only counts.

use crate::migration::Migration;
use crate::parallel::{beside, in_parallel};
use crate::protocol::{Data, MESSAGE_BYTES, Op, Query, Request, Transfer};
use crate::shards::Content;
use anyhow::Result;
use bytes::Bytes;
use std::collections::BTreeMap;

/// A copy from this size on is synced at once, and outlasts an interruption.
const KEPT_BYTES_MIN: u64 = if cfg!(test) { 4096 } else { 16 << 20 };
/// Estimates of the disk space for a new object, and for a new name.
const OBJECT_BYTES: u64 = 4096;
const NAME_BYTES: u64 = 128;
/// Of one request.
const TRANSFERS_MAX: usize = 256;

/// Is told of each number of bytes that were copied.
type Copied<'a> = &'a (dyn Fn(u64) + Sync);

/// What waits for one brick, in the order in which it is sent.
#[derive(Default)]
struct Batch {
    new_files: Vec<(Bytes, Op)>,
    /// Into those, by the brick that has the data.
    transfers: BTreeMap<usize, Vec<Transfer>>,
    /// The data of those that stay within the brick.
    local_bytes: u64,
    ops: Vec<(Bytes, Op)>,
    bytes: usize,
}

pub(crate) struct Queue<'a> {
    /// `None` in a survey.
    migration: Option<(&'a Migration<'a>, Copied<'a>)>,
    batches: BTreeMap<usize, Batch>,
    is_full: bool,
    pub copied_bytes: u64,
    /// What each brick needs.
    pub space: BTreeMap<usize, u64>,
    pub inodes: BTreeMap<usize, u64>,
}

impl<'a> Queue<'a> {
    pub(crate) const fn is_dry_run(&self) -> bool {
        self.migration.is_none()
    }

    pub(crate) const fn new(migration: Option<(&'a Migration<'a>, Copied<'a>)>) -> Self {
        Self { migration, batches: BTreeMap::new(), is_full: false, copied_bytes: 0, space: BTreeMap::new(), inodes: BTreeMap::new() }
    }

    /// Counts a change that takes `bytes` in a message, and `space` on the disk.
    fn batch(&mut self, brick: usize, bytes: usize, space: u64) -> &mut Batch {
        *self.space.entry(brick).or_default() += space;
        let batch = self.batches.entry(brick).or_default();
        batch.bytes += bytes;
        self.is_full |= batch.bytes >= MESSAGE_BYTES;
        batch
    }

    pub(crate) fn push(&mut self, brick: usize, path: &Bytes, op: Op) {
        *self.inodes.entry(brick).or_default() += u64::from(matches!(op, Op::Create(..)));
        let (bytes, space) = match &op {
            Op::Create(attributes, _) => (attributes.weight(), OBJECT_BYTES),
            Op::SetAttributes(attributes) => (attributes.weight(), 0),
            Op::LinkFrom(from) => (from.len(), NAME_BYTES),
            _ => (0, 0),
        };
        self.batch(brick, path.len() + bytes, space).ops.push((path.clone(), op));
    }

    /// Creates `path` with the data of `content`. A large copy also gets the name `kept`, where the next attempt finds it.
    pub(crate) fn copy(&mut self, brick: usize, path: &Bytes, content: &Content, kept: Bytes) -> Result<()> {
        let bytes: u64 = content.pieces().map(|(_, _, holders)| holders[0].node.disk_bytes).sum();
        self.copied_bytes += bytes;
        if let Some((migration, _)) = self.migration.filter(|_| bytes >= KEPT_BYTES_MIN)
            && !migration.find(vec![(0, brick, Query::Path(kept.clone()))])?.is_empty()
        {
            self.push(brick, path, Op::LinkFrom(kept));
            return Ok(());
        }
        *self.inodes.entry(brick).or_default() += 1;
        let attributes = content.head.attributes.clone();
        let batch = self.batch(brick, attributes.weight() + content.head.holders[0].node.path.len(), OBJECT_BYTES + bytes);
        batch.new_files.push((path.clone(), Op::Create(attributes, content.size)));
        for (shift, end, holders) in content.pieces() {
            let holder = holders.iter().find(|holder| holder.brick == brick).unwrap_or(&holders[brick % holders.len()]);
            batch.local_bytes += if holder.brick == brick { holder.node.disk_bytes } else { 0 };
            batch.transfers.entry(holder.brick).or_default().push(Transfer {
                from: holder.node.path.clone(),
                to: path.clone(),
                start: 0,
                end,
                shift,
            });
        }
        if bytes >= KEPT_BYTES_MIN {
            batch.ops.extend([(path.clone(), Op::Sync), (kept, Op::LinkFrom(path.clone()))]);
            self.is_full = true;
        }
        Ok(())
    }

    pub(crate) fn flush_if_full(&mut self) -> Result<()> {
        if self.is_full { self.flush() } else { Ok(()) }
    }

    pub(crate) fn flush(&mut self) -> Result<()> {
        let batches = std::mem::take(&mut self.batches);
        self.is_full = false;
        let Some((migration, copied)) = self.migration else { return Ok(()) };
        in_parallel(batches, |(brick, batch)| batch.send(migration, brick, copied)).map(drop)
    }
}

impl Batch {
    fn send(self, migration: &Migration<'_>, brick: usize, copied: Copied<'_>) -> Result<()> {
        let apply = |ops: Vec<_>| if ops.is_empty() { Ok(()) } else { migration.call(brick, &Request::Apply(ops)) };
        apply(self.new_files)?;
        for (source, mut rest) in
            self.transfers.iter().flat_map(|(source, all)| all.chunks(TRANSFERS_MAX).map(|some| (*source, some.to_vec())))
        {
            if source == brick {
                migration.call::<()>(brick, &Request::Copy(rest))?;
                continue;
            }
            // One message is written while the next is read.
            let mut writes = Vec::new();
            while !rest.is_empty() || !writes.is_empty() {
                let bytes = writes.iter().map(|(_, op)| if let Op::Write(_, data) = op { data.len() as u64 } else { 0 }).sum();
                let read =
                    || if rest.is_empty() { Ok(Data { writes: Vec::new(), rest }) } else { migration.call(source, &Request::Read(rest)) };
                Data { writes, rest } = beside(|| apply(writes), read)?;
                copied(bytes);
            }
        }
        copied(self.local_bytes);
        apply(self.ops)
    }
}
