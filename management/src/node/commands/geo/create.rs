//! Both halves of `create`. The target is prepared first, and that can be repeated until it has received something.

use crate::address::{bracketed, port_of};
use crate::geo::{Call, INTERVAL_S, Peer, Point, Position, Role, Round, Session};
use crate::names::check_name;
use crate::node::commands::secure::{credential_create, credential_revoke};
use crate::node::context::claims::check_no_jobs;
use crate::node::context::{PEER_ANSWER, TRIES_MAX, is_refusal, random_id, started};
use crate::node::controllers::geo::base;
use crate::node::controllers::geo::clients::Reader;
use crate::node::controllers::geo::limits;
use crate::node::controllers::geo::link::Link;
use crate::node::controllers::geo::side::{Side, eligible};
use crate::node::security::{Caller, access, is_secure};
use crate::protocol::{Ask, Secret, Whoami, with_port};
use crate::records::{ClusterView, VolumeRecord};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use brickraft_brick::store::Limits;
use brickraft_net::hex;
use brickraft_net::identity::Identity;
use brickraft_vocabulary::snapshot::Cut;
use brickraft_volume::record::GeoState;
use rcgen::{KeyPair, PublicKeyData};

/// Several times the size of a credential with all its authorities.
const CREDENTIAL_BYTES_MAX: usize = 32 << 10;

/// Reads `HOST[:PORT]::VOLUME`.
pub fn parse_peer(text: &str) -> Result<Peer> {
    let (host, volume) =
        text.rsplit_once("::").filter(|(host, _)| !host.is_empty()).with_context(|| format!("{text}: not HOST::VOLUME"))?;
    ensure!(!host.contains(['@', '/']), "{text}: not HOST::VOLUME; there is no SSH, and so no user name");
    check_name(volume)?;
    Ok(Peer { address: with_port(host), volume: volume.into(), ..Peer::default() })
}

fn seal(side: &Side, credential: &Secret) -> Result<Secret> {
    ensure!(credential.0.len() <= CREDENTIAL_BYTES_MAX, "the credential is too large");
    let read = Identity::read(&credential.0).and_then(|identity| identity.connector());
    // The parser's error may quote the key.
    read.map_err(|_| {
        anyhow!("that is not a credential; create one at the target with `brickraft credential create NAME --receive VOLUME`")
    })?;
    ensure!(is_secure(&side.cx.cluster.view(), &side.keys), "only a secured cluster can store a credential (brickraft cluster secure)");
    side.keys.seal(credential)
}

pub async fn create(side: &Side, view: &ClusterView, mut peer: Peer, credential: Option<Secret>, force: bool) -> Result<Session> {
    let name = &side.volume(view)?.name;
    let volume = eligible(view, name)?;
    peer.credential = credential.map(|credential| seal(side, &credential)).transpose()?;
    if let Some(old) = view.geo.get(&volume.id) {
        ensure!(
            force && old.peer.volume == peer.volume,
            "Volume {name} already has a session, with {}; several are not supported yet. `force` changes its address or credential",
            old.peer
        );
        return reconnect(side, old, peer).await;
    }
    if peer.credential.is_none() {
        ensure!(
            side.cx.ask::<Whoami>(&peer.address, &Ask::Whoami, PEER_ANSWER).await?.cluster_id == side.cx.cluster_id,
            "{} is in another cluster: run `brickraft credential create NAME --receive {}` there, and add `credential FILE` here",
            peer.address,
            peer.volume
        );
    }
    let limits = if force { Vec::new() } else { limits::of_volume(&side.cx, volume).await? };
    let issued = peer.credential.as_ref().map(|_| format!("geo-{:016x}", random_id()));
    let result = async {
        let mut link = Link::open(side, &peer, &peer.address).await?;
        let credential = if let Some(issued) = &issued { Some(issue(side, issued).await?) } else { None };
        let port = side.servers().first().map_or(0, |own| port_of(own));
        let theirs: Position = link.call(Call::Attach { name: name.clone(), port, credential, limits }).await?;
        let peer = Peer { volume_id: theirs.volume_id.clone(), ..peer.clone() };
        let mut session = Session { peer, issued: issued.clone(), term: theirs.term, interval_s: INTERVAL_S, ..Session::default() };
        session.meet(&theirs);
        insert(side, session).await
    }
    .await;
    if let Some(issued) = issued.filter(|_| is_refusal(&result)) {
        let _ = credential_revoke(&side.cx, &issued).await;
    }
    result
}

/// Changes the address and the credential of a session, if they work.
async fn reconnect(side: &Side, old: &Session, new: Peer) -> Result<Session> {
    let peer = Peer { volume_id: old.peer.volume_id.clone(), credential: new.credential.or_else(|| old.peer.credential.clone()), ..new };
    // This position changes nothing at the other side but its list of servers.
    let hello = Call::Hello(Position { term: 0, base: None, ..side.position(old) });
    Link::reach(side, &peer, &hello).await?;
    side.update(&|session| session.peer = Peer { servers: session.peer.servers.clone(), ..peer.clone() }).await
}

/// A credential with which the target can send to this volume after a failover.
async fn issue(side: &Side, name: &str) -> Result<Secret> {
    let (key, only) = (
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("generate a key")?,
        access::receive_only(side.volume(&side.cx.cluster.view())?),
    );
    let signed = credential_create(&side.cx, &side.keys, name, true, &hex::encode(key.der_bytes()), Some(&only)).await?;
    let part = |name: &str| signed[name].as_str().unwrap_or_default();
    Ok(Secret([part("chain"), &key.serialize_pem(), part("trusted")].concat()))
}

