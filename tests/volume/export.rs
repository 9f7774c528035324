//! A volume's files without its servers: `brickraft brick export`, of one replica group and of several.

use crate::lab::Lab;
use crate::support::{BRICKRAFT, command, output, run, text};
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Everything that a tree can hold, over many directories, with names that move and files that have several.
const TREE: &str = r"
set -e
for d in $(seq 12); do mkdir -p d$d/deep/er; echo $d > d$d/file; echo x$d > d$d/deep/er/file; done
for d in $(seq 2 12); do ln d1/file d$d/linked; mv d$d/deep d1/deep$d; done
mv d2/file d3/moved; mv -T d5 d4/d5
truncate -s 8M d1/hole; echo end >> d1/hole; head -c 3000000 /dev/urandom > d1/data
fallocate -l 4M d1/reserved; echo start > d1/beyond; fallocate -n -l 2M d1/beyond
ln -s ../nowhere d6/link; mkfifo d6/pipe; mknod d6/device c 1 3
chown -h 1234:4321 d1/data d6 d6/link d7/file; chmod 6755 d7/file; chmod 1770 d6
setfattr -n user.colour -v blue d7 d7/file 2>/dev/null || true
setfacl -m u:1234:r,g:7:rx d8 d8/file 2>/dev/null || true
touch -d '2001-02-03 04:05:06.789' d1/data d9 d6
rm d10/file; rmdir d11/deep 2>/dev/null || true
find . -type d,f -exec sync {} +
";

/// What rsync would have to change.
fn differences(from: &Path, to: &Path) -> String {
    let said = output(command(["rsync", "-nacHAXi", "--delete", "--exclude=/lost+found"]).arg(from.join("")).arg(to.join("")));
    format!("{}{}", text(&said.stdout), text(&said.stderr))
}

fn export(to: &Path, bricks: &[&Path]) -> std::process::Output {
    output(command([BRICKRAFT, "brick", "export", "--to"]).arg(to).args(bricks))
}

#[track_caller]
fn refused(to: &Path, bricks: &[&Path], why: &str) {
    let said = export(to, bricks);
    assert!(said.status.code() == Some(1) && text(&said.stderr).contains(why), "{}{}", text(&said.stdout), text(&said.stderr));
}

#[test]
fn one_brick_is_the_whole_volume() {
    let lab = Lab::with_volume();
    let mnt = lab.hosts[2].mount("h1", "rep", "mnt");
    run(command(["sh", "-c", TREE]).current_dir(&mnt));
    let out = tempfile::tempdir().expect("a directory");
    let to = out.path().join("out");
    let brick = lab.brick_dir(0);
    refused(&brick.join("x"), &[&brick], "lies in the brick");
    refused(&to, &[&brick, &lab.brick_dir(1)], "hold the same");
    refused(&to, &[out.path()], "is not a brick");
    let said = export(&to, &[&brick]);
    assert!(said.status.success(), "{}{}", text(&said.stdout), text(&said.stderr));
    assert_eq!(differences(&mnt, &to), "");
    let mib = |name: &str| to.join(name).metadata().expect("an exported file").blocks() / 2048;
    assert_eq!((mib("d1/reserved"), mib("d1/beyond"), mib("d1/hole")), (4, 2, 0));
    refused(&to, &[&brick], "not empty");
}

#[test]
fn one_brick_of_each_group_is_the_whole_volume() {
    let mut lab = Lab::of(3);
    lab.start_cluster();
    let brick = |host: usize, name: &str| lab.hosts[host].brick_name(name);
    let bricks = [brick(0, "a"), brick(1, "a"), brick(1, "b"), brick(2, "b"), brick(2, "c"), brick(0, "c")];
    let create = [&["volume", "create", "wide", "replica", "2"][..], &bricks.each_ref().map(String::as_str)].concat();
    lab.hosts[0].ok(&create);
    lab.hosts[0].ok(&["volume", "start", "wide"]);
    let info = lab.hosts[1].ok(&["volume", "info", "wide"]);
    assert!(info.contains("Type: Distributed-Replicate\n") && info.contains("Number of Bricks: 3 x 2 = 6\n"), "{info}");
    let mnt = lab.hosts[2].mount("h1", "wide", "mnt");
    run(command(["sh", "-c", TREE]).current_dir(&mnt));
    let out = tempfile::tempdir().expect("a directory");
    let at = |host: usize, name: &str| lab.hosts[host].path(lab.hosts[host].brick(name));
    let (running, stopped) = (out.path().join("running"), out.path().join("stopped"));
    refused(&out.path().join("partial"), &[&at(0, "a"), &at(2, "c")], &format!("group 2 of 3: name one of {}, {}", bricks[2], bricks[3]));
    refused(&running, &[&at(0, "a"), &at(1, "a"), &at(2, "c")], "hold the same");
    let said = export(&running, &[&at(0, "a"), &at(2, "b"), &at(2, "c")]);
    assert!(said.status.success(), "{}{}", text(&said.stdout), text(&said.stderr));
    assert_eq!(differences(&mnt, &running), "");
    lab.hosts[2].unmount("mnt");
    let others = [at(0, "c"), at(1, "b"), at(1, "a")];
    (0..3).for_each(|host| lab.hosts[host].kill());
    let said = export(&stopped, &others.each_ref().map(|brick| &**brick));
    assert!(said.status.success(), "{}{}", text(&said.stdout), text(&said.stderr));
    assert_eq!(differences(&running, &stopped), "");

    // Each group is lost in turn, the one with the root directory too, and then all but one.
    for (number, kept) in [&[0, 1][..], &[0, 2], &[1, 2], &[0], &[1], &[2]].into_iter().enumerate() {
        let (to, kept) = (out.path().join(format!("partial{number}")), kept.iter().map(|&n| &*others[n]).collect::<Vec<_>>());
        refused(&to, &kept, "the export is incomplete without group");
        let mut survivors: Vec<_> = kept.iter().flat_map(|brick| files(&brick.join(".brickraft/index"))).collect();
        survivors.sort_unstable();
        let list = to.join("lost+found/missing.txt");
        let missing = std::fs::read_to_string(&list).expect("the list of missing paths");
        std::fs::remove_file(list).expect("remove the list");
        assert_eq!(files(&to), survivors, "each surviving file once, from {kept:?}");
        // What is missing is told: a name at the top is exported or listed, unless the root directory is lost.
        let there = |dir: &Path, name: &str| dir.join(name).symlink_metadata().is_ok();
        let tops = ["d1", "d2", "d3", "d4"].map(|name| there(&to, name) != missing.lines().any(|line| line == name));
        assert!(tops == [tops[0]; 4], "{missing}");
        assert!(missing.lines().all(|path| !there(&to, path) && (path.starts_with("lost+found/") || there(&stopped, path))), "{missing}");
    }
}

/// Size and mtime of each regular file below `dir`, sorted. Hard links count once.
fn files(dir: &Path) -> Vec<String> {
    let found = run(command(["find"]).arg(dir).args(["-type", "f", "-printf", "%s %T@/%i\n"]));
    let distinct: BTreeSet<&str> = found.lines().collect();
    let mut files: Vec<_> = distinct.iter().filter_map(|line| Some(line.split_once('/')?.0.to_owned())).collect();
    files.sort_unstable();
    files
}
