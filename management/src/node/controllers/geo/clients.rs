//! The blocking clients that read and write the volume, for use on the management thread.

use super::side::Side;
use crate::geo::Session;
use crate::node::context::{PEER_ANSWER, Worker, retry, started};
use anyhow::{Context as _, Result, bail};
use brickraft_driver::sync::mpsc as blocking;
use brickraft_driver::thread;
use brickraft_vocabulary::fop::{Bucket, Gfid};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::query::{Answer, Query};
use brickraft_volume::OpenError;
use brickraft_volume::apply::{Applier, ApplyError, Cursor, Observer, Source, WHOLE_VOLUME};
use brickraft_volume::maintenance::Maintenance;
use brickraft_volume::network::Network;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{mpsc, oneshot};

/// Of the threads, and of the reader's session in the volume's record.
const NAME: &str = "geo";

async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let (done, result) = oneshot::channel();
    thread::spawn(NAME, move || drop(done.send(work())))?;
    result.await?
}

/// Ending a session blocks too, so the client is dropped on another thread.
pub struct Client<T: Send + Sync + 'static>(Option<Arc<T>>);

type Open<T> = fn(Box<dyn Network>, &[String], &str) -> Result<T, OpenError>;

impl<T: Send + Sync + 'static> Client<T> {
    async fn open(side: &Side, open: Open<T>) -> Result<Self> {
        let (network, servers, name) = (side.cx.network.for_volumes(), side.servers(), side.name()?);
        started(&side.cx.cluster.view(), &name)?;
        on_thread(move || Ok(Self(Some(Arc::new(open(network, &servers, &name)?))))).await
    }

    fn get(&self) -> &Arc<T> {
        self.0.as_ref().expect("until it is dropped")
    }

    pub async fn run<R: Send + 'static>(&self, work: impl FnOnce(&T) -> Result<R> + Send + 'static) -> Result<R> {
        let client = self.get().clone();
        on_thread(move || work(&client)).await
    }
}

impl<T: Send + Sync + 'static> Drop for Client<T> {
    fn drop(&mut self) {
        let client = self.0.take();
        let _ = thread::spawn(NAME, move || drop(client));
    }
}

pub type Reader = Client<Maintenance>;

impl Reader {
    pub async fn new(side: &Side) -> Result<Self> {
        let reader = Self::open(side, Maintenance::open).await?;
        if side.volume(&side.cx.cluster.view())?.options().squash().is_on() {
            side.cx.cluster.change_volume(&side.name()?, |volume| Ok(volume.workers.insert(NAME.into(), reader.get().session()))).await?;
            // A group refuses this query until it has heard that the session is exempt.
            retry(PEER_ANSWER, Side::INTERVAL, async || reader.has_changed(Cut::LIVE).await).await?;
        }
        Ok(reader)
    }

    async fn ask(&self, query: Query) -> Result<Answer> {
        self.run(move |client| Ok(client.ask(&[query])?.pop().context("no answer")??.0)).await.context("read the volume")
    }

    /// Whether anything may have changed after a snapshot.
    pub async fn has_changed(&self, since: Cut) -> Result<bool> {
        let mut first = Bucket(0);
        loop {
            match self.ask(Query::ChangedBuckets { cuts: since..Cut::LIVE, first, last: Bucket(u16::MAX) }).await? {
                Answer::Buckets(found, Some(next)) if found.is_empty() => first = next,
                Answer::Buckets(found, _) => return Ok(!found.is_empty()),
                other => bail!("unexpected answer {other:?}"),
            }
        }
    }

    pub async fn is_empty(&self, cut: Cut) -> Result<bool> {
        let mut cursor = None;
        loop {
            match self.ask(Query::List { cut, dir: Gfid::ROOT, cursor }).await? {
                Answer::Entries(found, next @ Some(_)) if found.is_empty() => cursor = next,
                Answer::Entries(found, _) => return Ok(found.is_empty()),
                other => bail!("unexpected answer {other:?}"),
            }
        }
    }
}

/// Passes the applier's cursors to the management thread, and stops it when nobody waits there.
struct Checkpoints(mpsc::UnboundedSender<(Cursor, blocking::Sender<()>)>);

impl Observer for Checkpoints {
    fn go_on(&mut self) -> bool {
        !self.0.is_closed()
    }

    fn checkpoint(&mut self, cursor: &Cursor) -> Result<(), String> {
        let (done, stored) = blocking::channel();
        let _ = self.0.send((cursor.clone(), done));
        stored.recv().map_err(|_| "the attempt has ended".into())
    }
}

pub type Writer = Client<Mutex<Applier>>;

impl Writer {
    /// Shuts all other sessions out of the live tree, and applies `edit` in the same transaction.
    pub async fn claim(side: &Side, edit: &dyn Fn(&mut Session)) -> Result<(Self, Session)> {
        let writer = Self::open(side, |network, servers, name| Applier::open(network, servers, name).map(Mutex::new)).await?;
        let session = side
            .try_update(&|session, volume| {
                edit(session);
                Ok(writer.get().lock().unwrap_or_else(PoisonError::into_inner).claim(volume, WHOLE_VOLUME)?)
            })
            .await?;
        Ok((writer, session))
    }

    /// Runs the applier, which continues past a cursor once `store` has succeeded with it.
    pub async fn write(
        &self,
        work: impl FnOnce(&mut Applier, &mut dyn Observer) -> Result<Cursor, ApplyError> + Send + 'static,
        store: impl AsyncFn(Cursor) -> Result<()>,
    ) -> Result<Cursor> {
        let (cursors, mut queue) = mpsc::unbounded_channel();
        let run = self.run(|applier| Ok(work(&mut applier.lock().unwrap_or_else(PoisonError::into_inner), &mut Checkpoints(cursors))?));
        let store_all = async {
            while let Some((cursor, done)) = queue.recv().await {
                store(cursor).await?;
                let _ = done.send(());
            }
            Ok(())
        };
        Ok(futures_util::future::try_join(run, store_all).await?.0)
    }

    /// The paths of the files that a finished plan has left with gaps.
    pub async fn damaged_files(&self, cursor: &Cursor) -> Result<Vec<String>> {
        let cursor = cursor.clone();
        self.run(move |applier| Ok(applier.lock().unwrap_or_else(PoisonError::into_inner).damaged_files(&cursor))).await
    }

    /// Returns the live tree to the session's base, and records what could not be read of that.
    pub async fn undo(&self, side: &Side, session: &Session) -> Result<()> {
        let cut = session.base.as_ref().context("the session has no snapshot")?.cut;
        let undone = self.write(move |applier, observer| applier.undo(cut, &[], observer), async |_| Ok(())).await;
        let paths = self.damaged_files(&undone.context("return to the last complete snapshot")?).await?;
        if !paths.is_empty() {
            side.update(&|session| {
                session.damage.paths.retain(|known| !paths.contains(known));
                session.damage.paths.extend_from_slice(&paths);
                session.is_incomplete = true;
            })
            .await?;
        }
        Ok(())
    }
}
