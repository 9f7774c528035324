//! A directed scenario for the cost of sharing: two mounts take turns at common sequences of calls in one directory. They are so far
//! from the servers that the simulated time of a sequence tells how many round trips it has waited for. Nothing fails.

use crate::checks::require;
use crate::mount::{open, visit};
use crate::os::trace::event;
use crate::os::{self, elapsed, ms, net, pick};
use crate::workload::Workload;
use crate::workload::syscalls::{Descriptor, Mount, Result};
use crate::world::World;
use brickraft_driver::thread::sleep;
use brickraft_vocabulary::fop::{FileKind, Fop, Gfid, SetAttr, TimeSpec};
use brickraft_vocabulary::translator::Translator;
use std::cell::RefCell;
use std::time::Duration;

/// Turns of each mount before the count begins, and those that are counted.
const WARM_UP: usize = 6;
const TURNS: usize = 10;
const FILES_PER_DIR: usize = 20;
const PAGE: [u8; 4096] = [1; 4096];
const HALF_BYTES: usize = 2 << 20;
const O_RDWR: u32 = 2;

/// A number for each sequence of calls, on average.
#[derive(Debug)]
struct Cost {
    round_trips: f64,
    recalls: f64,
}

/// At this distance, every other request renews the leases first. The rest of the margin is for new connections.
const fn at_most(round_trips: f64, recalls: f64) -> Cost {
    Cost { round_trips: round_trips * 1.6 + 0.25, recalls }
}

struct Hosts<'a> {
    mounts: [&'a Mount; 2],
    dir: Gfid,
    excesses: RefCell<Vec<String>>,
}

fn round_trips(time: Duration) -> f64 {
    time.div_duration_f64(2 * net::DISTANCE).floor()
}

fn write_file(mount: &Mount, dir: Gfid, name: &str) -> Result<Descriptor> {
    let file = mount.create(dir, name)?;
    mount.write(&file, Some(0), &PAGE).and(Ok(file))
}

fn chown_tree(mount: &Mount, dir: Gfid) -> Result<()> {
    for entry in mount.list(dir)? {
        let gfid = mount.follow(dir, &String::from_utf8_lossy(&entry.name))?;
        if mount.stat(gfid)?.kind == FileKind::Dir {
            chown_tree(mount, gfid)?;
        }
        mount.call(&Fop::SetAttr { gfid, set: SetAttr { uid: Some(7), ..SetAttr::default() } }, &[])?;
    }
    Ok(())
}

