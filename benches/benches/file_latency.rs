//! The latency of single operations on a brick's store, and through a FUSE mount of two copies. Criterion tracks the means, and
//! HDR histograms the percentiles. It needs root.

use brickraft_brick::store::{BrickMeta, BrickStore, DataDone, DataOp, DirStore, OpCtx};
use brickraft_vocabulary::fop::{Fop, Gfid, TimeSpec};
use bytes::Bytes;
use criterion::Criterion;
use hdrhistogram::Histogram;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{Advice, fadvise};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const BLOCK: &[u8] = &[7; 4096];
/// Of the file that is read and written.
const BLOCKS: u64 = 1024;
const FILE: Gfid = Gfid([7; 16]);

#[derive(Clone, Copy)]
enum Operation {
    Create,
    Write,
    Read,
    Fsync,
    MkDir,
    RmDir,
    Rename,
    Unlink,
}

/// Each with its name, and what has to precede it.
const OPERATIONS: [(&str, Operation, Option<Operation>); 8] = [
    ("read", Operation::Read, None),
    ("write", Operation::Write, None),
    ("fsync", Operation::Fsync, Some(Operation::Write)),
    ("create", Operation::Create, None),
    ("rename", Operation::Rename, Some(Operation::Create)),
    ("unlink", Operation::Unlink, Some(Operation::Create)),
    ("mkdir", Operation::MkDir, None),
    ("rmdir", Operation::RmDir, Some(Operation::MkDir)),
];

trait Subject {
    /// Does an operation for the `number`th time, and returns how long it took.
    fn run(&mut self, operation: Operation, number: u64) -> Duration;
}

/// Visits all blocks, never two neighbours in a row.
const fn offset(number: u64) -> u64 {
    number * 389 % BLOCKS * BLOCK.len() as u64
}

struct Brick(DirStore);

impl Brick {
    fn open(dir: &Path) -> Box<dyn Subject> {
        DirStore::create(dir, BrickMeta::default()).expect("create a brick, as root");
        let mut brick = Self(DirStore::open(dir).expect("open the brick"));
        brick.create(FILE);
        Box::new(brick)
    }

    fn create(&mut self, gfid: Gfid) {
        let create = Fop::Create { parent: Gfid::ROOT, name: gfid.to_string().into(), gfid, mode: 0o644, uid: 0, gid: 0, open: false };
        self.apply(&create);
    }

    fn apply(&mut self, fop: &Fop) {
        self.0.apply(fop, &OpCtx { time: TimeSpec::default() }).expect("change a name");
    }

    fn complete(&mut self, op: DataOp) {
        let mut done = Vec::new();
        self.0.submit(1, op);
        self.0.reap(&mut done);
        while done.is_empty() {
            rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&self.0, PollFlags::IN)], None)).expect("poll");
            self.0.reap(&mut done);
        }
        assert!(matches!(done[..], [(_, DataDone::Read(Ok(_)) | DataDone::Write(Ok(_)) | DataDone::Synced(Ok(())))]), "{done:?}");
    }
}

impl Subject for Brick {
    fn run(&mut self, operation: Operation, number: u64) -> Duration {
        let (parent, new) = (Gfid::ROOT, Gfid((u128::from(number) | 1 << 64).to_be_bytes()));
        let (name, began, gfid, offset) = (|| Bytes::from(new.to_string()), Instant::now(), FILE, offset(number));
        match operation {
            Operation::Create => self.create(new),
            Operation::MkDir => self.apply(&Fop::MkDir { parent, name: name(), gfid: new, mode: 0o755, uid: 0, gid: 0 }),
            Operation::RmDir => self.apply(&Fop::RmDir { parent, name: name() }),
            Operation::Rename => {
                self.apply(&Fop::Rename { parent, name: name(), new_parent: parent, new_name: format!("{new}~").into(), flags: 0 })
            }
            Operation::Unlink => self.apply(&Fop::Unlink { parent, name: name() }),
            Operation::Write => self.complete(DataOp::Write { gfid, offset, data: Bytes::from_static(BLOCK), time: TimeSpec::default() }),
            Operation::Read => self.complete(DataOp::Read { gfid, offset, len: BLOCK.len() as u32 }),
            Operation::Fsync => self.complete(DataOp::Fsync { gfid, data_only: false }),
        }
        began.elapsed()
    }
}

