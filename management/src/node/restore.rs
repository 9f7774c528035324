//! `snapshot restore`: the data directory of a new cluster's member, out of a backup.

use super::context::{all_records, build, join, outdated_jobs, session_records, sorted};
use crate::files::{free_name, make_private};
use crate::records::ClusterView;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use brickraft_engine::io::disk::DiskIo;
use brickraft_engine::kv::types::Keyspace;
use brickraft_engine::kv::{ApplyEntry, BackupReader, Refound, Store};
use brickraft_engine::member::identity::{Identity, InitialMember, cluster_id_of, member_id};
use brickraft_engine::member::refound;
use brickraft_engine::raft::{MemberInfo, Membership};
use brickraft_engine::types::NodeId;
use brickraft_engine::wal::WalConfig;
use std::collections::BTreeSet;
use std::io::{Read, Seek};
use std::path::Path;

/// The store's cache while it is filled, in bytes.
const CACHE_BYTES: usize = 64 << 20;

/// Suffix of the member's directory until it is complete.
const RESTORING: &str = ".restoring";

/// What is to be made.
#[derive(Debug)]
#[allow(missing_docs, reason = "the names are those of the flags")]
pub struct Restore<'a> {
    pub data_dir: &'a Path,
    pub name: &'a str,
    pub members: &'a [InitialMember],
    pub token: &'a str,
    pub advertise_peer_urls: &'a [String],
    pub bump_revision: u64,
    pub mark_compacted: bool,
}

/// What was made.
#[derive(Debug)]
pub struct Restored {
    /// The member.
    pub identity: Identity,
    /// What the backup knows of volumes. Their files are in the bricks.
    pub records: ClusterView,
    /// Servers with bricks that are no members of the new cluster.
    pub missing: Vec<String>,
}

/// Makes the data directory; all or nothing: the member's directory in it gets its name last.
///
/// A member at a peer URL that the old cluster knew keeps the id that it had there, because volumes know their servers
/// by it. The cluster's id is new, so that nobody of the old cluster is let in.
///
/// # Errors
/// Flags that do not fit each other, a directory that is in use, a damaged backup, a full disk.
pub fn restore<R: Read + Seek>(plan: &Restore<'_>, backup: &mut BackupReader<R>) -> Result<Restored> {
    check(plan)?;
    let origin = backup.origin().map_err(|e| anyhow!("{e}"))?;
    let old: Membership = match &origin.membership {
        Some(bytes) => postcard::from_bytes(bytes).context("the snapshot's member list cannot be read")?,
        None => Membership::default(),
    };
    create_member(plan, (&old, origin.cluster_id), &mut |store, _| backup.restore(store).map(|()| origin.hash).map_err(|e| anyhow!("{e}")))
}

/// Refuses flags that do not fit each other, and a directory that is in use.
pub(crate) fn check(plan: &Restore<'_>) -> Result<()> {
    let me = plan.members.iter().find(|m| m.name == plan.name);
    let me =
        me.with_context(|| format!("couldn't find local name {:?} in the initial cluster configuration (--initial-cluster)", plan.name))?;
    ensure!(
        sorted(&me.peer_urls) == sorted(plan.advertise_peer_urls),
        "--initial-cluster has {:?} for {:?} but --initial-advertise-peer-urls is {:?}",
        me.peer_urls,
        plan.name,
        plan.advertise_peer_urls
    );
    check_empty(plan.data_dir).map(drop)
}

/// Fills the new store, which is in the given directory. Returns a hash that tells its content from other content.
pub(crate) type Fill<'a> = &'a mut dyn FnMut(&Store, &Path) -> Result<u32>;

