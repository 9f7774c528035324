//! etcd's flags for corruption checks.

use super::config::text::truth;
use anyhow::{Context as _, Result};
use brickraft_engine::member::repair::Schedule;
use brickraft_net::duration::parse_duration;
use clap::Args;
use clap::builder::BoolishValueParser;
use std::time::Duration;

const INITIAL_GATE: &str = "InitialCorruptCheck";
/// A shorter interval would only keep the disks busy.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Ten years. A timer cannot be set to any time.
const INTERVAL_MAX: Duration = Duration::from_hours(87_600);

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Compare the store with the other members' before serving clients, for at most 5 s
    #[arg(
        long, env = "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "false", default_missing_value = "true", value_parser = BoolishValueParser::new()
    )]
    experimental_initial_corrupt_check: bool,
    /// etcd's feature gates: InitialCorruptCheck=true is the same as --experimental-initial-corrupt-check; others have no effect
    #[arg(long, env = "ETCD_FEATURE_GATES", default_value = "", hide_default_value = true)]
    feature_gates: String,
    /// Interval at which the store is scrubbed and compared with the other members': at least 1s; 0 means 24h
    #[arg(long, env = "ETCD_CORRUPT_CHECK_TIME", default_value = "0s")]
    corrupt_check_time: String,
    /// etcd 3.5's name for --corrupt-check-time
    #[arg(long, env = "ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME", default_value = "0s")]
    experimental_corrupt_check_time: String,
}

impl CheckArgs {
    fn gates(&self) -> impl Iterator<Item = (&str, &str)> {
        let gates = self.feature_gates.split(',').filter(|gate| !gate.trim().is_empty());
        gates.map(|gate| gate.split_once('=').unwrap_or((gate, ""))).map(|(name, value)| (name.trim(), value.trim()))
    }

    pub(super) fn schedule(&self) -> Result<Schedule> {
        let mut schedule = Schedule::default();
        schedule.initial = self.experimental_initial_corrupt_check;
        for (_, value) in self.gates().filter(|(name, _)| *name == INITIAL_GATE) {
            schedule.initial = truth(value).with_context(|| format!("--feature-gates: expected {INITIAL_GATE}=true or =false"))?;
        }
        for (prefix, text) in [("experimental-", &self.experimental_corrupt_check_time), ("", &self.corrupt_check_time)] {
            let interval =
                parse_duration(text).with_context(|| format!("--{prefix}corrupt-check-time={text}: expected a duration such as 12h"))?;
            if !interval.is_zero() {
                schedule.full = interval.clamp(INTERVAL_MIN, INTERVAL_MAX);
            }
        }
        Ok(schedule)
    }

    /// A line for the log about each gate that does nothing.
    pub(super) fn without_effect(&self) -> impl Iterator<Item = String> {
        self.gates()
            .filter(|(name, _)| *name != INITIAL_GATE)
            .map(|(name, _)| format!("--feature-gates has no effect: {name} is not a gate here"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::FromArgMatches as _;

    fn schedule(flags: &str) -> Result<(bool, u64)> {
        let matches =
            CheckArgs::augment_args(clap::Command::new("etcd")).try_get_matches_from(format!("etcd {flags}").split_whitespace())?;
        CheckArgs::from_arg_matches(&matches)?.schedule().map(|schedule| (schedule.initial, schedule.full.as_secs()))
    }

    #[test]
    fn the_flags_of_each_etcd_release_set_the_schedule() {
        for (flags, expected) in [
            ("", (false, 86_400)),
            ("--experimental-initial-corrupt-check --experimental-corrupt-check-time 2m", (true, 120)),
            ("--feature-gates=Other=false,InitialCorruptCheck=true --corrupt-check-time=1ms", (true, 1)),
        ] {
            assert_eq!(schedule(flags).expect(flags), expected);
        }
        assert!(schedule("--feature-gates=InitialCorruptCheck").is_err() && schedule("--corrupt-check-time=soon").is_err());
    }
}
