//! Release 0.3.0 loses power, and this version starts on its disks.

use super::cluster::{BOTH, Cluster, Layout};
use super::workload::sync_path;
use super::{Fault, SLOW, Tester};
use crate::lab::HEAL;
use crate::support::{BRICKRAFT, command, run, text, wait_for};
use std::fs;
use std::path::Path;

const FILES: usize = 30;

fn content(number: usize) -> String {
    format!("<file {number}>").repeat(500)
}

fn intact_files(root: &Path) -> usize {
    (0..FILES).filter(|&n| fs::read_to_string(root.join(n.to_string())).is_ok_and(|found| found == content(n))).count()
}

/// The program of 0.3.0, in a temporary directory.
fn previous_release() -> (tempfile::TempDir, String) {
    let released = std::env::var("BRICKRAFT_RELEASED").expect("set BRICKRAFT_RELEASED to the directory of the released programs");
    let dir = tempfile::tempdir().expect("a directory");
    let old = format!("{}/brickraft", dir.path().display());
    run(&mut command(["sh", "-c", r#"zstd -qd "$0/brickraft-a127980.zst" -o "$1" && chmod +x "$1""#, &released, &old]));
    (dir, old)
}

/// Returns the stopped cluster and the host of the primary, whose log has a wrong bit in the last file.
fn cut_power_and_damage_log(copies: usize) -> (Cluster, usize) {
    let (_dir, old) = previous_release();
    // An attempt fails if the brick happens to commit its file system just before the cut.
    wait_for("a power cut that leaves files only in the log", HEAL, || {
        let mut cluster = Cluster::start(&old, Layout { file_systems: ["xfs"; 2], groups: 1, copies }, 0);
        cluster.devices.iter().for_each(|device| device.set(SLOW));
        // From the first of these the bricks learn that their disks are slow.
        for number in (FILES..3 * FILES).chain(0..FILES) {
            let path = cluster.mount_point().join(number.to_string());
            fs::write(&path, content(number)).and_then(|()| sync_path(&path)).expect("write and sync");
        }
        let primary = cluster.lab.primary();
        cluster.unmount();
        cluster.lab.hosts[2].kill();
        cluster.cut_power(&BOTH);
        cluster.lab.hosts.iter_mut().for_each(|host| BRICKRAFT.clone_into(&mut host.program));
        let (path, mark) = (cluster.disk(primary).join("g0/.brickraft/tmp/redo"), format!("<file {}>", FILES - 1));
        let mut log = fs::read(&path).ok()?;
        let at = log.windows(mark.len()).position(|bytes| bytes == mark.as_bytes())?;
        log[at] ^= 1;
        fs::write(path, log).expect("damage the log");
        (0..copies).all(|host| intact_files(&cluster.copy(host).0) < FILES).then_some((cluster, primary))
    })
}

#[test]
#[ignore = "needs the released programs"]
fn a_cluster_is_upgraded_with_one_damaged_and_one_intact_redo_log() {
    let (mut cluster, damaged) = cut_power_and_damage_log(2);
    // The damaged brick gets every chance to take the group.
    cluster.start_servers(&[2, damaged]);
    let marker = cluster.disk(damaged).join("g0/.brickraft/redo.damaged");
    wait_for("the damage is found", HEAL, || marker.exists().then_some(()));
    cluster.start_servers(&[1 - damaged]);
    wait_for("the brick is healed", HEAL, || (!marker.exists()).then_some(()));
    cluster.wait_in_sync();
    assert_eq!(BOTH.map(|host| intact_files(&cluster.copy(host).0)), [FILES; 2]);
}

#[test]
#[ignore = "needs the released programs"]
fn a_cluster_is_upgraded_with_a_damaged_redo_log_on_its_only_copy() {
    let (mut cluster, _) = cut_power_and_damage_log(1);
    cluster.start_servers(&[0, 1, 2]);
    wait_for("status reports the damage", HEAL, || text(&cluster.client().output(&["status"]).stdout).contains("redo log").then_some(()));
    cluster.mount();
    assert_eq!(intact_files(&cluster.mount_point()), FILES - 1);
}

#[test]
#[ignore = "needs the released programs"]
fn a_cluster_is_upgraded_in_use_with_power_cuts_and_its_old_data_gets_checksums() {
    let (_dir, old) = previous_release();
    let mut tester = Tester::start(&old, super::variable("SEED").map_or(1, |seed| seed.parse().expect("a number")));
    for host in BOTH {
        BRICKRAFT.clone_into(&mut tester.cluster.lab.hosts[host].program);
        tester.work(Fault::PowerCut, host);
        tester.cluster.wait_in_sync();
    }
    BRICKRAFT.clone_into(&mut tester.cluster.lab.hosts[2].program);
    tester.cluster.lab.hosts[2].kill();
    tester.cluster.start_servers(&[2]);
    // A round ends with a new mount.
    tester.round(1, Fault::Restart);

    // The power fails while the old data gets its checksums.
    let mut upgrade = tester.cluster.client().command([BRICKRAFT, "--mode=script", "volume", "upgrade", "rep"]);
    std::thread::scope(|scope| {
        scope.spawn(|| wait_for("the upgrade", HEAL, || crate::support::output(&mut upgrade).status.success().then_some(())));
        tester.round(2, Fault::Outage);
    });
    tester.round(3, Fault::Outage);
    for host in BOTH {
        let lacks_sums = |object: &String| {
            let path = tester.cluster.disk(host).join(object);
            let header = rustix::fs::getxattr(&path, brickraft_fs::store::XATTR_CHECKSUMS, &mut [0; 256]);
            let mut record = [0_u8; 256];
            let is_in_seal = rustix::fs::getxattr(&path, brickraft_fs::store::XATTR_GFID, &mut record).is_ok() && record[16] & 15 != 0;
            object.contains("/index/")
                && header.is_err()
                && !is_in_seal
                && fs::read(path).is_ok_and(|data| data.iter().any(|byte| *byte != 0))
        };
        wait_for("the old files have checksums", HEAL, || (!tester.cluster.objects(host).iter().any(lacks_sums)).then_some(()));
    }
    super::rot::scrub(&tester.cluster);
    tester.round(4, Fault::BusyRot);
}
