//! Locks that two mounts of a volume contend for, and what becomes of them when somebody dies.

use crate::lab::Lab;
use crate::mounts::Second;
use crate::support::dev::Dev;
use crate::support::{command, output, run, text, wait_for};
use rustix::fs::{FlockOperation, fcntl_lock, flock};
use rustix::io::Errno;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A way to lock a whole file.
type Call = fn(&File, FlockOperation) -> rustix::io::Result<()>;
const CALLS: [(&str, Call); 2] = [("flock", |f, how| flock(f, how)), ("fcntl", |f, how| fcntl_lock(f, how))];

fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

#[test]
fn two_mounts_keep_to_each_others_locks() {
    let dev = Dev::start();
    let second = Second::new(&dev);
    let (one, two) = (dev.mnt(), second.dir.clone());
    for name in ["file", "other"] {
        fs::write(one.join(name), "0123456789").expect("write");
    }
    for (name, call) in CALLS {
        conflict(name, call, &one.join("file"), &two.join("file"));
    }
    ranges(&one.join("file"), &two.join("file"));
    deadlock(&one, &two);
    killed_or_interrupted(&one.join("file"), &two.join("file"));
    many_wait(&one.join("file"), &two.join("file"));
    sqlite(&one, &two);
    git(&one, &two);
    dev.assert_bricks_equal();
}

fn conflict(name: &str, call: Call, a: &Path, b: &Path) {
    let (first, same, other) = (open(a), open(a), open(b));
    call(&first, FlockOperation::NonBlockingLockShared).expect("a shared lock");
    call(&other, FlockOperation::NonBlockingLockShared).expect("another one beside it");
    assert_eq!(call(&first, FlockOperation::NonBlockingLockExclusive), Err(Errno::AGAIN), "{name}: the other mount has a shared lock");
    call(&other, FlockOperation::Unlock).expect("unlock");
    call(&first, FlockOperation::NonBlockingLockExclusive).expect("alone now");
    assert_eq!(call(&other, FlockOperation::NonBlockingLockShared), Err(Errno::AGAIN), "{name}");
    if name == "flock" {
        assert_eq!(call(&same, FlockOperation::NonBlockingLockShared), Err(Errno::AGAIN), "another open file of one process");
        fcntl_lock(&other, FlockOperation::NonBlockingLockExclusive).expect("fcntl and flock do not meet");
        fcntl_lock(&other, FlockOperation::Unlock).expect("unlock");
    }
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| {
            call(&other, FlockOperation::LockExclusive).expect("it waits");
            let mut content = [0; 10];
            other.read_exact_at(&mut content, 0).expect("read");
            content
        });
        std::thread::sleep(Duration::from_millis(700));
        assert!(!waits.is_finished(), "{name}: both have the exclusive lock");
        first.write_all_at(name.as_bytes(), 0).expect("write");
        // Closing is enough; any file of the process does for fcntl.
        drop(if name == "flock" { first } else { same });
        assert!(waits.join().expect("the other").starts_with(name.as_bytes()), "{name}: it read what was there before it had the lock");
    });
}

/// `python3` with `f`, the file, and `lock`, which makes a `struct flock` for F_WRLCK.
fn python(script: &str, file: &Path) -> Command {
    let head =
        "import fcntl,struct,sys\nf=open(sys.argv[1],'r+')\nlock=lambda start,len: struct.pack('hhqqi4x',fcntl.F_WRLCK,0,start,len,0)\n";
    let mut c = command(["python3", "-c", &format!("{head}{script}")]);
    c.arg(file);
    c
}

fn ranges(a: &Path, b: &Path) {
    const HOLD: &str = "fcntl.fcntl(f,fcntl.F_SETLK,lock(2,3)); print('held',flush=True); sys.stdin.read()";
    const TEST: &str = "print(struct.unpack('hhqqi4x',fcntl.fcntl(f,fcntl.F_GETLK,lock(0,0)))[:4])";
    let says = |script: &str| run(&mut python(script, b)).trim().to_owned();
    let mut holder = python(HOLD, a).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("python3");
    let mut said = [0; 5];
    std::io::Read::read_exact(holder.stdout.as_mut().expect("piped"), &mut said).expect("it has the lock");
    assert_eq!(says(TEST), "(1, 0, 2, 3)", "F_GETLK names the lock");
    assert_eq!(says("fcntl.fcntl(f,fcntl.F_SETLK,lock(0,2)); fcntl.fcntl(f,fcntl.F_SETLK,lock(5,0)); print('ok')"), "ok", "beside it");
    drop(holder.stdin.take());
    holder.wait().expect("its end");
    assert!(says(TEST).starts_with("(2,"), "F_UNLCK");
    let open_file_descriptions = "g=open(sys.argv[1],'r+')\nfcntl.fcntl(f,fcntl.F_OFD_SETLK,lock(0,0))\n\
        try: fcntl.fcntl(g,fcntl.F_OFD_SETLK,lock(0,1)); print('both')\nexcept BlockingIOError: pass\n\
        f.close(); fcntl.fcntl(g,fcntl.F_OFD_SETLKW,lock(0,1)); print('ok')";
    assert_eq!(says(open_file_descriptions), "ok");
}

