//! A volume of three replica groups on three hosts, as a user has it.

use crate::lab::{HEAL, Lab};
use crate::support::posix::pjdfstest;
use crate::support::{command, fsx, run, wait_for};
use crate::tree;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const FSX_SECONDS: u64 = 3;

/// `rep`: 3 x 2 bricks, of which each host has two.
pub fn start(lab: &Lab) {
    let bricks: Vec<String> = (0..6_usize).map(|n| lab.hosts[n.div_ceil(2) % 3].brick_name(&format!("brick{n}"))).collect();
    let create = ["volume", "create", "rep", "replica", "2"].into_iter().chain(bricks.iter().map(String::as_str));
    lab.hosts[0].ok(&create.collect::<Vec<_>>());
    lab.hosts[0].ok(&["volume", "start", "rep"]);
    lab.whole_with(6);
}

#[test]
fn three_groups_hold_one_tree_while_a_server_is_killed() {
    let mut lab = Lab::with_cluster();
    start(&lab);
    // Our own tests: files of all sizes in some directories.
    let staged = lab.hosts[2].dir.join("tree");
    run(command(["cp", "-a"]).arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests")).arg(&staged));
    let writes = lab.hosts[0].mount("h1,h2,h3", "rep", "mnt");
    let reads = lab.hosts[2].mount("h3,h1", "rep", "mnt");

    let mut copy = lab.hosts[0].command(["cp", "-a"]).arg(&staged).arg(lab.hosts[0].dir.join("mnt/tree")).spawn().expect("start cp");
    wait_for("the copy is under way", HEAL, || reads.join("tree").read_dir().ok()?.next().map(drop));
    lab.hosts[1].kill();
    assert!(copy.wait().expect("wait for cp").success(), "the copy failed while a server was gone");
    lab.hosts[1].start();
    tree::assert_same(&lab.hosts[2], &staged, &lab.hosts[2].dir.join("mnt/tree"));

    // A directory moves with all that is in it, and files change their group; the other mount sees it.
    for n in 0..8 {
        fs::create_dir_all(writes.join(format!("from{n}/sub/deep"))).expect("mkdir");
        fs::write(writes.join(format!("from{n}/sub/deep/file")), format!("{n}")).expect("write");
        fs::create_dir(writes.join(format!("to{n}"))).expect("mkdir");
        fs::rename(writes.join(format!("from{n}/sub")), writes.join(format!("to{n}/moved"))).expect("move a directory");
        fs::rename(writes.join(format!("to{n}/moved/deep/file")), writes.join(format!("from{n}/file"))).expect("move a file");
        fs::hard_link(reads.join(format!("from{n}/file")), reads.join(format!("to{n}/link"))).expect("link");
        assert_eq!(fs::read_to_string(reads.join(format!("from{n}/file"))).expect("read"), format!("{n}"));
        assert_eq!(fs::metadata(reads.join(format!("to{n}/link"))).expect("stat").nlink(), 2);
        let into_itself = fs::rename(writes.join(format!("to{n}")), writes.join(format!("to{n}/moved/deep/in")));
        assert_eq!(into_itself.expect_err("a directory went into itself").raw_os_error(), Some(22));
    }

    let artifacts = tempfile::tempdir().expect("temporary directory");
    fsx(&writes.join("to0/fsx"), artifacts.path(), FSX_SECONDS);
    fs::create_dir(writes.join("posix")).expect("mkdir");
    let host = &lab.hosts[0];
    // The suite's users must get there.
    run(command(["chmod", "755"]).args(host.dir.ancestors().take(2)));
    let posix =
        pjdfstest(|suite| host.command([suite]), &host.dir.join("mnt/posix"), &host.dir.join("pjdfstest.toml"), &["rename::", "rmdir::"]);
    // A directory has one link here, whatever is in it, and one whose home is elsewhere keeps its ctime when its name changes.
    let known = ["rename::updates_link_parent", "rename::changed_ctime_success::dir"];
    assert!(posix.names.iter().all(|name| known.contains(&name.as_str())) && posix.passed > 70, "{posix:?}");

    lab.hosts[0].unmount("mnt");
    let again = lab.hosts[0].mount("h2", "rep", "mnt");
    tree::assert_same_to_rsync(&lab.hosts[0], &staged, &lab.hosts[0].dir.join("mnt/tree"));
    run(command(["rm", "-rf"]).args(fs::read_dir(&again).expect("list").map(|e| e.expect("entry").path())));
    assert_eq!(fs::read_dir(&reads).expect("list").count(), 0);
}
