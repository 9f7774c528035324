//! What a release promised stays true: the data that its program wrote opens whole, and its command lines work.
//!
//! Files are named after the release's commit. For a new one, `data.sh make BINARY NAME.tar.xz` writes its data with its own
//! program, and `NAME.txt` gets the command lines of its manual. The program itself stays outside the repository: see `upgrade.rs`.

mod bricks_api;
#[path = "../volume/lab.rs"]
#[allow(dead_code, reason = "not all of it is used here")]
mod lab;
mod mixed_mounts;
#[path = "../volume/coherence/names.rs"]
mod names;
mod outputs;
#[path = "../support/mod.rs"]
mod support;
mod upgrade;
#[path = "../volume/writer.rs"]
#[allow(dead_code, reason = "not all of it is used here")]
mod writer;

use lab::Lab;
use std::fs;
use std::path::{Path, PathBuf};
use support::{BRICKRAFT, command, output, text};

/// Checks each of this directory's files that end in `ending`, all at once: most of a check is waiting.
fn for_each_release(ending: &str, check: fn(&Path)) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/promises");
    let files = fs::read_dir(dir).expect("read the directory").map(|e| e.expect("entry").path());
    let found: Vec<PathBuf> = files.filter(|f| f.to_string_lossy().ends_with(ending)).collect();
    assert!(!found.is_empty(), "no release has a file *{ending}");
    std::thread::scope(|scope| {
        for file in &found {
            scope.spawn(move || check(file));
        }
    });
}

/// A cluster's members, bricks, a backup, and a union's branches with whiteouts, renamed directories and lazy copies. Since 0.2.0 also a
/// secured cluster with volumes of several groups, and its backup. Since 0.3.0 also striped files and quotas. Since 0.4.0 also
/// checksums, snapshots, and a geo-replication session between two clusters.
#[test]
fn data_of_each_release_opens_whole() {
    for_each_release(".tar.xz", |archive| {
        let script = archive.with_file_name("data.sh");
        let ended = output(command(["bash".as_ref(), script.as_os_str(), "check".as_ref(), BRICKRAFT.as_ref()]).arg(archive));
        assert!(ended.status.success(), "{}:\n{}{}", archive.display(), text(&ended.stdout), text(&ended.stderr));
    });
}

/// Each line as its README had it, on three hosts with helpers linked into their own /sbin.
#[test]
fn command_lines_of_each_release_work() {
    for_each_release(".txt", |lines| {
        let lab = Lab::with_cluster();
        let host = &lab.hosts[0];
        let stage = "set -e; mkdir -p up work srv; mount -t overlay -o lowerdir=/sbin,upperdir=up,workdir=work overlay /sbin";
        let stage = format!("{stage}; mkdir bin; ln -s '{BRICKRAFT}' bin/brickraft; ln -s '{BRICKRAFT}' bin/etcd");
        let run = |line: &str| {
            let there = format!("cd '{}' && PATH=$PWD/bin:$PATH && {line}", host.dir.display());
            output(&mut host.command(["timeout", "60", "bash", "-c", &there]))
        };
        assert!(run(&stage).status.success(), "{}", text(&run(&stage).stderr));
        for line in fs::read_to_string(lines).expect("read the lines").lines().filter(|l| !l.is_empty() && !l.starts_with('#')) {
            let ended = run(line);
            assert!(ended.status.success(), "{}: {line}\n{}{}", lines.display(), text(&ended.stdout), text(&ended.stderr));
        }
    });
}
