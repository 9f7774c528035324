//! Who speaks on the brick port, and what is open to whom.
//!
//! In a cluster that is not secure, whoever reaches the port may do anything, as with GlusterFS. In a secure one (`cluster secure`)
//! the state of servers and volumes is public, file names require a credential, and changes require an administrator ([`Proof`]).

use super::keys::Keys;
use crate::protocol::Ask;
use crate::records::{ClusterView, ConfinementRecord, VolumeRecord};
use anyhow::{Result, bail, ensure};
use brickraft_engine::types::NodeId;
use brickraft_management_protocol::internal::access::{Access, of_ask};
use brickraft_net::identity::{CREDENTIALS, Guard, Shown};
use brickraft_volume::options::Options;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

/// A credential for geo-replication is confined to this prefix and a volume's id. No volume has such a name, so no release lets it mount.
const RECEIVES: &str = "receive:";
const ONLY_SENDS: &str = "the credential can only send geo-replication to its volume";

/// The confinement of a credential with which another cluster sends to `volume`.
pub(crate) fn receive_only(volume: &VolumeRecord) -> ConfinementRecord {
    ConfinementRecord { volume: format!("{RECEIVES}{}", volume.id), path: String::new() }
}

/// The volume id in the result of [`receive_only`].
pub(crate) fn receiving_volume(only: &ConfinementRecord) -> Option<&str> {
    only.volume.strip_prefix(RECEIVES)
}

/// Who opened a connection.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Where it comes from; an IPv4 address as such.
    pub address: IpAddr,
    /// The certificate that was shown, signed by an authority of the cluster.
    pub shown: Option<Shown>,
    /// He is root on this machine, or the user who runs this server.
    pub is_master: bool,
}

/// What a caller has proved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proof {
    /// Nothing.
    None,
    /// That he is the master of this machine.
    Master,
    /// That it is this server of the pool.
    Server(NodeId),
    /// That he has this credential.
    Credential {
        /// Its name.
        name: String,
        /// It changes nothing.
        read_only: bool,
    },
}

impl Proof {
    /// Root on the server, another server, or a credential that is not read-only.
    pub(crate) const fn is_administrator(&self) -> bool {
        matches!(self, Self::Master | Self::Server(_) | Self::Credential { read_only: false, .. })
    }
}

impl Caller {
    /// This server itself.
    pub const OURSELVES: Self = Self { address: IpAddr::V4(Ipv4Addr::LOCALHOST), shown: None, is_master: true };

    /// Somebody at that address who has proved nothing.
    #[must_use]
    pub const fn at(address: IpAddr) -> Self {
        Self { address, shown: None, is_master: false }
    }

    /// What he has proved, as the records are now: servers leave, and credentials are revoked.
    #[must_use]
    pub fn proof(&self, view: &ClusterView) -> Proof {
        let Some(shown) = self.shown.as_ref().filter(|_| !self.is_master) else {
            return if self.is_master { Proof::Master } else { Proof::None };
        };
        if let Some(id) = shown.server().map(NodeId).filter(|id| view.nodes.contains_key(id)) {
            return Proof::Server(id);
        }
        match view.credentials.get(&shown.name) {
            Some(record) if shown.unit == CREDENTIALS && record.serial == shown.serial && self.receives_into(view).is_none() => {
                Proof::Credential { name: shown.name.clone(), read_only: record.read_only }
            }
            _ => Proof::None,
        }
    }

    /// The directory that the caller's credential is limited to.
    pub(crate) fn confinement<'a>(&self, view: &'a ClusterView) -> Option<&'a ConfinementRecord> {
        view.confinements.get(&self.shown.as_ref().filter(|shown| shown.unit == CREDENTIALS)?.name)
    }

    /// The id of the volume to which the caller's credential may send. Such a credential is no [`Proof`] of anything else.
    pub(crate) fn receives_into<'a>(&self, view: &'a ClusterView) -> Option<&'a str> {
        let shown = self.shown.as_ref()?;
        view.credentials.get(&shown.name).filter(|record| record.serial == shown.serial)?;
        receiving_volume(self.confinement(view)?)
    }

    /// Whether this is the server with that id, as far as that must be proved.
    #[must_use]
    pub fn is_server(&self, id: NodeId, view: &ClusterView, keys: &Keys) -> bool {
        keys.guard() != Guard::Closed || self.proof(view) == Proof::Server(id)
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}

/// Whether strangers change nothing here.
#[must_use]
pub fn is_secure(view: &ClusterView, keys: &Keys) -> bool {
    keys.guard() != Guard::Open || view.authority().is_some_and(|authority| authority.secure)
}

/// Refuses a question of who may not ask it.
///
/// # Errors
/// What he needs.
pub fn check(ask: &Ask, caller: &Caller, view: &ClusterView, keys: &Keys) -> Result<()> {
    check_credential(of_ask(ask), caller, view, keys)
}

