//! Setups that are less safe than they look are reported or refused.

use crate::lab::{HEAL, Lab};
use crate::support::{run, text, wait_for};

#[test]
fn commands_and_status_say_when_copies_share_a_server() {
    let lab = Lab::with_volume();
    let [h1, h2, _] = &lab.hosts[..] else { panic!("three hosts") };
    let warns = |words: &[&str]| text(&h1.output(words).stdout).contains("on the same server");
    let [moved, a, b, c, d] = ["moved", "a", "b", "c", "d"].map(|name| h1.brick_name(name));
    assert!(!warns(&["status"]));
    assert!(warns(&["volume", "replace-brick", "rep", &h2.brick_name("brick"), &moved, "commit", "force"]));
    assert!(warns(&["status"]));
    assert!(warns(&["volume", "reset-brick", "rep", &moved, "commit", "force"]));
    assert!(!warns(&["volume", "replace-brick", "rep", &moved, &h2.brick_name("back"), "commit", "force"]));
    assert!(!warns(&["status"]));
    assert!(warns(&["volume", "add-brick", "rep", "replica", "3", &h2.brick_name("third"), "force"]));
    assert!(warns(&["volume", "create", "new", "replica", "2", &a, &b, "force"]));
    std::fs::create_dir_all(h1.path(h1.brick("c/existing"))).expect("make a tree");
    assert!(warns(&["volume", "create", "adopted", "replica", "2", &c, &d, "force", "adopt"]));
}

#[test]
fn only_an_administrator_changes_the_members_of_a_store_with_users() {
    let mut lab = Lab::of(2);
    lab.hosts.iter_mut().for_each(|host| host.start());
    let [h1, h2] = &mut lab.hosts[..] else { panic!("two hosts") };
    run(&mut h1.command(["sh", "-c", "etcdctl user add root:password && etcdctl auth enable"]));
    wait_for("the warning", HEAL, || h1.server().log().contains("the store authenticates its clients").then_some(()));
    for line in ["peer probe h2", "peer detach h2", "peer replace h2 h2", "cluster secure"] {
        let words: Vec<&str> = ["--server", "h1"].into_iter().chain(line.split(' ')).collect();
        assert!(text(&h2.output(&words).stderr).contains("as root on the server"), "{line}");
    }
    assert!(text(&h2.output(&["peer", "probe", "h1"]).stderr).contains("or users"), "joining would erase them");
    h1.ok(&["peer", "probe", "h2"]);
}
