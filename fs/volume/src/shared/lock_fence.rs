//! Stops the changes of processes that have lost a lock, because a lock also protects other files than its own.
//!
//! A user's locks form a *scope*. It covers that user's changes, and those of other users in the holder's POSIX session (setsid(2)), such
//! as a service's workers. Nothing narrower sees a daemon that has inherited its lock, or the write-back of a mapping.
//!
//! While a scope has locks, its changes are sent only after a recent confirmation of those, and under a deadline.
//! Once a lock is lost, its deferred changes are put aside, and new ones fail with `EIO` until its owner has unlocked the whole file.

use crate::support::counts::count_down;
use brickraft_driver::collections::HashMap;
use brickraft_driver::mutation::LeaseMutation;
use brickraft_driver::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::{Caller, ELSEWHERE, LockScope};
use brickraft_vocabulary::fop::{Errno, Gfid, LockHow};
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use brickraft_vocabulary::locks::{Lock, WHOLE_FILE};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Locked;
use nix::unistd::{Pid, getsid};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// A file, a lock owner, and whether it uses flock(2).
type Owner = (Gfid, u64, bool);

const HOLDERS: Table<Owner, Holder> = Table::new("lock-holder");

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Holder {
    scope: u32,
    pid: u32,
    session: Option<i32>,
    /// What [`Locked::In`] has said.
    hold: u64,
}

/// Locks were held at `time`, and nobody else gets them within `lasts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Confirmation {
    pub time: Instant,
    pub lasts: Duration,
}

/// Whether a confirmation is recent enough.
pub(crate) type IsRecent<'a> = &'a dyn Fn(&Confirmation) -> bool;

/// What the fence needs of the groups that have the locks.
pub(crate) trait LockHomes: Translator + Send + Sync {
    /// Confirms the locks with this number of [`Locked::In`], unless that is recent. `ESTALE`: they are lost.
    fn confirm_hold(&self, caller: &Caller, number: u64, is_recent: IsRecent<'_>) -> Result<Confirmation, Errno>;

    /// Delivers the deferred changes of a scope, in all groups.
    fn deliver_scope(&self, caller: &Caller, scope: u32) -> Result<(), Errno>;

    /// Tells the operator that a process has lost its lock.
    fn report_loss(&self, file: Gfid, pid: u32);
}

#[derive(Debug, Default)]
struct Scope {
    /// How many of its holders are in each POSIX session.
    sessions: HashMap<Option<i32>, usize>,
    /// The oldest of its locks.
    confirmed: Option<Confirmation>,
    lost: Option<Owner>,
    /// A deferred change has failed, which the next release reports.
    has_failed: bool,
}

#[derive(Debug, Default)]
struct State {
    holders: BTreeMap<Owner, Holder>,
    scopes: BTreeMap<u32, Scope>,
    /// See [`LockScope::losses`].
    losses: BTreeMap<u32, u32>,
    /// Owners that are releasing a lost lock. close(2) does not wait for that, so they fence nothing any more.
    ending: BTreeSet<Owner>,
    /// Counts the holders that were added.
    additions: u64,
    journal: Journal,
}

impl State {
    fn current(&self, id: u32) -> LockScope {
        LockScope { id, losses: self.losses.get(&id).copied().unwrap_or(0) }
    }

    fn scope_of(&self, caller: &Caller) -> Option<LockScope> {
        let own = (!self.scopes.is_empty()).then(|| caller.user().uid)?;
        let by_session = || session_of(caller).and_then(|id| self.scopes.iter().find(|(_, scope)| scope.sessions.contains_key(&Some(id))));
        self.scopes.get_key_value(&own).or_else(by_session).map(|(id, _)| self.current(*id))
    }

    /// The write-back of a mapping has no thread, and goes through the descriptor of any of its users, or of root, who may have opened
    /// the file for any user. It then relies on all scopes. The first gives its deadline, so that is one with a lock on `file`, if any.
    fn scopes_of(&self, caller: &Caller, file: Option<Gfid>) -> Vec<LockScope> {
        if self.scopes.is_empty() || !(caller.is_for_any_user() || (caller.thread() == 0 && caller.user().uid == 0)) {
            return self.scope_of(caller).into_iter().collect();
        }
        let first = file.and_then(|file| self.holder_of(file)).map(|holder| holder.scope);
        first.iter().chain(self.scopes.keys().filter(|id| Some(**id) != first)).map(|id| self.current(*id)).collect()
    }

    fn holders_of(&self, file: Gfid) -> impl Iterator<Item = (&Owner, &Holder)> {
        self.holders.range((file, 0, false)..=(file, u64::MAX, true))
    }

    fn holder_of(&self, file: Gfid) -> Option<&Holder> {
        self.holders_of(file).next().map(|(_, holder)| holder)
    }

