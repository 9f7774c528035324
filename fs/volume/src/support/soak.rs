//! How much of their work the randomized tests do: all of it with `BRICKRAFT_SOAK=1`.

/// The step from one crash point to the next.
pub(crate) fn stride() -> usize {
    if std::env::var_os("BRICKRAFT_SOAK").is_some() { 1 } else { 7 }
}

/// This run's share of a number of seeds, or of a total over all seeds.
pub(crate) fn scaled(full: u64) -> u64 {
    full.div_ceil(stride() as u64)
}
