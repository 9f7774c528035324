//! The top of the translator stack.

pub(crate) mod browse;
mod incidents;
mod lock_homes;
mod news;
mod pages;
mod read_ahead;
mod redelivery;
mod resume;
pub(crate) mod subdirectory;
mod sync;

use crate::cache::WriteBehind;
use crate::cache::writeback::single;
use crate::config::client_options::ClientOptions;
use crate::config::record::VolumeView;
use crate::distribute::{Distribute, add_space};
use crate::group::GroupClient;
use crate::group::server_sessions::ServerSessions;
use crate::shared::network::Network;
use crate::shared::view::{OpenError, View};
use crate::stack::browse::{Browser, open_source};
use crate::stack::read_ahead::ReadAhead;
use crate::stack::subdirectory::Top;
use crate::stripe::Stripe;
use brickraft_driver::sync::Once;
use brickraft_vocabulary::caller::{Alone, Caller, ELSEWHERE};
use brickraft_vocabulary::copy::{CopyRange, copy_range};
use brickraft_vocabulary::errseq::WriteErrors;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, LockHow, Reply};
use brickraft_vocabulary::invalidation::UpperCache;
use brickraft_vocabulary::key::SessionKey;
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::steps::{Outcome, Step, one_by_one};
use brickraft_vocabulary::translator::{PendingRead, Translator};
use brickraft_vocabulary::volume::{Locked, Through};
use brickraft_vocabulary::wire::NoAtime;
use bytes::Bytes;
use std::sync::{Arc, Weak};

pub(crate) type Groups = Distribute<WriteBehind<GroupClient>>;

/// The client of a volume: read-ahead over stripe over distribute over write-behind over the client of each replica group.
///
/// Dropping it delivers the deferred changes, and so can block for as long as [`Translator::close`].
#[derive(Debug)]
pub struct VolumeClient {
    view: Arc<View>,
    groups: Arc<Groups>,
    stripe: Arc<Stripe<WriteBehind<GroupClient>>>,
    read_ahead: Arc<ReadAhead>,
    browser: Browser,
    errors: Arc<WriteErrors>,
    closed: Once,
    /// It has started its sessions itself. A failure to resume those of another process must not end them.
    owns_sessions: bool,
    top: Top,
    key: SessionKey,
}

impl VolumeClient {
    /// Learns of `volume` from one of `servers` (`host:port`). With `VOLUME/DIRECTORY`, that directory is the client's [`Gfid::ROOT`].
    /// `snaps/NAME/VOLUME[/DIRECTORY]` opens a snapshot, unless a volume named `snaps` has that directory.
    ///
    /// # Errors
    /// No server answers, or there is no such volume, or it is not started.
    pub fn open(network: Box<dyn Network>, servers: &[String], volume: &str, options: ClientOptions) -> Result<Self, OpenError> {
        let network: Arc<dyn Network> = network.into();
        open_source(volume, |source, snapshot| {
            let mut client = Self::assemble(Arc::new(View::open(Arc::clone(&network), servers, source)?), options, Vec::new());
            news::follow(&client.view, &client.groups, &client.read_ahead);
            client.owns_sessions = true;
            client.top = Top::find(&client.view, &mut client.browser, source, snapshot)?;
            client.view.top().get_or_init(|| client.top.0);
            Ok(client)
        })
    }

    /// Whether it was opened on a snapshot.
    #[must_use]
    pub const fn is_snapshot(&self) -> bool {
        self.browser.mounted.is_some()
    }

    /// The same client without `.snaps` in its directories.
    #[must_use]
    pub const fn without_snapshot_directories(mut self) -> Self {
        self.browser.hides_index = true;
        self
    }

