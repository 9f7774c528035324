//! Each server checks its spares, so that a lost one is reported before it is needed.

use super::pool::change;
use crate::node::context::{Context, PEER_ANSWER, Progress, Worker};
use crate::pool::{PoolRecord, SPARE_VOLUME};
use crate::protocol::Ask;
use crate::recovery::Examined;
use crate::survey::plain;
use anyhow::{Result, bail};
use std::rc::Rc;
use std::time::Duration;

pub struct SpareCheck(pub Rc<Context>);

impl Worker for SpareCheck {
    const NAME: &'static str = "spare-check";
    const INTERVAL: Duration = Duration::from_secs(5);
    const STARTS_IDLE: bool = true;

    async fn work(&mut self) -> Result<Progress> {
        let (cx, mut failed) = (&*self.0, Vec::new());
        // A reserved one is becoming a brick.
        let spares =
            Vec::from_iter(cx.cluster.view().pool.spares.iter().filter(|s| s.node == cx.node && s.reserved_for.is_none()).cloned());
        for spare in spares {
            // A store from a backup still lists the spares that `volume recover` has found in use.
            if cx.cluster.view().bricks.contains_key(&spare.id) {
                let remove = |pool: &mut PoolRecord| {
                    pool.spares.retain(|other| other.id != spare.id);
                    Ok(())
                };
                change(cx, &remove).await?;
                continue;
            }
            let examine = Ask::BrickExamine { path: spare.path.clone() };
            let fault = match cx.ask_node::<Examined>(&cx.cluster.view(), cx.node, examine, PEER_ANSWER).await {
                Ok(found) if (&*found.volume, found.brick) == (SPARE_VOLUME, spare.id) => None,
                Ok(found) if found.brick == spare.id => Some("it has become a brick; keep its files for `volume recover`".to_owned()),
                Ok(_) => Some("its directory holds another brick".to_owned()),
                Err(e) => Some(plain(&format!("{e:#}"))),
            };
            if fault != spare.fault {
                let record = |pool: &mut PoolRecord| {
                    let stored = pool.spares.iter_mut().filter(|stored| stored.id == spare.id && stored.reserved_for.is_none());
                    stored.for_each(|stored| stored.fault.clone_from(&fault));
                    Ok(())
                };
                change(cx, &record).await?;
            }
            failed.extend(fault.map(|fault| (spare, fault)));
        }
        if let Some((spare, fault)) = failed.first() {
            bail!("the spare {spare} is not ready: {fault}; repair its disk, or run: brickraft pool spare remove {spare}");
        }
        Ok(Progress::Idle)
    }
}
