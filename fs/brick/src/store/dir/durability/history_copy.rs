//! The brick's history with its second copy (`.brickraft/history.copy`). FORMAT.md, "History", is its specification.
//!
//! With one file, a lost write would make the only current brick look like a restored backup, and a stale brick like the newer one.
//!
//! **Invariant**: the copy has every position that a brick outside the in-sync set can hold as agreed, and the first change of the
//! present epoch. So it is written in each epoch, before a healed brick adopts the history, and with each durable save. Background
//! saves skip it.
//!
//! A copy counts only for the epoch and incarnation in which it was written. A backup made by an earlier release has none, and may be
//! restored over a brick that has one.

use super::history::HistoryFile;
use crate::store::BrickMeta;
use bytes::Bytes;
use std::fs::File;
use std::io;

pub const COPY_FILE: &str = "history.copy";
/// Epoch 8, incarnation 8, the history's counter 8.
const STAMP_BYTES: usize = 24;

/// See the module's text.
pub struct CopiedHistory {
    /// The history itself.
    pub file: HistoryFile,
    /// `None` if it cannot be read, which is no reason to stop the brick.
    copy: Option<HistoryFile>,
}

fn owner(meta: &BrickMeta) -> Vec<u8> {
    [meta.epoch.to_le_bytes(), meta.incarnation.to_le_bytes()].concat()
}

/// The counter and the record in `copy`, if it belongs to `meta` and is later than `file`.
fn later_than(file: &HistoryFile, copy: &Bytes, meta: &BrickMeta) -> Option<(u64, Bytes)> {
    let counter = u64::from_le_bytes(*copy.strip_prefix(&*owner(meta))?.first_chunk()?);
    (counter > file.counter()).then(|| (counter, copy.slice(STAMP_BYTES..)))
}

impl CopiedHistory {
    /// The record that [`Self::open`] would find, without changing anything.
    pub fn peek(private: &File, meta: &BrickMeta) -> io::Result<Bytes> {
        let (file, copy) = (HistoryFile::peek(private)?, HistoryFile::peek_at(private, COPY_FILE).unwrap_or_default());
        Ok(later_than(&file, &copy, meta).map_or_else(|| file.record(), |(_, record)| record))
    }

    /// Opens both files for writing, and restores a history that is older than its copy.
    pub fn open(private: &File, meta: &BrickMeta) -> io::Result<Self> {
        let (mut file, brick) = (HistoryFile::open(private)?, meta.brick);
        let copy = HistoryFile::open_at(private, COPY_FILE);
        let copy = copy.inspect_err(|error| tracing::warn!(brick, %error, "cannot open .brickraft/{COPY_FILE}; delete it")).ok();
        if let Some((counter, record)) = copy.as_ref().and_then(|copy| later_than(&file, &copy.record(), meta)) {
            let result = file.restore(private, counter, &record);
            tracing::warn!(brick, ?result, "the brick's history is damaged or has lost a write; restoring it from its copy");
        }
        Ok(Self { file, copy })
    }

    /// Brings the copy up to date, durably. A failure stops nothing, since a full disk must go on serving.
    pub fn update_copy(&mut self, private: &File, meta: &BrickMeta) {
        let record = [&owner(meta)[..], &self.file.counter().to_le_bytes(), &self.file.record()].concat();
        if let Some(copy) = self.copy.as_mut().filter(|copy| self.file.counter() > 0 && copy.record() != record)
            && let Err(error) = copy.write_durably(private, &record)
        {
            tracing::warn!(brick = meta.brick, %error, "cannot save the copy of the brick's history");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::FILE;
    use crate::store::{BrickMeta, BrickStore, DirStore, PlainBrick};
    use std::path::{Path, PathBuf};

    /// A brick in epoch 1 whose history is `old`.
    fn brick(dir: &Path) -> (DirStore, PathBuf) {
        DirStore::create(dir, BrickMeta { volume: 1, brick: 2, incarnation: 3, epoch: 1, ..BrickMeta::default() }).expect("create");
        let mut store = DirStore::open(dir).expect("open");
        store.set_history(b"old").expect("save");
        (store, dir.join(".brickraft"))
    }

    fn assert_history(dir: &Path, expected: &str) {
        assert_eq!(PlainBrick::look(dir).expect("look").history().expect("read"), expected);
        let mut store = DirStore::open(dir).expect("open");
        assert_eq!(store.history(), expected);
        assert!(!store.history_went_back());
    }

    #[test]
    fn a_history_that_is_lost_or_set_back_is_restored() {
        type Save = fn(&mut DirStore);
        let saves: [Save; 3] = [
            |store| store.set_history(b"new").expect("save"),
            |store| store.set_meta(BrickMeta { epoch: 2, ..store.meta() }).expect("new epoch"),
            DirStore::back_up_history,
        ];
        for (save, damage) in saves.iter().flat_map(|save| ["revert", "zero", "remove"].map(|damage| (save, damage))) {
            let dir = tempfile::tempdir().expect("directory");
            let (mut store, private) = brick(dir.path());
            let (path, old) = (private.join(FILE), std::fs::read(private.join(FILE)).expect("read"));
            store.submit_history(1, b"new").expect("background save");
            save(&mut store);
            drop(store);
            match damage {
                "revert" => std::fs::write(path, old),
                "zero" => std::fs::write(path, vec![0; old.len()]),
                _ => std::fs::remove_file(path),
            }
            .expect("damage");
            assert_history(dir.path(), "new");
            std::fs::remove_file(private.join(super::COPY_FILE)).expect("remove the copy");
            assert_history(dir.path(), "new");
        }
    }

    #[test]
    fn a_backup_without_a_copy_is_not_taken_for_the_brick_that_it_overwrites() {
        let dir = tempfile::tempdir().expect("directory");
        let (mut store, private) = brick(dir.path());
        let backup = [FILE, "brick"].map(|name| (private.join(name), std::fs::read(private.join(name)).expect("read")));
        store.set_meta(BrickMeta { epoch: 2, ..store.meta() }).expect("new epoch");
        store.set_history(b"new").expect("save");
        drop(store);
        backup.iter().for_each(|(path, bytes)| std::fs::write(path, bytes).expect("restore"));
        assert_history(dir.path(), "old");
    }

    #[test]
    fn a_brick_runs_without_a_usable_copy() {
        let dir = tempfile::tempdir().expect("directory");
        let copy = brick(dir.path()).1.join(super::COPY_FILE);
        std::fs::remove_file(&copy).and_then(|()| std::fs::create_dir(&copy)).expect("replace the copy");
        DirStore::open(dir.path()).expect("open").set_history(b"new").expect("save");
        assert_history(dir.path(), "new");
    }
}
