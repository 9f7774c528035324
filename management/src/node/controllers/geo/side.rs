//! Reads and changes this cluster's record of a session.

use super::base;
use crate::address::is_wildcard;
use crate::geo::{Point, Position, Role, Session, geo_key};
use crate::node::context::failure::{is_out_of_space, is_permanent};
use crate::node::context::{Change, Context, Expect, TRIES_MAX, started, unchanged};
use crate::node::controllers::projects::records::ProjectRecords;
use crate::node::controllers::snapshots;
use crate::node::security::Keys;
use crate::records::{ClusterView, VolumeRecord, confinement_key, credential_key, volume_key};
use crate::snapshot::{NewSnapshot, Origin, SnapshotState};
use anyhow::{Context as _, Error, Result, bail, ensure};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_volume::record::GeoState;
use std::ops::Deref;
use std::rc::Rc;

/// Characters of an error or a difference in the record.
const TEXT_MAX: usize = 1024;
/// Replaced rounds that are kept for their readers.
const PINNED_MAX: usize = 16;

/// What all sessions of a server work with.
#[derive(Clone)]
pub struct Site {
    pub cx: Rc<Context>,
    pub keys: Keys,
    pub projects: Rc<ProjectRecords>,
}

impl Site {
    /// Access to a volume's session for as long as `is_current` holds.
    pub fn side(&self, volume_id: &str, is_current: impl Fn(&Session) -> bool + 'static) -> Side {
        Side { site: self.clone(), volume_id: volume_id.to_owned(), is_current: Box::new(is_current) }
    }
}

pub struct Side {
    site: Site,
    pub volume_id: String,
    is_current: Box<dyn Fn(&Session) -> bool>,
}

