//! Thousands of mounts that do nothing, and one that works beside them. An idle mount is represented by its session
//! connection, which is all that a real one keeps open.

mod busy;
mod failover;

use crate::circumstances::{Circumstances, load_average};
use crate::kv::{build, root};
use crate::proc::{cpu_us, memory};
use crate::servers::{Place, Server};
use anyhow::{Context, Result, bail, ensure};
use brickraft_net::frame::{Frame, FrameReader, Preface, encode, write_all};
use brickraft_vocabulary::fop::{Fop, Gfid, Reply};
use brickraft_vocabulary::key::SessionKey;
use brickraft_vocabulary::wire::{Behind, ClientHello, ClientMessage, FEATURES, ServerMessage, SessionHello, VERSION};
use bytes::Bytes;
use clap::Args;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use serde_json::Value;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::net::TcpSocket;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinSet, LocalSet};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Mounts that do nothing
    #[arg(long, default_value_t = 10_000)]
    sessions: u32,
    /// Keeps the mounts busy instead, and compares their throughput with that of 16
    #[arg(long)]
    busy: bool,
    /// Freezes their primary instead, and counts their connections. Each mount takes about six threads and descriptors
    #[arg(long, conflicts_with = "busy")]
    failover: bool,
    /// Seconds for which the server's processor time or the throughput is counted. Idle mounts get a heartbeat every 30
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Operations of each kind by the mount that works
    #[arg(long, default_value_t = 2000)]
    operations: u32,
    /// This brickraft program instead of one built now
    #[arg(long)]
    brickraft: Option<PathBuf>,
    /// Where data lies, instead of target/perf-data
    #[arg(long)]
    data: Option<PathBuf>,
}

/// Sessions from one address: each takes two of its ports.
const SESSIONS_OF_ADDRESS: u32 = 10_000;
/// Sessions that are opened at the same time.
const OPENING_MAX: usize = 64;
/// Descriptors for everything but the sessions.
const FILES: u64 = 1000;
const VOLUME: &str = "sessions";

/// What the mounts want to talk to.
#[derive(Clone, Copy, Debug)]
struct Target {
    server: SocketAddr,
    brick: u64,
    epoch: u64,
}

/// A mount's connection for operations.
struct Calls {
    read: FrameReader<OwnedReadHalf>,
    write: OwnedWriteHalf,
    epoch: u64,
    last: u64,
}

async fn connect(target: Target, number: u32, preface: Preface, hello: &impl Serialize) -> Result<(OwnedReadHalf, OwnedWriteHalf)> {
    let socket = TcpSocket::new_v4()?;
    let host = u8::try_from(number / SESSIONS_OF_ADDRESS + 1).context("too many sessions for addresses 127.1.0.1 to 127.1.0.255")?;
    socket.bind((Ipv4Addr::new(127, 1, 0, host), 0).into())?;
    let stream = socket.connect(target.server).await?;
    stream.set_nodelay(true)?;
    let (read, mut write) = stream.into_split();
    let hello = encode(0, &postcard::to_vec(hello)?, 0);
    write_all(&mut write, &mut [Bytes::copy_from_slice(&preface.bytes()), hello]).await?;
    Ok((read, write))
}

impl Calls {
    async fn open(target: Target, number: u32) -> Result<Self> {
        let hello =
            ClientHello { brick: target.brick, session: session(number), silence_ms: None, key: None, was_alone: None, reclaims: None };
        let (read, write) = connect(target, number, Preface::Client, &hello).await?;
        let mut calls = Self { read: FrameReader::new(read), write, epoch: target.epoch, last: 0 };
        match calls.say(&ClientMessage::Session { version: VERSION, features: FEATURES }).await? {
            Ok(Reply::Session { .. }) => Ok(calls),
            other => bail!("the server greets with {other:?}"),
        }
    }

    async fn say(&mut self, message: &ClientMessage) -> Result<ServerMessage> {
        write_all(&mut self.write, &mut [encode(self.last, &message.encode(Behind::default()), 0)]).await?;
        let Frame { head, .. } = self.read.next().await?.context("the server has hung up")?;
        Ok(postcard::from_bytes(&head)?)
    }

