//! The kernel's caches follow the changes of another mount. The scenarios are in `kernel_cache.py` and `shared_files.py`.

use crate::cluster::Cluster;
use crate::support::{command, run};

fn check(scenarios: &[&str]) {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0, 1]);
    let [ours, theirs] = ["a", "b"].map(|on| cluster.mount("v", on, "rw"));
    run(command(["python3", "-c", include_str!("kernel_cache.py")]).args([&ours.dir, &theirs.dir]).args(scenarios));
}

#[test]
fn open_files_and_working_directories_follow_another_mount() {
    check(&["open_files", "working_directory"]);
}

#[test]
fn cached_names_attributes_and_acls_are_never_stale() {
    check(&["names_and_attributes", "acls", "acls_under_new_names", "racing_appends"]);
}

#[test]
fn mounts_that_share_a_file_lose_no_update() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0, 1]);
    let [ring, device] = [("a", "rw"), ("b", "noio_uring")].map(|(on, options)| cluster.mount("v", on, options));
    // The second offset lies in the chunks of a striped file.
    for offset in [0, 12 << 20] {
        let mut python = command(["python3", "-c", include_str!("shared_files.py")]);
        python.args([&ring.dir, &device.dir]).args(["0.5", &offset.to_string()]);
        run(python.args(["counters", "records", "appends", "truncations", "mappings"]));
    }
    assert!(ring.process.log().contains("written through a shared mapping"), "{}", ring.process.log());
}
