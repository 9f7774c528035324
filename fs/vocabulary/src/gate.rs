//! Which buckets a replica group keeps from its clients: those that are on their way to another group, and those that have gone there.
//!
//! It is the text of a symbolic link, [`GATE`] in [`Gfid::FAR`](crate::fop::Gfid::FAR), which is replicated and healed like
//! anything else. So a new primary knows it before it serves.

use crate::fop::Bucket;
use std::fmt;
use std::str::FromStr;

/// The time of a mover's deferred changes, which no mount uses. Only the mover that the gate names may make them, so one that was
/// replaced cannot write into buckets that have opened since.
pub const MOVER_TIME: crate::fop::TimeSpec = crate::fop::TimeSpec { sec: -1, nsec: 0 };
/// Its name in `FAR`. One that is to take its place has a longer one: [`next_name`].
pub const GATE: &[u8] = b"gate";
/// Most spans of a gate: a link's text holds no more than 4,095 bytes.
pub const SPANS_MAX: usize = 400;

/// The name in `FAR` under which the next gate of a mover is made, to be renamed to [`GATE`].
#[must_use]
pub fn next_name(mover: u64) -> String {
    format!("gate.{mover:016x}")
}

/// The buckets `first..=last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the text above says it")]
pub struct Span {
    pub first: u16,
    pub last: u16,
}

impl Span {
    /// No bucket at all.
    pub const EMPTY: Self = Self { first: 1, last: 0 };

    /// Whether a bucket is one of them.
    #[must_use]
    pub const fn has(self, bucket: Bucket) -> bool {
        self.first <= bucket.0 && bucket.0 <= self.last
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}-{:04x}", self.first, self.last)
    }
}

/// See the module's text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gate {
    /// Which of the volume's movers has written it, counted from 1. An earlier one cannot replace it.
    pub term: u64,
    /// The mover's session, for which nothing is closed.
    pub mover: u64,
    /// Clients wait for a moment.
    pub closed: Vec<Span>,
    /// Another group has them.
    pub gone: Vec<Span>,
}

/// What a gate says of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "Gate says it")]
pub enum Passage {
    Open,
    Closed,
    Gone,
}

impl Gate {
    /// What it says to a session of an operation in `bucket`.
    #[must_use]
    pub fn passage(&self, session: u64, bucket: Bucket) -> Passage {
        let among = |spans: &[Span]| spans.iter().any(|span| span.has(bucket));
        match () {
            () if session == self.mover && session != 0 => Passage::Open,
            () if among(&self.gone) => Passage::Gone,
            () if among(&self.closed) => Passage::Closed,
            () => Passage::Open,
        }
    }

    /// Notes that another group has these buckets, or that this one has them.
    pub fn set_gone(&mut self, span: Span, is_gone: bool) {
        let mut spans: Vec<Span> = Vec::new();
        for old in std::mem::take(&mut self.gone) {
            // What lies on both sides of it stays as it is.
            let before = (old.first < span.first).then(|| Span { last: old.last.min(span.first - 1), ..old });
            let behind = (old.last > span.last).then(|| Span { first: old.first.max(span.last + 1), ..old });
            spans.extend([before, behind].into_iter().flatten());
        }
        spans.extend(is_gone.then_some(span));
        spans.sort_unstable();
        for next in spans {
            match self.gone.last_mut() {
                Some(last) if u32::from(last.last) + 1 == u32::from(next.first) => last.last = next.last,
                _ => self.gone.push(next),
            }
        }
    }
}

fn text(spans: &[Span]) -> String {
    if spans.is_empty() { "-".into() } else { spans.iter().map(Span::to_string).collect::<Vec<_>>().join(",") }
}

/// `TERM MOVER CLOSED GONE`, the spans as `0000-00ff,0200-02ff` or `-`.
impl fmt::Display for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:016x} {} {}", self.term, self.mover, text(&self.closed), text(&self.gone))
    }
}

/// It is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the group's record of its buckets is malformed")]
pub struct NoGate;

impl FromStr for Gate {
    type Err = NoGate;

    fn from_str(text: &str) -> Result<Self, NoGate> {
        let spans = |text: &str| {
            let span = |text: &str| {
                let (first, last) = text.split_once('-')?;
                let span = Span { first: u16::from_str_radix(first, 16).ok()?, last: u16::from_str_radix(last, 16).ok()? };
                (span.first <= span.last).then_some(span)
            };
            if text == "-" { Some(Vec::new()) } else { text.split(',').map(span).collect() }
        };
        let read = || match text.split(' ').collect::<Vec<_>>()[..] {
            [term, mover, closed, gone] => Some(Self {
                term: term.parse().ok()?,
                mover: u64::from_str_radix(mover, 16).ok()?,
                closed: spans(closed)?,
                gone: spans(gone)?,
            }),
            _ => None,
        };
        read().ok_or(NoGate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn span(first: u16, last: u16) -> Span {
        Span { first, last }
    }

    #[test]
    fn its_text_comes_back() {
        let gate = Gate { term: 3, mover: 0xab, closed: vec![span(1, 1)], gone: vec![span(2, 0x1f), span(0xfff0, 0xffff)] };
        assert_eq!(gate.to_string(), "3 00000000000000ab 0001-0001 0002-001f,fff0-ffff");
        assert_eq!(gate.to_string().parse(), Ok(gate.clone()));
        assert_eq!(Gate::default().to_string().parse(), Ok(Gate::default()));
        for bad in ["", "1 2 3", "1 2 - - -", "x 2 - -", "1 2 5-4 -", "1 2 , -"] {
            assert_eq!(bad.parse::<Gate>(), Err(NoGate), "{bad:?}");
        }
        let most = Gate { term: u64::MAX, mover: u64::MAX, closed: vec![span(1, 2)], gone: vec![span(1, 2); SPANS_MAX] };
        assert!(most.to_string().len() < 4096);
    }

    #[test]
    fn it_lets_its_mover_pass() {
        let gate = Gate { term: 1, mover: 7, closed: vec![span(0, 9)], gone: vec![span(5, 5)] };
        let says = |session, bucket| gate.passage(session, Bucket(bucket));
        assert_eq!([says(8, 4), says(8, 5), says(8, 10), says(7, 5)], [Passage::Closed, Passage::Gone, Passage::Open, Passage::Open]);
        assert_eq!(Gate::default().passage(0, Bucket(0)), Passage::Open);
    }

    #[test]
    fn what_has_gone_is_joined_and_cut() {
        let mut gate = Gate::default();
        for (first, last) in [(10, 19), (30, 39), (20, 29), (0, 0), (u16::MAX, u16::MAX)] {
            gate.set_gone(span(first, last), true);
        }
        assert_eq!(gate.gone, [span(0, 0), span(10, 39), span(u16::MAX, u16::MAX)]);
        gate.set_gone(span(15, 15), false);
        gate.set_gone(span(0, 10), false);
        gate.set_gone(span(38, 50), false);
        assert_eq!(gate.gone, [span(11, 14), span(16, 37), span(u16::MAX, u16::MAX)]);
        gate.set_gone(span(0, u16::MAX), true);
        assert_eq!(gate.gone, [span(0, u16::MAX)]);
    }
}
