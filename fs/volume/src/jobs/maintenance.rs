//! A server's own client of a volume. It finishes the operations that mounts have abandoned, labels projects, and runs `volume check`.

use super::{check, locate, relabel};
use crate::config::check_record::{Findings, GroupCheck};
use crate::config::client_options::ClientOptions;
use crate::distribute::{BACKGROUND, Distribute};
use crate::group::GroupClient;
use crate::group::server_sessions::ServerSessions;
use crate::shared::network::Network;
use crate::shared::view::{OpenError, View};
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::key::SessionKey;
use brickraft_vocabulary::project::{ProjectId, Projects};
use brickraft_vocabulary::translator::Translator;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use super::relabel::{LabelCursor, Labelling, Walked};

/// The longest pause of throttled background work.
pub const REST_MAX: Duration = Duration::from_millis(500);

/// See the module's text. It caches and defers nothing. Its session ends when it is dropped.
#[derive(Debug)]
pub struct Maintenance {
    pub(crate) view: Arc<View>,
    pub(crate) groups: Distribute<GroupClient>,
    session: u64,
}

impl Maintenance {
    /// Learns of `volume` from one of `servers`. No brick is contacted yet.
    ///
    /// # Errors
    /// No server answers, or the volume is not started.
    pub fn open(network: Box<dyn Network>, servers: &[String], volume: &str) -> Result<Self, OpenError> {
        let (view, key) = (Arc::new(View::open(network.into(), servers, volume)?), SessionKey::new(driver::random()));
        let (known, of) = (Arc::clone(&view), Arc::clone(&view));
        let source = move |search: Option<u64>| search.map_or_else(|| known.known(), |version| known.known_after(version));
        let sessions = ServerSessions::new(key);
        let client = move |group| GroupClient::new(Arc::new(of.of_group(group)), ClientOptions::default(), &sessions);
        Ok(Self { view, groups: Distribute::new(Box::new(source), client), session: key.session() })
    }

    /// Its session at all groups, which the volume's record must name to exempt it from the options for mounts.
    #[must_use]
    pub const fn session(&self) -> u64 {
        self.session
    }

    /// Resolves these intents. How many could not be yet, mostly because a group is down.
    #[must_use]
    pub fn resolve(&self, abandoned: &[Gfid]) -> usize {
        self.view.look_around();
        self.groups.follow();
        let caller = &Caller::process();
        let left = caller.within(BACKGROUND, || self.groups.transactions.resolve_abandoned(caller, abandoned));
        self.groups.transactions.settle_all(BACKGROUND);
        left
    }

    /// The directories from the root to `path`.
    ///
    /// # Errors
    /// `ENOENT`, `ENOTDIR` (also for a symbolic link), or a group does not answer.
    pub fn walk_path(&self, path: &str) -> Result<Vec<Gfid>, Errno> {
        let caller = &Caller::process();
        caller.within(BACKGROUND, || self.groups.walk_path(caller, Gfid::ROOT, path))
    }

    /// A printable path for each of these files or chunks that has one. It walks the volume, and asks `go_on` before each page of a listing.
    ///
    /// # Errors
    /// A group did not answer; `EINTR` if `go_on` said no.
    pub fn locate(&self, objects: &[Gfid], go_on: &dyn Fn() -> bool) -> Result<BTreeMap<Gfid, String>, Errno> {
        locate::locate(&self.groups, objects, &self.throttled(go_on))
    }

    /// Whether an object's group says that it does not exist.
    #[must_use]
    pub fn is_gone(&self, gfid: Gfid) -> bool {
        let caller = &Caller::process();
        caller.within(BACKGROUND, || self.groups.call_as(caller, &Fop::GetAttr { gfid }, &[])) == Err(Errno::ENOENT)
    }

    /// Corrects the labels below the directory of the project `top`, for as long as `go_on` says so. Repeat it until nothing changes.
    ///
    /// # Errors
    /// A group did not answer, or refused a label.
    pub fn relabel(&self, projects: &Projects, top: ProjectId, go_on: &dyn Fn() -> bool) -> Result<Walked, Errno> {
        let (mut labelling, mut all) = (Labelling::new(top, LabelCursor::default()), Walked::default());
        while !labelling.is_done() {
            let leg = self.relabel_leg(projects, &mut labelling, go_on)?;
            all.changed += leg.changed;
            all.projects.extend(leg.projects);
        }
        Ok(all)
    }

    /// One leg of [`Maintenance::relabel`]. All legs of a [`Labelling`] must get the same `projects`.
    ///
    /// # Errors
    /// As [`Maintenance::relabel`]. Continue with a new [`Labelling`] from the last cursor then.
    pub fn relabel_leg(&self, projects: &Projects, labelling: &mut Labelling, go_on: &dyn Fn() -> bool) -> Result<Walked, Errno> {
        relabel::relabel_leg(&self.groups, projects, labelling, &self.throttled(go_on))
    }

    /// Checks the volume for as long as `go_on` says so.
    ///
    /// # Errors
    /// A group did not answer, or refused a repair.
    pub fn check(&self, repair: bool, go_on: &dyn Fn() -> bool) -> Result<Findings, Errno> {
        check::check(&self.groups, repair, go_on)
    }

    /// One leg of the check of one group. Returns its next state.
    ///
    /// # Errors
    /// As [`Maintenance::check`].
    pub fn check_leg(&self, group: usize, from: &GroupCheck, repair: bool, go_on: &dyn Fn() -> bool) -> Result<GroupCheck, Errno> {
        check::check_leg(&self.groups, group, from, repair, &self.throttled(go_on))
    }

    /// Makes a walk pause after each page, as `cluster.rebal-throttle` says, so that it leaves the disks to the mounts.
    fn throttled(&self, go_on: &dyn Fn() -> bool) -> impl Fn() -> bool {
        let resumed = Cell::new(driver::now());
        move || {
            driver::thread::sleep((driver::since(resumed.get()) * self.view.throttle()).min(REST_MAX));
            resumed.set(driver::now());
            go_on()
        }
    }
}

impl Drop for Maintenance {
    fn drop(&mut self) {
        self.groups.close();
    }
}
