//! `volume create ... adopt`.

use crate::lab::{HEAL, Lab};
use crate::support::{command, run, text, wait_for};
use brickraft_management::migrate::agent_call::{AgentCall, Route};
use brickraft_management::protocol::{ANSWER_TIMEOUT, Ask, PeerStatus, ask};
use brickraft_management::speaker::Speaker;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const FILL: &str = r"
    mkdir -p d{1..20}/sub; for file in d{1..20}/f{1..20}; do echo $file > $file; done
    head -c 20M /dev/urandom > large; truncate -s 50M sparse; echo x > $'odd\xff\n'; ln d1/f1 d2/link; ln -s d1 symlink; mkfifo fifo
    chown 12:34 . d3; chmod 2750 . d3; setfacl -m u:56:rx,d:g:78:rwx . d4; setfattr -n user.a -v 1 . d5/f1; touch -d @1000 . d6
";

const DESCRIBE: &str = r"
    find . -printf '%p %M %U %G %T@ %l\n' -type f -printf '%p %n\n' -exec cksum {} + | sort
    find . -print0 | sort -z | xargs -0 getfattr -hd -m '^(user|system)'
";

fn assert_equal(expected: &Path, found: &Path) {
    let [expected, found] = [expected, found].map(|root| run(command(["sh", "-ec", DESCRIBE]).current_dir(root)));
    assert_eq!(expected.lines().zip(found.lines()).find(|(a, b)| a != b), None);
    assert_eq!(expected.len(), found.len());
}

#[test]
fn an_adopted_tree_serves_before_its_second_copy_exists_and_outlives_the_first() {
    let mut lab = Lab::with_cluster();
    let (tree, expected) = (lab.brick_dir(1), lab.brick_dir(1).with_file_name("expected"));
    std::fs::create_dir(&tree).expect("make the directory");
    run(command(["bash", "-ec", FILL]).current_dir(&tree));
    run(command(["cp", "-a"]).arg(&tree).arg(&expected));
    let inodes = || ["d1", "large"].map(|name| tree.join(name).metadata().expect(name).ino());
    let (before, name) = (inodes(), tree.file_name().and_then(|name| name.to_str()).expect("a name"));
    let [empty, full] = [0, 1].map(|host| lab.hosts[host].brick_name(name));
    let create = ["volume", "create", "rep", "replica", "2", &empty, &full, "adopt"];
    assert!(lab.hosts[1].ok(&[&create[..], &["--dry-run"]].concat()).contains("405 files, 1 further hard links, 40 directories"));
    assert_equal(&expected, &tree);
    strangers_are_refused(&lab, &create);
    lab.hosts[1].ok(&create);
    assert_eq!(inodes(), before);

    lab.hosts[0].kill();
    wait_for("the start", HEAL, || lab.hosts[2].output(&["volume", "start", "rep", "force"]).status.success().then_some(()));
    let mount = lab.hosts[2].mount_with("h3", "rep", "mnt", "acl");
    assert_equal(&expected, &mount);
    for root in [&expected, &mount] {
        run(command(["bash", "-ec", "echo more >> d1/f1; rm d7/f1; mv d8/sub d7/moved; touch -d @2000 d1/f1 d7 d8; sync d1/f1"])
            .current_dir(root));
    }
    lab.hosts[0].start();
    lab.whole();
    lab.hosts[1].kill();
    assert_equal(&expected, &lab.hosts[2].mount_with("h3", "rep", "mnt2", "acl"));
}

/// The cluster is not secured.
fn strangers_are_refused(lab: &Lab, create: &[&str]) {
    const SERVER: &str = "10.77.0.2:24007";
    let remote = lab.hosts[2].output(&[&["--server", SERVER], create].concat());
    assert!(text(&remote.stderr).contains("as root on the server"), "{remote:?}");
    let forwarded = lab.hosts[2].output(create);
    assert!(text(&forwarded.stderr).contains("neither empty nor a brick"), "{forwarded:?}");
    let path = lab.hosts[1].brick("expected");
    lab.hosts[2].in_network(|| {
        let pool = ask::<Vec<PeerStatus>>(SERVER, &Ask::PoolList, ANSWER_TIMEOUT).expect("the pool");
        for route in pool.iter().map(|peer| Route::From(peer.node.id, [0; 16])).chain([Route::To("h2".into())]) {
            let forged = AgentCall { route, path: path.clone(), id: 1, request: "".into() }.send(&Speaker::Anybody, SERVER);
            assert!(forged.expect_err("no proof").to_string().contains("as root on the server"));
        }
    });
}
