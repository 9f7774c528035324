//! Round trips, and a fuzzer for the reader. tests/integrations/migrate_etcd.py has the files that etcd itself writes and reads.

use crate::kv::auth::{AuthCommand, Permission, PermissionKind};
use crate::kv::tests::{U, all, at, b, compact, delete, memory, put, put_lease, read, run};
use crate::kv::types::{Command, Keyspace, PutRequest};
use crate::kv::{BackupError, BackupReader, Store};
use crate::types::Revision;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::io::Cursor;

fn snapshot(store: &Store) -> Vec<u8> {
    let (mut file, mut length) = (Vec::new(), None);
    let mut receive = |chunk: bytes::Bytes, left: u64| {
        file.extend(chunk);
        assert_eq!(*length.get_or_insert(file.len() as u64 + left), file.len() as u64 + left);
        Ok(())
    };
    store.write_etcd_snapshot(7, &mut receive).unwrap();
    assert_eq!((length, file.len() % 512), (Some(file.len() as u64), 32));
    file
}

fn restore(file: &[u8], skip_hash: bool) -> Result<Store, BackupError> {
    let mut reader = BackupReader::open(Cursor::new(file), skip_hash)?;
    let (summary, _) = (reader.summary()?, reader.etcd_inventory()?);
    let store = memory();
    reader.restore(&store)?;
    assert_eq!((summary.keys, summary.revision), (store.user_keys(), store.revision(U)));
    Ok(store)
}

fn random_command(rng: &mut SmallRng, revision: Revision) -> Command {
    let mut key = || (0..rng.random_range(1..5)).map(|_| ["\0", "a", "b"][rng.random_range(0..3)]).collect::<String>();
    let (key, end, lease) = (key(), key(), rng.random_range(-2..4));
    match rng.random_range(0..100) {
        0 => compact(rng.random_range(1..=revision.0)),
        1..3 => delete(&key, &end),
        3..5 => Command::LeaseRevoke { id: lease },
        5..15 => Command::LeaseGrant { id: lease, ttl_s: 60 },
        15..30 => put_lease(&key, lease),
        30..40 => delete(&key, ""),
        40..45 => Command::Put(Keyspace::System, PutRequest { key: b(&key), value: b(&end), ..PutRequest::default() }),
        kind => put(&key, &"v".repeat(rng.random_range(0..if kind < 48 { 9000 } else { 200 }))),
    }
}

fn random_store(rng: &mut SmallRng, commands: u64) -> Store {
    let store = memory();
    for _ in 0..commands {
        run(&store, random_command(rng, store.revision(U)));
    }
    store
}

fn add_users(store: &Store) {
    let permission =
        |kind, key| AuthCommand::RoleGrantPermission { role: "r".into(), permission: Permission { kind, key: b(key), range_end: b("z") } };
    for command in [
        AuthCommand::UserAdd { name: "root".into(), password_hash: Some("hash".into()) },
        AuthCommand::UserAdd { name: "app".into(), password_hash: None },
        AuthCommand::UserGrantRole { user: "root".into(), role: "root".into() },
        AuthCommand::RoleAdd { name: "r".into() },
        permission(PermissionKind::Read, "a"),
        permission(PermissionKind::Write, "b"),
        permission(PermissionKind::ReadWrite, "c"),
    ] {
        run(store, Command::Auth(command)).applied.result.unwrap();
    }
}

#[test]
fn a_restored_store_behaves_like_the_original() {
    // The store grows with the seed, so few seeds are spread over the whole range.
    for seed in (0..25).step_by(25 / crate::seeds(0..25).count()) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let store = random_store(rng, seed * seed);
        let restored = restore(&snapshot(&store), false).unwrap();
        assert_eq!(restored.hash_all().unwrap(), store.hash_all().unwrap(), "seed {seed}");
        for revision in store.compact_revision(U).0..=store.revision(U).0 {
            assert_eq!(read(&restored, &at(revision)), read(&store, &at(revision)), "seed {seed}");
        }
        for _ in 0..100 {
            let command = random_command(rng, store.revision(U));
            assert_eq!(run(&restored, command.clone()), run(&store, command), "seed {seed}");
        }
        // Garbage collection finds everything, and the space is counted alike.
        for store in [&store, &restored] {
            run(store, compact(store.revision(U).0));
            store.checkpoint().unwrap();
            store.check_history();
        }
        assert_eq!(restored.sizes().in_use_bytes, store.sizes().in_use_bytes, "seed {seed}");
        assert!(snapshot(&restored) == snapshot(&store), "seed {seed}");
    }
}

