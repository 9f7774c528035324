//! The store's keys, a page at a time.
//!
//! The store refuses a range of which any part may not be read. So a list is put together from the ranges that the user's roles name, and
//! each is read as that user: the roles say where to look, and the store's own check says what is shown.

use crate::ApiError;
use crate::auth::Caller;
use crate::pb::etcdserverpb as pb;
use brickraft_engine::kv::auth::{Permission, PermissionKind};
use brickraft_engine::kv::types::{KeyValue, RangeRequest};
use brickraft_engine::member::MemberError;
use brickraft_net_transport::hex;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Keys on a page.
const PAGE_KEYS_MAX: usize = 50;
/// A page ends with the key that brings it to so many bytes.
const PAGE_BYTES_MAX: usize = 256 << 10;
/// Of a longer value the beginning is shown.
const VALUE_BYTES_MAX: usize = 64 << 10;

/// Any bytes, as hexadecimal digits.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct Hex(Bytes);

impl TryFrom<String> for Hex {
    type Error = &'static str;

    fn try_from(digits: String) -> Result<Self, Self::Error> {
        hex::decode(&digits).map(|bytes| Self(bytes.into())).ok_or("expected pairs of hexadecimal digits")
    }
}

impl From<Hex> for String {
    fn from(bytes: Hex) -> Self {
        hex::encode(&bytes.0)
    }
}

/// Asks for the keys with a prefix that follow a key.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ListRequest {
    prefix: Hex,
    after: Hex,
}

#[derive(Default, Serialize)]
pub(super) struct Page {
    keys: Vec<Hex>,
    /// Another page follows.
    more: bool,
}

impl Page {
    fn add(&mut self, key: Bytes) {
        self.more = self.keys.len() >= PAGE_KEYS_MAX || self.keys.iter().map(|key| key.0.len()).sum::<usize>() >= PAGE_BYTES_MAX;
        if !self.more {
            self.keys.push(Hex(key));
        }
    }
}

#[derive(Deserialize)]
pub(super) struct ValueRequest {
    key: Hex,
}

#[derive(Serialize)]
pub(super) struct Value {
    /// Up to [`VALUE_BYTES_MAX`] of it.
    value: Hex,
    /// Its whole length.
    bytes: usize,
    created: u64,
    modified: u64,
    version: u64,
    /// As etcdctl writes it.
    lease: Option<String>,
}

/// A place among the keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Bound {
    Before(Bytes),
    End,
}

impl Bound {
    fn after(key: &[u8]) -> Self {
        Self::Before([key, &[0]].concat().into())
    }

    fn after_all_with(prefix: &[u8]) -> Self {
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
        last.map_or(Self::End, |last| Self::Before([&prefix[..last], &[prefix[last] + 1]].concat().into()))
    }

    /// As etcd's requests have it.
    fn key(&self) -> Bytes {
        match self {
            Self::Before(key) => key.clone(),
            Self::End => Bytes::from_static(b"\0"),
        }
    }
}

fn range_of(permission: &Permission) -> (Bound, Bound) {
    let end = match &permission.range_end[..] {
        [] => Bound::after(&permission.key),
        [0] => Bound::End,
        _ => Bound::Before(permission.range_end.clone()),
    };
    (Bound::Before(permission.key.clone()), end)
}

/// What the caller may read, ordered by where it begins. The ranges may overlap.
async fn readable(caller: &Caller) -> Result<Vec<(Bound, Bound)>, ApiError> {
    let is_limited = !caller.grants().await?.is_everything();
    let Some((auth, Some(who))) = caller.identity().await?.filter(|_| is_limited) else { return Ok(vec![(Bound::after(b""), Bound::End)]) };
    let roles = auth.user(&who.user).into_iter().flat_map(|user| &user.roles).filter_map(|role| auth.role(role));
    let mut ranges: Vec<_> = roles.flat_map(|role| &role.permissions).filter(|p| p.kind != PermissionKind::Write).map(range_of).collect();
    ranges.sort();
    Ok(ranges)
}

pub(super) async fn list(caller: &Caller, ListRequest { prefix, after }: ListRequest) -> Result<Page, ApiError> {
    let last = Bound::after_all_with(&prefix.0);
    let mut reached = Bound::Before(prefix.0).max(Bound::after(&after.0));
    let mut page = Page::default();
    for (start, end) in readable(caller).await? {
        let (start, end) = (start.max(reached.clone()), end.min(last.clone()));
        if start < end && !page.more {
            page = fill(caller, page, &start, &end).await?;
            reached = end;
        }
    }
    Ok(page)
}

/// Adds a range's keys for as long as there is room. In portions, since a read with a limit would count all that it leaves out.
async fn fill(caller: &Caller, mut page: Page, start: &Bound, end: &Bound) -> Result<Page, ApiError> {
    let request = pb::RangeRequest { key: start.key(), range_end: end.key(), keys_only: true, serializable: true, ..Default::default() };
    let mut portions = caller.range_pages(request).await?;
    let read = tokio::task::spawn_blocking(move || {
        loop {
            let portion = portions.next_page(PAGE_BYTES_MAX).map_err(MemberError::from)?;
            portion.kvs.into_iter().for_each(|kv| page.add(kv.key));
            if page.more || portion.end.is_some() {
                return Ok(page);
            }
        }
    });
    read.await.map_err(|_| ApiError::Internal("the read was cancelled"))?
}

/// `None`: there is no such key.
pub(super) async fn value(caller: &Caller, request: ValueRequest) -> Result<Option<Value>, ApiError> {
    let (mut found, _) = caller.range(RangeRequest { key: request.key.0, ..RangeRequest::default() }, true).await?;
    Ok(found.kvs.pop().map(|KeyValue { value, create_revision, mod_revision, version, lease, .. }| Value {
        bytes: value.len(),
        value: Hex(value.slice(..value.len().min(VALUE_BYTES_MAX))),
        created: create_revision.0,
        modified: mod_revision.0,
        version,
        lease: (lease != 0).then(|| format!("{lease:016x}")),
    }))
}
