//! A [`Piece`] of a copy is a pair of steps: a `Read` with a reserved fencing token, and a `Write` without payload.

use crate::copy::Piece;
use crate::fop::Fop;
use crate::steps::Step;
use crate::volume::Through;

/// Marks a `Read` whose data goes to the next step.
const PIPED: Through = Through { fence: u64::from_be_bytes(*b"\xffcopysrc"), hold: 0 };

impl Piece {
    /// Only for servers with [`COPIES`](crate::copy::COPIES). The read returns no data, and fails with `ENODATA` if it is short.
    /// The write returns a [`checksum`](crate::copy::checksum) as its data, except in a retry.
    /// Nothing is executed after a short write.
    #[must_use]
    pub const fn steps(self, through: Through) -> [Step; 2] {
        [
            Step::Do { fop: Fop::Read { gfid: self.from.0, offset: self.from.1, len: self.len }, through: PIPED, bytes: 0 },
            Step::Do { fop: Fop::Write { gfid: self.to.0, offset: self.to.1 }, through, bytes: 0 },
        ]
    }

    /// The inverse of [`Self::steps`].
    #[doc(hidden)]
    #[must_use]
    pub const fn from_steps(pair: &[Step]) -> Option<(Self, Through)> {
        match *pair {
            [
                Step::Do { fop: Fop::Read { gfid: source, offset: start, len }, through: PIPED, .. },
                Step::Do { fop: Fop::Write { gfid, offset }, through, bytes: 0 },
            ] => Some((Self { from: (source, start), to: (gfid, offset), len }, through)),
            _ => None,
        }
    }
}

/// Whether a step is the read of a [`Piece`].
#[must_use]
pub const fn is_source(step: &Step) -> bool {
    matches!(step, Step::Do { fop: Fop::Read { .. }, through: PIPED, .. })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fop::Gfid;

    #[test]
    fn only_a_marked_read_with_a_write_is_a_piece() {
        let (piece, through) = (Piece { from: (Gfid([1; 16]), 2), to: (Gfid([3; 16]), 4), len: 5 }, Through { fence: 6, hold: 7 });
        let [read, write] = piece.steps(through);
        assert_eq!(Piece::from_steps(&[read.clone(), write.clone()]), Some((piece, through)));
        let unmarked = Step::plain(read.fop().unwrap().clone());
        for wrong in [vec![read.clone()], vec![write.clone(), read], vec![unmarked, write]] {
            assert_eq!(Piece::from_steps(&wrong), None);
        }
    }
}
