//! `migrate etcd`: makes a data directory from that of a stopped etcd member, which is only read.
//!
//! etcd's database is loaded like a snapshot. It may lag behind the log, so the entries after its *consistent index* are applied to it.

mod members;
mod replay;
mod wal;

use super::{Progress, estimated_seconds};
use crate::files::replace_file;
use crate::node::config::DEFAULT_TOKEN;
use crate::node::join::member_dir;
use crate::node::restore::{Restore, check, create_member};
use anyhow::{Context, Result, anyhow, ensure};
use brickraft_engine::kv::types::{Command, Keyspace};
use brickraft_engine::kv::{AlarmType, ApplyEntry, BackupReader, Store, Wanted};
use brickraft_engine::member::identity::{Identity, InitialMember};
use brickraft_engine::raft::{MemberInfo, Membership};
use brickraft_engine::types::{NodeId, Term};
use brickraft_net::etcd::log_entry;
use serde::Serialize;
use std::fs::{File, TryLockError};
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::time::Instant;
use wal::{Location, Wal};

/// Replayed changes in memory, between two checkpoints.
const RECENT_BYTES_MAX: usize = 64 << 20;
/// In the new member's directory: what it was made from.
const RECEIPT: &str = "migrated";

/// The command's flags.
#[derive(Debug)]
pub struct Options {
    /// etcd's data directory.
    pub from: PathBuf,
    /// Its log, if that is elsewhere.
    pub wal_dir: Option<PathBuf>,
    /// The directory to create.
    pub data_dir: PathBuf,
    /// The member to create, instead of the one that owned `from`.
    pub name: Option<String>,
    /// The new cluster, instead of the old one's voters.
    pub members: Option<Vec<InitialMember>>,
    /// Also apply the entries that the member does not know to be committed.
    pub include_uncommitted: bool,
}

/// What the dry run has found. The counts are those of the database, before the log's entries are applied.
#[derive(Clone, Debug, Default, Serialize)]
#[allow(missing_docs, reason = "the names say it")]
pub struct Preview {
    pub name: String,
    /// `NAME=URL`.
    pub members: Vec<String>,
    pub keys: u64,
    pub revision: u64,
    pub bytes: u64,
    pub leases: u64,
    pub users: u64,
    pub roles: u64,
    pub log_entries: usize,
    pub last_index: u64,
    /// What cannot come along.
    pub left_behind: Vec<String>,
    pub estimated_seconds: u64,
}

/// A stopped member that was read and checked.
pub struct Source {
    /// For the user.
    pub preview: Preview,
    database: PathBuf,
    wal: Wal,
    /// The entries to apply.
    replay: Vec<Location>,
    old: Membership,
    members: Vec<InitialMember>,
    data_dir: PathBuf,
    /// Keeps etcd from starting.
    _lock: File,
}

/// Opens etcd's database for a phase that reads it this many times, so that the caller can show the progress.
pub type Open<'a, R> = &'a dyn Fn(&'static str, &Path, u64) -> Result<BackupReader<R>>;

fn lock(options: &Options, database: &Path) -> Result<File> {
    let from = options.from.display();
    let file = File::open(database).with_context(|| format!("--from {from} is not etcd's --data-dir: open {}", database.display()))?;
    ensure!(!matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)), "etcd is running on {from}; stop it first");
    let new = std::path::absolute(&options.data_dir)?.ancestors().find_map(|dir| dir.canonicalize().ok()).unwrap_or_default();
    ensure!(!new.starts_with(options.from.canonicalize()?), "--data-dir must be outside {from}, which is left unchanged");
    rustix::fs::access(&new, rustix::fs::Access::WRITE_OK).with_context(|| format!("--data-dir: cannot write to {}", new.display()))?;
    Ok(file)
}

