//! `volume snapshot create`, `list`, `info` and `delete`, and the coordinator's calls to this server's bricks.

use crate::node::bricks::Bricks;
use crate::node::context::{Context, select, value};
use crate::node::controllers::snapshots::coordinator::Coordinator;
use crate::node::controllers::snapshots::groups::BrickRequest;
use crate::node::controllers::snapshots::{create, current_view, delete, with_all_holds};
use crate::node::security::{Caller, Clients, Keys, Proof, access, is_secure};
use crate::protocol::Ask;
use crate::snapshot::{SnapshotRecord, SnapshotRequest};
use anyhow::{Context as _, Error, Result, bail, ensure};
use brickraft_vocabulary::wire::FEATURES;
use serde_json::Value;
use std::rc::Rc;

pub struct SnapshotCommands {
    pub cx: Rc<Context>,
    pub keys: Keys,
    pub clients: Rc<Clients>,
    pub bricks: Rc<Bricks>,
    pub coordinator: Rc<Coordinator>,
}

impl SnapshotCommands {
    pub fn require_administrator(&self, caller: &Caller) -> Result<()> {
        access::check(&Ask::CredentialList, caller, &self.cx.cluster.view(), &self.keys)
    }

    pub async fn answer(&self, request: SnapshotRequest, caller: &Caller) -> Result<Value> {
        let cx = &self.cx;
        value(match (request, self.require_administrator(caller)) {
            (SnapshotRequest::SnapshotList { volume, name }, _) => self.list(volume.as_deref(), name.as_deref(), caller).await?,
            (_, Err(refusal)) => return Err(refusal),
            (SnapshotRequest::SnapshotCreate { volume, snapshot }, _) => vec![match cx.remote_leader().await? {
                Some(_) => create(cx, &volume, snapshot).await?,
                None => {
                    let created = self.coordinator.create(&volume, snapshot).await?;
                    super::snapshot_policy::auto_delete(cx, &created).await;
                    created
                }
            }],
            (SnapshotRequest::SnapshotDelete { volume, names }, _) => delete(cx, &volume, &names).await?,
            _ => bail!("this request is not supported yet"),
        })
    }

    /// Records name directories, so a read-only credential sees only those of a volume that it may mount as a whole.
    async fn list(&self, volume: Option<&str>, name: Option<&str>, caller: &Caller) -> Result<Vec<SnapshotRecord>> {
        let is_reader = matches!(caller.proof(&self.cx.cluster.view()), Proof::Credential { read_only: true, .. });
        match volume {
            Some(volume) if is_reader && self.clients.may_mount(volume, caller, FEATURES).await.is_ok_and(|(top, _)| top == "/") => {}
            _ => self.require_administrator(caller)?,
        }
        let view = current_view(&self.cx).await?;
        let all = select(&view, volume)?.into_iter().filter_map(|volume| view.snapshots.get(&volume.id)).flat_map(|all| all.ready());
        Ok(all.filter(|record| name.is_none_or(|name| record.name == name)).map(|record| with_all_holds(&view, record)).collect())
    }

    pub async fn call_brick(&self, request: Value, caller: &Caller) -> Result<Value> {
        let view = self.cx.cluster.view();
        let is_server = !is_secure(&view, &self.keys) || matches!(caller.proof(&view), Proof::Server(_) | Proof::Master);
        ensure!(is_server, "only the cluster's servers may send this request");
        drop(view);
        let BrickRequest::BrickSnapshots { brick, epoch, call } = serde_json::from_value(request)?;
        let report = self.bricks.run(brick, async move |server| server.control_snapshots(epoch, call).await).await;
        value(report.context("the brick is offline")?.map_err(Error::msg)?)
    }
}
