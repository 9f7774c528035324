//! The state that the next process of a mount resumes from, as tables of rows.
//!
//! Each part of a mount writes its own table, while it holds the lock of the state that a row describes. A supervised mount does so at
//! every change. Other mounts keep the journal off, and write all rows only for a handover.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::io;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// The version of the tables, and of everything else that passes between two processes of a mount. Any change of their encoding needs a
/// new one.
pub const VERSION: u32 = 1;

/// Storage that outlives the process.
pub trait Store: std::fmt::Debug + Send {
    /// Sets or removes a row, atomically. A store that fails must make itself unreadable.
    fn write(&mut self, key: &[u8], value: Option<&[u8]>);
}

/// A table with keys `K` and values `V`.
#[derive(Debug)]
pub struct Table<K, V>(&'static str, PhantomData<fn(K, V)>);

impl<K, V> Table<K, V> {
    /// The name must be unique.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self(name, PhantomData)
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    crate::wire::append(value, Vec::with_capacity(64))
}

#[derive(Debug, Default)]
struct Shared {
    is_on: AtomicBool,
    store: Mutex<Option<Box<dyn Store>>>,
}

/// Writes rows. It is off at first; its clones are switched on and off with it.
#[derive(Clone, Debug, Default)]
pub struct Journal {
    shared: Arc<Shared>,
    group: usize,
}

impl Journal {
    /// Switches it on, or off with `None`.
    pub fn set_store(&self, store: Option<Box<dyn Store>>) {
        let mut current = self.shared.store.lock().unwrap_or_else(PoisonError::into_inner);
        self.shared.is_on.store(store.is_some(), Ordering::Release);
        *current = store;
    }

    /// Whether rows are written.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.shared.is_on.load(Ordering::Acquire)
    }

    /// The journal for the tables that exist once for each replica group.
    #[must_use]
    pub fn of_group(&self, group: usize) -> Self {
        Self { group, ..self.clone() }
    }

    /// Sets a row, or removes it with `None`. `value` is called only while the journal is on.
    pub fn set<K: Serialize, V: Serialize>(&self, table: Table<K, V>, key: K, value: impl FnOnce() -> Option<V>) {
        if self.is_on() {
            let (key, value) = (encode(&(table.0, self.group, key)), value().as_ref().map(encode));
            if let Some(store) = &mut *self.shared.store.lock().unwrap_or_else(PoisonError::into_inner) {
                store.write(&key, value.as_deref());
            }
        }
    }
}

/// The rows that an earlier process left.
#[derive(Clone, Debug)]
pub struct Saved {
    rows: Arc<BTreeMap<Vec<u8>, Vec<u8>>>,
    group: usize,
}

impl Saved {
    /// From the contents of a [`Store`].
    #[must_use]
    pub fn new(rows: BTreeMap<Vec<u8>, Vec<u8>>) -> Self {
        Self { rows: Arc::new(rows), group: 0 }
    }

    /// See [`Journal::of_group`].
    #[must_use]
    pub fn of_group(&self, group: usize) -> Self {
        Self { group, ..self.clone() }
    }

    /// All rows of a table.
    ///
    /// # Errors
    /// `InvalidData` if one cannot be decoded.
    pub fn rows<K: DeserializeOwned, V: DeserializeOwned>(&self, table: Table<K, V>) -> io::Result<Vec<(K, V)>> {
        let prefix = encode(&(table.0, self.group));
        let rows = self.rows.range(prefix.clone()..).map_while(|(key, value)| Some((key.strip_prefix(&prefix[..])?, value)));
        let rows: Result<_, postcard::DeserializerError<_, _>> =
            rows.map(|(key, value)| Ok((postcard::from_bytes(key)?, postcard::from_bytes(value)?))).collect();
        rows.map_err(|e| io::Error::new(io::ErrorKind::InvalidData, format!("table {} of the mount's journal: {e}", table.0)))
    }

    /// The row of a table that has at most one.
    ///
    /// # Errors
    /// As [`Self::rows`].
    pub fn single<V: DeserializeOwned>(&self, table: Table<(), V>) -> io::Result<Option<V>> {
        Ok(self.rows(table)?.pop().map(|((), value)| value))
    }
}
