//! Striped files on three groups of two copies.

use crate::grow::settled;
use crate::lab::{HEAL, Lab};
use crate::support::{BRICKRAFT, command, fsx_with, output, run, short_or_soak, text, wait_for};
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, TryRecvError};

const MIB: u64 = 1 << 20;
const FSX: &str = "flen = 12582912\n[opsize]\nmax = 300000\n[weights]\ntruncate = 2\nposix_fallocate = 1\npunch_hole = 1\n";

/// The bricks of group `n` are called `gN`, on the hosts `n` and `n + 1`.
fn group(lab: &Lab, n: usize) -> [String; 2] {
    [n, n + 1].map(|host| lab.hosts[host % 3].brick_name(&format!("g{n}")))
}

fn brick(lab: &Lab, n: usize, copy: usize) -> PathBuf {
    let host = &lab.hosts[(n + copy) % 3];
    host.path(host.brick(&format!("g{n}")))
}

/// A volume of three groups with small stripes.
pub fn start_volume() -> Lab {
    let lab = Lab::with_cluster();
    create_volume(&lab);
    lab
}

fn create_volume(lab: &Lab) {
    let bricks: Vec<String> = (0..3).flat_map(|n| group(lab, n)).collect();
    lab.hosts[0].ok(&["volume", "create", "rep", "replica", "2"].into_iter().chain(bricks.iter().map(String::as_str)).collect::<Vec<_>>());
    lab.hosts[0].ok(&["volume", "set", "rep", "features.shard-block-size", "4MB"]);
    lab.hosts[0].ok(&["volume", "start", "rep"]);
    lab.whole_with(6);
}

/// The volume, and two mounts of it.
pub fn start() -> (Lab, [PathBuf; 2]) {
    let lab = start_volume();
    let mounts = [0, 2].map(|host| lab.hosts[host].mount("h1,h2,h3", "rep", "mnt"));
    (lab, mounts)
}

fn chunks(brick: &Path) -> Vec<PathBuf> {
    let far = fs::read_dir(brick.join(".brickraft/far")).expect("list").map(|entry| entry.expect("an entry"));
    far.filter(|entry| entry.file_name().as_encoded_bytes().get(4..16) == Some(b"737472697065")).map(|entry| entry.path()).collect()
}

/// The MiB in the chunks of each group.
fn striped_mib(lab: &Lab) -> [u64; 3] {
    [0, 1, 2].map(|n| {
        chunks(&brick(lab, n, 0)).iter().filter_map(|chunk| chunk.metadata().ok()).map(|meta| meta.blocks() * 512).sum::<u64>() / MIB
    })
}

/// Writes and syncs a file in which no two blocks are equal.
fn fill(path: &Path, mib: u64) -> Vec<u8> {
    let content = (0..mib * MIB / 4096).map(|block| block.to_le_bytes().repeat(512)).collect::<Vec<_>>().concat();
    File::create(path).and_then(|mut file| file.write_all(&content).and_then(|()| file.sync_all())).expect("write");
    content
}

#[track_caller]
fn assert_content(path: &Path, expected: &[u8]) {
    assert!(fs::read(path).expect("read") == expected, "{} differs", path.display());
}

fn sh(dir: &Path, script: &str) -> String {
    run(command(["sh", "-ec", script]).current_dir(dir))
}

