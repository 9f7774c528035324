//! Replay of the redo log. `redo-a127980.tar.xz` is a brick as release 0.3.0 left it at a power cut of a slow XFS disk.
//!
//! Each of [`FILES`] was written with `yes NAME | head -c 6000` and synced. `overwritten` had other synced content first.
//! XFS's last commit came just before `dir` was created. After `dir` was filled, `old` became `renamed` and got mode 600.

use super::power::run;
use super::*;
use crate::store::PlainBrick;

const FILES: [&str; 8] = ["overwritten", "empty-without-log", "dir/1", "dir/2", "dir/3", "dir/4", "dir/5", "renamed"];
const LOG: &str = ".brickraft/tmp/redo";

fn unpack() -> TempDir {
    let (dir, archive) = (tempfile::tempdir().unwrap(), concat!(env!("CARGO_MANIFEST_DIR"), "/src/store/dir/tests/redo-a127980.tar.xz"));
    run("tar", &["--xattrs", "--xattrs-include=trusted.*", "-xf", archive, "-C", dir.path().to_str().unwrap()]);
    assert_eq!(intact_files(dir.path()), FILES[..1]);
    dir
}

fn intact_files(brick: &Path) -> Vec<&'static str> {
    let is_intact =
        |name: &&str| std::fs::read_to_string(brick.join(name)).is_ok_and(|found| found == format!("{name}\n").repeat(6000)[..6000]);
    FILES.into_iter().filter(is_intact).collect()
}

/// Flips a bit in the logged content of a file. Returns the log.
fn damage(brick: &Path, content: &[u8]) -> Vec<u8> {
    let mut log = std::fs::read(brick.join(LOG)).unwrap();
    let at = log.windows(content.len()).position(|bytes| bytes == content).unwrap();
    log[at] ^= 1;
    std::fs::write(brick.join(LOG), &log).unwrap();
    log
}

/// Runs `work` until its system call with this number; `None` if it got that far.
fn until_killed<T>(point: u64, work: impl FnOnce() -> T) -> Option<T> {
    crash::arm(Some(point));
    let result = catch_unwind(AssertUnwindSafe(work));
    crash::arm(None);
    result.inspect_err(|panic| assert!(panic.is::<crash::Killed>())).ok()
}

#[test]
#[ignore = "needs root"]
fn interrupted_replays_restore_all_synced_changes() {
    let dir = unpack();
    // Each attempt is killed a little later than the last.
    let store = (0..).find_map(|attempt| until_killed(2 * attempt, || open(dir.path()))).unwrap();
    assert!(!store.is_incomplete());
    assert_eq!(intact_files(dir.path()), FILES);
    assert!([LOG, "old", "removed"].iter().all(|name| !dir.path().join(name).exists()));
    assert_eq!(dir.path().join("renamed").metadata().unwrap().mode() & 0o777, 0o600);
}

#[test]
#[ignore = "needs root"]
fn an_export_replays_the_log() {
    let dir = unpack();
    PlainBrick::look(dir.path()).unwrap().replay_redo_log().unwrap();
    assert_eq!(intact_files(dir.path()), FILES);
}

#[test]
#[ignore = "needs root"]
fn a_damaged_log_is_replayed_as_far_as_is_safe_and_kept() {
    let dir = unpack();
    // The file system has all changes around the first place, so only the second one costs files.
    damage(dir.path(), b"first\n");
    let log = damage(dir.path(), b"dir/3\n");
    assert!(matches!(PlainBrick::look(dir.path()).unwrap().replay_redo_log(), Err(StoreError::Damaged { .. })));
    assert_eq!(intact_files(dir.path()), FILES[..4]);
    let mut store = open(dir.path());
    assert!(store.is_incomplete());
    store.clear_incomplete().unwrap();
    drop(store);
    assert!(!open(dir.path()).is_incomplete());
    let kept = std::fs::read_dir(dir.path().join(".brickraft/lost")).unwrap().next().unwrap().unwrap();
    assert!(std::fs::read(kept.path()).unwrap() == log);
}
