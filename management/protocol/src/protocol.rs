//! The management protocol: JSON questions and answers over one connection each (FORMAT.md, "management").

use crate::agent_call::{AgentCall, attach};
use crate::records::{AuthorityRecord, NodeRecord, VolumeRecord};
use crate::speaker::{self, Speaker};
use brickraft_brick::replica::{AdminRequest, BrickId, Conflict, GroupInfo};
pub(crate) use brickraft_client::net::request::call_encoded;
use brickraft_client::net::request::unreachable;
pub use brickraft_client::net::request::{ANSWER_TIMEOUT, AskError, BRICK_PORT, CONNECT_TIMEOUT, with_port};
#[doc(hidden)]
pub use brickraft_client::net::request::{UNKNOWN_REQUEST, decode, within_frame};
use brickraft_driver::LocalFuture;
use brickraft_driver::task::{self, Elapsed};
use brickraft_engine::types::NodeId;
use brickraft_net_transport::frame::{Preface, encode};
use brickraft_net_transport::identity::Pool;
use brickraft_net_transport::server::greet_back;
use brickraft_volume::rebalance::Rebalance;
pub use brickraft_volume::record::VolumeView;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::AsyncWriteExt;

/// A question to a server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the names are the commands'")]
pub enum Ask {
    // The operator's.
    PeerProbe {
        host: String,
    },
    PeerDetach {
        host: String,
        force: bool,
    },
    /// A server in the place of another, with all that it had.
    PeerReplace {
        old: String,
        new: String,
    },
    PeerStatus,
    PoolList,
    VolumeCreate {
        name: String,
        replica: usize,
        bricks: Vec<String>,
        force: bool,
    },
    VolumeStart {
        name: String,
        /// It may be started already.
        #[serde(default)]
        force: bool,
    },
    VolumeStop {
        name: String,
    },
    VolumeDelete {
        name: String,
    },
    /// For `migrate gluster` and `volume create ... adopt`.
    Migration {
        step: crate::migration::Step,
    },
    /// A call of a brick's agent, whose answer is not JSON alone.
    MigrationAgent {
        call: AgentCall,
    },
    VolumeList,
    VolumeInfo {
        name: Option<String>,
    },
    VolumeStatus {
        name: Option<String>,
    },
    VolumeHeal {
        name: String,
        full: bool,
    },
    VolumeHealInfo {
        name: String,
    },
    VolumeScrub {
        name: String,
    },
    /// Start a check of the namespace. Answered by [`brickraft_volume::check::Check`]; the volume's record tells its end.
    VolumeCheck {
        name: String,
        repair: bool,
    },
    /// Servers believe certificates only, and strangers change nothing; `rotate`: by a new authority.
    ClusterSecure {
        rotate: bool,
    },
    CredentialCreate {
        name: String,
        read_only: bool,
        /// Its owner keeps the key to it.
        public_key: String,
    },
    CredentialList,
    CredentialRevoke {
        name: String,
    },
    /// One brick in the place of another.
    VolumeReplaceBrick {
        name: String,
        old: String,
        new: String,
    },
    /// A brick stops for work on its disk (`start`), or begins again there.
    VolumeResetBrick {
        name: String,
        brick: String,
        start: bool,
    },
    VolumeAddBrick {
        name: String,
        /// Copies after it.
        replica: Option<usize>,
        bricks: Vec<String>,
        force: bool,
    },
    VolumeRemoveBrick {
        name: String,
        /// Copies after it.
        replica: Option<usize>,
        bricks: Vec<String>,
    },
    /// Move data to where it belongs, or stop that.
    VolumeRebalance {
        name: String,
        start: bool,
    },
    VolumeRebalanceStatus {
        name: String,
    },
    /// Move the data of whole replica groups to the others; `commit`: take these groups away, now that they hold nothing.
    VolumeRemoveGroups {
        name: String,
        bricks: Vec<String>,
        commit: bool,
    },
    /// Rebuild a volume's records from its bricks. Answered by [`crate::recovery::Report`].
    VolumeRecover {
        name: String,
        /// Directories to examine besides those that the store and the bricks' labels name.
        bricks: Vec<String>,
        /// Copies to continue from, whatever the others have.
        sources: Vec<String>,
        /// Accept the report's losses.
        force: bool,
        /// The decisions of the report that was shown; `None`: only report.
        agreed: Option<Vec<(String, crate::recovery::Action)>>,
    },
    VolumeSet {
        name: String,
        /// Names and values as they were typed; all are taken, or none.
        options: Vec<(String, String)>,
    },
    VolumeReset {
        name: String,
        /// `None`: all of them.
        option: Option<String>,
    },
    VolumeClients {
        name: String,
    },
    VolumeDetail {
        name: Option<String>,
    },
    /// How is everything? Answered by [`crate::survey::Survey`].
    Survey,
    /// What do mounts ask of a volume's bricks?
    VolumeProfile {
        name: String,
        what: crate::profile::What,
    },
    /// Answered by the store's leader, to which other servers pass it on.
    VolumeQuota {
        name: String,
        command: crate::quota::QuotaCommand,
    },
    /// A credential that may only mount `directory`, which is `VOLUME/PATH`.
    CredentialCreateConfined {
        name: String,
        directory: String,
        public_key: String,
    },
    // A mount's.
    VolumeView {
        name: String,
        /// What the mount knows (`brickraft_vocabulary::wire`); those of the first release do not say it.
        #[serde(default)]
        features: u64,
    },
    /// The same, but the answer waits until `group` has left `epoch`, for [`brickraft_volume::network::WATCH`] at most.
    WatchView {
        name: String,
        features: u64,
        group: usize,
        epoch: u64,
    },
    /// The size and free space of each group, for `df`.
    VolumeUsage {
        name: String,
    },
    /// See [`Network::entry_point`](brickraft_volume::network::Network::entry_point).
    EntryPoint {
        source: String,
    },
    // Between servers.
    /// To the leader: makes a directory to which clients are confined a project. The answer is its gfid.
    ProjectPrepare {
        volume: String,
        path: String,
    },
    /// To the leader, from a primary. The answer is a list of grants.
    UsageReport {
        brick: BrickId,
        report: brickraft_vocabulary::quota::Report,
    },
    /// The server's [`FEATURES`](brickraft_vocabulary::wire::FEATURES).
    Features,
    /// Who are you?
    Whoami,
    /// Become a member of my cluster.
    Join(JoinRequest),
    /// Take what the servers of a cluster share.
    Entrust(Handover),
    /// Check a directory and make it a brick.
    BrickPrepare {
        volume: String,
        brick: BrickId,
        path: String,
        force: bool,
    },
    /// Undo a `BrickPrepare` whose volume did not come into being, or free the bricks of a deleted volume.
    BrickRelease {
        volume: String,
        brick: BrickId,
        path: String,
    },
    /// Make a directory a brick of a volume, or take back what one left there. Answered by [`Taken`].
    BrickTake {
        volume: String,
        brick: BrickId,
        /// Nothing but this brick is wanted, with its data.
        only: Option<BrickId>,
        path: String,
        force: bool,
    },
    /// The brick is to leave its group's in-sync set, so that another one is primary. It comes back by itself.
    BrickLeave {
        brick: BrickId,
    },
    /// What does this directory say about itself? Answered by `Examined`.
    BrickExamine {
        path: String,
    },
    /// The brick is out of sync from `epoch` on, and is to be healed although it has changes that the primary lacks.
    BrickDiscard {
        brick: BrickId,
        epoch: u64,
    },
    /// Ask the brick itself.
    BrickAdmin {
        brick: BrickId,
        request: AdminRequest,
    },
    /// Which bricks run?
    BrickStatus,
    /// Which mounts use the bricks of a volume that you run?
    BrickClients {
        volume: String,
    },
    /// How is your machine? Answered by [`crate::survey::Host`].
    HostSurvey,
    /// What do mounts ask of your bricks of a volume?
    BrickProfile {
        volume: String,
        what: crate::profile::What,
    },
    /// What do your bricks of a volume lie on?
    BrickDetail {
        volume: String,
    },
    /// Give the root directory of the volume whose primary you run another owner.
    RootOwner {
        volume: String,
        uid: Option<u32>,
        gid: Option<u32>,
    },
}