#[test]
fn a_striped_file_behaves_like_any_other_and_its_space_is_freed() {
    let (lab, [a, b]) = start();
    let mut content = fill(&a.join("big"), 34);
    lab.whole_with(6);
    assert_eq!(striped_mib(&lab), [10; 3]);
    assert_content(&b.join("big"), &content);
    assert_eq!(b.join("big").metadata().expect("stat").blocks() * 512 / MIB, 34);
    assert_eq!(sh(&b, "getfattr -m - big"), "", "a copy must not get the layout");

    sh(&b, "mkdir d; ln big d/link; rm big; truncate -s 19M d/link");
    content.truncate(19 << 20);
    assert_eq!(striped_mib(&lab), [5; 3]);
    let logs = [&a, &b].map(|mount| OpenOptions::new().append(true).open(mount.join("d/link")).expect("open"));
    for turn in 0..10 {
        (&logs[usize::from(turn % 2)]).write_all(&[turn; 1000]).expect("append");
        content.extend([turn; 1000]);
    }
    assert_content(&a.join("d/link"), &content);

    sh(&a, "truncate -s 1T sparse; echo x | dd of=sparse bs=1M seek=500001 conv=notrunc; fallocate -o 8M -l 6M sparse; sync sparse d/link");
    let sparse = File::open(b.join("sparse")).expect("open");
    assert_eq!(rustix::fs::seek(&sparse, rustix::fs::SeekFrom::Data(20 * MIB)), Ok(500_001 * MIB));
    assert_eq!(sparse.metadata().expect("stat").blocks() * 512 / MIB, 6);

    let out = tempfile::tempdir().expect("a directory");
    run(command([BRICKRAFT, "brick", "export", "--to"]).arg(out.path()).args((0..3).map(|n| brick(&lab, n, 1))));
    assert_content(&out.path().join("d/link"), &content);
    assert_eq!(sh(out.path(), "getfattr -m - sparse; dd if=sparse bs=1M skip=500001 count=1 | tr -d '\\0'").trim(), "x");
    assert_eq!(out.path().join("sparse").metadata().expect("stat").blocks() * 512 / MIB, 6);
    assert!(lab.hosts[0].ok(&["volume", "check", "rep"]).contains("no faults"));

    drop(logs);
    sh(&a, "rm sparse; touch d/new; mv d/new d/link");
    wait_for("the replaced file's chunks to go", HEAL, || (striped_mib(&lab) == [2; 3]).then_some(()));
    let mut byte = [0];
    sparse.read_exact_at(&mut byte, 500_001 * MIB).expect("read what is still open");
    assert_eq!(&byte, b"x");
    drop(sparse);
    wait_for("all chunks to go", HEAL, || (0..6).all(|n| chunks(&brick(&lab, n / 2, n % 2)).is_empty()).then_some(()));
}

#[test]
fn the_bricks_copy_large_files_and_keep_holes() {
    let mut lab = Lab::of(4);
    lab.start_cluster();
    create_volume(&lab);
    let [a, b] = [3, 2].map(|host| lab.hosts[host].mount("h1", "rep", "mnt"));
    let sent_mib = || {
        let table = run(&mut lab.hosts[3].command(["nstat", "-asz", "IpExtOutOctets"]));
        table.split_whitespace().find_map(|word| word.parse::<u64>().ok()).expect("a count") / MIB
    };
    let copy = |from: &str, mut offset: u64, to: &str, mut at: u64| {
        let [from, to] = [from, to].map(|name| OpenOptions::new().read(true).write(true).open(a.join(name)).expect("open"));
        while rustix::fs::copy_file_range(&from, Some(&mut offset), &to, Some(&mut at), 1 << 30).expect("copy") > 0 {}
        to.sync_all().expect("fsync");
    };
    let content = fill(&b.join("big"), 22);
    sh(&a, "touch clone thin; cp big clone");
    assert_content(&b.join("clone"), &content);
    // The heads may be in different groups.
    assert!(sent_mib() <= 5, "the mount has sent {} MiB", sent_mib());

    // The units of this range lie in other groups than those that it overwrites.
    copy("big", 15 * MIB + 5, "clone", 3 * MIB);
    let mut shifted = content.clone();
    shifted.copy_within((15 << 20) + 5.., 3 << 20);
    [&a, &b].into_iter().for_each(|mount| assert_content(&mount.join("clone"), &shifted));

    sh(&a, "dd if=big of=sparse bs=1M seek=9 count=2; truncate -s 23M sparse");
    for name in ["thin", "clone"] {
        copy("sparse", 0, name, 0);
        assert_content(&b.join(name), &[&vec![0; 9 << 20], &content[..2 << 20], &vec![0; 12 << 20]].concat());
        assert_eq!(b.join(name).metadata().expect("stat").blocks() * 512 / MIB, 2, "{name}");
    }

    sh(&a, "touch setuid; chmod 4777 setuid");
    let [from, to] = ["big", "setuid"].map(|name| OpenOptions::new().read(true).write(true).open(a.join(name)).expect("open"));
    assert!(command(["setpriv", "--reuid=1000", "cat"]).stdin(from).stdout(to).status().expect("cat").success());
    assert_eq!(sh(&b, "stat -c %a setuid").trim(), "777");
    assert!(lab.hosts[0].ok(&["volume", "check", "rep"]).contains("no faults"));
}

