//! Chooses among the copies of a block, of an object, or of a directory's names. Times decide nothing.
//!
//! Damaged copies never win. Of the rest, the first row that applies decides:
//!
//! | copies | winner |
//! |---|---|
//! | current ones, of which some are not in doubt | the verified ones, then the highest version, then the majority, then a present one, then a confirmed one |
//! | only current ones that a crash left in doubt | the source |
//! | only stale ones | one that has what a current copy has recorded |
//!
//! If several values remain, or none, nothing may be overwritten. In a heal only the source is current.

use super::seals::Saved;

/// What a copy's own seal or checksum says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Integrity {
    /// It does not match, or cannot be read.
    Damaged,
    /// It does not match, which a crash explains.
    Doubtful,
    Unverified,
    Verified,
}

/// How new a copy should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// Current, and the primary's.
    Source,
    Current,
    /// It may have missed changes.
    Stale,
}

/// One copy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate<V> {
    /// `None`: it is absent.
    pub value: Option<V>,
    /// The value according to its seal or checksum.
    pub recorded: Option<V>,
    pub integrity: Integrity,
    pub standing: Standing,
    /// 0: unknown.
    pub version: u64,
    /// See [`Seal::is_unconfirmed`](crate::store::seals::Seal::is_unconfirmed).
    pub is_unconfirmed: bool,
}

impl<V> Candidate<V> {
    pub const fn new(value: Option<V>, integrity: Integrity, standing: Standing) -> Self {
        Self { value, recorded: None, integrity, standing, version: 0, is_unconfirmed: false }
    }
}

/// Which copy is right. Only [`judge`] makes one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Verdict(usize);

impl Verdict {
    /// The index of the first copy that is right.
    pub const fn winner(self) -> usize {
        self.0
    }
}

/// Permission to overwrite or delete a copy. Each function of a repair that does so needs one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Permit(());

impl From<Verdict> for Permit {
    fn from(_: Verdict) -> Self {
        Self(())
    }
}

impl From<Saved> for Permit {
    fn from(_: Saved) -> Self {
        Self(())
    }
}

impl Permit {
    pub fn if_absent<V>(copy: Option<V>) -> Option<Self> {
        copy.is_none().then_some(Self(()))
    }

    /// For a copy that has what it is about to get.
    pub fn if_equal<V: PartialEq>(copy: V, source: V) -> Option<Self> {
        (copy == source).then_some(Self(()))
    }
}

fn keep_best<K: Ord>(left: &mut Vec<usize>, key: impl Fn(usize) -> K) {
    let best = left.iter().map(|&index| key(index)).max();
    left.retain(|&index| Some(key(index)) == best);
}

/// See the module's text.
pub(crate) fn judge<V: PartialEq>(copies: &[Candidate<V>]) -> Option<Verdict> {
    let is_current = |copy: &Candidate<V>| copy.standing != Standing::Stale;
    let undamaged = (0..copies.len()).filter(|&index| copies[index].integrity != Integrity::Damaged);
    let (mut left, stale): (Vec<_>, Vec<_>) = undamaged.partition(|&index| is_current(&copies[index]));
    if left.is_empty() {
        let is_recorded = |value: &Option<V>| value.is_some() && copies.iter().any(|copy| is_current(copy) && copy.recorded == *value);
        left.extend(stale.into_iter().filter(|&index| is_recorded(&copies[index].value)));
    } else {
        keep_best(&mut left, |index| copies[index].integrity);
        keep_best(&mut left, |index| (copies[index].integrity, copies[index].standing) == (Integrity::Doubtful, Standing::Source));
        let has_versions = left.iter().all(|&index| copies[index].version != 0);
        keep_best(&mut left, |index| has_versions.then_some(copies[index].version));
        let voters = left.clone();
        keep_best(&mut left, |index| voters.iter().filter(|&&voter| copies[voter].value == copies[index].value).count());
        keep_best(&mut left, |index| copies[index].value.is_some());
        keep_best(&mut left, |index| has_versions && !copies[index].is_unconfirmed);
    }
    let first = *left.first()?;
    left.iter().all(|&index| copies[index].value == copies[first].value).then_some(Verdict(first))
}

