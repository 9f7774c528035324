//! Copies file data, within a brick or through messages.

use super::tree::Tree;
use crate::format::show;
use crate::protocol::{Data, MESSAGE_BYTES, Op, Transfer};
use anyhow::{Context, Result, ensure};
use rustix::fs::{self, OFlags, SeekFrom};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Advances `transfer` past a hole, and returns the length of the data there; `None` at its end.
fn next_data(file: &File, transfer: &mut Transfer) -> Result<Option<usize>> {
    transfer.start = match fs::seek(file, SeekFrom::Data(transfer.start)) {
        Ok(start) if start < transfer.end => start,
        Ok(_) | Err(Errno::NXIO) => return Ok(None),
        Err(e) => return Err(e.into()),
    };
    let end = fs::seek(file, SeekFrom::Hole(transfer.start))?.min(transfer.end);
    Ok(Some(end.saturating_sub(transfer.start).try_into()?))
}

/// The file system shares the blocks if it can.
pub(super) fn copy(tree: &Tree<'_>, mut transfer: Transfer) -> Result<()> {
    let (from, to) = (tree.file(&transfer.from, OFlags::RDONLY)?, tree.file(&transfer.to, OFlags::WRONLY)?);
    while let Some(length) = next_data(&from, &mut transfer)? {
        let mut offset = transfer.start.saturating_add(transfer.shift);
        let copied = fs::copy_file_range(&from, Some(&mut transfer.start), &to, Some(&mut offset), length);
        ensure!(copied.with_context(|| format!("copy {}", show(&transfer.from)))? > 0, "{} is being changed", show(&transfer.from));
    }
    Ok(())
}

/// Reads one message of data.
pub(super) fn read(tree: &Tree<'_>, transfers: Vec<Transfer>) -> Result<Data> {
    let (mut data, mut bytes) = (Data { writes: Vec::new(), rest: transfers }, 0);
    while let Some(transfer) = data.rest.last_mut() {
        let file = tree.file(&transfer.from, OFlags::RDONLY)?;
        while let Some(length) = next_data(&file, transfer)? {
            if bytes >= MESSAGE_BYTES {
                return Ok(data);
            }
            let mut buffer = vec![0; length.min(MESSAGE_BYTES)];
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