    async fn call(&mut self, fop: Fop) -> Result<()> {
        self.last += 1;
        let (op, acked) = (self.last, self.last - 1);
        let answer = self.say(&ClientMessage::Op { op, acked, retry: false, epoch: self.epoch, fence: 0, fop }).await?;
        answer.map(drop).map_err(|e| anyhow::anyhow!("the server refuses: {e:?}"))
    }
}

/// Answers what the server says by itself, as long as it does.
async fn listen(read: OwnedReadHalf, mut write: OwnedWriteHalf) -> Result<()> {
    let mut read = FrameReader::new(read);
    while let Some(frame) = read.next().await? {
        write_all(&mut write, &mut [encode(frame.id, &[], 0)]).await?;
    }
    bail!("the server has hung up")
}

const fn session(number: u32) -> u64 {
    0x5e55_0000_0000 + number as u64
}

/// How long operations of one mount take, in microseconds: the median and the 99th percentile.
struct Latency {
    look: (u64, u64),
    make: (u64, u64),
}

async fn work(calls: &mut Calls, operations: u32, round: u8) -> Result<Latency> {
    let (mut look, mut make) = (Vec::new(), Vec::new());
    for n in 0..operations {
        let began = Instant::now();
        calls.call(Fop::GetAttr { gfid: Gfid::ROOT }).await?;
        look.push(began.elapsed());
        let mut gfid = [round; 16];
        gfid[12..].copy_from_slice(&n.to_le_bytes());
        let name = format!("{round}-{n}").into();
        let began = Instant::now();
        calls.call(Fop::MkDir { parent: Gfid::ROOT, name, gfid: Gfid(gfid), mode: 0o755, uid: 0, gid: 0 }).await?;
        make.push(began.elapsed());
    }
    let middle_and_end = |mut all: Vec<Duration>| {
        all.sort_unstable();
        let at = |share: usize| all.get((all.len() * share / 100).min(all.len().saturating_sub(1))).map_or(0, |d| d.as_micros() as u64);
        (at(50), at(99))
    };
    Ok(Latency { look: middle_and_end(look), make: middle_and_end(make) })
}

/// A mount that does nothing but listen until the server hangs up. It says once when it is there.
async fn idle(target: Target, number: u32, opening: Rc<Semaphore>, there: mpsc::UnboundedSender<()>) -> Result<()> {
    let turn = opening.acquire().await?;
    let hello = SessionHello { key: SessionKey::new(u128::from(number).to_le_bytes()), bricks: [(target.brick, target.epoch)].into() };
    let (read, write) = connect(target, number, Preface::Session, &hello).await?;
    read.readable().await?;
    drop(turn);
    there.send(())?;
    listen(read, write).await
}

async fn measure(options: &Options, target: Target, pid: u32) -> Result<String> {
    if options.busy {
        return busy::compare(target, options.sessions, Duration::from_secs(options.seconds)).await;
    }
    let mut worker = Calls::open(target, 0).await?;
    let alone = work(&mut worker, options.operations, 1).await?;
    let (before, idle_cpu) = (memory(&[pid])?, cpu_of(pid, options.seconds).await?);
    let opening = Rc::new(Semaphore::new(OPENING_MAX));
    let (there, mut opened) = mpsc::unbounded_channel();
    let mut mounts = JoinSet::new();
    let (began, cpu_before) = (Instant::now(), cpu_us(&[pid])?);
    for number in 1..=options.sessions {
        mounts.spawn_local(idle(target, number, opening.clone(), there.clone()));
    }
    let mut open = 0;
    while open < options.sessions {
        tokio::select! {
            Some(()) = opened.recv() => open += 1,
            Some(ended) = mounts.join_next() => ended?.with_context(|| format!("with {open} mounts open"))?,
        }
    }
    let (took, cpu_opening) = (began.elapsed(), cpu_us(&[pid])? - cpu_before);
    let cpu = cpu_of(pid, options.seconds).await?;
    let after = memory(&[pid])?;
    let beside = work(&mut worker, options.operations, 2).await?;
    if let Some(ended) = mounts.try_join_next() {
        ended?.context("a mount that did nothing")?;
    }
    let row = |what: &str, l: &Latency| format!("| {what} | {} | {} | {} | {} |\n", l.look.0, l.look.1, l.make.0, l.make.1);
    Ok(format!(
        "{open} idle mounts: {:.1} KiB of the server's memory each ({:.1} MiB before, {:.1} MiB with them), {:.1}% of a processor for all \
         ({:.1}% before).\nOpened in {:.1} s, {:.0} us of the server's processor time each.\n\n\
         | one mount that works, us | GetAttr, median | 99% | MkDir, median | 99% |\n|---|---|---|---|---|\n{}{}",
        (after - before).rss as f64 / 1024.0 / f64::from(open.max(1)),
        before.rss as f64 / f64::from(1 << 20),
        after.rss as f64 / f64::from(1 << 20),
        cpu * 100.0,
        idle_cpu * 100.0,
        took.as_secs_f64(),
        cpu_opening as f64 / f64::from(open.max(1)),
        row("alone", &alone),
        row("beside the idle ones", &beside),
    ))
}

