//! The redo log on a real XFS: seeded random work, ended by a power cut or a kill. Replays are killed between their system calls.

use super::power::{Disk, run};
use super::*;
use crate::store::dir::redo::replay::is_needed;

/// By path: what the file system's own log would keep in order. Sizes and times depend on unsynced writes too.
type Names = BTreeMap<Vec<u8>, (Gfid, [u32; 3], Vec<(Bytes, Bytes)>)>;

fn names(store: &mut DirStore) -> Names {
    tree(store).into_iter().map(|(path, (attr, xattrs, _))| (path, (attr.gfid, [attr.mode, attr.uid, attr.gid], xattrs))).collect()
}

fn content(store: &mut DirStore, gfid: Gfid) -> Option<(Bytes, TimeSpec)> {
    Some((store.heal_read(gfid, 0, 1 << 20).ok()?, store.heal_stat(gfid).ok()?.0.mtime))
}

fn write(store: &mut DirStore, gfid: Gfid, data: Vec<u8>, sec: i64) {
    let done = conformance::data(store, DataOp::Write { gfid, offset: 0, data: data.into(), time: TimeSpec { sec, nsec: 0 } });
    assert!(matches!(done, DataDone::Write(Ok(_))), "{done:?}");
}

fn sync(store: &mut DirStore, op: DataOp) {
    assert!(matches!(conformance::data(store, op), DataDone::Synced(Ok(()))));
}

fn new_synced_file(store: &mut DirStore, number: u32, data: &[u8]) -> Gfid {
    let gfid = Gfid((u128::from(number) + 1000).to_be_bytes());
    store.apply(&create(Gfid::ROOT, &number.to_string(), gfid), &CTX).unwrap();
    write(store, gfid, data.to_vec(), 1);
    sync(store, DataOp::Fsync { gfid, data_only: false });
    gfid
}

/// Waits for the allocation or the checkpoint of the log.
fn settle(store: &mut DirStore) {
    let began = std::time::Instant::now();
    while store.pending() > 0 {
        assert!(began.elapsed().as_secs() < 60, "background work does not end");
        std::thread::yield_now();
        store.reap(&mut Vec::new());
    }
}

/// A new brick whose log is in use.
fn brick(disk: &Disk, name: &str) -> DirStore {
    let path = Path::new(&disk.at("disk")).join(name);
    DirStore::create(&path, conformance::meta()).unwrap();
    let mut store = open(&path);
    let is_recorded = |number| {
        let gfid = new_synced_file(&mut store, number, b"first");
        settle(&mut store);
        store.data.redo.as_ref().is_some_and(|redo| redo.has_content(gfid))
    };
    assert!((0..10).any(is_recorded));
    store
}

fn xfs() -> Disk {
    Disk::format("mkfs.xfs", 400 << 20)
}

/// `shutdown -f` keeps all metadata, and `shutdown` only what XFS has committed. Neither writes data.
fn cut_power(disk: &Disk, store: DirStore, command: &str) -> PathBuf {
    run("xfs_io", &["-x", "-c", command, &disk.at("disk")]);
    let path = store.path().to_owned();
    drop(store);
    disk.unmount();
    disk.mount();
    path
}

/// Runs `work` until its system call with this number; `None` if it got that far.
fn until_killed<T>(point: u64, work: impl FnOnce() -> T) -> Option<T> {
    crash::arm(Some(point));
    let result = catch_unwind(AssertUnwindSafe(work));
    crash::arm(None);
    result.inspect_err(|panic| assert!(panic.is::<crash::Killed>())).ok()
}

struct Workload {
    rng: SmallRng,
    /// The states since the last fsync that covered all names.
    states: Vec<Names>,
    /// Files that have not changed since their fsync, with their mtime unless that was an fdatasync.
    synced: BTreeMap<Gfid, (Bytes, Option<TimeSpec>)>,
}

