//! The serving process's side of `brickraft remount`. It pauses the mount, delivers the deferred changes, saves its state, and executes the
//! new program. So its process id, namespaces, cgroup and log stay the same. After any failure before that, it goes on serving.

use super::descriptors::{Descriptors, Role};
use super::process;
use anyhow::{Context, Result, bail, ensure};
use brickraft_fs::fuse::{Connection, Fillers, JournalFile, Paused};
use brickraft_fs::journal::VERSION;
use brickraft_fs::level::FormatLevel;
use brickraft_fs::volume::VolumeClient;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long each attempt to pause may take, in seconds. The mount serves in between, because a running request may need a parked one.
const PAUSES: [u64; 4] = [1, 2, 4, 13];
const BETWEEN_PAUSES: Duration = Duration::from_millis(100);
/// How long the servers may take to confirm the deferred changes, a requester to send its request, and the program to start.
const WAIT_MAX: Duration = Duration::from_secs(20);
const POLL: Timespec = Timespec { tv_sec: 0, tv_nsec: 1_000_000 };
const MESSAGE_BYTES_MAX: u64 = 64 << 10;

/// What goes over the control socket, as JSON, in this order.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    /// The request.
    Remount { program: PathBuf },
    /// The mount is pausing, and needs these until the next message.
    Fill(Fillers),
    /// From the new program: it serves the mount.
    Done { pid: u32 },
    /// The old program goes on.
    Refused { reason: String },
}

pub(super) fn send(mut stream: &UnixStream, message: &Message) -> Result<()> {
    Ok(stream.write_all(&serde_json::to_vec(message)?)?)
}

pub(super) fn receive(stream: &UnixStream) -> serde_json::Result<Message> {
    Message::deserialize(&mut serde_json::Deserializer::from_reader(stream.take(MESSAGE_BYTES_MAX)))
}

/// What a serving process passes on.
pub(super) struct Handover {
    pub(super) client: Arc<VolumeClient>,
    pub(super) connection: Connection,
    /// Its command line, without the program.
    pub(super) words: Vec<OsString>,
    /// Of a supervised mount. Others have one only during the handover.
    pub(super) journal: Option<OwnedFd>,
    pub(super) supervisor: Option<OwnedFd>,
}

impl Handover {
    /// Serves requests, one at a time, until one succeeds.
    pub(super) fn listen(&self, listener: &UnixListener) {
        for stream in listener.incoming() {
            let Ok(stream) = stream else {
                std::thread::sleep(BETWEEN_PAUSES);
                continue;
            };
            let Err(e) = self.serve(&stream);
            tracing::warn!("the mount was not handed over: {e:#}");
            let _ = send(&stream, &Message::Refused { reason: format!("{e:#}") });
        }
    }

    fn serve(&self, stream: &UnixStream) -> Result<std::convert::Infallible> {
        let user = rustix::net::sockopt::socket_peercred(stream)?.uid;
        ensure!(user == rustix::process::geteuid(), "only the user who mounted it may remount it");
        stream.set_read_timeout(Some(WAIT_MAX))?;
        let Message::Remount { program } = receive(stream).context("read the request")? else { bail!("not a request") };
        self.check(&program)?;
        self.check_level(&program)?;
        let paused = self.pause(stream)?;
        // Nobody serves the mount while the program starts, so it must be able to start during the pause.
        self.check(&program)?;
        let failed = self.execute(&program, &paused, stream);
        if self.journal.is_none() {
            self.client.journal().set_store(None);
        }
        self.client.save();
        failed
    }

    /// Has `program` confirm that it can take over.
    fn check(&self, program: &Path) -> Result<()> {
        Self::ask(program, self.command(program), format!("--can-resume={VERSION}")).map(drop)
    }

    /// An earlier release confirms without knowing the volume, whose bricks would then refuse it.
    fn check_level(&self, program: &Path) -> Result<()> {
        let said = Self::ask(program, Command::new(program), "--version".into())?;
        let (release, needed) = (said.split_whitespace().nth(1).unwrap_or_default(), self.client.volume().volume.mount_level());
        let name = program.display();
        ensure!(FormatLevel::of_release(release) >= needed, "{name} is release {release}, which is too old for format level {needed}");
        Ok(())
    }

    /// The output of `program` with one more argument.
    fn ask(program: &Path, mut command: Command, argument: String) -> Result<String> {
        let ((done, output), name) = (std::sync::mpsc::channel(), program.display());
        std::thread::Builder::new().spawn(move || done.send(command.arg(argument).output()))?;
        let hangs = || format!("{name} does not start: keep the program and the credential on a local disk, not on the volume");
        let checked = output.recv_timeout(WAIT_MAX).ok().with_context(hangs)?;
        let checked = checked.with_context(|| format!("run {name} in the mount's namespace"))?;
        ensure!(checked.status.success(), "{name} cannot take over: {}", String::from_utf8_lossy(&checked.stderr).trim());
        Ok(String::from_utf8_lossy(&checked.stdout).into_owned())
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.arg0(program.with_file_name("brickraft")).args(&self.words);
        command
    }

    fn pause(&self, stream: &UnixStream) -> Result<Paused<'_>> {
        let fillers = self.connection.fillers()?;
        for (attempt, seconds) in PAUSES.into_iter().enumerate() {
            let (paused, began) = (self.connection.pause(), Instant::now());
            if attempt == 0 {
                send(stream, &Message::Fill(fillers.clone()))?;
            }
            while began.elapsed().as_secs() < seconds {
                if paused.is_complete(&fillers) {
                    return Ok(paused);
                }
                ensure!(poll(&mut [PollFd::new(stream, PollFlags::IN)], Some(&POLL)) != Ok(1), "the request was withdrawn");
            }
            drop(paused);
            std::thread::sleep(BETWEEN_PAUSES);
        }
        bail!("calls in progress did not finish within {} s; check the servers (brickraft status)", PAUSES.iter().sum::<u64>())
    }

    fn execute(&self, program: &Path, paused: &Paused<'_>, stream: &UnixStream) -> Result<std::convert::Infallible> {
        let journal = match &self.journal {
            Some(journal) => journal.try_clone()?,
            None => process::start_journal(&self.client)?,
        };
        self.client.hand_over(WAIT_MAX)?;
        paused.hand_over();
        JournalFile::check(&journal)?;
        let input = Descriptors::of(&[
            (Role::Device, Some(self.connection.device())),
            (Role::Journal, Some(journal.as_fd())),
            (Role::RingMemory, self.connection.ring_memory()),
            (Role::Supervisor, self.supervisor.as_ref().map(AsFd::as_fd)),
            (Role::Requester, Some(stream.as_fd())),
        ])?
        .as_input()?;
        let e = self.command(program).arg("--inherit").stdin(input.try_clone()?).exec();
        // The attempt has made `input` our standard input, and restored the default action of SIGPIPE. A handler is never uninstalled.
        drop(Descriptors::receive(input));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        drop(runtime.block_on(async { tokio::signal::unix::signal(tokio::signal::unix::SignalKind::pipe()) }));
        Err(e).with_context(|| format!("execute {}", program.display()))
    }
}
