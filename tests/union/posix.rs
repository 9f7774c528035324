//! pjdfstest (the crate, installed by `cargo xtask setup`).
//!
//! BRICKRAFT_PJDFSTEST=all runs it on overlayfs, fuse-overlayfs and mergerfs too and prints their counts.

use crate::stack::{Stack, System};
use crate::support::posix::{Counts, pjdfstest};
use crate::support::{command, short_or_soak};

fn count(system: System, more: &str) -> Counts {
    let stack = Stack::new(system);
    let usual_limit = crate::notify::lock_queue_limit();
    stack.mount_with(more);
    drop(usual_limit);
    let counts = pjdfstest(|suite| command([suite]), &stack.mnt(), &stack.path("pjdfstest.toml"), &[]);
    if system == System::Ours {
        assert_eq!(crate::notify::invalidated(&stack.mnt()), (0, 0), "what the union itself changed was taken for news");
    }
    counts
}

#[test]
#[ignore = "needs FUSE over io_uring"]
fn pjdfstest_passes() {
    if std::env::var("BRICKRAFT_PJDFSTEST").is_ok_and(|v| v == "all") {
        for system in [System::Overlayfs, System::FuseOverlayfs, System::Mergerfs] {
            let Counts { passed, failed, skipped, names } = count(system, "");
            println!("{system:?}: {passed} passed, {failed} failed, {skipped} skipped: {names:?}");
        }
    }
    let variants = [",noio_uring", ",io_uring,passthrough", ",io_uring", ",noio_uring,passthrough"];
    for options in &variants[..short_or_soak(2, 4)] {
        let Counts { passed, failed, skipped, names } = count(System::Ours, options);
        println!("Ours{options}: {passed} passed, {failed} failed, {skipped} skipped: {names:?}");
        assert_eq!(failed, 0, "{options} {names:?}");
        assert!(passed > 300, "{options}: only {passed} ran");
    }
}
