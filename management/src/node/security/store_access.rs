//! Keeps the management port from bypassing the store's access control in a cluster that is not secured.
//!
//! A new member receives all keys, and removing members can stop the store. etcd's API allows both only to root.

use super::access::{Caller, Proof, is_secure};
use super::keys::Keys;
use crate::node::context::{Context, Progress, Worker};
use anyhow::{Result, ensure};
use std::rc::Rc;
use std::time::Duration;

/// Whether the store's clients need a password or a certificate.
fn store_authenticates(cx: &Context) -> bool {
    cx.cluster.member().store().auth().enabled() || cx.config.client_tls.authorities.is_some()
}

/// If the store authenticates its clients, only an administrator may change its members or issue credentials.
pub(super) fn check_store_access(cx: &Context, caller: &Caller) -> Result<()> {
    if store_authenticates(cx) { check_proof(&caller.proof(&cx.cluster.view())) } else { Ok(()) }
}

fn check_proof(proof: &Proof) -> Result<()> {
    ensure!(
        proof.is_administrator(),
        "the store requires a password or a client certificate: run this command as root on the server (sudo). To use a \
         credential instead, first run `brickraft cluster secure` there"
    );
    Ok(())
}

/// Logs one warning, at the start or when authentication is enabled, unless the cluster is secured.
pub struct OpenPortWarning(pub Rc<Context>, pub Keys);

impl Worker for OpenPortWarning {
    const NAME: &'static str = "open-port-warning";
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Ask;
    use brickraft_management_protocol::internal::access::{Access, of_ask};

    #[test]
    fn only_administrators_change_members_or_issue_credentials() {
        let credential = |read_only| Proof::Credential { name: "c".into(), read_only };
        let proofs = [Proof::None, credential(true), credential(false), Proof::Master];
        let allowed = |ask: &Ask| proofs.each_ref().map(|proof| of_ask(ask) != Access::StoreAdministrator || check_proof(proof).is_ok());
        for ask in [
            Ask::PeerProbe { host: "h".into() },
            Ask::PeerDetach { host: "h".into(), force: false },
            Ask::PeerReplace { old: "h".into(), new: "i".into() },
            Ask::ClusterSecure { rotate: false },
            Ask::CredentialCreate { name: "c".into(), read_only: true, public_key: String::new() },
            Ask::CredentialCreateConfined { name: "c".into(), directory: "v/d".into(), public_key: String::new() },
        ] {
            assert_eq!(allowed(&ask), [false, false, true, true], "{ask:?}");
        }
        assert_eq!([Ask::PeerStatus, Ask::VolumeList].each_ref().map(allowed), [[true; 4]; 2]);
    }
}
