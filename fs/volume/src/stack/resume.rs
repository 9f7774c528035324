//! A volume client that continues the one of an earlier process, after a handover or a crash.
//!
//! It keeps the sessions, so the servers only see connections that break and come back. Caches start empty.
//!
//! After a crash the primary's count of a file's opens is uncertain, because opens and closes were deferred or in flight. Too low a count
//! would let an unlinked file vanish. So each open file is opened again, and the *surplus* is released after its last close.
//!
//! For a remount, a mount saves its state in a journal, parks the kernel's requests and executes the new program.

use super::VolumeClient;
use crate::cache::WriteBehind;
use crate::config::client_options::ClientOptions;
use crate::distribute::Distribute;
use crate::group::GroupClient;
use crate::group::session::Session;
use crate::shared::network::Network;
use crate::shared::view::View;
use crate::stack::news;
use brickraft_driver::mutation::Mutation;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::journal::{Journal, Saved, Store, Table};
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Present during a handover: no change is lost. The value says whether the primaries' counts of opens are exact.
const HANDOVER: Table<(), bool> = Table::new("handover");
/// The directory that is mounted.
const TOP: Table<(), Gfid> = Table::new("top");
/// Between two checks for files whose surplus can be released.
const SURPLUS_INTERVAL: Duration = Duration::from_secs(1);

type Group = WriteBehind<GroupClient>;

pub(super) fn save_group(group: &Group, is_handover: bool) {
    let client = &group.client().0;
    let journal = client.view.group_journal();
    client.session.save(&journal);
    client.locks.save(&journal);
    group.track_dirty(&journal);
    group.unsynced().save(&journal, is_handover);
}

impl VolumeClient {
    /// The mount's journal. The caller may keep tables of its own in it.
    #[must_use]
    pub fn journal(&self) -> &Journal {
        self.view.journal()
    }

    /// Writes all state to the journal, and keeps it current while the journal is on. Nothing may be deferred at this moment.
    /// This also cancels [`Self::hand_over`].
    pub fn save(&self) {
        self.journal().set(HANDOVER, (), || None);
        self.save_tables(false);
    }

    fn save_tables(&self, is_handover: bool) {
        self.view.save();
        self.journal().set(TOP, (), || Some(self.top.0));
        self.browser.save();
        self.errors.save(self.journal());
        self.groups.router.clients().for_each(|group| save_group(group, is_handover));
        self.groups.locks.save_locks(self.journal());
        self.view.lock_fence().save(self.journal());
        self.groups.transactions.save_intents(self.journal());
    }

    /// Delivers the deferred changes, and writes all state to the journal. No call may be in progress or follow, until [`Self::save`].
    ///
    /// # Errors
    /// `TimedOut` if the servers have not confirmed the changes within `timeout`. The client is unaffected then.
    pub fn hand_over(&self, timeout: Duration) -> io::Result<()> {
        let deadline = driver::now() + timeout;
        self.stripe.checkpoint_all(timeout / 2);
        if !self.groups.router.clients().all(|group| group.deliver(deadline)) {
            let why = format!("the servers did not confirm the deferred changes within {} s", timeout.as_secs());
            return Err(io::Error::new(io::ErrorKind::TimedOut, why));
        }
        self.save_tables(true);
        self.journal().set(HANDOVER, (), || Some(self.groups.router.clients().all(|group| group.client().0.session.has_reopened())));
        Ok(())
    }

