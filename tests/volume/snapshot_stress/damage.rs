//! What only the primary's disk has lost is never saved into a snapshot.

use super::{MIB, assert_content, content, create, start_volume, wait_in_sync, write_durably};
use crate::lab::Lab;
use crate::support::{command, run};
use std::fs::File;

/// Runs `script` on each group's primary, between two changes of a file that a snapshot has.
fn survives(groups: usize, len: usize, script: &str, change: impl FnOnce(&File) -> std::io::Result<()>) {
    let (mut lab, data) = (Lab::of(2), content(0, len));
    start_volume(&mut lab, groups, 2);
    let host = &lab.hosts[0];
    host.ok(&["volume", "set", "rep", "features.bitrot", "off"]);
    let mnt = host.mount("h1", "rep", "mnt");
    write_durably(&mnt.join("file"), 0, &data).expect("write");
    create(host, "before", "rep");
    (0..len).step_by(MIB).for_each(|offset| write_durably(&mnt.join("file"), offset, b"changed").expect("write"));
    let file = File::options().write(true).open(mnt.join("file")).expect("open");
    wait_in_sync(host);
    let status = host.json(&["volume", "status", "rep"]);
    let primaries = (0..2 * groups).filter(|n| status[0]["bricks"][n]["state"] == "primary");
    let bricks = primaries.map(|n| lab.hosts[n % 2].path(lab.hosts[n % 2].brick(&format!("g{}", n / 2))));
    assert_ne!(run(command(["sh", "-ec", script, "sh"]).args(bricks)), "", "nothing was damaged");
    change(&file).and_then(|()| file.sync_all()).expect("change");
    assert_content(&mnt.join(".snaps/before/file"), &data);
}

#[test]
fn a_short_chunk_is_not_padded_with_zeros() {
    let script = r#"find "$@" -path '*/far/*' -type f -perm 666 -size +1000k -print -exec truncate -s -500k {} +"#;
    survives(2, 8 * MIB, script, |_| Ok(()));
}

#[test]
fn a_lost_map_does_not_replace_saved_blocks() {
    survives(1, MIB, r#"find "$@" -name '*.map' -print -delete"#, |mut file| std::io::Write::write_all(&mut file, &content(1, MIB)));
}

#[test]
fn a_truncation_saves_data_that_the_primary_has_as_a_hole() {
    survives(1, MIB, r#"find "$1/file" -print -exec fallocate -p -o 256k -l 256k {} +"#, |file| file.set_len(0));
}
