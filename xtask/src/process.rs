//! Runs commands and measures their CPU time.

use anyhow::{Context, Result, ensure};
use std::cell::Cell;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

/// The unit of times in /proc.
const TICK: Duration = Duration::from_millis(10);

thread_local! {
    /// The CPU time of the commands that this thread has run. Phases overlap, so the count of the whole process would not do.
    static CPU: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Cargo.
pub(crate) fn cargo() -> Command {
    cargo_with_nice(0)
}

/// Cargo at a lower priority.
pub(crate) fn cargo_with_nice(increment: u8) -> Command {
    let mut command = nice(increment);
    command.arg(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // `cargo run` has set these. ring's build script watches them, and would run again after each plain cargo command.
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// nice(1), to which the caller adds a program.
pub(crate) fn nice(increment: u8) -> Command {
    let mut command = Command::new("nice");
    command.arg(format!("-n{increment}"));
    command
}

/// Runs a command to its end.
pub(crate) fn status(command: &mut Command) -> Result<ExitStatus> {
    wait(spawn(command)?)
}

/// Calls `work` for each item, on this many threads. The results are in no order, and the CPU time of commands counts for the caller.
pub(crate) fn in_parallel<T: Sync, R: Send>(items: &[T], threads: usize, work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let queue = Mutex::new(items.iter());
    let worker = || (Vec::from_iter(std::iter::from_fn(|| queue.lock().ok()?.next()).map(&work)), CPU.get());
    let (results, times): (Vec<_>, Vec<_>) = thread::scope(|scope| {
        let workers: Vec<_> = (0..threads.max(1)).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().map(join).unzip()
    });
    CPU.set(CPU.get() + times.iter().sum());
    results.into_iter().flatten().collect()
}

/// A thread's result; its panic is ours.
pub(crate) fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Runs a command that must succeed.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = status(command)?;
    ensure!(status.success(), "`{}` failed ({status})", describe(command));
    Ok(())
}

/// Runs a command, and passes each line of its standard output to `read`.
pub(crate) fn read_lines(command: &mut Command, read: impl FnMut(String)) -> Result<ExitStatus> {
    let mut child = spawn(command.stdout(Stdio::piped()))?;
    BufReader::new(child.stdout.take().expect("piped")).lines().map_while(Result::ok).for_each(read);
    wait(child)
}

/// The standard output of a command that must succeed.
pub(crate) fn stdout(command: &mut Command) -> Result<String> {
    let mut lines = Vec::new();
    let status = read_lines(command, |line| lines.push(line))?;
    ensure!(status.success(), "`{}` failed ({status})", describe(command));
    Ok(lines.join("\n"))
}

fn describe(command: &Command) -> String {
    let words: Vec<_> = [command.get_program()].into_iter().chain(command.get_args()).map(|word| word.to_string_lossy()).collect();
    words.join(" ")
}

fn spawn(command: &mut Command) -> Result<Child> {
    command.spawn().with_context(|| format!("run {}", command.get_program().display()))
}

/// Reads the child's CPU time between its exit and its removal from /proc.
fn wait(mut child: Child) -> Result<ExitStatus> {
    let began = Instant::now();
    while let Some((is_zombie, cpu)) = usage(child.id()) {
        if is_zombie {
            CPU.set(CPU.get() + cpu);
            break;
        }
        thread::sleep((began.elapsed() / 8).clamp(TICK, 25 * TICK));
    }
    Ok(child.wait()?)
}

/// Whether a process has exited, and its CPU time with that of the descendants that it has waited for.
fn usage(pid: u32) -> Option<(bool, Duration)> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let ticks: u32 = fields.get(11..15)?.iter().filter_map(|field| field.parse::<u32>().ok()).sum();
    Some((fields[0] == "Z", ticks * TICK))
}

/// The CPU time of all commands so far. As in time(1), daemons that have detached are not included.
pub(crate) fn total_cpu() -> Duration {
    usage(std::process::id()).unwrap_or_default().1
}

/// Prints the wall and CPU time of a phase.
pub(crate) fn timed<T>(phase: &str, work: impl FnOnce() -> T) -> T {
    let (began, before) = (Instant::now(), CPU.get());
    let result = work();
    print_times(phase, began, CPU.get() - before);
    result
}

/// Prints the line of a phase that ends now.
pub(crate) fn print_times(phase: &str, began: Instant, cpu: Duration) {
    eprintln!("xtask: {phase}: {} s, {} s of CPU time", began.elapsed().as_secs(), cpu.as_secs());
}

#[test]
fn each_item_is_run_once_and_beside_another() {
    let pair = std::sync::Barrier::new(2);
    let mut results = in_parallel(&[1, 2, 3, 4], 2, |item| (pair.wait(), item * 10).1);
    results.sort_unstable();
    assert_eq!(results, [10, 20, 30, 40]);
}
