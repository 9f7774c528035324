//! What one connection of a mount may do. Cluster management derives it from the volume's options and updates it while the connection
//! lives; the brick server applies it to each request.

use crate::applying::Applying;
use brickraft_brick::replica::{ReplicaError, names_hidden};
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Errno, Fop};
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::layout::{retired_dir, revived_by};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// By then every mount has heard that its volume became read-only.
const READ_ONLY_GRACE: Duration = Duration::from_secs(10);
/// The access modes of open(2) that write.
const WRITING: u32 = 0o3;

/// How much of a volume a connection may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// The volume's records have not arrived yet; requests are to be retried.
    #[default]
    Unknown,
    /// Nothing.
    Denied,
    /// It may not change anything.
    ReadOnly,
    /// Everything.
    Full,
}

/// Which users are mapped to an anonymous user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Squash {
    /// Whom root counts as.
    pub root: Option<User>,
    /// Whom all other users count as.
    pub others: Option<User>,
}

#[derive(Clone, Debug, Default)]
struct State {
    scope: Option<Arc<[ProjectId]>>,
    access: Access,
    squash: Squash,
    read_only_since: Option<Instant>,
    applying: Option<Arc<Applying>>,
    is_geo_target: bool,
}

/// The rights of one connection, shared between management and the brick's thread.
#[derive(Debug, Default)]
pub struct Rights {
    state: Mutex<State>,
    disconnect: Notify,
}

impl Rights {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The access that holds now.
    #[must_use]
    pub fn access(&self) -> Access {
        self.state().access
    }

    /// Changes the access. A connection that is shut out or let in again is closed, because only admitted ones count as sessions.
    pub fn set_access(&self, access: Access) {
        let mut state = self.state();
        let before = std::mem::replace(&mut state.access, access);
        if (before, access) == (Access::Full, Access::ReadOnly) {
            state.read_only_since = Some(brickraft_driver::now());
        }
        if (before == Access::Denied) != (access == Access::Denied) {
            self.disconnect();
        }
    }

    /// Sets the access of a new connection, unless [`Rights::set_access`] was faster.
    pub fn admit(&self, access: Access) {
        let mut state = self.state();
        if state.access == Access::Unknown {
            state.access = access;
        }
    }

    pub(crate) fn squashes(&self) -> bool {
        self.state().squash != Squash::default()
    }

    /// Changes which users are squashed.
    pub fn set_squash(&self, squash: Squash) {
        self.state().squash = squash;
    }

    /// At a target of geo-replication the live tree may hold half a round, so read-only connections can only read snapshots.
    pub fn set_geo_target(&self, is_geo_target: bool) {
        self.state().is_geo_target = is_geo_target;
    }

    /// Confines the connection to these projects; `None`: it may use the whole volume. Call it before access is given.
    pub fn set_scope(&self, scope: Option<Arc<[ProjectId]>>) {
        self.state().scope = scope;
    }

    /// Changes what follows from the volume's appliers. Call it after [`Rights::set_squash`].
    pub fn set_applying(&self, applying: Applying) {
        self.state().applying = (applying != Applying::default()).then(|| Arc::new(applying));
    }

    /// Closes the connection.
    pub fn disconnect(&self) {
        self.disconnect.notify_one();
    }
}

/// A connection's rights, for as long as it is served.
pub struct Admission {
    rights: Arc<Rights>,
    host: String,
    is_mover: Box<dyn Fn() -> bool + Send>,
    on_features: Box<dyn Fn(u64) + Send>,
}

impl Admission {
    /// `is_mover` tells whether the session is the volume's rebalance at this moment.
    pub fn new(rights: Arc<Rights>, is_mover: impl Fn() -> bool + Send + 'static) -> Self {
        Self { rights, host: String::new(), is_mover: Box::new(is_mover), on_features: Box::new(drop) }
    }

    /// Calls `observer` with the features that the mount states, before its next request is read.
    #[must_use]
    pub fn on_features(self, observer: impl Fn(u64) + Send + 'static) -> Self {
        Self { on_features: Box::new(observer), ..self }
    }

    /// Sets the client's address. Mounts whose leases conflict with this connection are told it.
    #[must_use]
    pub fn with_host(self, host: String) -> Self {
        Self { host, ..self }
    }

    /// The client's address; empty if it is not known.
    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    pub(crate) fn report_features(&self, features: u64) {
        (self.on_features)(features);
    }