async fn insert(side: &Side, session: Session) -> Result<Session> {
    for _ in 0..TRIES_MAX {
        let view = side.cx.cluster.read().await?;
        let volume = side.volume(&view)?;
        ensure!(!view.geo.contains_key(&volume.id), "Volume {} has got another session meanwhile", volume.name);
        check_no_jobs(&view, volume)?;
        if side.store(&view, &session, volume.clone()).await? {
            return Ok(session);
        }
    }
    bail!("the volume keeps being changed concurrently; try again")
}

/// The way back to the source that is attaching this volume.
pub fn source(side: &Side, caller: &Caller, (volume, volume_id): (String, String), port: u16, credential: Option<Secret>) -> Result<Peer> {
    check_name(&volume)?;
    ensure!(volume_id != side.volume_id, "a volume cannot be its own target");
    ensure!(volume_id.len() == side.volume_id.len(), "the source has no valid volume ID");
    // Without a credential this cluster would later call one of its own volumes, with a server's rights.
    ensure!(
        credential.is_some() == caller.receives_into(&side.cx.cluster.view()).is_some(),
        "the source needs a credential that can only receive (brickraft credential create NAME --receive {})",
        side.name()?
    );
    let (address, credential) = (bracketed(&caller.address.to_string()), credential.map(|credential| seal(side, &credential)).transpose()?);
    Ok(Peer { address: format!("{address}:{port}"), servers: Vec::new(), volume, volume_id, credential })
}

/// The last snapshot of a target without a session. No source is known to have it.
pub fn last_received(side: &Side, view: &ClusterView) -> Result<Point> {
    let last = base::candidates(side, view).pop().context("its snapshots are not recovered yet; start the volume, and try again")?;
    Ok(Point { id: None, ..last })
}

/// Makes a volume a target without a session. It can be repeated.
pub async fn accept(side: &Side, view: &ClusterView) -> Result<Session> {
    let (name, cluster) = (side.name()?, &side.cx.cluster);
    let volume = if side.volume(view)?.geo_state().is_some() { started(view, &name)? } else { eligible(view, &name)? };
    let set = async |state| {
        let edit = |volume: &mut VolumeRecord| {
            let view = cluster.view();
            ensure!(!view.geo.contains_key(&volume.id), "Volume {name} has a session (brickraft volume geo-replication {name} delete)");
            check_no_jobs(&view, volume).map(|()| volume.set_geo_state(Some(state)))
        };
        cluster.change_volume(&name, edit).await
    };
    let state = match volume.received_cut() {
        Some(cut) => GeoState::Received(cut),
        None => {
            set(GeoState::ReadOnly).await?;
            GeoState::Received(side.take_snapshot(&Round::new(None, 0).snapshot).await?.cut)
        }
    };
    set(state).await.map(|()| Session { role: Role::Target, ..Session::default() })
}

/// Makes a volume a target, if it is empty or a target without a session. `needed` are the limits of the source's groups.
pub async fn attach(side: &Side, peer: Peer, needed: &[Limits]) -> Result<Session> {
    let (view, name) = (side.cx.cluster.read().await?, side.name()?);
    let is_seeded = side.volume(&view)?.received_cut().is_some() && view.geo.get(&side.volume_id).is_none_or(|old| old.is_incomplete);
    let volume = if is_seeded { started(&view, &name)? } else { eligible(&view, &name)? };
    let missing = limits::shortfalls(needed, &limits::of_volume(&side.cx, volume).await?).join("; ");
    ensure!(
        missing.is_empty(),
        "its file systems hold less than the source's ({missing}). With `force`, a file that does not fit will stop the replication"
    );
    let reader = Reader::new(side).await?;
    let not_empty =
        || anyhow!("Volume {name} is not empty; to replace its files, run there: brickraft volume geo-replication {name} accept");
    let check_unused = |old: &Session| {
        let is_unused = old.peer.volume_id == peer.volume_id && (old.role, old.attempt, old.term) == (Role::Target, 0, 0);
        ensure!(is_unused, "Volume {name} already has a session, with {} (brickraft volume geo-replication {name} delete)", old.peer);
        Ok(())
    };
    let target = Session { peer: peer.clone(), role: Role::Target, interval_s: INTERVAL_S, ..Session::default() };
    let session = match view.geo.get(&side.volume_id) {
        Some(_) if is_seeded => return side.try_update(&|session, _| check_unused(session).map(|()| session.peer = peer.clone())).await,
        None if is_seeded => {
            // Its live tree may have a part of a later round.
            let (base, round) = (Some(last_received(side, &view)?), Some(Round { is_abandoned: true, ..Round::default() }));
            return insert(side, Session { base, round, is_incomplete: true, ..target }).await;
        }
        Some(old) => check_unused(old).map(|()| old.clone())?,
        None if reader.is_empty(Cut::LIVE).await? => insert(side, Session { round: Some(Round::new(None, 0)), ..target }).await?,
        None => return Err(not_empty()),
    };
    let base = match session.round {
        Some(round) => Point { id: None, ..side.take_snapshot(&round.snapshot).await? },
        None => session.base.context("the session has no snapshot")?,
    };
    // A mount may have written something before the volume became read-only.
    let is_empty = reader.is_empty(base.cut).await?;
    let session = side
        .try_update(&|session, _| {
            check_unused(session)?;
            (session.peer, session.round) = (peer.clone(), None);
            (session.role, session.base) = if is_empty { (Role::Target, Some(base.clone())) } else { (Role::Deleting, None) };
            Ok(())
        })
        .await?;
    is_empty.then_some(session).ok_or_else(not_empty)
}
