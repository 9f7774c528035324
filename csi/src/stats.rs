//! Usage and condition of a mounted volume.

use crate::busy::Busy;
use crate::pb::volume_usage::Unit;
use crate::{pb, signed};
use rustix::fs::{AtFlags, CWD, StatVfs, StatxFlags, statvfs, statx};
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// A mount that takes longer to answer is reported as abnormal.
const WAIT_MAX: Duration = Duration::from_secs(15);

/// The statistics of the mount on `point`. A broken mount reports zeros, because kubelet discards an answer without usage.
pub(crate) fn read(probes: &Busy, point: PathBuf) -> pb::NodeGetVolumeStatsResponse {
    let usage = |unit: Unit, scale: u64, [total, free, available]: [u64; 3]| {
        let [total, used, available] = [total, total.saturating_sub(free), available].map(|count| signed(count.saturating_mul(scale)));
        pb::VolumeUsage { available, total, used, unit: unit.into() }
    };
    let (usage, abnormal, message) = match probe(probes, point) {
        Ok(fs) => {
            let bytes = usage(Unit::Bytes, fs.f_frsize, [fs.f_blocks, fs.f_bfree, fs.f_bavail]);
            (vec![bytes, usage(Unit::Inodes, 1, [fs.f_files, fs.f_ffree, fs.f_ffree])], false, "the volume answers".to_owned())
        }
        Err(why) => {
            (vec![usage(Unit::Bytes, 0, [0; 3])], true, format!("{why}; see `brickraft status`, and /var/log/brickraft on the node"))
        }
    };
    pb::NodeGetVolumeStatsResponse { usage, volume_condition: Some(pb::VolumeCondition { abnormal, message }) }
}

/// Asks on another thread, which may hang. There is at most one for each mount point.
fn probe(probes: &Busy, point: PathBuf) -> Result<StatVfs, String> {
    let (deadline, silent) = (Instant::now() + WAIT_MAX, || format!("the mount does not answer within {WAIT_MAX:?}"));
    let guard = loop {
        match probes.acquire(&point.to_string_lossy()) {
            Ok(guard) => break guard,
            Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(50)),
            Err(_) => return Err(silent()),
        }
    };
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        // statfs alone may be answered without the directory's bricks.
        let found = statx(CWD, &point, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS).and_then(|root| match root.stx_nlink {
            0 => Err(rustix::io::Errno::STALE),
            _ => statvfs(&point),
        });
        drop(guard);
        let _ = sender.send(found);
    });
    let answer = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    answer.map_err(|_| silent())?.map_err(|e| format!("the mount fails: {e}"))
}