/// The answer to [`Ask::BrickTake`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Taken {
    /// The brick that the directory is.
    pub brick: BrickId,
    /// It has the data of a brick that was there.
    pub was_there: bool,
    /// It lies on the root file system.
    pub on_root: bool,
    /// The server knows volumes of several groups. One of the first release does not.
    #[serde(default)]
    pub groups: bool,
}

/// What a server that is to join must know.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The cluster.
    pub cluster_id: u64,
    /// The id that the server gets.
    pub member_id: NodeId,
    /// The address that it was probed by.
    pub host: String,
    /// Where its peers will reach it.
    pub peer_urls: Vec<String>,
    /// Where clients will reach it.
    pub client_urls: Vec<String>,
    /// The members so far and their peer URLs. No map: inside a tagged enum serde reads no map with numbers for keys.
    pub members: Vec<(NodeId, Vec<String>)>,
}

/// What another server must know to be one of the cluster's.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Handover {
    /// The cluster.
    pub cluster_id: u64,
    /// The id that the server has there, or gets.
    pub member_id: NodeId,
    /// What opens the authority's key.
    pub sealing_key: Secret,
    /// The authority.
    pub authority: AuthorityRecord,
}

/// A text that is never shown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// The answer to [`Ask::Whoami`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Whoami {
    /// The server's member id.
    pub member_id: NodeId,
    /// Its cluster.
    pub cluster_id: u64,
    /// Members of its cluster.
    pub members: usize,
    /// It holds nothing that would be lost if it joined another cluster.
    pub empty: bool,
    /// The ports that it listens on for peers and clients.
    pub peer_port: u16,
    /// See `peer_port`.
    pub client_port: u16,
    /// The addresses that it tells to others, where it was told any.
    pub peer_urls: Vec<String>,
    /// See `peer_urls`.
    pub client_urls: Vec<String>,
}

