//! The last copy fails while a replacement is filled. `volume recover` then returns to the brick that was replaced.

use crate::lab::{HEAL, Lab};
use crate::replace::whole;
use crate::support::{command, output, repeated, wait_for};
use crate::writer::write_durably;
use std::fs;

const FILES: usize = 16;

fn content(number: usize) -> Vec<u8> {
    repeated(format!("file {number}\n").as_bytes(), 256 << 10)
}

#[test]
fn recover_prefers_the_replaced_brick_to_a_half_filled_one() {
    let mut lab = Lab::with_volume();
    let mnt = lab.hosts[2].mount("h3", "rep", "mnt");
    (0..FILES).for_each(|n| write_durably(&mnt.join(n.to_string()), &content(n)).expect("write"));
    lab.hosts[2].unmount("mnt");
    lab.hosts[1].kill();
    let [old, new] = [1, 2].map(|host| lab.hosts[host].brick_name("brick"));
    let filled = lab.brick_dir(2);
    let copied = || (0..FILES).filter(|n| fs::read(filled.join(n.to_string())).is_ok_and(|data| data == content(*n))).count();
    lab.limit_link(2, 2);
    let replace = || lab.hosts[0].output(&["volume", "replace-brick", "rep", &old, &new, "commit", "force"]).status.success();
    wait_for("the replacement begins", HEAL, || replace().then_some(()));
    // A heal gives files their names only at its end.
    let has_data = || output(command(["grep", "-rqs", "^file [0-9]"]).arg(&filled)).status.success();
    wait_for("a part of the heal", HEAL, || has_data().then_some(()));
    lab.hosts[0].kill();
    lab.limit_link(2, 1000);
    lab.hosts[1].start();
    assert!(copied() < FILES, "the heal has ended too early");

    let h3 = &lab.hosts[2];
    wait_for("the store has a majority", HEAL, || h3.output(&["volume", "list"]).status.success().then_some(()));
    let said = h3.ok(&["volume", "recover", "rep", "force"]);
    assert!(said.contains(&old), "{said}");
    whole(h3, &[&old, &new]);
    let mnt = h3.mount("h3", "rep", "mnt");
    (0..FILES).for_each(|n| assert!(fs::read(mnt.join(n.to_string())).expect("read") == content(n), "file {n} differs"));
    assert_eq!(copied(), FILES);
}
