//! The redo log: on a slow disk with XFS, the fsync of a directory or of a small new file takes one sequential write and one flush.
//! XFS's own commit takes two seeks and up to three flushes.
//!
//! A power cut leaves a prefix of XFS's metadata changes ([`super::barrier`]). After each change the brick stores the change's sequence
//! number in an attribute, so [`replay`] knows where that prefix ends, and repeats the rest. Two rules make this correct:
//!
//! - **The log has every change since XFS's last commit, or it is not used.** Any change that it cannot record *interrupts* it, until
//!   the next barrier is durable. So an fsync still covers all earlier changes of names and attributes, as the simulator assumes.
//! - **Recorded content is the file's current content.** Before such a file's data changes, it is synced and marked as *superseded*.
//!
//! A *checkpoint* syncs the file system and empties the log.

mod format;
pub(super) mod replay;

use super::sys::{self, At, Res};
use brickraft_driver::collections::{HashMap, HashSet};
use brickraft_vocabulary::fop::{Errno, Fop, FopResult, Gfid, RENAME_KEEP_PARENT, RENAME_NOREPLACE, TimeSpec};
use format::{BLOCK_BYTES, Record};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// Earlier releases empty `tmp` when they start, so a log never outlives changes that they make.
pub(super) const PATH: &[u8] = b"tmp/redo";
/// Of `.brickraft`: the sequence number of the last record that the file system has. The log's own inode has to stay clean.
const XATTR_APPLIED: &[u8] = b"trusted.brickraft.applied";
/// Of a file: a replay must not restore its content.
const XATTR_SUPERSEDED: &[u8] = b"trusted.brickraft.superseded";
/// The kernel removes this attribute at every write.
const XATTR_CAPABILITY: &[u8] = b"security.capability";
const LOG_BYTES_MAX: u64 = 16 << 20;
/// Debug builds have a small log, so that tests reach its end.
const LOG_BYTES: u64 = if cfg!(debug_assertions) { 2 << 20 } else { LOG_BYTES_MAX };
/// The log is created only with this much free space.
const FREE_BYTES_MIN: u64 = 16 * LOG_BYTES;
/// Larger files are not worth writing twice.
const CONTENT_BYTES_MAX: u64 = 64 << 10;
/// Records that wait for a commit. With more, fsyncs are too rare for the log to pay.
const BUFFER_BYTES_MAX: usize = 512 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// A worker allocates the log or makes a checkpoint. If that fails, the state stays.
    Resetting,
    Interrupted,
    /// Changes are recorded, but the barrier with this sequence number is not durable yet.
    Starting(u64),
    Active,
}

/// Blocking work for a worker. If it succeeds, the caller calls [`RedoLog::was_reset`].
pub(super) type Reset = Box<dyn FnOnce() -> Res<()> + Send>;

/// See the module's text.
#[derive(Debug)]
pub(super) struct RedoLog {
    private: Arc<File>,
    file: Arc<File>,
    state: State,
    generation: u64,
    /// Where the next commit begins.
    end: u64,
    sequence: u64,
    buffer: Vec<u8>,
    /// The fsyncs that wait for the next commit.
    waiting: Vec<u64>,
    is_committing: bool,
    /// Files that were created since the last interruption and never synced. The log's size bounds this and `recorded`.
    new_files: HashSet<Gfid>,
    /// Files whose content is in the log, and whether it is still current.
    recorded: HashMap<Gfid, bool>,
}

/// A replay must be able to repeat the change, also right after it was made, and without the writes around it.
fn is_recordable(fop: &Fop) -> bool {
    match fop {
        // `volume recover` reads a rebalance's gate there from bricks that are not running.
        Fop::Symlink { parent: Gfid::FAR, .. } | Fop::Rename { new_parent: Gfid::FAR, .. } => false,
        Fop::SetXattr { name, .. } => name != XATTR_CAPABILITY,
        Fop::Create { .. } | Fop::MkNod { .. } | Fop::MkDir { .. } | Fop::Symlink { .. } | Fop::Link { .. } => true,
        Fop::Unlink { .. } | Fop::RmDir { .. } | Fop::RemoveXattr { .. } => true,
        Fop::Rename { flags, .. } => *flags & !(RENAME_NOREPLACE | RENAME_KEEP_PARENT) == 0,
        Fop::SetAttr { set, .. } => set.size.is_none(),
        _ => false,
    }
}

