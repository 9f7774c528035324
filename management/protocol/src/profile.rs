//! What `volume profile` and `volume top` ask and are answered.

use serde::{Deserialize, Serialize};

/// Files that one answer names at most: each name takes the brick some time.
pub const TOP_MAX: usize = 100;

/// What is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum What {
    /// Count from now on.
    Start,
    /// No more.
    Stop,
    /// What was counted.
    Info(Info),
    /// The files that are used most, so many of them.
    Top(TopBy, usize),
}

impl What {
    /// Whether it changes nothing that others rely on. (Who asks for an interval begins the next one.)
    #[must_use]
    pub const fn only_reads(&self) -> bool {
        !matches!(self, Self::Start | Self::Stop | Self::Info(Info::Clear))
    }
}

/// Of which time. An interval lasts from one question for it to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Info {
    /// All, and the interval.
    Both,
    /// The same, and the interval goes on.
    Peek,
    /// The interval.
    Incremental,
    /// The same, and it goes on.
    IncrementalPeek,
    /// All.
    Cumulative,
    /// Begin to count anew.
    Clear,
}

impl Info {
    /// Whether the next interval begins.
    #[must_use]
    pub const fn ends_interval(self) -> bool {
        matches!(self, Self::Both | Self::Incremental)
    }
}

/// What files are ordered by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the names are the command's")]
pub enum TopBy {
    Open,
    Read,
    Write,
    Opendir,
    Readdir,
    ReadPerf,
    WritePerf,
}

/// The answer: of each brick, in order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Profile {
    /// The bricks.
    pub bricks: Vec<BrickProfile>,
}

/// What a brick's server tells.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BrickProfile {
    /// `HOST:/DIR`.
    pub name: String,
    /// Why there is nothing else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// `start` was said before this question.
    pub was_started: bool,
    /// Since the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cumulative: Option<Stats>,
    /// The interval's number, and what was counted in it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<(u64, Stats)>,
    /// Files that mounts have open, as often as they have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open: Option<u64>,
    /// The first is used most.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub top: Vec<TopFile>,
}

/// What was counted in a time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Stats {
    /// How long it was.
    pub seconds: u64,
    /// Bytes read.
    pub read: u64,
    /// Bytes written.
    pub written: u64,
    /// By size, a power of two: how many reads and writes had at least so many bytes, and less than the double.
    pub sizes: Vec<(u64, u64, u64)>,
    /// Each kind of operation of which there were any.
    pub operations: Vec<Operation>,
}

/// How often one kind of operation was carried out, and how long it took. Times are in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// GlusterFS's name for it.
    pub name: String,
    /// How often.
    pub calls: u64,
    /// All of them together.
    pub total_us: u64,
    /// The shortest.
    pub least_us: u64,
    /// The longest.
    pub most_us: u64,
}

/// A file that is used much.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TopFile {
    /// Its path in the volume, or `<gfid:...>`.
    pub file: String,
    /// How often, or how many MB in a second.
    pub value: f64,
    /// How long ago it was that fast.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ago_s: Option<f64>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Ask;

    #[test]
    fn who_only_reads_may_ask_for_all_but_a_new_beginning() {
        let changes = [What::Start, What::Stop, What::Info(Info::Clear)];
        let reads = [What::Info(Info::Both), What::Info(Info::IncrementalPeek), What::Top(TopBy::ReadPerf, 7)];
        for (what, only_reads) in changes.map(|what| (what, false)).into_iter().chain(reads.map(|what| (what, true))) {
            let text = serde_json::to_vec(&Ask::VolumeProfile { name: "v".into(), what }).expect("plain data");
            let Ok(Ask::VolumeProfile { what: read, .. }) = serde_json::from_slice(&text) else {
                panic!("{what:?} does not survive the wire")
            };
            assert_eq!((read, read.only_reads()), (what, only_reads));
        }
    }
}
