//! `brickraft-client` against real servers: docs/library.md.

mod model;
mod stream;
mod waits;

use crate::support::dev::Dev;
use crate::support::{repeated, wait_for};
use brickraft_client::{Builder, Client, Credential, LockKind, OpenOptions, aio, errno};
use brickraft_fs::fop::{Fop, Gfid};
use brickraft_fs::volume::{ClientOptions, Volume};
use rustix::io::Errno;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::{self, Permissions, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

const SOURCE: &str = "127.0.0.1:dev";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `test` on a thread in the network of a new cluster. The threads that it starts inherit that.
fn with_cluster(test: impl FnOnce(&Dev) -> anyhow::Result<()> + Send + 'static) {
    let dev = Dev::start();
    let network = fs::File::open(format!("/run/netns/{}", dev.netns.name)).expect("the cluster's network");
    let inside = move || {
        move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))?;
        test(&dev)
    };
    std::thread::spawn(inside).join().expect("no panic").expect("no error");
}

#[track_caller]
fn fails<T>(result: io::Result<T>, expected: Errno) {
    assert_eq!(result.err().as_ref().and_then(errno), Some(expected.raw_os_error()));
}

#[test]
fn a_client_shares_files_and_locks_with_a_mount() {
    with_cluster(|dev| {
        dev.brickraft(&["volume", "set", "dev", "features.shard", "on"]);
        dev.brickraft(&[
            "volume",
            "add-brick",
            "dev",
            &format!("127.0.0.2:{}", dev.brick(3).display()),
            &format!("127.0.0.3:{}", dev.brick(4).display()),
            "force",
        ]);
        let (client, mount, data) = (Client::connect("127.0.0.1:9,127.0.0.2:dev")?, dev.mnt(), repeated(b"0123456", 10 << 20));
        client.create_dir_all("a/b/c")?;
        client.write("a/b/c/large", &data)?;
        assert_eq!(client.copy("a/b/c/large", "copy")?, data.len() as u64);
        fails(client.copy("copy", "a/../copy"), Errno::INVAL);
        assert!(fs::read(mount.join("copy"))? == data && client.read("copy")? == data);
        let before_1970 = UNIX_EPOCH - Duration::from_millis(1500);
        client.set_times("copy", None, Some(before_1970))?;
        assert_eq!([client.metadata("copy")?.modified(), fs::metadata(mount.join("copy"))?.modified()?], [before_1970; 2]);

        let mut file = client.open_with("a/log", OpenOptions::new().read(true).append(true).create_new(true))?;
        let mut theirs = fs::File::options().append(true).open(mount.join("a/log"))?;
        theirs.write_all(b"one ")?;
        file.lock()?;
        file.write_all(b"two")?;
        assert_eq!(file.stream_position()?, 7);
        assert!(matches!(theirs.try_lock(), Err(TryLockError::WouldBlock)));
        let reader = client.open("a/log")?;
        file.lock_range(0..4, LockKind::Exclusive)?;
        assert!(matches!(reader.try_lock_range(3..5, LockKind::Shared), Err(TryLockError::WouldBlock)));
        reader.try_lock_range(4..5, LockKind::Shared)?;
        fails(reader.write_at(b"x", 0), Errno::BADF);
        fails(reader.read_at(&mut [0], u64::MAX), Errno::INVAL);

        client.remove_dir_all("a")?;
        let mut end = String::new();
        file.seek(SeekFrom::End(-5))?;
        file.read_to_string(&mut end)?;
        assert_eq!(end, "e two", "an open file outlives its name");
        file.sync_all()?;
        drop(file);
        theirs.try_lock()?;
        reader.try_lock_range(0..4, LockKind::Shared)?;
        let gone = client.open("a/log").expect_err("removed");
        assert_eq!((gone.kind(), &*gone.to_string()), (ErrorKind::NotFound, "open \"a/log\": No such file or directory (os error 2)"));
        assert!(client.statfs("/")?.bavail > 0);
        Ok(client.close()?)
    });
}

