//! The target takes over although its disk is full, or the source's users are still at work.

use super::{geo, sh, tree, two_sites, two_sites_in, until, words};
use crate::lab::{HEAL, Lab};
use crate::snapshot_stress::use_small_disk;
use crate::support::wait_for;
use std::fs;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicUsize, Ordering};

#[test]
fn a_target_that_a_round_has_filled_is_promoted() {
    let lab = Lab::of(2);
    use_small_disk(&lab.hosts[1], "mkfs.ext4 -b 4096 -m 0", "loop");
    let mut lab = two_sites_in(lab);
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    sh(h1, "mnt", "yes image | head -c 4M > image; for f in 0 z; do echo $f > $f; done");
    let sent = tree(h1, "rep");
    geo(h1, "rep sync");
    // The undo has to write the end of the image again, after the other files have taken all space.
    sh(h2, "disk", "fallocate -l $(($(df -m --output=avail . | tail -1) - 16))M neighbour");
    sh(h1, "mnt", "truncate -s 1M image; for f in 0 z; do yes | head -c 10M >> $f; done");
    geo(h1, "rep config interval 1s");
    until(h2, "the target is full", |status| status["error"].as_str().is_some_and(|error| error.contains("No space")));
    h1.unmount("mnt");
    lab.hosts[0].kill();

    let h2 = &lab.hosts[1];
    assert_eq!(geo(h2, "copy promote force")["role"], "source");
    assert_eq!(tree(h2, "copy"), sent);
    h2.ok(&words("volume check copy"));
}

#[test]
fn a_source_is_demoted_while_directories_move_between_its_groups() {
    const WORKERS: usize = 4;
    let lab = two_sites();
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    let (mnt, moves) = (&h1.path(h1.dir.join("mnt")), AtomicUsize::new(0));
    let work = |worker: usize| {
        let step = |n: usize| -> io::Result<()> {
            let name = format!("d{worker}-{n}");
            fs::create_dir(mnt.join(&name))?;
            fs::rename(mnt.join(&name), mnt.join("c").join(&name))?;
            fs::File::open(mnt.join("c"))?.sync_all()
        };
        let fails = |n| step(n).inspect(|()| _ = moves.fetch_add(1, Ordering::Relaxed)).err().map(|e| (n, e));
        (0..10_000).find_map(fails).expect("the volume becomes read-only")
    };
    let ends = std::thread::scope(|scope| {
        let workers = Vec::from_iter((0..WORKERS).map(|worker| scope.spawn(move || work(worker))));
        wait_for("some moves", HEAL, || (moves.load(Ordering::Relaxed) >= 2 * WORKERS).then_some(()));
        geo(h1, "rep demote");
        Vec::from_iter(workers.into_iter().map(|worker| worker.join().expect("a worker")))
    });

    assert_eq!(geo(h2, "copy promote")["role"], "source");
    let target = h2.mount("h2", "copy", "mnt");
    for (worker, (done, error)) in ends.into_iter().enumerate() {
        assert_eq!(error.kind(), ErrorKind::ReadOnlyFilesystem, "{error}");
        let places = |n| ["", "c"].map(|dir| target.join(dir).join(format!("d{worker}-{n}")).is_dir());
        (0..done).for_each(|n| assert_eq!(places(n), [false, true], "d{worker}-{n}"));
        assert_ne!(places(done), [true, true]);
    }
    assert_eq!(tree(h2, "copy"), tree(h1, "rep"));
    h2.ok(&words("volume check copy"));
}
