//! Defragmentation: the tables are copied into a new file, which replaces the old one by a rename.
//!
//! The engine reuses free pages but rarely gives them back. Reads and writes go on during the copy; only checkpoints wait. A crash
//! leaves the old file or the new one, and both hold the same checkpoint.

use super::backend::{Engine, open_file, sums_path, sync_parent};
use super::base::Base;
use super::codec::{META, SNAPSHOT_TABLES};
use super::error::StoreError;
use super::store::{Store, lock};
use super::types::Keyspace;
use redb::{Durability, ReadableTable as _};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Changes that one checkpoint of a defragmentation looks at for garbage.
const COLLECT_MAX: usize = 1_000_000;
/// Bytes copied in one transaction, so that the engine need not spill pages.
const STEP_BYTES_MAX: usize = if cfg!(test) { 8 << 10 } else { 16 << 20 };

/// Where the store's file is, and how it is opened.
#[derive(Debug)]
pub(super) struct StoreFile {
    pub path: PathBuf,
    copy: PathBuf,
    cache_bytes: usize,
}

impl StoreFile {
    /// For a file that this process has just locked. Removes the copy that an interrupted defragmentation left.
    pub(super) fn opened(path: &Path, cache_bytes: usize) -> Self {
        let file = Self { path: path.to_owned(), copy: path.with_extension("defrag"), cache_bytes };
        if let Err(e) = file.remove_copy() {
            tracing::warn!("{e}");
        }
        file
    }

    fn failed(&self, e: &io::Error) -> StoreError {
        StoreError::Open { path: self.copy.clone(), cause: e.to_string(), advice: "check the disk (space, permissions, kernel messages)" }
    }

    fn remove_copy(&self) -> Result<(), StoreError> {
        [&self.copy, &sums_path(&self.copy)].into_iter().try_for_each(|path| match std::fs::remove_file(path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(self.failed(&e)),
            _ => Ok(()),
        })
    }

    /// Writes a durable copy of `old` and renames it over the store's file.
    fn rewrite(&self, old: &Base) -> Result<Base, StoreError> {
        self.remove_copy()?;
        let mut engine = open_file(&self.copy, self.cache_bytes, Arc::clone(&old.history.figures))?;
        copy_tables(old, &engine)?;
        // The engine grows its file by doubling; this cuts the unused end off.
        engine
            .db
            .compact(redb::CompactionMode::Balanced)
            .map_err(|e| StoreError::Engine { doing: "defragment", cause: super::compat::released_error(e) })?;
        let mut txn = engine.db.begin_write()?;
        txn.set_quick_repair(true);
        txn.commit()?;
        let base = Base::open(&Arc::new(engine), &old.history, old.keyspaces.each_ref().map(|keyspace| keyspace.known.clone()))?;
        // A crash in between only makes the next start verify the old file.
        std::fs::rename(sums_path(&self.copy), sums_path(&self.path)).map_err(|e| self.failed(&e))?;
        std::fs::rename(&self.copy, &self.path).map_err(|e| self.failed(&e))?;
        Ok(base)
    }
}

fn copy_tables(old: &Base, to: &Engine) -> Result<(), StoreError> {
    for table in SNAPSHOT_TABLES.map(|(_, table, _)| table).into_iter().chain([META]) {
        let source = old.txn.open_table(table)?;
        let mut rows = source.iter()?.peekable();
        loop {
            let mut txn = to.db.begin_write()?;
            txn.set_durability(Durability::None)?;
            let (mut target, mut bytes) = (txn.open_table(table)?, 0);
            while let Some(row) = rows.next_if(|_| bytes < STEP_BYTES_MAX) {
                let (key, value) = row?;
                target.insert(key.value(), value.value())?;
                bytes += key.value().len() + value.value().len();
            }
            drop(target);
            txn.commit()?;
            if rows.peek().is_none() {
                break;
            }
        }
    }
    Ok(())
}

impl Store {
    /// Removes what was compacted before the call and gives free space back to the file system. It blocks, and needs room for a
    /// copy of the live keys. On storage that was given ([`Self::with_backend`]) it only removes compacted history.
    ///
    /// # Errors
    /// When the copy fails, the store goes on with its old file.
    pub fn defragment(&self) -> Result<(), StoreError> {
        let compacted = [Keyspace::User, Keyspace::System].map(|keyspace| (keyspace, self.compact_revision(keyspace)));
        self.checkpoint()?;
        while compacted.iter().any(|(keyspace, upto)| self.collected_revision(*keyspace) < *upto) {
            self.collect_garbage(COLLECT_MAX)?;
        }
        let Some(file) = &self.inner.file else { return Ok(()) };
        let mut folding = lock(&self.inner.folding);
        drop(self.take_turn()?);
        let old = self.inner.base();
        let base = file.rewrite(&old).inspect_err(|_| drop(file.remove_copy()))?;
        // Later checkpoints go to the new file, so they are durable only if its name is.
        let synced = sync_parent(&file.path);
        folding.ledger.replaced(&old.txn);
        self.inner.set_base(base);
        drop(old);
        folding.ledger.sweep(self.inner.history.storage());
        synced.map_err(|e| {
            let _turn = self.take_turn();
            self.inner.broken.store(true, Ordering::Release);
            file.failed(&e)
        })
    }
}
