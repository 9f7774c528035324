//! Damage to the engine's file is an error, and never a wrong answer.

use super::crash::{CHECKSUMS, Disk, HISTORY, LossyDisk, TABLES};
use super::*;
use crate::kv::ReadError;

const PAGE: usize = 4096;

/// Returns the files of a store that has crashed, and their content.
fn files(keys: usize) -> ([Vec<u8>; 3], String) {
    let disk = LossyDisk::default();
    let store = disk.open();
    run(&store, Command::LeaseGrant { id: 5, ttl_s: 60 });
    for round in 0..2 {
        (0..keys).for_each(|i| drop(run(&store, put(&format!("key-{i:04}"), &format!("value-{round}-{i:080}")))));
        store.checkpoint().unwrap();
    }
    let files = disk.lock().volatile.clone();
    (files, content(&store).unwrap())
}

fn content(store: &Store) -> Result<String, ReadError> {
    Ok(format!("{:?} {:?} {:?} {}", store.applied(), store.range(U, &all())?, store.leases()?, store.hash_all()?))
}

/// A byte in the middle of what each page holds.
fn targets(tables: &[u8]) -> Vec<usize> {
    let middle = |(number, page): (usize, &[u8])| Some(number * PAGE + page.iter().rposition(|byte| *byte != 0)? / 2);
    tables.chunks(PAGE).enumerate().skip(1).filter_map(middle).collect()
}

#[test]
fn a_page_that_rots_in_a_stopped_store_gives_no_wrong_answer() {
    let (files, expected) = files(100);
    for has_checksums in [true, false] {
        let mut refused = 0;
        for offset in targets(&files[TABLES]) {
            let mut files = files.clone();
            files[TABLES][offset] ^= 1;
            files[CHECKSUMS].retain(|_| has_checksums);
            match Disk::of(files).try_open().ok().and_then(|store| content(&store).ok()) {
                Some(found) => assert_eq!(found, expected, "offset {offset}"),
                None => refused += 1,
            }
        }
        assert!(refused > 10, "{refused}");
    }
}

#[test]
fn a_page_that_rots_in_a_running_store_stops_it() {
    let (files, expected) = files(100);
    let mut refused = 0;
    for offset in targets(&files[TABLES]) {
        let disk = Disk::of(files.clone());
        let store = Store::with_backends(disk.file(TABLES), disk.file(CHECKSUMS), disk.file(HISTORY), 0).unwrap();
        disk.lock().volatile[TABLES][offset] ^= 1;
        if let Ok(found) = content(&store) {
            assert_eq!((found, store.damage()), (expected.clone(), None), "offset {offset}");
            continue;
        }
        refused += 1;
        assert!(store.damage_report().is_some_and(|text| text.contains(&format!("offset {}", offset / PAGE * PAGE))));
        drop(store);
        assert!(disk.lock().volatile[CHECKSUMS].is_empty(), "so the next start verifies all pages");
        // It succeeds if the damaged byte is not in use.
        assert!(disk.try_open().ok().is_none_or(|again| content(&again).unwrap() == expected), "offset {offset}");
    }
    assert!(refused > 3, "{refused}");
}

#[test]
fn a_start_reads_the_whole_file_only_if_the_checksums_do_not_fit() {
    let (stale, _) = files(10);
    let (files, expected) = files(2000);
    let scans = |disk: &LossyDisk| {
        let store = disk.open();
        let bytes_read = disk.lock().bytes_read;
        assert_eq!(content(&store).unwrap(), expected);
        bytes_read >= files[TABLES].len() / 2
    };
    assert!(!scans(&Disk::of(files.clone())));
    let mut flipped = files[CHECKSUMS].clone();
    flipped[PAGE + 9] ^= 1;
    for checksums in [Vec::new(), flipped, files[CHECKSUMS][..PAGE].to_vec(), vec![0xff; 2 * PAGE], stale[CHECKSUMS].clone()] {
        let mut files = files.clone();
        files[CHECKSUMS] = checksums;
        let disk = Disk::of(files);
        assert!(scans(&disk));
        assert!(!scans(&disk.after_power_cut()), "they were saved again");
    }
}

#[test]
fn a_scrub_finds_rot_behind_the_cache_and_in_history() {
    let (files, _) = files(300);
    let places = |file: usize| targets(&files[file]).into_iter().map(move |offset| (file, offset));
    let mut found = [0; 3];
    for (file, offset) in places(TABLES).chain(places(HISTORY)) {
        let disk = Disk::of(files.clone());
        let store = disk.open();
        store.scrub().unwrap();
        disk.lock().volatile[file][offset] ^= 1;
        if let Err(e) = store.scrub() {
            assert!(e.is_damage() && store.damage().is_some(), "{e}");
            found[file] += 1;
        } else {
            // So nothing needs that place.
            assert!(content(&Disk::of(disk.lock().volatile.clone()).open()).is_ok(), "file {file}, offset {offset}");
        }
    }
    assert!(found[TABLES] > 10 && found[HISTORY] > 3, "{found:?}");
}

#[test]
fn a_scrub_of_real_files_is_not_misled_by_writes_and_finds_rot() {
    use std::os::unix::fs::FileExt as _;
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(&dir.path().join("kv.redb"), 4 << 20).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..20 {
                (0..100).for_each(|i| drop(run(&store, put(&format!("key-{i:04}"), &format!("{round:0300}")))));
                run(&store, Command::Compact { keyspace: U, revision: store.revision(U) });
                if round % 5 == 4 { store.defragment().unwrap() } else { store.checkpoint().map(drop).unwrap() }
            }
        });
        while !writer.is_finished() {
            store.scrub().unwrap();
        }
    });
    store.scrub().unwrap();
    let newest = std::fs::read_dir(dir.path().join("kv.history")).unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    let file = std::fs::File::options().write(true).open(newest).unwrap();
    file.write_all_at(&vec![1; file.metadata().unwrap().len() as usize], 0).unwrap();
    assert!(store.scrub().unwrap_err().is_damage());
}

#[test]
fn hashes_cover_values_whose_history_is_compacted() {
    let hashes = ["a", "b"].map(|value| {
        let store = LossyDisk::default().open();
        run(&store, put("key", &value.repeat(500)));
        let (_, revisions) = store.revisions();
        let before = store.hash_content(revisions).unwrap();
        run(&store, Command::Compact { keyspace: U, revision: store.revision(U) });
        store.checkpoint().unwrap();
        run(&store, put("key", "later"));
        assert_eq!(store.hash_content(revisions).unwrap(), before);
        (before, store.hash_kv(U, Revision(0)).unwrap().0)
    });
    assert!(hashes[0].0 != hashes[1].0 && hashes[0].1 != hashes[1].1);
}
