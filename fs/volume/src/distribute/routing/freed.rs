//! Lets a change use space that was just freed. A primary judges by the other groups' last reports, and a server removes the chunks of a
//! deleted file a moment later. So a mount believes `EDQUOT` only after it has brought the figures up to date.

use super::Router;
use crate::distribute::backoff::{Backoff, RETRY_MAX};
use crate::support::parallel::in_parallel;
use crate::support::timeouts::OPTIONAL;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::project::{ProjectId, ProjectOp};
use brickraft_vocabulary::quota::REFRESH;
use brickraft_vocabulary::steps::Outcome;
use brickraft_vocabulary::translator::Translator;
use std::sync::Arc;

impl<V: Translator> Router<V> {
    /// Repeats a change that the quota of `payer` has refused, until no more space is about to be freed.
    pub(crate) fn retry_with_freed_space(self: &Arc<Self>, caller: &Caller, payer: Gfid, attempt: impl Fn() -> Outcome) -> Outcome {
        let (project, began, mut backoff) = (self.project_of(caller, payer)?, driver::now(), Backoff::default());
        let mut groups: Vec<usize> = self.numbered().map(|(number, _)| number).collect();
        groups.retain(|number| self.known().groups.contains(number));
        let count = groups.len();
        loop {
            // The first round finds out whether all is freed, the second tells the leader, and the third fetches its sums.
            let [is_freeing, ..] = [(); 3].map(|()| self.refresh_usage(caller, &mut groups, project));
            // A group that is down may hold up the removal for any time.
            let may_wait = groups.len() == count && driver::since(began) < RETRY_MAX && !caller.is_interrupted(true);
            match attempt() {
                Err(Errno::EDQUOT) if is_freeing && may_wait => backoff.sleep(),
                outcome => return outcome,
            }
        }
    }

    /// Has `groups` report to the leader, and drops those that do not answer. Returns whether one is still freeing space.
    fn refresh_usage(self: &Arc<Self>, caller: &Caller, groups: &mut Vec<usize>, project: ProjectId) -> bool {
        let (this, status) = (Arc::clone(self), ProjectOp::Status(project).on(Gfid::FAR));
        let answers = in_parallel(&caller.clone(), std::mem::take(groups), move |caller, &group| {
            (group, caller.within(OPTIONAL, || this.group(group)?.call_as(caller, &status, REFRESH)).err())
        });
        groups.extend(answers.iter().filter(|(_, error)| matches!(error, None | Some(Errno::EAGAIN))).map(|(group, _)| group));
        answers.iter().any(|(_, error)| *error == Some(Errno::EAGAIN))
    }
}