fn deadlock(one: &Path, two: &Path) {
    let both_hold = std::sync::Barrier::new(2);
    let take = |dir: &Path, first: &str, then: &str| {
        let (first, then) = (open(&dir.join(first)), open(&dir.join(then)));
        fcntl_lock(&first, FlockOperation::LockExclusive).expect("the first");
        both_hold.wait();
        let second = fcntl_lock(&then, FlockOperation::LockExclusive);
        fcntl_lock(&first, FlockOperation::Unlock).and_then(|()| fcntl_lock(&then, FlockOperation::Unlock)).expect("unlock");
        second
    };
    let mut outcomes = std::thread::scope(|scope| {
        let other = scope.spawn(|| take(two, "other", "file"));
        [take(one, "file", "other"), other.join().expect("the other")]
    });
    outcomes.sort_by_key(Result::is_ok);
    assert_eq!(outcomes, [Err(Errno::DEADLK), Ok(())]);
}

fn holder(file: &Path) -> Child {
    let mut child =
        command(["flock", "-x"]).arg(file).args(["sh", "-c", "echo held; exec sleep 1000"]).stdout(Stdio::piped()).spawn().expect("flock");
    std::io::Read::read_exact(child.stdout.as_mut().expect("piped"), &mut [0; 5]).expect("it has the lock");
    child
}

fn killed_or_interrupted(a: &Path, b: &Path) {
    let mut first = holder(a);
    let started = Instant::now();
    let waits = output(command(["timeout", "-s", "INT", "1", "flock", "-x"]).arg(b).arg("true"));
    assert_eq!(waits.status.code(), Some(124), "{}", text(&waits.stderr));
    assert!(started.elapsed() < Duration::from_secs(4), "a signal did not reach who waits for {:?}", started.elapsed());
    // flock(1) and its child have the file open: both go.
    run(&mut command(["pkill", "-9", "-P", &first.id().to_string()]));
    first.kill().expect("kill");
    first.wait().expect("its end");
    let file = open(b);
    wait_for("the lock of a killed process", Duration::from_secs(3), || flock(&file, FlockOperation::NonBlockingLockExclusive).ok());
}

/// More than a mount has threads for the kernel: it still serves everybody else, and all get their turn.
fn many_wait(a: &Path, b: &Path) {
    let first = open(a);
    flock(&first, FlockOperation::LockExclusive).expect("lock");
    std::thread::scope(|scope| {
        let waiting: Vec<_> = (0..20).map(|_| scope.spawn(|| flock(open(b), FlockOperation::LockExclusive).expect("its turn"))).collect();
        std::thread::sleep(Duration::from_millis(500));
        assert_eq!(fs::read(b).expect("the mount serves others").len(), 10);
        assert!(waiting.iter().all(|w| !w.is_finished()));
        drop(first);
    });
}

fn sqlite(one: &Path, two: &Path) {
    const ROWS: usize = 40;
    let sql = |dir: &Path, text: &str| run(command(["sqlite3", "-cmd", ".timeout 60000"]).arg(dir.join("db")).arg(text));
    sql(one, "create table t (w, i)");
    std::thread::scope(|scope| {
        for (w, dir) in [one, two].into_iter().enumerate() {
            scope.spawn(move || (0..ROWS).for_each(|i| drop(sql(dir, &format!("insert into t values ({w}, {i})")))));
        }
    });
    for dir in [one, two] {
        assert_eq!(
            sql(dir, "select count(*), count(distinct w * 1000 + i) from t; pragma integrity_check"),
            format!("{0}|{0}\nok\n", 2 * ROWS)
        );
    }
}

