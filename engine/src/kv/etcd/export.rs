//! Writes the store as a snapshot that etcd's tools read.

use super::bbolt::{Builder, Layout, Output};
use super::schema::{self, KeyValue, Lease, Origin, Role, User, encode_revision};
use crate::kv::auth::AuthState;
use crate::kv::backup::{BackupError, HASH_BYTES};
use crate::kv::base::{Base, BaseKeyspace, read_state_of};
use crate::kv::codec::{AUTH, LEASES, Rev};
use crate::kv::store::lease_info;
use crate::kv::{SNAPSHOT_CHUNK_BYTES_MAX, Store, StoreError};
use bytes::{Bytes, BytesMut};
use prost::Message;
use redb::ReadableTable as _;
use ring::digest::{Context, SHA256};
use std::io;

impl Store {
    /// Writes a snapshot of this moment in etcd's format, while writes go on. `send` gets each chunk, and the number of bytes that
    /// follow it.
    ///
    /// # Errors
    /// The store cannot be read, or `send` fails.
    pub fn write_etcd_snapshot(&self, cluster_id: u64, send: &mut dyn FnMut(Bytes, u64) -> io::Result<()>) -> Result<(), BackupError> {
        self.checkpoint()?;
        let base = self.inner.base();
        let layout = write(&base, cluster_id, Layout::default(), &mut |_| Ok(()))?;
        let (mut pending, mut hash, mut left) = (BytesMut::new(), Context::new(&SHA256), layout.bytes() + HASH_BYTES);
        let written = write(&base, cluster_id, layout, &mut |bytes| {
            hash.update(bytes);
            pending.extend_from_slice(bytes);
            while pending.len() >= SNAPSHOT_CHUNK_BYTES_MAX {
                left -= SNAPSHOT_CHUNK_BYTES_MAX as u64;
                send(pending.split_to(SNAPSHOT_CHUNK_BYTES_MAX).freeze(), left)?;
            }
            Ok(())
        })?;
        assert_eq!(written, layout, "a checkpoint does not change");
        pending.extend_from_slice(hash.finish().as_ref());
        Ok(send(pending.freeze(), 0)?)
    }
}

fn write(base: &Base, cluster_id: u64, layout: Layout, output: Output<'_>) -> Result<Layout, BackupError> {
    let mut file = Builder::new(layout, output)?;
    for (keyspace, bucket) in base.keyspaces.iter().zip([schema::KEY, schema::OWN_KEY]) {
        write_history(keyspace, &mut file)?;
        file.end_bucket(bucket)?;
    }
    let (state, membership) = read_state_of(&base.txn)?;
    let [user, system] = state.keyspaces;
    file.put(schema::CONSISTENT_INDEX, &state.applied.0.to_be_bytes())?;
    if user.compact > 0 {
        for key in [schema::FINISHED_COMPACTION, schema::SCHEDULED_COMPACTION] {
            file.put(key, &encode_revision(Rev { main: user.compact, sub: 0 }, false))?;
        }
    }
    file.end_bucket(schema::META)?;
    file.put(schema::ORIGIN, &Origin { cluster_id, term: state.term.0, membership, compacted: system.compact }.encode_to_vec())?;
    file.end_bucket(schema::OWN_META)?;
    let table = |name| base.txn.open_table(name).map_err(StoreError::from);
    for row in table(LEASES)?.range(..).map_err(StoreError::from)? {
        let (key, value) = row.map_err(StoreError::from)?;
        let lease = lease_info(key.value(), value.value())?;
        file.put(key.value(), &Lease { id: lease.id, ttl_s: lease.ttl_s }.encode_to_vec())?;
    }
    file.end_bucket(schema::LEASE)?;
    write_auth(&AuthState::load(&table(AUTH)?)?, &mut file)?;
    schema::LEFT_EMPTY.into_iter().try_for_each(|bucket| file.end_bucket(bucket))?;
    Ok(file.finish()?)
}

/// Compacted changes that are not collected yet go along. The next compaction removes them, in etcd too.
fn write_history(keyspace: &BaseKeyspace, file: &mut Builder<'_>) -> Result<(), BackupError> {
    let mut written = Ok(());
    keyspace.for_each_logged(Rev::NONE, Rev { main: u64::MAX, sub: 0 }, |rev, change| {
        let record = KeyValue {
            key: Bytes::copy_from_slice(change.key),
            value: Bytes::copy_from_slice(change.value),
            create_revision: change.create,
            mod_revision: if change.delete { 0 } else { rev.main },
            version: change.version,
            lease: change.lease,
        };
        written = file.put(&encode_revision(rev, change.delete), &record.encode_to_vec());
        Ok(written.is_ok())
    })?;
    Ok(written?)
}

fn write_auth(auth: &AuthState, file: &mut Builder<'_>) -> io::Result<()> {
    file.put(schema::AUTH_ENABLED, &[u8::from(auth.enabled())])?;
    file.put(schema::AUTH_REVISION, &auth.revision().to_be_bytes())?;
    file.end_bucket(schema::AUTH)?;
    for (name, user) in auth.user_names().filter_map(|name| Some((name, auth.user(name)?))) {
        file.put(name.as_bytes(), &User::of(name, user).encode_to_vec())?;
    }
    file.end_bucket(schema::USERS)?;
    for (name, role) in auth.role_names().filter_map(|name| Some((name, auth.role(name)?))) {
        file.put(name.as_bytes(), &Role::of(name, role).encode_to_vec())?;
    }
    file.end_bucket(schema::ROLES)
}