    fn add(&mut self, owner: Owner, holder: Holder, confirmed: Option<Confirmation>) {
        // A new lock does not make up for one that its owner has lost.
        if !self.holders.contains_key(&owner) {
            let scope = self.scopes.entry(holder.scope).or_insert_with(|| Scope { confirmed, ..Scope::default() });
            scope.confirmed = scope.confirmed.min(confirmed);
            *scope.sessions.entry(holder.session).or_default() += 1;
            self.journal.set(HOLDERS, owner, || Some(holder));
            self.holders.insert(owner, holder);
            self.additions += 1;
        }
    }

    /// An owner begins to unlock the whole file.
    fn begin_release(&mut self, owner: Owner, scope: u32) {
        self.ending.extend(self.scopes.get_mut(&scope).and_then(|scope| scope.lost.take_if(|lost| *lost == owner)));
    }

    fn remove(&mut self, owner: Owner) -> Option<()> {
        let Holder { scope: id, session, .. } = self.holders.remove(&owner)?;
        self.journal.set(HOLDERS, owner, || None);
        let scope = self.scopes.get_mut(&id)?;
        count_down(&mut scope.sessions, session);
        scope.lost.take_if(|lost| *lost == owner);
        scope.sessions.is_empty().then(|| drop(self.scopes.remove(&id)))
    }
}

fn session_of(caller: &Caller) -> Option<i32> {
    let thread = i32::try_from(caller.thread()).ok().filter(|thread| *thread != 0)?;
    getsid(Some(Pid::from_raw(thread))).ok().map(Pid::as_raw)
}

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct LockFence {
    groups: OnceLock<Weak<dyn LockHomes>>,
    /// Every read and change looks at it.
    state: RwLock<State>,
}

impl LockFence {
    fn state(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().expect("no panic holds it")
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().expect("no panic holds it")
    }

    pub(crate) fn attach(&self, groups: Weak<dyn LockHomes>) {
        self.groups.get_or_init(|| groups);
    }

    pub(crate) fn save(&self, journal: &Journal) {
        let mut state = self.state();
        state.journal = journal.clone();
        state.holders.iter().for_each(|(owner, holder)| journal.set(HOLDERS, *owner, || Some(*holder)));
    }

    pub(crate) fn restore(&self, saved: &Saved) -> std::io::Result<()> {
        saved.rows(HOLDERS).map(|rows| rows.into_iter().for_each(|(owner, holder)| self.state().add(owner, holder, None)))
    }

    /// Takes, tests or releases a lock. A release first delivers the changes that relied on it, in all groups.
    pub(crate) fn lock(&self, groups: &dyn LockHomes, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        let owner = (gfid, lock.owner, lock.flock);
        let releasing = self.state().holders.get(&owner).copied().filter(|_| how == LockHow::GiveUp);
        let Some(holder) = releasing else {
            let answer = groups.lock_as(caller, gfid, lock, how)?;
            if let (Locked::In(hold), LockHow::Try | LockHow::Wait) = (answer, how) {
                let confirmed = groups.confirm_hold(&caller.clone().non_blocking(true), hold, &|_| true).ok();
                self.state().add(owner, Holder { scope: caller.user().uid, session: session_of(caller), pid: lock.pid, hold }, confirmed);
            }
            return Ok(answer);
        };
        let is_whole = lock.start == 0 && lock.end >= WHOLE_FILE;
        if is_whole {
            self.state().begin_release(owner, holder.scope);
        }
        let delivered = groups.deliver_scope(caller, holder.scope);
        let answer = if delivered == Err(ELSEWHERE) { Err(ELSEWHERE) } else { groups.lock_as(caller, gfid, lock, how) };
        if answer == Err(ELSEWHERE) {
            return answer;
        }
        let (is_kept, mut state) = (groups.keeps(holder.hold), self.state());
        let is_kept =
            !state.ending.remove(&owner) && is_kept && state.scopes.get(&holder.scope).is_none_or(|scope| scope.lost != Some(owner));
        let has_failed = state.scopes.get_mut(&holder.scope).is_some_and(|scope| std::mem::take(&mut scope.has_failed));
        // The owner of lost ranges may believe that it still has some of them.
        if !matches!(answer, Ok(Locked::In(_))) && (is_kept || is_whole) {
            state.remove(owner);
        }
        if is_kept && !has_failed { delivered.and(answer) } else { Err(Errno::EIO) }
    }

    /// Begins a change, perhaps of one `file`: gives the caller its scope, and checks that scope's locks.
    pub(crate) fn enter(&self, caller: &Caller, file: Option<Gfid>) -> Result<(), Errno> {
        let scopes = if LeaseMutation::IgnoreLostLock.is_on() { Vec::new() } else { self.read().scopes_of(caller, file) };
        caller.set_lock_scope(scopes.first().copied());
        // Sooner than the sender would, which other processes wait for too.
        scopes.into_iter().try_for_each(|scope| self.confirm(caller, scope, &|known| driver::since(known.time) < known.lasts / 4).map(drop))
    }

