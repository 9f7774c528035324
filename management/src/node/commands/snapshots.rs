//! `volume snapshot create`, `list`, `info` and `delete`, and the coordinator's calls to this server's bricks.

use crate::node::bricks::Bricks;
use crate::node::context::{Context, select, value};
use crate::node::controllers::snapshots::coordinator::Coordinator;
use crate::node::controllers::snapshots::groups::{BrickRequest, Refusal};
use crate::node::controllers::snapshots::{create, current_view, delete, with_all_holds};
use crate::snapshot::{SnapshotRecord, SnapshotRequest};
use anyhow::{Context as _, Error, Result, bail};
use serde_json::Value;
use std::rc::Rc;

pub struct SnapshotCommands {
    pub cx: Rc<Context>,
    pub bricks: Rc<Bricks>,
    pub coordinator: Rc<Coordinator>,
}

impl SnapshotCommands {
    pub async fn answer(&self, request: SnapshotRequest) -> Result<Value> {
        let cx = &self.cx;
        value(match request {
            SnapshotRequest::SnapshotList { volume, name } => self.list(volume.as_deref(), name.as_deref()).await?,
            SnapshotRequest::SnapshotCreate { volume, snapshot } => vec![match cx.remote_leader().await? {
                Some(_) => create(cx, &volume, snapshot).await?,
                None => {
                    let created = self.coordinator.create(&volume, snapshot).await?;
                    super::snapshot_policy::auto_delete(cx, &created).await;
                    created
                }
            }],
            SnapshotRequest::SnapshotDelete { volume, names } => delete(cx, &volume, &names).await?,
            _ => bail!("this request is not supported yet"),
        })
    }

    async fn list(&self, volume: Option<&str>, name: Option<&str>) -> Result<Vec<SnapshotRecord>> {
        let view = current_view(&self.cx).await?;
        let all = select(&view, volume)?.into_iter().filter_map(|volume| view.snapshots.get(&volume.id)).flat_map(|all| all.ready());
        Ok(all.filter(|record| name.is_none_or(|name| record.name == name)).map(|record| with_all_holds(&view, record)).collect())
    }

    pub async fn call_brick(&self, request: Value) -> Result<Value> {
        let BrickRequest::BrickSnapshots { brick, epoch, call, takes_refusal } = serde_json::from_value(request)?;
        let report = self.bricks.run(brick, async move |server| server.control_snapshots_with_errno(epoch, call).await).await;
        match report.context("the brick is offline")? {
            Ok(report) => value(report),
            Err((_, Some(errno))) if takes_refusal => value(Refusal { errno }),
            Err((why, _)) => Err(Error::msg(why)),
        }
    }
}
