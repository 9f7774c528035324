//! The mounts that use this server's bricks, and what their volumes' options let them do: `auth.allow`, `auth.reject`, `client.ssl`,
//! `auth.ssl-allow`, `features.read-only` and `server.root-squash` with its kin.
//!
//! A mount asks for its volume first, and is refused there with the reason. What it sends to a brick is held to the options
//! too: they may have changed since, and not every caller asks first.

use super::access::{Caller, check_certificate};
use super::cluster::Cluster;
use super::keyed::Keyed;
use super::names::Names;
use super::squash::Opened;
use super::volumes::exists;
use crate::protocol::ClientStatus;
use crate::records::{ClusterView, VolumeRecord};
use anyhow::{Result, bail};
use brickraft_brick::replica::{BrickId, ReplicaError, is_change};
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Errno, Fop};
use brickraft_vocabulary::key::SessionKey;
use brickraft_vocabulary::wire::USERS;
use brickraft_volume::options::{ALLOW, REJECT, Squash};
use brickraft_volume::rebalance::RebalanceState;
use std::cell::{Cell, RefCell};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::Notify;
use tokio::task::spawn_local;

/// Between two looks at all mounts though no record has changed: a host's name may lead elsewhere by now.
const LOOK: Duration = Duration::from_secs(10);
/// By then every mount has heard of a change of the volume's options.
const HEARD: Duration = Duration::from_secs(10);
/// What open(2) calls the ways to write.
const WRITING: u32 = 0o3;

/// The mounts' connections to the bricks of this server.
pub struct Guests {
    cluster: Cluster,
    names: Names,
    here: RefCell<BTreeMap<u64, Guest>>,
    next: Cell<u64>,
    pub(super) opened: Opened,
    keyed: Keyed,
}

/// One connection.
struct Guest {
    brick: BrickId,
    session: u64,
    has_key: bool,
    caller: Caller,
    since: SystemTime,
    rights: Rc<Rights>,
}

/// What a connection may do.
#[derive(Default)]
struct Rights {
    may: Cell<May>,
    squash: Cell<Squash>,
    /// When it became unable to change anything.
    read_only: Cell<Option<Instant>>,
    leave: Notify,
}