/// `brickraft dev`, which unmounts when it is stopped.
struct Dev(Child);

impl Drop for Dev {
    fn drop(&mut self) {
        kill_process(Pid::from_child(&self.0), Signal::TERM).expect("stop brickraft dev");
        self.0.wait().expect("wait for brickraft dev");
    }
}

struct Mount {
    file: File,
    dir: PathBuf,
    _dev: Dev,
}

impl Mount {
    fn open(dir: &Path) -> Box<dyn Subject> {
        let program = std::env::var_os("BRICKRAFT").unwrap_or_else(|| "../target/release/brickraft".into());
        let started = Command::new(program).args(["dev", "--dir"]).arg(dir).stdout(Stdio::piped()).spawn();
        let mut dev = Dev(started.expect("run cargo build --release in the repository's root, or name a program in BRICKRAFT"));
        let output = BufReader::new(dev.0.stdout.as_mut().expect("piped"));
        assert!(output.lines().map_while(Result::ok).any(|line| line.starts_with("ready")), "brickraft dev did not start");
        let dir = dir.join("mnt");
        std::fs::create_dir(dir.join("moved")).expect("mkdir");
        let file = File::create_new(dir.join("file")).expect("create");
        fadvise(&file, 0, None, Advice::Random).expect("turn read-ahead off");
        Box::new(Self { file, dir, _dev: dev })
    }
}

impl Subject for Mount {
    fn run(&mut self, operation: Operation, number: u64) -> Duration {
        if matches!(operation, Operation::Read) {
            fadvise(&self.file, 0, None, Advice::DontNeed).expect("drop the cached pages");
        }
        let (path, began) = (self.dir.join(number.to_string()), Instant::now());
        match operation {
            Operation::Create => File::create_new(path).map(drop),
            Operation::MkDir => std::fs::create_dir(path),
            Operation::RmDir => std::fs::remove_dir(path),
            Operation::Rename => std::fs::rename(path, self.dir.join(format!("moved/{number}"))),
            Operation::Unlink => std::fs::remove_file(path),
            Operation::Write => self.file.write_all_at(BLOCK, offset(number)),
            Operation::Read => self.file.read_exact_at(&mut [0; BLOCK.len()], offset(number)),
            Operation::Fsync => self.file.sync_all(),
        }
        .expect("I/O on the mount");
        began.elapsed()
    }
}

/// Returns the rows of the table. Criterion's filter may leave all out, and then nothing is opened.
fn measure(criterion: &mut Criterion, path: &str, open: fn(&Path) -> Box<dyn Subject>) -> String {
    let base = std::env::var_os("BRICKRAFT_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = tempfile::Builder::new().prefix("file_latency").tempdir_in(base).expect("a directory");
    let (mut subject, mut numbers, mut rows) = (None, 0.., String::new());
    let filled = || {
        let mut subject = open(&dir.path().join(path));
        (0..BLOCKS).for_each(|number| _ = subject.run(Operation::Write, number));
        subject
    };
    for (name, operation, preparation) in OPERATIONS {
        let mut histogram = Histogram::<u64>::new(3).expect("three digits");
        criterion.bench_function(&format!("{path}/{name}"), |bencher| {
            let subject = subject.get_or_insert_with(filled);
            let mut once = |number| {
                if let Some(preparation) = preparation {
                    subject.run(preparation, number);
                }
                let took = subject.run(operation, number);
                histogram += took.as_nanos() as u64;
                took
            };
            bencher.iter_custom(|count| numbers.by_ref().take(count as usize).map(&mut once).sum());
        });
        if !histogram.is_empty() {
            let cells = [0.5, 0.99, 0.999].map(|quantile| format!("{:.1}", histogram.value_at_quantile(quantile) as f64 / 1e3));
            rows += &format!("| {path}/{name} | {} |\n", cells.join(" | "));
        }
    }
    rows
}

fn main() {
    let mut criterion = brickraft_benches::criterion();
    let rows = measure(&mut criterion, "brick", Brick::open) + &measure(&mut criterion, "fuse", Mount::open);
    criterion.final_summary();
    println!("\n| microseconds | p50 | p99 | p99.9 |\n|---|---|---|---|\n{rows}");
}
