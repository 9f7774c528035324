//! The servers' clock, as far as a mount can know it: files that it makes have the times that they will have there.

use brickraft_driver as driver;
use brickraft_vocabulary::fop::{Fop, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::steps::{Outcome, Step};
use std::time::UNIX_EPOCH;

const SECOND: i128 = 1_000_000_000;
/// Later than this a directory's mtime may be that of somebody else's change.
const SOON: i128 = SECOND / 4;

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Clock {
    /// Nanoseconds that the servers are ahead of this host.
    ahead: Option<i128>,
    /// No change is earlier than the one before.
    last: i128,
    /// A directory in which a name was taken or moved, and when: its mtime will tell when that was by the servers' clock.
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
        let between = (asked + here()) / 2;
        // A slow answer says little about the servers' time, and they replace times that are too far off.
        let is_telling = self.ahead.is_none() || between - asked < SECOND / 2;
        for (fop, outcome) in steps.iter().zip(outcomes).filter_map(|(step, outcome)| Some((step.fop()?, outcome))) {
            if let Some(told) = told(fop, outcome) {
                let ahead = self.ahead;
                self.set(told, between);
                self.ahead = if is_telling { self.ahead } else { ahead };
            }
            match (fop, outcome) {
                (Fop::Unlink { parent, .. } | Fop::RmDir { parent, .. } | Fop::Rename { parent, .. }, Ok(_)) => {
                    self.touched = Some((*parent, between));
                }
                (Fop::SetAttr { .. }, _) => self.touched = None,
                (Fop::GetAttr { gfid }, _) => {
                    if let (Some((_, then)), Ok((Reply::Attr(attr), _))) = (self.touched.take_if(|(dir, _)| dir == gfid), outcome)
                        && between - then < SOON
                    {
                        self.set(attr.mtime, then);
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

    fn set(&mut self, told: TimeSpec, here: i128) {
        let told = i128::from(told.sec) * SECOND + i128::from(told.nsec);
        self.ahead = Some(told - here);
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

fn time_spec(nanoseconds: i128) -> Option<TimeSpec> {
    Some(TimeSpec { sec: i64::try_from(nanoseconds.div_euclid(SECOND)).ok()?, nsec: u32::try_from(nanoseconds.rem_euclid(SECOND)).ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::fop::{Attr, FileKind};
    use bytes::Bytes;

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
