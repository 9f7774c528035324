//! Many sessions that each keep one request in flight: their throughput, and how evenly they share it.

use super::{Calls, Target};
use crate::kv::report::median;
use anyhow::{Context, Result, ensure};
use brickraft_vocabulary::fop::{Fop, Gfid};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The number of sessions to compare with.
const FEW: usize = 16;
const ROUNDS: usize = 9;

/// Lets `count` of the sessions work. Returns operations per second, and the slowest session's share of the mean.
async fn load(sessions: &mut Vec<Calls>, count: usize, time: Duration) -> Result<(f64, f64)> {
    let (mut running, began) = (JoinSet::new(), Instant::now());
    for mut session in sessions.drain(..count) {
        running.spawn_local(async move {
            let first = session.last;
            while began.elapsed() < time {
                session.call(Fop::GetAttr { gfid: Gfid::ROOT }).await?;
            }
            anyhow::Ok((session.last - first, session))
        });
    }
    let (mut total, mut least) = (0, u64::MAX);
    while let Some(ended) = running.join_next().await {
        let (operations, session) = ended??;
        (total, least) = (total + operations, least.min(operations));
        sessions.push(session);
    }
    Ok((total as f64 / began.elapsed().as_secs_f64(), least as f64 * count as f64 / total as f64))
}

/// Runs few and `many` sessions in turns, and returns a table of the median rounds.
pub(super) async fn compare(target: Target, many: u32, time: Duration) -> Result<String> {
    ensure!(many as usize >= FEW && !time.is_zero(), "--busy needs --sessions {FEW} or more, and --seconds 1 or more");
    let mut sessions = Vec::new();
    for number in 0..many {
        sessions.push(Calls::open(target, number).await?);
    }
    let mut rows = [(FEW, Vec::new()), (sessions.len(), Vec::new())];
    for _ in 0..ROUNDS {
        for (count, rounds) in &mut rows {
            rounds.push(load(&mut sessions, *count, time).await?);
        }
    }
    // Neighbouring measurements are compared, because the speed of a shared machine drifts.
    let ratio = median(rows[0].1.iter().zip(&rows[1].1).map(|(few, many)| many.0 / few.0).collect()).context("no rounds were run")?;
    let mut table = "| busy sessions | GetAttr/s | the slowest, as a share of the mean |\n|---|---|---|\n".to_owned();
    for (count, mut rounds) in rows {
        rounds.sort_by(|a, b| a.0.total_cmp(&b.0));
        let (rate, share) = rounds[ROUNDS / 2];
        table += &format!("| {count} | {rate:.0} | {share:.2} |\n");
    }
    Ok(format!("{table}\nMedian ratio of {ROUNDS} rounds: {ratio:.2}\n"))
}