#[test]
fn what_was_read_ahead_does_not_hide_a_later_write() {
    let (lab, [a, b]) = start();
    fill(&a.join("big"), 60);
    // Read-ahead starts only when all reads are slow.
    for (host, device) in lab.hosts.iter().flat_map(|host| [(host, "eth0"), (host, "lo")]) {
        run(&mut host.command(format!("tc qdisc add dev {device} root tbf rate 200mbit burst 128k latency 20ms").split(' ')));
    }
    let [other, reader] = [&a, &b].map(|mount| OpenOptions::new().read(true).write(true).open(mount.join("big")).expect("open"));
    let is_marked = |mib: u64| {
        let mut block = vec![0; MIB as usize];
        reader.read_exact_at(&mut block, mib * MIB).expect("read");
        block[1..].starts_with(b"mark")
    };
    for (start, writer) in [(0, &other), (30, &reader)] {
        assert!(!(start..start + 20).any(is_marked));
        (start + 20..start + 30).for_each(|mib| writer.write_all_at(b"mark", mib * MIB + 1).expect("write"));
        assert!((start + 20..start + 30).all(is_marked), "stale data after {start} MiB");
    }
}

#[test]
fn a_chunk_is_read_from_its_other_copy_and_is_an_error_when_both_are_gone() {
    let (mut lab, [a, b]) = start();
    let content = fill(&a.join("big"), 10);
    lab.whole_with(6);
    lab.hosts[1].kill();
    assert_content(&b.join("big"), &content);
    lab.hosts[2].unmount("mnt");
    lab.hosts[0].unmount("mnt");
    lab.hosts[2].kill();
    for brick in [0, 1].map(|copy| brick(&lab, 1, copy)) {
        run(command(["find"]).arg(brick.join("")).args(["-name", "????737472697065*", "-delete"]));
    }
    lab.hosts[1..].iter_mut().for_each(|host| host.start());
    lab.whole_with(6);
    let read = fs::read(lab.hosts[0].mount("h1", "rep", "mnt").join("big"));
    assert_eq!(read.map(|data| data.len()).map_err(|e| e.raw_os_error()), Err(Some(5)));
    let scrub = lab.hosts[0].output(&["volume", "scrub", "rep", "--wait"]);
    assert!(text(&scrub.stderr).contains("no good copy"), "{scrub:?}");
    let check = lab.hosts[0].output(&["volume", "check", "rep", "--repair"]);
    assert!(!check.status.success() && text(&check.stdout).contains("1 missing chunk"), "{check:?}");
    let out = tempfile::tempdir().expect("a directory");
    let export = output(command([BRICKRAFT, "brick", "export", "--to"]).arg(out.path()).args((0..3).map(|n| brick(&lab, n, 0))));
    assert!(
        !export.status.success() && sh(out.path(), "ls").trim().ends_with(".partial") && !out.path().join("big").exists(),
        "{export:?}"
    );
    fs::remove_file(a.join("big")).expect("remove");
    lab.hosts[0].ok(&["volume", "check", "rep", "--repair"]);
    lab.hosts[0].ok(&["volume", "scrub", "rep", "--wait"]);
}

fn cut(path: &Path, size: u64) {
    OpenOptions::new().write(true).open(path).and_then(|file| file.set_len(size)).expect("truncate");
}

