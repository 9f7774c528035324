//! What must still work on a full disk, and what a write that fails there may change.

use crate::lab::Lab;
use crate::snapshot_stress::use_small_disk;
use crate::support::{Unmount, command, run};
use brickraft_fs::fop::{Errno, Fop, Gfid, TimeSpec};
use brickraft_fs::store::{BrickMeta, BrickStore, DirStore, OpCtx};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

/// Their names fill several blocks of a directory.
const FILES: u8 = 250;

/// With `replaces`, open files are removed by renames over them.
fn renames_and_removals_succeed(mkfs: &str, replaces: bool) {
    let dir = tempfile::tempdir().expect("make a directory");
    let disk = Unmount(dir.path().join("disk"));
    let script = r#"cd "$0"; truncate -s 300M image; $1 -q image; mount --mkdir -o loop image disk"#;
    run(command(["sh", "-ec", script]).arg(dir.path()).arg(mkfs));
    DirStore::create(&disk.0.join("brick"), BrickMeta::default()).expect("create the brick");
    let mut store = DirStore::open(&disk.0.join("brick")).expect("open the brick");
    assert!(store.intact());
    let gfid = |number| Gfid::in_bucket(Gfid::ROOT.bucket(), [number; 14]);
    let open = |number| Gfid::in_bucket(Gfid::ROOT.bucket(), std::array::from_fn(|at| if at == 0 { 0 } else { number }));
    // A new primary treats all files as open.
    (1..=FILES).for_each(|number| store.keep_orphan(open(number), true).expect("open"));
    let mut apply = |fop| store.apply(&fop, &OpCtx { time: TimeSpec::default() }).map(drop);
    let create = |name: String, gfid| Fop::Create { parent: Gfid::ROOT, name: name.into(), gfid, mode: 0o644, uid: 0, gid: 0, open: false };
    for number in 1..=FILES {
        apply(create(number.to_string(), gfid(number)))
            .and_then(|()| apply(create(format!("open{number}"), open(number))))
            .expect("create");
    }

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
        let (parent, name) = (Gfid::ROOT, format!("open{number}").into());
        let removal = match replaces {
            true => Fop::Rename { parent, name, new_parent: parent, new_name: "open1".into(), flags: 0 },
            false => Fop::Unlink { parent, name },
        };
        assert_eq!(apply(removal), Ok(()), "open file {number}");
    }
}

#[test]
fn a_full_ext4_finishes_renames_between_buckets_and_removes_open_files() {
    [false, true].into_iter().for_each(|replaces| renames_and_removals_succeed("mkfs.ext4 -b 4096 -m 0", replaces));
}

#[test]
fn a_full_xfs_finishes_renames_between_buckets_and_removes_open_files() {
    [false, true].into_iter().for_each(|replaces| renames_and_removals_succeed("mkfs.xfs", replaces));
}

#[test]
fn a_write_over_data_and_a_hole_counts_the_bytes_that_it_has_changed() {
    const OLD: usize = 64 << 10;
    let mut lab = Lab::new();
    lab.hosts[..2].iter().for_each(|host| use_small_disk(host, "mkfs.ext4 -b 4096 -m 0", "loop"));
    lab.start_cluster();
    lab.start_volume();
    lab.hosts[0].ok(&["volume", "set", "rep", "performance.write-behind", "off"]);
    let path = lab.hosts[2].mount("h3", "rep", "mnt").join("sparse");
    let file = File::create(&path).expect("create");
    file.set_len(4 << 20).and_then(|()| file.write_all_at(&vec![b'o'; OLD], 0)).and_then(|()| file.sync_all()).expect("write");
    for host in &lab.hosts[..2] {
        run(host
            .command(["sh", "-c", r#"cd "$0"; for size in 1M 4k; do dd if=/dev/zero of=disk/$size bs=$size; sync -f disk; done"#])
            .arg(&host.dir));
    }
    let written = file.write_at(&vec![b'n'; 900_000], 0).unwrap_or(0);
    assert!(written < 900_000, "the disks are full");
    let content = fs::read(lab.hosts[0].mount("h1", "rep", "mnt").join("sparse")).expect("read");
    assert_eq!(content.iter().rposition(|byte| *byte == b'n').map_or(0, |last| last + 1), written);
}
