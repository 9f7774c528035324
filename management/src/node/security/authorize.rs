//! Enforces who may send a request ([`Access`]).

use super::access::{Caller, Proof, check_credential, is_secure};
use super::clients::Clients;
use super::keys::Keys;
use super::store_access::check_store_access;
use crate::node::context::{Context, exists};
use anyhow::{Result, ensure};
use brickraft_management_protocol::internal::access::Access;
use brickraft_vocabulary::wire::FEATURES;

/// Every request passes this before its handler sees it. The error says what the caller needs.
pub async fn authorize(access: Access<'_>, caller: &Caller, cx: &Context, keys: &Keys, clients: &Clients) -> Result<()> {
    if let Access::Reader(volume) = access
        && matches!(caller.proof(&cx.cluster.view()), Proof::Credential { read_only: true, .. })
        && clients.may_mount(volume, caller, FEATURES).await.is_ok_and(|(top, _)| top == "/")
    {
        return Ok(());
    }
    let view = cx.cluster.view();
    if let (Access::Sender(volume), Some(only)) = (access, caller.receives_into(&view)) {
        ensure!(only == exists(&view, volume)?.id, "the credential is for another volume");
        return Ok(());
    }
    if access == Access::Server && is_secure(&view, keys) {
        ensure!(matches!(caller.proof(&view), Proof::Server(_) | Proof::Master), "only the cluster's servers may send this request");
    }
    check_credential(access, caller, &view, keys)?;
    if access == Access::StoreAdministrator { check_store_access(cx, caller) } else { Ok(()) }
}