impl Source {
    /// The dry run.
    ///
    /// # Errors
    /// etcd is running, its files are damaged, or the new directory is in use.
    pub fn read<R: Read + Seek>(options: &Options, open: Open<'_, R>) -> Result<Self> {
        let (began, snap) = (Instant::now(), options.from.join("member/snap"));
        let mut database = snap.join("db");
        let _lock = lock(options, &database)?;
        let survey = |path: &Path| {
            let mut file = open("dry run", path, 1)?;
            file.summary().and_then(|summary| Ok((summary, file.etcd_inventory()?))).map_err(|e| anyhow!("{}: {e}", path.display()))
        };
        let (snapshot, (mut summary, mut inventory)) = (members::last_snapshot(&snap)?, survey(&database)?);
        // The member was stopped while it installed a database from its leader.
        let received = snap.join(format!("{:016x}.snap.db", snapshot.index));
        if snapshot.index > summary.applied.0.0 && received.is_file() {
            ((summary, inventory), database) = (survey(&received)?, received);
        }
        let applied = summary.applied.0.0;
        let wal = Wal::read(&options.wal_dir.clone().unwrap_or_else(|| options.from.join("member/wal")), applied.min(snapshot.index))?;
        let is_corrupt = inventory.alarms.iter().any(|alarm| alarm.kind == AlarmType::Corrupt && alarm.member.0 == wal.metadata.member);
        ensure!(!is_corrupt, "etcd has found this member to be corrupt; migrate another one");
        let mut old = Membership::default();
        for (id, member) in members::members(&inventory.members, applied, &snapshot, &wal)? {
            let name = if member.name.is_empty() { format!("{id:x}") } else { member.name };
            let info = MemberInfo { name, peer_urls: member.peer_urls.unwrap_or_default(), client_urls: Vec::new() };
            (if member.is_learner { &mut old.learners } else { &mut old.voters }).insert(NodeId(id), info);
        }
        let (keys, revision, bytes) = (summary.keys, summary.revision.0, summary.bytes);
        let preview = Preview {
            keys,
            revision,
            bytes,
            leases: inventory.leases,
            users: inventory.users,
            roles: inventory.roles,
            ..Preview::default()
        };
        let mut source =
            Self { preview, database, wal, replay: Vec::new(), old, members: Vec::new(), data_dir: options.data_dir.clone(), _lock };
        source.choose_entries(options, applied)?;
        source.choose_members(options)?;
        source.preview.left_behind.push("keys of the v2 API, alarms, login tokens, and the cluster's ID".into());
        source.preview.left_behind.push("the elapsed time of leases: each starts with its full time".into());
        source.preview.estimated_seconds = estimated_seconds(began.elapsed(), 2, bytes);
        if source.finished().is_none() {
            check(&source.plan())?;
        }
        Ok(source)
    }

    fn choose_entries(&mut self, options: &Options, applied: u64) -> Result<()> {
        let Self { wal, preview, .. } = self;
        // A sole voter commits its whole log when it starts.
        let takes_all = options.include_uncommitted || self.old.voters.keys().eq([&NodeId(wal.metadata.member)]);
        let (replay, rest): (Vec<Location>, Vec<Location>) =
            wal.entries.iter().filter(|e| e.index > applied).partition(|e| takes_all || e.index <= wal.commit);
        (preview.log_entries, preview.last_index) = (replay.len(), applied + replay.len() as u64);
        ensure!(
            replay.last().is_none_or(|last| last.index == preview.last_index) && wal.commit <= preview.last_index,
            "the database ends at entry {applied}, and the log lacks committed entries after it; migrate another member, or restore a snapshot"
        );
        for location in &replay {
            let Some((command, who)) = decode(wal, location)? else { continue };
            preview.left_behind.extend(replay::doubt(location.index, &command, who.as_ref(), preview.users > 0));
        }
        let doubtful = rest.iter().filter(|location| !matches!(decode(wal, location), Ok(None))).count();
        if doubtful > 0 {
            preview.left_behind.push(format!(
                "{doubtful} writes at the end of the log that this member does not know to be committed. If etcd crashed, clients may have \
                 been told that they succeeded; --include-uncommitted keeps them"
            ));
        }
        self.replay = replay;
        Ok(())
    }

