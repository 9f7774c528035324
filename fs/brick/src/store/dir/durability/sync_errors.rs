//! Holds back the result of a sync while another one of the same file may have taken its error.
//!
//! The kernel reports a failed write to one call on a descriptor, and all requests for a file share one. Completions arrive in any
//! order. So a success counts only when the syncs that overlapped it have ended too.

use brickraft_vocabulary::fop::Gfid;
use std::collections::BTreeSet;

/// See the module's text. Syncs have rising numbers, and `T` is a result.
#[derive(Debug)]
pub(super) struct Overlaps<T> {
    running: BTreeSet<(Gfid, u64)>,
    last: u64,
    /// Each with the last sync that began before its end. The caller's operations under way bound it.
    held: Vec<(Gfid, u64, T)>,
}

impl<T> Default for Overlaps<T> {
    fn default() -> Self {
        Self { running: BTreeSet::new(), last: 0, held: Vec::new() }
    }
}

impl<T> Overlaps<T> {
    /// Returns the sync's number.
    pub(super) fn begin(&mut self, file: Gfid) -> u64 {
        self.last += 1;
        self.running.insert((file, self.last));
        self.last
    }

    /// Returns the results that no running sync can refute any more.
    pub(super) fn end(&mut self, file: Gfid, number: u64, result: Option<T>) -> impl Iterator<Item = T> {
        self.running.remove(&(file, number));
        self.held.extend(result.map(|result| (file, self.last, result)));
        let is_final = |&mut (file, last, _): &mut (Gfid, u64, T)| self.running.range((file, 0)..=(file, last)).next().is_none();
        self.held.extract_if(.., is_final).map(|(.., result)| result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_waits_only_for_the_syncs_of_its_file_that_overlapped_it() {
        let (mut syncs, file, other) = (Overlaps::default(), Gfid([1; 16]), Gfid([2; 16]));
        let end = |syncs: &mut Overlaps<u64>, file, number| syncs.end(file, number, Some(number)).collect::<Vec<_>>();
        let [first, second, unrelated] = [file, file, other].map(|file| syncs.begin(file));
        assert!(end(&mut syncs, file, first).is_empty());
        assert_eq!(end(&mut syncs, other, unrelated), [unrelated]);
        let third = syncs.begin(file);
        assert_eq!(end(&mut syncs, file, second), [first]);
        assert_eq!(end(&mut syncs, file, third), [second, third]);
    }
}
