//! What a rebalance keeps of a file, besides its content.

use crate::grow::settled;
use crate::lab::Lab;
use rustix::fs::{FallocateFlags, SeekFrom, XattrFlags, fallocate, fgetxattr, fsetxattr, seek};
use std::fs::{self, File, FileTimes, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

const KIB: u64 = 1 << 10;

/// Name, size, and the ranges with data and with reserved space, as (offset, length). The copy engine has a way for each class of size.
const FILES: [(&str, u64, &[(u64, u64)], &[(u64, u64)]); 6] = [
    ("empty", 0, &[], &[(0, 64 * KIB)]),
    ("small", 100, &[(0, 100)], &[]),
    ("small-sparse", 40 * KIB, &[(16 * KIB, 4 * KIB)], &[]),
    ("medium-sparse", 900 * KIB, &[(0, 4 * KIB), (512 * KIB, 8 * KIB)], &[(256 * KIB, 64 * KIB)]),
    ("large", 3072 * KIB, &[(0, 3072 * KIB)], &[(3072 * KIB, 1024 * KIB)]),
    ("large-sparse", 1 << 33, &[(4 * KIB, 4 * KIB), (1 << 32, 200 * KIB)], &[(1 << 31, 1024 * KIB)]),
];

fn create(dir: &Path) -> std::io::Result<()> {
    for (number, (name, size, data, reserved)) in (0..).zip(FILES) {
        let file = File::create_new(dir.join(name))?;
        file.set_len(size)?;
        for &(offset, len) in data {
            file.write_all_at(&(0..len).map(|n| (n % 251) as u8 + 1).collect::<Vec<_>>(), offset)?;
        }
        for &(offset, len) in reserved {
            fallocate(&file, FallocateFlags::KEEP_SIZE, offset, len)?;
        }
        fchown(&file, Some(1000 + number), Some(2000))?;
        file.set_permissions(Permissions::from_mode(0o6751))?;
        fsetxattr(&file, "user.name", name.as_bytes(), XattrFlags::empty())?;
        // An access time in the future is not updated by reads.
        let time = |seconds| UNIX_EPOCH + Duration::new(seconds, number);
        file.set_times(FileTimes::new().set_modified(time(1_000_000)).set_accessed(time(2_100_000_000)))?;
        file.sync_all()?;
    }
    Ok(())
}

/// A line for each file.
fn describe(dir: &Path) -> Vec<String> {
    let line = |(name, ..): (&str, _, _, _)| {
        let file = File::open(dir.join(name))?;
        let (meta, mut value, mut data, mut at) = (file.metadata()?, [0; 64], Vec::new(), 0);
        let len = fgetxattr(&file, "user.name", &mut value)?;
        while let Ok(start) = seek(&file, SeekFrom::Data(at)) {
            at = seek(&file, SeekFrom::Hole(start))?;
            let mut bytes = vec![0; (at - start) as usize];
            file.read_exact_at(&mut bytes, start)?;
            // Reserved space that is cached counts as data on some file systems.
            data.extend(
                bytes
                    .iter()
                    .position(|byte| *byte != 0)
                    .map(|first| (start + first as u64, bytes.iter().map(|b| u64::from(*b)).sum::<u64>())),
            );
        }
        let (rights, times) = ((meta.mode(), meta.uid(), meta.gid()), (meta.modified()?, meta.accessed()?));
        Ok(format!("{name}: {} bytes, {} blocks, {rights:?}, {times:?}, {:?}, {data:?}", meta.len(), meta.blocks(), &value[..len]))
    };
    FILES.into_iter().map(line).collect::<std::io::Result<_>>().expect("describe the files")
}

#[test]
fn holes_reservations_and_attributes_arrive_unchanged() {
    let lab = Lab::with_volume();
    let dir = lab.hosts[0].mount("h1", "rep", "mnt").join("dir");
    fs::create_dir(&dir).and_then(|()| create(&dir)).expect("create the files");
    lab.hosts[0].unmount("mnt");
    let before = describe(&lab.hosts[0].mount("h1", "rep", "mnt").join("dir"));
    lab.hosts[0].unmount("mnt");

    let old = [lab.hosts[0].brick_name("brick"), lab.hosts[1].brick_name("brick")];
    lab.hosts[0].ok(&["volume", "add-brick", "rep", &lab.hosts[1].brick_name("more"), &lab.hosts[2].brick_name("more")]);
    lab.hosts[0].ok(&["volume", "remove-brick", "rep", &old[0], &old[1], "start"]);
    settled(&lab);
    lab.hosts[0].ok(&["volume", "remove-brick", "rep", &old[0], &old[1], "commit"]);
    assert_eq!(describe(&lab.hosts[0].mount("h1", "rep", "mnt").join("dir")), before);
}
