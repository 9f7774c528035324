//! `volume quota`.

use super::detail;
use crate::Context_;
use crate::print::{note, table};
use anyhow::{Context, Error, Result, bail, ensure};
use brickraft_fs::project::normalize;
use brickraft_fs::volume::options::SOFT_LIMIT;
use brickraft_management::protocol::Ask;
use brickraft_management::quota::{LIMIT_MAX, Limit, QuotaCommand, QuotaDetail, Resource};
use serde_json::{Value, json};
use std::time::Duration;

pub(super) const USAGE: &str = "brickraft volume quota NAME enable | disable | default-soft-limit PERCENT
       brickraft volume quota NAME limit-usage PATH SIZE [PERCENT] | remove PATH | list [PATH...]
       brickraft volume quota NAME limit-objects PATH NUMBER [PERCENT] | remove-objects PATH | list-objects [PATH...]";
pub(super) const HELP: &str = "PATH: a directory in the volume, such as /data
SIZE: such as 500MB or 1.5TB, in units of 1024
PERCENT: the soft limit, above which status and the metrics report the directory";

/// By then the primaries have reported what was written before the command.
const REPORT_DELAY: Duration = Duration::from_millis(300);
const COUNTING: &str = "the usage is still being counted, or a replica group is down, so it may be too low";

pub(super) fn run(c: &Context_, name: &str, words: &[String]) -> Result<()> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let resource = if words.first().is_some_and(|verb| verb.ends_with("-objects")) { Resource::Objects } else { Resource::Bytes };
    let ask = |command| c.ask::<Vec<QuotaDetail>>(&Ask::VolumeQuota { name: name.to_owned(), command });
    let mut warning = None;
    match words[..] {
        ["enable"] => drop(ask(QuotaCommand::Enable)?),
        ["disable"] if !c.confirm("Disabling quota will delete all the quota configuration. Do you want to continue?")? => return Ok(()),
        ["disable"] => drop(ask(QuotaCommand::Disable)?),
        ["limit-usage" | "limit-objects", path, amount, ref soft @ ..] if soft.len() <= 1 => {
            let limit = Limit { hard: hard_limit(amount, resource)?, soft_percent: soft.first().copied().map(percent).transpose()? };
            let set = ask(QuotaCommand::Set { path: path.into(), resource, limit })?;
            warning = warnings(name, &set);
        }
        ["remove" | "remove-objects", path] => {
            ensure!(!ask(QuotaCommand::Remove { path: path.into(), resource })?.is_empty(), "{path} has no such limit");
        }
        ["list" | "list-objects", ref paths @ ..] => {
            let paths: Vec<String> = paths.iter().map(|path| normalize(path).map_err(Error::msg)).collect::<Result<_>>()?;
            std::thread::sleep(REPORT_DELAY);
            let mut quotas = ask(QuotaCommand::List { paths: paths.clone() })?;
            quotas.retain(|detail| detail.quota.gauge(resource).is_some());
            if let Some(path) = paths.iter().find(|path| quotas.binary_search_by(|detail| detail.quota.path.cmp(path)).is_err()) {
                bail!("{path} has no such limit");
            }
            c.print.show(&quotas, |all| {
                if all.is_empty() { format!("quota: No quota configured on volume {name}") } else { list(name, all, resource) }
            });
            return Ok(());
        }
        ["default-soft-limit", value] => {
            c.ask::<Value>(&Ask::VolumeSet { name: name.to_owned(), options: vec![(SOFT_LIMIT.into(), percent(value)?.to_string())] })?;
        }
        ["soft-timeout" | "hard-timeout" | "alert-time", time] => {
            ensure!(time.trim_end_matches(char::is_alphabetic).parse::<u32>().is_ok(), "{time:?} is not a time, such as 5 or 60s");
            ask(QuotaCommand::List { paths: Vec::new() })?;
            warning = Some("this setting has no effect: limits and alerts do not depend on timeouts".into());
        }
        _ => bail!("expected one of\n       {USAGE}"),
    }
    c.print.show(&json!({ "warning": warning }), |answer| format!("volume quota : success{}", note(answer)));
    Ok(())
}

fn hard_limit(text: &str, resource: Resource) -> Result<u64> {
    let (limit, expected) = match resource {
        Resource::Bytes => (crate::size::parse(text), "a size from 1 byte to 4096PB, such as 500MB or 1.5TB"),
        Resource::Objects => (text.parse().ok(), "a positive number of objects, such as 10000"),
    };
    limit.filter(|limit| (1..=LIMIT_MAX).contains(limit)).with_context(|| format!("{text:?} is not {expected}"))
}

fn percent(text: &str) -> Result<u8> {
    let number = text.strip_suffix('%').unwrap_or(text).parse().ok();
    number.filter(|percent| *percent <= 100).with_context(|| format!("{text:?} is not a percentage from 0% to 100%"))
}

fn warnings(volume: &str, quotas: &[QuotaDetail]) -> Option<String> {
    let mut lines = Vec::new();
    for QuotaDetail { quota, uncovered, .. } in quotas {
        lines.extend(uncovered.iter().map(|object| format!("the quota of {} does not cover {object}", quota.path)));
    }
    if !lines.is_empty() {
        lines.push(format!("there may be more such files; after correcting them, run: brickraft volume check {volume}"));
    }
    lines.extend(quotas.iter().any(|detail| detail.quota.is_counting).then(|| COUNTING.to_owned()));
    (!lines.is_empty()).then(|| lines.join("\nnote: "))
}

fn list(volume: &str, quotas: &[QuotaDetail], resource: Resource) -> String {
    let amount = |n: u64| if resource == Resource::Bytes { detail::bytes(n) } else { n.to_string() };
    let word = |is: bool| if is { "Yes" } else { "No" }.to_owned();
    let row = |QuotaDetail { quota, .. }: &QuotaDetail| {
        let gauge = quota.gauge(resource)?;
        let (soft, left) = (format!("{}%({})", gauge.soft_percent, amount(gauge.soft())), gauge.hard.saturating_sub(gauge.used));
        Some(vec![quota.path.clone(), amount(gauge.hard), soft, amount(gauge.used), amount(left), word(gauge.is_near()), word(left == 0)])
    };
    let head = ["Path", "Hard-limit", "Soft-limit", "Used", "Available", "Soft-limit exceeded?", "Hard-limit exceeded?"];
    let warning = json!({ "warning": warnings(volume, quotas) });
    table(&head, &quotas.iter().filter_map(row).collect::<Vec<_>>()) + &note(&warning)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_people_type_them() {
        let read = |text| hard_limit(text, Resource::Bytes).ok();
        assert_eq!(["1536", "1.5KB", "1.5 kib", "10Gi"].map(read), [Some(1536), Some(1536), Some(1536), Some(10 << 30)]);
        assert_eq!(["", "0", "-1GB", "1,5GB", "1.5", "GB", "1.2.3MB", "99999PB", "1e3", "é"].map(read), [None; 10]);
    }
}
