//! Geo-replication: keeps a volume, usually of another cluster, equal to a recent snapshot of this one.
//!
//! In a *round* the source takes a snapshot, the target applies its difference from the *base*, and takes a snapshot of its own, which is the
//! next base. The source opens all connections, but the applier runs at the target, so the source's credential never reaches a brick.
//!
//! 1. An ordinary round needs the same base on both sides. The source keeps the old base until it hears that the target has recorded the new one.
//! 2. Each *attempt* at a round has a number in the target's record. Every transaction of the receiver checks it, including the applier's
//!    claim of the volume, which the bricks enforce. So a later attempt or a promotion shuts out all earlier ones.
//! 3. Commands only change the record. The store's leader does what the record asks for, so its work resumes after a crash.
//!
//! A *comparing* round needs no base: it reads both volumes, and sends what differs. It runs whenever the bases disagree or a side has lost
//! files. If the source may be the side that is behind, the target first keeps its state in a snapshot.
//!
//! | module | does |
//! |---|---|
//! | `side`, `link` | this side's record; calls to the other side |
//! | `sender`, `receiver`, `tunnel` | the two halves of a round; the applier's queries between them |
//! | `clients` | the blocking clients that read and write the volume |
//! | `base` | finds the base again after a restore of the store |
//! | `pace` | the bandwidth limit |
//! | `switch` | promotion, resync and deletion |
//! | `limits`, `quotas` | what the two volumes must agree on |

pub mod base;
pub mod clients;
pub mod limits;
pub mod link;
mod pace;
mod quotas;
pub mod receiver;
mod sender;
pub mod side;
mod switch;
mod tunnel;

use super::projects::keep_running;
use crate::geo::{Role, Session};
use crate::node::context::Subject;
use crate::node::context::{Progress, Worker};
use anyhow::Result;
use brickraft_driver::task::Guard;
use brickraft_volume::network::WATCH;
use side::{Side, Site};
use std::collections::BTreeMap;
use std::time::Duration;

/// The part of a record whose change cancels the work in progress.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Duty {
    volume_id: String,
    role: Role,
    sends: bool,
    verifies: bool,
    abandons: bool,
}

/// Keeps a task running for each session, at the store's leader.
pub struct GeoSupervisor(pub Site, pub BTreeMap<Duty, Guard>);

impl Worker for GeoSupervisor {
    const NAME: &'static str = "geo-supervisor";
    const INTERVAL: Duration = Side::INTERVAL;

    async fn work(&mut self) -> Result<Progress> {
        let Self(site, tasks) = self;
        let duty = |(id, session): (&String, &Session)| Duty {
            volume_id: id.clone(),
            role: session.role,
            sends: session.sends(),
            verifies: session.verifies,
            abandons: session.round.as_ref().is_some_and(|round| round.is_abandoned),
        };
        let duties = site.cx.cluster.view().geo.iter().filter(|_| site.cx.cluster.is_leader()).map(duty).collect();
        keep_running(&site.cx, tasks, duties, usize::MAX, |duty| site.side(&duty.volume_id, move |session| session.role == duty.role));
        Ok(Progress::Idle)
    }
}

impl Worker for Side {
    const NAME: &'static str = "geo-session";
    const INTERVAL: Duration = Duration::from_millis(250);

    fn subject(&self) -> Subject {
        self.name().map_or(Subject::Server, Subject::Volume)
    }

    fn retry_pause(&mut self) -> Duration {
        WATCH
    }

    async fn work(&mut self) -> Result<Progress> {
        let Err(error) = Box::pin(step(self)).await else { return Ok(Progress::Idle) };
        self.report(&error).await;
        Err(error)
    }
}

async fn step(side: &Side) -> Result<()> {
    let view = side.cx.cluster.view();
    let Some(session) = view.geo.get(&side.volume_id).cloned() else { return Ok(()) };
    if side.volume(&view).is_err() && view.unsupported.is_empty() {
        return side.remove().await;
    }
    if matches!(session.role, Role::Target | Role::Promoting) && base::is_outdated(side, &view, &session) {
        base::replace_at_target(side, &view).await?;
    } else {
        side.delete_unused_snapshots(&view).await?;
    }
    drop(view);
    match session.role {
        Role::Source | Role::Demoted => sender::step(side, &session).await,
        Role::Resyncing => switch::resync(side).await,
        Role::Promoting => switch::promote(side).await,
        Role::Deleting => switch::delete(side).await,
        Role::Superseded | Role::Target => Ok(()),
    }
}
