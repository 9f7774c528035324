//! Reading snapshots: through `.snaps`, as mounts, and on a geo-replication target.

use crate::cluster::Cluster;
use crate::support::{BRICKRAFT, Unmount, run, short_or_soak};
use std::collections::BTreeSet;
use std::fs;

const ALL: &[usize] = &[0, 1, 2];
const PRELUDE: &str = r#"
brickraft() { "$PROGRAM" --mode script "$@"; }
snapshot() { brickraft volume snapshot create "$1" "$2" no-timestamp; }
fails() { local said; if said=$("${@:2}" 2>&1); then return 1; fi; grep -E "$1" <<< "$said"; }
soon() { for _ in {1..300}; do "$@" && return; sleep 0.2; done; return 1; }
user() { setpriv --reuid 7 --regid 7 --clear-groups "$@"; }
chmod 755 .
"#;

/// Runs a script in the directory that has the mount points.
#[track_caller]
fn shell(cluster: &Cluster, script: &str) {
    let mut bash = cluster.in_network(&["bash", "-euxo", "pipefail", "-c", &[PRELUDE, script].concat()]);
    run(bash.env("PROGRAM", BRICKRAFT).env("LC_ALL", "C").current_dir(cluster.disk(0).with_file_name("")));
}

fn volume(copies: usize) -> Cluster {
    let cluster = Cluster::start();
    cluster.create("v", copies, ALL);
    cluster
}

#[test]
fn users_get_their_files_back_and_cannot_change_them() {
    let cluster = volume(1);
    let _mounts = ["a", "b"].map(|on| cluster.mount("v", on, "rw"));
    shell(
        &cluster,
        r#"mkdir -p tree/{1..6}/sub tree/own/.snaps; echo old > tree/f; ln tree/f tree/1/link; ln -s ../f tree/2/symlink
        cp /bin/true tree; setfattr -n user.note -v old tree/f
        python3 -c 'import sqlite3; sqlite3.connect("tree/db").execute("create table t (x)")'
        cp -a tree a/d; cd a; test ! -e .snaps
        brickraft volume get v uss | grep -w off; snapshot s v; brickraft volume get v uss | grep -w on
        test "$(ls ../b/.snaps)" = s; test "$(ls -A)" = d; test -z "$(ls d/own/.snaps)"
        echo new > d/f; setfattr -n user.note -v new d/f; rm -r d/[1-5] d/db d/true; mv d/6 d/7; mkdir young; test ! -e young/.snaps
        diff -r ../tree d/.snaps/s; diff -r ../tree ../b/.snaps/s/d; test -d d/7/.snaps/s/sub
        cd d; S=.snaps/s
        test $S/f -ef $S/1/link; test ! $S/f -ef f; test $(stat -c %i $S/f) = $(stat -c %i ../../b/d/$S/f)
        getfattr -d $S/f | grep old; $S/true; flock $S/f true; df $S
        python3 -c 'import sqlite3; sqlite3.connect(".snaps/s/db").execute("select * from t")'
        for change in "touch $S/f" "touch $S/x" "rm $S/f" "mv $S/f x" "mv f $S" "chmod 0 $S" "mkdir .snaps/x" "rmdir .snaps" "cp f $S/f"; do
            fails Read-only $change
        done
        fails cross-device ln $S/f x
        cp $S/f f; grep old f
        mount=$(realpath ..); exec 3< $S/f 4< $S/db
        (cd $S/1/sub; brickraft remount $mount; grep old - ../link <&3; test $(pwd -P) = $mount/d/$S/1/sub)
        brickraft volume snapshot delete s; echo third > f; snapshot s v
        grep third $S/f; soon fails Stale stat -L /dev/fd/4
        fails 'starts with a dot' brickraft volume set v features.snapshot-directory ..
        brickraft volume set v features.snapshot-directory .old"#,
    );
    let _renamed = cluster.mount("v/d", "renamed", "rw");
    shell(&cluster, "grep third renamed/.old/s/f; test ! -e renamed/.snaps; brickraft volume set v features.uss off");
    assert!(!cluster.mount("v", "off", "rw").dir.join(".old").exists());
}

#[test]
fn striped_files_keep_their_data_and_holes_and_a_lost_chunk_is_an_error() {
    // XFS preallocates a varying amount past the end of a growing file, and keeps it when a write skips over it.
    let cluster = Cluster::start_on(["ext4"; 3]);
    cluster.create("v", 1, ALL);
    let _mount = cluster.mount("v", "a", "rw");
    shell(
        &cluster,
        r#"head -c 20000001 /dev/urandom > big; cp big a/changed; cp big a/deleted
        for file in big a/changed a/deleted; do echo end | dd of=$file bs=1M seek=60 conv=notrunc; done
        snapshot s v; rm a/deleted; dd if=/dev/zero of=a/changed bs=1M seek=7 count=4
        cmp big a/.snaps/s/changed; cp a/.snaps/s/deleted a/copy; sync a/copy; cmp big a/copy
        for file in a/.snaps/s/deleted a/copy; do test $(du -m $file | cut -f1) = 20; done
        snapshot t v
        find disk1/v -ignore_readdir_race -type f -size +2M -perm 666 -exec truncate -c -s 1M {} +
        fails Input/output md5sum a/.snaps/t/copy; fails Input/output cp a/.snaps/t/copy out"#,
    );
}

