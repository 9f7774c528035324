//! The mount option `single-writer`: the mount's side of [`brickraft_management::writer`].

use super::{MountArgs, Parsed, lingering};
use anyhow::{Context, Result, bail, ensure};
use brickraft_client::net::ask_all;
use brickraft_fs::fuse::mounts;
use brickraft_fs::level::FormatLevel;
use brickraft_fs::volume::VolumeClient;
use brickraft_management::speaker::{Credential, Speaker};
use brickraft_management::writer::{Action, IN_USE, State, WriterRequest};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// How long a writer may take to answer a challenge, unless its `op-timeout` is shorter.
const TIMEOUT_MAX: Duration = Duration::from_secs(20);
/// How often within that time the writer reads its record.
const WRITER_POLLS: u32 = 4;
/// The same for a challenger.
const CHALLENGER_POLLS: u32 = 40;
/// Servers that are asked at once when the usual one has failed.
const SERVERS_MAX: usize = 16;

/// Dropping it gives up the right to write, so the mount must have delivered its changes by then.
pub(super) struct SingleWriter(Arc<Mutex<Writer>>);

struct Writer {
    client: Arc<VolumeClient>,
    speaker: Speaker,
    /// `VOLUME[/DIRECTORY]`.
    source: String,
    name: String,
    timeout: Duration,
    /// The index of the server that answered last.
    server: usize,
    has_been_writer: bool,
    is_released: bool,
}

fn lock(writer: &Mutex<Writer>) -> MutexGuard<'_, Writer> {
    writer.lock().expect("no panic holds it")
}

impl SingleWriter {
    /// `None` if the option is not given or does not apply. It asks no server.
    pub(super) fn new(client: &Arc<VolumeClient>, args: &MountArgs, dir: &Path, parsed: &Parsed) -> Result<Option<Self>> {
        let Some(host) = parsed.single_writer.as_ref().filter(|_| !parsed.mount.flags.read_only && !client.is_snapshot()) else {
            return Ok(None);
        };
        let volume = client.volume().volume;
        if volume.format_level() < FormatLevel::V4 {
            tracing::warn!("other mounts can write too: single-writer needs format level 4 (brickraft volume upgrade {})", volume.name);
        }
        Ok(Some(Self(Arc::new(Mutex::new(Writer {
            client: Arc::clone(client),
            speaker: Credential::find(parsed.credential.as_deref())?.map_or(Speaker::Anybody, Speaker::With),
            source: args.read_source(parsed)?.1,
            name: format!("{host}:{}", dir.display()),
            timeout: parsed.client.op_timeout.min(TIMEOUT_MAX),
            server: 0,
            has_been_writer: false,
            is_released: false,
        })))))
    }

    /// Becomes the writer, or fails if another mount is and answers.
    pub(super) fn acquire(&self) -> Result<()> {
        lock(&self.0).acquire()
    }

    /// Answers challenges from now on, for the file system `number`. After an eviction the process exits, which leaves a dead mount.
    pub(super) fn keep(&self, number: u64) {
        let (writer, pause, unique_name) = (Arc::clone(&self.0), lock(&self.0).timeout / WRITER_POLLS, lingering::unique_name(number));
        // A mount that lives on only as a copy in some container's namespace must not keep others out for ever.
        let is_abandoned = move || {
            unique_name.as_deref().is_some_and(lingering::is_mounted)
                && mounts().is_ok_and(|all| all.iter().all(|mount| mount.device != number))
        };
        std::thread::spawn(move || {
            loop {
                let evicted = lock(&writer).poll(&is_abandoned);
                if evicted.inspect_err(|e| tracing::debug!("{e:#}")).unwrap_or(false) {
                    tracing::error!(
                        "another mount has taken over as the single writer: this one ends, and its undelivered changes are lost"
                    );
                    // After any other status a supervisor would start it again.
                    std::process::exit(0);
                }
                std::thread::sleep(pause);
            }
        });
    }
}