fn set_applied(private: &File, sequence: u64) -> Res<()> {
    At::Fd(private).set_xattr(XATTR_APPLIED, &sequence.to_le_bytes(), 0)
}

fn begin_generation(file: &File, generation: u64) -> Res<()> {
    file.write_all_at(&format::to_blocks(generation, &[]), 0)?;
    Ok(file.sync_data()?)
}

impl RedoLog {
    /// Creates the file. The worker fills it with zeros, so that commits need no space and change no metadata.
    pub(super) fn create(private: &Arc<File>) -> Res<(Self, Reset)> {
        let space = sys::stat_vfs(private)?;
        if space.f_bavail.saturating_mul(space.f_frsize) < FREE_BYTES_MIN {
            return Err(Errno::ENOSPC);
        }
        let file = Arc::new(sys::create_file(private, PATH, 0o600)?);
        let log = Self {
            private: Arc::clone(private),
            file: Arc::clone(&file),
            state: State::Resetting,
            generation: 0,
            end: 0,
            sequence: 0,
            buffer: Vec::new(),
            waiting: Vec::new(),
            is_committing: false,
            new_files: HashSet::default(),
            recorded: HashMap::default(),
        };
        let allocate = move || {
            let zeros = vec![0; 16 * BLOCK_BYTES];
            (0..LOG_BYTES).step_by(zeros.len()).try_for_each(|offset| file.write_all_at(&zeros, offset))?;
            begin_generation(&file, 1)
        };
        Ok((log, Box::new(allocate)))
    }

    /// Whether the last commits may not fit unless a checkpoint begins now.
    pub(super) const fn is_full(&self) -> bool {
        self.end + 2 * BUFFER_BYTES_MAX as u64 > LOG_BYTES
    }

    /// Begins a checkpoint, unless the log is empty or one is running.
    pub(super) fn checkpoint(&mut self) -> Option<Reset> {
        if self.state == State::Resetting || self.end <= BLOCK_BYTES as u64 {
            return None;
        }
        self.interrupt();
        self.state = State::Resetting;
        let (file, next) = (Arc::clone(&self.file), self.generation + 1);
        Some(Box::new(move || sys::sync_fs(&file).and_then(|()| begin_generation(&file, next))))
    }

    /// The log on the disk is empty.
    pub(super) fn was_reset(&mut self) {
        (self.state, self.generation, self.end) = (State::Interrupted, self.generation + 1, BLOCK_BYTES as u64);
        self.buffer.clear();
        self.recorded.clear();
    }

    /// The brick changes in a way that the log does not record.
    pub(super) fn interrupt(&mut self) {
        if self.is_recording() {
            self.state = State::Interrupted;
            self.new_files.clear();
            if self.waiting.is_empty() {
                self.buffer.clear();
            }
        }
    }

    const fn is_recording(&self) -> bool {
        matches!(self.state, State::Starting(_) | State::Active)
    }

    /// Resumes recording just before a barrier. The returned number has no record, so a replay cannot pass it. The caller gives it to
    /// [`Self::started`] when the barrier is durable.
    pub(super) fn start(&mut self) -> Option<u64> {
        (self.state == State::Interrupted && self.advance()).then(|| {
            self.state = State::Starting(self.sequence);
            self.sequence
        })
    }

    pub(super) fn started(&mut self, sequence: u64) {
        if self.state == State::Starting(sequence) {
            self.state = State::Active;
        }
    }

    fn advance(&mut self) -> bool {
        self.sequence += 1;
        set_applied(&self.private, self.sequence).is_ok()
    }