/// The answer to [`Ask::PeerStatus`] and [`Ask::PoolList`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The server.
    pub node: NodeRecord,
    /// It is the one that answers.
    pub local: bool,
    /// It answers.
    pub connected: bool,
    /// It votes (a server that is just joining does not yet).
    pub voter: bool,
    /// It leads the coordination store.
    pub leader: bool,
}

/// Names one brick.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BrickName {
    /// Its id.
    pub id: BrickId,
    /// `HOST:/DIR`.
    pub name: String,
}

/// The answer to [`Ask::VolumeRebalanceStatus`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RebalanceReport {
    /// The bricks that it empties.
    pub bricks: Vec<BrickName>,
    /// How it stands.
    pub rebalance: Rebalance,
}

/// The answer to [`Ask::VolumeInfo`], one for each volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeInfo {
    /// The record.
    pub volume: VolumeRecord,
    /// Its bricks in order.
    pub bricks: Vec<BrickName>,
}

/// What a server tells of a brick that it runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunningBrick {
    /// The brick.
    pub id: BrickId,
    /// The incarnation that it runs under; 0 when it does not run.
    pub incarnation: u64,
    /// Why it does not run, when it should.
    pub error: Option<String>,
    /// The server's process.
    pub pid: u32,
    /// The server's port.
    pub port: u16,
    /// Of a primary: how many objects are to be healed on each brick of its group that is out of sync.
    #[serde(default)]
    pub entries: Vec<(BrickId, u64)>,
    /// Why it runs, but neither serves nor is healed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflict: Option<Conflict>,
    /// How long its thread or its disk has not answered.
    #[serde(default)]
    pub stalled_ms: u64,
}

/// One line of `volume status`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BrickStatus {
    /// `HOST:/DIR`.
    pub name: String,
    /// Its id.
    pub id: BrickId,
    /// Its server answers and runs it.
    pub online: bool,
    /// `primary`, `in sync`, `healing`, `out of sync`.
    pub state: String,
    /// The server's process.
    pub pid: Option<u32>,
    /// The server's port.
    pub port: Option<u16>,
    /// Why it does not run, when it should.
    pub error: Option<String>,
    /// Objects that are to be healed on it: 0 where it is in sync. None where nobody can tell.
    #[serde(default)]
    pub entries: Option<u64>,
    /// Why it neither serves nor is healed until `volume recover`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflict: Option<Conflict>,
}