impl Rights {
    /// Notes what holds from now on. Who is shut out, or let in again, must come anew: only who is let in counts as a mount.
    fn set(&self, may: Result<May, String>) {
        let now = *may.as_ref().unwrap_or(&May::Nothing);
        let before = self.may.replace(now);
        if (before, now) == (May::All, May::Read) {
            self.read_only.set(Some(Instant::now()));
        }
        match may {
            Err(why) if before != May::Nothing => tracing::warn!("disconnecting a mount: {why}"),
            Ok(May::Read | May::All) if before == May::Nothing => {}
            _ => return,
        }
        self.leave.notify_one();
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum May {
    /// The records that tell it have not arrived yet.
    #[default]
    Unknown,
    Nothing,
    Read,
    All,
}

/// A mount's connection for as long as it lives.
pub(super) struct Stay {
    guests: Rc<Guests>,
    number: u64,
    rights: Rc<Rights>,
}

impl Drop for Stay {
    fn drop(&mut self) {
        self.guests.here.borrow_mut().remove(&self.number);
    }
}

impl Stay {
    /// Whether the mount may not use the volume.
    pub(super) fn is_refused(&self) -> bool {
        self.rights.may.get() == May::Nothing
    }

    /// Returns when that has changed.
    pub(super) async fn ends(&self) {
        self.rights.leave.notified().await;
    }

    /// Whether it is the volume's own mover.
    pub(super) fn is_mover(&self) -> bool {
        let (view, here) = (self.guests.cluster.view(), self.guests.here.borrow());
        here.get(&self.number).is_some_and(|guest| volume_of(&view, guest.brick).is_some_and(|volume| is_mover(volume, guest.session)))
    }

    /// Whom `user` counts as, if not as himself.
    ///
    /// # Errors
    /// It matters, and an older mount does not say who asks. Its log names the remedy ([`Guests::may_mount`]).
    pub(super) fn anonymous(&self, user: Option<User>) -> Result<Option<User>, ReplicaError> {
        let squash = self.rights.squash.get();
        match user {
            _ if !squash.is_on() => Ok(None),
            Some(user) => Ok(squash.of(user)),
            None => Err(ReplicaError::Errno(Errno::EACCES)),
        }
    }

    /// Whether a kernel may keep what it was told, for all of its users.
    pub(super) fn is_same_for_all(&self) -> bool {
        !self.rights.squash.get().is_on()
    }

    /// What is answered to an operation that is not to be carried out.
    pub(super) fn refusal(&self, fop: &Fop) -> Option<ReplicaError> {
        match self.rights.may.get() {
            May::All => None,
            May::Read => changes(fop).then_some(ReplicaError::Errno(Errno::EROFS)),
            May::Nothing => Some(ReplicaError::Errno(Errno::EACCES)),
            May::Unknown => Some(ReplicaError::Busy),
        }
    }
}

impl Stay {
    /// The same for what a mount has told its users to be done: it may not have heard yet that the volume is read-only now.
    pub(super) fn late_refusal(&self, fop: &Fop) -> Option<ReplicaError> {
        let is_news = self.rights.read_only.get().is_some_and(|since| since.elapsed() < HEARD);
        self.refusal(fop).filter(|refusal| !(is_news && *refusal == ReplicaError::Errno(Errno::EROFS)))
    }
}

/// Whether an operation is one that a read-only file system refuses.
fn changes(fop: &Fop) -> bool {
    match fop {
        Fop::Fsync { .. } => false,
        Fop::Open { flags, .. } => flags & WRITING != 0,
        fop => is_change(fop),
    }
}

impl Guests {
    /// Follows the options of all volumes from now on.
    pub(super) fn start(cluster: Cluster) -> Rc<Self> {
        let this = Rc::new(Self {
            cluster,
            names: Names::default(),
            here: RefCell::default(),
            next: Cell::new(0),
            opened: Opened::default(),
            keyed: Keyed::default(),
        });
        spawn_local(this.clone().follow());
        this
    }

    async fn follow(self: Rc<Self>) {
        let mut changes = self.cluster.changes();
        loop {
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(LOOK) => {}
            }
            let view = changes.borrow_and_update().clone();
            self.keyed.follow(Instant::now(), self.here.borrow().values().map(|guest| guest.session));
            self.look(&view).await;
        }
    }

    /// Gives every connection the rights that hold for it.
    async fn look(&self, view: &Arc<ClusterView>) {
        let guests: Vec<_> = self.here.borrow().values().map(|g| (g.brick, g.session, g.caller.clone(), g.rights.clone())).collect();
        // What needs no names to be looked up holds at once.
        for (brick, session, caller, rights) in &guests {
            let Some(volume) = volume_of(view, *brick) else { continue };
            rights.squash.set(squash(volume, *session));
            match check_certificate(&volume.name, volume.options(), caller, view) {
                Err(why) => rights.set(Err(why.to_string())),
                Ok(()) if matches!(rights.may.get(), May::All | May::Read) => rights.set(Ok(beyond_the_door(volume, *session))),
                Ok(()) => {}
            }
        }
        let mut told: BTreeMap<(&str, IpAddr, Option<&str>), Result<(), String>> = BTreeMap::new();
        for (brick, session, caller, rights) in &guests {
            let Some(volume) = volume_of(view, *brick) else { continue };
            let key = (volume.name.as_str(), caller.address, caller.shown.as_ref().map(|shown| shown.serial.as_str()));
            let may = match told.entry(key) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(first) => first.insert(self.judge(view, volume, caller).await),
            };
            rights.set(may.clone().map(|()| beyond_the_door(volume, *session)));
        }
    }

    async fn judge(&self, view: &ClusterView, volume: &VolumeRecord, caller: &Caller) -> Result<(), String> {
        self.admits(view, volume, caller).await.map_err(|e| e.to_string())
    }