#[test]
fn a_short_chunk_is_repaired_from_its_other_copy_and_else_never_becomes_a_hole() {
    let (lab, [a, b]) = start();
    let content = fill(&a.join("big"), 13);
    lab.whole_with(6);
    let cut_chunk = |group, copy| cut(&chunks(&brick(&lab, group, copy))[0], MIB);
    cut_chunk(1, 0);
    cut_chunk(2, 1);
    assert_content(&b.join("big"), &content);
    assert!(lab.hosts[0].ok(&["volume", "check", "rep"]).contains("no faults"));
    assert!((0..6).all(|n| chunks(&brick(&lab, n / 2, n % 2))[0].metadata().expect("stat").len() == 3 * MIB));

    (0..2).for_each(|copy| cut_chunk(1, copy));
    let path = lab.hosts[1].mount("h2", "rep", "mnt").join("big");
    let file = OpenOptions::new().read(true).write(true).open(&path).expect("open");
    let unreadable = || (0..13).filter(|mib| file.read_exact_at(&mut [0], mib * MIB).is_err()).collect::<Vec<_>>();
    let lost = unreadable();
    assert_eq!(lost.len(), 2, "{lost:?}");
    let copy = path.with_file_name("copy");
    assert_eq!(fs::copy(&path, &copy).map_err(|e| e.raw_os_error()), Err(Some(5)));
    cut(&copy, 13 * MIB);
    let mut expected = content.clone();
    expected[(lost[0] * MIB) as usize..].fill(0);
    assert_content(&copy, &expected);
    assert_eq!(rustix::fs::seek(&file, rustix::fs::SeekFrom::Hole(0)), Ok(13 * MIB));
    assert_eq!(rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(lost[0] * MIB)), Ok(lost[0] * MIB));
    assert_eq!(file.write_all_at(b"x", lost[1] * MIB).map_err(|e| e.raw_os_error()), Err(Some(5)));
    assert_eq!(rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, 13 * MIB), Err(rustix::io::Errno::IO));
    file.set_len(13 * MIB - 1).expect("truncate");
    assert_eq!(unreadable(), lost);

    let check = lab.hosts[0].output(&["volume", "check", "rep", "--repair"]);
    assert!(!check.status.success() && text(&check.stdout).contains(&format!("from offset {}", lost[0] * MIB)), "{check:?}");
    let out = tempfile::tempdir().expect("a directory");
    let export = output(command([BRICKRAFT, "brick", "export", "--to"]).arg(out.path()).args((0..3).map(|n| brick(&lab, n, 0))));
    assert!(!export.status.success() && !out.path().join("big").exists(), "{export:?}");

    file.write_all_at(&content, 0).and_then(|()| file.sync_all()).expect("restore it in place");
    assert_content(&a.join("big"), &content);
}

#[test]
fn fsx_passes_while_servers_are_killed_and_a_group_is_added_and_removed() {
    let (mut lab, [a, b]) = start();
    let content = fill(&a.join("big"), 22);
    // Concurrent readers are sent to all copies.
    sh(&a, "for n in 1 2 3 4 5 6; do head -c 6M big >part$n; done");
    sh(&b, "ls part? | xargs -P6 -n1 cmp -n 6M big; rm part?");
    let ([new, new2], [old, old2]) = (group(&lab, 3), group(&lab, 0));
    std::thread::scope(|scope| {
        let ((_running, ended), file) = (mpsc::channel::<()>(), a.join("fsx"));
        scope.spawn(move || {
            let artifacts = tempfile::tempdir().expect("a directory");
            while ended.try_recv() == Err(TryRecvError::Empty) {
                fsx_with(&file, artifacts.path(), short_or_soak(4, 15), FSX);
            }
        });
        lab.hosts[0].ok(&["volume", "set", "rep", "cluster.rebal-throttle", "aggressive"]);
        lab.hosts[0].ok(&["volume", "add-brick", "rep", &new, &new2]);
        for (host, words) in
            [&["volume", "rebalance", "rep", "start"][..], &["volume", "remove-brick", "rep", &old, &old2, "start"]].iter().enumerate()
        {
            lab.whole_with(8);
            lab.hosts[2].ok(words);
            lab.hosts[host].kill();
            assert_content(&b.join("big"), &content);
            lab.hosts[host].start();
            settled(&lab);
        }
        assert_eq!(chunks(&brick(&lab, 0, 0)), Vec::<PathBuf>::new());
        lab.hosts[2].ok(&["volume", "remove-brick", "rep", &old, &old2, "commit"]);
    });
    assert_content(&lab.hosts[1].mount("h2", "rep", "mnt").join("big"), &content);
    assert!(lab.hosts[0].ok(&["volume", "check", "rep"]).contains("no faults"));
}

