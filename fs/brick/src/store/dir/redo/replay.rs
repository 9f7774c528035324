//! Replays the redo log when a brick is opened. A replay that is interrupted continues at the next start.

use super::format::{self, BLOCK_BYTES, LOG_BYTES, Record};
use super::{DAMAGED_PATH, PATH};
use crate::store::dir::DirStore;
use crate::store::dir::namespace::index::leaf_path;
use crate::store::dir::sys::{self, At, Res};
use crate::store::{BrickStore, OpCtx};
use brickraft_vocabulary::fop::{Errno, Gfid, TimeSpec, if_any};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Of `.brickraft`: the sequence number of the last record that the file system has.
const XATTR_APPLIED: &[u8] = b"trusted.brickraft.applied";
/// Of a file: a replay must not restore its content.
const XATTR_SUPERSEDED: &[u8] = b"trusted.brickraft.superseded";
/// The kernel removes this attribute at every write.
const XATTR_CAPABILITY: &[u8] = b"security.capability";
/// Of a file whose content is being restored: its [`Saved`] attributes.
const XATTR_RESTORING: &[u8] = b"trusted.brickraft.restoring";
const DAMAGED: Errno = Errno(libc::EBADMSG);

/// What a write destroys: the mtime, and the file's capabilities.
type Saved = (TimeSpec, Option<Vec<u8>>);

/// A log as it was found.
struct Log {
    records: Vec<(u64, Record)>,
    /// The file system has the changes up to this sequence number, and perhaps the next one.
    applied: u64,
    is_damaged: bool,
}

impl Log {
    fn read(private: &File) -> Res<Option<Self>> {
        let Some(file) = if_any(sys::open_file(private, PATH))? else { return Ok(None) };
        let mut bytes = vec![0; file.metadata()?.len().min(LOG_BYTES as u64) as usize];
        for (number, block) in bytes.chunks_mut(BLOCK_BYTES).enumerate() {
            match file.read_exact_at(block, (number * BLOCK_BYTES) as u64).map_err(Errno::from) {
                // An unreadable block counts as an invalid one.
                Err(Errno::EIO) => block.fill(0xff),
                other => other?,
            }
        }
        let applied = match At::Fd(private).get_xattr(XATTR_APPLIED) {
            Err(Errno::ENODATA) => None,
            value => value?.try_into().ok().map(u64::from_le_bytes),
        };
        let format::Decoded { records, is_damaged } = format::decode(&bytes, applied);
        Ok(Some(Self { records, applied: applied.unwrap_or(0), is_damaged }))
    }
}

/// Whether the file should have this content, and does not.
fn lacks(file: &File, content: &[u8]) -> Res<bool> {
    match At::Fd(file).get_xattr(XATTR_SUPERSEDED) {
        Err(Errno::ENODATA) => {
            let mut found = vec![0; content.len()];
            Ok(file.read_exact_at(&mut found, 0).is_err() || found != content)
        }
        marked => marked.map(|_| false),
    }
}

/// Whether a replay would change the brick's files, or find damage. This changes nothing itself.
pub(in crate::store::dir) fn is_needed(private: &File) -> Res<bool> {
    let Some(Log { records, applied, is_damaged }) = Log::read(private)? else { return Ok(false) };
    let is_lost = |gfid, data| sys::open_file(private, &leaf_path(gfid)).is_ok_and(|file| lacks(&file, data) != Ok(false));
    Ok(is_damaged
        || records
            .iter()
            .any(|(sequence, record)| *sequence > applied || matches!(record, Record::Content { gfid, data, .. } if is_lost(*gfid, data))))
}

/// Repeats what the file system has lost, makes that durable, and removes the log. A damaged log is kept.
/// Returns whether the brick is incomplete: this replay or an earlier one has found damage.
pub(in crate::store::dir) fn replay(store: &mut DirStore) -> Res<bool> {
    let was_damaged = sys::stat_opt(store.index.private(), DAMAGED_PATH)?.is_some();
    let Some(Log { records, mut applied, is_damaged }) = Log::read(store.index.private())? else { return Ok(was_damaged) };
    let before = applied;
    for (sequence, record) in &records {
        // In an intact log, no fsync was acknowledged beyond a gap. In a damaged one, changes beyond it may depend on the missing
        // ones, but content is still right for the files that exist.
        let is_beyond_gap = sequence.saturating_sub(applied) > 1;
        if is_beyond_gap && !(is_damaged && matches!(record, Record::Content { .. })) {
            continue;
        }
        let is_lost = *sequence > applied;
        let result = match record {
            Record::Change { fop, time, label } if is_lost => store.apply_labelled(fop, &OpCtx { time: *time }, label).map(drop),
            Record::Change { .. } => Ok(()),
            Record::Content { gfid, mtime, data } => restore_content(store, *gfid, data, is_lost.then_some(*mtime)),
        };
        match result {
            // The change was made already, or the file was removed or replaced later. A copy of a running brick can be further ahead.
            Err(Errno::ENOENT | Errno::EEXIST | Errno::ENODATA | Errno::ENOTEMPTY | Errno::EISDIR | Errno::ENOTDIR | Errno::EINVAL) => {}
            other => other?,
        }
        if is_lost && !is_beyond_gap {
            applied = *sequence;
            At::Fd(store.index.private()).set_xattr(XATTR_APPLIED, &applied.to_le_bytes(), 0)?;
        }
    }
    if applied > before {
        tracing::info!(path = %store.index.path().display(), records = applied - before, "replayed the redo log");
    }
    if !records.is_empty() {
        sys::sync_fs(store.index.root())?;
    }
    if is_damaged {
        tracing::error!(path = %store.index.path().display(), "the redo log is damaged: this brick may lack synced changes");
        sys::rename(store.index.private(), PATH, store.index.private(), DAMAGED_PATH, 0)?;
    } else {
        sys::unlink(store.index.private(), PATH)?;
    }
    sys::open_dir(store.index.private(), b"tmp")?.sync_all()?;
    Ok(was_damaged || is_damaged)
}

/// Moves a damaged log to `lost`, where it has no more effect.
pub(in crate::store::dir) fn archive_damaged(private: &File, incarnation: u64) -> Res<()> {
    sys::rename(private, DAMAGED_PATH, private, format!("lost/redo-{incarnation:x}").as_bytes(), 0)?;
    Ok(private.sync_all()?)
}

/// Without `mtime`, the file keeps the one that it has.
fn restore_content(store: &mut DirStore, gfid: Gfid, content: &[u8], mtime: Option<TimeSpec>) -> Res<()> {
    let file = store.index.file(gfid)?;
    let at = At::Fd(&file);
    let earlier_attempt = at.get_xattr(XATTR_RESTORING).ok();
    if earlier_attempt.is_none() && !lacks(&file, content)? {
        return mtime.map_or(Ok(()), |mtime| at.set_times(None, Some(mtime)));
    }
    let saved: Saved = match earlier_attempt {
        Some(bytes) => postcard::from_bytes(&bytes).map_err(|_| DAMAGED)?,
        None => (mtime.unwrap_or(sys::attr(gfid, &at.stat()?).mtime), at.get_xattr(XATTR_CAPABILITY).ok()),
    };
    store.durability.mark_for_data(gfid)?;
    at.set_xattr(XATTR_RESTORING, &postcard::to_vec(&saved).expect("plain data"), 0)?;
    file.write_all_at(content, 0)?;
    saved.1.map_or(Ok(()), |capabilities| at.set_xattr(XATTR_CAPABILITY, &capabilities, 0))?;
    at.set_times(None, Some(saved.0))?;
    at.remove_xattr(XATTR_RESTORING)
}
