//! Opening a brick after a crash: the change log, and the sweep.

use super::listing::{BUCKET, add_files};
use super::power::Disk;
use super::*;
use crate::heal::ChangeSet;
use rand::RngExt;

/// Logs two records on a new ext4 and closes the brick. `meanwhile` gets the log's path. Returns the records of the next opening.
fn log_after(before_close: fn(&mut DirStore), meanwhile: fn(&Disk, &Path)) -> Vec<Bytes> {
    let disk = Disk::new();
    let path = PathBuf::from(disk.at("disk/brick"));
    DirStore::create(&path, conformance::meta()).unwrap();
    let mut store = open(&path);
    store.mark_dirty(BUCKET).unwrap();
    store.start_change_log(b"replaced");
    store.start_change_log(b"one");
    store.append_change_log(b"two");
    let log = path.join(".brickraft/tmp").read_dir().unwrap().next().unwrap().unwrap().path();
    before_close(&mut store);
    drop(store);
    meanwhile(&disk, &log);
    open(&path).take_change_log()
}

#[test]
#[ignore = "needs root"]
fn the_change_log_is_used_only_if_it_must_be_complete() {
    assert_eq!(log_after(|_| {}, |_, _| {}), ["one", "two"]);
    let is_void_after = |meanwhile| log_after(|_| {}, meanwhile).is_empty();
    assert!(is_void_after(|disk, _| [Disk::unmount, Disk::mount].iter().for_each(|step| step(disk))), "as after a power cut");
    assert!(is_void_after(|disk, _| drop(open(Path::new(&disk.at("disk/brick"))))), "a process that logs nothing");
    assert!(is_void_after(|_, log| std::fs::write(log, std::fs::read(log).unwrap().to_ascii_uppercase()).unwrap()));
    assert!(is_void_after(|disk, log| std::fs::copy(log, disk.at("disk/copy"))
        .and_then(|_| std::fs::rename(disk.at("disk/copy"), log))
        .unwrap()));
    let fail_sync = |store: &mut DirStore| {
        store.durability.syncs.latch();
        store.reap(&mut Vec::new());
    };
    assert!(log_after(fail_sync, |_, _| {}).is_empty());
    let fill_disk = |store: &mut DirStore| {
        store.append_change_log(&vec![1; 48 << 20]);
        store.append_change_log(b"after the gap");
        store.apply(&create(Gfid::ROOT, "still writable", id(1)), &CTX).unwrap();
    };
    assert!(log_after(fill_disk, |_, _| {}).is_empty());
}

#[test]
#[ignore = "needs root"]
fn with_a_change_log_only_its_objects_are_swept() {
    let disk = Disk::new();
    let path = PathBuf::from(disk.at("disk/brick"));
    DirStore::create(&path, conformance::meta()).unwrap();
    let (mut store, mut logged) = (open(&path), ChangeSet::default());
    let files = Vec::from_iter(add_files(&mut store, &mut SmallRng::seed_from_u64(1), 2));
    files.iter().for_each(|gfid| std::fs::remove_file(path.join(gfid.to_string())).unwrap());
    logged.note_object(files[0]);
    // So many that the sweep is still running during the listing.
    (0..1500).for_each(|n| logged.note_object(Gfid::in_bucket(BUCKET, SmallRng::seed_from_u64(n + 2).random())));
    store.start_change_log(&logged.encode());
    drop(store);
    let mut store = open(&path);
    assert_eq!(store.heal_objects(BUCKET, None, 10).unwrap(), files[1..]);
    store.heal_swept(true).unwrap();
    assert_eq!(store.heal_objects(BUCKET, None, 10).unwrap(), files, "no logged change took its name, so it was kept");
}

#[test]
#[ignore = "needs root"]
fn a_large_bucket_is_swept_in_the_background_and_shows_no_leftover_meanwhile() {
    let (mut b, rng) = (new(), &mut SmallRng::seed_from_u64(1));
    let mut named = add_files(b.store(), rng, 1500);
    let nameless = Vec::from_iter(add_files(b.store(), rng, 200));
    nameless.iter().for_each(|gfid| std::fs::remove_file(b.path().join(gfid.to_string())).unwrap());
    let swept = |b: &InDir| b.path().join(".brickraft/swept").read_dir().unwrap().count();
    b.reopen();
    // An orderly stop must not end the sweep.
    b.store().save_changes(b"", &BucketSet::new()).unwrap();
    b.reopen();
    assert!(b.store().is_recovering() && swept(&b) < 200);
    nameless[150..].iter().for_each(|&gfid| assert_eq!(b.store().query(&Fop::GetAttr { gfid }), Err(Errno::ENOENT)));
    named.extend(add_files(b.store(), rng, 100));
    assert!(b.store().heal_objects(BUCKET, None, 400).unwrap().iter().eq(named.iter().take(400)));
    while b.store().is_recovering() {
        b.store().reap(&mut Vec::new());
        std::thread::yield_now();
    }
    assert_eq!(swept(&b), 200);
    assert_eq!(b.store().heal_objects(BUCKET, None, usize::MAX), Ok(named.into_iter().collect()));
}
