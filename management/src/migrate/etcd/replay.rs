//! Decides the outcome of the requests in etcd's log, which also has those that etcd refused when it applied them.
//!
//! The store refuses most of them for the same reasons. But etcd's releases differ in what they check within a transaction, and a data
//! directory does not say which one wrote it. Such a transaction is kept if its sender may write its keys, and the dry run names it.

use anyhow::Result;
use brickraft_engine::kv::auth::{AuthError, Grants, Identity, ROOT};
use brickraft_engine::kv::types::{Command, TxnOp, TxnRequest};
use brickraft_engine::kv::{Store, check_command};
use bytes::Bytes;

/// Of a key in a message.
const SHOWN_BYTES_MAX: usize = 100;

fn ops(txn: &TxnRequest) -> impl Iterator<Item = &TxnOp> {
    txn.success.iter().chain(&txn.failure)
}

/// The keys and range ends that it may change.
fn writes(txn: &TxnRequest) -> Vec<(&Bytes, &[u8])> {
    let ranges = ops(txn).flat_map(|op| match op {
        TxnOp::Range(_) => Vec::new(),
        TxnOp::Put(put) => vec![(&put.key, &[][..])],
        TxnOp::DeleteRange(delete) => vec![(&delete.key, &delete.range_end[..])],
        TxnOp::Txn(nested) => writes(nested),
    });
    ranges.collect()
}

/// Whether only newer releases check some of the permissions that it needs.
fn depends_on_release(txn: &TxnRequest) -> bool {
    ops(txn).any(|op| matches!(op, TxnOp::Txn(_)) || matches!(op, TxnOp::Put(put) if put.prev_kv || put.lease != 0))
}

/// The checks of every release, and the permission to write in nested transactions.
fn check_permissions(grants: &Grants, txn: &TxnRequest) -> Result<(), AuthError> {
    txn.compare.iter().try_for_each(|compare| grants.read(&compare.key, &compare.range_end))?;
    ops(txn).try_for_each(|op| match op {
        TxnOp::Range(range) => grants.read(&range.key, &range.range_end),
        TxnOp::DeleteRange(delete) if delete.prev_kv => grants.read(&delete.key, &delete.range_end),
        _ => Ok(()),
    })?;
    writes(txn).into_iter().try_for_each(|(key, end)| grants.write(key, end))
}

/// What to apply to `store` for a request of `who`.
pub(super) fn command(store: &Store, command: Command, who: Option<Identity>) -> Result<Command> {
    let who = match &command {
        Command::Compact { .. } | Command::LeaseGrant { .. } | Command::Alarm { .. } => return Ok(command),
        Command::LeaseRevoke { id } if store.lease_keys(*id)?.is_empty() => return Ok(command),
        Command::Txn(_, txn) if store.auth().grants(who.as_ref()).and_then(|grants| check_permissions(&grants, txn)).is_ok() => {
            Some(Identity { user: ROOT.into(), revision: store.auth().revision() })
        }
        _ => who,
    };
    Ok(Command::As { who, command: command.into() })
}

/// For the dry run: why entry `index` may have another outcome than it had in etcd.
pub(super) fn doubt(index: u64, command: &Command, who: Option<&Identity>, has_users: bool) -> Option<String> {
    let Command::Txn(_, txn) = command else { return None };
    let (key, _) = *writes(txn).first()?;
    let entry = format!("log entry {index}, a transaction on \"{}\"", key[..key.len().min(SHOWN_BYTES_MAX)].escape_ascii());
    let advice = "To let etcd decide, start it once and stop it cleanly";
    if let Err(e) = check_command(command, usize::MAX) {
        return Some(format!("{entry}: it is dropped ({e}). {advice}"));
    }
    (depends_on_release(txn) && who.map_or(has_users, |who| who.user != ROOT)).then(|| {
        format!(
            "the outcome of {entry}: etcd's releases check its permissions differently. It is kept only if its sender may write its keys. \
             {advice}"
        )
    })
}
