//! What the command line's numbers count, and how far they may go: `2GB` and `30s` are numbers too.

use brickraft_management::node::config::REQUEST_BYTES_LIMIT;
use brickraft_net::duration::parse_duration;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Reads a number of seconds, or a duration with its unit.
pub(crate) fn seconds(text: &str) -> Option<f64> {
    text.parse().ok().or_else(|| Some(parse_duration(text)?.as_secs_f64()))
}

/// What a number counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Counts {
    Things,
    Bytes,
    Milliseconds,
    Seconds,
    Years,
}

/// A flag that takes a number.
#[derive(Debug)]
pub(crate) struct Number {
    flag: &'static str,
    counts: Counts,
    allowed: RangeInclusive<i128>,
}

/// Where a count ends that has no bound of its own.
const NO_END: i128 = u32::MAX as i128;

/// All of them.
static NUMBERS: [Number; 9] = [
    Number { flag: "heartbeat-interval", counts: Counts::Milliseconds, allowed: 1..=10_000 },
    Number { flag: "election-timeout", counts: Counts::Milliseconds, allowed: 5..=50_000 },
    Number { flag: "max-learners", counts: Counts::Things, allowed: 0..=NO_END },
    // Below zero is etcd's way to say that there is no limit.
    Number { flag: "quota-backend-bytes", counts: Counts::Bytes, allowed: -1..=i64::MAX as i128 },
    Number { flag: "max-request-bytes", counts: Counts::Bytes, allowed: 1..=REQUEST_BYTES_LIMIT as i128 },
    Number { flag: "max-txn-ops", counts: Counts::Things, allowed: 1..=NO_END },
    Number { flag: "auth-token-ttl", counts: Counts::Seconds, allowed: 1..=NO_END },
    Number { flag: "bcrypt-cost", counts: Counts::Things, allowed: 4..=31 },
    Number { flag: "self-signed-cert-validity", counts: Counts::Years, allowed: 1..=100 },
];

/// `30s`, `1m30s`, in units of `one`; `None` where that is no whole number.
fn time(text: &str, one: Duration) -> Option<i128> {
    let time = parse_duration(text)?;
    (time.as_nanos() % one.as_nanos() == 0).then(|| i128::try_from(time.as_nanos() / one.as_nanos()).ok())?
}

impl Number {
    /// The number that `flag` takes, if it takes one.
    pub(crate) fn of(flag: &str) -> Option<&'static Self> {
        NUMBERS.iter().find(|n| n.flag == flag)
    }

    /// Whether a number in a file is a quantity for `flag`, as opposed to text that looks like a number.
    pub(super) fn is_taken_by(flag: &str) -> bool {
        Self::of(flag).is_some() || flag == "auto-compaction-retention"
    }

    fn read(&self, text: &str) -> Option<i128> {
        let text = text.trim();
        text.parse().ok().or_else(|| match self.counts {
            Counts::Things | Counts::Years => None,
            Counts::Bytes => crate::size::parse(text.strip_prefix('+').unwrap_or(text)).map(i128::from),
            Counts::Milliseconds => time(text, Duration::from_millis(1)),
            Counts::Seconds => time(text, Duration::from_secs(1)),
        })
    }

    /// `from 1 to 10000`, in the flag's own unit, where there is an end.
    pub(super) fn bounds(&self) -> Option<String> {
        (*self.allowed.end() < NO_END).then(|| format!("from {} to {}", self.allowed.start(), self.allowed.end()))
    }

    /// What is allowed: `from 1 to 10000 (milliseconds, or with a unit: 500ms, 1s)`.
    fn allowed(&self) -> String {
        let range = self.bounds().unwrap_or_else(|| format!("at least {}", self.allowed.start()));
        let unit = match self.counts {
            Counts::Things => return range,
            Counts::Years => "years",
            Counts::Bytes => "bytes, or with a unit: 512MB, 2GB",
            Counts::Milliseconds => "milliseconds, or with a unit: 500ms, 1s",
            Counts::Seconds => "seconds, or with a unit: 30s, 5m",
        };
        format!("{range} ({unit})")
    }

    /// The plain number that a file says, as the flag takes it.
    ///
    /// # Errors
    /// What is allowed instead.
    pub(super) fn plain(&self, text: &str) -> Result<String, String> {
        let read = self.read(text).filter(|n| self.allowed.contains(n));
        read.map(|n| n.to_string()).ok_or_else(|| format!("must be {}", self.allowed()))
    }
}

/// A flag's own reader: units are understood wherever the number is said. What lies out of the range is refused later, with more to say.
pub(crate) fn number<T: TryFrom<i128> + 'static>(flag: &'static str) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static {
    move |text| {
        let number = Number::of(flag).ok_or_else(|| format!("{flag} does not take a number"))?;
        number.read(text).and_then(|n| T::try_from(n).ok()).ok_or_else(|| format!("must be {}", number.allowed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_understood() {
        for (flag, text, plain) in [
            ("quota-backend-bytes", "2GB", "2147483648"),
            ("quota-backend-bytes", "1.5 MiB", "1572864"),
            ("quota-backend-bytes", "-1", "-1"),
            ("heartbeat-interval", "1s", "1000"),
            ("heartbeat-interval", " 250 ", "250"),
            ("auth-token-ttl", "5m", "300"),
        ] {
            assert_eq!(Number::of(flag).expect(flag).plain(text).as_deref(), Ok(plain), "{flag} {text}");
        }
        for (flag, text, range) in [
            ("heartbeat-interval", "1m", "from 1 to 10000 (milliseconds"),
            ("heartbeat-interval", "fast", "500ms"),
            ("auth-token-ttl", "1500ms", "at least 1 (seconds"),
            ("bcrypt-cost", "32", "from 4 to 31"),
            ("max-request-bytes", "1TB", "bytes"),
            ("max-request-bytes", "2GX", "bytes"),
            ("max-txn-ops", "5s", "at least 1"),
        ] {
            let why = Number::of(flag).expect(flag).plain(text).expect_err(text);
            assert!(why.contains(range), "{flag} {text}: {why}");
        }
    }
}
