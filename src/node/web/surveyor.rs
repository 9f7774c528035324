//! Where the page's facts and their verdict come from.

use crate::node::admin::Admin;
use crate::node::survey::survey_etcd;
use crate::survey::{Finding, Kind, Remedy, Severity, judge_etcd};
use anyhow::{Context, Result};
use brickraft_engine::member::MemberHandle;
use brickraft_management::internal::status::{ClusterStatus, Verdict};
use brickraft_net::peers::PeerTls;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// How long the management thread may take. It gives other servers less than a second.
const ANSWER: Duration = Duration::from_secs(5);
/// The reporter alone asks, and waits for its answer.
const ASKED_MAX: usize = 1;

/// The member's end of the way to the management thread.
pub(in crate::node) type Asking = mpsc::Sender<oneshot::Sender<Result<ClusterStatus>>>;
/// The other end.
pub(in crate::node) type Asked = mpsc::Receiver<oneshot::Sender<Result<ClusterStatus>>>;

pub(in crate::node) fn channel() -> (Asking, Asked) {
    mpsc::channel(ASKED_MAX)
}

/// Who makes surveys.
pub(in crate::node) enum Surveyor {
    /// The management thread, as for `brickraft status`.
    Bricks(Asking),
    /// The member itself: it was started as `etcd`.
    Etcd(MemberHandle, Option<PeerTls>),
}

impl Surveyor {
    /// The verdict, and the facts if there are any.
    pub(super) async fn survey(&self) -> (Verdict, Option<ClusterStatus>) {
        match self {
            Self::Etcd(member, tls) => {
                let survey = survey_etcd(member, tls.as_ref()).await;
                let (verdict, mut status) = (Verdict::of(judge_etcd(&survey).findings), ClusterStatus::default());
                status.survey = survey;
                (verdict, Some(status))
            }
            Self::Bricks(bricks) => match ask(bricks).await {
                Ok(mut status) => (status.take_verdict(), Some(status)),
                Err(e) => {
                    let what = format!("Cluster state unknown: {e}");
                    let remedies = vec![Remedy::anywhere("brickraft --server ANOTHER-HOST status")];
                    let finding = Finding { severity: Severity::Danger, kind: Kind::NoAnswer, what, volumes: Vec::new(), remedies };
                    (Verdict::of(vec![finding]), None)
                }
            },
        }
    }
}

async fn ask(bricks: &Asking) -> Result<ClusterStatus> {
    let (to, answer) = oneshot::channel();
    // What is not sent is not answered either.
    let _ = bricks.try_send(to);
    tokio::time::timeout(ANSWER, answer).await.ok().and_then(Result::ok).context("this server's brick service is not responding")?
}

/// The part of the management thread.
pub(in crate::node) async fn answer(admin: Rc<Admin>, mut asked: Asked) {
    while let Some(to) = asked.recv().await {
        // Viewers are users of the store at most; they have no credential of the cluster.
        let _ = to.send(admin.public_status().await);
    }
}
