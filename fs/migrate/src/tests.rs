//! Migrations of real directories with in-process agents, which crash at each of their changes in turn. They need root.
//! tests/integrations/migrate_gluster.py has the bricks that GlusterFS itself writes and reads.

use crate::agent::Session;
use crate::format::{Format, VOLUME_ID};
use crate::protocol::{Op, Request, encode};
use crate::{Attributes, Brick, GlusterState, Job, Migration, Plan, Reach, Report, Role};
use anyhow::{Result, ensure};
use brickraft_vocabulary::fop::Gfid;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};

/// `object ID PATH...` gives objects a gfid and a handle. `mark BRICK PATH DATA METADATA ENTRIES` blames a brick.
const TOOLS: &str = r#"
    object() { id=$1; shift; for path; do setfattr -hn trusted.gfid -v 0x${id}000000000000000000000000000009 $path
        [ -d $path ] || { index=${path%%/*}/.glusterfs/$id/00; mkdir -p $index; ln $path $index/${id}000000-0000-0000-0000-000000000009; }; done; }
    mark() { setfattr -n trusted.afr.$1 -v 0x0000000${3}0000000${4}0000000$5 $2; }
    bad() { setfattr -n trusted.bit-rot.bad-file -v 0x3100 "$@"; }
    version() { setfattr -n trusted.bit-rot.version -v 0x0${1}000000000000001111111122222222 $2; }
    sign() { for f; do version 2 $f; setfattr -n trusted.bit-rot.signature -v 0x010200000000000000$(sha256sum < $f | head -c 64) $f; done; }
    ctime() { t=$1; shift; setfattr -n trusted.glusterfs.mdata -v 0x01$(printf %016x 0 $t 0 1 0 1 0) "$@"; }
    layout() { setfattr -n trusted.glusterfs.dht -v 0x0000000100000000000000007fffffff "$@"; }
    crc() { gzip | tail -c 8 | head -c $1; }
    header() { printf "\2\0\0\0\x$(printf %x $(($(stat -c %s $1) + 1)))"; }
    checksum() { for f; do
        setfattr -n trusted.brickraft.ck -v 0s$({ header $f; header $f | crc 2; cat $f /dev/zero | head -c 4096 | crc 4; } | base64) $f; done; }
    rot() { for f; do printf ROT | dd of=$f conv=notrunc; done; }
    limit() { setfattr -n trusted.glusterfs.quota.limit-$1 -v 0x$(printf %016x $2 $3) "${@:4}"; }
"#;

/// Two groups of two bricks: a hard link, a stale copy, a deleted name, a link file, and a file with a shard in the other group.
const GLUSTER: &str = r"
    mkdir {0..3}/{d,.shard}; object 01 ?/d; setfattr -n trusted.gfid -v 0xbe318638e8a04c6d977d7a937aa84806 ?/.shard
    for b in 0 1; do echo linked > $b/a; ln $b/a $b/d/b; echo stale$b > $b/d/c; yes head | head -c 4096 > $b/big; : > $b/far; done
    for b in 2 3; do echo far > $b/far; echo tail > $b/.shard/04000000-0000-0000-0000-000000000009.2; done
    echo deleted > 0/d/gone; object 02 ?/a; object 03 ?/d/c; object 04 ?/big; object 05 ?/far; object 06 ?/.shard/*; object 07 0/d/gone
    mark c0 1/d/c 1 0 0; mark c0 1/d 0 0 1; chmod 1000 [01]/far; setfattr -n trusted.glusterfs.dht.linkto -v x [01]/far
    setfattr -n trusted.glusterfs.shard.block-size -v 0x0000000000001000 ?/big
    setfattr -n trusted.glusterfs.shard.file-size -v 0x0000000000002005 ?/big
    touch -d @1000 ? ?/* ?/d/*
";

struct Lab {
    dir: tempfile::TempDir,
    plan: Plan,
    gluster: GlusterState,
}

impl Lab {
    fn new(from: Format, groups: &[&[Role]], script: &str) -> Self {
        // In memory, where syncing costs nothing.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let roles = groups.iter().enumerate().flat_map(|(group, roles)| roles.iter().map(move |role| (group, *role)));
        let brick = |(id, (group, role))| {
            let path = format!("{}/{id}", dir.path().display());
            std::fs::create_dir(&path).unwrap();
            if from == Format::Gluster {
                rustix::fs::setxattr(&path, VOLUME_ID, &[2; 16], rustix::fs::XattrFlags::empty()).unwrap();
                rustix::fs::setxattr(&path, from.id_xattr(), &Gfid::ROOT.0, rustix::fs::XattrFlags::empty()).unwrap();
            }
            Brick { id, host: "h".into(), path, client: format!("c{id}"), group, role }
        };
        let plan =
            Plan { job: Job { volume: [1; 16], gluster_volume: [2; 16], from, attempt: 1 }, bricks: (0..).zip(roles).map(brick).collect() };
        let lab = Self { dir, plan, gluster: GlusterState::default() };
        lab.sh(script);
        lab
    }

    fn sh(&self, script: &str) -> String {
        let done = Command::new("bash").arg("-ec").arg(format!("{TOOLS}{script}")).current_dir(&self.dir).output().unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        String::from_utf8_lossy(&done.stdout).into()
    }

    /// Runs `work` with new agents, each of which dies after so many changes.
    fn run<T>(&self, changes: i64, work: impl FnOnce(&Migration<'_>) -> Result<T>) -> Result<T> {
        let agents: Vec<_> = self.plan.bricks.iter().map(|_| (Mutex::<Session>::default(), AtomicI64::new(changes))).collect();
        work(
            &Migration::new(&self.plan, &|brick, request| {
                let (session, left) = &agents[brick.id as usize];
                let reach = if (self.plan.job.from, brick.role) == (Format::Plain, Role::Data) { Reach::Everything } else { Reach::Bricks };
                session.lock().unwrap().answer(Path::new(&brick.path), request, reach, &|| {
                    ensure!(left.fetch_sub(1, Ordering::Relaxed) > 0, "crashed");
                    Ok(())
                })
            })
            .with_gluster(self.gluster.clone()),
        )
    }

    fn crashes<T>(&self, changes: i64, work: impl FnOnce(&Migration<'_>) -> Result<T>) -> bool {
        self.run(changes, work).inspect_err(|e| assert_eq!(e.root_cause().to_string(), "crashed", "{e:#}")).is_err()
    }

    fn survey(&self) -> Result<Report> {
        // Verifying a copy counts as progress, like a change.
        self.run(i64::MAX, |bricks| bricks.survey(&|_| {}))
    }

    fn root(&self) -> Result<Attributes> {
        Ok(self.survey()?.root)
    }

    fn convert(&mut self) {
        let root = self.root().unwrap();
        self.run(i64::MAX, |bricks| bricks.stage(&|_| {}).and_then(|_| bricks.switch(&root))).unwrap();
        self.plan.job.from = self.plan.job.from.target();
    }

    /// All names, link counts, data and extended attributes, but for times and what is kept of an old brick.
    fn state(&self) -> String {
        self.sh(r"list() { find ? -path '?/.*/.brickraft-migration' -prune -o $@ -print | sort; }
            list | xargs stat -c '%N %A %h %u'; list -type f | xargs cksum; list | xargs getfattr -hdm- -ehex | sed /mdata/d")
    }
}

const PAIR: &[Role] = &[Role::Data, Role::Data];

/// Each phase is interrupted after `changes`, for every seventh number (every one with `BRICKRAFT_SOAK=1`), and must end as if it never was.
fn crash_everywhere(make: impl Fn() -> Lab) {
    let mut undisturbed = make();
    let before = undisturbed.state();
    assert!(!undisturbed.crashes(0, |bricks| bricks.survey(&|_| {})), "the survey has changed something");
    undisturbed.convert();
    let after = undisturbed.state();
    for changes in (0..).step_by(if std::env::var_os("BRICKRAFT_SOAK").is_some() { 1 } else { 7 }) {
        let lab = make();
        let (root, stage) = (lab.root().unwrap(), |bricks: &Migration<'_>| bricks.stage(&|_| {}));
        let mut has_crashed = lab.crashes(changes, stage) | lab.crashes(changes / 2, |bricks| bricks.discard());
        lab.run(i64::MAX, |bricks| bricks.discard()).unwrap();
        // A plain tree's directories keep their IDs, which mean nothing there.
        assert!(lab.plan.job.from == Format::Plain || lab.state() == before, "after {changes} changes:\n{}\n{before}", lab.state());
        has_crashed |= lab.crashes(changes, stage);
        lab.run(i64::MAX, stage).unwrap();
        has_crashed |= lab.crashes(changes, |bricks| bricks.switch(&root));
        lab.run(i64::MAX, |bricks| bricks.switch(&root)).unwrap();
        assert_eq!(lab.state(), after, "after {changes} changes");
        if !has_crashed {
            return assert!(changes > 10);
        }
    }
}

fn migrated() -> Lab {
    let mut lab = Lab::new(Format::Gluster, &[PAIR, PAIR], GLUSTER);
    lab.convert();
    lab
}

#[test]
#[ignore = "needs root"]
fn a_migration_survives_a_crash_at_each_change() {
    crash_everywhere(|| Lab::new(Format::Gluster, &[PAIR, PAIR], GLUSTER));
}

#[test]
#[ignore = "needs root"]
fn an_undo_survives_a_crash_at_each_change() {
    crash_everywhere(migrated);
}

#[test]
#[ignore = "needs root"]
fn an_adoption_survives_a_crash_at_each_change() {
    crash_everywhere(|| Lab::new(Format::Plain, &[&[Role::Empty, Role::Data]], "cd 1; mkdir -p a/b; echo 1 > f; ln f a/b/g; ln -s f l"));
}

#[test]
#[ignore = "needs root"]
fn a_round_trip_keeps_the_right_copies_in_their_groups() {
    let mut lab = migrated();
    assert_eq!(lab.sh("cat 0/.brickraft/.brickraft-migration/old/d/*"), "stale0\ndeleted\n");
    // As on large bricks.
    for path in lab.sh("ls -d ?/.brickraft/far/*.*").lines() {
        let (brick, name) = path.split_once("/.brickraft/far/").unwrap();
        let to = String::from_utf8(brickraft_brick::store::far_overflow_path(name.as_bytes()).unwrap()).unwrap();
        lab.sh(&format!("mkdir -p $(dirname {brick}/{to}); mv {path} {brick}/{to}"));
    }
    lab.sh("ls ?/.brickraft/overflow/*/*/c");
    lab.convert();
    assert_eq!(
        lab.sh("echo [02]/* [02]/d/*; cat 0/d/c 3/far; stat -c '%h %Y' 1/d/b"),
        "0/a 0/big 0/d 2/d 2/far 0/d/b 0/d/c\nstale1\nfar\n3 1000\n"
    );
    lab.sh("(yes head | head -c 4096; head -c 4096 /dev/zero; echo tail) | cmp - 1/big");
}

#[test]
#[ignore = "needs root"]
fn pending_marks_decide_between_copies() {
    for (marks, expected) in [
        ("mark c1 0/f 1 0 0", "a 644"),
        ("mark c1 0/f 1 0 0; chmod 1000 ?/f", "a 1000"),
        ("mark c0 2/f 1 0 0", "b 644"),
        ("mark c0 1/f 1 0 0; chmod 600 0/f 2/f; mark c1 0/f 0 1 0", "b 600"),
        ("mark c0 2/f 1 0 0; mark c1 2/f 1 0 0", "a 644 b 644"),
        ("echo longer > 1/f; mark dirty 0/f 1 0 0", "longer 644"),
        ("echo longer > 1/f", "a 644 longer 644"),
        ("bad 0/f", "b 644"),
        ("bad 1/f 2/f", "a 644"),
        ("echo longer > 1/f; mark dirty 0/f 1 0 0; bad 1/f", "a 644"),
        ("bad 0/f; chmod 600 0/f 2/f; mark c1 0/f 0 1 0", "b 600"),
        ("sign [01]/f; : > 1/f", "a 644"),
        ("sign [01]/f; echo longer > 1/f; version 3 1/f", "a 644 longer 644"),
        ("echo a > 1/f; chmod 666 1/f; ctime 5 ?/f", "a 644"),
        ("rm 0/f 0/.glusterfs/01/00/*", "b 644"),
        ("rm 0/f 2/f; mark c1 0 0 0 1", ""),
        ("mark c1 0/f 1 0 0; chmod 3644 ?/f; setfattr -n trusted.glusterfs.dht.linkto -v x ?/f", "a 644"),
    ] {
        let script = format!("umask 22; echo a > 0/f; echo b > 1/f; : > 2/f; object 01 ?/f; {marks}");
        let mut lab = Lab::new(Format::Gluster, &[&[Role::Data, Role::Data, Role::Arbiter]], &script);
        lab.convert();
        for brick in 0..2 {
            let found = lab.sh(&format!("shopt -s nullglob; for f in {brick}/*; do echo $(cat $f; stat -c %a $f); done | sort | xargs"));
            assert_eq!(found.trim(), expected, "{marks}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn damaged_shards_and_hard_links_are_replaced_and_reported() {
    let damage = "for f in 0/a 1/big 2/.shard/*; do printf ROT | dd of=$f conv=notrunc; bad $f; done";
    let mut lab = Lab::new(Format::Gluster, &[PAIR, PAIR], &format!("{GLUSTER}{damage}"));
    let notes = lab.run(0, |bricks| bricks.survey(&|_| {})).unwrap().notes;
    assert_eq!(notes.iter().filter_map(|note| note.split(": ").nth(1)).collect::<Vec<_>>(), ["/a", "/big", "/big", "/d/b"]);
    lab.convert();
    assert_eq!(lab.state(), migrated().state());
}

#[test]
#[ignore = "needs root"]
fn an_undo_replaces_a_copy_that_contradicts_its_checksums() {
    let mut lab = migrated();
    lab.sh("checksum [01]/a; rot 0/a; rot 1/a");
    assert!(lab.root().unwrap_err().to_string().contains("2 file(s) without a good, current copy: /a ("));
    lab.sh("echo linked > 1/a");
    assert_eq!(lab.survey().unwrap().notes.iter().filter(|note| note.starts_with("bit rot")).count(), 2);
    lab.convert();
    assert_eq!(lab.sh("cat 0/a 0/d/b 1/a"), "linked\n".repeat(3));
}

#[test]
#[ignore = "needs root"]
fn an_adoption_names_the_files_that_contradict_their_checksums() {
    let lab = Lab::new(Format::Plain, &[&[Role::Data]], "cd 0; echo text | tee good rotten short; checksum *; rot rotten; : > short");
    let notes = lab.survey().unwrap().notes;
    assert!(notes.len() == 2 && notes[0].contains("/rotten has bit rot") && notes[1].contains("/short has bit rot"), "{notes:?}");
}

#[test]
#[ignore = "needs root"]
fn current_quota_limits_are_converted_or_listed() {
    let script = r"cd 0; mkdir -p a/b/c stale $'\xff' z/{1..1600}; limit set.2 7340032 50 a $'\xff' z/*; limit objects.2 9 -1 a/b . ; limit set.1 5 -1 stale";
    let mut lab = Lab::new(Format::Gluster, &[&[Role::Data]], script);
    assert!(lab.survey().unwrap().quotas.is_empty(), "quotas are disabled");
    lab.gluster.options.quota_version = Some(2);
    let Report { quotas, left_behind, .. } = lab.survey().unwrap();
    assert_eq!([0, 1].map(|n| quotas[n].to_string()), ["/: limit-objects 9", "/a: limit-usage 7MB 50%"]);
    assert!(left_behind.contains(r"the quota of /\xff (limit-usage 7MB 50%): its path is not UTF-8"));
    assert_eq!((quotas.len() / 100, quotas.len() + left_behind.len()), (15, 1604));
}

#[test]
#[ignore = "needs root"]
fn selinux_labels_are_listed_and_return_with_an_undo() {
    let mut lab = Lab::new(Format::Gluster, &[&[Role::Data]], ": > 0/f; object 01 0/f; setfattr -n trusted.glusterfs.selinux -v label 0/f");
    assert!(lab.survey().unwrap().left_behind.first().unwrap().contains("SELinux"));
    lab.convert();
    lab.convert();
    assert_eq!(lab.sh("getfattr --only-values -n trusted.glusterfs.selinux 0/f"), "label");
}

#[test]
#[ignore = "needs root"]
fn an_undo_counts_the_names_in_each_directory_where_glusterfs_does() {
    let script = "mkdir 0/{1..20}; : > 0/one; : > 0/many; object 01 0/one; object 02 0/many; ln 0/many 0/again
        for n in {1..20}; do object $((n + 10)) 0/$n; ln 0/many 0/$n/; done";
    let all = format!("0x00000001\n{}0x00000002\n", "0x00000001\n".repeat(15));
    for (builds_pgfid, quota_version, expected) in [(false, None, ""), (true, None, &all), (false, Some(1), &all)] {
        let mut lab = Lab::new(Format::Gluster, &[&[Role::Data]], script);
        (lab.gluster.builds_pgfid, lab.gluster.options.quota_version) = (builds_pgfid, quota_version);
        lab.convert();
        assert_eq!(lab.sh("getfattr -m pgfid 0/one 0/many"), "");
        lab.convert();
        assert_eq!(lab.sh("for f in one many; do getfattr -dm pgfid -ehex 0/$f | sed -n 's/.*=//p' | sort; done"), expected);
    }
}

#[test]
#[ignore = "needs root"]
fn an_adoption_drops_the_signatures_of_a_former_brick() {
    let mut lab = Lab::new(
        Format::Plain,
        &[&[Role::Data]],
        "echo edited > 0/f; for n in sum ck; do setfattr -n trusted.brickraft.$n -v 0x01 0/f; done",
    );
    lab.convert();
    assert_eq!(lab.sh("getfattr -m 'brickraft.(sum|ck)' 0/f; cat 0/f"), "edited\n");
}

#[test]
#[ignore = "needs root"]
fn files_without_a_good_current_copy_are_named_and_refused() {
    for (damage, expected) in [
        ("bad ?/a", &["/a (", "/d/b ("][..]),
        ("bad ?/.shard/* 1/d/c", &["/big (", "/d/c ("]),
        ("bad 0/d/c; mark c1 0/d/c 1 0 0", &["/d/c ("]),
        ("bad 2/far; sign 3/far; echo rot > 3/far", &["/far ("]),
        ("setfattr -n trusted.glusterfs.cs.remote -v 1 ?/a", &["/a: cloudsync"]),
    ] {
        let error = format!("{:#}", Lab::new(Format::Gluster, &[PAIR, PAIR], &format!("{GLUSTER}{damage}")).root().unwrap_err());
        assert!(expected.iter().all(|part| error.contains(part)), "{damage}: {error}");
    }
}

/// Bricks 2 and 3 are a group that was added later.
#[test]
#[ignore = "needs root"]
fn directories_keep_their_permissions_where_bricks_disagree() {
    let (private, plain) = ("user::rwx user:77:rwx group::--- mask::rwx other::---", "user::rwx group::r-x other::r-x");
    for (dir, script, expected, notes) in [
        ("", "layout ?; private [01]; chmod 770 ?; ctime 5 ?", private, 1),
        ("", "layout ?; private [01]; chmod 770 ?; ctime 5 [01]; ctime 6 [23]; home [23]", private, 1),
        ("", "layout [01]; private [01]; ctime 5 [01]", private, 0),
        ("", "layout ?; private [23]; ctime 5 [01]; ctime 6 [23]", private, 1),
        ("", "layout ?; private [23]; ctime 6 [01]; ctime 5 [23]", plain, 1),
        ("d", "private [01]/d; ctime 5 [01]/d", private, 1),
        ("d", "private [23]/d; ctime 5 [23]/d; home [23]/d", private, 0),
        ("d", "private 0/d; chmod 770 ?/d; ctime 5 ?/d; home [01]/d", private, 1),
    ] {
        let setup =
            "private() { chmod 700 $@; setfacl -m u:77:rwx $@; }; home() { setfattr -n trusted.glusterfs.dht.mds -v 0x00000000 $@; }
            mkdir {0..3}/d; object 01 ?/d; chmod 755 ? ?/d";
        let mut lab = Lab::new(Format::Gluster, &[PAIR, PAIR], &format!("{setup}; {script}"));
        assert_eq!(lab.run(0, |bricks| bricks.survey(&|_| {})).unwrap().notes.len(), notes, "{script}");
        lab.convert();
        lab.convert();
        assert_eq!(lab.sh(&format!("getfacl -cn 0/{dir} | xargs")).trim(), expected, "{script}");
    }
}

#[test]
#[ignore = "needs root"]
fn hard_links_stay_one_file_where_a_brick_lacks_a_name_and_the_handle() {
    let mut lab = Lab::new(Format::Gluster, &[PAIR], "touch {0,1}/a; object 01 ?/a; ln 1/a 1/b; rm -r 0/.glusterfs");
    lab.convert();
    assert_eq!(lab.sh("stat -c %h ?/* | xargs"), "3 3 3 3\n");
}

#[test]
#[ignore = "needs root"]
fn wide_and_deep_trees_move_whole() {
    let script = "mkdir {0,1}/d{1..30}; touch 0/d{1..30}/f{1..9} 0/e{1..200} 1/e{1..50}x; cd 1; for n in {1..25}; do d=$(printf %0200d $n); mkdir $d; cd $d; done; : > f";
    let mut lab = Lab::new(Format::Gluster, &[&[Role::Data], &[Role::Data]], script);
    let files = |lab: &Lab| lab.sh("find ?/* -type f -printf '%p %i\n' | sort");
    let before = files(&lab);
    lab.convert();
    lab.convert();
    assert_eq!((before.lines().count(), files(&lab)), (521, before));
}

#[test]
#[ignore = "needs root"]
fn trees_that_cannot_be_bricks_are_refused() {
    for (script, expected) in [
        (": > 0/f; ln 0/f outside", "hard links outside"),
        (": > 0/f; bad 0/f", "bit rot"),
        ("mkdir -p 0/a/.brickraft", "/a/.brickraft: bricks reserve"),
    ] {
        let error = format!("{:#}", Lab::new(Format::Plain, &[&[Role::Data]], script).root().unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_tree_inside_a_brick_is_refused() {
    let mut lab = Lab::new(Format::Plain, &[&[Role::Data]], "mkdir 0/inner");
    lab.convert();
    lab.plan.job.from = Format::Plain;
    lab.plan.bricks[0].path += "/inner";
    assert!(format!("{:#}", lab.run(0, |bricks| bricks.inspect()).unwrap_err()).contains("inside the brick"));
}

#[test]
#[ignore = "needs root"]
fn an_earlier_attempt_is_fenced() {
    let mut lab = Lab::new(Format::Gluster, &[PAIR], "");
    lab.run(i64::MAX, |bricks| bricks.stage(&|_| {})).unwrap();
    lab.plan.job.attempt -= 1;
    assert!(format!("{:#}", lab.run(i64::MAX, |bricks| bricks.discard()).unwrap_err()).contains("taken over"));
}

#[test]
#[ignore = "needs root"]
fn other_servers_reach_nothing_outside_of_bricks() {
    let lab = Lab::new(Format::Plain, &[&[Role::Data, Role::Empty]], "umask 77; echo secret > 0/f; ln -s 0 link");
    let mut session = Session::default();
    let mut ask = |dir: &str, request: Request| {
        session
            .answer(&lab.dir.path().join(dir), &encode(&(lab.plan.job, request)), Reach::Bricks, &|| Ok(()))
            .map_err(|e| format!("{e:#}"))
    };
    let begin = || Request::Begin { brick: 1, incarnation: 0 };
    ask("1", begin()).unwrap();
    for dir in ["0", "link"] {
        for request in [Request::Inspect, Request::Find(vec![]), Request::Read(vec![]), Request::Apply(vec![]), Request::Discard, begin()] {
            assert!(ask(dir, request).unwrap_err().contains("neither empty nor a brick"));
        }
    }
    lab.sh("cd 1/.brickraft-migration; ln -s ../../0/f file; ln -s ../../0 dir; mknod null c 1 3");
    let mut apply = |name: &str, op| ask("1", Request::Apply(vec![(format!(".brickraft-migration/{name}").into(), op)]));
    for (name, errno) in [("file", 22), ("null", 22), ("dir/f", 40), ("../../0/f", 18)] {
        assert!(apply(name, Op::Write(0, "x".into())).unwrap_err().contains(&format!("os error {errno}")), "{name}");
    }
    // The request calls the symbolic link a FIFO.
    apply("file", Op::SetAttributes(Attributes { mode: 0o10_777, ..Attributes::default() })).unwrap();
    assert_eq!(lab.sh("ls -A 0; cat 0/f; stat -c %a 0/f"), "f\nsecret\n600\n");
}

#[test]
#[ignore = "needs root"]
fn progress_advances_while_a_file_is_copied() {
    let (lab, seen) = (Lab::new(Format::Gluster, &[PAIR], "head -c 80K /dev/urandom > 0/f; object 01 0/f"), Mutex::new(Vec::new()));
    let report = lab.run(i64::MAX, |bricks| bricks.stage(&|steps| seen.lock().unwrap().push(steps))).unwrap();
    let mut seen = seen.into_inner().unwrap();
    seen.dedup();
    assert!(seen.len() >= 10 && seen.is_sorted() && seen.last() == Some(&report.steps()), "{seen:?}");
    lab.sh("cmp 0/f 1/.brickraft-migration/new/f");
}
