//! The data directory, where others may have written before us: nothing of theirs is touched, and what a server gives up is put aside.

use super::config::ServerConfig;
use super::join::{is_member, member_dir};
use crate::files::LEFT;
pub use crate::files::{free_name, make_private, put_aside, replace_file};
use anyhow::{Context as _, Result, bail, ensure};
use brickraft_engine::wal::WalConfig;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

/// What a server makes in its data directory, and what file systems do.
const OURS: [&str; 7] = ["access", "member", "fixtures", "lock", "join.json", "join.json.tmp", "lost+found"];
/// The same in `member`, as long as there is neither log nor store.
const OURS_IN_MEMBER: [&str; 5] = ["identity", "identity.tmp", "kv.redb.new", "removed", "lost+found"];
/// Where etcd keeps its snapshots and its log.
const ETCDS: [&str; 2] = ["snap", "wal"];
/// Strangers that a refusal names; of more it says that there are more.
const NAMED_MAX: usize = 3;

/// Room for the store's file, besides the log.
const STORE_BYTES_MIN: u64 = 4 << 20;

/// Refuses to create `members` new members below `dir` if their logs, of two preallocated segments each, would fill its disk.
///
/// # Errors
/// Too little space is free; the message names `dir` and `flag`.
pub fn check_space(dir: &Path, flag: &str, members: u64) -> Result<()> {
    let needed = members * (2 * WalConfig::default().segment_bytes + STORE_BYTES_MIN);
    let absolute = std::path::absolute(dir).with_context(|| format!("{flag} {}", dir.display()))?;
    // Some file systems report no size.
    let disk = absolute.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok()).filter(|disk| disk.f_blocks > 0);
    let is_root = rustix::process::geteuid().is_root();
    let free = disk.map_or(u64::MAX, |disk| disk.f_frsize.saturating_mul(if is_root { disk.f_bfree } else { disk.f_bavail }));
    ensure!(
        free >= needed,
        "not enough disk space in {}: {} MiB are needed, {} MiB are free; free some space, or choose another directory with {flag}",
        dir.display(),
        needed >> 20,
        free >> 20
    );
    Ok(())
}

/// Refuses a directory that holds something else than a member of ours, before anything is made in it.
///
/// # Errors
/// It does, or cannot be read.
pub fn check(config: &ServerConfig) -> Result<()> {
    let dir = &config.data_dir;
    if is_member(dir) {
        return Ok(());
    }
    let member = member_dir(dir);
    let etcds: Vec<String> = ETCDS.iter().map(|name| member.join(name)).filter(|p| p.exists()).map(|p| p.display().to_string()).collect();
    ensure!(
        etcds.is_empty(),
        "--data-dir {} holds the data of an etcd member ({}); nothing there was changed. Stop etcd, convert it with \
         `brickraft migrate etcd --from {0} --data-dir NEW`, and start this server with --data-dir NEW",
        dir.display(),
        etcds.join(", ")
    );
    let mut strangers = strangers(&member, &OURS_IN_MEMBER, |_| false)?;
    let told: Vec<PathBuf> = config.files().filter_map(|path| std::path::absolute(path).ok()).collect();
    let store_only = config.listen_brick.is_none();
    strangers.extend(self::strangers(dir, &OURS, |path| {
        // Those who start etcd leave notes beside its data, and etcd minds directories only.
        let is_note = store_only && path.is_file();
        is_note || std::path::absolute(path).is_ok_and(|path| told.iter().any(|told| told.starts_with(&path)))
    })?);
    if strangers.is_empty() {
        return check_space(dir, "--data-dir", 1);
    }
    let more = if strangers.len() > NAMED_MAX { ", ..." } else { "" };
    let named: Vec<String> = strangers.iter().take(NAMED_MAX).map(|p| p.display().to_string()).collect();
    bail!(
        "--data-dir {} contains files that brickraft did not write ({}{more}); nothing there was changed. Give the server its own \
         directory, such as --data-dir {}",
        dir.display(),
        named.join(", "),
        dir.join("brickraft").display()
    )
}

