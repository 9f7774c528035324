//! Mounts that compete for a name, and one that dies while it holds leases.

use crate::lab::{HEAL, Lab};
use crate::spread::start;
use crate::support::{command, run, wait_for};
use rustix::fs::{CWD, FlockOperation, RenameFlags, flock, renameat_with};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

const DIRS: usize = 6;
const JOBS: usize = 60;

#[test]
fn one_mount_wins_a_rename() {
    let lab = Lab::with_cluster();
    start(&lab);
    let mounts: Vec<_> = lab.hosts.iter().map(|host| host.mount("h1,h2,h3", "rep", "mnt")).collect();
    let path = |mount: &Path, state, job: usize| mount.join(format!("{state}{}/{job}", job % DIRS));
    for dir in (0..DIRS).flat_map(|dir| [format!("new{dir}"), format!("taken{dir}")]) {
        fs::create_dir(mounts[0].join(dir)).expect("mkdir");
    }
    (0..JOBS).for_each(|job| fs::write(path(&mounts[0], "new", job), "job").expect("write"));
    for job in 0..JOBS {
        let claim = |(turn, mount): (usize, &Path)| {
            std::thread::sleep(Duration::from_micros((job * (turn + 1) * 1237 % 9000) as u64));
            fs::rename(path(mount, "new", job), path(mount, "taken", job)).map_err(|e| e.kind())
        };
        let mut results: Vec<_> = std::thread::scope(|scope| {
            let rivals: Vec<_> = mounts.iter().enumerate().map(|(turn, mount)| scope.spawn(move || claim((turn, mount)))).collect();
            rivals.into_iter().map(|rival| rival.join().expect("a rival")).collect()
        });
        results.sort();
        assert_eq!(results, [Ok(()), Err(ErrorKind::NotFound), Err(ErrorKind::NotFound)], "job {job}");
    }

    // Without a race, a rename works although the kernel knows both files under outdated names.
    let names = |mount: &Path| [0, DIRS].map(|job| path(mount, "taken", job));
    let exchange = |[a, b]: [_; 2]| renameat_with(CWD, &a, CWD, &b, RenameFlags::EXCHANGE).expect("exchange");
    fs::write(&names(&mounts[1])[0], "first").expect("write");
    (0..6).for_each(|turn| exchange(names(&mounts[turn % 2])));
    assert_eq!(names(&mounts[2]).map(|name| fs::read_to_string(name).expect("read")), ["first", "job"]);
    let ([first, _], link) = (names(&mounts[2]), mounts[2].join("link"));
    fs::hard_link(&names(&mounts[0])[0], mounts[0].join("link")).expect("link");
    fs::rename(&first, &link).expect("rename onto another name of the file");
    assert!(first.exists() && link.exists());
}

#[test]
fn mounts_replace_one_file_beside_a_reader_of_their_directory_without_an_error() {
    let lab = Lab::with_volume();
    let mounts: Vec<_> = lab.hosts.iter().map(|host| host.mount("h1,h2,h3", "rep", "mnt")).collect();
    let publish = |(number, mount): (usize, &Path)| {
        let own = mount.join(format!("own{number}"));
        (0..25).try_for_each(|_| fs::write(&own, "new").and_then(|()| fs::rename(&own, mount.join("shared"))))
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> =
            mounts.iter().cycle().take(6).enumerate().map(|(n, mount)| scope.spawn(move || publish((n, mount)))).collect();
        while !writers.iter().all(std::thread::ScopedJoinHandle::is_finished) {
            mounts.iter().for_each(|mount| fs::read_dir(mount).expect("list").for_each(drop));
        }
        writers.into_iter().for_each(|writer| writer.join().expect("a writer").expect("replace"));
    });
}

#[test]
fn mounts_that_move_one_file_back_and_forth_either_succeed_or_find_it_gone() {
    let lab = Lab::with_volume();
    let mounts: Vec<_> = lab.hosts.iter().map(|host| host.mount("h1,h2,h3", "rep", "mnt")).collect();
    fs::write(mounts[0].join("queued"), "job").expect("write");
    // The moves that succeeded, away from the queue and back.
    let work = |mount: &Path| {
        let rename = |from, to| match fs::rename(mount.join(from), mount.join(to)) {
            Err(e) if e.kind() == ErrorKind::NotFound => 0,
            result => result.map(|()| 1).expect("rename"),
        };
        (0..150).fold((0, 0), |(taken, returned), _| (taken + rename("queued", "taken"), returned + rename("taken", "queued")))
    };
    let moves: Vec<(u32, u32)> = std::thread::scope(|scope| {
        let rivals: Vec<_> = mounts.iter().map(|mount| scope.spawn(move || work(mount))).collect();
        rivals.into_iter().map(|rival| rival.join().expect("a rival")).collect()
    });
    assert_eq!(moves.iter().map(|moves| moves.0).sum::<u32>(), moves.iter().map(|moves| moves.1).sum::<u32>(), "{moves:?}");
    assert_eq!(fs::read_to_string(mounts[0].join("queued")).expect("read"), "job");
}

#[test]
fn the_primary_role_does_not_return_while_its_group_waits_for_a_dead_mount() {
    let mut lab = Lab::with_cluster();
    start(&lab);
    let mnt = lab.hosts[2].mount("h1,h2,h3", "rep", "mnt");
    // Its locks keep all groups in use.
    let lock = |dir: usize| {
        fs::create_dir(mnt.join(dir.to_string())).expect("mkdir");
        let file = File::create(mnt.join(format!("{dir}/lock"))).expect("create");
        flock(&file, FlockOperation::LockExclusive).expect("lock");
        file.sync_all().map(|()| file).expect("sync")
    };
    let _locks: Vec<File> = (0..40).map(lock).collect();
    let logs: Vec<_> = lab.hosts[1..].iter().map(|host| host.dir.join("server.log")).collect();
    let returns = || logs.iter().map(|log| fs::read_to_string(log).expect("read the log").matches("returning the primary").count()).sum();
    let (before, killed): (usize, _) = (returns(), Instant::now());
    run(command(["kill", "-KILL"]).args(lab.hosts[2].others().iter().map(u32::to_string)));
    lab.hosts[0].kill();
    lab.hosts[0].start();
    wait_for("the role returns", HEAL, || (returns() > before).then_some(()));
    assert!(killed.elapsed() > Duration::from_secs(11), "the next primary would wait all over again");
}
