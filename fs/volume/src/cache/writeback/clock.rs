//! The servers' clock, as far as a mount can know it: files that it makes have the times that they will have there.
//!
//! A brick stamps ctimes itself. If a predicted ctime were ahead of its clock, the next change would move the ctime back. So the
//! estimate errs on the early side, unless the responses fit this host's own clock.

use brickraft_driver as driver;
use brickraft_vocabulary::fop::{Attr, Fop, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::steps::{Outcome, Step};
use std::time::UNIX_EPOCH;

const SECOND: i128 = 1_000_000_000;
/// Later than this a directory's mtime may be that of somebody else's change.
const SOON: i128 = SECOND / 4;
/// A ctime lags behind the clock by up to one tick of the kernel.
const TICK: i128 = SECOND / 100;

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Clock {
    /// Nanoseconds that the servers are ahead of this host.
    ahead: Option<i128>,
    /// No change is earlier than the one before.
    last: i128,
    /// A directory in which a name was taken or moved, and when that was requested: its mtime will tell when that was by the servers' clock.
    touched: Option<(Gfid, i128)>,
}

/// This host's time, in nanoseconds.
pub(super) fn here() -> i128 {
    driver::wall().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_nanos().cast_signed())
}

/// The time that the servers gave to what they have just done.
fn told(fop: &Fop, outcome: &Outcome) -> Option<TimeSpec> {
    match (fop, outcome) {
        (Fop::Create { .. } | Fop::MkDir { .. } | Fop::MkNod { .. } | Fop::Symlink { .. }, Ok((Reply::Attr(attr), _)))
        | (Fop::Write { .. } | Fop::Append { .. }, Ok((Reply::Written { attr, .. }, _))) => Some(attr.mtime),
        _ => None,
    }
}

impl Clock {
    /// What was asked at `asked`, by this host's clock, was answered now.
    pub(super) fn hear(&mut self, steps: &[Step], outcomes: &[Outcome], asked: i128) {
        self.hear_at(steps, outcomes, asked, here());
    }

    fn hear_at(&mut self, steps: &[Step], outcomes: &[Outcome], asked: i128, answered: i128) {
        for (fop, outcome) in steps.iter().zip(outcomes).filter_map(|(step, outcome)| Some((step.fop()?, outcome))) {
            if let Some(told) = told(fop, outcome) {
                self.sample(told, asked, answered);
            }
            match (fop, outcome) {
                (Fop::Unlink { parent, .. } | Fop::RmDir { parent, .. } | Fop::Rename { parent, .. }, Ok(_)) => {
                    self.touched = Some((*parent, asked));
                }
                (Fop::SetAttr { set, .. }, outcome) => {
                    self.touched = None;
                    if let (None, Ok((Reply::Attr(attr), _)), true) = (self.ahead, outcome, *set != Default::default()) {
                        self.sample(attr.ctime, asked - TICK, answered);
                    }
                }
                (Fop::GetAttr { gfid }, _) => {
                    if let (Some((_, then)), Ok((Reply::Attr(attr), _))) = (self.touched.take_if(|(dir, _)| dir == gfid), outcome)
                        && answered - then < SOON
                    {
                        self.sample(attr.mtime, then, answered);
                    }
                }
                _ => {}
            }
        }
    }

    /// The directory whose attributes would tell the servers' time, while that is not known.
    pub(super) fn question(&self) -> Option<Gfid> {
        self.touched.filter(|_| self.ahead.is_none()).map(|(dir, _)| dir)
    }

    /// The servers' clock showed `told` at some moment between `earliest` and `latest`. An estimate that fits is kept, so a slow
    /// response does not spoil it.
    fn sample(&mut self, told: TimeSpec, earliest: i128, latest: i128) {
        let (told, ahead) = (nanoseconds(told), self.ahead.unwrap_or(0));
        self.ahead = Some(if (told - latest..=told - earliest).contains(&ahead) { ahead } else { told - latest });
        self.last = self.last.max(told);
    }

    /// The time of a change that happens now; `None` before the servers have told theirs.
    pub(super) fn now(&mut self) -> Option<TimeSpec> {
        self.last = (here() + self.ahead?).max(self.last + 1);
        time_spec(self.last)
    }

    /// The same for a time of access, for which this host's clock does until then.
    pub(super) fn roughly(&mut self) -> TimeSpec {
        self.now().or_else(|| time_spec(here())).unwrap_or_default()
    }
}

/// The ctime that a change at `time` gives an object. It is after the last one, even if the estimate lags behind the brick's clock.
pub(crate) fn next_ctime(before: &Attr, time: TimeSpec) -> TimeSpec {
    time_spec(nanoseconds(before.ctime) + 1).map_or(time, |next| next.max(time))
}

fn nanoseconds(time: TimeSpec) -> i128 {
    i128::from(time.sec) * SECOND + i128::from(time.nsec)
}

