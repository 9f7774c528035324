//! `config bandwidth-limit`.

use super::{failure, geo, sh, tree, two_sites, words};
use std::time::{Duration, Instant};

#[test]
fn a_round_keeps_to_the_bandwidth_limit() {
    let lab = two_sites();
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    let shown = || h1.ok(&words("volume geo-replication rep config bandwidth-limit"));
    assert!(failure(h1, "rep config bandwidth-limit 1KB").contains("at least"));
    geo(h1, "rep config bandwidth-limit 256KB");
    assert_eq!(shown(), "bandwidth-limit:262144\n");
    sh(h1, "mnt", "head -c 2M /dev/urandom > new");
    let (written, began) = (tree(h1, "rep"), Instant::now());
    geo(h1, "rep sync");
    // Nothing has to wait for the last read, of up to 1 MiB.
    assert!(began.elapsed() >= Duration::from_secs(4), "{:?}", began.elapsed());
    assert_eq!(tree(h2, "copy"), written);
    geo(h1, "rep config bandwidth-limit off");
    assert_eq!(shown(), "bandwidth-limit:off\n");
}
