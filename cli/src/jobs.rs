//! `brickraft jobs`: the background jobs of all servers.

use crate::Context_;
use crate::print::table;
use crate::progress::clock;
use crate::status::size;
use anyhow::{Context as _, Result};
use brickraft_management::internal::jobs::{JobError, JobStatus};
use brickraft_management::internal::status::ClusterStatus;
use brickraft_management::protocol::{Ask, UNKNOWN_REQUEST};
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Serialize)]
struct Report {
    jobs: Vec<JobStatus>,
    /// The servers whose services are missing.
    silent: Vec<String>,
}

pub(crate) fn run(c: &Context_) -> Result<()> {
    let ClusterStatus { survey, jobs, .. } = c.ask(&Ask::Survey)?;
    let jobs = jobs.with_context(|| format!("{} {UNKNOWN_REQUEST}", c.server))?;
    let is_silent = |host: &String| jobs.iter().all(|job| job.server.as_ref() != Some(host));
    let silent = survey.servers.into_iter().map(|server| server.host).filter(is_silent).collect();
    c.print.show(&Report { jobs, silent }, text);
    Ok(())
}

/// Services that have never failed are only counted.
fn text(Report { jobs, silent }: &Report) -> String {
    let (quiet, listed): (Vec<_>, Vec<_>) = jobs.iter().partition(|job| job.is_service && job.last_error.is_none());
    let rows = Vec::from_iter(listed.into_iter().map(row));
    let head = ["Job", "Of", "Server", "State", "Done", "Time left", "Last error"];
    let mut text = if rows.is_empty() { "No jobs with an end are running\n".to_owned() } else { table(&head, &rows) };
    let mut counts = BTreeMap::<&str, usize>::new();
    quiet.iter().for_each(|job| *counts.entry(&job.name).or_default() += 1);
    let rows = Vec::from_iter(counts.into_iter().map(|(name, count)| vec![name.to_owned(), count.to_string()]));
    text += &format!("\n{}", table(&["Service", "Running without errors"], &rows));
    if !silent.is_empty() {
        text += &format!("\nNo services are known of {}: no answer, or an older release\n", silent.join(", "));
    }
    text
}

fn row(job: &JobStatus) -> Vec<String> {
    let done =
        [job.percent.map(|percent| format!("{percent} %")), job.objects.map(|count| format!("{count} objects")), job.bytes.map(size)];
    vec![
        job.name.clone(),
        job.subject().to_owned(),
        job.server.clone().unwrap_or_default(),
        printable(&job.state),
        Vec::from_iter(done.into_iter().flatten()).join(", "),
        job.left_s.map(clock).unwrap_or_default(),
        job.last_error.as_ref().map(error).unwrap_or_default(),
    ]
}

fn error(JobError { text, is_permanent, age_s, .. }: &JobError) -> String {
    let age = age_s.map(|age| format!("{} ago: ", clock(age))).unwrap_or_default();
    format!("{age}{}{}", printable(text), if *is_permanent { " (permanent)" } else { "" })
}

/// The names of files may have control characters.
fn printable(text: &str) -> String {
    text.replace(char::is_control, "?")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_and_errors_are_listed_and_quiet_services_are_counted() {
        let job = |name: &str, is_service| JobStatus { name: name.into(), is_service, state: "running".into(), ..JobStatus::default() };
        let last_error = Some(JobError { text: "read /a\nb".into(), is_permanent: true, age_s: Some(61), attempts: Some(1) });
        let jobs = vec![
            JobStatus { volume: Some("v".into()), percent: Some(40), left_s: Some(90), ..job("rebalance", false) },
            JobStatus { server: Some("h1".into()), last_error, ..job("labelling", true) },
            job("failover", true),
            job("failover", true),
        ];
        let text = text(&Report { jobs, silent: vec!["h3".into()] });
        let lines = Vec::from_iter(text.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")));
        assert_eq!(lines[1..3], ["rebalance v running 40 % 0:01:30", "labelling h1 running 0:01:01 ago: read /a?b (permanent)"]);
        assert!(lines[5] == "failover 2" && lines[7].contains("h3"), "{text}");
    }
}
