//! `volume snapshot diff`. A thread of the leader finds the differences, and waits while a page of them has not been fetched.

use crate::node::context::{Context, PEER_ALIVE, random_id, started};
use crate::node::controllers::projects::records::ProjectRecords;
use crate::node::controllers::snapshots::{current_view, find};
use crate::protocol::ANSWER_TIMEOUT;
use crate::snapshot_job::{DiffPage, DiffRequest, Difference};
use anyhow::{Context as _, Result, bail, ensure};
use brickraft_driver::{now, since, task, thread};
use brickraft_vocabulary::leases::MARGIN;
use brickraft_vocabulary::snapshot::Cut;
use brickraft_volume::apply::diff;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::mpsc::{self, error::TrySendError};

/// Differences that wait to be fetched.
const BUFFERED_MAX: usize = 4096;
/// A page ends with the difference that brings it to this size.
const PAGE_BYTES_MAX: usize = 256 << 10;
/// Diffs that run at once.
const RUNNING_MAX: usize = 8;

type Stream = mpsc::Receiver<Result<Difference>>;

#[derive(Default)]
pub struct Diffs {
    /// By the token of their next page.
    waiting: Rc<RefCell<BTreeMap<u64, Stream>>>,
    /// Each running diff has a reference.
    running: Rc<()>,
}

impl Diffs {
    /// The caller is an administrator.
    pub async fn answer(&self, cx: &Rc<Context>, records: &Rc<ProjectRecords>, request: DiffRequest) -> Result<DiffPage> {
        if let Some(leader) = cx.remote_leader().await? {
            return cx.ask_json(&cx.cluster.view(), leader, &request, ANSWER_TIMEOUT).await;
        }
        let mut stream = match request {
            DiffRequest::SnapshotDiff { volume, name, other } => self.start(cx, records, &volume, (&name, other.as_deref())).await?,
            DiffRequest::SnapshotDiffPage { token } => {
                self.waiting.borrow_mut().remove(&token).context("the diff has expired, or the leader has changed; run it again")?
            }
            _ => bail!("this request is not supported yet"),
        };
        let (mut page, mut bytes, began) = (DiffPage::default(), 0, now());
        while bytes < PAGE_BYTES_MAX
            && let Ok(next) = task::timeout(PEER_ALIVE.saturating_sub(since(began)), stream.recv()).await
        {
            let Some(difference) = next.transpose()? else { return Ok(page) };
            bytes += serde_json::to_vec(&difference)?.len();
            page.differences.push(difference);
        }
        let (token, waiting) = (*page.next.insert(random_id()), self.waiting.clone());
        waiting.borrow_mut().insert(token, stream);
        task::spawn(async move {
            task::sleep(ANSWER_TIMEOUT).await;
            waiting.borrow_mut().remove(&token);
        });
        Ok(page)
    }

    async fn start(
        &self,
        cx: &Rc<Context>,
        records: &Rc<ProjectRecords>,
        volume: &str,
        (name, other): (&str, Option<&str>),
    ) -> Result<Stream> {
        let view = current_view(cx).await?;
        let (first, second) = (find(&view, volume, name)?.clone(), other.map(|other| find(&view, volume, other)).transpose()?);
        if let Some(second) = second {
            ensure!(second.dir == first.dir, "{name} and {} are snapshots of different directories", second.name);
            ensure!(second.cut >= first.cut, "{} is older than {name}; name the older snapshot first", second.name);
        }
        ensure!(Rc::strong_count(&self.running) <= RUNNING_MAX, "{RUNNING_MAX} diffs are running; try again later");
        let (cuts, volume) = (first.cut..second.map_or(Cut::LIVE, |second| second.cut), started(&view, volume)?.clone());
        let (cx, records, running, (sender, stream)) = (cx.clone(), records.clone(), self.running.clone(), mpsc::channel(BUFFERED_MAX));
        task::spawn(async move {
            let (_running, errors) = (running, sender.clone());
            let found = records.sessions.with_client(&cx, &volume, move |client, _| {
                diff(client, cuts, (first.dir, &first.path), &|| !sender.is_closed(), &mut |difference| {
                    while let Err(TrySendError::Full(_)) = sender.try_send(Ok(difference.clone())) {
                        thread::sleep(MARGIN);
                    }
                })
            });
            if let Err(e) = found.await.and_then(|found| Ok(found?)) {
                let _ = errors.send(Err(e)).await;
            }
        });
        Ok(stream)
    }
}
