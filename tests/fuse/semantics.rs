//! File semantics that the mount itself provides, over both transports.

use crate::cluster::Cluster;
use crate::support::{command, run};
use std::fs::{self, File, FileTimes, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

fn script(what: &str, dir: &Path) -> String {
    run(command(["python3", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fuse/like_local.py"), what]).arg(dir))
}

#[test]
fn both_transports_answer_as_a_local_file_system() {
    let cluster = Cluster::start();
    fs::set_permissions(cluster.dir.path(), Permissions::from_mode(0o755)).expect("chmod");
    let local = script("compare", &cluster.disk(2));
    assert!(local.lines().count() > 100, "{local}");
    let compare = |name, copies, options| {
        cluster.create(name, copies, &[0, 1]);
        let mut mount = cluster.mount(name, name, options);
        let found = script("compare", &mount.dir);
        let differ: Vec<_> = local.lines().zip(found.lines()).filter(|(local, found)| local != found).collect();
        assert!(differ.is_empty() && local.len() == found.len(), "{name}: {differ:#?}");
        script("take-handles", &mount.dir);
        mount.unmount();
        script("use-handles", &cluster.mount(name, name, options).dir);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| compare("ring", 2, "rw"));
        compare("device", 1, "noio_uring,reader-thread-count=1");
    });
}

#[test]
fn mount_options_decide_about_access_times_and_inode_numbers() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let old = UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    let mut mount = cluster.mount("v", "mnt", "enable-ino32");
    fs::create_dir(mount.dir.join("dir")).and_then(|()| fs::write(mount.dir.join("dir/file"), "text")).expect("write");
    assert!(["dir", "dir/file"].iter().all(|name| u32::try_from(mount.dir.join(name).metadata().expect("stat").ino()).is_ok()));
    mount.unmount();
    let on_brick = ["v/dir/file", "v/dir"].map(|name| cluster.disk(0).join(name));
    for (options, kept) in [("noatime", [true; 2]), ("rw", [false; 2]), ("nodiratime", [false, true]), ("ro", [true; 2])] {
        on_brick.iter().for_each(|path| File::open(path).and_then(|f| f.set_times(FileTimes::new().set_accessed(old))).expect("utimes"));
        let mut mount = cluster.mount("v", "mnt", options);
        assert_eq!(fs::read_dir(mount.dir.join("dir")).expect("list").count(), 1);
        assert_eq!(fs::read(mount.dir.join("dir/file")).expect("read"), b"text");
        mount.unmount();
        assert_eq!(on_brick.each_ref().map(|path| path.metadata().and_then(|m| m.accessed()).expect("stat") == old), kept, "{options}");
    }
}

/// On XFS, where a directory's size changes with each name.
#[test]
fn tar_sees_no_change_in_a_tree_that_was_just_copied() {
    let cluster = Cluster::start();
    cluster.create("v", 2, &[0, 1]);
    let (mount, tree) = (cluster.mount("v", "mnt", "rw"), cluster.dir.path().join("tree"));
    for n in 0..144 {
        let dir = tree.join(format!("{}/{}", n % 3, n % 4));
        fs::create_dir_all(&dir).and_then(|()| fs::write(dir.join(n.to_string()), [7; 9000])).expect("write");
    }
    for round in (0..6).map(|round| round.to_string()) {
        run(command(["cp", "-r"]).arg(&tree).arg(mount.dir.join(&round)));
        run(command(["tar", "-C"]).arg(&mount.dir).arg("-cf").arg(cluster.dir.path().join("out.tar")).arg(&round));
    }
}