impl Hosts<'_> {
    fn recalls(&self) -> usize {
        self.mounts.iter().map(|mount| mount.kernel.recalls()).sum()
    }

    fn compare(&self, what: &str, cost: &Cost, limit: &Cost) {
        event!("{what}: {cost:?}");
        if cost.round_trips > limit.round_trips || cost.recalls > limit.recalls {
            self.excesses.borrow_mut().push(format!("{what}: {cost:?} exceeds {limit:?}"));
        }
    }

    /// `sequence` gets the mount, its number and the turn.
    fn measure(&self, what: &str, limit: &Cost, mut sequence: impl FnMut(&Mount, usize, usize) -> Result<()>) -> Result<()> {
        let mut run = |step: usize| {
            sleep(ms(20));
            let began = elapsed();
            sequence(self.mounts[step % 2], step % 2, step / 2).map(|()| round_trips(elapsed() - began))
        };
        (0..2 * WARM_UP).try_for_each(|step| run(step).map(drop))?;
        let (before, count) = (self.recalls(), (2 * TURNS) as f64);
        let waited = (2 * WARM_UP..2 * (WARM_UP + TURNS)).map(run).sum::<Result<f64>>()?;
        let cost = Cost { round_trips: waited / count, recalls: (self.recalls() - before) as f64 / count };
        self.compare(what, &cost, limit);
        Ok(())
    }

    /// Two web servers: each reads a common page, and rewrites a file of its own beside it. Only the reads that miss the kernel's
    /// cache wait.
    fn different_files(&self) -> Result<()> {
        let names = ["session0", "session1", "page"];
        names.iter().try_for_each(|name| write_file(self.mounts[0], self.dir, name).map(|file| self.mounts[0].close(file)))?;
        self.measure("different files", &at_most(1.5, 0.0), |mount, host, _| {
            for (name, flags) in [("page", 0), (names[host], O_RDWR)] {
                let file = mount.open(mount.follow(self.dir, name)?, flags)?;
                mount.stat(file.attr.gfid)?;
                mount.pread(&file, 0, PAGE.len())?;
                (flags == O_RDWR).then(|| mount.write(&file, Some(0), &PAGE)).transpose()?;
                mount.close(file);
            }
            Ok(())
        })
    }

    fn different_ranges(&self) -> Result<()> {
        let file = self.mounts[0].create(self.dir, "halves")?;
        self.mounts[0].truncate(&file, 2 * HALF_BYTES as u64)?;
        let second = self.mounts[1].open(self.mounts[1].follow(self.dir, "halves")?, O_RDWR)?;
        let (files, offset) = ([file, second], |host, turn| Some((host * HALF_BYTES + turn * PAGE.len()) as u64));
        self.measure("different ranges", &at_most(0.0, 0.0), |mount, host, turn| mount.write(&files[host], offset(host, turn), &PAGE))
    }

    /// Each mount overwrites a page of its own file. On two groups, the second offset is striped.
    fn write_and_fsync(&self) -> Result<()> {
        let files = [self.mounts[0].create(self.dir, "log0")?, self.mounts[1].create(self.dir, "log1")?];
        [0, 9 << 20].into_iter().try_for_each(|offset| {
            self.measure(&format!("write at {offset} and fdatasync"), &at_most(1.0, 0.0), |mount, host, _| {
                mount.write(&files[host], Some(offset), &PAGE)?;
                mount.call(&Fop::Fsync { gfid: files[host].attr.gfid, data_only: true }, &[]).map(drop)
            })
        })
    }

    /// Each mount copies into a subdirectory of its own.
    fn rsync(&self) -> Result<()> {
        let dirs = [self.mounts[0].mkdir(self.dir, "copy0")?, self.mounts[1].mkdir(self.dir, "copy1")?];
        self.measure("rsync", &at_most(0.0, 0.0), |mount, host, turn| {
            let (dir, name, temporary) = (dirs[host], format!("f{turn}"), format!(".f{turn}"));
            require!(mount.follow(dir, &name).is_err() && mount.follow(dir, &temporary).is_err(), "{name} exists already");
            let file = write_file(mount, dir, &temporary)?;
            mount.close(file.clone());
            mount.stat(file.attr.gfid)?;
            mount.set_mtime(&file, TimeSpec { sec: 1, nsec: 0 })?;
            mount.chmod(&file, 0o644)?;
            mount.rename((dir, &temporary), (dir, &name), 0)
        })
    }

    /// The tree is one that the other mount has just written.
    fn chown(&self) -> Result<()> {
        const DIRS: usize = 4;
        let ([writer, owner], top) = (self.mounts, self.mounts[0].mkdir(self.dir, "tree")?);
        for dir in 0..DIRS {
            let dir = writer.mkdir(top, &dir.to_string())?;
            (0..FILES_PER_DIR).try_for_each(|name| write_file(writer, dir, &name.to_string()).map(|file| writer.close(file)))?;
        }
        sleep(ms(200));
        let (began, before) = (elapsed(), self.recalls());
        chown_tree(owner, owner.follow(self.dir, "tree")?)?;
        let [round_trips, recalls] = [round_trips(elapsed() - began), (self.recalls() - before) as f64].map(|all| all / DIRS as f64);
        self.compare("chown of a directory", &Cost { round_trips, recalls }, &at_most(5.0, 4.0));
        Ok(())
    }
}

fn work(mounts: [&Mount; 2]) -> Result<()> {
    let hosts = Hosts { mounts, dir: mounts[0].mkdir(Gfid::ROOT, "site")?, excesses: RefCell::default() };
    // A new volume grants no leases for a while.
    for mount in mounts.repeat(20) {
        mount.follow(Gfid::ROOT, "site")?;
        sleep(ms(100));
    }
    hosts.different_files()?;
    hosts.different_ranges()?;
    hosts.write_and_fsync()?;
    hosts.rsync()?;
    hosts.chown()?;
    require!(hosts.excesses.borrow().is_empty(), "{}", hosts.excesses.borrow().join("; "));
    Ok(())
}

/// The main function of the operator's process.
pub async fn play() {
    let (world, host) = (World::new(Workload::random(false)), os::add_host());
    world.start_volume(*pick(&[1, 2]), 2).await;
    net::set_distant(host);
    visit(host, |first| {
        let second = open(true).expect("nothing kills a visitor");
        work([first, &second]).expect("nothing has failed");
        second.client.close();
    })
    .await;
}