#[cfg(test)]
mod tests {
    use super::Integrity::{Damaged, Doubtful, Unverified, Verified};
    use super::Standing::{Current, Source, Stale};
    use super::*;

    fn all_candidates() -> Vec<Candidate<u8>> {
        let candidate = |n: usize| Candidate {
            value: [None, Some(1), Some(2)][n % 3],
            standing: [Source, Current, Stale][n / 3 % 3],
            version: [0, 1, 2, 2][n / 9 % 4],
            is_unconfirmed: n / 9 % 4 == 3,
            integrity: [Damaged, Damaged, Doubtful, Unverified, Verified][n / 36],
            recorded: (n < 36).then_some(1),
        };
        (0..180).map(candidate).collect()
    }

    fn chosen(copies: &[Candidate<u8>]) -> Option<Option<u8>> {
        judge(copies).map(|verdict| copies[verdict.winner()].value)
    }

    fn check(copies: &mut [Candidate<u8>]) {
        let rivals: Vec<_> = copies.iter().filter(|copy| copy.standing != Stale && copy.integrity != Damaged).collect();
        match judge(copies).map(|verdict| copies[verdict.winner()]) {
            Some(winner) if winner.standing == Stale => {
                assert!(winner.integrity != Damaged && rivals.is_empty() && winner.value == Some(1), "{copies:?}");
            }
            Some(winner) => assert_eq!(Some(winner.integrity), rivals.iter().map(|copy| copy.integrity).max(), "{copies:?}"),
            None => assert!(rivals.is_empty() || rivals.iter().any(|copy| copy.value != rivals[0].value), "{copies:?}"),
        }
        let expected = chosen(copies);
        for _ in 0..2 {
            copies.reverse();
            for _ in 0..copies.len() {
                copies.rotate_left(1);
                assert_eq!(chosen(copies), expected, "{copies:?}");
            }
        }
    }

    #[test]
    fn damaged_copies_never_win_and_the_order_is_irrelevant() {
        let all = all_candidates();
        for (i, &a) in all.iter().enumerate() {
            check(&mut [a]);
            for (j, &b) in all[..=i].iter().enumerate() {
                check(&mut [a, b]);
                all[..=j].iter().for_each(|&c| check(&mut [a, b, c]));
            }
        }
    }

    #[test]
    fn each_row_of_the_table_goes_before_the_next() {
        let copy = |value, integrity, version| Candidate { version, ..Candidate::new(value, integrity, Current) };
        let (right, wrong) = (Some(1), Some(2));
        let won_by_the_last: [&[_]; 7] = [
            &[copy(wrong, Unverified, 2), copy(right, Verified, 1)],
            &[copy(wrong, Verified, 1), copy(wrong, Verified, 1), copy(right, Verified, 2)],
            &[copy(wrong, Verified, 2), copy(None, Verified, 0), copy(None, Verified, 1)],
            &[copy(None, Unverified, 0), copy(right, Unverified, 0)],
            &[Candidate { is_unconfirmed: true, ..copy(wrong, Verified, 1) }, copy(right, Verified, 1)],
            &[copy(wrong, Doubtful, 0), Candidate::new(right, Doubtful, Source)],
            &[Candidate { recorded: right, ..copy(wrong, Damaged, 0) }, Candidate::new(right, Unverified, Stale)],
        ];
        won_by_the_last.iter().for_each(|copies| assert_eq!(chosen(copies), copies.last().map(|copy| copy.value), "{copies:?}"));
        assert_eq!(chosen(&[Candidate::new(wrong, Verified, Source), copy(right, Verified, 1)]), None);
    }
}
