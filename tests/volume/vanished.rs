//! Hosts that vanish without closing their connections.

use crate::lab::{Host, Lab};
use crate::support::{run, wait_for};
use std::fs;
use std::time::Duration;

/// Far below the 15 minutes for which TCP retransmits.
const TIMEOUT: Duration = Duration::from_secs(150);

/// The host's established connections with `peer`.
fn connections(host: &Host, peer: &str) -> String {
    run(&mut host.command(["ss", "-Htn", "state", "established", "dst", peer]))
}

#[test]
fn a_server_returns_at_a_new_address_and_no_connection_to_the_old_one_stays() {
    let (mut lab, old, new) = (Lab::with_volume(), "10.77.0.2", "10.77.0.22");
    let mount = lab.hosts[2].mount("h2", "rep", "mnt");
    fs::write(mount.join("file"), "before").and_then(|()| fs::File::open(mount.join("file"))?.sync_all()).expect("write");
    let _etcd_client = lab.hosts[1].connect("10.77.0.1:2379");
    assert_ne!(connections(&lab.hosts[0], old), "");

    lab.pull_cable(1);
    lab.hosts[1].kill();
    run(&mut lab.hosts[1].command(["sh", "-c", &format!("ip address del {old}/24 dev eth0 && ip address add {new}/24 dev eth0")]));
    for names in lab.hosts.iter().map(|host| host.path("/etc/hosts")) {
        fs::write(&names, fs::read_to_string(&names).expect("read the names").replace(old, new)).expect("write the names");
    }
    lab.connect(1);
    lab.hosts[1].start();
    for host in [&lab.hosts[0], &lab.hosts[2]] {
        wait_for(&format!("{} drops its connections to {old}", host.name), TIMEOUT, || connections(host, old).is_empty().then_some(()));
    }
    lab.whole();

    // The election needs the link between two followers, which was idle, and the mount needs the new address.
    lab.pull_cable(0);
    fs::write(mount.join("file"), "after").and_then(|()| fs::File::open(mount.join("file"))?.sync_all()).expect("write");
    assert_eq!(fs::read_to_string(lab.brick_dir(1).join("file")).expect("read the brick"), "after");
}