#[test]
fn permissions_and_confinement_hold_as_they_were() {
    let cluster = volume(1);
    let _mount = cluster.mount("v", "a", "suid");
    shell(
        &cluster,
        r#"mkdir -p a/alice/{sub,own} a/bob; cd a/alice; echo text | tee secret shared sub/f own/f; chmod 600 secret shared
        chown 7 own; chmod 700 own; setfacl -m u:7:r shared
        install -m 4755 /usr/bin/id id; test $(user ./id -u) = 0
        snapshot whole v; snapshot hers v/alice; snapshot his v/bob; chmod 644 secret; rm -r shared sub
        fails denied user cat .snaps/hers/secret; user cat .snaps/hers/shared; test $(user .snaps/hers/id -u) = 7
        test "$(ls ../.snaps)" = whole; cd ../..
        brickraft cluster secure; brickraft credential create alice --directory v/alice
        brickraft volume set v server.root-squash on"#,
    );
    let credential = format!("credential={}", cluster.disk(0).with_file_name("alice.credential").display());
    let _mounts = [("v/alice", "live"), ("/snaps/hers/v/alice/sub", "past")].map(|(source, on)| cluster.mount(source, on, &credential));
    let _refused = Unmount(cluster.disk(0).with_file_name("x"));
    shell(
        &cluster,
        r#"grep text past/f; grep text live/.snaps/hers/sub/f; test ! -e live/.snaps/his; soon fails denied cat live/.snaps/hers/secret
        user cat live/.snaps/hers/own/f; fails denied cat live/.snaps/hers/own/f
        mkdir x; for source in whole/v his/v/bob; do
            fails 'may not mount' brickraft mount 127.0.0.1:/snaps/$source x -o credential=$PWD/alice.credential
        done"#,
    );
}

#[test]
fn a_snapshot_can_be_mounted_or_be_a_branch() {
    let cluster = volume(1);
    cluster.create("snaps", 1, &[0]);
    let _live = [("v", "a"), ("snaps", "b")].map(|(source, on)| cluster.mount(source, on, "rw"));
    shell(&cluster, "mkdir -p a/d/e b/t/v/inner; echo old > a/d/e/f; snapshot s v; snapshot t v; rm -r a/d");
    let _past =
        [("/snaps/s/v", "past"), ("/snaps/s/v", "again"), ("/snaps/t/v", "real")].map(|(source, on)| cluster.mount(source, on, "rw"));
    let _union = Unmount(cluster.disk(0).with_file_name("union"));
    shell(
        &cluster,
        r#"test -d real/inner; grep -E " $PWD/past \S+ ro," /proc/mounts; brickraft remount past; grep old past/d/e/f
        python3 -c 'if True:
            import ctypes, os, struct
            libc = ctypes.CDLL(None)
            for path in b"past/d/e/f", b"past/d/e":
                handle = ctypes.create_string_buffer(struct.pack("Ii", 128, 0), 136)
                assert libc.name_to_handle_at(-100, path, handle, ctypes.byref(ctypes.c_int()), 0) == 0
                assert os.fstat(libc.open_by_handle_at(os.open("again", 0), handle, 0)).st_ino == os.stat(path).st_ino'
        mkdir union; fails 'no snapshot typo' brickraft mount 127.0.0.1:/snaps/typo/v union
        brickraft union -o br=127.0.0.1:v:127.0.0.1:/snaps/s/v/d union
        echo new >> union/e/f; test "$(xargs < a/e/f)" = 'old new'; test ! -e union/.snaps; umount union
        brickraft volume snapshot delete s; soon fails Stale ls past"#,
    );
}

#[test]
fn a_listing_has_each_name_once_despite_changes_and_a_failover() {
    let (mut cluster, count) = (volume(3), short_or_soak(1500, 200_000));
    let mount = cluster.mount("v", "a", "rw");
    shell(&cluster, &format!("cd a; seq {count} | xargs touch; snapshot s v; rm {{1..50}}; touch new"));
    let mut listing = fs::read_dir(mount.dir.join(".snaps/s")).expect("opendir").map(|entry| entry.expect("readdir").file_name());
    let mut names: Vec<_> = listing.by_ref().take(10).collect();
    shell(&cluster, "rm a/{900..950}; brickraft remount a");
    cluster.kill(&[cluster.in_sync("v")]);
    names.extend(listing);
    assert_eq!(names.len(), count);
    assert_eq!(BTreeSet::from_iter(names), (1..=count).map(|number| number.to_string().into()).collect());
}

#[test]
fn running_mounts_follow_a_target_through_rounds_and_a_switch() {
    let cluster = volume(1);
    cluster.create("t", 1, &[0]);
    let _mounts = ["v", "t"].map(|name| cluster.mount(name, name, "rw"));
    shell(
        &cluster,
        r#"geo() { brickraft volume geo-replication "$@"; }
        mkdir v/d; echo one | tee v/d/changed v/d/same; ls t
        geo v 127.0.0.1::t create; geo v sync; soon test -d t/d; test "$(stat -c %i t/d/same)" != "$(stat -c %i v/d/same)"
        cd t/d; V=../../v/d; fails Read-only touch new; exec 3< changed 4< same
        echo two > $V/changed; geo v sync; soon grep two changed; grep one <&3
        echo three > $V/changed; geo v demote; grep three changed; grep one /dev/fd/3; grep one <&4
        geo t promote; echo four >> changed; geo t sync
        soon grep four $V/changed; grep three $V/changed; fails Read-only touch $V/new"#,
    );
}
