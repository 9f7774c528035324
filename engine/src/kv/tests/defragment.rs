//! Defragmentation of a store in a file.

use super::*;

#[test]
fn the_file_shrinks_and_readers_and_restarts_see_the_same() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("kv.redb");
    let store = Store::open(&path, 1 << 20).unwrap();
    for i in 0..4000 {
        run(&store, put(&format!("k{i:0400}"), &"v".repeat(100)));
    }
    run(&store, Command::LeaseGrant { id: 5, ttl_s: 60 });
    let reader = store.snapshot().unwrap();
    let (hash, before) = (store.hash_all().unwrap(), store.sizes().file_bytes);
    store.defragment().unwrap();
    assert_eq!(store.hash_all().unwrap(), hash);

    run(&store, delete("k", "l"));
    run(&store, compact(run(&store, put_lease("left", 5)).applied.revision.0));
    store.defragment().unwrap();
    let after = store.sizes().file_bytes;
    assert!(before > 2 << 20 && after < 512 << 10, "{before} bytes, then {after}");
    assert!(std::fs::metadata(&path).unwrap().len() <= after);
    assert!(matches!(Store::open(&path, 1 << 20), Err(StoreError::InUse { .. })));

    // It reads a file that was replaced twice, and history that was compacted since.
    let copy = memory();
    copy.restore(reader.map(Result::unwrap)).unwrap();
    assert_eq!(copy.hash_all().unwrap(), hash);

    run(&store, put("later", "v"));
    store.checkpoint().unwrap();
    store.check_history();
    drop(store);
    let leftover = dir.path().join("kv.defrag");
    std::fs::write(&leftover, "what a crash left").unwrap();
    let store = Store::open(&path, 1 << 20).unwrap();
    assert_eq!(show(&read(&store, &all())), "later=v left=v");
    assert_eq!((store.lease_keys(5).unwrap(), store.user_keys(), leftover.exists()), (vec![b("left")], 2, false));
}

#[test]
fn a_copy_that_fails_leaves_the_store_usable() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(&dir.path().join("kv.redb"), 1 << 20).unwrap();
    run(&store, put("a", "1"));
    std::fs::create_dir(dir.path().join("kv.defrag")).unwrap();
    assert!(store.defragment().is_err());
    run(&store, put("b", "2"));
    store.checkpoint().unwrap();
    assert_eq!(show(&read(&store, &all())), "a=1 b=2");
}
