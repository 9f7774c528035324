//! `volume top`, in GlusterFS's words and columns.

use crate::Context_;
use crate::mistyped::did_you_mean;
use anyhow::{Context, Result, anyhow, bail, ensure};
use brickraft_management::profile::{BrickProfile, Profile, TOP_MAX, TopBy, TopFile, What};
use brickraft_management::protocol::Ask;
use std::fmt::Write as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use time::OffsetDateTime;

const KINDS: [(&str, TopBy); 7] = [
    ("open", TopBy::Open),
    ("read", TopBy::Read),
    ("write", TopBy::Write),
    ("opendir", TopBy::Opendir),
    ("readdir", TopBy::Readdir),
    ("read-perf", TopBy::ReadPerf),
    ("write-perf", TopBy::WritePerf),
];

/// What was typed.
#[derive(Debug, PartialEq, Eq)]
struct Typed {
    by: TopBy,
    brick: Option<String>,
    count: usize,
}

fn read(name: &str, words: &[String]) -> Result<Typed> {
    let usage = || {
        let kinds = KINDS.map(|(kind, _)| kind).join(" | ");
        format!("usage: brickraft volume top {name} {kinds} [brick HOST:/DIR] [list-cnt N]")
    };
    let (first, mut rest) = words.split_first().map(|(first, rest)| (first.as_str(), rest.iter())).with_context(usage)?;
    ensure!(first != "clear", "clear is not supported yet");
    let Some((_, by)) = KINDS.into_iter().find(|(kind, _)| *kind == first) else {
        bail!("{first}: unrecognized word{}; {}", did_you_mean(first, KINDS.map(|(kind, _)| kind)), usage())
    };
    let mut typed = Typed { by, brick: None, count: TOP_MAX };
    while let Some(word) = rest.next() {
        let mut value = || rest.next().with_context(|| format!("{word}: the value is missing; {}", usage()));
        match word.as_str() {
            "brick" => typed.brick = Some(value()?.trim_end_matches('/').to_owned()),
            "list-cnt" => {
                let count = value()?;
                let in_range = count.parse().ok().filter(|n| (1..=TOP_MAX).contains(n));
                typed.count = in_range.with_context(|| format!("list-cnt {count}: should be a number from 1 to {TOP_MAX}"))?;
            }
            "bs" | "count" => {
                bail!("{word}: benchmarking a brick is not supported yet; omit it to list the fastest calls")
            }
            "nfs" => bail!("there is no NFS server; omit `nfs`"),
            _ => bail!("{word}: unrecognized word{}; {}", did_you_mean(word, ["brick", "list-cnt"]), usage()),
        }
    }
    Ok(typed)
}

pub(super) fn run(c: &Context_, name: &str, words: &[String]) -> Result<()> {
    let failed = |e: &dyn std::fmt::Display| anyhow!("volume top: {name}: failed: {e}");
    let Typed { by, brick, count } = read(name, words).map_err(|e| failed(&e))?;
    let ask = Ask::VolumeProfile { name: name.to_owned(), what: What::Top(by, count) };
    let mut profile: Profile = c.ask(&ask).map_err(|e| failed(&e))?;
    if let Some(brick) = brick {
        profile.bricks.retain(|b| b.name == brick);
        let none = || failed(&format!("brick {brick} is not part of the volume (brickraft volume info {name})"));
        ensure!(!profile.bricks.is_empty(), none());
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    c.print.show(&profile, |profile| profile.bricks.iter().map(|brick| brick_text(brick, by, now)).collect());
    Ok(())
}

fn brick_text(brick: &BrickProfile, by: TopBy, now: Duration) -> String {
    let mut text = format!("Brick: {}\n", brick.name);
    if let Some(why) = &brick.error {
        let _ = writeln!(text, "{why}");
    }
    if let Some(open) = brick.open {
        let _ = writeln!(text, "Current open fds: {open}, Max open fds: not supported yet");
    }
    let is_speed = matches!(by, TopBy::ReadPerf | TopBy::WritePerf);
    let row = |speed: &str, file: &str, time: &str| format!("{speed:>4} {file:<47} {time}\n");
    match (brick.top.is_empty(), is_speed) {
        (true, _) => {}
        (_, true) => text.push_str(&(row("MBps", "Filename", "Time") + &row("====", "========", "===="))),
        (_, false) => text.push_str("Count\t\tfilename\n=======================\n"),
    }
    for TopFile { file, value, ago_s } in &brick.top {
        let at = now.saturating_sub(Duration::from_secs_f64(ago_s.unwrap_or_default().max(0.0)));
        text.push_str(&if is_speed { row(&format!("{value:.0}"), file, &time(at)) } else { format!("{value}\t\t{file}\n") });
    }
    text
}

/// A time since 1970 as a date, in UTC.
fn time(since: Duration) -> String {
    let at = OffsetDateTime::UNIX_EPOCH + since;
    format!("{} {:02}:{:02}:{:02}.{:06}", at.date(), at.hour(), at.minute(), at.second(), at.microsecond())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::words;

    #[test]
    fn the_words_are_glusters() {
        let typed = read("v", &words("write-perf brick h1:/b/ list-cnt 7")).expect("known");
        assert_eq!(typed, Typed { by: TopBy::WritePerf, brick: Some("h1:/b".into()), count: 7 });
        for (typed, answer) in [
            ("", "usage: "),
            ("wirte", "did you mean `write`?"),
            ("open list-cnt 101", "from 1 to 100"),
            ("open brick", "the value is missing"),
            ("read-perf bs 256 count 1", "not supported yet"),
        ] {
            let why = read("v", &words(typed)).expect_err(typed).to_string();
            assert!(why.contains(answer), "{typed}: {why}");
        }
    }

    #[test]
    fn days_have_their_dates() {
        for (seconds, date) in [(0, "1970-01-01 00:00:00"), (951_782_400, "2000-02-29 00:00:00"), (1_735_689_599, "2024-12-31 23:59:59")] {
            assert_eq!(time(Duration::from_secs(seconds)), format!("{date}.000000"));
        }
    }
}
