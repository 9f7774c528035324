//! What mounts of the target see while rounds go on.

use super::{geo, sh, two_sites};
use crate::lab::HEAL;
use crate::support::wait_for;
use std::fs;
use std::io::Read;

#[test]
fn a_mount_shows_each_round_at_once_and_an_open_file_keeps_its_own() {
    let lab = two_sites();
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    let (source, target) = (h1.path(h1.dir.join("mnt")), h2.mount("h2", "copy", "mnt"));
    let (first, mut open) = (fs::read(source.join("a/big")).expect("read"), fs::File::open(target.join("a/big")).expect("open"));
    let rounds = || h2.ok(&["volume", "snapshot", "list", "copy"]).matches("geo-").count();
    for round in 0..4 {
        sh(h1, "mnt", &format!("echo {round} | tee round | dd of=a/big bs=1M seek={round} conv=notrunc"));
        std::thread::scope(|scope| {
            let sync = scope.spawn(|| geo(h1, "rep sync"));
            // The mount and its kernel have just cached the old state when the round ends.
            wait_for("the round", HEAL, || {
                drop(fs::read(target.join("round")));
                sync.is_finished().then_some(())
            });
        });
        assert_eq!(fs::read_to_string(target.join("round")).expect("read"), format!("{round}\n"));
    }
    let mut read = Vec::new();
    open.read_to_end(&mut read).expect("the reader finishes");
    assert!(read == first, "the open file has changed");
    drop(open);
    wait_for("its round is deleted", HEAL, || (rounds() == 2).then_some(()));
}
