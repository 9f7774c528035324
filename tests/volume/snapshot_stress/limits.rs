//! Many snapshots, many tenants, and a large file.

use super::{MIB, assert_content, content, create, delete, start_volume, write_durably};
use crate::access::refused;
use crate::lab::Lab;
use crate::support::short_or_soak;
use std::fs::{self, File};
use std::path::Path;
use std::time::Instant;

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(dir).expect("list").map(|entry| entry.expect("list").file_name().display().to_string()).collect();
    names.sort();
    names
}

#[test]
fn a_volume_holds_snapshots_up_to_its_limit() {
    let (mut lab, limit) = (Lab::of(2), short_or_soak(4, 256));
    start_volume(&mut lab, 2, 1);
    let host = &lab.hosts[0];
    if limit < 256 {
        host.ok(&["volume", "snapshot", "config", "rep", "snap-max-hard-limit", &limit.to_string()]);
    }
    let (mnt, mut data, mut expected) = (host.mount("h1", "rep", "mnt"), content(limit, MIB), Vec::new());
    fs::write(mnt.join("file-0"), &data).expect("write");
    for n in 1..=limit {
        let (path, offset, patch) = (mnt.join(format!("file-{n}")), n * 100_003 % (MIB - 5000), content(n, 5000));
        fs::rename(mnt.join(format!("file-{}", n - 1)), &path).and_then(|()| write_durably(&path, offset, &patch)).expect("change");
        data[offset..][..patch.len()].copy_from_slice(&patch);
        create(host, &format!("s{n}"), "rep");
        expected.push((n, data.clone()));
    }
    refused(host, &["volume", "snapshot", "create", "extra", "rep"], &format!(" {limit} snapshots"));
    fs::remove_file(mnt.join(format!("file-{limit}"))).expect("remove");
    assert_eq!(names(&mnt.join(".snaps")).len(), limit);
    for (n, data) in expected {
        let (root, name) = (mnt.join(format!(".snaps/s{n}")), format!("file-{n}"));
        assert_content(&root.join(&name), &data);
        assert_eq!(names(&root), [name]);
    }
    delete(host, "s2");
    create(host, "extra", "rep");
}

#[test]
fn each_of_many_tenants_has_its_own_snapshot() {
    let (mut lab, tenants) = (Lab::of(2), Vec::from_iter(0..short_or_soak(6, 1000)));
    start_volume(&mut lab, 2, 1);
    let host = &lab.hosts[0];
    let mnt = host.mount("h1", "rep", "mnt");
    tenants.iter().for_each(|n| fs::create_dir(mnt.join(format!("t{n}"))).expect("mkdir"));
    let snapshot_and_change = |&n: &usize| {
        let dir = mnt.join(format!("t{n}"));
        fs::write(dir.join("file"), content(n, 100)).expect("write");
        create(host, &format!("s{n}"), &format!("rep/t{n}"));
        fs::write(dir.join("file"), "changed").expect("overwrite");
    };
    std::thread::scope(|scope| {
        for share in tenants.chunks(tenants.len().div_ceil(20)) {
            scope.spawn(|| share.iter().for_each(snapshot_and_change));
        }
    });
    assert_eq!(host.ok(&["volume", "snapshot", "list"]).lines().count(), tenants.len());
    for n in tenants {
        assert_content(&mnt.join(format!("t{n}/.snaps/s{n}/file")), &content(n, 100));
        assert_eq!(names(&mnt.join(format!("t{n}/.snaps"))), [format!("s{n}")]);
    }
}

#[test]
fn a_truncation_may_save_old_data_for_longer_than_the_op_timeout() {
    const TIMEOUT_S: u64 = 5;
    let (mut lab, data) = (Lab::of(2), content(0, short_or_soak(40, 400) * MIB));
    start_volume(&mut lab, 1, 2);
    let host = &lab.hosts[0];
    let mnt = host.mount("h1", "rep", "mnt");
    write_durably(&mnt.join("large"), 0, &data).expect("write");
    create(host, "before", "rep");
    host.wait_in_sync("rep");

    // The old data goes to the second copy at 5 MB/s, as if its disk were slow.
    (0..2).for_each(|host| lab.limit_link(host, 40));
    let impatient = host.mount_with("h1", "rep", "mnt2", &format!("op-timeout={TIMEOUT_S}"));
    let began = Instant::now();
    File::create(impatient.join("large")).and_then(|file| file.sync_all()).expect("truncate");
    assert!(began.elapsed().as_secs() >= TIMEOUT_S, "the test needs a slower truncation");
    (0..2).for_each(|host| lab.limit_link(host, 10_000));
    assert_content(&mnt.join("large"), &[]);
    assert_content(&mnt.join(".snaps/before/large"), &data);
}
