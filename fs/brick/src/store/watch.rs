//! Tracks whether a file's content changed while it was being summed. Size and mtime cannot tell: users set the mtime.

use crate::heal::Reader;
use brickraft_vocabulary::fop::Gfid;
use std::collections::VecDeque;

/// Most files that are watched for comparisons with another brick; more than a scrub and a heal read at once.
const COMPARED_MAX: usize = 256;

/// The files that have not changed since a [`Reader`] began to read them. A file that is not here counts as changed.
#[derive(Clone, Default)]
pub(super) struct Watched {
    patrol: Option<Gfid>,
    compared: VecDeque<Gfid>,
}

impl Watched {
    pub(super) fn begin(&mut self, gfid: Gfid, reader: Reader) {
        match reader {
            Reader::Patrol => self.patrol = Some(gfid),
            Reader::Comparison => {
                self.compared.retain(|other| *other != gfid);
                if self.compared.len() == COMPARED_MAX {
                    self.compared.pop_front();
                }
                self.compared.push_back(gfid);
            }
        }
    }

    pub(super) fn changed(&mut self, gfid: Gfid) {
        self.patrol.take_if(|watched| *watched == gfid);
        self.compared.retain(|other| *other != gfid);
    }

    pub(super) fn is_unchanged(&self, gfid: Gfid, reader: Reader) -> bool {
        match reader {
            Reader::Patrol => self.patrol == Some(gfid),
            Reader::Comparison => self.compared.contains(&gfid),
        }
    }
}