#[test]
fn the_large_files_of_one_directory_fill_all_groups_equally() {
    let (lab, [mount, _]) = start();
    // Each file has 4 MiB in its head, and 1 MiB in a chunk.
    let heads = |n| sh(&brick(&lab, n, 0), "find . -ignore_readdir_race -type f -size 5120k -printf '%i\\n' | sort -u").lines().count();
    let in_chunks = |n| chunks(&brick(&lab, n, 0)).iter().map(|chunk| chunk.metadata().expect("stat").len()).sum::<u64>();
    let stored_mib = || [0, 1, 2].map(|n| 4 * heads(n) as u64 + in_chunks(n) / MIB);
    // The mount's first files, all created before any has data.
    let files: Vec<File> = (0..12).map(|n| File::create(mount.join(n.to_string())).expect("create")).collect();
    for mut file in files {
        file.write_all(&vec![1; 5 << 20]).and_then(|()| file.sync_all()).expect("write");
    }
    assert_eq!(stored_mib(), [20; 3]);
    let dir = mount.join("one-by-one");
    fs::create_dir(&dir).expect("mkdir");
    (0..3).for_each(|n| drop(fill(&dir.join(n.to_string()), 5)));
    assert_eq!(stored_mib(), [25; 3]);
}

#[test]
fn a_rotten_chunk_is_read_from_its_other_copy_or_reported_by_the_path_of_its_file() {
    let lab = start_volume();
    let (host, mount) = (&lab.hosts[0], || lab.hosts[0].mount("h1", "rep", "mnt").join("vm/images"));
    let dir = mount();
    fs::create_dir_all(&dir).expect("mkdir");
    let content = fill(&dir.join("disk"), 16);
    lab.whole_with(6);
    let read_after_rot = |offsets: [u64; 2]| {
        host.unmount("mnt");
        for (n, copy) in (0..3).flat_map(|n| [(n, 0), (n, 1)]) {
            chunks(&brick(&lab, n, copy)).iter().for_each(|chunk| crate::bad_copies::rot(chunk, offsets[copy]));
        }
        fs::read(mount().join("disk"))
    };
    assert!(read_after_rot([0, 5000]).expect("read") == content);
    assert_eq!(read_after_rot([9000, 9001]).map(drop).expect_err("it was served").raw_os_error(), Some(5));
    crate::bad_copies::wait_for_status(&lab, "no good copy: /vm/images/disk.");
}

#[test]
fn a_name_that_one_brick_has_lost_keeps_the_chunks() {
    let lab = start_volume();
    let mount = lab.hosts[2].mount("h1,h2,h3", "rep", "mnt");
    let content = fill(&mount.join("one"), 8);
    sh(&mount, "ln one two; sync .");
    let primary = brick(&lab, 0, lab.states().iter().position(|state| state == "primary").expect("a primary"));
    sh(&primary, "time=$(stat -c %y .); rm two; touch -d \"$time\" .");
    sh(&mount, "rm one; sync .");
    lab.hosts[2].unmount("mnt");
    wait_for("the name to return without being used", HEAL, || primary.join("two").exists().then_some(()));
    assert_content(&lab.hosts[2].mount("h1,h2,h3", "rep", "mnt").join("two"), &content);
}

#[test]
fn a_held_head_is_restored_with_its_chunks_or_not_at_all() {
    let (lab, [mount, _]) = start();
    let content = fill(&mount.join("file"), 9);
    let n = (0..3).find(|&n| brick(&lab, n, 0).join("file").symlink_metadata().is_ok_and(|head| head.is_file())).expect("the head's group");
    sh(&brick(&lab, n, 0), "mkdir -p .brickraft/held/permanent && cp -a file .brickraft/held/permanent/head");
    let (host, dir) = (&lab.hosts[n], lab.hosts[n].brick(&format!("g{n}")));
    let to = host.dir.join("restored");
    let restore = ["brick", "held", &dir, "--restore", "head", "--to", to.to_str().expect("plain path")];
    host.ok(&restore);
    assert_content(&host.path(&to), &content);
    fs::remove_file(host.path(&to)).and_then(|()| fs::remove_file(mount.join("file"))).expect("remove");
    wait_for("the chunks to go", HEAL, || (0..3).all(|n| chunks(&brick(&lab, n, 0)).is_empty()).then_some(()));
    assert!(text(&host.output(&restore).stderr).contains("a chunk is gone") && !host.path(&to).exists());
}
