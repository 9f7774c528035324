//! Kernels that lack features. The scenarios are in `kernels.py`.

use crate::support::BRICKRAFT;
use crate::{NAMESPACES, ROOT, python, scenario};
use std::path::Path;

#[test]
#[ignore = "needs soak, qemu-system-x86_64"]
fn volumes_unions_remounts_and_claims_work_on_linux_6_1() {
    let program = std::env::var_os("BRICKRAFT_TESTER_BINARY").unwrap_or_else(|| BRICKRAFT.into());
    let guest = format!("{ROOT}/tests/integrations/guest.py");
    // The time limit is outside the guest, whose kernel may hang.
    let mut wrapper = vec!["timeout", "--signal=KILL", "3600", "python3", &guest, "linux-image-amd64"];
    wrapper.extend(NAMESPACES.into_iter().skip_while(|word| *word != "unshare"));
    python(&wrapper, Path::new(&program), "kernels", &["debian_12"]);
}

#[test]
fn servers_and_mounts_work_where_io_uring_is_forbidden() {
    scenario("kernels", "without_io_uring");
}
