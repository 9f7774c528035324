//! Replays the redo log when a brick is opened. A replay that is interrupted continues at the next start.

use super::format::{self, Record};
use super::{LOG_BYTES_MAX, PATH, XATTR_APPLIED, XATTR_CAPABILITY, XATTR_SUPERSEDED, set_applied};
use crate::store::dir::DirStore;
use crate::store::dir::handles::leaf_path;
use crate::store::dir::sys::{self, At, Res};
use crate::store::{BrickStore, OpCtx};
use brickraft_vocabulary::fop::{Errno, Gfid, TimeSpec};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;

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
}

impl Log {
    fn read(private: &File) -> Res<Option<Self>> {
        let mut bytes = Vec::new();
        match sys::open_file(private, PATH) {
            Err(Errno::ENOENT) => return Ok(None),
            file => file?.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?,
        };
        let records = format::decode(&bytes).map_err(|_| DAMAGED)?;
        let applied = match At::Fd(private).get_xattr(XATTR_APPLIED) {
            Err(Errno::ENODATA) if records.is_empty() => 0,
            value => u64::from_le_bytes(value?.try_into().map_err(|_| DAMAGED)?),
        };
        Ok(Some(Self { records, applied }))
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

/// Whether a replay would change the brick's files. This changes nothing itself.
pub(in crate::store::dir) fn is_needed(private: &File) -> Res<bool> {
    let Some(Log { records, applied }) = Log::read(private)? else { return Ok(false) };
    let is_lost = |gfid, data| sys::open_file(private, &leaf_path(gfid)).is_ok_and(|file| lacks(&file, data) != Ok(false));
    Ok(records
        .iter()
        .any(|(sequence, record)| *sequence > applied || matches!(record, Record::Content { gfid, data, .. } if is_lost(*gfid, data))))
}

impl DirStore {
    /// Repeats what the file system has lost, makes that durable, and removes the log.
    pub(in crate::store::dir) fn replay_redo_log(&mut self) -> Res<()> {
        let Some(Log { records, mut applied }) = Log::read(&self.handles.private)? else { return Ok(()) };
        let before = applied;
        for (sequence, record) in &records {
            // No fsync was acknowledged beyond a gap.
            if sequence.saturating_sub(applied) > 1 {
                break;
            }
            let is_lost = *sequence > applied;
            let result = match record {
                Record::Change { fop, time, label } if is_lost => self.apply_labelled(fop, &OpCtx { time: *time }, label).map(drop),
                Record::Change { .. } => Ok(()),
                Record::Content { gfid, mtime, data } => self.restore_content(*gfid, data, is_lost.then_some(*mtime)),
            };
            match result {
                // The change was made already, or the file was removed or replaced later. A copy of a running brick can be further ahead.
                Err(Errno::ENOENT | Errno::EEXIST | Errno::ENODATA | Errno::ENOTEMPTY | Errno::EISDIR | Errno::ENOTDIR | Errno::EINVAL) => {
                }
                other => other?,
            }
            if is_lost {
                applied = *sequence;
                set_applied(&self.handles.private, applied)?;
            }
        }
        if applied > before {
            tracing::info!(path = %self.path.display(), records = applied - before, "replayed the redo log");
        }
        if !records.is_empty() {
            sys::sync_fs(&self.handles.root)?;
        }
        sys::unlink(&self.handles.private, PATH)?;
        Ok(sys::open_dir(&self.handles.private, b"tmp")?.sync_all()?)
    }

    /// Without `mtime`, the file keeps the one that it has.
    fn restore_content(&mut self, gfid: Gfid, content: &[u8], mtime: Option<TimeSpec>) -> Res<()> {
        let file = self.file(gfid)?;
        let at = At::Fd(&file);
        let earlier_attempt = at.get_xattr(XATTR_RESTORING).ok();
        if earlier_attempt.is_none() && !lacks(&file, content)? {
            return mtime.map_or(Ok(()), |mtime| at.set_times(None, Some(mtime)));
        }
        let saved: Saved = match earlier_attempt {
            Some(bytes) => postcard::from_bytes(&bytes).map_err(|_| DAMAGED)?,
            None => (mtime.unwrap_or(sys::attr(gfid, &at.stat()?).mtime), at.get_xattr(XATTR_CAPABILITY).ok()),
        };
        self.mark_for_data(gfid)?;
        at.set_xattr(XATTR_RESTORING, &postcard::to_allocvec(&saved).expect("plain data"), 0)?;
        file.write_all_at(content, 0)?;
        saved.1.map_or(Ok(()), |capabilities| at.set_xattr(XATTR_CAPABILITY, &capabilities, 0))?;
        at.set_times(None, Some(saved.0))?;
        at.remove_xattr(XATTR_RESTORING)
    }
}
