//! What a server says of itself.

use super::clock_us;
use crate::node::admin::Admin;
use crate::node::config::ServerConfig;
use crate::node::detail::disk_of;
use crate::node::tls::TlsFiles;
use crate::protocol::DiskDetail;
use crate::records::{BrickRecord, VolumeStatus};
use crate::survey::{Certificate, Disk, Heal, Host, HostBrick, VolumeMounts, look};
use anyhow::Result;
use brickraft_brick::replica::Conflict;
use brickraft_net::identity::ends;
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A disk that does not answer for so long is said to be stuck. All are looked at together, and other servers wait for the answer.
const DISK: Duration = Duration::from_millis(400);

impl Admin {
    pub(in crate::node) async fn host_survey(&self) -> Result<Host> {
        let view = self.cluster.view();
        let started = |b: &&BrickRecord| view.volumes.get(&b.volume).is_some_and(|v| v.status == VolumeStatus::Started);
        let records: Vec<&BrickRecord> = view.bricks.values().filter(|b| b.node == self.node).filter(started).collect();
        let data = disk(self.config.data_dir.clone());
        let disks: Vec<_> = records.iter().map(|b| disk(PathBuf::from(&b.path))).collect();
        let volumes: BTreeSet<&String> = records.iter().map(|b| &b.volume).collect();
        let mounts = volumes.into_iter().map(|v| VolumeMounts { volume: v.clone(), clients: self.bricks.clients(v) }).collect();
        // A brick is newer than the records only if it is newer than those that a majority has.
        let confirmed = if self.bricks.any_ahead() { tokio::time::timeout(DISK, self.cluster.read()).await.ok() } else { None };
        let confirmed = confirmed.and_then(Result::ok);
        let mut bricks = Vec::new();
        for (record, disk) in records.iter().zip(disks) {
            let mut brick = HostBrick { disk: disk.await, ..self.host_brick(record) };
            if confirmed.as_ref().is_some_and(|view| self.bricks.is_ahead_of(record, view)) {
                brick.conflict = Some(Conflict::AheadOfRecords);
            }
            bricks.push(brick);
        }
        let data = data.await;
        let status = self.cluster.member().last_status();
        Ok(Host {
            member: Some(self.member_name(self.node)),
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
            certificates: self.certificates(),
            load: self.load.history(),
        })
    }

    fn host_brick(&self, record: &BrickRecord) -> HostBrick {
        let states = self.bricks.status();
        let state = states.into_iter().find(|(id, _)| *id == record.id).map(|(_, state)| state);
        let info = self.bricks.with_core(record.id, |core, _, _| (core.info(), core.conflict()));
        let (incarnation, why) = match state {
            Some(Ok(incarnation)) => (Some(incarnation), None),
            Some(Err(why)) => (None, Some(why)),
            None => (None, Some("it is starting".into())),
        };
        let told = HostBrick { id: record.id, incarnation, why, ..HostBrick::default() };
        match info {
            None => told,
            Some((info, conflict)) => HostBrick {
                serves: info.role == "primary" && conflict.is_none(),
                conflict,
                rotten: info.rotten,
                heals: info.heals.into_iter().map(Heal::from).collect(),
                damage: info.damage,
                ..told
            },
        }
    }

    fn certificates(&self) -> Vec<Certificate> {
        let own = self.keys.ends().map(|until| Certificate { shown_to: "servers and mounts".into(), until, ..Certificate::default() });
        let ServerConfig { client_tls, peer_tls, data_dir, .. } = &self.config;
        let clients = shown("the store's clients", client_tls, &data_dir.join("fixtures/client"));
        let members = shown("members of the store", peer_tls, &data_dir.join("fixtures/peer"));
        own.into_iter().chain(clients).chain(members).collect()
    }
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

/// Begins to look at the file system below a directory.
fn disk(path: PathBuf) -> impl Future<Output = Disk> {
    let looked_at = path.clone();
    let looking = tokio::task::spawn_blocking(move || look(&looked_at, DISK, disk_of));
    async move {
        let found: Option<Result<DiskDetail, String>> = looking.await.ok().flatten();
        match found {
            Some(Ok(room)) => Disk { path, room: Some(room), why: None },
            Some(Err(why)) => Disk { path, room: None, why: Some(why) },
            None => Disk { path, room: None, why: Some(format!("its disk has not responded for {} ms", DISK.as_millis())) },
        }
    }
}
