//! Builds a store's tables from a history, in bounded memory.
//!
//! Applying the changes would look up each key in the file, and rewrite most of `current` at each checkpoint. Instead they are sorted
//! by key. That gives `current` and `index` in order, and each change's predecessor, which a second pass puts into `log`.

use super::backup::BackupError;
use super::codec::{ATTACHED, Current, Def, INLINE_BYTES_MAX, KeyspaceState, Logged, Rev, SNAPSHOT_TABLES, State};
use super::codec::{attached_key, index_value, split_index_key, tables_of, write_index_key};
use super::error::StoreError;
use super::fold::record_bytes;
use super::snapshot::RestoreWriter;
use super::sort::{Sorted, Sorter};
use super::store::Store;
use super::types::Keyspace;
use super::{block, current, history};
use crate::types::{Index, Term};
use bytes::{Buf, Bytes};
use redb::TableHandle as _;
use std::path::PathBuf;

/// Receives a change, whose `prev` is not set. A deletion has version 0.
pub(super) type Visitor<'a> = &'a mut dyn FnMut(Rev, Logged<'_>) -> Result<(), BackupError>;
/// Visits all changes in the order of their revisions, and returns the last revision.
type Scan<'a> = &'a mut dyn FnMut(Visitor<'_>) -> Result<u64, BackupError>;

fn place_of(table: Def) -> usize {
    SNAPSHOT_TABLES.iter().position(|(_, _, name)| *name == table.name()).expect("snapshots carry every table but `meta`")
}

/// Packs ascending records into the blocks of a table.
struct Blocks {
    table: Def,
    /// What the table's keys have before the first key of their block.
    prefix: Vec<u8>,
    /// Whether a block of the first length is closed before a record of the second.
    is_full: fn(usize, usize) -> bool,
    block: Vec<u8>,
}

impl Blocks {
    fn new(table: Def, prefix: &[u8], is_full: fn(usize, usize) -> bool) -> Self {
        Self { table, prefix: prefix.to_vec(), is_full, block: Vec::new() }
    }

    fn push(&mut self, loader: &mut Loader, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        if (self.is_full)(self.block.len(), block::RECORD_HEADER_LEN + key.len() + value.len()) {
            self.flush(loader)?;
        }
        loader.state.used_bytes += record_bytes(key, value);
        block::push(&mut self.block, key, value);
        Ok(())
    }

    fn flush(&mut self, loader: &mut Loader) -> Result<(), StoreError> {
        if let Some((first, _)) = block::next("snapshot", &mut &self.block[..])? {
            loader.writer.insert(place_of(self.table), &[&self.prefix, first].concat(), &self.block)?;
        }
        self.block.clear();
        Ok(())
    }
}

/// Replaces a store's content. Nothing changes before [`Self::commit`].
pub(super) struct Loader {
    writer: RestoreWriter,
    state: State,
    /// For temporary files.
    dir: PathBuf,
}

impl Loader {
    pub(super) fn new(store: &Store) -> Result<Self, StoreError> {
        let dir = store.inner.file.as_ref().map_or_else(std::env::temp_dir, |file| file.path.with_file_name("."));
        Ok(Self { writer: store.begin_restore()?, state: State::EMPTY, dir })
    }

    /// Adds a row to a table without revisions.
    pub(super) fn insert(&mut self, table: Def, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.state.used_bytes += record_bytes(key, value);
        self.writer.insert(place_of(table), key, value)
    }

    /// Fills a key space that is compacted at `compact`. Calls `scan` twice.
    pub(super) fn load_history(&mut self, keyspace: Keyspace, compact: u64, scan: Scan<'_>) -> Result<(), BackupError> {
        let (mut by_key, mut key, mut record) = (Sorter::new(self.dir.clone()), Vec::new(), Vec::new());
        let last = scan(&mut |rev, change| {
            let Logged { create, version, lease, value, .. } = change;
            write_index_key(change.key, rev.main, &mut key);
            Current { rev, create, version, lease, inline: (value.len() <= INLINE_BYTES_MAX).then_some(value) }.encode(&mut record);
            Ok(by_key.push(&[&key, &rev.sub.to_be_bytes(), &record, &(key.len() as u32).to_be_bytes()])?)
        })?;
        self.state.keyspaces[keyspace as usize] = KeyspaceState { revision: last.max(compact).max(1), compact, collected: 0 };
        let mut predecessors = self.load_keys(keyspace, last, by_key.finish()?)?;
        let mut log = Blocks::new(tables_of(keyspace)[1], &[], history::is_full);
        scan(&mut |rev, mut change| {
            if let Some(prev) = predecessors.peek().and_then(|pair| pair.strip_prefix(&rev.key())) {
                change.prev = Rev::from_key(prev)?;
                predecessors.next()?;
            }
            record.clear();
            change.encode(&mut record);
            Ok(log.push(self, &rev.key(), &record)?)
        })?;
        Ok(log.flush(self)?)
    }

    /// Writes `current`, `attached`, and `index` as one run up to revision `last`. Returns each revision that supersedes another one,
    /// followed by that one.
    fn load_keys(&mut self, keyspace: Keyspace, last: u64, mut changes: Sorted) -> Result<Sorted, StoreError> {
        let [live, _, index] = tables_of(keyspace);
        let mut live = Blocks::new(live, &[], |bytes, more| bytes + more > current::BLOCK_BYTES_MAX);
        let mut index = Blocks::new(index, &last.to_be_bytes(), |bytes, more| bytes + more > block::BLOCK_BYTES_MAX);
        let (mut predecessors, mut attached) = (Sorter::new(self.dir.clone()), Sorter::new(self.dir.clone()));
        let mut change = Vec::new();
        while let Some(next) = changes.next()? {
            next.clone_into(&mut change);
            let (parts, mut key_bytes) = change.split_at(change.len() - 4);
            let (index_key, rest) = parts.split_at(key_bytes.get_u32() as usize);
            let (escaped_key, record) = (&index_key[..index_key.len() - 8], &rest[4..]);
            let Current { rev, version, lease, .. } = Current::decode(record)?;
            let successor = changes.peek().and_then(|next| next.strip_prefix(escaped_key)?.first_chunk::<12>());
            if let Some(successor) = successor.filter(|_| version != 0) {
                predecessors.push(&[successor, &rev.key()])?;
            }
            if version == 0 || successor.is_some() {
                index.push(self, index_key, &index_value(rev.sub, version == 0))?;
                continue;
            }
            let (key, _) = split_index_key(index_key)?;
            live.push(self, &key, record)?;
            if lease != 0 && keyspace == Keyspace::User {
                attached.push(&[&attached_key(lease, &key)])?;
            }
        }
        drop(changes);
        live.flush(self)?;
        index.flush(self)?;
        let mut attached = attached.finish()?;
        while let Some(key) = attached.next()? {
            self.insert(ATTACHED, key, &[])?;
        }
        predecessors.finish()
    }

    /// Makes it the store's content, durably.
    pub(super) fn commit(self, (applied, term): (Index, Term), membership: Option<Bytes>) -> Result<(), StoreError> {
        self.writer.commit(State { applied, term, ..self.state }, membership).map(drop)
    }
}