    /// Builds the stack, without sending anything. `sessions` has the keys of those that are continued, by group.
    fn assemble(view: Arc<View>, options: ClientOptions, sessions: Vec<Option<SessionKey>>) -> Self {
        let of = Arc::clone(&view);
        let errors = Arc::<WriteErrors>::default();
        let shared = Arc::clone(&errors);
        // The journal of an earlier program can have a different key for each group.
        let key = sessions.iter().find_map(|key| *key).unwrap_or_else(|| SessionKey::new(brickraft_driver::random()));
        let server_sessions = ServerSessions::new(key);
        let client = move |group: usize, groups: Weak<Groups>| {
            let view = Arc::new(of.of_group(group));
            let (known, newest) = (Arc::clone(&view), Arc::clone(&view));
            let own = sessions.get(group).copied().flatten().filter(|saved| *saved != key).map(ServerSessions::new);
            let client = GroupClient::new(view, options, own.as_ref().unwrap_or(&server_sessions));
            let client = WriteBehind::with_errors(client, Arc::clone(&shared), move || known.behind(options.write_behind));
            resume::save_group(&client, false);
            client.with_replayer(Box::new(move |caller, all| {
                groups.upgrade().map(|groups| redelivery::replay(&newest, &groups, group, caller, all)).unwrap_or_default()
            }))
        };
        let groups = Arc::new_cyclic(|groups: &Weak<Groups>| {
            let (source, groups) = (redelivery::table_source(Arc::clone(&view), groups.clone()), groups.clone());
            Distribute::new(Box::new(source), move |group| client(group, groups.clone())).with_errors(Arc::clone(&errors))
        });
        view.lock_fence().attach(Arc::<Groups>::downgrade(&groups));
        let stripe = Arc::new(Stripe::new(Arc::clone(&groups), Arc::clone(&errors)));
        let read_ahead = Arc::new(ReadAhead::new(Arc::clone(view.stats())));
        let browser = Browser::new(Arc::clone(&view), Arc::clone(&groups));
        Self { view, groups, stripe, read_ahead, browser, errors, closed: Once::new(), owns_sessions: false, top: Top(Gfid::ROOT), key }
    }

    /// A change needs the locks that its process relies on, and must not build on changes that were put aside.
    fn check_changes<'a>(&self, caller: &Caller, mut fops: impl Iterator<Item = &'a Fop> + Clone) -> Result<(), Errno> {
        if !fops.clone().any(|fop| fop.effects().is_change()) {
            return Ok(());
        }
        self.view.lock_fence().enter(caller, fops.clone().find_map(|fop| fop.effects().change()).map(|(gfid, _)| gfid))?;
        let check = |fop| {
            let source = self.check_source(caller, fop);
            if source == Err(ELSEWHERE) { source } else { source.and(self.view.disputes().check(&self.top.fop(fop))) }
        };
        if self.view.disputes().have_occurred() { fops.try_for_each(check) } else { Ok(()) }
    }

    /// A write that names its locks has to wait for the primary, which checks them. With sessions the caller's
    /// [lock scope](crate::shared::lock_fence) protects it just as it protects writes to other files, so it can be deferred.
    fn remaining_conditions(&self, caller: &Caller, fop: &Fop, through: Through) -> Through {
        let (Fop::Write { gfid, .. } | Fop::Append { gfid }) = *fop else { return through };
        let has_only_locks = through.fence == 0 && through.hold != 0 && self.view.has_sessions();
        let is_protected = has_only_locks && self.view.lock_fence().protects(caller, gfid, through.hold) && self.groups.keeps(through.hold);
        if is_protected { Through::default() } else { through }
    }

    /// A rename or link must not publish a file whose data was put aside, unless the application has been told.
    fn check_source(&self, caller: &Caller, fop: &Fop) -> Result<(), Errno> {
        let source = match fop {
            Fop::Rename { parent, name, .. } => self.call_as(&caller.clone(), &Fop::Lookup { parent: *parent, name: name.clone() }, &[])?.0,
            Fop::Link { gfid, .. } => return self.errors.take(*gfid),
            _ => return Ok(()),
        };
        match source {
            Reply::Attr(attr) if attr.kind == FileKind::File => self.errors.take(attr.gfid),
            _ => Ok(()),
        }
    }

    fn outward(&self, caller: &Caller, outcome: Outcome) -> Outcome {
        self.top.outward(outcome).map_err(|e| self.view.lock_fence().explain(caller, e))
    }

    fn end_sessions(&self) {
        match sync::close(&self.groups) {
            Ok(()) => {}
            // The request did not reach the disks, so it shows no loss.
            Err(Errno::ENOTCONN | Errno::EACCES) => {
                tracing::warn!("unmount: the bricks have received all changes, but did not confirm the sync");
            }
            Err(e) => {
                tracing::error!(%e, "unmount: the sync failed");
                self.errors.record_for_all(e);
            }
        }
    }

    /// What the client knows of the volume.
    #[must_use]
    pub fn volume(&self) -> VolumeView {
        self.view.current()
    }

    /// The key of its sessions.
    #[doc(hidden)]
    pub const fn session_key(&self) -> SessionKey {
        self.key
    }

    /// What the client has counted since it was opened. It asks no server.
    #[must_use]
    pub fn stats(&self) -> crate::shared::stats::Snapshot {
        let mut stats = self.view.stats().snapshot();
        let outward = |gfid| if gfid == self.top.0 { Gfid::ROOT } else { gfid };
        stats.objects = stats.objects.into_iter().map(|((gfid, host), conflicts)| ((gfid.map(outward), host), conflicts)).collect();
        stats
    }
}