impl Workload {
    fn fsync(&mut self, store: &mut DirStore, gfid: Gfid) {
        let data_only = self.rng.random();
        sync(store, DataOp::Fsync { gfid, data_only });
        self.synced.extend(content(store, gfid).map(|(data, mtime)| (gfid, (data, (!data_only).then_some(mtime)))));
    }

    fn write(&mut self, store: &mut DirStore, gfid: Gfid) {
        let len = [1, 4096, 9000, 70_000][self.rng.random_range(0..13) / 4];
        self.synced.remove(&gfid);
        write(store, gfid, vec![self.rng.random(); len], self.rng.random_range(0..1000));
    }

    fn name_change(&mut self) -> Fop {
        let rng = &mut self.rng;
        let [(parent, text), (to, new)] =
            [(); 2].map(|()| ([Gfid::ROOT, id(1)][rng.random_range(0..2)], ["a", "b", "c"][rng.random_range(0..3)]));
        match rng.random_range(0..8) {
            0..3 => create(parent, text, id(rng.random_range(10..20))),
            3 => mkdir(parent, "d", id(rng.random_range(1..3))),
            4 | 5 => rename(parent, text, to, new, 0),
            _ => Fop::Unlink { parent, name: name(text) },
        }
    }

    fn apply(&mut self, store: &mut DirStore, fop: &Fop) {
        let is_applied = store.apply(fop, &CTX).is_ok();
        match *fop {
            Fop::Create { gfid, .. } if is_applied => {
                self.write(store, gfid);
                if self.rng.random_bool(0.8) {
                    self.fsync(store, gfid);
                    self.states.clear();
                }
            }
            Fop::Rename { new_parent, .. } if is_applied && self.states.last() != Some(&names(store)) && self.rng.random() => {
                self.fsync(store, new_parent);
                self.states.clear();
            }
            Fop::SetAttr { gfid, .. } | Fop::Fallocate { gfid, .. } => drop(self.synced.remove(&gfid)),
            _ => {}
        }
    }

    fn step(&mut self, store: &mut DirStore) {
        let gfid = id(self.rng.random_range(10..20));
        let is_file = content(store, gfid).is_some();
        match self.rng.random_range(0..40) {
            0..3 if is_file => self.write(store, gfid),
            3..7 if is_file => self.fsync(store, gfid),
            7 if is_file => self.apply(store, &Fop::SetAttr { gfid, set: SetAttr { size: Some(2), ..SetAttr::default() } }),
            8 if self.rng.random_bool(0.3) => sync(store, DataOp::SyncAll),
            9..15 => {
                let fop = any_change(&mut self.rng, &mut 15);
                self.apply(store, &fop);
            }
            _ => {
                let fop = self.name_change();
                self.apply(store, &fop);
            }
        }
        self.synced.retain(|gfid, _| store.heal_stat(*gfid).is_ok());
        self.states.push(names(store));
    }
}

/// Whether the brick needed a replay.
fn run_seed(disk: &Disk, seed: u64) -> bool {
    let mut store = brick(disk, &seed.to_string());
    let mut work = Workload { rng: SmallRng::seed_from_u64(seed), states: vec![names(&mut store)], synced: BTreeMap::new() };
    (0..work.rng.random_range(5..80)).for_each(|_| work.step(&mut store));
    settle(&mut store);
    let (before, path) = (tree(&mut store), store.path().to_owned());
    let is_kill = seed.is_multiple_of(4);
    if is_kill {
        drop(store);
    } else {
        cut_power(disk, store, if seed % 4 == 1 { "shutdown -f" } else { "shutdown" });
    }
    let was_needed = is_needed(&File::open(path.join(".brickraft")).unwrap()).unwrap();
    // Each attempt is killed a little later than the last.
    let mut store = (0..).find_map(|attempt| until_killed(seed % 7 + 3 * attempt, || open(&path))).unwrap();
    assert!(!is_kill || tree(&mut store) == before, "seed {seed}: a restart has changed files");
    assert!(work.states.contains(&names(&mut store)), "seed {seed}: {:?} is none of {:?}", names(&mut store), work.states);
    for (gfid, (data, mtime)) in work.synced {
        let found = content(&mut store, gfid);
        assert!(found.is_some_and(|found| found.0 == data && mtime.is_none_or(|mtime| mtime == found.1)), "seed {seed}: {gfid}");
    }
    std::fs::remove_dir_all(path).unwrap();
    was_needed
}

