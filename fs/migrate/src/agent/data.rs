//! Copies file data, within a brick or through messages.

use super::tree::Tree;
use crate::format::show;
use crate::protocol::{Data, MESSAGE_BYTES, Op, Transfer};
use anyhow::{Context, Result, ensure};
use brickraft_brick::internal::sparse;
use rustix::fs::OFlags;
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
        while let Some(next) = sparse::data_in(&file, transfer.start..transfer.end)? {
            transfer.start = next.start;
            if bytes >= MESSAGE_BYTES {
                return Ok(data);
            }
            let mut buffer = vec![0; usize::try_from(next.end - next.start)?.min(MESSAGE_BYTES)];
            file.read_exact_at(&mut buffer, transfer.start).with_context(|| format!("read {}", show(&transfer.from)))?;
            let offset = transfer.start.saturating_add(transfer.shift);
            bytes += buffer.len() + transfer.to.len();
            transfer.start += buffer.len() as u64;
            data.writes.push((transfer.to.clone(), Op::Write(offset, buffer.into())));
        }
        data.rest.pop();
    }
    Ok(data)
}