/// The part of [`authorize`](super::authorize) that depends only on the caller's credential.
pub(super) fn check_credential(access: Access<'_>, caller: &Caller, view: &ClusterView, keys: &Keys) -> Result<()> {
    match access {
        Access::Unsecured => {
            // A lone server looks for itself whether it is free to join.
            ensure!(keys.guard() == Guard::Open, "it belongs to a secured cluster of its own; empty its data directory first");
            return Ok(());
        }
        Access::Anyone | Access::Mount => return Ok(()),
        _ if !is_secure(view, keys) => return Ok(()),
        _ => {}
    }
    match caller.proof(view) {
        Proof::Master | Proof::Server(_) | Proof::Credential { read_only: false, .. } => Ok(()),
        Proof::Credential { .. } if access == Access::Credential => Ok(()),
        Proof::Credential { name, .. } => bail!("the credential {name} is read-only and cannot run this command"),
        Proof::None if caller.receives_into(view).is_some() => bail!(ONLY_SENDS),
        Proof::None if caller.shown.is_some() => {
            bail!("the credential is no longer valid: it was revoked or recreated (brickraft credential list)")
        }
        Proof::None => bail!(
            "the cluster is secured: run this command as root on one of its servers (sudo), or pass --credential FILE (create one \
             there with `brickraft credential create NAME`)"
        ),
    }
}

/// Refuses a mount without the certificate that the volume asks for (`client.ssl`, `auth.ssl-allow`).
///
/// # Errors
/// What it needs.
pub fn check_certificate(volume: &str, options: Options<'_>, caller: &Caller, view: &ClusterView) -> Result<()> {
    ensure!(caller.receives_into(view).is_none(), "Volume {volume} may not be mounted: {ONLY_SENDS}");
    if !options.needs_certificate() {
        return Ok(());
    }
    match caller.proof(view) {
        Proof::Server(_) => Ok(()),
        Proof::Credential { name, .. } if options.allows_certificate(&name) => Ok(()),
        Proof::Credential { name, .. } => {
            bail!("Volume {volume} does not allow the credential {name} (brickraft volume get {volume} auth.ssl-allow)")
        }
        _ if view.authority().is_none() => {
            bail!("Volume {volume} requires a certificate (client.ssl); run `brickraft cluster secure` first")
        }
        _ if caller.shown.is_some() => {
            bail!("Volume {volume}: the credential is no longer valid: it was revoked or recreated (brickraft credential list)")
        }
        _ => bail!(
            "Volume {volume} requires a certificate (client.ssl): run `brickraft credential create NAME` on a server, and mount with \
             -o credential=FILE"
        ),
    }
}

/// Who may mount a volume with these options, for people.
#[must_use]
pub fn who_may_mount(options: Options<'_>) -> String {
    let who = match (options.needs_certificate(), options.allow().to_string()) {
        (true, _) => "clients with a credential (client.ssl, auth.ssl-allow)".to_owned(),
        (false, hosts) if hosts == "*" => "any host that can reach port 24007 of its servers (options auth.allow, client.ssl)".to_owned(),
        (false, hosts) => format!("{hosts} (auth.allow)"),
    };
    let reject = options.reject().to_string();
    if reject == "none" { who } else { format!("{who}, except {reject} (auth.reject)") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::{CredentialRecord, NodeRecord, credential_key, node_key};

    fn shown(unit: &str, name: &str, serial: &str) -> Caller {
        let shown = Shown { unit: unit.into(), name: name.into(), serial: serial.into() };
        Caller { shown: Some(shown), ..Caller::at(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9))) }
    }

    #[test]
    fn a_proof_is_worth_what_the_records_say() {
        let mut view = ClusterView::default();
        let node = NodeRecord { id: NodeId(7), host: "h7".into(), address: "h7:24007".into() };
        let good = CredentialRecord { serial: "40".into(), read_only: true, generation: 1, made: 0 };
        view.apply(node_key(node.id).as_bytes(), Some(&serde_json::to_vec(&node).expect("plain")), 1);
        view.apply(credential_key("backup").as_bytes(), Some(&serde_json::to_vec(&good).expect("plain")), 2);
        let of = |caller: Caller| caller.proof(&view);
        assert_eq!(of(shown("server", "0000000000000007", "1")), Proof::Server(NodeId(7)));
        assert_eq!(of(shown("server", "0000000000000008", "1")), Proof::None, "it has left");
        assert_eq!(of(shown("credential", "backup", "40")), Proof::Credential { name: "backup".into(), read_only: true });
        assert_eq!(of(shown("credential", "backup", "41")), Proof::None, "one that was made before");
        assert_eq!(of(shown("credential", "0000000000000007", "1")), Proof::None, "a credential is no server");
        assert_eq!(of(shown("server", "backup", "40")), Proof::None);
        assert_eq!(of(Caller::OURSELVES), Proof::Master);
    }
}