#[test]
fn synced_changes_survive_power_cuts_and_interrupted_replays() {
    let (disk, seeds) = (xfs(), std::env::var("BRICKRAFT_REDO_SEEDS").map_or(40, |n| n.parse().unwrap()));
    let replays = (0..seeds).filter(|seed| run_seed(&disk, *seed)).count() as u64;
    assert!(replays >= seeds / 4, "only {replays} seeds needed the log");
}

#[test]
fn a_replay_never_undoes_a_later_synced_change() {
    let disk = xfs();
    let changes: [fn(&mut DirStore, Gfid); 7] = [
        |store, gfid| write(store, gfid, vec![2; 10], 2),
        |store, gfid| drop(store.apply(&Fop::SetAttr { gfid, set: SetAttr { size: Some(0), ..SetAttr::default() } }, &CTX).unwrap()),
        |store, gfid| drop(store.apply(&Fop::Fallocate { gfid, offset: 0, len: 4096, mode: 3 }, &CTX).unwrap()),
        |store, gfid| store.heal_write(gfid, 0, &name("healed")).unwrap(),
        |store, gfid| store.heal_punch(gfid, 0, 4096).unwrap(),
        |store, gfid| store.heal_truncate(gfid, 5).unwrap(),
        |store, gfid| {
            store.apply(&Fop::Unlink { parent: Gfid::ROOT, name: name("100") }, &CTX).unwrap();
            store.apply(&create(Gfid::ROOT, "again", gfid), &CTX).unwrap();
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut store = brick(&disk, &number.to_string());
        let gfid = new_synced_file(&mut store, 100, &[1; 8192]);
        change(&mut store, gfid);
        sync(&mut store, DataOp::Fsync { gfid, data_only: true });
        let expected = store.heal_read(gfid, 0, 8192);
        assert!(open(&cut_power(&disk, store, "shutdown")).heal_read(gfid, 0, 8192) == expected, "change {number}");
    }
}

#[test]
fn files_survive_checkpoints_and_a_replay_on_a_full_disk() {
    let disk = xfs();
    let mut store = brick(&disk, "brick");
    let filler = File::create(disk.at("disk/filler")).unwrap();
    let space = sys::stat_vfs(&filler).unwrap();
    sys::fallocate(&filler, 0, 0, space.f_bavail * space.f_frsize - (6 << 20)).unwrap();
    drop(filler);
    let mut files = Vec::new();
    for number in 10..u8::MAX {
        let (gfid, data) = (id(number), Bytes::from(vec![number; 40_000]));
        let write = DataOp::Write { gfid, offset: 0, data: data.clone(), time: CTX.time };
        let is_created = store.apply(&create(Gfid::ROOT, &number.to_string(), gfid), &CTX).is_ok();
        if !is_created || !matches!(conformance::data(&mut store, write), DataDone::Write(Ok(attr)) if attr.size == 40_000) {
            break;
        }
        sync(&mut store, DataOp::Fsync { gfid, data_only: false });
        files.push((gfid, data));
    }
    assert!((100..200).contains(&files.len()), "{} files", files.len());
    settle(&mut store);
    let mut store = open(&cut_power(&disk, store, "shutdown"));
    assert!(files.into_iter().all(|(gfid, data)| store.heal_read(gfid, 0, 1 << 20) == Ok(data)));
}
