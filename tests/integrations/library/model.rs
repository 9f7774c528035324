//! Makes the same random calls through the library and in a local directory, on threads that really are other users.
//!
//! No path has `..`, and no link is absolute, so the local calls stay in their directory. Calls that depend on the `fs.protected_*`
//! sysctls are left out.

use super::{SOURCE, with_cluster};
use brickraft_client::{Client, OpenOptions, errno};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::fs::{Gid, Uid, XattrFlags};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{self as unix, MetadataExt, PermissionsExt};
use std::path::Path;

const PATHS: [&str; 12] = ["a", "a", "b", "b", "c", "a/a", "a/b", "b/a", "a/a/a", "a/", "b/./a", "a//b/"];
const MODES: [u32; 10] = [0o777, 0o777, 0o775, 0o755, 0o700, 0o707, 0o1775, 0o2777, 0o6777, 0o466];
const IDS: [Option<u32>; 4] = [None, Some(7), Some(8), Some(SHARED_GROUP)];
const SHARED_GROUP: u32 = 9;
const ROUNDS: usize = 90;

/// An access ACL with random rights, and entries for user 7 and the shared group.
fn random_acl(rng: &mut SmallRng) -> Vec<u8> {
    let entries = [(1, u32::MAX), (2, 7), (4, u32::MAX), (8, SHARED_GROUP), (16, u32::MAX), (32, u32::MAX)];
    let words = entries.map(|(tag, id)| [tag | rng.random_range(0..12_u32).min(7) << 16, id]);
    [2].iter().chain(words.as_flattened()).flat_map(|word| word.to_le_bytes()).collect()
}

fn outcomes<T: Debug>(call: &'static str, ours: io::Result<T>, local: io::Result<T>) -> (&'static str, [Result<String, Option<i32>>; 2]) {
    (call, [ours, local].map(|result| result.map(|value| format!("{value:?}")).map_err(|e| errno(&e))))
}

/// Makes one call. Returns its name, and whether it succeeded.
fn step(client: &Client, dir: &Path, uid: u32, rng: &mut SmallRng) -> (&'static str, bool) {
    let [path, other] = [(); 2].map(|()| *PATHS.choose(rng).expect("a path"));
    let [owner, group] = [&IDS[..3], &IDS[1..]].map(|ids| *ids.choose(rng).expect("an id"));
    let (local, mode, acl) = (&dir.join(path), Permissions::from_mode(*MODES.choose(rng).expect("a mode")), random_acl(rng));
    let set_xattr = |name, value: &[u8]| {
        outcomes(
            name,
            client.set_xattr(path, name, value),
            rustix::fs::setxattr(local, name, value, XattrFlags::empty()).map_err(Into::into),
        )
    };
    let append = |call, is_new| {
        let ours = client.open_with(path, OpenOptions::new().append(true).create_new(is_new)).and_then(|mut file| file.write(b"x"));
        outcomes(call, ours, fs::File::options().append(true).create_new(is_new).open(local).and_then(|mut file| file.write(b"x")))
    };
    let (call, [ours, expected]) = match rng.random_range(0..19) {
        0..=2 => outcomes("mkdir", client.create_dir(path), fs::create_dir(local)),
        3 | 4 => append("create", true),
        5 => append("append", false),
        6 => outcomes("symlink", client.symlink(other, path), unix::symlink(other, local)),
        7 => outcomes("unlink", client.remove_file(path), fs::remove_file(local)),
        8 => outcomes("rmdir", client.remove_dir(path), fs::remove_dir(local)),
        9 => outcomes("rename", client.rename(path, other), fs::rename(local, dir.join(other))),
        10 | 11 => outcomes("chmod", client.set_permissions(path, mode.clone()), fs::set_permissions(local, mode)),
        12 => outcomes("chown", client.chown(path, owner, group), unix::chown(local, owner, group)),
        13 => set_xattr("system.posix_acl_access", &acl),
        14 => set_xattr("user.note", b"x"),
        15 => outcomes("list", client.read_dir(path).map(Iterator::count), fs::read_dir(local).map(Iterator::count)),
        16 if uid == 0 => {
            // Most of the usual names are taken.
            let new = if owner.is_none() { other } else { "link" };
            outcomes("link", client.hard_link(path, new), fs::hard_link(local, dir.join(new)))
        }
        _ => outcomes("read", client.read(path), fs::read(local)),
    };
    assert_eq!(ours, expected, "user {uid}: {call} {path} ({other})");
    let (_, [found, expected]) = outcomes(
        "stat",
        client.symlink_metadata(path).map(|m| (m.is_dir(), m.permissions().mode(), m.uid(), m.gid())),
        fs::symlink_metadata(local).map(|m| (m.is_dir(), m.mode() & 0o7777, m.uid(), m.gid())),
    );
    assert_eq!(found, expected, "user {uid}: attributes after {call} {path} ({other})");
    (call, ours.is_ok())
}

/// Runs `work` on a thread with this user and group. User 8 is in the shared group too.
fn as_user<T: Send>(id: u32, work: impl FnOnce() -> T + Send) -> T {
    let switched = || {
        set_thread_groups(&[Gid::from_raw(if id == 8 { SHARED_GROUP } else { id })]).expect("setgroups");
        set_thread_gid(Gid::from_raw(id)).and_then(|()| set_thread_uid(Uid::from_raw(id))).expect("become the user");
        work()
    };
    std::thread::scope(|scope| scope.spawn(switched).join().expect("the results are equal"))
}

#[test]
fn each_user_gets_the_same_results_as_from_the_kernel() {
    with_cluster(|_| {
        let (dir, mut rng, mut seen) = (tempfile::tempdir()?, SmallRng::seed_from_u64(1), BTreeSet::new());
        let clients = [0, 7, 8].map(|id| (id, as_user(id, || Client::connect(SOURCE).expect("connect"))));
        fs::set_permissions(&dir, Permissions::from_mode(0o777))?;
        clients[0].1.set_permissions("/", Permissions::from_mode(0o777))?;
        for (id, client) in clients.iter().cycle().take(ROUNDS) {
            as_user(*id, || seen.extend((0..20).map(|_| step(client, dir.path(), *id, &mut rng))));
        }
        assert_eq!(seen.len(), 2 * 14, "each call must both succeed and fail: {seen:?}");
        Ok(())
    });
}
