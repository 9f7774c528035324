//! The state of this server, its disks and its bricks.

use crate::node::bricks::Bricks;
use crate::node::context::{Context, ServerConfig, TlsFiles, clock_us};
use crate::node::controllers::history::Recorder;
use crate::node::controllers::projects::reports::Ledgers;
use crate::node::security::{Clients, Keys};
use crate::records::{BrickRecord, VolumeStatus};
use crate::survey::{Certificate, Disk, Heal, Host, HostBrick, VolumeMounts};
use anyhow::Result;
use brickraft_brick::replica::Conflict;
use brickraft_driver::task;
use brickraft_engine::types::NodeId;
use brickraft_management_protocol::internal::jobs::JobStatus;
use brickraft_net::identity::ends;
use brickraft_server::Status;
use futures_util::future::{join_all, join3};
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// A disk that takes longer to answer is reported as hung. All are looked at together, and other servers wait for the answer.
const DISK: Duration = Duration::from_millis(400);

pub struct HostSurveyor {
    pub cx: Rc<Context>,
    pub keys: Keys,
    pub bricks: Rc<Bricks>,
    pub clients: Rc<Clients>,
    pub ledgers: Rc<Ledgers>,
    pub load: Recorder,
}

impl HostSurveyor {
    pub async fn host_survey(&self) -> Result<Host> {
        let view = self.cx.cluster.view();
        let started = |b: &&BrickRecord| view.volumes.get(&b.volume).is_some_and(|v| v.status == VolumeStatus::Started);
        let started = |b: &&BrickRecord| started(b) || view.unsupported.contains_key(&b.volume);
        let records: Vec<&BrickRecord> = view.bricks.values().filter(|b| b.node == self.cx.node).filter(started).collect();
        let volumes: BTreeSet<&String> = records.iter().map(|b| &b.volume).collect();
        let clients = |volume: &str| self.clients.list(volume).into_iter().map(|mount| mount.answer).collect();
        let mounts = volumes.into_iter().map(|v| VolumeMounts { volume: v.clone(), clients: clients(v) }).collect();
        let ahead = |record: &BrickRecord| self.bricks.get(record.id)?.ahead();
        // A brick is newer than the records only if it is newer than those that a majority has.
        let confirm = async {
            self.bricks.refresh().await;
            records.iter().find_map(|record| ahead(record))?;
            task::timeout(DISK, self.cx.cluster.read()).await.ok()?.ok()
        };
        let disks = join_all(records.iter().map(|record| self.disk(PathBuf::from(&record.path))));
        // The command that reads this has another working directory.
        let data_dir = std::path::absolute(&self.cx.config.data_dir)?;
        let (data, disks, confirmed) = join3(self.disk(data_dir), disks, confirm).await;
        let mut bricks = Vec::new();
        for (record, disk) in records.iter().zip(disks) {
            let mut brick = HostBrick { disk, ..self.host_brick(record) };
            if confirmed.as_ref().zip(ahead(record)).is_some_and(|(view, found)| found.is_ahead_of(record, view)) {
                brick.conflict = Some(Conflict::AheadOfRecords);
            }
            bricks.push(brick);
        }
        let status = self.cx.cluster.member().last_status();
        Ok(Host {
            member: Some(member_name(&self.cx, self.cx.node)),
            version: env!("CARGO_PKG_VERSION").into(),
            kernel: std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned(),
            clock_us: clock_us(),
            root: rustix::process::geteuid().is_root(),
            packaged: crate::survey::is_packaged(),
            uncertified: self.keys.ends().is_none(),
            open_files_max: getrlimit(Resource::Nofile).current,
            locked_bytes_max: getrlimit(Resource::Memlock).current,
            leader: status.leader,
            term: status.term.0,
            disk_stalled: status.disk_stalled,
            data,
            bricks,
            mounts,
            quotas: self.ledgers.near_limits(&self.cx),
            certificates: self.certificates(),
            load: self.load.history(),
        })
    }

    pub fn services(&self) -> Vec<JobStatus> {
        self.cx.cluster.services().list(&self.cx.cluster.view())
    }

    fn host_brick(&self, record: &BrickRecord) -> HostBrick {
        let unknown = HostBrick { id: record.id, ..HostBrick::default() };
        match self.bricks.get(record.id).and_then(|brick| brick.status()) {
            None => HostBrick { why: Some("it is starting".into()), ..unknown },
            Some(Err(why)) => HostBrick { why: Some(why), ..unknown },
            Some(Ok(Status { incarnation, info, conflict, .. })) => HostBrick {
                incarnation: Some(incarnation),
                serves: info.role == "primary" && conflict.is_none(),
                conflict,
                rotten: info.rotten,
                heals: info.heals.into_iter().map(Heal::from).collect(),
                damage: info.damage,
                ..unknown
            },
        }
    }

    /// The file system below a directory.
    async fn disk(&self, path: PathBuf) -> Disk {
        let found = self.bricks.disks().query(&path, DISK, |disks, path| disks.detail(path)).await;
        let found = found.unwrap_or_else(|| Err(format!("its disk has not responded for {} ms", DISK.as_millis())));
        Disk { path, why: found.as_ref().err().cloned(), room: found.ok() }
    }

    fn certificates(&self) -> Vec<Certificate> {
        let own = self.keys.ends().map(|until| Certificate { shown_to: "servers and mounts".into(), until, ..Certificate::default() });
        let ServerConfig { client_tls, peer_tls, data_dir, .. } = &self.cx.config;
        let clients = shown("the store's clients", client_tls, &data_dir.join("fixtures/client"));
        let members = shown("members of the store", peer_tls, &data_dir.join("fixtures/peer"));
        own.into_iter().chain(clients).chain(members).collect()
    }
}

/// See [`Host::member`].
pub fn member_name(cx: &Context, id: NodeId) -> String {
    format!("{:016x}/{:016x}", cx.cluster_id, id.0)
}

/// The certificates of one side. Those that cannot be read were refused, and what was read before is in use.
fn shown(to: &str, files: &TlsFiles, made_in: &Path) -> Vec<Certificate> {
    let made = (files.auto && files.certificate.is_none()).then(|| (made_in.join("cert.pem"), true));
    let named = [&files.certificate, &files.client_certificate].into_iter().flatten().map(|file| (file.clone(), false));
    let read = |(file, made_here): (PathBuf, bool)| {
        let until = ends(&std::fs::read(&file).ok()?)?;
        Some(Certificate { shown_to: to.to_owned(), until, made_here, file: Some(file) })
    };
    named.chain(made).filter_map(read).collect()
}