impl Drop for SingleWriter {
    fn drop(&mut self) {
        lock(&self.0).release().unwrap_or_else(|e| tracing::warn!("the next writer may have to wait: {e:#}"));
    }
}

impl Writer {
    fn send(&mut self, action: Action) -> Result<State> {
        let request = |action| WriterRequest::Writer { source: self.source.clone(), key: Some(self.client.session_key()), action };
        let (servers, timeout) = (self.client.volume().servers, TIMEOUT_MAX / WRITER_POLLS);
        ensure!(!servers.is_empty(), "no server is known");
        let patience = if matches!(action, Action::Get) { self.timeout / WRITER_POLLS } else { timeout };
        let (probe, request, speaker) = (request(Action::Get), request(action), self.speaker.clone());
        let answer = request.send(&speaker, &servers[self.server % servers.len()], patience).or_else(|failure| {
            // Trying hung servers in turn would outlast a challenge.
            let mut answers = ask_all(&servers[..servers.len().min(SERVERS_MAX)], move |server| probe.send(&speaker, server, timeout));
            self.server = answers.find(|(_, answer)| answer.is_ok()).ok_or(failure)?.0;
            request.send(&self.speaker, &servers[self.server], timeout)
        });
        answer.with_context(|| format!("ask for the writer of {}", self.source))
    }

    fn is_enforced(&self) -> bool {
        self.client.volume().volume.format_level() >= FormatLevel::V4
    }

    fn is_own(&self, state: &State) -> bool {
        state.writer.as_ref().is_some_and(|writer| writer.session == self.client.session_key().session())
    }

    fn take(&self, revision: u64) -> Action {
        Action::Take { revision, name: self.name.clone(), timeout_ms: self.timeout.as_millis() as u64 }
    }

    /// It counts successful reads instead of time, so an outage of the servers does not count against the current writer.
    fn acquire(&mut self) -> Result<()> {
        if !self.is_enforced() {
            return Ok(());
        }
        let (mut state, mut challenge, mut polls) = (self.send(Action::Get)?, None, 0);
        let first = state.revision;
        while !self.is_own(&state) {
            let revision = state.revision;
            let action = match state.writer {
                _ if state.is_evicted => bail!("{} {IN_USE} another mount", self.source),
                None => self.take(revision),
                Some(writer) if revision == first && writer.name == self.name => Action::Remove { revision },
                Some(writer) if revision == first && !writer.is_challenged => Action::Challenge { revision },
                Some(writer) if !writer.is_challenged || *challenge.get_or_insert(revision) != revision => {
                    bail!("{} {IN_USE} {}; unmount it there first", self.source, writer.name)
                }
                Some(_) if polls == CHALLENGER_POLLS => Action::Remove { revision },
                Some(writer) => {
                    std::thread::sleep(Duration::from_millis(writer.timeout_ms).min(TIMEOUT_MAX) / CHALLENGER_POLLS);
                    polls += 1;
                    Action::Get
                }
            };
            state = self.send(action)?;
        }
        tracing::info!("this mount is the single writer of {}", self.source);
        Ok(())
    }

    /// Answers a challenge. Returns whether this mount was evicted.
    fn poll(&mut self, is_abandoned: impl Fn() -> bool) -> Result<bool> {
        if self.is_released || !self.is_enforced() {
            return Ok(false);
        }
        let state = self.send(Action::Get)?;
        self.has_been_writer |= self.is_own(&state);
        let is_replaced = self.has_been_writer && state.writer.is_some() && !self.is_own(&state);
        // The record is missing if the store was restored, or the volume upgraded.
        if state.writer.is_none_or(|writer| writer.is_challenged) && !state.is_evicted && !is_abandoned() {
            self.send(self.take(state.revision))?;
        }
        Ok(state.is_evicted || is_replaced)
    }

    fn release(&mut self) -> Result<()> {
        self.is_released = true;
        if !self.is_enforced() {
            return Ok(());
        }
        let mut state = self.send(Action::Get)?;
        while self.is_own(&state) {
            state = self.send(Action::Remove { revision: state.revision })?;
        }
        Ok(())
    }
}
