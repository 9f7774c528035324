//! fsx (the crate, installed by `cargo xtask setup`) on a file that begins its life in a read-only branch.

use crate::stack::{Stack, System, fingerprint};
use crate::support::{fsx, short_or_soak};
use std::fs;

#[test]
#[ignore = "needs FUSE over io_uring"]
fn fsx_finds_no_mismatch() {
    for transport in [",noio_uring", ",io_uring"] {
        let stack = Stack::new(System::Ours);
        fs::write(stack.lower().join("fsx"), vec![0; 200_000]).expect("write below");
        let before = fingerprint(&stack.lower());
        stack.mount_with(transport);
        fsx(&stack.mnt().join("fsx"), &stack.path("work"), short_or_soak(2, 8));
        assert!(stack.upper().join("fsx").exists(), "never copied up");
        assert_eq!(fingerprint(&stack.lower()), before, "the read-only branch changed");
    }
}
