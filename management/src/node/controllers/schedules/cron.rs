//! The five time fields of crontab(5), in UTC. Times are seconds since 1970.

use anyhow::{Result, anyhow, bail, ensure};
use chrono::{DateTime, Utc};
use croner::parser::CronParser;

const LINE_BYTES_MAX: usize = 255;
/// For each field. cron would run `*/90` minutes every hour, which nobody means.
const STEPS_MAX: [u32; 5] = [60, 24, 31, 12, 7];
const WORDS: [&str; 7] = ["hourly", "daily", "midnight", "weekly", "monthly", "yearly", "annually"];

#[derive(Debug)]
pub struct Cron(croner::Cron);

impl Cron {
    pub fn parse(text: &str) -> Result<Self> {
        ensure!(text.len() <= LINE_BYTES_MAX, "a cron line has at most {LINE_BYTES_MAX} bytes");
        let word = text.trim().trim_start_matches('@').to_ascii_lowercase();
        let (line, needs_both_days) = match text.split_whitespace().collect::<Vec<_>>()[..] {
            [_] if WORDS.contains(&&*word) => (format!("@{word}"), false),
            // As in cron, one of the two day fields is enough only if neither begins with a star.
            [_, _, days, _, weekdays] => (text.to_owned(), days.starts_with('*') || weekdays.starts_with('*')),
            _ => bail!("{text:?} must be hourly, daily, weekly, monthly, yearly, or a quoted cron line: \"MINUTE HOUR DAY MONTH WEEKDAY\""),
        };
        let parser = CronParser::builder().sloppy_ranges(true).dom_and_dow(needs_both_days).build();
        let invalid = |e| anyhow!("invalid cron line {text:?}: {e} Each field is *, N, N-M with N up to M, */STEP or a list of them");
        let cron = Self(parser.parse(&line).map_err(invalid)?);
        for (field, max) in text.split_whitespace().zip(STEPS_MAX) {
            let mut steps = field.split(',').filter_map(|item| item.split_once('/')?.1.parse::<u32>().ok());
            ensure!(
                steps.all(|step| step <= max),
                "invalid cron line {text:?}: a step counts within its field, so {field} allows at most {max}"
            );
        }
        ensure!(cron.next(0) < u64::MAX, "the cron line {text:?} matches no date");
        Ok(cron)
    }

    /// The first slot after `time`, or `u64::MAX`.
    pub fn next(&self, time: u64) -> u64 {
        date(time).and_then(|date| seconds(self.0.find_next_occurrence(&date, false).ok()?)).unwrap_or(u64::MAX)
    }

    /// The last slot up to `time`, or 0.
    pub fn latest(&self, time: u64) -> u64 {
        date(time).and_then(|date| seconds(self.0.find_previous_occurrence(&date, true).ok()?)).unwrap_or(0)
    }
}

fn date(seconds: u64) -> Option<DateTime<Utc>> {
    DateTime::from_timestamp(seconds.try_into().ok()?, 0)
}

fn seconds(date: DateTime<Utc>) -> Option<u64> {
    date.timestamp().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::super::timestamp;
    use super::*;

    #[test]
    fn slots_are_those_of_cron() {
        // Friday, 2027-01-01 10:00:00.
        let now = 1_798_797_600;
        for (line, latest, next) in [
            ("hourly", "2027.01.01-10.00", "2027.01.01-11.00"),
            ("Daily", "2027.01.01-00.00", "2027.01.02-00.00"),
            ("@midnight", "2027.01.01-00.00", "2027.01.02-00.00"),
            ("@weekly", "2026.12.27-00.00", "2027.01.03-00.00"),
            ("@yearly", "2027.01.01-00.00", "2028.01.01-00.00"),
            ("0 0 * * 7", "2026.12.27-00.00", "2027.01.03-00.00"),
            ("0 */24 * * *", "2027.01.01-00.00", "2027.01.02-00.00"),
            ("5/15 * * * *", "2027.01.01-09.50", "2027.01.01-10.05"),
            ("0 2 * * sat-sun", "2026.12.27-02.00", "2027.01.02-02.00"),
            ("*/25 8-9 * * Mon-fri", "2027.01.01-09.50", "2027.01.04-08.00"),
            ("5,7 1 30 * sat", "2026.12.30-01.07", "2027.01.02-01.05"),
            ("0 0 */2 * mon", "2026.12.21-00.00", "2027.01.11-00.00"),
            ("0 0 29 feb *", "2024.02.29-00.00", "2028.02.29-00.00"),
        ] {
            let cron = Cron::parse(line).unwrap();
            assert_eq!([cron.latest(now), cron.next(now)].map(timestamp), [latest, next].map(|slot| format!("{slot}.00")), "{line}");
        }
        for bad in ["", "often", "@reboot", "* * * *", "* * * * * *", "60 * * * *", "*/0 * * * *", "*/90 * * * *", "0 0 30 2 *"] {
            assert!(Cron::parse(bad).is_err(), "{bad}");
        }
    }
}
