//! Who may send each request. There is no wildcard, so a new request does not compile until it is classified.

use super::request::Request;
use crate::geo::GeoRequest;
use crate::level::LevelRequest;
use crate::pool::PoolRequest;
use crate::protocol::Ask;
use crate::snapshot::SnapshotRequest;
use crate::snapshot_job::{DiffRequest, JobRequest};
use crate::snapshot_policy::{PolicyRequest, SnapshotConfig};
use crate::split_brain::SourceRequest;
use crate::writer::WriterRequest;

/// Who may send a request to a secured cluster. In another cluster anyone may, unless the variant says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access<'a> {
    /// The answer must not name files, unless the caller may see them.
    Anyone,
    /// The handler asks the volume's options whether the caller may mount it, in every cluster.
    Mount,
    /// Any credential, read-only too.
    Credential,
    /// An administrator, or a read-only credential that may mount all of this volume.
    Reader(&'a str),
    /// An administrator, or the credential with which another cluster sends to this volume.
    Sender(&'a str),
    /// Root on the server, another server, or a credential that is not read-only.
    Administrator,
    /// It changes the store's members or issues credentials. So it also needs an administrator if the store authenticates its clients.
    StoreAdministrator,
    /// Another server, or root on this one.
    Server,
    /// Nobody: only a server that is not secured may join another cluster.
    Unsecured,
}

impl Request {
    /// Who may send it.
    pub fn access(&self) -> Access<'_> {
        match self {
            Self::Ask(ask) => of_ask(ask),
            Self::Agent(_) => Access::Administrator,
            Self::Diff(DiffRequest::SnapshotDiff { .. } | DiffRequest::SnapshotDiffPage { .. }) => Access::Administrator,
            Self::Job(
                JobRequest::SnapshotRestore { .. }
                | JobRequest::SnapshotForceRestore { .. }
                | JobRequest::SnapshotClone { .. }
                | JobRequest::SnapshotJobs { .. }
                | JobRequest::SnapshotCancel { .. },
            ) => Access::Administrator,
            Self::Geo(GeoRequest::GeoStatus { .. }, _) => Access::Anyone,
            Self::Geo(GeoRequest::GeoCall { volume, .. }, _) => Access::Sender(volume),
            Self::Geo(GeoRequest::GeoCommand { .. } | GeoRequest::GeoLimits { .. }, _) => Access::Administrator,
            Self::Geo(GeoRequest::GeoCredential { .. }, _) => Access::StoreAdministrator,
            Self::Level(LevelRequest::VolumeCreateAtLevel { .. } | LevelRequest::VolumeUpgrade { .. }) => Access::Administrator,
            Self::Pool(PoolRequest::SpareList) => Access::Anyone,
            // These settings can lead to changes of the store's members.
            Self::Pool(
                PoolRequest::PeerSetRack { .. }
                | PoolRequest::PeerMaintenance { .. }
                | PoolRequest::PoolSet { .. }
                | PoolRequest::SpareAdd { .. }
                | PoolRequest::SpareRemove { .. },
            ) => Access::StoreAdministrator,
            Self::Policy(PolicyRequest::SnapshotConfig { set, .. }) if *set == SnapshotConfig::default() => Access::Anyone,
            Self::Policy(PolicyRequest::SnapshotScheduleList { .. } | PolicyRequest::SnapshotStatus { .. }) => Access::Anyone,
            Self::Policy(
                PolicyRequest::SnapshotConfig { .. }
                | PolicyRequest::SnapshotScheduleAdd { .. }
                | PolicyRequest::SnapshotScheduleDelete { .. }
                | PolicyRequest::SnapshotSpace { .. },
            ) => Access::Administrator,
            // Records of snapshots name directories.
            Self::Snapshot(SnapshotRequest::SnapshotList { volume: Some(volume), .. }) => Access::Reader(volume),
            Self::Snapshot(
                SnapshotRequest::SnapshotList { .. } | SnapshotRequest::SnapshotCreate { .. } | SnapshotRequest::SnapshotDelete { .. },
            ) => Access::Administrator,
            Self::BrickSnapshots(_) | Self::Policy(PolicyRequest::BrickPolicies { .. }) => Access::Server,
            Self::Source(SourceRequest::VolumeChooseSource { .. } | SourceRequest::BrickChooseSource { .. }) => Access::Administrator,
            Self::Writer(WriterRequest::Writer { .. }) => Access::Mount,
        }
    }
}

/// The part of [`Request::access`] for the released enum.
pub const fn of_ask(ask: &Ask) -> Access<'static> {
    match ask {
        Ask::PeerStatus
        | Ask::PoolList
        | Ask::VolumeList
        | Ask::VolumeInfo { .. }
        | Ask::VolumeStatus { .. }
        | Ask::VolumeHealInfo { .. }
        | Ask::VolumeRebalanceStatus { .. }
        | Ask::VolumeUsage { .. }
        | Ask::VolumeClients { .. }
        | Ask::VolumeDetail { .. }
        | Ask::Features
        | Ask::Whoami
        | Ask::BrickStatus
        | Ask::BrickClients { .. }
        | Ask::BrickDetail { .. }
        | Ask::Survey
        | Ask::HostSurvey => Access::Anyone,
        Ask::VolumeView { .. } | Ask::WatchView { .. } | Ask::EntryPoint { .. } => Access::Mount,
        Ask::VolumeProfile { what, .. } if what.only_reads() => Access::Credential,
        Ask::PeerProbe { .. }
        | Ask::PeerDetach { .. }
        | Ask::PeerReplace { .. }
        | Ask::ClusterSecure { .. }
        | Ask::CredentialCreate { .. }
        | Ask::CredentialCreateConfined { .. } => Access::StoreAdministrator,
        Ask::Join(_) | Ask::Entrust(_) => Access::Unsecured,
        Ask::VolumeCreate { .. }
        | Ask::VolumeStart { .. }
        | Ask::VolumeStop { .. }
        | Ask::VolumeDelete { .. }
        | Ask::Migration { .. }
        | Ask::MigrationAgent { .. }
        | Ask::VolumeHeal { .. }
        | Ask::VolumeScrub { .. }
        | Ask::VolumeCheck { .. }
        | Ask::CredentialList
        | Ask::CredentialRevoke { .. }
        | Ask::VolumeReplaceBrick { .. }
        | Ask::VolumeResetBrick { .. }
        | Ask::VolumeAddBrick { .. }
        | Ask::VolumeRemoveBrick { .. }
        | Ask::VolumeRebalance { .. }
        | Ask::VolumeRemoveGroups { .. }
        | Ask::VolumeRecover { .. }
        | Ask::VolumeSet { .. }
        | Ask::VolumeReset { .. }
        | Ask::VolumeProfile { .. }
        | Ask::VolumeQuota { .. }
        | Ask::ProjectPrepare { .. }
        | Ask::UsageReport { .. }
        | Ask::BrickPrepare { .. }
        | Ask::BrickRelease { .. }
        | Ask::BrickTake { .. }
        | Ask::BrickLeave { .. }
        | Ask::BrickExamine { .. }
        | Ask::BrickDiscard { .. }
        | Ask::BrickAdmin { .. }
        | Ask::BrickProfile { .. }
        | Ask::RootOwner { .. } => Access::Administrator,
    }
}
