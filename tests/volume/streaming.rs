//! A writer that fills a slow link to three copies, so that its requests are pipelined and go along the chain, while parts of that fail.

use crate::lab::Lab;
use crate::support::{run, wait_for};
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// Not a power of two, so that requests end anywhere.
const BLOCK_BYTES: usize = 300_007;
/// More than a mount defers and has in flight.
const BLOCKS_BETWEEN_FAULTS: usize = 80;

fn block(number: usize) -> Vec<u8> {
    let mut block = vec![number as u8; BLOCK_BYTES];
    block[..8].copy_from_slice(&number.to_le_bytes());
    block
}

/// Ends the writer, also when the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

#[test]
fn appends_arrive_once_and_in_order_while_the_chain_breaks() {
    let mut lab = Lab::of(4);
    lab.start_cluster();
    let bricks = [0, 1, 2].map(|host| lab.hosts[host].brick_name("brick"));
    lab.hosts[0].ok(&["volume", "create", "rep", "replica", "3", &bricks[0], &bricks[1], &bricks[2]]);
    lab.hosts[0].ok(&["volume", "start", "rep"]);
    lab.whole_with(3);
    for host in &lab.hosts {
        run(&mut host.command("tc qdisc add dev eth0 root tbf rate 200mbit burst 128k latency 20ms".split(' ')));
    }
    let path = lab.hosts[3].mount("h1,h2,h3", "rep", "mnt").join("stream");
    let (written, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut file = OpenOptions::new().create(true).append(true).open(&path).expect("create");
            let positioned = OpenOptions::new().write(true).open(&path).expect("open");
            while !is_over.load(Relaxed) {
                match written.fetch_add(1, Relaxed) {
                    // On such a slow link the mount splits these.
                    number if number % 4 == 3 => positioned.write_all_at(&block(number), (number * BLOCK_BYTES) as u64).expect("write"),
                    number => file.write_all(&block(number)).expect("append"),
                }
            }
            file.sync_all().expect("fsync");
        });
        let _stop = Stop(&is_over);
        let goes_on = || {
            let goal = written.load(Relaxed) + BLOCKS_BETWEEN_FAULTS;
            wait_for("the writer", Duration::from_secs(120), || (written.load(Relaxed) >= goal || writer.is_finished()).then_some(()));
        };
        goes_on();
        let primary = lab.primary();
        let (secondary, other) = ((primary + 1) % 3, (primary + 2) % 3);
        let route =
            |lab: &Lab, verb| run(&mut lab.hosts[secondary].command(["ip", "route", verb, "blackhole", &format!("10.77.0.{}", other + 1)]));
        route(&lab, "add");
        goes_on();
        route(&lab, "del");
        lab.hosts[primary].kill();
        goes_on();
        lab.hosts[primary].start();
    });
    lab.whole_with(3);
    for copy in (0..3).map(|host| lab.brick_dir(host).join("stream")) {
        let content = fs::read(&copy).expect("read a copy");
        assert_eq!(content.len(), written.load(Relaxed) * BLOCK_BYTES, "{copy:?}");
        let wrong = content.chunks(BLOCK_BYTES).enumerate().position(|(number, found)| found != block(number));
        assert_eq!(wrong, None, "the first wrong block of {copy:?}");
    }
}
