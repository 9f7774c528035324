//! fsx (the crate, installed by `cargo xtask setup`): random reads, writes, truncates, mmaps against a model.

use crate::support::dev::Dev;
use crate::support::{fsx, short_or_soak};

#[test]
fn fsx_finds_no_mismatch() {
    let dev = Dev::start();
    let artifacts = tempfile::tempdir().expect("temporary directory");
    fsx(&dev.mnt().join("fsx"), artifacts.path(), short_or_soak(6, 45));
    dev.assert_bricks_equal();
}
