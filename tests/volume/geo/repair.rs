//! Comparing rounds send only what differs, whatever the target contains.

use super::{SMALL, bytes, failure, geo, sh, tree, two_sites, words};
use crate::access::credential;
use crate::bad_copies::{rot, wait_for_closed_regions};
use crate::lab::Host;
use crate::tree::files;
use std::fs;
use std::io::ErrorKind;

#[test]
fn a_target_is_repaired_and_a_used_volume_accepted_without_a_full_copy() {
    let lab = two_sites();
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    let written = tree(h1, "rep");
    h2.ok(&words("volume set copy features.expiry-time 1"));
    // No record of changes shows this.
    let bricks = ["copy0", "copy1"].map(|brick| h2.path(h2.brick(brick)));
    bricks.iter().for_each(|brick| wait_for_closed_regions(brick));
    let mut copies = bricks.iter().flat_map(|brick| files(brick).into_iter().map(move |file| brick.join(file)));
    let head = copies.find(|path| path.ends_with("big") && path.metadata().is_ok_and(|meta| meta.len() > SMALL));
    rot(&head.expect("the head of the striped file"), 40_000);
    geo(h1, "rep sync");
    fs::read(h2.mount("h2", "copy", "mnt2").join("a/big")).expect_err("it is damaged");
    h2.unmount("mnt2");
    assert!(bytes(&geo(h1, "rep repair"), "last_round_bytes") < SMALL);
    assert_eq!(tree(h2, "copy"), written);

    geo(h1, "rep delete force");
    geo(h2, "copy delete force");
    let target = h2.mount("h2", "copy", "mnt");
    sh(h2, "mnt", "echo own > own; rm s; mv a/b team/b; echo x | dd of=a/big bs=1M seek=5 conv=notrunc; sync -f .");
    sh(h1, "mnt", "echo 2 >> c/link; mkdir new; echo 3 > new/f");
    let (own, written) = (tree(h2, "copy"), tree(h1, "rep"));
    let create = format!("rep h2::copy create credential {}", credential(h2, "again", &["--receive", "copy"]));
    let said = failure(h1, &create);
    assert!(said.contains("accept"), "{said}");
    geo(h2, "copy accept");
    assert_eq!(fs::write(target.join("late"), "").map_err(|e| e.kind()), Err(ErrorKind::ReadOnlyFilesystem));
    geo(h1, &create);
    assert!(bytes(&geo(h1, "rep sync"), "total_bytes") < SMALL);
    assert_eq!(tree(h2, "copy"), written);
    let snapshots = h2.ok(&words("volume snapshot list"));
    let kept = snapshots.lines().rfind(|name| name.starts_with("before-repair-")).expect("a snapshot of the replaced files");
    assert_eq!(tree(h2, &format!("/snaps/{kept}/copy")), own);
    geo(h1, "rep verify");
}

/// Runs a script in each brick of a host's volume, behind the back of its server.
fn damage(host: &Host, volume: &str, script: &str) {
    host.ok(&words(&format!("volume stop {volume} force")));
    sh(host, ".", &format!("for brick in {}*; do (cd $brick; {script}); done", host.path(host.brick(volume)).display()));
    host.ok(&words(&format!("volume start {volume}")));
}

#[test]
fn a_file_that_one_side_has_lost_survives_a_switch_and_a_repair() {
    let lab = two_sites();
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    sh(h1, "mnt", "echo only > only; echo other > other; sync only other");
    h1.unmount("mnt");
    geo(h1, "rep sync");
    let lose = |name: &str| format!("test ! -e {name} || rm $(find . -samefile {name})");
    damage(h1, "rep", &lose("only"));
    geo(h1, "rep repair");
    assert_eq!(sh(h2, ".", &format!("cat {}/.snaps/before-repair-*/only", h2.mount("h2", "copy", "mnt").display())).trim(), "only");
    h2.unmount("mnt");

    // The last round must be later than the comparing one.
    std::thread::sleep(std::time::Duration::from_secs(1));
    damage(h2, "copy", &lose("other"));
    assert!(!h2.output(&words("volume scrub copy --wait")).status.success(), "the scrub has missed the loss");
    geo(h1, "rep demote");
    let said = failure(h2, "copy promote");
    assert!(said.contains("run `repair` at the source"), "{said}");
    geo(h1, "rep repair");
    geo(h2, "copy promote");
    assert_eq!(fs::read_to_string(h2.mount("h2", "copy", "mnt").join("other")).expect("it was repaired"), "other\n");
}

#[test]
fn a_file_that_has_lost_its_end_does_not_stop_the_rounds() {
    let lab = two_sites();
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    sh(h1, "mnt", "head -c 300k /dev/urandom > short; echo other > other; sync short other");
    h1.unmount("mnt");
    damage(h1, "rep", "test ! -e short || truncate -s 100000 short");
    let said = failure(h1, "rep sync");
    assert!(said.contains("/short"), "{said}");
    assert_eq!(fs::read_to_string(h2.mount("h2", "copy", "mnt").join("other")).expect("it has arrived"), "other\n");
}
