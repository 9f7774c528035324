//! A seeded tester with ext4 as the model. Several users make random system calls through one to three mounts, and each result must equal
//! that of the same call on ext4. Meanwhile a server fails or the volume grows, and mounts are handed over and mounted again.
//! Most rounds also take and delete snapshots, which must keep showing the model as it was.
//!
//! A run has rounds with consecutive seeds, each on a new cluster. A seed fixes the layout, the calls and the faults, but not their timing.
//! The calls come one at a time; `tests/integrations/concurrent` has the races.
//!
//! sendfile and mappings must show another mount's changes at once after an open or a lock, and otherwise after a while.
//! Paths start at the root or at an open directory, which another mount may have moved. `kernel_cache.py` tests `..`.
//!
//! Left out, because they are not supported yet:
//!
//! - Rights that a user gains through another mount, when used through an older descriptor. The kernel refuses the call by itself until it
//!   has refreshed the attributes, so the tester calls fstat first. It does not do so for rights that were lost.
//! - Reading an ACL through such a descriptor without an fstat. The kernel answers from its cache.
//! - A rename between directories as the first use of a directory that another mount has moved. The kernel cannot move its own entry
//!   during a rename, and returns ESTALE. The tester then looks up both paths and tries once more.
//! - Calls on the descriptor of a removed directory, which the bricks do not keep.
//!
//! Not compared, because file systems may differ: atime, ctime, block counts, the size and link count of a directory, and the exact value of an
//! mtime that the clock has set. Mapped pages are synced before another mount is used.

mod calls;
mod generate;
mod listing;
mod mapping;
mod round;
mod snapshot;
mod system;

use round::Round;
use std::time::{Duration, Instant};

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")))
}

#[test]
fn random_calls_give_the_same_results_as_on_ext4() {
    let mut seed = setting("BRICKRAFT_TESTER_SEED").unwrap_or(1);
    let program = std::env::var("BRICKRAFT_TESTER_BINARY").unwrap_or_else(|_| crate::support::BRICKRAFT.to_owned());
    let (began, duration) = (Instant::now(), Duration::from_secs(setting("BRICKRAFT_TESTER_SECONDS").unwrap_or(60)));
    // The first round always runs to its end, so that a seed replays on a slower machine too.
    Round::new(seed, &program).run(|| false);
    while began.elapsed() < duration {
        seed = seed.wrapping_add(1);
        Round::new(seed, &program).run(|| began.elapsed() >= duration);
    }
}
