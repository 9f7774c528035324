//! Sends queries about snapshots to the groups that have their subjects.

use super::Router;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::Errno;
use brickraft_vocabulary::snapshot::query::{Answered, QUERIES_MAX, Query, ask};
use brickraft_vocabulary::translator::Translator;

impl<V: Translator> Router<V> {
    /// The answers in the order of `queries`, many in a request. It fails if a group does not answer.
    pub(crate) fn query_snapshots(&self, caller: &Caller, queries: &[Query]) -> Result<Vec<Answered>, Errno> {
        let mut by_group: Vec<_> = queries.iter().enumerate().collect();
        by_group.sort_by_cached_key(|(_, query)| self.home(query.subject()));
        let (mut answers, mut rest) = (vec![Err(Errno::EIO); queries.len()], &by_group[..]);
        while let [(_, first), others @ ..] = rest {
            let answered = self.at_home(caller, first.subject(), |home, group| {
                let others = others.iter().map(|(_, query)| *query).take_while(|query| self.home(query.subject()) == home);
                ask(group, caller, &[*first].into_iter().chain(others).take(QUERIES_MAX).collect::<Vec<_>>())
            })?;
            let done;
            (done, rest) = rest.split_at(answered.len());
            done.iter().zip(answered).for_each(|((index, _), answer)| answers[*index] = answer);
        }
        Ok(answers)
    }
}
