//! Keeps the management port from bypassing the store's access control in a cluster that is not secured.
//!
//! A new member receives all keys, and removing members can stop the store. etcd's API allows both only to root.

use super::access::{Caller, is_secure};
use super::keys::Keys;
use crate::node::context::{Context, Progress, Worker};
use crate::protocol::Ask;
use anyhow::{Result, ensure};
use std::rc::Rc;
use std::time::Duration;

/// Whether the store's clients need a password or a certificate.
fn store_authenticates(cx: &Context) -> bool {
    cx.cluster.member().store().auth().enabled() || cx.config.client_tls.authorities.is_some()
}

/// If the store authenticates its clients, only an administrator may change its members or issue credentials.
pub fn check_store_access(cx: &Context, ask: &Ask, caller: &Caller) -> Result<()> {
    let is_restricted = matches!(
        ask,
        Ask::PeerProbe { .. }
            | Ask::PeerDetach { .. }
            | Ask::PeerReplace { .. }
            | Ask::ClusterSecure { .. }
            | Ask::CredentialCreate { .. }
            | Ask::CredentialCreateConfined { .. }
    );
    ensure!(
        !is_restricted || !store_authenticates(cx) || caller.proof(&cx.cluster.view()).is_administrator(),
        "the store requires a password or a client certificate: run this command as root on the server (sudo). To use a \
         credential instead, first run `brickraft cluster secure` there"
    );
    Ok(())
}

/// Logs one warning, at the start or when authentication is enabled, unless the cluster is secured.
pub struct OpenPortWarning(pub Rc<Context>, pub Keys);

impl Worker for OpenPortWarning {
    const INTERVAL: Duration = Duration::from_secs(1);

    async fn work(&mut self) -> Result<Progress> {
        if !is_secure(&self.0.cluster.view(), &self.1) {
            if !store_authenticates(&self.0) {
                return Ok(Progress::Idle);
            }
            tracing::warn!(
                "the store authenticates its clients, but anyone who reaches this server can administer volumes, and without peer \
                 certificates act as a member; run `brickraft cluster secure`"
            );
        }
        Ok(Progress::Done)
    }
}
