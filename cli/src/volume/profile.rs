//! `volume profile`, in GlusterFS's words and columns.

use crate::Context_;
use crate::mistyped::did_you_mean;
use anyhow::{Result, anyhow, bail};
use brickraft_management::profile::{BrickProfile, Info, Operation, Profile, Stats, What};
use brickraft_management::protocol::Ask;
use std::fmt::Write as _;

/// Sizes beside each other.
const SIZES_IN_A_ROW: usize = 3;

fn read(name: &str, words: &[String]) -> Result<What> {
    let info = match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["start"] => return Ok(What::Start),
        ["stop"] => return Ok(What::Stop),
        ["info"] => Info::Both,
        ["info", "peek"] => Info::Peek,
        ["info", "incremental"] => Info::Incremental,
        ["info", "incremental", "peek"] => Info::IncrementalPeek,
        ["info", "cumulative"] => Info::Cumulative,
        ["info", "clear"] => Info::Clear,
        [.., "nfs"] => bail!("there is no NFS server to profile; omit `nfs`"),
        _ => {
            let meant = did_you_mean(
                words.last().map_or("", String::as_str),
                ["start", "stop", "info", "peek", "incremental", "cumulative", "clear"],
            );
            bail!(
                "{}unrecognized word{meant}; usage: brickraft volume profile {name} start | info [peek | incremental [peek] | \
                 cumulative | clear] | stop",
                if words.is_empty() { String::new() } else { words.join(" ") + ": " }
            )
        }
    };
    Ok(What::Info(info))
}

pub(super) fn run(c: &Context_, name: &str, words: &[String]) -> Result<()> {
    let failed = |e: &dyn std::fmt::Display| anyhow!("volume profile: {name}: failed: {e}");
    let what = read(name, words).map_err(|e| failed(&e))?;
    let profile: Profile = c.ask(&Ask::VolumeProfile { name: name.to_owned(), what }).map_err(|e| failed(&e))?;
    c.print.show(&profile, |profile| match what {
        What::Start => format!("Starting volume profile on {name} has been successful{}", silent(profile)),
        What::Stop => format!("Stopping volume profile on {name} has been successful{}", silent(profile)),
        _ => profile.bricks.iter().map(|brick| brick_text(brick, what)).collect(),
    });
    Ok(())
}

/// The bricks that have not heard of it.
fn silent(profile: &Profile) -> String {
    profile.bricks.iter().filter_map(|brick| Some(format!("\nnote: failed on {}: {}", brick.name, brick.error.as_ref()?))).collect()
}

fn brick_text(brick: &BrickProfile, what: What) -> String {
    let title = format!("Brick: {}", brick.name);
    let mut text = format!("{title}\n{}\n", "-".repeat(title.chars().count()));
    if let Some(why) = &brick.error {
        let _ = writeln!(text, "{why}\n");
    } else if what == What::Info(Info::Clear) {
        text.push_str("Cleared stats.\n");
    }
    if let Some(stats) = &brick.cumulative {
        text.push_str(&stats_text("Cumulative Stats:", stats));
    }
    if let Some((number, stats)) = &brick.interval {
        text.push_str(&stats_text(&format!("Interval {number} Stats:"), stats));
    }
    text
}

fn stats_text(title: &str, stats: &Stats) -> String {
    let mut text = format!("{title}\n");
    for row in stats.sizes.chunks(SIZES_IN_A_ROW) {
        let line = |head: &str, cell: &dyn Fn(&(u64, u64, u64)) -> String| {
            let cells: String = row.iter().map(cell).collect();
            format!("{head:>14}{}\n", cells.trim_end())
        };
        text.push_str(&line("Block Size:", &|(size, ..)| format!("{size:>19}b+ ")));
        text.push_str(&line("No. of Reads:", &|(_, reads, _)| format!("{reads:>21} ")));
        text.push_str(&line("No. of Writes:", &|(.., writes)| format!("{writes:>21} ")));
        text.push('\n');
    }
    text.push_str(&operations_text(&stats.operations));
    for (what, value, unit) in
        [("Duration", stats.seconds, "seconds"), ("Data Read", stats.read, "bytes"), ("Data Written", stats.written, "bytes")]
    {
        let _ = writeln!(text, "{what:>12}: {value} {unit}");
    }
    text + "\n"
}

fn operations_text(operations: &[Operation]) -> String {
    if operations.is_empty() {
        return "\n".to_owned();
    }
    let line = |cells: [&str; 6]| {
        let [share, average, least, most, calls, name] = cells;
        format!("{share:>10} {average:>13} {least:>13} {most:>13} {calls:>14} {name:>11}\n")
    };
    let mut text = line(["%-latency", "Avg-latency", "Min-Latency", "Max-Latency", "No. of calls", "Fop"]);
    text.push_str(&line(["---------", "-----------", "-----------", "-----------", "------------", "----"]));
    let all: u64 = operations.iter().map(|operation| operation.total_us).sum();
    let mut sorted: Vec<&Operation> = operations.iter().collect();
    sorted.sort_by_key(|operation| operation.total_us);
    for Operation { name, calls, total_us, least_us, most_us } in sorted {
        let (share, average) = (100.0 * *total_us as f64 / all.max(1) as f64, *total_us as f64 / (*calls).max(1) as f64);
        let us = |us: f64| format!("{us:.2} us");
        text.push_str(&line([&format!("{share:.2}"), &us(average), &us(*least_us as f64), &us(*most_us as f64), &calls.to_string(), name]));
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::words;

    #[test]
    fn the_words_are_glusters() {
        assert_eq!(read("v", &words("info incremental peek")).expect("known"), What::Info(Info::IncrementalPeek));
        assert_eq!(read("v", &words("stop")).expect("known"), What::Stop);
        for (typed, answer) in [("", "usage: "), ("info comulative", "did you mean `cumulative`?"), ("info nfs", "no NFS server")] {
            let why = read("v", &words(typed)).expect_err(typed).to_string();
            assert!(why.contains(answer), "{typed}: {why}");
        }
    }

    #[test]
    fn the_columns_are_glusters() {
        let operation = |name: &str, calls, total_us| Operation { name: name.into(), calls, total_us, least_us: 10, most_us: 2500 };
        let operations = vec![operation("WRITE", 3, 3000), operation("LOOKUP", 10, 1000)];
        let stats = Stats { seconds: 12, read: 0, written: 12_288, sizes: vec![(4096, 0, 3)], operations };
        let expected = "\
Cumulative Stats:
   Block Size:               4096b+
 No. of Reads:                    0
No. of Writes:                    3

 %-latency   Avg-latency   Min-Latency   Max-Latency   No. of calls         Fop
 ---------   -----------   -----------   -----------   ------------        ----
     25.00     100.00 us      10.00 us    2500.00 us             10      LOOKUP
     75.00    1000.00 us      10.00 us    2500.00 us              3       WRITE

    Duration: 12 seconds
   Data Read: 0 bytes
Data Written: 12288 bytes

";
        assert_eq!(stats_text("Cumulative Stats:", &stats), expected);
    }
}
