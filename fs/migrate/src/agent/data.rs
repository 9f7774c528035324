//! Copies file data, within a brick or through messages.

use super::tree::Tree;
use crate::format::show;
use crate::protocol::{Data, MESSAGE_BYTES, Op, Transfer};
use anyhow::{Context, Result, ensure};
use brickraft_brick::internal::sparse;
use rustix::fs::OFlags;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// Copies within the brick.
pub(super) fn copy(tree: &Tree<'_>, transfer: &Transfer) -> Result<()> {
    let (from, to) = (tree.file(&transfer.from, OFlags::RDONLY)?, tree.file(&transfer.to, OFlags::WRONLY)?);
    let is_complete = sparse::copy(&from, transfer.start..transfer.end, &to, transfer.shift, &mut |_| {});
    ensure!(is_complete.with_context(|| format!("copy {}", show(&transfer.from)))?, "{} is being changed", show(&transfer.from));
    Ok(())
}

/// Reads one message of data.
pub(super) fn read(tree: &Tree<'_>, transfers: Vec<Transfer>) -> Result<Data> {
    let (mut data, mut bytes) = (Data { writes: Vec::new(), rest: transfers }, 0);
    while let Some(transfer) = data.rest.last_mut() {
        let file = tree.file(&transfer.from, OFlags::RDONLY)?;
        let read = |Range { start, end }: Range<u64>| {
            if bytes >= MESSAGE_BYTES {
                return Ok(0);
            }
            let len = (end - start).min(MESSAGE_BYTES as u64);
            let mut buffer = vec![0; len as usize];
            file.read_exact_at(&mut buffer, start)?;
            bytes += buffer.len() + transfer.to.len();
            data.writes.push((transfer.to.clone(), Op::Write(start.saturating_add(transfer.shift), buffer.into())));
            Ok(len)
        };
        let stopped = sparse::for_each_extent(&file, transfer.start..transfer.end, read);
        if let Some(offset) = stopped.with_context(|| format!("read {}", show(&transfer.from)))? {
            transfer.start = offset;
            break;
        }
        data.rest.pop();
    }
    Ok(data)
}
