//! How the files of a volume's bricks are read again in the background. The options are GlusterFS's.

use super::Options;
use std::time::Duration;

/// Whether they are.
pub const BITROT: &str = "features.bitrot";
/// How long a file rests before its checksums count after a crash, or below format level 4 before it is signed, in seconds.
pub const REST: &str = "features.expiry-time";
/// From the beginning of one round to that of the next.
pub const EVERY: &str = "features.scrub-freq";
/// How much is read in a second.
pub const RATE: &str = "features.scrub-throttle";

const DAY_S: u64 = 86_400;
/// Values of [`EVERY`], in seconds.
pub const ROUNDS: &[(&str, u64)] =
    &[("minute", 60), ("hourly", 3600), ("daily", DAY_S), ("weekly", 7 * DAY_S), ("biweekly", 14 * DAY_S), ("monthly", 30 * DAY_S)];
/// Values of [`RATE`], in bytes a second.
pub const THROTTLES: &[(&str, u64)] = &[("lazy", 16 << 20), ("normal", 64 << 20), ("aggressive", 256 << 20)];

/// See the module's text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scrub {
    /// A file that did not change for so long is signed.
    pub rest: Duration,
    /// From the beginning of one round to that of the next.
    pub every: Duration,
    /// Bytes a second.
    pub rate: u64,
}

impl Options<'_> {
    /// The value of [`REST`].
    #[must_use]
    pub fn expiry_time(self) -> Duration {
        Duration::from_secs(self.value(REST).parse().unwrap_or(120))
    }

    /// `None`: contents are verified on command only.
    #[must_use]
    pub fn scrub(self) -> Option<Scrub> {
        let number = |table: &[(&str, u64)], key| table.iter().find(|(word, _)| *word == self.value(key)).map(|(_, n)| *n);
        self.is_on(BITROT).then(|| Scrub {
            rest: self.expiry_time(),
            // A word of a later release counts as the default.
            every: Duration::from_secs(number(ROUNDS, EVERY).unwrap_or(7 * DAY_S)),
            rate: number(THROTTLES, RATE).unwrap_or(THROTTLES[0].1),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn words_mean_numbers() {
        let mut set = BTreeMap::new();
        let day = Duration::from_secs(DAY_S);
        assert_eq!(Options(&set).scrub(), Some(Scrub { rest: Duration::from_secs(120), every: 7 * day, rate: 16 << 20 }));
        set.extend([(EVERY.to_owned(), "daily".to_owned()), (RATE.to_owned(), "normal".to_owned()), (REST.to_owned(), "1".to_owned())]);
        assert_eq!(Options(&set).scrub(), Some(Scrub { rest: Duration::from_secs(1), every: day, rate: 64 << 20 }));
        set.insert(BITROT.to_owned(), "off".to_owned());
        assert_eq!(Options(&set).scrub(), None);
    }
}
