//! A server goes while a mount is in the middle of something that no single request covers.

use crate::lab::Lab;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

/// Each brick lists a directory in an order of its own.
#[test]
fn a_listing_goes_on_at_another_brick() {
    let mut lab = Lab::with_volume();
    let names: Vec<String> = (0..2000).map(|n| format!("{n:0200}")).collect();
    let mnt = lab.hosts[2].mount("h1,h2", "rep", "mnt");
    names.iter().for_each(|name| drop(File::create(mnt.join(name)).expect("create")));
    lab.hosts[2].unmount("mnt");
    lab.whole();
    let mut listing = fs::read_dir(lab.hosts[2].mount("h1,h2", "rep", "mnt2")).expect("open the directory");
    let mut entries: Vec<_> = listing.by_ref().take(500).collect();
    let primary = lab.primary();
    lab.hosts[primary].kill();
    entries.extend(listing);
    let mut listed: Vec<String> = entries.into_iter().map(|entry| entry.expect("an entry").file_name().to_string_lossy().into()).collect();
    listed.sort();
    let missed = names.iter().filter(|name| listed.binary_search(name).is_err()).count();
    assert_eq!((listed.len(), missed), (names.len(), 0));
}

/// One mount writes under its lease just after a server was lost, more than one request takes. The other one looks at once.
fn is_not_overtaken(lose: impl FnOnce(&mut Lab, usize)) {
    const BEFORE: u64 = 100;
    const ALL: u64 = 1000;
    let mut lab = Lab::with_volume();
    let [writes, looks] = ["mnt", "mnt2"].map(|on| lab.hosts[2].mount("h3", "rep", on));
    fs::create_dir(looks.join("dir")).expect("mkdir");
    let (primary, file) = (lab.primary(), File::create(writes.join("dir/file")).expect("create"));
    let seen = File::open(looks.join("dir/file")).expect("open");
    // With gaps, so that they are not joined.
    let write = |n| file.write_all_at(b"x", 2 * n - 1).expect("write");
    for n in 1..BEFORE {
        std::thread::sleep(Duration::from_millis(10));
        fs::metadata(&looks).expect("stay in touch");
        write(n);
    }
    lose(&mut lab, primary);
    (BEFORE..=ALL).for_each(write);
    assert_eq!(seen.metadata().expect("stat").len(), 2 * ALL);
    drop((file, seen));
    ["mnt", "mnt2"].into_iter().for_each(|on| lab.hosts[2].unmount(on));
}

#[test]
fn what_was_put_off_comes_first_at_a_new_primary() {
    is_not_overtaken(|lab, primary| lab.hosts[primary].kill());
}

#[test]
fn what_was_put_off_comes_first_when_the_primary_is_cut_off() {
    is_not_overtaken(|lab, primary| lab.pull_cable(primary));
}

#[test]
fn what_was_put_off_comes_first_when_the_group_stands_still() {
    is_not_overtaken(|lab, primary| lab.pull_cable(1 - primary));
}
