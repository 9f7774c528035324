//! What is done on each system.

use super::ground::{BLOCK, Files, Ground, MIB, entries};
use super::load::{Done, measured, programs as run_programs, watched};
use super::programs;
use super::report::Figures;
use crate::reserve;
use anyhow::{Context, Result, ensure};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A work, and what is counted in it.
pub(super) struct Work {
    pub(super) name: &'static str,
    pub(super) text: &'static str,
    pub(super) run: fn(&mut Ground<'_>) -> Result<Figures>,
}

impl Work {
    const fn new(name: &'static str, text: &'static str, run: fn(&mut Ground<'_>) -> Result<Figures>) -> Self {
        Self { name, text, run }
    }

    /// `ls` stands for `ls-cold` and `ls-warm`.
    pub(super) fn is(&self, name: &str) -> bool {
        self.name.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
    }
}

/// In this order, which costs the least in between.
pub(super) const WORKS: &[Work] = &[
    Work::new("create-1", "create, write 4 KiB, close; 1 thread", |g| create(g, 1, false)),
    Work::new("create-8", "the same, 8 threads", |g| create(g, 8, false)),
    Work::new("create-fsync-1", "create, write 4 KiB, fsync, close; 1 thread", |g| create(g, 1, true)),
    Work::new("create-fsync-8", "the same, 8 threads", |g| create(g, 8, true)),
    Work::new("stat-cold", "stat, cold", |g| each_file(g, true, stat)),
    Work::new("stat-warm", "stat, warm", |g| each_file(g, false, stat)),
    Work::new("open-cold", "open, read 4 KiB, close; cold", |g| each_file(g, true, read)),
    Work::new("open-warm", "open, read 4 KiB, close; warm", |g| each_file(g, false, read)),
    Work::new("ls-cold", "ls -l, cold: entries", |g| list(g, true)),
    Work::new("ls-warm", "ls -l, warm: entries", |g| list(g, false)),
    Work::new("rename", "rename", rename),
    Work::new("unlink", "unlink", unlink),
    Work::new("mkdir", "mkdir", mkdir),
    Work::new("rmdir", "rmdir", rmdir),
    Work::new("untar", "unpack sources with tar: entries", untar),
    Work::new("find-cold", "find over them, cold: entries", |g| find(g, true)),
    Work::new("find-warm", "find over them, warm: entries", |g| find(g, false)),
    Work::new("rm", "rm -rf of them: entries", remove),
    Work::new("git-clone", "git clone of this project: entries", programs::git_clone),
    Work::new("git-status", "git status, warm: entries", programs::git_status),
    Work::new("build", "compile Python's library: entries", programs::build),
    Work::new("lock", "lock and unlock a file", lock),
    Work::new("append", "append 100 bytes, fsync at the end", append),
    Work::new("sqlite", "sqlite3: transactions of one row", programs::sqlite),
    Work::new("dbench", "dbench, 4 clients: MB", programs::dbench),
    Work::new("mounts", "4 mounts: create in a common directory, read a neighbour's file", programs::mounts),
    Work::new("seq-write", "write a large file, fsync at the end: MiB", write_large),
    Work::new("seq-read-cold", "read it, cold: MiB", |g| read_large(g, true)),
    Work::new("seq-read-warm", "read it, warm: MiB", |g| read_large(g, false)),
    Work::new("rand-read-1", "read 4 KiB at random, cold; 1 in flight", |g| read_blocks(g, 1)),
    Work::new("rand-read-32", "the same, 32 in flight", |g| read_blocks(g, 32)),
    Work::new("rand-write-1", "write 4 KiB at random, fsync at the end; 1 in flight", |g| write_blocks(g, 1, false)),
    Work::new("rand-write-32", "the same, 32 in flight", |g| write_blocks(g, 32, false)),
    Work::new("rand-write-fsync", "write 4 KiB at random, fsync each; 1 in flight", |g| write_blocks(g, 1, true)),
];

fn create(ground: &mut Ground<'_>, threads: u32, sync: bool) -> Result<Figures> {
    let mut files = Files { dir: ground.dir()?, count: 0, renamed: 0 };
    let figures = measured(|| ground.whole(threads, ground.job.size.files).run(|n| ground.make(&files.path(n), sync)))?;
    files.count = figures.operations;
    ground.files = Some(files);
    Ok(figures)
}

fn stat(path: &Path) -> Result<()> {
    let bytes = fs::symlink_metadata(path).with_context(|| format!("stat {}", path.display()))?.len();
    ensure!(bytes == BLOCK as u64, "{} has {bytes} bytes instead of {BLOCK}", path.display());
    Ok(())
}

fn read(path: &Path) -> Result<()> {
    let mut block = [0; BLOCK];
    File::open(path).and_then(|mut file| file.read_exact(&mut block)).with_context(|| format!("read {}", path.display()))
}

/// Cold: each file once. Warm: once without a clock, then round and round.
fn each_file(ground: &mut Ground<'_>, cold: bool, operation: fn(&Path) -> Result<()>) -> Result<Figures> {
    let files = ground.files()?;
    let all = || ground.whole(1, files.count).run(|n| operation(&files.path(n)));
    if cold {
        ground.site.cold()?;
        return measured(all);
    }
    all()?;
    measured(|| ground.part(1, u64::MAX).run(|n| operation(&files.path(n % files.count))))
}

/// Cold: one run. Warm: one without a clock, then again and again.
fn repeated(ground: &Ground<'_>, cold: bool, operations: u64, command: impl Fn() -> Command) -> Result<Figures> {
    let run = |time| run_programs(&command, operations, time, ground.limit());
    if cold {
        ground.site.cold()?;
        return measured(|| run(Duration::ZERO));
    }
    run(Duration::ZERO)?;
    measured(|| run(Duration::from_secs(ground.job.size.seconds)))
}

fn list(ground: &mut Ground<'_>, cold: bool) -> Result<Figures> {
    let files = ground.files()?;
    repeated(ground, cold, files.count, || {
        let mut ls = Command::new("ls");
        ls.arg("-l").arg(&files.dir);
        ls
    })
}

fn rename(ground: &mut Ground<'_>) -> Result<Figures> {
    let mut files = ground.files()?;
    let figures = measured(|| ground.whole(1, files.count).run(|n| Ok(fs::rename(files.path(n), files.second(n))?)))?;
    files.renamed = figures.operations;
    ground.files = Some(files);
    Ok(figures)
}

fn unlink(ground: &mut Ground<'_>) -> Result<Figures> {
    let files = ground.files()?;
    ground.files = None;
    measured(|| ground.whole(1, files.count).run(|n| Ok(fs::remove_file(files.path(n))?)))
}

fn mkdir(ground: &mut Ground<'_>) -> Result<Figures> {
    let dir = ground.dir()?;
    let figures = measured(|| ground.whole(1, ground.job.size.files).run(|n| Ok(fs::create_dir(dir.join(n.to_string()))?)))?;
    ground.dirs = Some((dir, figures.operations));
    Ok(figures)
}

fn rmdir(ground: &mut Ground<'_>) -> Result<Figures> {
    let (dir, count) = ground.dirs()?;
    ground.dirs = None;
    measured(|| ground.whole(1, count).run(|n| Ok(fs::remove_dir(dir.join(n.to_string()))?)))
}

fn untar(ground: &mut Ground<'_>) -> Result<Figures> {
    let dir = ground.dir()?;
    let (took, used_us) = watched(|| ground.unpack(&dir))?;
    let operations = entries(&dir)?;
    ground.tree = Some((dir, operations));
    let done = Done { operations, took: took.unwrap_or(ground.limit()), latency: None, cut_off: took.is_none() };
    Ok(Figures::of(&done, used_us))
}

fn find(ground: &mut Ground<'_>, cold: bool) -> Result<Figures> {
    let (dir, count) = ground.tree()?;
    repeated(ground, cold, count, || {
        // To know sizes it must look at every file.
        let mut find = Command::new("find");
        find.arg(&dir).args(["-type", "f", "-size", "+1000000k"]);
        find
    })
}

fn remove(ground: &mut Ground<'_>) -> Result<Figures> {
    let (dir, count) = ground.tree()?;
    ground.tree = None;
    let figures = measured(|| {
        let rm = || {
            let mut rm = Command::new("rm");
            rm.arg("-rf").arg(&dir);
            rm
        };
        run_programs(rm, count, Duration::ZERO, ground.limit())
    })?;
    ensure!(!dir.exists(), "{} is still there", dir.display());
    Ok(figures)
}

fn lock(ground: &mut Ground<'_>) -> Result<Figures> {
    let file = File::create_new(ground.dir()?.join("locked"))?;
    let once = |_| Ok(file.lock().and_then(|()| file.unlock())?);
    // Servers that have just started wait for those who may have had locks.
    once(0)?;
    measured(|| ground.part(1, u64::MAX).run(once))
}

fn append(ground: &mut Ground<'_>) -> Result<Figures> {
    let file = File::options().append(true).create_new(true).open(ground.dir()?.join("log"))?;
    measured(|| synced(&file, ground.part(1, u64::MAX).run(|_| Ok((&file).write_all(&ground.content[..100])?))?))
}

/// Syncs a file that was written, which counts as part of the work.
fn synced(file: &File, done: Done) -> Result<Done> {
    let since = Instant::now();
    file.sync_all().context("sync the file")?;
    Ok(Done { took: done.took + since.elapsed(), ..done })
}

fn write_large(ground: &mut Ground<'_>) -> Result<Figures> {
    let path = ground.dir()?.join("large");
    reserve::touch(ground.job.size.touch.into());
    let figures = measured(|| ground.fill(&path))?;
    ground.large = Some((path, figures.operations));
    Ok(figures)
}

fn read_large(ground: &mut Ground<'_>, cold: bool) -> Result<Figures> {
    let (path, mib) = ground.large()?;
    if cold {
        ground.site.cold()?;
        reserve::touch(ground.job.size.touch.into());
    }
    let file = File::open(&path).context("open the large file")?;
    let buffer = Mutex::new(vec![0; MIB]);
    let read = |n: u64| Ok(file.read_exact_at(&mut buffer.lock().expect("one thread"), n % mib * MIB as u64)?);
    let all = || ground.whole(1, mib).run(read);
    if cold {
        return measured(all);
    }
    all()?;
    measured(|| ground.part(1, u64::MAX).run(read))
}

/// The large file's blocks in an order that nobody can guess, each once: what was read is not read again from memory.
fn shuffled(mib: u64) -> Vec<u64> {
    let mut blocks: Vec<u64> = (0..mib * (MIB / BLOCK) as u64).collect();
    blocks.shuffle(&mut SmallRng::seed_from_u64(mib));
    blocks
}

fn read_blocks(ground: &mut Ground<'_>, threads: u32) -> Result<Figures> {
    let (path, mib) = ground.large()?;
    let blocks = shuffled(mib);
    ground.site.cold()?;
    let file = File::open(&path).context("open the large file")?;
    measured(|| {
        ground.part(threads, blocks.len() as u64).run(|n| {
            let mut block = [0; BLOCK];
            Ok(file.read_exact_at(&mut block, blocks[n as usize] * BLOCK as u64)?)
        })
    })
}

fn write_blocks(ground: &mut Ground<'_>, threads: u32, sync: bool) -> Result<Figures> {
    let (path, mib) = ground.large()?;
    let blocks = shuffled(mib);
    let file = File::options().write(true).open(&path).context("open the large file")?;
    measured(|| {
        let done = ground.part(threads, blocks.len() as u64).run(|n| {
            file.write_all_at(&ground.content[..BLOCK], blocks[n as usize] * BLOCK as u64)?;
            if sync { Ok(file.sync_all()?) } else { Ok(()) }
        })?;
        synced(&file, done)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_stand_for_families() {
        let mut names: Vec<_> = WORKS.iter().map(|w| w.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), WORKS.len());
        let of = |name| WORKS.iter().filter(|w| w.is(name)).count();
        assert_eq!((of("ls"), of("create"), of("create-1"), of("mk")), (2, 4, 1, 0));
    }

    #[test]
    fn every_block_comes_once() {
        let mut blocks = shuffled(2);
        assert!(blocks.windows(2).any(|w| w[0] > w[1]));
        blocks.sort_unstable();
        assert!(blocks.into_iter().eq(0..512));
    }
}