/// What lies in `dir` and is neither `known`, nor hidden, nor put aside by us, nor `fine`.
fn strangers(dir: &Path, known: &[&str], fine: impl Fn(&Path) -> bool) -> Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(dir) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("read {} (--data-dir)", dir.display()))?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let path = entry.with_context(|| format!("read {} (--data-dir)", dir.display()))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_ours = known.contains(&&*name) || name.starts_with('.') || name.starts_with(&format!("member{LEFT}"));
        if !is_ours && !fine(&path) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// Removes a socket that is no longer listened on. Whatever else has its name stays.
///
/// # Errors
/// The file system's own.
pub fn remove_socket(path: &str) -> Result<()> {
    let kind = std::fs::symlink_metadata(path).with_context(|| format!("stat {path}"))?.file_type();
    ensure!(kind.is_socket(), "{path} exists and is not a socket; move it, or choose another path");
    std::fs::remove_file(path).with_context(|| format!("remove the old socket {path}"))
}

/// Two servers on one data directory would destroy each other's log.
///
/// # Errors
/// There is another, or the directory cannot be used.
pub fn lock(data_dir: &Path) -> Result<File> {
    make_private(data_dir).with_context(|| format!("create the data directory {} (--data-dir)", data_dir.display()))?;
    let path = data_dir.join("lock");
    let file = File::options().write(true).create(true).truncate(false).open(&path).with_context(|| format!("open {}", path.display()))?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => bail!("{}: another server uses this data directory (--data-dir)", data_dir.display()),
        Err(e) => Err(e).with_context(|| format!("lock {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(config: &ServerConfig) -> String {
        check(config).expect_err("refused").to_string()
    }

    #[test]
    fn what_others_wrote_is_refused_by_name() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = |name: &str| dir.path().join(name);
        let mut config = ServerConfig { data_dir: dir.path().into(), ..ServerConfig::default() };
        check(&config).expect("an empty directory");
        for name in ["member", "fixtures", "lost+found", "member.left-2", ".config"] {
            std::fs::create_dir(path(name)).expect("create");
        }
        std::fs::write(path("member/identity"), "").expect("write");
        check(&config).expect("a start that failed early");
        std::fs::write(path("notes"), "").expect("write");
        assert!(refused(&config).contains(&format!("did not write ({})", path("notes").display())), "{}", refused(&config));
        // A file that the flags name, and what etcd would not mind.
        config.client_tls.certificate = Some(path("notes"));
        check(&config).expect("its own certificate");
        config.client_tls.certificate = None;
        config.listen_brick = None;
        check(&config).expect("a note beside etcd's data");
        std::fs::create_dir(path("base")).expect("create");
        assert!(refused(&config).contains("base"));
        std::fs::remove_dir(path("base")).expect("remove");
        std::fs::write(path("member/precious"), "").expect("write");
        assert!(refused(&config).contains("member/precious"));
        std::fs::create_dir(path("member/snap")).expect("create");
        assert!(refused(&config).contains("holds the data of an etcd member") && refused(&config).contains("brickraft migrate etcd"));
        // What an earlier start made beside them counts.
        std::fs::write(path("member/kv.redb"), "").expect("write");
        check(&config).expect("a member");
    }

    #[test]
    fn nothing_is_written_over() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("member");
        for aside in ["member.left", "member.left-2", "member.left-3"] {
            std::fs::create_dir(&path).expect("create");
            assert_eq!(put_aside(&path).expect("renamed"), dir.path().join(aside));
        }
        let lock_file = dir.path().join("lock");
        std::fs::write(&lock_file, "somebody's").expect("write");
        lock(dir.path()).expect("locked");
        assert_eq!(std::fs::read(&lock_file).expect("read"), b"somebody's");
        let name = lock_file.to_str().expect("UTF-8");
        assert!(remove_socket(name).expect_err("a file").to_string().contains("is not a socket") && lock_file.exists());
    }
}