#[test]
fn a_tenant_stays_in_its_directory_and_has_only_its_users_rights() {
    with_cluster(|dev| {
        let admin = Builder::new(SOURCE).umask(0o022).connect()?;
        admin.create_dir_all("tenant/tmp")?;
        admin.set_permissions("tenant/tmp", Permissions::from_mode(0o1777))?;
        admin.write("secret", "outside")?;
        admin.write("tenant/secret", "inside")?;
        admin.set_xattr("tenant/secret", "trusted.note", "x")?;
        for (target, link) in [("/secret", "absolute"), ("../../secret", "relative"), ("loop", "loop"), ("/secret", "planted")] {
            admin.symlink(target, format!("tenant/tmp/{link}"))?;
        }
        admin.lchown("tenant/tmp/planted", Some(8), None)?;
        admin.close()?;
        let file = dev.dir.path().join("credential");
        dev.brickraft(&["cluster", "secure"]);
        dev.brickraft(&["credential", "create", "app", "--directory", "dev/tenant", "--output", file.to_str().expect("a plain path")]);
        let credential = Credential::open(&file)?;
        let connect = |source| Builder::new(source).credential(credential.clone()).user(7, 7, &[]).connect();
        let client = wait_for("the servers know the credential", TIMEOUT, || connect("127.0.0.1:dev/tenant").ok());
        assert_eq!(connect(SOURCE).expect_err("confined").kind(), ErrorKind::ConnectionRefused);
        assert_eq!(connect("127.0.0.1:9:dev").expect_err("no server").kind(), ErrorKind::NotConnected);

        for path in ["/../secret", "tmp/../../secret", "tmp/absolute", "tmp/relative"] {
            assert_eq!((client.read_to_string(path)?, client.canonicalize(path)?), ("inside".into(), "/secret".into()), "{path}");
        }
        fails(client.read("tmp/loop"), Errno::LOOP);
        fails(client.read("tmp/planted"), Errno::ACCESS);
        fails(client.read("a\0b"), Errno::INVAL);
        fails(client.read("n".repeat(256)), Errno::NAMETOOLONG);
        fails(client.remove_dir_all("tmp/.."), Errno::INVAL);
        fails(client.remove_file("tmp/loop"), Errno::PERM);
        fails(client.hard_link("secret", "tmp/pinned"), Errno::PERM);
        assert_eq!((client.get_xattr("secret", "trusted.note")?, client.list_xattrs("secret")?), (None, Vec::new()));
        client.create_dir("tmp/own")?;
        assert_eq!(client.copy("secret", "tmp/own/copy")?, 6);
        client.set_permissions("tmp/own/copy", Permissions::from_mode(0o6755))?;
        client.write("tmp/own/copy", "changed")?;
        assert_eq!(client.metadata("tmp/own/copy")?.permissions().mode(), 0o755);
        fails(client.set_xattr("tmp/own/copy", "security.note", "x"), Errno::PERM);
        client.set_permissions("tmp/own", Permissions::from_mode(0o500))?;
        assert!(client.remove_dir_all("tmp/own").expect_err("read-only").to_string().starts_with("remove \"tmp/own/copy\": Permission"));
        Ok(client.close()?)
    });
}

#[test]
fn a_dropped_client_delivers_what_it_acknowledged() {
    const FILES: usize = 200;
    with_cluster(|dev| {
        // The brick is read directly: a mount would recall the changes.
        let assert_delivered = |prefix: &str| {
            let is_whole = |n: &usize| fs::read(dev.brick(1).join(format!("{prefix}{n}"))).is_ok_and(|data| data == b"data");
            assert_eq!((0..FILES).rev().filter(is_whole).count(), FILES, "{prefix}");
        };
        let client = Client::connect(SOURCE)?;
        (0..FILES).try_for_each(|n| client.write(format!("blocking{n}"), "data"))?;
        drop(client);
        assert_delivered("blocking");

        tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
            let client = aio::Client::connect(SOURCE).await?;
            for n in 0..FILES {
                client.create(format!("async{n}")).await?.write_all("data").await?;
            }
            io::Result::Ok(())
        })?;
        assert_delivered("async");

        let bare = brickraft_management::client::open(&["127.0.0.1:24007".into()], "dev", ClientOptions::default(), None)?;
        brickraft_fs::caller::begin(0, Default::default());
        for n in 0..FILES {
            let (parent, name, gfid) = (Gfid::ROOT, format!("bare{n}").into(), Gfid::in_bucket(Gfid::ROOT.bucket(), rand::random()));
            let (created, _) = bare.call(&Fop::Create { parent, name, gfid, mode: 0o644, uid: 0, gid: 0, open: true }, &[])?;
            bare.call(&Fop::Write { gfid: created.object().expect("a file"), offset: 0 }, b"data")?;
        }
        drop(bare);
        assert_delivered("bare");
        Ok(())
    });
}

/// Reads byte `n`, and increments a counter under a lock.
async fn task(client: aio::Client, bytes: Arc<aio::File>, n: u8) -> io::Result<()> {
    assert_eq!(bytes.read_at(1, n.into()).await?, [n]);
    client.create_dir_all(format!("tasks/{n}")).await?;
    let counter = client.open_with("counter", OpenOptions::new().read(true).write(true).create(true)).await?;
    counter.lock().await?;
    let count = counter.read_at(1, 0).await?.first().copied().unwrap_or(0);
    counter.write_all_at([count + 1], 0).await?;
    counter.close().await
}

#[test]
fn more_tasks_than_threads_share_a_client_and_a_lock() {
    const TASKS: u8 = 80;
    with_cluster(|_| {
        // Without I/O and timers: the library must need neither.
        tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
            let client = aio::Client::connect(SOURCE).await?;
            client.write("bytes", Vec::from_iter(0..TASKS)).await?;
            let bytes = Arc::new(client.open("bytes").await?);
            let tasks: tokio::task::JoinSet<_> = (0..TASKS).map(|n| task(client.clone(), Arc::clone(&bytes), n)).collect();
            tasks.join_all().await.into_iter().collect::<io::Result<()>>()?;
            let (mut listing, mut listed) = (client.read_dir("tasks").await?, 0);
            while listing.next_entry().await?.is_some() {
                listed += 1;
            }
            assert_eq!((listed, client.read("counter").await?), (TASKS, vec![TASKS]));
            Ok(client.close().await?)
        })
    });
}
