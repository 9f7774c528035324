//! A durable journal on the log. It prints the lines that earlier runs stored, and appends its arguments in one write.
//!
//! `cargo run -p brickraft-engine --example journal -- DIR [LINE]...`

use brickraft_engine::io::Io;
use brickraft_engine::io::disk::DiskIo;
use brickraft_engine::io::uring::Readiness;
use brickraft_engine::types::{Entry, EntryKind, GroupId, Index, Term};
use brickraft_engine::wal::{LogBatch, Wal, WalConfig};
use std::error::Error;
use std::os::unix::ffi::OsStringExt;

const GROUP: GroupId = GroupId(1);

/// Waits until all appends are durable. With io_uring, other tasks run meanwhile; without it, `poll` does the writes itself.
async fn commit(wal: &mut Wal<DiskIo>) -> Result<(), Box<dyn Error>> {
    let readiness = wal.io().readiness().map(|fd| Readiness::new(&fd)).transpose()?;
    loop {
        wal.poll()?;
        if !wal.has_pending() {
            return Ok(());
        }
        if let Some(readiness) = &readiness {
            readiness.ready().await?;
        }
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args_os().skip(1);
    let dir = arguments.next().ok_or("usage: journal DIR [LINE]...")?;
    let config = WalConfig { segment_bytes: 1 << 20, ..WalConfig::default() };
    let (mut wal, mut recovered) = Wal::recover(DiskIo::open(dir.as_ref())?, config)?;

    let mut index = Index(0);
    for entry in recovered.groups.remove(&GROUP).unwrap_or_default().entries {
        index = entry.index;
        println!("{index}: {}", String::from_utf8_lossy(&entry.data));
    }
    for line in arguments {
        index = index.next();
        let entry = Entry { term: Term(1), index, kind: EntryKind::Normal, data: line.into_vec().into() };
        wal.append(GROUP, LogBatch { entries: &[entry], ..LogBatch::default() })?;
    }
    tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(commit(&mut wal))?;
    println!("{index} lines are durable");
    Ok(())
}
