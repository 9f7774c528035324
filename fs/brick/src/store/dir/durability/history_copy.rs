//! The second copy of the brick's history, an extended attribute of `.brickraft`. FORMAT.md, "History", is its specification.
//!
//! With one record, a lost write would make the only current brick look like a restored backup, and a stale brick like the newer one.
//!
//! **Invariant**: the copy has every position that a brick outside the in-sync set can hold as agreed, and the first change of the
//! present epoch. So it is written in each epoch, before a healed brick adopts the history, and with each durable save. Background
//! saves skip it.
//!
//! A copy counts only for the epoch and incarnation in which it was written. So it does not outvote a backup that is restored over
//! the brick, even one that has no copy of its own.

use super::history::{HistoryFile, decode, encode};
use crate::store::BrickMeta;
use crate::store::dir::sys::At;
use bytes::Bytes;
use std::fs::File;
use std::io;

const XATTR: &[u8] = b"trusted.brickraft.history";

fn owner(meta: &BrickMeta) -> Vec<u8> {
    [meta.epoch.to_le_bytes(), meta.incarnation.to_le_bytes()].concat()
}

/// The copy's counter and record, if it is intact, belongs to `meta` and is later than `history`.
fn later_than(history: &HistoryFile, private: &File, meta: &BrickMeta) -> Option<(u64, Bytes)> {
    let value = At::Fd(private).get_xattr(XATTR).ok()?;
    let (counter, record) = decode(&value).filter(|(counter, _)| *counter > history.counter())?;
    Some((counter, Bytes::copy_from_slice(record.strip_prefix(&*owner(meta))?)))
}

/// The record that [`open`] would find, without changing anything.
pub fn peek(private: &File, meta: &BrickMeta) -> io::Result<Bytes> {
    let history = HistoryFile::peek(private)?;
    Ok(later_than(&history, private, meta).map_or_else(|| history.record(), |(_, record)| record))
}

/// Opens the history for writing, and restores it if it is older than its copy.
pub fn open(private: &File, meta: &BrickMeta) -> io::Result<HistoryFile> {
    let mut history = HistoryFile::open(private)?;
    if let Some((counter, record)) = later_than(&history, private, meta) {
        let result = history.restore(private, counter, &record);
        tracing::warn!(brick = meta.brick, ?result, "the brick's history is damaged or has lost a write; restoring it from its copy");
    }
    Ok(history)
}

/// Brings the copy up to date, durably. A failure stops nothing, since a full disk must go on serving.
pub fn update(history: &HistoryFile, private: &File, meta: &BrickMeta) {
    let (value, at) = (encode(history.counter(), &[&owner(meta)[..], &history.record()].concat()), At::Fd(private));
    if history.counter() > 0
        && at.get_xattr(XATTR).as_ref() != Ok(&value)
        && let Err(error) = at.set_xattr(XATTR, &value, 0).and_then(|()| Ok(private.sync_all()?))
    {
        tracing::warn!(brick = meta.brick, %error, "cannot save the copy of the brick's history");
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::FILE;
    use super::{At, File, XATTR};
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
            At::Fd(&File::open(private).expect("open")).remove_xattr(XATTR).expect("remove the copy");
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
    fn a_damaged_copy_is_ignored() {
        let dir = tempfile::tempdir().expect("directory");
        let private = File::open(brick(dir.path()).1).expect("open");
        let intact = At::Fd(&private).get_xattr(XATTR).expect("the copy");
        // The highest byte of the counter, and the last one of the record.
        let mut damaged = intact.clone();
        (damaged[23], damaged[intact.len() - 1]) = (1, b'x');
        At::Fd(&private).set_xattr(XATTR, &damaged, 0).expect("damage it");
        assert_history(dir.path(), "old");
    }
}