    /// Whether the connection may use nothing.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        self.rights.access() == Access::Denied
    }

    pub(crate) fn may_read(&self) -> bool {
        matches!(self.rights.access(), Access::Full | Access::ReadOnly)
    }

    pub(crate) fn rights(&self) -> Arc<Rights> {
        self.rights.clone()
    }

    pub(crate) fn scope(&self) -> Option<Arc<[ProjectId]>> {
        self.rights.state().scope.clone()
    }

    pub(crate) fn is_mover(&self) -> bool {
        (self.is_mover)()
    }

    pub(crate) fn applying(&self) -> Option<Arc<Applying>> {
        self.rights.state().applying.clone()
    }

    pub(crate) fn is_applier(&self) -> bool {
        self.applying().is_some_and(|applying| applying.is_applier)
    }

    /// An applier may find and revive retired files.
    fn may_name_hidden(&self, fop: &Fop) -> bool {
        let finds_retired = matches!(fop, Fop::Lookup { parent, .. } if *parent == retired_dir(parent.bucket()));
        self.is_mover() || (self.is_applier() && (finds_retired || revived_by(fop).is_some()))
    }

    /// Runs `serve` until it ends or the connection is to be closed.
    pub(crate) async fn until_disconnected(&self, serve: impl Future<Output = std::io::Result<()>>) -> std::io::Result<()> {
        tokio::select! {
            biased;
            () = self.rights.disconnect.notified() => Ok(()),
            result = serve => result,
        }
    }

    /// Whether some users are squashed. A kernel may cache only what is the same for all of its users.
    pub(crate) fn squashes(&self) -> bool {
        self.rights.squashes()
    }

    /// The anonymous user that `user` counts as, if any.
    ///
    /// # Errors
    /// Users are squashed, and the mount is too old to say who asks.
    pub(crate) fn anonymous(&self, user: Option<User>) -> Result<Option<User>, ReplicaError> {
        let squash = self.rights.state().squash;
        match user {
            _ if squash == Squash::default() => Ok(None),
            Some(user) => Ok(if user.uid == 0 { squash.root } else { squash.others }),
            None => Err(ReplicaError::Errno(Errno::EACCES)),
        }
    }

    /// The group that group 0 counts as, if that is another one.
    pub(crate) fn anonymous_group(&self) -> Option<u32> {
        self.rights.state().squash.root.map(|anonymous| anonymous.gid).filter(|gid| *gid != 0)
    }

    /// Whether the server has to check the permissions of `user` for `fop`, or whether it uses a frozen project.
    pub(crate) fn checks(&self, user: Option<User>, fop: &Fop) -> bool {
        (self.squashes() && (self.anonymous(user) != Ok(None) || crate::root_group::is_checked(fop)))
            || self.applying().is_some_and(|applying| !applying.frozen.is_empty())
    }

    /// The response to an operation that may not be executed.
    pub(crate) fn refusal(&self, fop: &Fop) -> Option<ReplicaError> {
        match self.rights.access() {
            Access::Full | Access::ReadOnly if names_hidden(fop) && !self.may_name_hidden(fop) => Some(ReplicaError::Errno(Errno::EPERM)),
            Access::Full => None,
            Access::ReadOnly if self.rights.state().is_geo_target && reads_live_tree(fop) => Some(ReplicaError::Errno(Errno::EROFS)),
            Access::ReadOnly => needs_write_access(fop).then_some(ReplicaError::Errno(Errno::EROFS)),
            Access::Denied => Some(ReplicaError::Errno(Errno::EACCES)),
            Access::Unknown => Some(ReplicaError::Busy),
        }
    }

    /// The same for a deferred operation. Its mount has reported success, perhaps before it heard that the volume is read-only.
    pub(crate) fn deferred_refusal(&self, fop: &Fop) -> Option<ReplicaError> {
        let in_grace = || self.rights.state().read_only_since.is_some_and(|since| brickraft_driver::since(since) < READ_ONLY_GRACE);
        self.refusal(fop).filter(|refusal| !(*refusal == ReplicaError::Errno(Errno::EROFS) && in_grace()))
    }
}

const fn reads_live_tree(fop: &Fop) -> bool {
    matches!(fop, Fop::Lookup { .. } | Fop::GetAttr { .. } | Fop::ReadLink { .. } | Fop::Read { .. } | Fop::ReadDir { .. })
        || matches!(fop, Fop::GetXattr { .. } | Fop::ListXattr { .. } | Fop::Lseek { .. } | Fop::Stripe { .. })
}

/// Whether a read-only file system refuses the operation.
fn needs_write_access(fop: &Fop) -> bool {
    fop.effects().is_change() || matches!(fop, Fop::Open { flags, .. } if flags & WRITING != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::fop::Gfid;

    #[test]
    fn deferred_writes_get_a_grace_period_only_when_the_volume_becomes_read_only() {
        let write = Fop::Write { gfid: Gfid::ROOT, offset: 0 };
        let refused = Some(ReplicaError::Errno(Errno::EROFS));
        for (first, deferred) in [(Access::Full, None), (Access::ReadOnly, refused.clone())] {
            let admission = Admission::new(Arc::default(), || false);
            admission.rights.admit(first);
            admission.rights.set_access(Access::ReadOnly);
            admission.rights.admit(Access::Full);
            assert_eq!((admission.refusal(&write), admission.refusal(&Fop::StatFs)), (refused.clone(), None));
            assert_eq!(admission.deferred_refusal(&write), deferred);
        }
    }
}
