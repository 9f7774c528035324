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
        assert!(store.damage().is_some_and(|text| text.contains(&format!("offset {}", offset / PAGE * PAGE))));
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
