//! Keeps the management port from bypassing the store's access control in a cluster that is not secured.
//!
//! A new member receives all keys, and removing members can stop the store. etcd's API allows both only to root.

use super::access::{Caller, Proof, is_secure};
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
    if store_authenticates(cx) { check_proof(ask, &caller.proof(&cx.cluster.view())) } else { Ok(()) }
}

fn check_proof(ask: &Ask, proof: &Proof) -> Result<()> {
    ensure!(
        !is_restricted(ask) || proof.is_administrator(),
        "the store requires a password or a client certificate: run this command as root on the server (sudo). To use a \
         credential instead, first run `brickraft cluster secure` there"
    );
    Ok(())
}

/// There is no wildcard, so that a new request does not compile until it is classified.
const fn is_restricted(ask: &Ask) -> bool {
    match ask {
        Ask::PeerProbe { .. }
        | Ask::PeerDetach { .. }
        | Ask::PeerReplace { .. }
        | Ask::ClusterSecure { .. }
        | Ask::CredentialCreate { .. }
        | Ask::CredentialCreateConfined { .. } => true,
        Ask::PeerStatus
        | Ask::PoolList
        | Ask::VolumeCreate { .. }
        | Ask::VolumeStart { .. }
        | Ask::VolumeStop { .. }
        | Ask::VolumeDelete { .. }
        | Ask::Migration { .. }
        | Ask::MigrationAgent { .. }
        | Ask::VolumeList
        | Ask::VolumeInfo { .. }
        | Ask::VolumeStatus { .. }
        | Ask::VolumeHeal { .. }
        | Ask::VolumeHealInfo { .. }
        | Ask::VolumeScrub { .. }
        | Ask::VolumeCheck { .. }
        | Ask::CredentialList
        | Ask::CredentialRevoke { .. }
        | Ask::VolumeReplaceBrick { .. }
        | Ask::VolumeResetBrick { .. }
        | Ask::VolumeAddBrick { .. }
        | Ask::VolumeRemoveBrick { .. }
        | Ask::VolumeRebalance { .. }
        | Ask::VolumeRebalanceStatus { .. }
        | Ask::VolumeRemoveGroups { .. }
        | Ask::VolumeRecover { .. }
        | Ask::VolumeSet { .. }
        | Ask::VolumeReset { .. }
        | Ask::VolumeClients { .. }
        | Ask::VolumeDetail { .. }
        | Ask::Survey
        | Ask::VolumeProfile { .. }
        | Ask::VolumeQuota { .. }
        | Ask::VolumeView { .. }
        | Ask::WatchView { .. }
        | Ask::VolumeUsage { .. }
        | Ask::EntryPoint { .. }
        | Ask::ProjectPrepare { .. }
        | Ask::UsageReport { .. }
        | Ask::Features
        | Ask::Whoami
        | Ask::Join(_)
        | Ask::Entrust(_)
        | Ask::BrickPrepare { .. }
        | Ask::BrickRelease { .. }
        | Ask::BrickTake { .. }
        | Ask::BrickLeave { .. }
        | Ask::BrickExamine { .. }
        | Ask::BrickDiscard { .. }
        | Ask::BrickAdmin { .. }
        | Ask::BrickStatus
        | Ask::BrickClients { .. }
        | Ask::HostSurvey
        | Ask::BrickProfile { .. }
        | Ask::BrickDetail { .. }
        | Ask::RootOwner { .. } => false,
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_administrators_change_members_or_issue_credentials() {
        let credential = |read_only| Proof::Credential { name: "c".into(), read_only };
        let allowed =
            |ask: &Ask| [Proof::None, credential(true), credential(false), Proof::Master].map(|proof| check_proof(ask, &proof).is_ok());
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