impl Deref for Side {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

impl Side {
    pub fn volume<'a>(&self, view: &'a ClusterView) -> Result<&'a VolumeRecord> {
        view.volumes.values().find(|volume| volume.id == self.volume_id).context("the volume was deleted")
    }

    /// The volume's name.
    pub fn name(&self) -> Result<String> {
        Ok(self.volume(&self.cx.cluster.view())?.name.clone())
    }

    pub fn session<'a>(&self, view: &'a ClusterView) -> Result<&'a Session> {
        let name = &self.volume(view)?.name;
        let session = view.geo.get(&self.volume_id).with_context(|| format!("Volume {name} has no geo-replication session"))?;
        ensure!((self.is_current)(session), "the session of volume {name} has changed meanwhile");
        Ok(session)
    }

    pub async fn read(&self) -> Result<Session> {
        self.session(&self.cx.cluster.read().await?).cloned()
    }

    /// Changes the records of the session and its volume together, and returns the new session. `edit` is called again after a conflict.
    pub async fn try_update(&self, edit: &dyn Fn(&mut Session, &mut VolumeRecord) -> Result<()>) -> Result<Session> {
        for _ in 0..TRIES_MAX {
            let view = self.cx.cluster.read().await?;
            let (mut session, mut volume) = (self.session(&view)?.clone(), self.volume(&view)?.clone());
            edit(&mut session, &mut volume)?;
            if self.store(&view, &session, volume).await? {
                return Ok(session);
            }
        }
        bail!("the session keeps being changed concurrently; try again")
    }

    pub async fn update(&self, edit: &dyn Fn(&mut Session)) -> Result<Session> {
        self.try_update(&|session, _| {
            edit(session);
            Ok(())
        })
        .await
    }

    /// Writes both records if they are still as in `view`. What mounts may do follows from the session, here and nowhere else.
    pub async fn store(&self, view: &ClusterView, session: &Session, mut volume: VolumeRecord) -> Result<bool> {
        match (session.role, &session.base) {
            (Role::Source, _) | (Role::Deleting, None) => volume.set_geo_state(None),
            (Role::Target | Role::Promoting | Role::Deleting, Some(base)) => volume.set_geo_state(Some(GeoState::Received(base.cut))),
            _ => volume.set_geo_state(Some(GeoState::ReadOnly)),
        }
        let (key, mut changes) = (geo_key(&volume.id), Vec::new());
        let expect: [Expect; 2] = [unchanged(view, &key), unchanged(view, &volume_key(&volume.name))];
        if view.geo.get(&volume.id) != Some(session) {
            changes.push(Change::Put(key, serde_json::to_vec(session)?));
        }
        if *self.volume(view)? != volume {
            changes.push(Change::put_volume(&volume));
        }
        Ok(changes.is_empty() || self.cx.cluster.commit(&expect, changes).await?)
    }

    /// Deletes the record, and revokes the credential that the session has issued.
    pub async fn remove(&self) -> Result<()> {
        let (view, key) = (self.cx.cluster.read().await?, geo_key(&self.volume_id));
        let Some(session) = view.geo.get(&self.volume_id).filter(|session| (self.is_current)(session)) else { return Ok(()) };
        let issued = session.issued.iter().flat_map(|name| [credential_key(name), confinement_key(name)]);
        self.cx.cluster.commit(&[unchanged(&view, &key)], issued.chain([key]).map(Change::Delete).collect()).await.map(drop)
    }

    /// Records an error for `status`, and logs it unless it is the same as before.
    pub async fn report(&self, error: &Error) {
        let text = Some(printable(&format!("{error:#}")));
        let is_new = self.session(&self.cx.cluster.view()).is_ok_and(|session| session.error != text);
        let failure = (text.clone(), is_permanent(error), is_out_of_space(error));
        if is_new
            && self.update(&|session| (session.error, session.is_error_permanent, session.is_out_of_space) = failure.clone()).await.is_ok()
        {
            tracing::warn!(volume = self.name().ok(), error = text, "geo-replication failed; will retry");
        }
    }

    pub fn position(&self, session: &Session) -> Position {
        let Session { role, term, attempt, is_incomplete, is_spread, .. } = *session;
        let servers = self.servers().into_iter().filter(|address| !is_wildcard(address)).collect();
        let (volume_id, base, damaged) = (self.volume_id.clone(), session.base_id(), session.damage.paths.clone());
        Position { volume_id, role, term, base, attempt, servers, can_compare: true, is_incomplete, damaged, is_spread }
    }

    /// The addresses of this cluster, with this server's first.
    pub fn servers(&self) -> Vec<String> {
        let view = self.cx.cluster.view();
        let mut nodes: Vec<_> = self.cx.pool(&view).collect();
        nodes.sort_by_key(|node| node.id != self.cx.node);
        nodes.into_iter().map(|node| node.address.clone()).collect()
    }

    /// Takes the snapshot that a round names, unless it exists. At a target it gets the id and the time of the source's.
    pub async fn take_snapshot(&self, point: &Point) -> Result<Point> {
        let mut new = NewSnapshot::new(&point.name, "/", Origin::Geo);
        (new.id, new.created) = (point.id.clone(), point.id.as_ref().map(|_| point.time.cast_signed()));
        snapshots::create(&self.cx, &self.name()?, new).await.map(base::point).context("take a snapshot")
    }

    /// Deletes the snapshots that the session has taken and no longer names.
    pub async fn delete_unused_snapshots(&self, view: &ClusterView) -> Result<()> {
        let (session, all) = (self.session(view)?, view.snapshots_of(&self.volume_id));
        // Without its base the record is older than the bricks, as after a restore of the store.
        if base::is_lost(self, view, session.base.as_ref()) {
            return Ok(());
        }
        let ours =
            all.all().filter(|record| (record.origin, record.state) == (Origin::Geo, SnapshotState::Ready) && record.holds.is_empty());
        let mut unused: Vec<_> = ours.filter(|record| !session.holds(&record.name)).collect();
        // Readers of replaced rounds may finish, unless the next round needs the space.
        let mut replaced =
            Vec::from_iter(unused.iter().map(|old| old.cut).filter(|cut| session.base.as_ref().is_some_and(|base| *cut < base.cut)));
        if !replaced.is_empty() && session.role != Role::Deleting && !(session.error.is_some() && session.is_out_of_space) {
            // Other jobs report a group that does not answer.
            if let Ok(pinned) = snapshots::pinned(&self.cx, view, self.volume(view)?).await {
                replaced = pinned.into_iter().filter(|cut| replaced.contains(cut)).take(PINNED_MAX).collect();
            }
            unused.retain(|record| !replaced.contains(&record.cut));
        }
        let names = Vec::from_iter(unused.into_iter().map(|record| record.name.clone()));
        if names.is_empty() { Ok(()) } else { snapshots::delete(&self.cx, &self.name()?, &names).await.map(drop) }
    }
}

/// A volume that can become one side of a session.
pub fn eligible<'a>(view: &'a ClusterView, name: &str) -> Result<&'a VolumeRecord> {
    let volume = started(view, name)?;
    ensure!(volume.format_level() >= FormatLevel::V4, "Volume {name} needs format level 4 (brickraft volume upgrade {name})");
    ensure!(
        view.geo.contains_key(&volume.id) || volume.geo_state().is_none(),
        "Volume {name} is read-only without a session. To make it a target: brickraft volume geo-replication {name} accept. \
         To make it writable: brickraft volume geo-replication {name} delete force"
    );
    Ok(volume)
}

/// Text that may come from the other side, made fit for the record and for a terminal.
pub fn printable(text: &str) -> String {
    text.chars().take(TEXT_MAX).map(|c| if c.is_control() { '?' } else { c }).collect()
}
