//! Bounds the load that mounts put on the servers while they look for a newer view of their volume.

use brickraft_driver as driver;
use brickraft_vocabulary::wire::NOTICE;
use std::time::{Duration, Instant};

/// Servers that are asked at once.
const SERVERS_MAX: usize = 5;
/// An election and a failover end within this time. What lasts longer is an outage.
pub(crate) const FAILOVER: Duration = Duration::from_millis(3500);

/// The servers to ask: the one that answered last, since this host may not reach all, and others at random.
pub(crate) fn sample(servers: &[String], responsive: &str) -> Vec<String> {
    let (mut chosen, mut rest): (Vec<&String>, Vec<&String>) = servers.iter().partition(|server| *server == responsive);
    while chosen.len() < SERVERS_MAX && !rest.is_empty() {
        chosen.push(rest.swap_remove(driver::random::<u32>() as usize % rest.len()));
    }
    chosen.into_iter().cloned().collect()
}

/// Slows down the polls for a group whose route does not change. It has the route's version, and the times of the first and last poll.
#[derive(Debug, Default)]
pub(crate) struct Backoff(Option<(u64, Instant, Instant)>);

impl Backoff {
    /// Whether to poll now for a route that is newer than `version`. In an outage, polls slow down to the rate of heartbeats.
    pub(crate) fn is_due(&mut self, now: Instant, version: u64) -> bool {
        let (_, first, last) = self.0.filter(|&(known, _, last)| known == version && now < last + FAILOVER).unwrap_or((version, now, now));
        let is_due = now >= last + (now.saturating_duration_since(first + FAILOVER) / 8).min(NOTICE);
        if is_due {
            self.0 = Some((version, first, now));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_few_servers_are_asked_and_in_time_all_of_them() {
        let servers: Vec<String> = (0..20).map(|n| n.to_string()).collect();
        let samples: Vec<BTreeSet<String>> = (0..200).map(|_| sample(&servers, "7").into_iter().collect()).collect();
        assert!(samples.iter().all(|asked| asked.len() == SERVERS_MAX && asked.contains("7")));
        assert_eq!(samples.iter().flatten().collect::<BTreeSet<_>>().len(), servers.len());
        assert_eq!(sample(&servers[..3], "removed").len(), 3);
    }

    #[test]
    fn polls_slow_down_in_an_outage_and_are_eager_in_the_next_one() {
        let (mut backoff, began) = (Backoff::default(), driver::now());
        let mut polls = |seconds: std::ops::Range<u64>, version| {
            (seconds.start * 10..seconds.end * 10).filter(|n| backoff.is_due(began + Duration::from_millis(n * 100), version)).count()
        };
        assert_eq!(polls(0..3, 1), 30);
        polls(3..20, 1);
        assert_eq!((polls(20..30, 1), polls(30..33, 2), polls(60..63, 2)), (10, 30, 30));
    }
}
