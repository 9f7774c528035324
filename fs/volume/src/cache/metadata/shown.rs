//! Keeps attributes stable that an application saw before the bricks had made a deferred change.
//!
//! A mount can predict all attributes but two, which the brick's file system chooses: the ctime, and the size of a directory. Programs such as
//! tar take a difference between two stat calls for a change of the file. So the predicted values replace the real ones until the next change.

use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::fop::{Attr, FileKind, Gfid, TimeSpec};

/// Predictions that are kept. The older half goes when there are more.
const OBJECTS_MAX: usize = 200_000;
/// A real ctime that is more seconds after the predicted one belongs to a later change.
const DELAY_SECONDS_MAX: i64 = 60;

/// By object: the predicted attributes, and the brick's ctime for that state once it is known.
#[derive(Debug, Default)]
pub(super) struct Shown(HashMap<Gfid, (Attr, Option<TimeSpec>)>);

impl Shown {
    pub(super) fn predict(&mut self, attr: &Attr) {
        if self.0.len() >= OBJECTS_MAX {
            let mut times: Vec<TimeSpec> = self.0.values().map(|(attr, _)| attr.ctime).collect();
            let median = *times.select_nth_unstable(OBJECTS_MAX / 2).1;
            self.0.retain(|_, (attr, _)| attr.ctime > median);
        }
        self.0.insert(attr.gfid, (attr.clone(), None));
    }

    /// Another change begins, whose ctime must not be taken for that of the predicted one.
    pub(super) fn changes(&mut self, gfid: Gfid) {
        if self.0.get(&gfid).is_some_and(|(_, real)| real.is_none()) {
            self.0.remove(&gfid);
        }
    }

    /// Takes note of attributes that come from a brick.
    pub(super) fn confirm(&mut self, attr: &Attr) {
        let state = |a: &Attr| (a.mtime, a.mode, a.uid, a.gid, a.nlink, (a.kind != FileKind::Dir).then_some(a.size));
        if let Some((predicted, real @ None)) = self.0.get_mut(&attr.gfid)
            && state(predicted) == state(attr)
            && attr.ctime.sec.saturating_sub(predicted.ctime.sec) <= DELAY_SECONDS_MAX
        {
            *real = Some(attr.ctime);
        }
    }

    /// Turns a brick's attributes into those that applications see.
    pub(super) fn apply(&self, attr: &mut Attr) {
        if let Some((predicted, _)) = self.0.get(&attr.gfid).filter(|(p, real)| *real == Some(attr.ctime) && p.mtime == attr.mtime) {
            attr.ctime = predicted.ctime;
            if attr.kind == FileKind::Dir {
                attr.size = predicted.size;
            }
        }
    }
}
