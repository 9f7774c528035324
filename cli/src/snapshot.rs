//! `snapshot save | status | restore`, with the flags and words of etcdctl and etcdutl.

use super::endpoint::{Endpoint, Everywhere, block_on, grid, human_bytes};
use super::progress::{Metered, Progress, Reading};
use anyhow::{Context, Result, anyhow, ensure};
use brickraft_engine::kv::BackupReader;
use brickraft_management::node::config::{DEFAULT_TOKEN, initial_cluster};
use brickraft_management::node::data_dir::free_name;
use brickraft_management::node::restore::{Restore, restore};
use clap::{Args, Subcommand};
use serde_json::json;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// The values of `--write-out`.
const FORMATS: [&str; 4] = ["simple", "table", "json", "fields"];

#[derive(Debug, Subcommand)]
#[command(after_help = "For the snapshots of volumes, see `brickraft volume snapshot`. Its other verbs also work here, as in GlusterFS.")]
pub(crate) enum Snapshot {
    /// Save a snapshot of the store to a file
    Save {
        file: PathBuf,
        #[command(flatten)]
        endpoint: Endpoint,
    },
    /// Verify a snapshot file and show its hash, revision, key count and size
    Status {
        file: PathBuf,
        /// Skip the snapshot's integrity check
        #[arg(long)]
        skip_hash_check: bool,
        /// Use one of etcdutl's output formats instead of labelled lines
        #[arg(short = 'w', long = "write-out", value_parser = FORMATS)]
        write_out: Option<String>,
        #[command(flatten)]
        everywhere: Everywhere,
    },
    /// Restore a snapshot into the data directory of a new cluster's member
    Restore(RestoreArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    file: PathBuf,
    /// The data directory to create [default: NAME.etcd]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Human-readable name of the member
    #[arg(long, default_value = "default")]
    name: String,
    /// Initial cluster configuration: name=url,name=url
    #[arg(long, default_value = "default=http://localhost:2380")]
    initial_cluster: String,
    /// Initial cluster token; distinguishes clusters that have the same members
    #[arg(long, default_value = DEFAULT_TOKEN)]
    initial_cluster_token: String,
    /// This member's peer URLs
    #[arg(long, default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
    /// Skip the snapshot's integrity check
    #[arg(long)]
    skip_hash_check: bool,
    /// Increase the latest revision by this amount
    #[arg(long, default_value_t = 0)]
    bump_revision: u64,
    /// Mark all revisions before the new one as compacted
    #[arg(long)]
    mark_compacted: bool,
    /// Accepted for compatibility with etcdutl; the log is always kept in the data directory
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    /// Output format; "json" is the same as --json
    #[arg(short = 'w', long = "write-out", value_parser = FORMATS)]
    write_out: Option<String>,
    #[command(flatten)]
    everywhere: Everywhere,
}

pub(crate) fn run(command: &Snapshot) -> Result<()> {
    match command {
        Snapshot::Save { file, endpoint } => {
            block_on(save(file, endpoint))?;
            match endpoint.form() {
                "json" => println!("{}", json!({ "file": file.display().to_string(), "bytes": std::fs::metadata(file)?.len() })),
                _ => println!("Snapshot saved at {}", file.display()),
            }
            Ok(())
        }
        Snapshot::Status { file, skip_hash_check, write_out, everywhere } => {
            let default = is_called_as_etcd_tool().then_some("simple");
            status(file, *skip_hash_check, if everywhere.json { Some("json") } else { write_out.as_deref().or(default) })
                .map_err(|e| with_hint(e, "status", file))
        }
        Snapshot::Restore(args) => run_restore(args).map_err(|e| with_hint(e, "restore", &args.file)),
    }
}

/// A bare word that names no file is probably the name of a volume's snapshot.
fn with_hint(e: anyhow::Error, verb: &str, file: &Path) -> anyhow::Error {
    let is_name = file.components().count() == 1 && !file.is_file() && file.extension().is_none_or(|extension| extension != "db");
    if is_name && !is_called_as_etcd_tool() { anyhow!("{e:#}; {}", crate::volume::snapshot::aliases::hint(verb)) } else { e }
}

/// Whether this program runs under the name of one of etcd's tools, whose output scripts parse.
fn is_called_as_etcd_tool() -> bool {
    std::env::args_os().next().is_some_and(|program| ["etcdutl", "etcdctl"].iter().any(|tool| Path::new(&program).ends_with(tool)))
}

/// To another name first, so that the file is whole wherever it is.
async fn save(path: &Path, endpoint: &Endpoint) -> Result<()> {
    let client = endpoint.connect_one().await?;
    let part = free_name(path, ".part");
    // All keys are in it: for the user's own eyes, as etcdctl makes it.
    let made = File::options().write(true).create_new(true).mode(0o600).open(&part);
    let mut file = made.with_context(|| format!("could not open {}", part.display()))?;
    let saved = async {
        let failed = |e: std::io::Error| std::io::Error::new(e.kind(), format!("write {}: {e}", part.display()));
        let (progress, mut done) = (Progress::new("save"), 0);
        let mut take = |portion: &[u8], left| {
            done += portion.len() as u64;
            progress.tell(|| Reading::of_bytes(done, Some(done.saturating_add(left))));
            file.write_all(portion).map_err(failed)
        };
        client.snapshot_counting(&mut take).await?;
        drop(progress);
        file.sync_all().with_context(|| format!("sync {}", part.display()))?;
        // What arrived is read back: a backup that cannot be restored is none.
        open("check", &part, false, 0)?;
        std::fs::rename(&part, path).with_context(|| format!("could not rename {} to {}", part.display(), path.display()))?;
        let parent = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(parent).and_then(|d| d.sync_all()).with_context(|| format!("sync {}", parent.display()))
    };
    let result = saved.await;
    if result.is_err() {
        let _ = std::fs::remove_file(&part);
    }
    result
}

/// Checks a backup, which the caller then reads `passes` times; all of that is shown as the progress of `what`.
pub(crate) fn open(what: &str, path: &Path, skip_hash: bool, passes: u64) -> Result<BackupReader<Metered<File>>> {
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    // The hash takes one more.
    let total = file.metadata()?.len().saturating_mul(passes + u64::from(!skip_hash));
    BackupReader::open(Metered::new(what, file, total), skip_hash).map_err(|e| anyhow!("{}: {e}", path.display()))
}

fn status(path: &Path, skip_hash: bool, write_out: Option<&str>) -> Result<()> {
    // A snapshot has a hash after its last whole sector. A copy of etcd's member/snap/db has none.
    let has_no_hash = path.metadata().is_ok_and(|file| file.len().is_multiple_of(512));
    let s = open("check", path, skip_hash || has_no_hash, 1)?.summary().map_err(|e| anyhow!("{}: {e}", path.display()))?;
    if has_no_hash {
        eprintln!("note: the file does not end with a hash, so only its structure was verified; a restore needs --skip-hash-check");
    }
    match write_out {
        Some("json") => println!("{}", json!({ "hash": s.hash, "revision": s.revision.0, "totalKey": s.keys, "totalSize": s.bytes })),
        Some("table") => {
            let row = vec![format!("{:x}", s.hash), s.revision.0.to_string(), s.keys.to_string(), human_bytes(s.bytes)];
            println!("{}", grid(&["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"], &[row]));
        }
        Some("fields") => println!("\"Hash\" : {}\n\"Revision\" : {}\n\"Keys\" : {}\n\"Size\" : {}", s.hash, s.revision.0, s.keys, s.bytes),
        Some(_) => println!("{:x}, {}, {}, {}", s.hash, s.revision.0, s.keys, human_bytes(s.bytes)),
        None => println!("Hash: {:x}\nRevision: {}\nTotal keys: {}\nTotal size: {}", s.hash, s.revision.0, s.keys, human_bytes(s.bytes)),
    }
    Ok(())
}

fn run_restore(args: &RestoreArgs) -> Result<()> {
    ensure!(
        (args.bump_revision > 0) == args.mark_compacted,
        "--mark-compacted required if --bump-revision > 0, and not allowed without it"
    );
    if args.wal_dir.is_some() {
        eprintln!("note: --wal-dir has no effect: the log is kept in the data directory");
    }
    let members = initial_cluster(&args.initial_cluster)?;
    let data_dir = args.data_dir.clone().unwrap_or_else(|| PathBuf::from(format!("{}.etcd", args.name)));
    let urls: Vec<String> = args.initial_advertise_peer_urls.split(',').map(|u| u.trim().to_owned()).collect();
    let mut backup = open("restore", &args.file, args.skip_hash_check, 2)?;
    let plan = Restore {
        data_dir: &data_dir,
        name: &args.name,
        members: &members,
        token: &args.initial_cluster_token,
        advertise_peer_urls: &urls,
        bump_revision: args.bump_revision,
        mark_compacted: args.mark_compacted,
    };
    let made = restore(&plan, &mut backup).with_context(|| format!("restore {}", args.file.display()))?;
    // Its bar goes before anything is printed.
    drop(backup);
    let (member, cluster) = (made.identity.member_id.0, made.identity.cluster_id);
    let volumes: Vec<&str> = made.records.volumes.keys().map(String::as_str).collect();
    if args.everywhere.json || args.write_out.as_deref() == Some("json") {
        let left_out = &made.missing;
        println!(
            "{}",
            json!({ "dataDir": data_dir.display().to_string(), "memberID": member, "clusterID": cluster, "volumes": volumes, "serversLeftOut": left_out })
        );
        return Ok(());
    }
    println!("restored {} to {}: member {member:016x} of the new cluster {cluster:016x}", args.file.display(), data_dir.display());
    if !volumes.is_empty() {
        eprintln!(
            "note: volumes {}: their files are in the bricks, not in the backup; if the bricks have changed since it was \
             made, `brickraft volume recover NAME` brings the volume back",
            volumes.join(", ")
        );
    }
    if !made.missing.is_empty() {
        eprintln!("note: these servers have bricks, but their peer URLs are not in the new cluster: {}", made.missing.join(", "));
    }
    Ok(())
}