    /// Takes a connection in.
    ///
    /// # Errors
    /// It speaks for a session whose key it does not show.
    pub(super) async fn enter(
        self: &Rc<Self>,
        brick: BrickId,
        (session, key): (u64, Option<SessionKey>),
        caller: &Caller,
    ) -> io::Result<Stay> {
        let (may, is_first) = self.keyed.admits(Instant::now(), session, key);
        if !may {
            tracing::warn!(%caller, session = format_args!("{session:016x}"), "connection refused: missing or wrong key for this session");
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        if is_first {
            // Whoever was here before spoke for it without the key.
            self.here.borrow().values().filter(|g| g.session == session && !g.has_key).for_each(|g| g.rights.leave.notify_one());
        }
        let number = self.next.replace(self.next.get() + 1);
        let (rights, since) = (Rc::<Rights>::default(), SystemTime::now());
        let guest = Guest { brick, session, has_key: key.is_some(), caller: caller.clone(), since, rights: rights.clone() };
        // Before anything is waited for: a change of the options must find it here.
        self.here.borrow_mut().insert(number, guest);
        let stay = Stay { guests: self.clone(), number, rights };
        let view = self.cluster.view();
        if let Some(volume) = volume_of(&view, brick) {
            stay.rights.squash.set(squash(volume, session));
            let may = self.judge(&view, volume, caller).await.map(|()| beyond_the_door(volume, session)).unwrap_or_else(|why| {
                tracing::warn!("refusing a mount's requests: {why}");
                May::Nothing
            });
            // Else a change of the options was faster.
            if stay.rights.may.get() == May::Unknown {
                stay.rights.may.set(may);
            }
        }
        Ok(stay)
    }

    /// Whether `caller` may mount `volume` with a program that has these features.
    ///
    /// # Errors
    /// It may not, for the reason that is told; or there is no such volume.
    pub(super) async fn may_mount(&self, volume: &str, caller: &Caller, features: u64) -> Result<()> {
        let view = self.cluster.view();
        let record = exists(&view, volume)?;
        if record.options().squash().is_on() && features & USERS == 0 {
            bail!(
                "Volume {volume} has server.root-squash or server.all-squash on, and this mount is too old to send user IDs: upgrade \
                 brickraft on its host and mount again, or turn the option off (brickraft volume reset {volume} server.root-squash)"
            );
        }
        self.admits(&view, record, caller).await
    }

    async fn admits(&self, view: &ClusterView, volume: &VolumeRecord, caller: &Caller) -> Result<()> {
        let (name, options, address) = (&volume.name, volume.options(), caller.address);
        check_certificate(name, options, caller, view)?;
        let (allow, reject) = (options.allow(), options.reject());
        let is_called = |name: &str| self.names.lead(name, address);
        self.names.look_up(&reject.names().collect::<Vec<_>>()).await;
        if reject.include(address, is_called) {
            bail!("Volume {name} may not be mounted from {address}: it is listed in {REJECT} (brickraft volume get {name} {REJECT})");
        }
        if address.is_loopback() || allow.include(address, |_| false) {
            return Ok(());
        }
        let pool = self.pool(view);
        self.names.look_up(&allow.names().chain(pool.iter().copied()).collect::<Vec<_>>()).await;
        if allow.include(address, is_called) || pool.into_iter().any(is_called) {
            return Ok(());
        }
        bail!("Volume {name} may not be mounted from {address}: it is not listed in {ALLOW} (brickraft volume get {name} {ALLOW})")
    }

    /// The hosts of the pool's servers. The record of one that was detached may outlive that.
    fn pool<'a>(&self, view: &'a ClusterView) -> Vec<&'a str> {
        let membership = self.cluster.member().last_status().membership;
        let members = view.nodes.values().filter(|node| membership.contains(node.id));
        members.filter_map(|node| Some(node.address.rsplit_once(':')?.0.trim_matches(['[', ']']))).collect()
    }

    /// All mounts that use bricks here: volume, host and session.
    pub(super) fn mounts(&self) -> BTreeSet<(String, IpAddr, u64)> {
        let (view, here) = (self.cluster.view(), self.here.borrow());
        let admitted = here.values().filter(|guest| guest.rights.may.get() != May::Nothing);
        let mounts = admitted.filter_map(|guest| Some((volume_of(&view, guest.brick).filter(|v| !is_mover(v, guest.session))?, guest)));
        mounts.map(|(volume, guest)| (volume.name.clone(), guest.caller.address, guest.session)).collect()
    }

    /// The mounts that use bricks of `volume` here, each once.
    pub(super) fn list(&self, volume: &str) -> Vec<ClientStatus> {
        let view = self.cluster.view();
        let mut sessions: BTreeMap<u64, ClientStatus> = BTreeMap::new();
        for guest in self.here.borrow().values() {
            let is_mount = |v: &VolumeRecord| v.name == volume && !is_mover(v, guest.session);
            if !volume_of(&view, guest.brick).is_some_and(is_mount) || guest.rights.may.get() == May::Nothing {
                continue;
            }
            let since = guest.since.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            let host = self.pool(&view).into_iter().find(|name| self.names.lead(name, guest.caller.address)).map(str::to_owned);
            let row = ClientStatus {
                address: guest.caller.address,
                host,
                session: guest.session,
                since,
                read: 0,
                written: 0,
                held: 0,
                older: !guest.has_key,
            };
            let first = sessions.entry(guest.session).or_insert(row);
            first.since = first.since.min(since);
        }
        sessions.into_values().collect()
    }
}

fn volume_of(view: &ClusterView, brick: BrickId) -> Option<&VolumeRecord> {
    view.volumes.get(&view.bricks.get(&brick)?.volume)
}

/// Whether a session is the volume's own mover, to which its options for mounts do not apply.
fn is_mover(volume: &VolumeRecord, session: u64) -> bool {
    volume.rebalance.as_ref().is_some_and(|r| r.mover == session && r.state == RebalanceState::Running)
}

fn squash(volume: &VolumeRecord, session: u64) -> Squash {
    if is_mover(volume, session) { Squash::default() } else { volume.options().squash() }
}

/// What a mount that is let in may do.
fn beyond_the_door(volume: &VolumeRecord, session: u64) -> May {
    if volume.options().is_read_only() && !is_mover(volume, session) { May::Read } else { May::All }
}
