//! Tells permanent errors from temporary ones, by their types.

use brickraft_vocabulary::fop::Errno;
use brickraft_vocabulary::snapshot::record::DAMAGED;
use brickraft_vocabulary::stripe::BAD_LAYOUT;
use brickraft_volume::apply::ApplyError;
use brickraft_volume::rebalance::Trouble;

/// The errors of damaged data, and of an object that no disk can hold.
const LASTING: [Errno; 4] = [Errno::EIO, BAD_LAYOUT, DAMAGED, Errno::E2BIG];

/// Marks an error whose cause stays until an operator or a repair removes it. Without this mark or another type that
/// [`is_permanent`] knows, an error is temporary.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub struct Permanent(pub anyhow::Error);

/// Whether another attempt alone cannot help.
pub fn is_permanent(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| match (cause.downcast_ref(), cause.downcast_ref(), cause.downcast_ref()) {
        (Some(errno), ..) | (_, Some(Trouble::Refused(errno)), _) | (.., Some(ApplyError::Failed(_, errno))) => LASTING.contains(errno),
        (_, Some(Trouble::Table(_)), _) => true,
        _ => cause.is::<Permanent>(),
    })
}

/// Whether a disk was full.
pub fn is_out_of_space(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        matches!((cause.downcast_ref(), cause.downcast_ref()), (Some(&Errno::ENOSPC), _) | (_, Some(ApplyError::Failed(_, Errno::ENOSPC))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::{Error, anyhow};

    #[test]
    fn the_type_decides_below_any_context() {
        let of = |errno| [Error::new(errno), Trouble::Refused(errno).into(), ApplyError::Failed("read".into(), errno).into()];
        for (errno, expected) in [(Errno::EIO, true), (Errno::ENOTCONN, false), (Errno::ENOSPC, false)] {
            assert_eq!(of(errno).map(|error| is_permanent(&error.context("label"))), [expected; 3], "{errno}");
        }
        assert!(!is_permanent(&anyhow!("{}", Errno::EIO)));
    }
}