/// The answer to [`Ask::VolumeStatus`], one for each volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeStatusReport {
    /// The volume.
    pub name: String,
    /// The bricks in order.
    pub bricks: Vec<BrickStatus>,
    /// The group's epochs in order.
    pub epochs: Vec<u64>,
    /// Who may mount it, for people.
    #[serde(default)]
    pub mounts: String,
}

/// A mount that uses a volume: the answer to [`Ask::VolumeClients`] and [`Ask::BrickClients`], one for each.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientStatus {
    /// The address that it comes from.
    pub address: IpAddr,
    /// The server of the pool that has it.
    pub host: Option<String>,
    /// Its session.
    pub session: u64,
    /// Since when it uses the brick that is primary, in seconds since 1970.
    pub since: u64,
    /// Bytes that the servers have read from it since it was last without a connection.
    #[serde(default)]
    pub read: u64,
    /// Bytes that they have written to it.
    #[serde(default)]
    pub written: u64,
    /// Bytes of requests and answers that they hold for it.
    #[serde(default)]
    pub held: u64,
    /// It is of a release that knows volumes of one replica group only.
    #[serde(default)]
    pub older: bool,
}

impl ClientStatus {
    /// What another server knows of the same mount.
    #[doc(hidden)]
    pub fn add(&mut self, other: &Self) {
        self.since = self.since.max(other.since);
        self.read += other.read;
        self.written += other.written;
        self.held += other.held;
    }

    /// The hosts that these come from, for a sentence; `None` when there are none.
    #[must_use]
    pub fn hosts(clients: &[Self]) -> Option<String> {
        const NAMED_MAX: usize = 10;
        let host = |c: &Self| c.host.as_ref().map_or_else(|| c.address.to_string(), |host| format!("{host} ({})", c.address));
        let hosts: BTreeSet<String> = clients.iter().map(host).collect();
        let named = hosts.iter().take(NAMED_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
        let others = hosts.len().checked_sub(NAMED_MAX).filter(|n| *n > 0).map(|n| format!(" and {n} others")).unwrap_or_default();
        (!hosts.is_empty()).then(|| named + &others)
    }
}

/// What a brick lies on: the answer to [`Ask::VolumeDetail`] and [`Ask::BrickDetail`], one for each.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BrickDetail {
    /// Its id.
    pub id: BrickId,
    /// `HOST:/DIR`.
    pub name: String,
    /// What follows, or why it is not known.
    pub disk: Result<DiskDetail, String>,
}

/// A file system.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DiskDetail {
    /// Its kind, as `ext4`.
    pub file_system: String,
    /// What is mounted, mostly a device.
    pub device: String,
    /// Where.
    pub mount: PathBuf,
    /// Bytes that are left to the brick.
    pub free_bytes: u64,
    /// Bytes in all.
    pub total_bytes: u64,
    /// Inodes that are left; 0 where the file system does not count them.
    pub free_inodes: u64,
    /// Inodes in all.
    pub total_inodes: u64,
}

/// The answer to [`Ask::VolumeHeal`], [`Ask::VolumeHealInfo`] and [`Ask::VolumeScrub`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HealReport {
    /// The volume.
    pub name: String,
    /// Its bricks, for the ids in `groups`.
    pub bricks: Vec<BrickName>,
    /// What the primary of each group says.
    pub groups: Vec<GroupInfo>,
}

/// Asks from a thread that may block, as anybody.
///
/// # Errors
/// The server's refusal, or that it cannot be reached.
pub fn ask<T: DeserializeOwned>(address: &str, ask: &Ask, timeout: Duration) -> Result<T, AskError> {
    ask_as(&Speaker::Anybody, address, ask, timeout)
}

/// Asks from a thread that may block.
///
/// # Errors
/// The server's refusal, or that it cannot be reached.
pub fn ask_as<T: DeserializeOwned>(speaker: &Speaker, address: &str, ask: &Ask, timeout: Duration) -> Result<T, AskError> {
    decode(address, &call_as(speaker, address, ask, timeout)?)
}

/// The same without decoding the answer.
pub(crate) fn call_as(speaker: &Speaker, address: &str, ask: &Ask, timeout: Duration) -> Result<Bytes, AskError> {
    call_encoded(speaker, address, &encode_ask(ask).map_err(AskError::Refused)?, timeout)
}