    fn append(&mut self, record: &Record) -> bool {
        let is_appended = self.buffer.len() < BUFFER_BYTES_MAX && self.advance();
        if is_appended {
            format::encode(self.sequence, record, &mut self.buffer);
        } else {
            self.interrupt();
        }
        is_appended
    }

    /// Records a change that the store has just executed.
    pub(super) fn applied(&mut self, fop: &Fop, time: TimeSpec, label: &[u8], result: &FopResult) {
        match result {
            _ if !self.is_recording() => {}
            Ok(_) if is_recordable(fop) => drop(self.append(&Record::Change { fop: fop.clone(), time, label: label.to_vec() })),
            // Nothing has changed.
            Err(Errno::ENOENT | Errno::EEXIST | Errno::ENOTEMPTY | Errno::ENODATA) => {}
            _ => self.interrupt(),
        }
    }

    /// A file was created, and has no name yet. A heal or a rebalance may bring back the gfid of a removed file.
    pub(super) fn created(&mut self, gfid: Gfid, file: &File) -> Res<()> {
        if let Some(is_current) = self.recorded.get_mut(&gfid) {
            *is_current = true;
            self.interrupt();
            return self.supersede(gfid, file);
        }
        if self.is_recording() {
            self.new_files.insert(gfid);
        }
        Ok(())
    }

    /// Whether the caller must sync the file and call [`Self::supersede`] before it changes the data.
    pub(super) fn has_content(&self, gfid: Gfid) -> bool {
        self.recorded.get(&gfid) == Some(&true)
    }

    /// The file's next sync makes the mark durable. Until then, a power cut may bring back the recorded content.
    pub(super) fn supersede(&mut self, gfid: Gfid, file: &File) -> Res<()> {
        if self.has_content(gfid) {
            At::Fd(file).set_xattr(XATTR_SUPERSEDED, &[], 0)?;
            self.recorded.insert(gfid, false);
        }
        Ok(())
    }

    /// Prepares the fsync of a file without writes in flight, or of a directory (`None`). True: the next commit makes it durable.
    pub(super) fn prepare_fsync(&mut self, gfid: Gfid, file: Option<&File>) -> bool {
        let is_new = self.new_files.remove(&gfid);
        self.state == State::Active && file.is_none_or(|file| self.has_content(gfid) || (is_new && self.append_content(gfid, file)))
    }

    fn append_content(&mut self, gfid: Gfid, file: &File) -> bool {
        let Ok(attr) = sys::stat_fd(file).map(|stat| sys::attr(gfid, &stat)) else { return false };
        // Holes would not survive a replay.
        if attr.size > CONTENT_BYTES_MAX.min(attr.blocks * 512) {
            return false;
        }
        if attr.size == 0 {
            self.new_files.insert(gfid);
            return true;
        }
        let mut data = vec![0; attr.size as usize];
        let is_appended =
            file.read_exact_at(&mut data, 0).is_ok() && self.append(&Record::Content { gfid, mtime: attr.mtime, data: data.into() });
        self.recorded.extend(is_appended.then_some((gfid, true)));
        is_appended
    }

    /// Adds a prepared fsync to the next commit.
    pub(super) fn wait(&mut self, fsync: u64) {
        self.waiting.push(fsync);
    }

    /// Writes the next commit if one is due. Returns its fsyncs and the file to sync; the caller then calls [`Self::committed`].
    pub(super) fn commit(&mut self) -> Option<(Vec<u64>, Res<Arc<File>>)> {
        if self.is_committing || self.waiting.is_empty() {
            return None;
        }
        let blocks = format::to_blocks(self.generation, &self.buffer);
        let written = self.file.write_all_at(&blocks, self.end).map(|()| Arc::clone(&self.file)).map_err(Errno::from);
        self.buffer.clear();
        (self.end, self.is_committing) = (self.end + blocks.len() as u64, true);
        Some((std::mem::take(&mut self.waiting), written))
    }

    pub(super) const fn committed(&mut self) {
        self.is_committing = false;
    }
}
