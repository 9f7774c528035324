//! `volume geo-replication`, and the calls from the other side of a session.

mod create;

use super::health::ask_primaries;
use super::secure::credential_create;
use crate::geo::{Call, Command, GeoRequest, Role, Round, Session, Status, attach, statuses};
use crate::node::bricks::Bricks;
use crate::node::context::{clock_s, exists, value};
use crate::node::controllers::geo::clients::Reader;
use crate::node::controllers::geo::limits;
use crate::node::controllers::geo::link::Link;
use crate::node::controllers::geo::receiver::Receivers;
use crate::node::controllers::geo::side::{Side, Site};
use crate::node::security::{Caller, access, disclose, is_secure};
use crate::records::ClusterView;
use anyhow::{Context as _, Result, bail, ensure};
use brickraft_brick::replica::AdminRequest;
use brickraft_brick::store::NO_GOOD_COPY;
use brickraft_volume::apply::WHOLE_VOLUME;
use serde_json::Value;
use std::rc::Rc;

pub struct GeoCommands {
    pub site: Site,
    pub bricks: Rc<Bricks>,
    pub receivers: Receivers,
}

impl GeoCommands {
    /// The encoded answer, with its attachment if it has one.
    pub async fn answer(&self, request: GeoRequest, attachment: Vec<u8>, caller: &Caller) -> Vec<u8> {
        let mut attached = None;
        let result = self.dispatch(request, caller, (attachment, &mut attached)).await.map_err(|e| format!("{e:#}"));
        let json = serde_json::to_vec(&result).expect("plain data");
        if let Some(attached) = attached { attach(&json, &attached) } else { json }
    }

    async fn dispatch(&self, request: GeoRequest, caller: &Caller, attachments: Attachments<'_>) -> Result<Value> {
        let Site { cx, keys, .. } = &self.site;
        match request {
            GeoRequest::GeoCall { volume, from, call } => {
                let id = exists(&cx.cluster.view(), &volume)?.id.clone();
                self.answer_call(&id, from, *call, caller, attachments).await
            }
            GeoRequest::GeoStatus { volume } => {
                let view = cx.cluster.read().await?;
                volume.as_ref().map(|name| exists(&view, name)).transpose()?;
                let may_see_names = !is_secure(&view, keys) || caller.proof(&view).is_administrator();
                let selected = statuses(&view, clock_s()).into_iter().filter(|status| volume.as_ref().is_none_or(|v| *v == status.volume));
                value(Vec::from_iter(selected.map(|status| disclose(status, may_see_names))))
            }
            GeoRequest::GeoLimits { brick } => value(limits::of_primary(&self.bricks, brick).await?),
            GeoRequest::GeoCredential { volume, name, public_key } => {
                let only = access::receive_only(exists(&cx.cluster.read().await?, &volume)?);
                credential_create(cx, keys, &name, true, &public_key, Some(&only)).await
            }
            GeoRequest::GeoCommand { volume, peer, command } => {
                value(Status::of(&volume, &Box::pin(self.command(&volume, peer.as_deref(), command)).await?, clock_s()))
            }
        }
    }