    fn choose_members(&mut self, options: &Options) -> Result<()> {
        let voters = self.old.voters.values().map(|info| InitialMember { name: info.name.clone(), peer_urls: info.peer_urls.clone() });
        self.members = options.members.clone().unwrap_or_else(|| voters.collect());
        let advice = "pass --name and --initial-cluster";
        for member in &self.members {
            let is_unique = self.members.iter().filter(|other| other.name == member.name).count() == 1;
            ensure!(
                is_unique && !member.peer_urls.is_empty(),
                "the member {:?} has no peer URL, or its name is not unique; {advice}",
                member.name
            );
            self.preview.members.extend(member.peer_urls.iter().map(|url| format!("{}={url}", member.name)));
        }
        let own = self.old.voters.get(&NodeId(self.wal.metadata.member)).map(|info| info.name.clone());
        self.preview.name = options
            .name
            .clone()
            .or(own)
            .with_context(|| format!("this member is a learner or was removed; migrate a voter, or {advice}"))?;
        self.preview.left_behind.extend(self.old.learners.values().map(|info| format!("the learner {:?}: add it again", info.name)));
        Ok(())
    }

    fn plan(&self) -> Restore<'_> {
        let Self { data_dir, members, preview: Preview { name, .. }, .. } = self;
        let advertise_peer_urls = members.iter().find(|member| member.name == *name).map_or(&[][..], |member| &member.peer_urls);
        Restore { data_dir, name, members, token: DEFAULT_TOKEN, advertise_peer_urls, bump_revision: 0, mark_compacted: false }
    }

    fn receipt(&self) -> String {
        let Preview { name, members, last_index, revision, .. } = &self.preview;
        format!("etcd cluster {:x}, revision {revision}, entry {last_index}: {name} of {}\n", self.wal.metadata.cluster, members.join(","))
    }

    /// The member that an earlier run has made from the same source.
    fn finished(&self) -> Option<Identity> {
        let member = member_dir(&self.data_dir);
        Identity::load(&member).ok()?.filter(|_| std::fs::read_to_string(member.join(RECEIPT)).is_ok_and(|text| text == self.receipt()))
    }

    /// Creates the new data directory, all or nothing.
    ///
    /// # Errors
    /// The disk's.
    pub fn convert<R: Read + Seek>(&self, open: Open<'_, R>, progress: Progress<'_>) -> Result<Identity> {
        if let Some(identity) = self.finished() {
            return Ok(identity);
        }
        let made = create_member(&self.plan(), (&self.old, self.wal.metadata.cluster), &mut |store, member| {
            open("convert", &self.database, 2)?.restore(store).map_err(|e| anyhow!("{}: {e}", self.database.display()))?;
            self.apply_log(store, progress)?;
            replace_file(&member.join(RECEIPT), self.receipt().as_bytes(), 0o600)?;
            // Members of one cluster that agree in these have the same content, even if their logs end at different entries.
            store.reset_applied()?;
            let numbers =
                [store.revision(Keyspace::User).0, store.compact_revision(Keyspace::User).0, store.user_keys(), store.hash_auth()?];
            let leases = store.leases()?.into_iter().flat_map(|lease| [lease.id, lease.ttl_s]).map(i64::cast_unsigned);
            Ok(numbers.into_iter().chain(leases).fold(0, |hash, number| crc32c::crc32c_append(hash, &number.to_le_bytes())))
        })?;
        Ok(made.identity)
    }

    fn apply_log(&self, store: &Store, progress: Progress<'_>) -> Result<()> {
        for (done, location) in self.replay.iter().enumerate() {
            progress("apply the log", done as u64, Some(self.replay.len() as u64));
            let Some((command, who)) = decode(&self.wal, location)? else { continue };
            let command = Some(replay::command(store, command, who)?);
            store.apply_with(&[ApplyEntry { index: store.applied().0.next(), term: Term(0), command, membership: None }], &|_, _| {
                Wanted::Nothing
            })?;
            if store.recent_bytes() > RECENT_BYTES_MAX {
                store.checkpoint()?;
            }
        }
        Ok(())
    }
}

fn decode(wal: &Wal, location: &Location) -> Result<Option<(Command, Option<brickraft_engine::kv::auth::Identity>)>> {
    if location.is_conf_change {
        return Ok(None);
    }
    log_entry::decode(wal.entry(location)?.data).with_context(|| format!("entry {} of the log is invalid", location.index))
}
