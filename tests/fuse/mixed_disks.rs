//! Copies of one volume on ext4 and on XFS.

use crate::cluster::Cluster;
use crate::support::{command, run};
use std::path::Path;

#[test]
fn a_heal_between_ext4_and_xfs_keeps_acls() {
    let cluster = Cluster::start_on(["ext4", "xfs", "ext4"]);
    for (volume, servers) in [("from-ext4", [0, 1]), ("from-xfs", [1, 0])] {
        cluster.create(volume, 2, &servers);
        let mount = cluster.mount(volume, volume, "rw");
        let shell = |dir: &Path, line: &str| run(command(["sh", "-ec", line]).current_dir(dir));
        shell(&mount.dir, "mkdir dir; touch file; setfacl -m u:1001:- dir file; setfacl -dm u:1002:rw dir; sync dir file");
        let expected = shell(&mount.dir, "getfacl -n dir file");
        assert!(expected.contains("default:user:1002:rw-"), "{expected}");

        cluster.brickraft(&["volume", "heal", volume, "full", "--wait"]);
        for server in servers {
            assert_eq!(shell(&cluster.disk(server).join(volume), "getfacl -n dir file"), expected, "{volume}, server {server}");
        }
        for dir in [&mount.dir, &cluster.disk(0).join(volume)] {
            assert_eq!(shell(dir, "getfattr -m SGI_ACL dir file"), "", "{}", dir.display());
        }
    }
}

#[test]
fn a_file_with_an_acl_on_xfs_is_the_same_in_a_snapshot_and_its_clone() {
    let cluster = Cluster::start_on(["xfs", "ext4", "ext4"]);
    cluster.create("v", 1, &[0]);
    let mount = cluster.mount("v", "v", "rw");
    let shell = |line: &str| run(command(["sh", "-ec", line]).current_dir(&mount.dir));
    let expected = shell("echo text > file; setfacl -m u:1001:r file; getfattr -dm - file | tail -n +2");
    cluster.brickraft(&["volume", "snapshot", "create", "s", "v", "no-timestamp"]);
    assert_eq!(shell("setfacl -b file; getfattr -dm - .snaps/s/file | tail -n +2"), expected);
    cluster.brickraft(&["volume", "snapshot", "clone", "v/copy", "s"]);
    assert_eq!(shell("getfattr -dm - copy/file | tail -n +2"), expected);
}