    /// Whether the scope that the caller has [entered](Self::enter) has the locks on `file` with this number.
    pub(crate) fn protects(&self, caller: &Caller, file: Gfid, hold: u64) -> bool {
        let Some(scope) = caller.lock_scope() else { return false };
        let state = self.read();
        state.holders_of(file).any(|(owner, holder)| (holder.scope, holder.hold) == (scope.id, hold) && !state.ending.contains(owner))
    }

    /// A file was read. Afterwards [`Translator::keeps`] tells whether its locks held until then.
    pub(crate) fn note_read(&self, caller: &Caller, file: Gfid) -> Result<(), Errno> {
        let hold = self.read().holder_of(file).map(|holder| holder.hold);
        let Some((hold, groups)) = hold.and_then(|hold| Some((hold, self.groups.get()?.upgrade()?))) else { return Ok(()) };
        match groups.confirm_hold(&caller.clone(), hold, &|known| driver::since(known.time) < known.lasts / 2) {
            Ok(_) | Err(Errno::ESTALE) => Ok(()),
            Err(e) => Err(e),
        }
    }

    /// Until when nobody else gets a scope's locks, by a confirmation `after` that time. `None`: it has released them.
    pub(crate) fn valid_until(&self, caller: &Caller, scope: LockScope, after: Option<Instant>) -> Result<Option<Instant>, Errno> {
        let confirmed = self.confirm(caller, scope, &|known| driver::since(known.time) < known.lasts / 2 && Some(known.time) >= after)?;
        Ok(confirmed.map(|confirmed| confirmed.time + confirmed.lasts))
    }

    pub(crate) fn is_lost(&self, caller: &Caller) -> bool {
        caller.lock_scope().is_some_and(|scope| self.read().current(scope.id) != scope)
    }

    /// The error for a change that was not sent again.
    pub(crate) fn explain(&self, caller: &Caller, error: Errno) -> Errno {
        if error == Errno::ENOTCONN && self.is_lost(caller) { Errno::EIO } else { error }
    }

    pub(crate) fn note_failure(&self, caller: &Caller) {
        if let Some(scope) = caller.lock_scope() {
            self.state().scopes.entry(scope.id).and_modify(|scope| scope.has_failed = true);
        }
    }

    fn confirm(
        &self,
        caller: &Caller,
        began @ LockScope { id, .. }: LockScope,
        is_recent: IsRecent<'_>,
    ) -> Result<Option<Confirmation>, Errno> {
        let state = self.read();
        match state.scopes.get(&id) {
            _ if state.current(id) != began => return Err(Errno::EIO),
            None => return Ok(None),
            Some(scope) if scope.lost.is_some() => return Err(Errno::EIO),
            Some(scope) if scope.confirmed.as_ref().is_some_and(is_recent) => return Ok(scope.confirmed),
            Some(_) => {}
        }
        let holders = state.holders.iter().filter(|(owner, holder)| holder.scope == id && !state.ending.contains(owner));
        let holders: Vec<_> = holders.map(|(owner, holder)| (*owner, *holder)).collect();
        let (additions, mut oldest) = (state.additions, None::<Confirmation>);
        drop(state);
        let groups = self.groups.get().and_then(Weak::upgrade).ok_or(Errno::ENOTCONN)?;
        for (owner, holder) in holders {
            match groups.confirm_hold(&caller.clone(), holder.hold, is_recent) {
                Ok(confirmed) => oldest = Some(oldest.map_or(confirmed, |oldest| oldest.min(confirmed))),
                Err(Errno::ESTALE) => self.lose(&groups, owner, holder)?,
                Err(e) => return Err(e),
            }
        }
        let mut state = self.state();
        if state.current(id) != began {
            return Err(Errno::EIO);
        }
        if state.additions == additions {
            state.scopes.entry(id).and_modify(|scope| scope.confirmed = oldest);
        }
        Ok(oldest)
    }

    /// Fails unless the lock was released meanwhile.
    fn lose(&self, groups: &Arc<dyn LockHomes>, owner @ (file, ..): Owner, holder: Holder) -> Result<(), Errno> {
        let State { holders, scopes, losses, ending, .. } = &mut *self.state();
        let is_held = holders.get(&owner) == Some(&holder) && !ending.contains(&owner);
        let Some(scope) = scopes.get_mut(&holder.scope).filter(|_| is_held) else { return Ok(()) };
        scope.confirmed = None;
        if scope.lost.replace(owner).is_none() {
            *losses.entry(holder.scope).or_default() += 1;
            let (groups, pid) = (Arc::clone(groups), holder.pid);
            let _ = thread::spawn("incident", move || groups.report_loss(file, pid));
        }
        Err(Errno::EIO)
    }
}
