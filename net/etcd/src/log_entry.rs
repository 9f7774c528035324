//! Translates the entries of etcd's Raft log into our commands, for `brickraft migrate etcd`.

use super::auth::{BCRYPT_COST_DEFAULT, permission};
use super::convert;
use super::pb::etcdserverpb as pb;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use brickraft_engine::kv::Alarm;
use brickraft_engine::kv::auth::{AuthCommand, Identity};
use brickraft_engine::kv::types::{Command, Keyspace::User};
use brickraft_engine::types::{NodeId, Revision};
use bytes::Bytes;
use pb::alarm_request::AlarmAction;
use prost::{DecodeError, Message, Oneof};

/// Both encodings of a request of the v2 API have this field, and no other entry has.
#[derive(Message)]
struct V2Probe {
    #[prost(bytes = "bytes", optional, tag = 2)]
    method: Option<Bytes>,
}

#[derive(Message)]
struct Entry {
    #[prost(message, optional, tag = 100)]
    header: Option<Header>,
    #[prost(oneof = "Request", tags = "4, 5, 6, 7, 8, 9, 10, 1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204")]
    request: Option<Request>,
}

#[derive(Message)]
struct Header {
    #[prost(uint64, tag = 1)]
    id: u64,
    #[prost(string, tag = 2)]
    user: String,
    #[prost(uint64, tag = 3)]
    auth_revision: u64,
}

/// The requests that change keys, leases, alarms or users.
#[derive(Oneof)]
enum Request {
    #[prost(message, tag = 4)]
    Put(pb::PutRequest),
    #[prost(message, tag = 5)]
    DeleteRange(pb::DeleteRangeRequest),
    #[prost(message, tag = 6)]
    Txn(pb::TxnRequest),
    #[prost(message, tag = 7)]
    Compaction(pb::CompactionRequest),
    #[prost(message, tag = 8)]
    LeaseGrant(pb::LeaseGrantRequest),
    #[prost(message, tag = 9)]
    LeaseRevoke(pb::LeaseRevokeRequest),
    #[prost(message, tag = 10)]
    Alarm(pb::AlarmRequest),
    #[prost(message, tag = 1000)]
    AuthEnable(pb::AuthEnableRequest),
    #[prost(message, tag = 1011)]
    AuthDisable(pb::AuthDisableRequest),
    #[prost(message, tag = 1100)]
    UserAdd(pb::AuthUserAddRequest),
    #[prost(message, tag = 1101)]
    UserDelete(pb::AuthUserDeleteRequest),
    #[prost(message, tag = 1103)]
    UserChangePassword(pb::AuthUserChangePasswordRequest),
    #[prost(message, tag = 1104)]
    UserGrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = 1105)]
    UserRevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = 1200)]
    RoleAdd(pb::AuthRoleAddRequest),
    #[prost(message, tag = 1201)]
    RoleDelete(pb::AuthRoleDeleteRequest),
    #[prost(message, tag = 1203)]
    RoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = 1204)]
    RoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
}

/// The command of a normal entry, and its sender. `None`: it changes nothing that we keep, or etcd rejects it in any state.
///
/// # Errors
/// The entry is damaged.
pub fn decode(data: Bytes) -> Result<Option<(Command, Option<Identity>)>, DecodeError> {
    if V2Probe::decode(data.clone())?.method.is_some() {
        return Ok(None);
    }
    let Entry { header, request } = Entry::decode(data)?;
    let Header { id, user, auth_revision } = header.unwrap_or_default();
    let sender = (!user.is_empty()).then_some(Identity { user, revision: auth_revision });
    Ok(request.and_then(|request| command(request, id)).map(|command| (command, sender)))
}

fn command(request: Request, id: u64) -> Option<Command> {
    use Command::Auth;
    Some(match request {
        Request::Put(r) => Command::Put(User, convert::put(r)),
        Request::DeleteRange(r) => Command::DeleteRange(User, convert::delete_range(r)),
        Request::Txn(r) => Command::Txn(User, convert::txn(r).ok()?),
        Request::Compaction(r) => Command::Compact { keyspace: User, revision: Revision(r.revision.try_into().ok()?) },
        Request::LeaseGrant(r) => Command::LeaseGrant { id: r.id, ttl_s: r.ttl },
        Request::LeaseRevoke(r) => Command::LeaseRevoke { id: r.id },
        Request::Alarm(r) if r.action() == AlarmAction::Get => return None,
        Request::Alarm(r) => {
            let alarm = Alarm { member: NodeId(r.member_id), kind: super::maintenance::alarm_type(r.alarm)? };
            Command::Alarm { activate: r.action() == AlarmAction::Activate, alarm }
        }
        Request::AuthEnable(_) => Auth(AuthCommand::Enable { token_key: Bytes::new() }),
        Request::AuthDisable(_) => Auth(AuthCommand::Disable),
        Request::UserAdd(r) if r.options.is_some_and(|o| o.no_password) => Auth(AuthCommand::UserAdd { name: r.name, password_hash: None }),
        Request::UserAdd(r) => Auth(AuthCommand::UserAdd { password_hash: Some(hash(&r.password, &r.hashed_password, id)?), name: r.name }),
        Request::UserChangePassword(r) => {
            Auth(AuthCommand::UserChangePassword { password_hash: hash(&r.password, &r.hashed_password, id)?, name: r.name })
        }
        Request::UserDelete(r) => Auth(AuthCommand::UserDelete { name: r.name }),
        Request::UserGrantRole(r) => Auth(AuthCommand::UserGrantRole { user: r.user, role: r.role }),
        Request::UserRevokeRole(r) => Auth(AuthCommand::UserRevokeRole { user: r.name, role: r.role }),
        Request::RoleAdd(r) => Auth(AuthCommand::RoleAdd { name: r.name }),
        Request::RoleDelete(r) => Auth(AuthCommand::RoleDelete { name: r.role }),
        Request::RoleGrantPermission(r) => Auth(AuthCommand::RoleGrantPermission { role: r.name, permission: permission(r.perm).ok()? }),
        Request::RoleRevokePermission(r) => Auth(AuthCommand::RoleRevokePermission { role: r.role, key: r.key, range_end: r.range_end }),
    })
}

/// etcd 3.4 logs the password, and later versions its hash. The request's unique ID is the salt, so that every run gets the same hash.
/// With neither, the hash is empty and matches no password.
fn hash(password: &str, hashed: &str, request: u64) -> Option<String> {
    if password.is_empty() || !hashed.is_empty() {
        return String::from_utf8(BASE64_STANDARD.decode(hashed).ok()?).ok();
    }
    Some(bcrypt::hash_with_salt(password, BCRYPT_COST_DEFAULT, u128::from(request).to_le_bytes()).ok()?.to_string())
}
