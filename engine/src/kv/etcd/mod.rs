//! etcd's database format, which is also that of our snapshots. See FORMAT.md, "Snapshot file".

pub(super) mod bbolt;
mod export;
pub(super) mod import;
mod schema;
#[cfg(test)]
mod tests;

pub use import::EtcdInventory;