/// The share of one processor that a process takes while nobody asks it for anything.
async fn cpu_of(pid: u32, seconds: u64) -> Result<f64> {
    let (before, began) = (cpu_us(&[pid])?, Instant::now());
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    Ok((cpu_us(&[pid])? - before) as f64 / began.elapsed().as_micros() as f64)
}

/// Lets this process, and the server that it starts, have enough open files.
pub(crate) fn raise_files(connections: u32) -> Result<()> {
    let (wanted, now) = (u64::from(connections) + FILES, getrlimit(Resource::Nofile));
    let enough = |limit: Option<u64>| limit.is_none_or(|n| n >= wanted);
    let maximum = if enough(now.maximum) { now.maximum } else { Some(wanted) };
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).with_context(|| {
        format!("this takes {wanted} open files, and the limit is {}: ulimit -Hn {wanted}", now.maximum.unwrap_or(u64::MAX))
    })
}

/// The volume's one brick, and its group's epoch once it serves.
fn target(place: &Place<'_>, server: &Server) -> Result<Target> {
    place.until("the brick serves", || place.states() == ["primary"])?;
    let json = |words: &[&str]| -> Result<Value> { Ok(serde_json::from_str(&place.ask(words)?)?) };
    let info = json(&["--json", "volume", "info", VOLUME])?;
    let status = json(&["--json", "volume", "status", VOLUME])?;
    let brick = info[0]["bricks"][0]["id"].as_str().context("no brick's id in volume info")?;
    let epoch = status[0]["epochs"][0].as_u64().context("no epoch in volume status")?;
    Ok(Target { server: format!("{}:24007", server.host).parse()?, brick: u64::from_str_radix(brick, 16)?, epoch })
}

fn on_one_server(options: &Options, place: &Place<'_>) -> Result<String> {
    let server = place.server(1)?;
    place.ask(&["volume", "create", VOLUME, &format!("{}:{}", server.host, place.dir.join("brick").display()), "force"])?;
    place.ask(&["volume", "start", VOLUME])?;
    let target = target(place, &server)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, measure(options, target, server.child.id()))
}

/// Runs the measurement, and prints it.
pub(crate) fn run(options: &Options) -> Result<()> {
    ensure!(options.operations > 0, "--operations: at least 1");
    raise_files(options.sessions.saturating_mul(if options.failover { 6 } else { 1 }))?;
    let directory = root().join("target");
    let program = match &options.brickraft {
        Some(path) => path.canonicalize().with_context(|| format!("{}", path.display()))?,
        None => build(&directory)?,
    };
    let data = options.data.clone().unwrap_or_else(|| directory.join("perf-data"));
    fs::create_dir_all(&data)?;
    let dir = tempfile::Builder::new().prefix("sessions").tempdir_in(&data)?;
    let mut circumstances = Circumstances::now(load_average())?;
    let place = Place { program: &program, dir: dir.path() };
    let result = if options.failover { failover::measure(&place, options.sessions) } else { on_one_server(options, &place) };
    circumstances.ended();
    println!("{}\n{}", result?, circumstances.text());
    Ok(())
}
