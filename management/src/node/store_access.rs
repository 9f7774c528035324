//! Keeps the management port from bypassing the store's access control in a cluster that is not secured.
//!
//! A new member receives all keys, and removing members can stop the store. etcd's API allows both only to root.

use super::access::{Caller, is_secure};
use super::admin::Admin;
use crate::protocol::Ask;
use anyhow::{Result, ensure};
use brickraft_driver::task;
use std::rc::Weak;
use std::time::Duration;

impl Admin {
    /// Whether the store's clients need a password or a certificate.
    fn store_authenticates(&self) -> bool {
        self.cluster.member().store().auth().enabled() || self.config.client_tls.authorities.is_some()
    }

    /// If the store authenticates its clients, only an administrator may change its members or issue credentials.
    pub(super) fn check_store_access(&self, ask: &Ask, caller: &Caller) -> Result<()> {
        let is_restricted = matches!(
            ask,
            Ask::PeerProbe { .. }
                | Ask::PeerDetach { .. }
                | Ask::PeerReplace { .. }
                | Ask::ClusterSecure { .. }
                | Ask::CredentialCreate { .. }
        );
        ensure!(
            !is_restricted || !self.store_authenticates() || caller.proof(&self.cluster.view()).is_administrator(),
            "the store requires a password or a client certificate: run this command as root on the server (sudo). To use a \
             credential instead, first run `brickraft cluster secure` there"
        );
        Ok(())
    }
}

/// Logs one warning, at the start or when authentication is enabled, unless the cluster is secured.
pub(super) async fn warn_if_open(admin: Weak<Admin>) {
    while let Some(admin) = admin.upgrade().filter(|admin| !is_secure(&admin.cluster.view(), &admin.keys)) {
        if admin.store_authenticates() {
            tracing::warn!(
                "the store authenticates its clients, but anyone who reaches this server can administer volumes, and without peer \
                 certificates act as a member; run `brickraft cluster secure`"
            );
            return;
        }
        drop(admin);
        task::sleep(Duration::from_secs(1)).await;
    }
}
