//! A server's part of a migration. Each request runs on a thread of its own, one at a time for each brick, for as long as it takes.

mod data;
mod obstacles;
mod phases;
mod reach;
mod read;
mod signature;
pub(crate) mod tree;

pub use reach::Reach;

use crate::protocol::{Job, Request, decode_request, encode};
use anyhow::{Result, ensure};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;
use tree::{Step, Tree};

/// How long a call waits for its result.
const POLL: Duration = Duration::from_secs(1);

/// The state of a request.
#[derive(Debug)]
pub enum Poll {
    /// Send it again. It has changed this many objects so far.
    Pending(u64),
    /// Its answer.
    Ready(Bytes),
}

/// What an agent remembers of a brick between requests.
#[derive(Default)]
pub(crate) struct Session {
    /// The job that has begun, and the lock of our brick. A restart may lose staged changes, and it loses this too.
    staging: Option<(Job, Option<File>)>,
    listing: Option<read::Listing>,
}

enum Slot {
    Idle(Session),
    Running(Arc<AtomicU64>),
    /// With the call's ID.
    Done(Session, u64, Result<Bytes>),
}

/// See the module's text.
#[derive(Default)]
pub struct Agent {
    bricks: Mutex<BTreeMap<PathBuf, Slot>>,
    finished: Condvar,
}

impl Agent {
    fn bricks(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Slot>> {
        self.bricks.lock().expect("no panic holds it")
    }

    /// Starts `request` on the brick at `path`, unless the call `id` has started it, and waits a second for its answer.
    ///
    /// # Errors
    /// The request has failed.
    pub fn call(self: &Arc<Self>, path: &Path, id: u64, request: &Bytes, reach: Reach) -> Result<Poll> {
        let mut bricks = self.bricks();
        loop {
            let is_running = |bricks: &mut BTreeMap<_, _>| matches!(bricks.get(path), Some(Slot::Running(_)));
            bricks = self.finished.wait_timeout_while(bricks, POLL, is_running).expect("no panic holds it").0;
            if let Some(Slot::Running(progress)) = bricks.get(path) {
                return Ok(Poll::Pending(progress.load(Ordering::Relaxed)));
            }
            let session = match bricks.remove(path) {
                Some(Slot::Done(session, done, result)) if done == id => {
                    if session.staging.is_some() || session.listing.is_some() {
                        bricks.insert(path.into(), Slot::Idle(session));
                    }
                    return result.map(Poll::Ready);
                }
                Some(Slot::Idle(session) | Slot::Done(session, ..)) => session,
                _ => Session::default(),
            };
            bricks.insert(path.into(), self.start(session, path.into(), id, request.clone(), reach)?);
        }
    }

    fn start(self: &Arc<Self>, mut session: Session, path: PathBuf, id: u64, request: Bytes, reach: Reach) -> Result<Slot> {
        let (agent, progress) = (self.clone(), Arc::<AtomicU64>::default());
        let slot = Slot::Running(progress.clone());
        std::thread::Builder::new().name("migration".into()).spawn(move || {
            let result = session.answer(&path, &request, reach, &|| Ok(_ = progress.fetch_add(1, Ordering::Relaxed)));
            agent.bricks().insert(path, Slot::Done(session, id, result));
            agent.finished.notify_all();
        })?;
        Ok(slot)
    }
}

impl Session {
    pub(crate) fn answer(&mut self, path: &Path, request: &Bytes, reach: Reach, step: Step<'_>) -> Result<Bytes> {
        let (job, request, options) = decode_request(request)?;
        let source = &read::Source::new(job.from, options);
        ensure!(rustix::process::geteuid().is_root(), "`brickraft server` must run as root there, to read and set trusted.* attributes");
        let is_new = job.from == crate::Format::Plain && !path.exists();
        match request {
            Request::Inspect if is_new => return Ok(encode(&phases::inspect_disk(path)?)),
            Request::FreeInodes if is_new => return Ok(encode(&phases::free_inodes(path)?)),
            Request::Begin { .. } if is_new => phases::inspect_disk(path).and_then(|_| Ok(std::fs::create_dir_all(path)?))?,
            Request::Discard if is_new => return Ok(encode(&())),
            Request::Apply(_) | Request::Copy(_) | Request::Prepare => {
                let is_current = self.staging.as_ref().is_some_and(|(begun, _)| *begun == job);
                ensure!(is_current, "its server has restarted, or another command has taken over this migration");
            }
            _ => {}
        }
        let tree = &Tree::open(path, step)?;
        reach.check(tree)?;
        if matches!(request, Request::Begin { .. }) {
            phases::inspect(tree, path, job)?;
        }
        if matches!(request, Request::Begin { .. } | Request::Discard | Request::Switch(..)) {
            *self = Self::default();
        }
        match request {
            Request::Inspect => return Ok(encode(&phases::inspect(tree, path, job)?)),
            Request::FreeInodes => return Ok(encode(&phases::free_inodes(path)?)),
            Request::List { dirs, after } => return Ok(encode(&read::list(tree, source, &dirs, after, &mut self.listing)?)),
            Request::Find(queries) => return Ok(encode(&read::find(tree, source, &queries)?)),
            Request::Read(transfers) => return Ok(encode(&data::read(tree, transfers)?)),
            Request::Verify(paths) => return Ok(encode(&signature::verify(tree, path, job.from, &paths, step)?)),
            Request::Begin { brick, incarnation } => self.staging = Some((job, phases::begin(tree, path, job, brick, incarnation)?)),
            Request::Apply(ops) => tree.apply_all(&ops)?,
            Request::Copy(transfers) => transfers.iter().try_for_each(|transfer| data::copy(tree, transfer))?,
            Request::Prepare => phases::prepare(tree, job)?,
            Request::Discard => phases::discard(tree, job)?,
            Request::Switch(root, tags) => phases::switch(tree, job, root, tags)?,
            Request::Commit { is_arbiter } => phases::commit(tree, job, is_arbiter)?,
        }
        Ok(encode(&()))
    }
}
