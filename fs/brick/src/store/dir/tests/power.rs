//! A brick on a disk of its own that loses power: ext4 in an image, whose journal stops in the midst of the work.

use super::*;
use std::process::{Command, Output};
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A file system in an image; unmounted when it is dropped.
pub(super) struct Disk(TempDir);

/// Runs a command. Until its exec, a child has copies of all tests' descriptors, which keep their disks busy. So `umount` first waits
/// for the commands that are running.
fn execute(program: &str, args: &[&str]) -> std::io::Result<Output> {
    static RUNNING: RwLock<()> = RwLock::new(());
    if program == "umount" {
        drop(RUNNING.write());
    }
    let _running = RUNNING.read();
    Command::new(program).args(args).output()
}

pub(super) fn run(program: &str, args: &[&str]) {
    let output = execute(program, args).expect(program);
    assert!(output.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

impl Disk {
    pub(super) fn new() -> Self {
        Self::formatted("mkfs.ext4", 48 << 20)
    }

    pub(super) fn formatted(mkfs: &str, bytes: u64) -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        std::fs::create_dir(disk.at("disk")).unwrap();
        std::fs::File::create(disk.at("image")).unwrap().set_len(bytes).unwrap();
        run(mkfs, &["-q", &disk.at("image")]);
        disk.mount();
        disk
    }

    pub(super) fn at(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }

    pub(super) fn mount(&self) {
        run("mount", &["-o", "loop", &self.at("image"), &self.at("disk")]);
    }

    /// What the journal lacks by now is lost.
    fn lose_power(&self) {
        run("mount", &["-o", "remount,abort", &self.at("disk")]);
    }

    pub(super) fn unmount(&self) {
        run("umount", &[&self.at("disk")]);
        // This detaches the copies in other mount namespaces, which would keep an aborted file system for the next mount.
        std::fs::remove_dir(self.at("disk")).and_then(|()| std::fs::create_dir(self.at("disk"))).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = execute("umount", &["-q", &self.at("disk")]);
    }
}

/// Everything below `dir`, by what it says of itself.
fn gfids(dir: &Path, found: &mut Vec<Gfid>) {
    for entry in dir.read_dir().unwrap().map(|e| e.unwrap().path()) {
        if entry.file_name().is_some_and(|name| name == "lost+found" || name.as_encoded_bytes() == PRIVATE_DIR) {
            continue;
        }
        let mut gfid = [0; 16];
        rustix::fs::lgetxattr(&entry, crate::store::XATTR_GFID, &mut gfid).unwrap();
        found.push(Gfid(gfid));
        if entry.is_dir() {
            gfids(&entry, found);
        }
    }
}

/// The journal is written all the time, so that each cut falls between two other changes.
#[test]
#[ignore = "needs root"]
fn what_a_power_cut_leaves_is_marked_dirty() {
    let disk = Disk::new();
    let path = PathBuf::from(disk.at("disk/brick"));
    DirStore::create(&path, conformance::meta()).unwrap();
    let mut rng = SmallRng::seed_from_u64(1);
    let mut survived = 0;
    for round in 0..12_u64 {
        let mut store = open(&path);
        store.reset_dirty(&BucketSet::new()).unwrap();
        let mut before = Vec::new();
        gfids(&path, &mut before);
        let (syncer, over) = (std::fs::File::create(disk.at("disk/other")).unwrap(), AtomicBool::new(false));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    let _ = syncer.set_len(u64::from(rand::random::<u16>())).and_then(|()| syncer.sync_all());
                }
            });
            let cut = scope.spawn(|| {
                std::thread::sleep(Duration::from_millis(5 + 7 * round));
                disk.lose_power();
            });
            for n in 0.. {
                let dir = Gfid(rng.random());
                let file = Gfid::in_bucket(dir.bucket(), rng.random());
                let ctx = OpCtx { time: TimeSpec { sec: 1, nsec: 0 } };
                let name = |what: &str| Bytes::from(format!("{what}{round}-{n}"));
                let made = store
                    .apply(&Fop::MkDir { parent: Gfid::ROOT, name: name("d"), gfid: dir, mode: 0o755, uid: 0, gid: 0 }, &ctx)
                    .and_then(|_| {
                        let fop = Fop::Create { parent: dir, name: name("f"), gfid: file, mode: 0o644, uid: 0, gid: 0, open: false };
                        store.apply(&fop, &ctx)
                    });
                if made.is_err() || cut.is_finished() {
                    break;
                }
            }
            over.store(true, Ordering::Relaxed);
        });
        drop((store, syncer));
        disk.unmount();
        disk.mount();
        let store = open(&path);
        let mut found = Vec::new();
        gfids(&path, &mut found);
        for gfid in found.iter().filter(|gfid| !before.contains(gfid)) {
            survived += 1;
            assert!(store.dirty().contains(gfid.bucket()), "round {round}: {gfid} is there, and no heal would look at it");
        }
    }
    assert!(survived > 20, "{survived}: the cuts came too early to show anything");
}