fn git(one: &Path, two: &Path) {
    const COMMITS: usize = 10;
    let git = |dir: &Path, words: &[&str]| {
        let who = ["-c", "user.name=a", "-c", "user.email=a@b", "-c", "safe.directory=*", "-c", "gc.auto=0"];
        run(command(["git", "-C"]).arg(dir).args(who).args(words))
    };
    let repository = one.join("repository");
    fs::create_dir(&repository).expect("mkdir");
    git(&repository, &["init", "-q"]);
    git(&repository, &["commit", "-q", "--allow-empty", "-m", "first"]);
    // Both move one branch: who comes second must see the other's commit, or it is lost.
    let commit = |dir: &Path, n: usize| {
        let tried = |_| {
            let head = git(dir, &["rev-parse", "HEAD"]);
            let tree = git(dir, &["rev-parse", "HEAD^{tree}"]);
            let new = git(dir, &["commit-tree", "-p", head.trim(), "-m", &format!("{n}"), tree.trim()]);
            output(command(["git", "-C"]).arg(dir).args(["-c", "safe.directory=*", "update-ref", "HEAD", new.trim(), head.trim()]))
                .status
                .success()
        };
        assert!((0..200).any(tried), "commit {n} never came through");
    };
    std::thread::scope(|scope| {
        for dir in [repository.clone(), two.join("repository")] {
            scope.spawn(move || (0..COMMITS).for_each(|n| commit(&dir, n)));
        }
    });
    assert_eq!(git(&repository, &["rev-list", "--count", "HEAD"]).trim(), (2 * COMMITS + 1).to_string());
    git(&two.join("repository"), &["fsck", "--full"]);
}

/// Stops a server as an operator does, while a mount writes, and starts it again; the longest write.
fn stopped(lab: &mut Lab, host: usize, file: &File) -> Duration {
    lab.hosts[host].server().signal("TERM");
    let (began, mut longest) = (Instant::now(), Duration::ZERO);
    while began.elapsed() < Duration::from_secs(5) {
        let at = Instant::now();
        file.write_all_at(b"the 1st", 0).expect("write");
        longest = longest.max(at.elapsed());
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(lab.hosts[host].server().ended_well(Duration::from_secs(20)));
    lab.hosts[host].start();
    lab.whole();
    eprintln!("a planned stop: the longest write took {longest:?}");
    longest
}

#[test]
fn a_lock_outlives_its_primary_and_not_its_host() {
    let mut lab = Lab::with_volume();
    let primary = lab.primary();
    let mine = lab.hosts[2].mount("h1,h2", "rep", "mnt").join("file");
    let others = lab.hosts[1 - primary].mount("localhost", "rep", "mnt").join("file");
    fs::write(&mine, "nobody's").expect("write");
    let (first, other) = (open(&mine), open(&others));
    flock(&first, FlockOperation::LockExclusive).expect("lock");
    first.write_all_at(b"the 1st", 0).expect("write");

    let stall = stopped(&mut lab, primary, &first);
    assert!(stall < Duration::from_secs(1), "a planned stop held a write up for {stall:?}");
    let primary = lab.primary();
    lab.hosts[primary].kill();
    let killed = Instant::now();
    while killed.elapsed() < Duration::from_secs(12) {
        assert_eq!(
            flock(&other, FlockOperation::NonBlockingLockExclusive),
            Err(Errno::AGAIN),
            "{:?} after the primary died",
            killed.elapsed()
        );
        std::thread::sleep(Duration::from_millis(10));
    }
    first.write_all_at(b"the 1st", 0).expect("it still has the lock");
    lab.hosts[primary].start();
    lab.whole();

    lab.pull_cable(2);
    let pulled = Instant::now();
    let late = std::thread::spawn(move || (first.write_all_at(b"too late", 0), first));
    flock(&other, FlockOperation::LockExclusive).expect("the lock of a host that is away");
    eprintln!("a lost host's lock was given away after {:?}", pulled.elapsed());
    assert!(pulled.elapsed() < Duration::from_secs(15), "after {:?}", pulled.elapsed());
    other.write_all_at(b"the 2nd", 0).expect("write");
    lab.connect(2);
    let (written, first) = late.join().expect("the first holder");
    let eio = |e: std::io::Error| e.raw_os_error() == Some(Errno::IO.raw_os_error());
    assert!(written.is_err_and(eio), "it wrote over what the next holder wrote");
    assert!(first.write_all_at(b"again", 0).is_err_and(eio), "as long as it is open");
    drop(first);
    assert_eq!(fs::read(&mine).expect("read"), b"the 2nds");
    drop(other);
    let first = open(&mine);
    flock(&first, FlockOperation::LockExclusive).expect("opened anew, it gets a lock");
    first.write_all_at(b"the 3rd", 0).expect("and may write");
}

#[test]
fn a_mapped_page_is_not_written_back_through_another_user_once_its_lock_is_lost() {
    let mut lab = Lab::of(2);
    lab.hosts[0].start();
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    h1.ok(&["volume", "create", "v", &h1.brick_name("v")]);
    h1.ok(&["volume", "start", "v"]);
    let mounts = [h2, h1].map(|host| host.mount("h1", "v", "mnt"));
    run(h2.command(["python3", "-c", include_str!("lost_lock_mapping.py")]).args(mounts));
}
