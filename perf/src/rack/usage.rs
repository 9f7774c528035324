//! What the servers and the mounts consume. Kernel threads, as for writeback and loop devices, are not counted.

use super::hosts::{CLIENTS, Rack, WITNESS, sh_within};
use super::work::Figure;
use crate::proc::Usage;
use anyhow::Result;
use std::thread::sleep;
use std::time::{Duration, Instant};

const LISTING_TIME_MAX: Duration = Duration::from_secs(30);

fn of_hosts(hosts: impl IntoIterator<Item = usize>) -> Result<Usage> {
    let script: String = hosts.into_iter().map(|host| format!("ip netns pids h{host}\n")).collect();
    let pids: Vec<u32> = sh_within(&script, LISTING_TIME_MAX)?.lines().map(str::parse).collect::<Result<_, _>>()?;
    Ok(Usage::of(pids))
}

/// Of all servers, and of all mounts. Workloads run on neither's hosts.
pub(super) fn now(rack: &Rack) -> Result<[Usage; 2]> {
    Ok([of_hosts((1..=rack.setup.servers).chain([WITNESS]))?, of_hosts(CLIENTS)?])
}

/// Waits twice `time` for background work to end, and prints what the servers and the mounts consume in the next `time`.
pub(super) fn measure_idle(rack: &Rack, time: Duration) -> Result<()> {
    sleep(2 * time);
    let (began, before) = (Instant::now(), now(rack)?);
    sleep(time);
    let (elapsed, after) = (began.elapsed(), now(rack)?);
    for (index, who) in ["servers", "mounts"].into_iter().enumerate() {
        let percent = 100.0 * after[index].cpu_since(&before[index]).div_duration_f64(elapsed);
        for (unit, value) in [("cpu-percent", percent), ("MiB", after[index].mib())] {
            eprintln!("  idle-{who}-{unit}: {value:.1}");
            Figure { is_cost: true, ..Figure::new(&format!("idle-{who}-{unit}"), Ok(value)) }.print()?;
        }
    }
    Ok(())
}