#[test]
fn users_and_large_values_travel_but_the_key_for_tokens_does_not() {
    let store = memory();
    run(&store, put("large", &"y".repeat(3 << 20)));
    add_users(&store);
    let enable = |key| Command::Auth(AuthCommand::Enable { token_key: b(key) });
    run(&store, enable("old"));
    let restored = restore(&snapshot(&store), false).unwrap();
    assert!(snapshot(&restored) == snapshot(&store));
    assert_eq!(restored.auth().role("r"), store.auth().role("r"));
    assert!(restored.auth().enabled() && restored.auth().token_key().is_empty());
    for key in ["first", "second"] {
        run(&restored, enable(key));
        assert_eq!(restored.auth().token_key(), b"first");
    }
}

#[test]
fn cut_and_altered_files_are_refused() {
    let file = snapshot(&random_store(&mut SmallRng::seed_from_u64(1), 20));
    for at in (0..file.len()).step_by(251).chain([file.len() - 32]) {
        let mut altered = file.clone();
        altered[at] ^= 1;
        for bad in [&file[..at], &altered] {
            assert!(matches!(restore(bad, false), Err(BackupError::Damaged { .. })), "{at}");
        }
    }
    // Either meta page is enough, as after a torn write.
    for meta in [0, 4096] {
        let mut torn = file[..file.len() - 32].to_vec();
        torn[meta + 32] ^= 1;
        assert!(snapshot(&restore(&torn, true).unwrap()) == file);
    }
}

/// Changes a field, copies a page, or makes a branch point elsewhere, which includes cycles.
fn mutate(rng: &mut SmallRng, file: &mut [u8]) {
    let pages = file.len() / 4096;
    let (page, other) = (rng.random_range(0..pages) * 4096, rng.random_range(0..pages));
    let reach = [32, 128, 4088][rng.random_range(0..3)];
    let at = page + rng.random_range(0..reach);
    match rng.random_range(0..5) {
        0 => file[at] ^= 1 << rng.random_range(0..8),
        1 => file[at] = rng.random(),
        2 => file[at..at + rng.random_range(1..=8)].fill([0, 0x7f, 0xff][rng.random_range(0..3)]),
        3 => file.copy_within(other * 4096 + 8..(other + 1) * 4096, page + 8),
        _ => {
            file[page + 8] = 1;
            file[page + 24..page + 32].copy_from_slice(&(if rng.random() { other } else { page / 4096 } as u64).to_le_bytes());
        }
    }
}

/// The hash protects only against accidents, so it is skipped. `BRICKRAFT_FUZZ_SEEDS` sets the number of files.
#[test]
fn fuzzed_files_are_refused_or_give_a_working_store() {
    let original = random_store(&mut SmallRng::seed_from_u64(2), 150);
    add_users(&original);
    let original = snapshot(&original);
    let seeds = std::env::var("BRICKRAFT_FUZZ_SEEDS").map_or(crate::seeds(0..1000).end, |seeds| seeds.parse().unwrap());
    let mut refused = 0;
    for seed in 0..seeds {
        let (rng, mut file) = (&mut SmallRng::seed_from_u64(seed), original.clone());
        (0..rng.random_range(1..4)).for_each(|_| mutate(rng, &mut file));
        match restore(&file, true) {
            Err(BackupError::Damaged { offset, .. }) if offset <= file.len() as u64 => refused += 1,
            Err(other) => panic!("seed {seed}: {other}"),
            Ok(store) => {
                assert_eq!(read(&store, &all()).count, store.user_keys(), "seed {seed}");
                store.leases().unwrap().into_iter().for_each(|lease| drop(run(&store, Command::LeaseRevoke { id: lease.id })));
                run(&store, compact(store.revision(U).0));
                store.checkpoint().unwrap();
                store.hash_all().unwrap();
            }
        }
    }
    assert!(refused > seeds / 2 && refused < seeds, "{refused} of {seeds} were refused");
}
