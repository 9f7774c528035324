//! `brickraft union metrics`: the unions of this host in Prometheus' text format. They have no port, and need no server beside them.

use super::control::figures;
use crate::print::Printer;
use anyhow::{Result, ensure};
use brickraft_fs::fuse::mounts;
use brickraft_fs::union::Union;
use brickraft_management::survey::look;
use brickraft_net::prometheus::{Page, labels};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// A union that does not answer in this time is not up.
const PATIENCE: Duration = Duration::from_secs(3);

/// What a union's process tells.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Figures {
    branches: u64,
    size_bytes: u64,
    free_bytes: u64,
    copy_ups: u64,
    copy_up_bytes: u64,
    copy_up_seconds: f64,
    copy_up_failures: u64,
}

impl Figures {
    pub(super) fn of(union: &Union) -> Result<Self> {
        let (room, copied) = (union.statfs()?, union.copy_ups());
        Ok(Self {
            branches: union.branches().len() as u64,
            size_bytes: room.blocks.saturating_mul(room.frsize.into()),
            free_bytes: room.bavail.saturating_mul(room.frsize.into()),
            copy_ups: copied.files,
            copy_up_bytes: copied.bytes,
            copy_up_seconds: copied.time.as_secs_f64(),
            copy_up_failures: copied.failed,
        })
    }
}

/// The end of each name, its help text, and its value. The names of counters end in `_total`.
const METRICS: [(&str, &str, fn(&Figures) -> f64); 7] = [
    ("branches", "Number of branches in the union.", |f| f.branches as f64),
    ("size_bytes", "Size of the union in bytes, as shown by df.", |f| f.size_bytes as f64),
    ("free_bytes", "Bytes available in the union, as shown by df.", |f| f.free_bytes as f64),
    ("copy_ups_total", "Files copied up.", |f| f.copy_ups as f64),
    ("copy_up_bytes_total", "Bytes copied up, excluding lazy copy-ups.", |f| f.copy_up_bytes as f64),
    ("copy_up_seconds_total", "Time spent in copy-ups, in seconds.", |f| f.copy_up_seconds),
    ("copy_up_failures_total", "Failed copy-ups.", |f| f.copy_up_failures as f64),
];

pub(super) fn run(print: Printer) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "union metrics: must be run as root (sudo)");
    let all: BTreeMap<String, Option<Figures>> = mounts()?
        .into_iter()
        .filter(super::control::is_served)
        .map(|m| (m.point.to_string_lossy().into_owned(), look(&m.point, PATIENCE, move |_| figures(m.device)).flatten()))
        .collect();
    print.show(&all, |all| {
        let (mut page, each) = (Page::default(), || all.iter().map(|(point, told)| (labels(&[("mountpoint", point)]), told)));
        let up = each().map(|(labels, told)| (labels, told.is_some()));
        page.gauges("brickraft_union_up", "Whether the mounted union responds (1) or not (0).", up);
        for (name, help, value) in METRICS {
            let name = format!("brickraft_union_{name}");
            let series = each().filter_map(|(labels, told)| Some((labels, value(told.as_ref()?))));
            if name.ends_with("_total") {
                page.counters(&name, help, series);
            } else {
                page.gauges(&name, help, series);
            }
        }
        page.into_text()
    });
    Ok(())
}