fn time_spec(nanoseconds: i128) -> Option<TimeSpec> {
    Some(TimeSpec { sec: i64::try_from(nanoseconds.div_euclid(SECOND)).ok()?, nsec: u32::try_from(nanoseconds.rem_euclid(SECOND)).ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::fop::FileKind;
    use bytes::Bytes;

    const MS: i128 = SECOND / 1000;
    const GFID: Gfid = Gfid([7; 16]);

    fn changed_at(nanoseconds: i128) -> Attr {
        let (gfid, kind, time) = (GFID, FileKind::File, time_spec(nanoseconds).unwrap());
        Attr { gfid, kind, mode: 0o644, nlink: 1, uid: 0, gid: 0, rdev: 0, size: 1, blocks: 0, atime: time, mtime: time, ctime: time }
    }

    /// A request and its reply, with the milliseconds at which it was sent and answered.
    fn exchange(clock: &mut Clock, fop: Fop, reply: Reply, [asked, answered]: [i128; 2]) {
        clock.hear_at(&[Step::plain(fop)], &[Ok((reply, Bytes::new()))], asked * MS, answered * MS);
    }

    #[test]
    fn neither_a_slow_response_nor_a_later_change_of_a_directory_puts_the_estimate_ahead() {
        for skew in [0, 5 * SECOND, -5 * SECOND] {
            let (mut clock, at) = (Clock::default(), |ms| changed_at(ms * MS + skew));
            let write = |clock: &mut Clock, stamped, times| {
                exchange(clock, Fop::Write { gfid: GFID, offset: 0 }, Reply::Written { len: 1, attr: at(stamped) }, times);
                clock.ahead.unwrap() - skew
            };
            assert!((-10 * MS..=0).contains(&write(&mut clock, 390, [0, 400])));
            let error = write(&mut clock, 501, [500, 502]);
            assert!((-MS..=0).contains(&error));
            assert_eq!([write(&mut clock, 990, [600, 1000]), write(&mut clock, 1001, [1000, 9000])], [error; 2]);
            exchange(&mut clock, Fop::Unlink { parent: GFID, name: "f".into() }, Reply::Done, [9000, 9001]);
            exchange(&mut clock, Fop::GetAttr { gfid: GFID }, Reply::Attr(at(9100)), [9200, 9201]);
            assert_eq!(clock.ahead, Some(skew + error));
        }
    }

    #[test]
    fn a_predicted_ctime_is_after_the_last_one() {
        let next = |time| nanoseconds(next_ctime(&changed_at(SECOND - 1), time_spec(time).unwrap()));
        assert_eq!([next(MS), next(2 * SECOND)], [SECOND, 2 * SECOND]);
    }

    #[test]
    fn it_goes_as_the_servers_and_never_back() {
        let mut clock = Clock::default();
        assert_eq!(clock.now(), None);
        let time = TimeSpec { sec: 1_000_000, nsec: 5 };
        let gfid = Gfid([7; 16]);
        let (kind, mode) = (FileKind::File, 0o644);
        let attr = Attr { gfid, kind, mode, nlink: 1, uid: 0, gid: 0, rdev: 0, size: 1, blocks: 0, atime: time, mtime: time, ctime: time };
        let written = [Ok((Reply::Written { len: 1, attr }, Bytes::new()))];
        clock.hear(&[Step::plain(Fop::Write { gfid, offset: 0 })], &written, here());
        let (first, second) = (clock.now().unwrap(), clock.now().unwrap());
        assert!(time < first && first < second && second.sec < time.sec + 60, "{first:?} {second:?}");

        let mut clock = Clock::default();
        let attr = Attr { gfid, kind, mode, nlink: 1, uid: 0, gid: 0, rdev: 0, size: 1, blocks: 0, atime: time, mtime: time, ctime: time };
        clock.hear(
            &[Step::plain(Fop::Unlink { parent: gfid, name: "f".into() })],
            &[Ok((Reply::Done, Bytes::new()))],
            here() - 60 * SECOND,
        );
        clock.hear(&[Step::plain(Fop::GetAttr { gfid })], &[Ok((Reply::Attr(attr), Bytes::new()))], here());
        assert_eq!(clock.now(), None, "others may have changed the directory since");

        let (mut clock, dir) = (Clock::default(), Gfid([8; 16]));
        let gone = Fop::Unlink { parent: dir, name: "f".into() };
        clock.hear(&[Step::plain(gone)], &[Ok((Reply::Done, Bytes::new()))], here());
        assert_eq!(clock.now(), None);
        let attr = Attr {
            gfid: dir,
            kind: FileKind::Dir,
            mode,
            nlink: 2,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 1,
            blocks: 0,
            atime: time,
            mtime: time,
            ctime: time,
        };
        clock.hear(&[Step::plain(Fop::GetAttr { gfid: dir })], &[Ok((Reply::Attr(attr), Bytes::new()))], here());
        assert!(clock.now().is_some_and(|now| time < now && now.sec < time.sec + 60));
    }
}
