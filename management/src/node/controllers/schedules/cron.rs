//! The five time fields of crontab(5), in UTC. Times are seconds since 1970.

use anyhow::{Context as _, Result, bail, ensure};
use std::ops::RangeInclusive;
use time::OffsetDateTime;

const DAY_S: u64 = 86_400;
/// February 29 can be eight years away.
const DAYS_MAX: usize = 8 * 366;
const LINE_BYTES_MAX: usize = 255;
const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// Each field is a set of bits.
#[derive(Debug)]
pub struct Cron {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Both day fields are restricted, so a match of one is enough.
    is_either_day: bool,
}

impl Cron {
    pub fn parse(text: &str) -> Result<Self> {
        ensure!(text.len() <= LINE_BYTES_MAX, "a cron line has at most {LINE_BYTES_MAX} bytes");
        let line = match text.trim_start_matches('@') {
            "hourly" => "0 * * * *",
            "daily" => "0 0 * * *",
            "weekly" => "0 0 * * 0",
            "monthly" => "0 0 1 * *",
            _ => text,
        };
        let [minutes, hours, days, months, weekdays] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            bail!("{text:?} must be hourly, daily, weekly, monthly, or a quoted cron line: \"MINUTE HOUR DAY MONTH WEEKDAY\"");
        };
        let cron = Self {
            minutes: field("minute", minutes, 0..=59, &[])?,
            hours: field("hour", hours, 0..=23, &[])?,
            days: field("day", days, 1..=31, &[])?,
            months: field("month", months, 1..=12, &MONTHS)?,
            weekdays: field("weekday", weekdays, 0..=7, &WEEKDAYS).map(|bits| bits | (bits >> 7))?,
            is_either_day: !days.starts_with('*') && !weekdays.starts_with('*'),
        };
        ensure!(cron.next(0) < u64::MAX, "the cron line {text:?} matches no date");
        Ok(cron)
    }

    /// The first slot after `time`, or `u64::MAX`.
    pub fn next(&self, time: u64) -> u64 {
        self.days((time / DAY_S..).take(DAYS_MAX)).flat_map(|day| self.slots(day)).find(|slot| *slot > time).unwrap_or(u64::MAX)
    }

    /// The last slot up to `time`, or 0.
    pub fn latest(&self, time: u64) -> u64 {
        self.days((0..=time / DAY_S).rev().take(DAYS_MAX)).flat_map(|day| self.slots(day).rev()).find(|slot| *slot <= time).unwrap_or(0)
    }

    fn days(&self, days: impl Iterator<Item = u64>) -> impl Iterator<Item = u64> {
        days.filter(|day| {
            let Ok(date) = OffsetDateTime::from_unix_timestamp((day * DAY_S).cast_signed()) else { return false };
            let (day, weekday) = (has(self.days, date.day()), has(self.weekdays, date.weekday().number_days_from_sunday()));
            has(self.months, date.month().into()) && if self.is_either_day { day || weekday } else { day && weekday }
        })
    }

    fn slots(&self, day: u64) -> impl DoubleEndedIterator<Item = u64> {
        let set = |bits| (0..60).filter(move |n| has(bits, *n)).map(u64::from);
        set(self.hours).flat_map(move |hour| set(self.minutes).map(move |minute| day * DAY_S + hour * 3600 + minute * 60))
    }
}

const fn has(bits: u64, n: u8) -> bool {
    (bits >> n) & 1 == 1
}

fn field(what: &str, text: &str, range: RangeInclusive<usize>, names: &[&str]) -> Result<u64> {
    let (min, max) = (*range.start(), *range.end());
    let value = |word: &str| {
        let named = names.iter().position(|name| name.eq_ignore_ascii_case(word)).map(|at| at + min);
        named.or_else(|| word.parse().ok()).filter(|n| range.contains(n))
    };
    let item = |item: &str| {
        let (span, step) = item.split_once('/').unwrap_or((item, "1"));
        let (first, last) = match span.split_once('-') {
            Some((first, last)) => (value(first)?, value(last)?),
            None if span == "*" => (min, max),
            None => value(item).map(|only| (only, only))?,
        };
        (first..=last).step_by(step.parse().ok().filter(|step| (1..=max).contains(step))?).map(|n| 1_u64 << n).reduce(|a, b| a | b)
    };
    let bits = text.split(',').try_fold(0, |bits, text| Some(bits | item(text)?));
    bits.with_context(|| format!("invalid {what} {text:?} in the cron line: use *, N, N-M, */STEP or a list of them, from {min} to {max}"))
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
            ("@weekly", "2026.12.27-00.00", "2027.01.03-00.00"),
            ("0 0 * * 7", "2026.12.27-00.00", "2027.01.03-00.00"),
            ("*/25 8-9 * * Mon-fri", "2027.01.01-09.50", "2027.01.04-08.00"),
            ("5,7 1 30 * sat", "2026.12.30-01.07", "2027.01.02-01.05"),
            ("0 0 29 feb *", "2024.02.29-00.00", "2028.02.29-00.00"),
        ] {
            let cron = Cron::parse(line).unwrap();
            assert_eq!([cron.latest(now), cron.next(now)].map(timestamp), [latest, next].map(|slot| format!("{slot}.00")), "{line}");
        }
        for bad in ["", "often", "* * * *", "60 * * * *", "*/0 * * * *", "*/90 * * * *", "5/2 * * * *", "9-3 * * * *", "0 0 30 2 *"] {
            assert!(Cron::parse(bad).is_err(), "{bad}");
        }
    }
}