/// As [`restore`], for content of the cluster with the members `old` and the ID `old_cluster`.
pub(crate) fn create_member(plan: &Restore<'_>, (old, old_cluster): (&Membership, u64), fill: Fill<'_>) -> Result<Restored> {
    let dir = plan.data_dir;
    let existed = check_empty(dir)?;
    let founders = founders(plan, old, old_cluster);
    let member_id =
        founders.voters.iter().find(|(_, info)| info.name == plan.name).map(|(id, _)| *id).context("two members have the same name")?;
    let identify = |hash| {
        // Members that restored something else do not fit, and must not meet.
        let lineage = format!("{}\nrestored {old_cluster:016x} {hash} {} {}", plan.token, plan.bump_revision, plan.mark_compacted);
        Identity { cluster_id: cluster_id_of(&founders, &lineage), member_id, name: plan.name.to_owned() }
    };
    let lock = make_private(dir).and_then(|()| std::fs::File::open(dir)).with_context(|| format!("create {}", dir.display()))?;
    ensure!(!matches!(lock.try_lock(), Err(std::fs::TryLockError::WouldBlock)), "another command is writing to data-dir {}", dir.display());
    // The directory itself is never replaced: it may be a mount point or a symbolic link.
    let _ = std::fs::remove_dir_all(dir.join(format!("member{RESTORING}")));
    let making = free_name(&join::member_dir(dir), RESTORING);
    let made = make(plan, fill, &making, &founders, &identify).and_then(|made| {
        let member = join::member_dir(dir);
        std::fs::rename(&making, &member).with_context(|| format!("rename {} to {}", making.display(), member.display()))?;
        for dir in [dir.to_owned(), dir.join("..")].iter().take(if existed { 1 } else { 2 }) {
            std::fs::File::open(dir).and_then(|d| d.sync_all()).with_context(|| format!("sync {}", dir.display()))?;
        }
        Ok(made)
    });
    if made.is_err() {
        let _ = std::fs::remove_dir_all(&making);
        if !existed {
            let _ = std::fs::remove_dir(dir);
        }
    }
    let (identity, records) = made?;
    let bricks = records.bricks.values().filter(|b| !founders.contains(b.node));
    let missing: BTreeSet<String> = bricks.map(|b| b.host.clone()).collect();
    Ok(Restored { identity, records, missing: missing.into_iter().collect() })
}

/// Refuses a directory that holds more than `lost+found` and the remains of an interrupted restore. Returns whether it exists.
fn check_empty(dir: &Path) -> Result<bool> {
    let entries = match std::fs::read_dir(dir) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        entries => entries.with_context(|| format!("data-dir {} could not be read", dir.display()))?,
    };
    for entry in entries {
        let name = entry.with_context(|| format!("data-dir {} could not be read", dir.display()))?.file_name();
        let name = name.to_string_lossy();
        if name != "lost+found" && !name.starts_with(&format!("member{RESTORING}")) {
            bail!("data-dir {} not empty or could not be read: it contains {name}", dir.display());
        }
    }
    Ok(true)
}

fn founders(plan: &Restore<'_>, old: &Membership, old_cluster: u64) -> Membership {
    let mut founders = Membership::default();
    for m in plan.members {
        let known = old.ids().find(|id| old.info(*id).is_some_and(|info| sorted(&info.peer_urls) == sorted(&m.peer_urls)));
        let fresh = || member_id(&m.peer_urls, plan.token, old_cluster);
        let id: NodeId = known.filter(|id| !founders.voters.contains_key(id)).unwrap_or_else(fresh);
        let info = MemberInfo { name: m.name.clone(), peer_urls: m.peer_urls.clone(), client_urls: Vec::new() };
        founders.voters.insert(id, info);
    }
    founders
}

fn make(
    plan: &Restore<'_>,
    fill: Fill<'_>,
    member: &Path,
    founders: &Membership,
    identify: &dyn Fn(u32) -> Identity,
) -> Result<(Identity, ClusterView)> {
    let log = member.join(join::LOG);
    make_private(&log).with_context(|| format!("create {}", log.display()))?;
    let store = Store::open(&member.join(join::STORE), CACHE_BYTES).map_err(|e| anyhow!("{e}"))?;
    let identity = identify(fill(&store, member)?);
    session_records::discard(&store)?;
    for command in outdated_jobs::doubts(&store.range(Keyspace::System, &outdated_jobs::records())?.0.kvs) {
        let (index, term) = store.applied();
        store.apply(&[ApplyEntry { index: index.next(), term, command: Some(command), membership: None }])?;
    }
    let (all, _) = store.range(Keyspace::System, &all_records()).map_err(|e| anyhow!("{e}"))?;
    let io = DiskIo::open(&log).with_context(|| format!("open the log's directory {}", log.display()))?;
    let options = Refound { bump_revision: plan.bump_revision, mark_compacted: plan.mark_compacted, ..Refound::default() };
    refound(io, WalConfig::default(), &store, founders, options)?;
    identity.claim(member)?;
    Ok((identity, build(&all.kvs)))
}
