//! Usage and condition of a mounted volume.

use crate::busy::Busy;
use crate::host::OWN_PROGRAM;
use crate::pb::volume_usage::Unit;
use crate::{pb, signed};
use rustix::fs::{AtFlags, CWD, StatxFlags, statvfs, statx};
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// A mount that takes longer to answer is reported as abnormal.
const WAIT_MAX: Duration = Duration::from_secs(15);

/// The statistics of the mount on `point`. A broken mount reports zeros, because kubelet discards an answer without usage.
pub(crate) fn read(probes: &Busy, point: &Path) -> pb::NodeGetVolumeStatsResponse {
    let usage = |unit: Unit, figures: &[u64]| {
        let [total, used, available] = [figures[0], figures[0].saturating_sub(figures[1]), figures[2]].map(signed);
        pb::VolumeUsage { available, total, used, unit: unit.into() }
    };
    let (usage, abnormal, message) = match probe(probes, point) {
        Ok(figures) => {
            (vec![usage(Unit::Bytes, &figures[..3]), usage(Unit::Inodes, &figures[3..])], false, "the volume answers".to_owned())
        }
        Err(why) => (vec![usage(Unit::Bytes, &[0; 3])], true, format!("{why}; see `brickraft status`, and the node plugin's log")),
    };
    pb::NodeGetVolumeStatsResponse { usage, volume_condition: Some(pb::VolumeCondition { abnormal, message }) }
}

/// Asks in another process, which unlike a thread can be killed when it hangs. There is at most one for each mount point.
fn probe(probes: &Busy, point: &Path) -> Result<[u64; 6], String> {
    let (deadline, silent) = (Instant::now() + WAIT_MAX, || format!("the mount does not answer within {WAIT_MAX:?}"));
    let guard = loop {
        match probes.acquire(&point.to_string_lossy()) {
            Ok(guard) => break guard,
            Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(50)),
            Err(_) => return Err(silent()),
        }
    };
    let mut command = Command::new(OWN_PROGRAM);
    let spawned = command.args(["csi", "--probe"]).arg(point).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
    let mut child = spawned.map_err(|e| format!("cannot start a probe: {e}"))?;
    let (output, (sender, receiver)) = (child.stdout.take().expect("it is piped"), mpsc::channel());
    std::thread::spawn(move || sender.send(io::read_to_string(output).unwrap_or_default()));
    let answer = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    let _ = child.kill();
    // It cannot exit while the mount's process sits on its request.
    std::thread::spawn(move || drop((child.wait(), guard)));
    let text = answer.map_err(|_| silent())?;
    let figures: Vec<u64> = text.split_whitespace().map_while(|word| word.parse().ok()).collect();
    figures.try_into().map_err(|_| format!("the mount fails: {}", text.trim()))
}

/// The probe's process. Prints the total, free and available bytes and then inodes of the mount on `point`, or else the error.
pub fn print_figures(point: &Path) {
    // statfs alone may be answered without the directory's bricks.
    let root = statx(CWD, point, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS);
    match root.and_then(|root| if root.stx_nlink == 0 { Err(rustix::io::Errno::STALE) } else { statvfs(point) }) {
        Ok(fs) => {
            let [total, free, available] = [fs.f_blocks, fs.f_bfree, fs.f_bavail].map(|blocks| blocks.saturating_mul(fs.f_frsize));
            println!("{total} {free} {available} {} {1} {1}", fs.f_files, fs.f_ffree);
        }
        Err(e) => println!("{e}"),
    }
}
