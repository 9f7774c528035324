//! The changes of role that first return the live tree to the base. Each can be repeated from its start.

use super::clients::{Reader, Writer};
use super::side::Side;
use crate::geo::{Point, Role, Round, Session};
use crate::node::context::claims::check_no_jobs;
use crate::node::context::is_rebalancing;
use crate::node::controllers::snapshots;
use crate::snapshot::{NewSnapshot, Origin};
use anyhow::{Context as _, Result, ensure};
use brickraft_volume::apply::{WHOLE_VOLUME, release};

/// Applies `edit` once the live tree equals the base.
async fn settle(side: &Side, differs: bool, edit: &dyn Fn(&mut Session)) -> Result<()> {
    if differs {
        let (writer, session) = Writer::claim(side, &|_| {}).await?;
        writer.undo(side, &session).await?;
    }
    side.try_update(&|session, volume| {
        release(volume, WHOLE_VOLUME);
        (session.round, session.previous, session.error) = (None, None, None);
        edit(session);
        Ok(())
    })
    .await
    .map(drop)
}

pub async fn promote(side: &Side) -> Result<()> {
    // A round is due at once, so that the old source hears of the new term.
    let first = Round { revision: super::quotas::revision(&side.cx.cluster.view(), &side.volume_id), ..Round::new(None, 0) };
    settle(side, side.read().await?.round.is_some(), &|session| (session.role, session.round) = (Role::Source, Some(first.clone()))).await
}

pub async fn resync(side: &Side) -> Result<()> {
    let (view, volume) = (side.cx.cluster.read().await?, side.name()?);
    let session = side.session(&view)?;
    let Some((name, base)) = session.unsent.as_ref().zip(session.base.as_ref()) else {
        return settle(side, false, &|session| session.role = Role::Target).await;
    };
    let record = side.volume(&view)?;
    // The operator may have deleted the unsent changes since, to make room.
    if record.workers.contains_key(WHOLE_VOLUME) {
        let is_kept = view.snapshots_of(&side.volume_id).named(name).is_some();
        return settle(side, true, &|session| (session.role, session.unsent) = (Role::Target, is_kept.then(|| name.clone()))).await;
    }
    check_no_jobs(&view, record)?;
    // They were planned for a source, and may change gfids or names.
    let is_busy = is_rebalancing(record) || record.check.as_ref().is_some_and(|check| check.repair && check.findings.is_none());
    ensure!(!is_busy, "waiting for the volume's rebalance or repair to end");
    // It comes first, because it also makes mounts deliver their deferred changes.
    if view.snapshots_of(&side.volume_id).named(name).is_none() {
        let mut new = NewSnapshot::new(name, "/", Origin::Restore);
        new.description = "Changes that geo-replication had not sent when its target was promoted".into();
        snapshots::create(&side.cx, &volume, new).await.context("keep the unsent changes")?;
    }
    if super::base::is_lost(side, &view, Some(base)) {
        // The volume cannot return to it, so the first round compares.
        let base = Some(Point { id: None, ..side.take_snapshot(&Round::new(None, 0).snapshot).await? });
        return settle(side, false, &|session| (session.role, session.base, session.is_incomplete) = (Role::Target, base.clone(), true))
            .await;
    }
    if Reader::new(side).await?.has_changed(base.cut).await? {
        return settle(side, true, &|session| session.role = Role::Target).await;
    }
    side.update(&|session| session.unsent = None).await?;
    snapshots::delete(&side.cx, &volume, std::slice::from_ref(name)).await.map(drop)
}

pub async fn delete(side: &Side) -> Result<()> {
    let session = side.read().await?;
    settle(side, session.round.is_some() && session.base.is_some(), &|session| session.base = None).await?;
    side.delete_unused_snapshots(&side.cx.cluster.read().await?).await?;
    side.remove().await
}
