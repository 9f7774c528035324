//! One volume grows through the sizes. At each, the same small change is snapshotted, compared, replicated and undone.

use super::server::{SingleServer, connect};
use super::{Options, print_table, timed};
use crate::fs::volume::until;
use crate::rack::FileSystem;
use crate::samples::Samples;
use crate::scale::{FANOUT, Shape};
use anyhow::{Result, ensure};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

const CHANGED_FILES: u64 = 100;
const CONTENT: [u8; 4096] = [b'c'; 4096];
const ROWS: [&str; 5] = ["create", "longest write during create", "geo-replication round", "diff", "restore"];
const SYNC: &str = "geo-replication source sync";

fn path(file: u64) -> String {
    format!("{}/{file}", Shape::Tree.directory_of(file))
}

pub(super) fn run(options: &Options, program: &Path) -> Result<()> {
    let server = SingleServer::start(program, Path::new("/dev/shm"), "truncate -s 256G image", FileSystem::Xfs)?;
    ["source", "target"].into_iter().try_for_each(|name| server.add_volume(name))?;
    server.volume("geo-replication source 127.0.0.1::target create")?;
    let (mut samples, mut columns, mut present) = (Samples::default(), Vec::new(), 0);
    for &files in &options.sizes {
        eprintln!("grew to {files} files in {:.0} ms", timed(|| populate(present..files))?);
        eprintln!("replicated them in {:.0} ms", timed(|| server.volume(SYNC))?);
        let column = format!("{files} files");
        for round in 0..options.rounds {
            let values = measure(&server, files, round)?;
            eprintln!("  {values:.0?}");
            ROWS.iter().zip(values).for_each(|(row, value)| samples.add(row, &column, [value]));
        }
        columns.push(column);
        present = files;
    }
    print_table("ms (ratio)", &samples, &ROWS, &columns);
    Ok(())
}

fn populate(files: Range<u64>) -> Result<()> {
    let client = connect("source")?;
    for file in files {
        if file % FANOUT == 0 {
            client.create_dir_all(Shape::Tree.directory_of(file))?;
        }
        client.write(path(file), [])?;
    }
    Ok(client.close()?)
}

/// Returns the times of the command, and of the longest write with fsync meanwhile.
fn create_beside_writer(server: &SingleServer<'_>, name: &str) -> Result<[f64; 2]> {
    let client = connect("source")?;
    let file = client.create("writer")?;
    let write = || timed(|| Ok(file.write_all_at(&CONTENT, 0).and_then(|()| file.sync_data())?));
    write()?;
    std::thread::scope(|scope| {
        let command = scope.spawn(|| timed(|| server.volume(&format!("snapshot create {name} source no-timestamp"))));
        let mut longest = write()?;
        while !command.is_finished() {
            longest = longest.max(write()?);
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok([command.join().expect("the command's thread")?, longest])
    })
}

/// The values of [`ROWS`].
fn measure(server: &SingleServer<'_>, files: u64, round: u32) -> Result<[f64; 5]> {
    let [before, after] = ["before", "after"].map(|name| format!("{name}-{files}-{round}"));
    let [create, pause] = create_beside_writer(server, &before)?;
    // This sends what the last restore has changed.
    server.volume(SYNC)?;
    let changed: Vec<_> = (0..CHANGED_FILES).map(|n| path(n * files / CHANGED_FILES)).collect();
    let expect = |volume, content: &[u8]| {
        let client = connect(volume)?;
        for path in &changed {
            ensure!(client.read(path)? == content, "{volume}/{path} has the wrong content");
        }
        Ok(())
    };
    let client = connect("source")?;
    changed.iter().try_for_each(|path| client.write(path, CONTENT))?;
    client.close()?;

    let geo = timed(|| server.volume(SYNC))?;
    until("the target has the changes", || expect("target", &CONTENT))?;
    server.volume(&format!("snapshot create {after} source no-timestamp"))?;
    let mut lines = String::new();
    let diff = timed(|| server.volume(&format!("snapshot diff {before} {after}")).map(|output| lines = output))?;
    ensure!(changed.iter().all(|path| lines.contains(&format!("M\t/{path}\n"))), "the diff lacks a file:\n{lines}");
    let restore = timed(|| server.volume(&format!("snapshot restore {before}")))?;
    expect("source", &[])?;
    // Each round begins with the same number of snapshots.
    for name in server.volume("snapshot list source")?.lines().filter(|name| !name.starts_with("geo-")) {
        server.volume(&format!("snapshot delete {name}"))?;
    }
    Ok([create, pause, geo, diff, restore])
}