    async fn command(&self, name: &str, peer: Option<&str>, command: Command) -> Result<Session> {
        let view = self.site.cx.cluster.read().await?;
        let (volume, peer) = (exists(&view, name)?, peer.map(create::parse_peer).transpose()?);
        let side = &self.site.side(&volume.id, |_| true);
        match command {
            Command::Create { credential, force } => {
                return create::create(side, &view, peer.context("name the target as HOST::VOLUME")?, credential, force).await;
            }
            Command::Delete { force: true } if volume.geo_state().is_some() && !view.geo.contains_key(&volume.id) => {
                return delete_lost(side, &view).await;
            }
            Command::Accept => return create::accept(side, &view).await,
            _ => {}
        }
        let session = side.session(&view)?;
        ensure!(peer.is_none_or(|peer| peer.volume == session.peer.volume), "the session of volume {name} is with {}", session.peer);
        let mut expected = session.clone();
        match (&command, session.role) {
            (Command::Promote { force: false }, Role::Target) => {
                session.clone().obey(&command)?;
                check_undamaged(side, name, session).await?;
                let yielded = Link::reach(side, &session.peer, &Call::Yield(side.position(session))).await;
                yielded.context("the source has not handed over (if it is lost, use `promote force`)")?;
            }
            (Command::Resync, Role::Source | Role::Demoted) => expected = Link::greet(side, session).await?.2,
            _ => {}
        }
        side.try_update(&|session, volume| {
            // A resync can be given up until it begins to change files.
            let is_forced = matches!(command, Command::Delete { force: true } | Command::Promote { force: true });
            if is_forced && session.role == Role::Resyncing && !volume.workers.contains_key(WHOLE_VOLUME) {
                session.role = Role::Superseded;
            }
            ensure!(session.term == expected.term, "a volume of the session was promoted meanwhile; try again");
            session.obey(&command)
        })
        .await
    }

    /// The other side may be compromised. It can change this volume's files only while an operator has left it a target.
    async fn answer_call(&self, id: &str, from: String, call: Call, caller: &Caller, attachments: Attachments<'_>) -> Result<Value> {
        let sender = from.clone();
        let side = &self.site.side(id, move |session| session.peer.volume_id == sender);
        let session = match call {
            Call::Attach { name, port, credential, limits } => {
                let peer = create::source(side, caller, (name, from), port, credential)?;
                Box::pin(create::attach(side, peer, &limits)).await?
            }
            Call::Hello(theirs) => side.update(&|session| session.meet(&theirs)).await?,
            Call::Offer(offer) => self.receivers.accept(side, offer).await?,
            Call::Cancel => side.update(&|session| session.attempt += 1).await?,
            Call::Yield(theirs) => {
                let session = side.read().await?;
                // Servers finish what departed mounts have begun, also on a read-only volume.
                if let Some(base) = session.common().filter(|_| session.is_handing_over())
                    && Reader::new(side).await?.has_changed(base.cut).await?
                {
                    side.update(&Session::send_again).await?;
                    bail!("it has changed since its last round, and is sending another; try again when `status` there shows no round");
                }
                side.try_update(&|session, _| session.yield_to(&theirs)).await?
            }
            Call::Poll(attempt) => return value(self.receivers.poll(id, attempt).await?),
            Call::Relay { attempt, answered } => {
                let next;
                (next, *attachments.1) = self.receivers.relay(id, attempt, answered.zip(Some(attachments.0))).await?.unzip();
                return value(next);
            }
        };
        value(side.position(&session))
    }
}

/// Refuses a planned switch to a target whose bricks have found a loss, unless its last round has compared the volumes.
async fn check_undamaged(side: &Side, name: &str, session: &Session) -> Result<()> {
    if session.base.as_ref().is_some_and(|base| base.time == session.repaired) {
        return Ok(());
    }
    let groups = ask_primaries(&side.cx, name, AdminRequest::Info).await?.groups;
    if let Some(loss) = groups.iter().flat_map(|group| &group.damage).find(|line| line.starts_with(NO_GOOD_COPY)) {
        bail!("the target is damaged ({loss}); run `repair` at the source first, or use `promote force`");
    }
    Ok(())
}

/// That of the request, and the place for that of the answer.
type Attachments<'a> = (Vec<u8>, &'a mut Option<Vec<u8>>);

/// `volume recover` rebuilds a volume and its snapshots, but not its session. A target returns to the last snapshot that it received.
async fn delete_lost(side: &Side, view: &ClusterView) -> Result<Session> {
    let volume = side.volume(view)?;
    let mut session = Session { role: Role::Deleting, ..Session::default() };
    if volume.received_cut().is_some() {
        (session.base, session.round) = (Some(create::last_received(side, view)?), Some(Round::default()));
    }
    ensure!(side.store(view, &session, volume.clone()).await?, "the volume was changed meanwhile; try again");
    Ok(session)
}
