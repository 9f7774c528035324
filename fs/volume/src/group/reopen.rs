//! Tells a new primary which files are open. It counts the opens, and keeps a deleted file until each was closed. So an introduction that
//! is interrupted must not start over: it skips the opens that were answered, and repeats the others under the same numbers.

use crate::group::Again;
use crate::group::Client;
use crate::group::compound::steps_per_request;
use crate::shared::view::Route;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::listing::Order;
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::time::Instant;

/// What an unfinished introduction has sent.
#[derive(Debug, Default)]
pub(super) struct Progress {
    primary: Order,
    /// How many opens of each file were answered.
    answered: BTreeMap<Gfid, usize>,
    /// The request without an answer: its first number, and its files.
    unanswered: Option<(u64, Vec<Gfid>)>,
}

impl Progress {
    fn note_answered(&mut self, files: &[Gfid]) {
        files.iter().for_each(|gfid| *self.answered.entry(*gfid).or_default() += 1);
        self.unanswered = None;
    }

    /// Those of `files` that are still to be sent.
    fn remaining(&self, mut files: Vec<Gfid>) -> Vec<Gfid> {
        let mut answered = self.answered.clone();
        files.retain(|gfid| answered.get_mut(gfid).filter(|count| **count > 0).map(|count| *count -= 1).is_none());
        files
    }
}

/// These grant no access: the rights were checked when the files were first opened.
fn opens(files: &[Gfid]) -> Vec<Fop> {
    files.iter().map(|&gfid| Fop::Open { gfid, flags: OFlags::PATH.bits() }).collect()
}

impl Client {
    /// Opens each file at the primary as often as it is open in this mount.
    pub(super) fn reopen_files(
        &self,
        caller: &Caller,
        (route, features): (&Route, u64),
        progress: &mut Progress,
        deadline: Instant,
    ) -> Result<(), Again> {
        if progress.primary != route.life() {
            *progress = Progress { primary: route.life(), ..Progress::default() };
        }
        if let Some((op, files)) = progress.unanswered.clone() {
            let _ticket = self.session.repeat(op);
            let refused = self.tell_numbered(caller, route, (op, true), &opens(&files), deadline)?;
            // The refusal may only mean that the numbers were forgotten, so that file is tried again below.
            progress.note_answered(&files[..refused.map_or(files.len(), |(index, _)| index.min(files.len()))]);
        }
        let remaining = progress.remaining(self.session.opens_unknown_to(route.life()));
        let mut rest = &remaining[..];
        while !rest.is_empty() {
            let files = &rest[..rest.len().min(steps_per_request(features))];
            let ticket = self.session.begin(files.len());
            progress.unanswered = Some((ticket.op(), files.to_vec()));
            let refused = self.tell_numbered(caller, route, (ticket.op(), false), &opens(files), deadline)?;
            let warn =
                |&(index, e): &(usize, Errno)| tracing::warn!(gfid = %files[index], %e, "cannot reopen an open file on the new primary");
            let count = refused.inspect(warn).map_or(files.len(), |(index, _)| index + 1);
            progress.note_answered(&files[..count]);
            rest = &rest[count..];
        }
        Ok(())
    }
}