const FILE: Gfid = Gfid([7; 16]);

/// A brick on `disk` with [`FILE`], which has one block of data.
fn brick_with_file(disk: &Disk) -> DirStore {
    let path = PathBuf::from(disk.at("disk/brick"));
    DirStore::create(&path, BrickMeta::default()).unwrap();
    let mut store = DirStore::open(&path).unwrap();
    let create = Fop::Create { parent: Gfid::ROOT, name: "file".into(), gfid: FILE, mode: 0o644, uid: 0, gid: 0, open: false };
    store.apply(&create, &OpCtx::default()).unwrap();
    store.heal_write(FILE, 0, &vec![1; 4096].into()).unwrap();
    store
}

/// Data that is overwritten in place can reach the disk long before the journal does.
#[test]
#[ignore = "needs root"]
fn no_power_cut_brings_back_the_signature_of_content_that_was_overwritten() {
    let disk = Disk::new();
    let mut store = brick_with_file(&disk);
    store.heal_set_signature(FILE, Some(b"signed")).unwrap();
    sys::sync_fs(store.index.root()).unwrap();
    store.submit(1, DataOp::Write { gfid: FILE, offset: 0, data: vec![2; 10].into(), time: Default::default() });
    let mut done = Vec::new();
    while done.is_empty() {
        store.reap(&mut done);
    }
    assert!(matches!(done[..], [(1, DataDone::Write(Ok(_)))]), "{done:?}");
    disk.lose_power();
    drop(store);
    disk.unmount();
    disk.mount();
    assert_eq!(DirStore::open(Path::new(&disk.at("disk/brick"))).unwrap().heal_signature(FILE), Ok(None));
}

#[test]
#[ignore = "needs root"]
fn a_prefetch_does_the_syncs_that_a_truncation_needs_first() {
    let (disk, token) = (Disk::new(), 1);
    let mut store = brick_with_file(&disk);
    store.heal_set_signature(FILE, Some(b"signed")).unwrap();
    sys::sync_fs(store.index.root()).unwrap();
    store.reset_dirty(&BucketSet::new()).unwrap();
    let truncate = Fop::SetAttr { gfid: FILE, set: SetAttr { size: Some(10), ..SetAttr::default() } };
    assert!(store.prefetch(token, Access::Fop(&truncate)));
    super::cold::wait(&mut store, token);
    assert!(store.durability.bitmap().covers_data(FILE));
    disk.lose_power();
    drop(store);
    disk.unmount();
    disk.mount();
    let mut store = DirStore::open(Path::new(&disk.at("disk/brick"))).unwrap();
    assert_eq!(store.heal_signature(FILE), Ok(None));
    assert!(store.durability.bitmap().set().contains(FILE.bucket()));
}

#[test]
#[ignore = "needs root"]
fn an_fallocate_that_runs_out_of_space_changes_nothing() {
    use brickraft_vocabulary::fop::{FALLOC_KEEP_SIZE, FALLOC_ZERO_RANGE};
    let disk = Disk::new();
    let mut store = brick_with_file(&disk);
    std::fs::write(disk.at("disk/filler"), vec![1; 20 << 20]).unwrap();
    let fallocate = |offset, len, mode| Fop::Fallocate { gfid: FILE, offset, len, mode };
    // A hole, a reservation within the file, and one beyond its end.
    store.apply(&fallocate(1 << 20, 1 << 20, 0), &OpCtx::default()).unwrap();
    store.apply(&fallocate(3 << 20, 1 << 20, FALLOC_KEEP_SIZE), &OpCtx::default()).unwrap();
    let state = |store: &mut DirStore| {
        let attr = store.heal_stat(FILE).unwrap().0;
        (attr.size, attr.mtime, store.heal_allocated(FILE, 0, u64::MAX).unwrap(), store.heal_read(FILE, 0, 8).unwrap())
    };
    let before = state(&mut store);
    assert_eq!(before.2.0, [(0, 4096), (1 << 20, 2 << 20), (3 << 20, 4 << 20)]);
    for mode in [0, FALLOC_KEEP_SIZE, FALLOC_ZERO_RANGE] {
        // More than is free, and more than the disk.
        for len in [30 << 20, 1 << 30] {
            assert_eq!(store.apply(&fallocate(0, len, mode), &OpCtx::default()), Err(Errno::ENOSPC));
            assert_eq!(state(&mut store), before, "mode {mode}, {len} bytes");
        }
    }
}
