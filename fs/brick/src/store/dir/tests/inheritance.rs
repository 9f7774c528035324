//! New objects get no attribute from the directories in which the brick prepares them.

use super::power::{Disk, run};
use super::*;

/// Earlier releases left the default ACL that a new brick had inherited.
#[test]
#[ignore = "needs root, setfacl"]
fn no_object_inherits_a_default_acl_from_the_bricks_own_directories() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("brick");
    DirStore::create(&path, conformance::meta()).unwrap();
    open(&path).apply(&create(Gfid::ROOT, "before", id(1)), &CTX).unwrap();
    run("setfacl", &["-Rm", "d:u:4000:rwx", path.join(".brickraft").to_str().unwrap()]);
    let mut store = open(&path);
    store.apply(&create(Gfid::ROOT, "after", id(2)), &CTX).unwrap();
    store.apply(&create(Gfid::FAR, "far", id(3)), &CTX).unwrap();
    assert_eq!([2, 3].map(|n| store.heal_xattrs(id(n)).unwrap().len()), [0, 0]);
}

#[test]
#[ignore = "needs root, mkfs.btrfs"]
fn the_compression_of_btrfs_is_no_attribute_of_a_file() {
    let disk = Disk::formatted("mkfs.btrfs", 128 << 20);
    run("chattr", &["+c", &disk.at("disk")]);
    let path = PathBuf::from(disk.at("disk/brick"));
    DirStore::create(&path, conformance::meta()).unwrap();
    let mut store = open(&path);
    store.apply(&create(Gfid::ROOT, "file", id(1)), &CTX).unwrap();
    run("getfattr", &["-n", "btrfs.compression", &disk.at("disk/brick/file")]);
    assert_eq!(store.query(&Fop::ListXattr { gfid: id(1) }), Ok(Reply::Data(Bytes::new())));
}
