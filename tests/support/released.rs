//! The programs of earlier releases.

use super::{command, run};
use std::path::Path;

/// Names the directory that holds each released program as `brickraft-COMMIT.zst`.
const RELEASED: &str = "BRICKRAFT_RELEASED";

/// Unpacks the program of the release `commit` into `dir`.
pub fn unpack(commit: &str, dir: &Path) -> String {
    let released = std::env::var_os(RELEASED).unwrap_or_else(|| panic!("set {RELEASED} to the directory of the released programs"));
    let packed = Path::new(&released).join(format!("brickraft-{commit}.zst"));
    let program = dir.join(format!("brickraft-{commit}")).to_str().expect("plain path").to_owned();
    run(command(["zstd", "--quiet", "--decompress", "-o", &program]).arg(packed));
    run(&mut command(["chmod", "+x", &program]));
    program
}
