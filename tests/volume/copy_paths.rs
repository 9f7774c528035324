//! All ways to copy a tree give the same result. `copy_paths.sh` has the steps.

use crate::lab::Lab;
use crate::support::run;

#[test]
fn each_kind_of_object_arrives_unchanged_on_every_path() {
    let mut lab = Lab::of(1);
    lab.hosts[0].start();
    let host = &lab.hosts[0];
    let mut script = host.command(["bash", "-c", include_str!("copy_paths.sh"), "bash", &host.program, &host.name]);
    run(script.args(["disk", "mnt", "mnt2"].map(|name| host.dir.join(name))));
}
