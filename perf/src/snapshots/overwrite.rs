//! The first overwrite of a block after a snapshot saves the old block. The second should cost no more than one without a snapshot.

use super::server::{SingleServer, connect};
use super::{Options, print_table, timed};
use crate::fs::volume::pattern;
use crate::kv::root;
use crate::rack::{FileSystem, name};
use crate::samples::Samples;
use anyhow::Result;
use brickraft_client::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

const ROWS: [&str; 2] = ["4 KiB with fsync, ms", "sequential, MiB/s"];

pub(super) fn run(options: &Options, program: &Path, kind: FileSystem) -> Result<()> {
    let (mib, block) = (if options.selection.is_tiny() { 4 } else { 128 }, pattern(1 << 20));
    // In a sparse image, the first write of a block would also allocate it.
    let make_image =
        format!("dd if=/dev/zero of=image bs=1M count={} oflag=direct status=none", 300 + mib * (u64::from(options.rounds) + 2) * 5 / 4);
    let server = SingleServer::start(program, &options.data.clone().unwrap_or_else(|| root().join("target/perf-data")), &make_image, kind)?;
    server.add_volume("v")?;
    let client = connect("v")?;
    let (scattered, sequential) = (client.create("scattered")?, client.create("sequential")?);
    let write_all =
        |file: &File| timed(|| Ok((0..mib).try_for_each(|n| file.write_all_at(&block, n << 20)).and_then(|()| file.sync_all())?));
    write_all(&scattered)?;
    write_all(&sequential)?;

    let (mut samples, columns) = (Samples::default(), ["no snapshot", "first overwrite", "second overwrite"].map(String::from));
    let mut pass = |column: &String| {
        for n in 0..mib {
            let write = || Ok(scattered.write_all_at(&block[..4096], n << 20).and_then(|()| scattered.sync_all())?);
            samples.add(ROWS[0], column, [timed(write)?]);
        }
        write_all(&sequential).map(|ms| samples.add(ROWS[1], column, [mib as f64 * 1e3 / ms]))
    };
    (0..options.rounds).try_for_each(|_| pass(&columns[0]))?;
    for round in 0..options.rounds {
        server.volume(&format!("snapshot create s{round} v"))?;
        columns[1..].iter().try_for_each(&mut pass)?;
    }
    print_table(&name(&kind), &samples, &ROWS, &columns);
    Ok(())
}
