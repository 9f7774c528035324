//! Both halves of `create`. The target is prepared first, and that can be repeated until it has received something.

use crate::address::{bracketed, port_of};
use crate::geo::{Call, INTERVAL_S, Peer, Point, Position, Role, Round, Session};
use crate::names::check_name;
use crate::node::commands::secure::{credential_create, credential_revoke};
use crate::node::context::claims::check_no_jobs;
use crate::node::context::{PEER_ANSWER, TRIES_MAX, is_refusal, random_id};
use crate::node::controllers::geo::clients::Reader;
use crate::node::controllers::geo::limits;
use crate::node::controllers::geo::link::Link;
use crate::node::controllers::geo::side::{Side, eligible};
use crate::node::security::{Caller, access, is_secure};
use crate::protocol::{Ask, Secret, Whoami, with_port};
use crate::records::ClusterView;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use brickraft_brick::store::Limits;
use brickraft_net::hex;
use brickraft_net::identity::Identity;
use brickraft_vocabulary::snapshot::Cut;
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
    let (key, only) = (KeyPair::generate().context("generate a key")?, access::receive_only(side.volume(&side.cx.cluster.view())?));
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

/// Makes an empty volume a target. `needed` are the limits of the source's groups.
pub async fn attach(side: &Side, peer: Peer, needed: &[Limits]) -> Result<Session> {
    let (view, name) = (side.cx.cluster.read().await?, side.name()?);
    let missing = limits::shortfalls(needed, &limits::of_volume(&side.cx, eligible(&view, &name)?).await?).join("; ");
    ensure!(
        missing.is_empty(),
        "its file systems hold less than the source's ({missing}). With `force`, a file that does not fit will stop the replication"
    );
    let reader = Reader::new(side).await?;
    let not_empty = || anyhow!("Volume {name} is not empty; a target must be");
    let check_unused = |old: &Session| {
        let is_unused = old.peer.volume_id == peer.volume_id && (old.role, old.attempt, old.term) == (Role::Target, 0, 0);
        ensure!(is_unused, "Volume {name} already has a session, with {} (brickraft volume geo-replication {name} delete)", old.peer);
        Ok(())
    };
    let session = match view.geo.get(&side.volume_id) {
        Some(old) => check_unused(old).map(|()| old.clone())?,
        None if reader.is_empty(Cut::LIVE).await? => {
            let round = Some(Round::new(None, 0));
            insert(side, Session { peer: peer.clone(), role: Role::Target, interval_s: INTERVAL_S, round, ..Session::default() }).await?
        }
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
