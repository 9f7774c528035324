//! A full disk refuses new names, but not the renames that finish an operation on several buckets.

use crate::support::{Unmount, command, run};
use brickraft_fs::fop::{Errno, Fop, Gfid, TimeSpec};
use brickraft_fs::store::{BrickMeta, BrickStore, DirStore, OpCtx};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Their names fill several blocks of a directory.
const FILES: u8 = 250;

fn renames_into_far_succeed(mkfs: &str) {
    let dir = tempfile::tempdir().expect("make a directory");
    let disk = Unmount(dir.path().join("disk"));
    let script = r#"cd "$0"; truncate -s 300M image; $1 -q image; mount --mkdir -o loop image disk"#;
    run(command(["sh", "-ec", script]).arg(dir.path()).arg(mkfs));
    DirStore::create(&disk.0.join("brick"), BrickMeta::default()).expect("create the brick");
    let mut store = DirStore::open(&disk.0.join("brick")).expect("open the brick");
    assert!(store.intact());
    let mut apply = |fop| store.apply(&fop, &OpCtx { time: TimeSpec::default() }).map(drop);
    let gfid = |number| Gfid::in_bucket(Gfid::ROOT.bucket(), [number; 14]);
    let create = |name: String, gfid| Fop::Create { parent: Gfid::ROOT, name: name.into(), gfid, mode: 0o644, uid: 0, gid: 0, open: false };
    (1..=FILES).for_each(|number| apply(create(number.to_string(), gfid(number))).expect("create"));

    let (filler, mut size) = (File::create(disk.0.join("filler")).expect("create"), 0);
    for len in [8 << 20, 64 << 10, 4096] {
        while rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), size, len).is_ok() {
            size += len;
        }
    }
    while filler.write_all_at(&[1; 4096], size).is_ok() {
        size += 4096;
    }
    let link = |number: u8| Fop::Link { gfid: gfid(1), parent: Gfid::ROOT, name: format!("{number:0200}").into() };
    assert_eq!((1..=FILES).try_for_each(|number| apply(link(number))), Err(Errno::ENOSPC), "the disk is full");
    for number in 1..=FILES {
        let (name, new_name) = (number.to_string().into(), format!("{}.{}", gfid(number), gfid(FILES + 1)).into());
        assert_eq!(apply(Fop::Rename { parent: Gfid::ROOT, name, new_parent: Gfid::FAR, new_name, flags: 0 }), Ok(()), "file {number}");
    }
}

#[test]
fn a_full_ext4_finishes_renames_between_buckets() {
    renames_into_far_succeed("mkfs.ext4 -b 4096 -m 0");
}

#[test]
fn a_full_xfs_finishes_renames_between_buckets() {
    renames_into_far_succeed("mkfs.xfs");
}