impl Drop for VolumeClient {
    fn drop(&mut self) {
        // Simulated threads share a real one, which cannot switch between them while it unwinds.
        if std::thread::panicking() && brickraft_driver::thread::is_simulated() {
            return;
        }
        self.closed.call_once(|| {
            self.stripe.close();
            if self.owns_sessions && !self.journal().is_on() {
                self.end_sessions();
            } else {
                // Another process may resume the sessions, with their locks and open files.
                self.groups.router.clients().for_each(|group| group.drain());
            }
        });
    }
}

impl Translator for VolumeClient {
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], handle: Through) -> Result<(Reply, Bytes), Errno> {
        if matches!(fop, Fop::StatFs) {
            return self.stat_fs_as(caller, Gfid::ROOT);
        }
        self.check_changes(caller, [fop].into_iter())?;
        let (inner, handle) = (self.top.fop(fop), self.remaining_conditions(caller, fop, handle));
        let live = || self.stripe.call(caller, &inner, payload, handle);
        let outcome = self.top.parent(fop).unwrap_or_else(|| self.browser.call(caller, &inner, live));
        self.read_ahead.invalidate(fop);
        if let (Fop::Read { gfid, .. }, Ok(_)) = (fop, &outcome) {
            self.view.lock_fence().note_read(caller, *gfid)?;
        }
        self.outward(caller, outcome)
    }

    fn stat_fs_as(&self, caller: &Caller, gfid: Gfid) -> Outcome {
        let figures = match caller.may_wait().then(|| self.view.usage()?.into_iter().reduce(add_space)).flatten() {
            Some(sum) => sum,
            None => match self.groups.call_as(caller, &Fop::StatFs, &[])?.0 {
                Reply::StatFs(figures) => figures,
                _ => return Err(Errno::EIO),
            },
        };
        let gfid = if self.browser.owns(gfid) { self.top.0 } else { self.top.inward(gfid) };
        Ok((Reply::StatFs(self.groups.router.within_quota(caller, gfid, figures)?), Bytes::new()))
    }

    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        if steps.iter().any(|step| self.browser.needs(step)) {
            return one_by_one(steps, payload, |_, fop, data, handle| {
                caller.waits().and_then(|()| self.call_through_as(caller, fop, data, handle))
            });
        }
        if let Err(e) = self.check_changes(caller, steps.iter().filter_map(Step::fop)) {
            return vec![Err(e)];
        }
        let mut inner = self.top.steps(steps);
        if let ([.., Step::Do { through: Through { hold: 1.., .. }, .. }], Some((fop, through, _))) = (steps, single(steps))
            && let [.., Step::Do { through: sent, .. }] = &mut inner.to_mut()[..]
        {
            *sent = self.remaining_conditions(caller, fop, through);
        }
        let outcomes = self.stripe.compound(caller, &inner, payload);
        steps.iter().filter_map(Step::fop).for_each(|fop| self.read_ahead.invalidate(fop));
        outcomes.into_iter().map(|outcome| self.outward(caller, outcome)).collect()
    }

    fn read_direct_as(&self, caller: &Caller, gfid: Gfid, offset: u64, into: &mut [u8]) -> Option<usize> {
        let data = crate::group::direct::wait_for_read(caller, into.len(), |read| self.submit_read(caller, gfid, offset, read))?;
        into[..data.len()].copy_from_slice(&data);
        Some(data.len())
    }

    fn submit_read(&self, caller: &Caller, gfid: Gfid, offset: u64, read: Box<dyn PendingRead>) {
        if self.browser.shows(gfid) {
            return read.complete(None);
        }
        self.read_ahead.submit(&self.stripe, &caller.clone().non_blocking(true), (gfid, offset), read);
    }

    fn copy_range_as(&self, caller: &Caller, range: CopyRange) -> Result<u64, Errno> {
        let write = Fop::Write { gfid: range.to.0, offset: range.to.1 };
        self.check_changes(caller, [&write].into_iter())?;
        let is_live = !self.browser.shows(range.from.0) && !self.browser.shows(range.to.0);
        let copied = copy_range(self, caller, range, is_live.then_some(&|part| self.stripe.copy_on_bricks(caller, part)));
        self.read_ahead.invalidate(&write);
        copied
    }

    fn has_locks(&self) -> bool {
        self.groups.has_locks()
    }

    fn lock_as(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        match how {
            _ if !self.browser.owns(gfid) => self.view.lock_fence().lock(&*self.groups, caller, self.top.inward(gfid), lock, how),
            LockHow::Test => Ok(Locked::BarredBy(None)),
            LockHow::GiveUp => Ok(Locked::None),
            LockHow::Try | LockHow::Wait | LockHow::Again => Ok(Locked::In(0)),
        }
    }

    fn keeps(&self, hold: u64) -> bool {
        self.groups.keeps(hold)
    }

    fn flush_as(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        self.prepare_close_as(caller, gfid).and_then(|()| self.errors.take(gfid))
    }

    fn write_errors(&self) -> Option<&WriteErrors> {
        Some(&self.errors)
    }

    fn prepare_close_as(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        if self.browser.owns(gfid) { Ok(()) } else { self.stripe.flush(caller, gfid) }
    }

    fn set_upper_cache(&self, cache: Weak<dyn UpperCache>) {
        cache.upgrade().inspect(|cache| cache.attach(Arc::<Groups>::downgrade(&self.groups)));
        self.view.upper_cache().get_or_init(|| (cache, self.top.0));
    }

    fn set_no_atime(&self, no_atime: NoAtime) {
        self.view.set_no_atime(no_atime);
    }

    fn order_of(&self, dir: Gfid) -> Order {
        self.browser.order_of(dir).unwrap_or_else(|| self.groups.order_of(self.top.inward(dir)))
    }

    fn undisturbed(&self) -> Option<Alone> {
        self.groups.undisturbed().filter(|_| !self.browser.shows(self.top.0))
    }

    fn undisturbed_in(&self, dir: Gfid) -> Option<Alone> {
        if self.browser.shows(dir) { None } else { self.groups.undisturbed_in(self.top.inward(dir)) }
    }

    fn sync_as(&self, caller: &Caller) -> Result<(), Errno> {
        sync::sync(&self.groups, caller)?;
        self.stripe.checkpoint_all(crate::distribute::BACKGROUND);
        self.errors.at_syncfs()
    }

    fn close(&self) {
        self.stripe.close();
        self.closed.call_once(|| self.end_sessions());
    }
}