    /// Continues the client that wrote `saved`, whose process has ended. It waits for no server. `open` has an entry for each open
    /// descriptor. `store` is the one that `saved` was read from, if the journal is to stay on.
    ///
    /// # Errors
    /// The journal is incomplete or cannot be decoded, or a thread cannot be started.
    pub fn resume(
        network: Box<dyn Network>,
        options: ClientOptions,
        saved: &Saved,
        store: Option<Box<dyn Store>>,
        open: &[Gfid],
    ) -> io::Result<Self> {
        let (view, count) = View::restore(network.into(), saved)?;
        let keys = (0..count).map(|group| Session::saved_key(&saved.of_group(group))).collect::<io::Result<Vec<_>>>()?;
        let used: Vec<usize> = (0..count).filter(|group| keys[*group].is_some()).collect();
        let (mut client, handover) = (Self::assemble(Arc::new(view), options, keys), saved.single(HANDOVER)?);
        client.top.0 = saved.single(TOP)?.ok_or_else(|| io::Error::other("the mount's journal names no directory"))?;
        client.view.top().get_or_init(|| client.top.0);
        client.view.lock_fence().restore(saved)?;
        client.errors.restore(saved)?;
        for &number in &used {
            let (group, saved) = (client.group(number)?, saved.of_group(number));
            group.client().0.session.restore(&saved)?;
            group.client().0.locks.restore(&saved)?;
            group.unsynced().restore(&saved)?;
        }
        client.groups.locks.restore_locks(saved, |group, gfid, hold, locks| group.client().0.locks.inherit(gfid, hold, locks))?;
        client.groups.transactions.restore_intents(saved)?;
        let open = client.browser.restore(saved, open)?;
        let surplus = client.restore_opens(&used, &open, handover == Some(true))?;

        // The journal must be current before the first request goes out.
        client.journal().set_store(store);
        client.save();
        for &number in &used {
            client.group(number)?.take_dirty(&saved.of_group(number), |gfid| {
                if handover.is_none() && !Mutation::HideCrashLoss.is_on() {
                    tracing::error!(%gfid, "deferred changes may have been lost when the mount's process died; fsync will report EIO");
                    client.errors.record(gfid, Errno::EIO);
                }
            })?;
        }
        client.stripe.inherit(&open);
        for group in client.groups.router.clients() {
            group.client().0.listen()?;
            group.client().0.return_inherited_delegations();
        }
        news::follow(&client.view, &client.groups, &client.read_ahead);
        let groups = Arc::downgrade(&client.groups);
        thread::spawn("surplus-opens", move || release_surplus(&groups, surplus))?;
        Ok(client)
    }

    pub(crate) fn group(&self, number: usize) -> io::Result<&Group> {
        self.groups.router.group(number).map_err(io::Error::other)
    }

    /// Returns the opens that no descriptor stands for.
    fn restore_opens(&self, used: &[usize], descriptors: &[Gfid], is_exact: bool) -> io::Result<BTreeMap<Gfid, u32>> {
        let mut surplus = BTreeMap::<Gfid, u32>::new();
        for &number in used {
            for gfid in self.group(number)?.client().0.session.open_files() {
                self.groups.router.inherit_open(gfid, number);
                *surplus.entry(gfid).or_default() += 1;
            }
        }
        for &gfid in descriptors {
            if let Some(count) = surplus.get_mut(&gfid).filter(|count| is_exact && **count > 0) {
                *count -= 1;
            } else {
                let (_, number) = self.groups.router.opens_of(gfid);
                self.group(number)?.client().0.session.reopen(gfid);
                self.groups.router.inherit_open(gfid, number);
            }
        }
        surplus.retain(|_, count| *count > 0);
        Ok(surplus)
    }
}

fn release_surplus(groups: &Weak<Distribute<Group>>, mut surplus: BTreeMap<Gfid, u32>) {
    while !surplus.is_empty() {
        thread::sleep(SURPLUS_INTERVAL);
        let Some(groups) = groups.upgrade() else { return };
        surplus.retain(|&gfid, count| {
            while *count > 0 && groups.router.opens_of(gfid).0 <= *count {
                // A primary that does not hear of it closes the file with the session.
                let _ = groups.call_as(&Caller::process(), &Fop::Release { gfid }, &[]);
                *count -= 1;
            }
            *count > 0
        });
    }
}