fn encode_ask(ask: &Ask) -> Result<Vec<u8>, String> {
    let json = serde_json::to_vec(ask).expect("plain data");
    within_frame("request", if let Ask::MigrationAgent { call } = ask { attach(&json, &call.request) } else { json })
}

/// Asks from a task, as the server whose thread runs it.
///
/// # Errors
/// The server's refusal, or that it cannot be reached.
pub async fn ask_async<T: DeserializeOwned>(address: &str, ask: &Ask, timeout: Duration) -> Result<T, AskError> {
    decode(address, &answer_within(address, timeout, exchange(speaker::current(), address, ask)).await?)
}

/// Sends `ask` on a new connection, as the server that `pool` belongs to, and reads the answer.
#[doc(hidden)]
pub fn exchange<'a>(pool: Option<Pool>, address: &'a str, ask: &'a Ask) -> LocalFuture<'a, std::io::Result<Bytes>> {
    Box::pin(async move { round_trip(pool, address, ask, &encode_ask(ask).map_err(std::io::Error::other)?).await })
}

/// The same for an encoded request that is not an [`Ask`].
#[doc(hidden)]
pub fn exchange_json(pool: Option<Pool>, address: &str, request: Vec<u8>) -> LocalFuture<'_, std::io::Result<Bytes>> {
    Box::pin(
        async move { round_trip(pool, address, &Ask::Features, &within_frame("request", request).map_err(std::io::Error::other)?).await },
    )
}

/// The connection is secured as for `kind`.
async fn round_trip(pool: Option<Pool>, address: &str, kind: &Ask, request: &[u8]) -> std::io::Result<Bytes> {
    let mut stream = speaker::connect_as(pool.as_ref(), address, kind).await?;
    stream.write_all(&Preface::Management.bytes()).await?;
    stream.write_all(&encode(0, &[], 0)).await?;
    stream.write_all(&encode(1, request, 0)).await?;
    stream.flush().await?;
    Ok(greet_back(stream).await?.head)
}

/// Waits for the answer of the server at `address`.
#[doc(hidden)]
pub async fn answer_within(address: &str, timeout: Duration, answer: LocalFuture<'_, std::io::Result<Bytes>>) -> Result<Bytes, AskError> {
    match task::timeout(timeout, answer).await {
        Ok(Ok(answer)) => Ok(answer),
        // With TLS 1.3, a rejected client certificate shows only at the first read.
        Ok(Err(e)) => Err(unreachable(address)(brickraft_net_transport::identity::explain(e))),
        Err(Elapsed) => Err(unreachable(address)(ErrorKind::TimedOut.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_survives_the_wire() {
        let request = JoinRequest {
            cluster_id: u64::MAX,
            member_id: NodeId(7),
            host: "h2".into(),
            peer_urls: vec!["http://h2:2380".into()],
            client_urls: Vec::new(),
            members: vec![(NodeId(u64::MAX), vec!["http://h1:2380".into()])],
        };
        let text = serde_json::to_vec(&Ask::Join(request.clone())).expect("encode");
        let Ok(Ask::Join(back)) = serde_json::from_slice(&text) else { panic!("{}", String::from_utf8_lossy(&text)) };
        assert_eq!(back.members, request.members);
    }

    #[test]
    fn servers_decode_the_requests_of_clients() {
        use brickraft_client::net::request::Ask::{EntryPoint, VolumeUsage, VolumeView, WatchView};
        for request in [
            VolumeView { name: "v".into(), features: 1 },
            WatchView { name: "v".into(), features: 1, group: 2, epoch: 3 },
            VolumeUsage { name: "v".into() },
            EntryPoint { source: "v/d".into() },
        ] {
            let sent = serde_json::to_vec(&request).expect("encode");
            assert_eq!(encode_ask(&serde_json::from_slice(&sent).expect("decode")), Ok(sent));
        }
    }

    #[test]
    fn ports_are_added_where_missing() {
        assert_eq!(with_port("host"), "host:24007");
        assert_eq!(with_port("10.0.0.1:7"), "10.0.0.1:7");
        assert_eq!(with_port("[::1]:7"), "[::1]:7");
        assert_eq!(with_port("[::1]"), "[::1]:24007");
        assert_eq!(with_port("fd00::2"), "[fd00::2]:24007");
    }
}
