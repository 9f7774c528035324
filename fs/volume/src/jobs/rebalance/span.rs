//! Moves neighbouring buckets from one group to another.

use super::content::Copied;
use super::listing::{FAR_NAMES_MAX, FarNames, Key, names_in, objects, top_dirs, tops};
use super::mirror::{BATCH_NAMES, Mirror};
use super::pace::Pace;
use super::remove::remove;
use super::{Ledger, Mover, Moving, POLL, Trouble, UNNAMED};
use crate::config::record::BucketTable;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::changes::InUse;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Objects that move at once, if they are in more than one bucket.
const OBJECTS: usize = if cfg!(test) { 600 } else { 8192 };
/// Rounds that copy what was changed meanwhile, at most, before the gate is closed.
const ROUNDS_MAX: usize = 6;
/// With a backlog of no more objects and bytes than this, the gate is closed.
const BACKLOG: (usize, u64) = (200, 4 << 20);
/// The gate stays closed for about so long at a time. If that is not enough, it opens for half as long as before, down to a twentieth
/// of it, so the copy overtakes any writer.
const CLOSED_MAX: Duration = Duration::from_secs(2);
/// Changed objects that may wait for the end of the scan. If a round leaves more than this, the writers are slowed down.
const DIRTY_MAX: usize = 4 * BATCH_NAMES;
const IN_USE: &str = "some directories cannot move while a mount of an earlier release holds locks on their files";
const RESTARTED: &str = "a group failed over, or files changed faster than they could be copied; these buckets are copied again";

/// What one piece came to.
enum Piece<T = Copied> {
    Moved(T),
    /// It stays where it is for now.
    Waits(&'static str),
}

/// A complete and durable copy. The source's gate is closed.
struct Replica {
    /// Its names in `FAR` and `INTENTS`.
    tops: BTreeSet<Key>,
    in_use: InUse,
    copied: Copied,
}

impl<V: Translator, L: Ledger> Mover<'_, V, L> {
    /// Moves buckets piece by piece; how many wait.
    pub(super) fn move_all(&mut self, all: Moving) -> Result<u64, Trouble> {
        let (mut first, mut waits) = (u32::from(all.first), 0);
        while let Ok(next) = u16::try_from(first)
            && next <= all.last
        {
            let last = self.piece(all.from, Span { first: next, last: all.last }, OBJECTS)?;
            let (moving, count) = (Moving { first: next, last, ..all }, u64::from(last - next) + 1);
            match self.move_piece(moving)? {
                Piece::Moved(done) => {
                    self.note(|_, rebalance| {
                        (rebalance.files, rebalance.bytes) = (rebalance.files + done.files, rebalance.bytes + done.bytes);
                        (rebalance.buckets, rebalance.left) = (rebalance.buckets + count, rebalance.left.saturating_sub(count));
                        rebalance.set_moving(self.session, None);
                        rebalance.why = None;
                    })?;
                }
                Piece::Waits(why) => {
                    self.note(|_, rebalance| {
                        rebalance.set_moving(self.session, None);
                        rebalance.why = Some(why.into());
                    })?;
                    waits += count;
                }
            }
            self.let_go(false);
            first = u32::from(last) + 1;
        }
        Ok(waits)
    }

    /// The last bucket of those that are treated together: as many as have `most` objects, or one that has more.
    pub(super) fn piece(&self, group: usize, span: Span, most: usize) -> Result<u16, Trouble> {
        let some = objects(self.group(group)?, span, most + 1)?;
        let (Some((first, ..)), Some((next, ..))) = (some.first(), some.get(most)) else { return Ok(span.last) };
        Ok(next.bucket().0.saturating_sub(1).max(first.bucket().0).min(span.last))
    }

    fn move_piece(&mut self, moving: Moving) -> Result<Piece, Trouble> {
        let Moving { first, last, from, to } = moving;
        let span = Span { first, last };
        let table = self.note(|_, rebalance| rebalance.set_moving(self.session, Some(moving)))?.buckets;
        self.clear(to, span)?;
        let moved = self.copy(moving, &table).and_then(|piece| {
            let Piece::Moved(replica) = &piece else { return Ok((table.clone(), piece)) };
            self.hold(moving, &replica.in_use)?;
            Ok((self.note(|volume, _| volume.buckets = volume.buckets.with_all(first..=last, to))?.buckets, piece))
        });
        let failure = match moved {
            Ok((next, Piece::Moved(replica))) => {
                self.set_gate(to, &next, None)?;
                self.set_gate(from, &next, None)?;
                self.renew_handover(moving);
                remove(self.group(from)?, span, replica.tops)?;
                return Ok(Piece::Moved(replica.copied));
            }
            Ok((_, Piece::Waits(why))) => Ok(why),
            // Whether the table was changed is known only once the store answers again. The next mover looks.
            Err(e @ Trouble::Record(_)) => return Err(e),
            Err(e) => Err(e),
        };
        self.set_gate(from, &table, None)?;
        self.clear(to, span)?;
        Ok(Piece::Waits(match failure {
            // A mount that did not know of the other groups may have made a plain name.
            Ok(UNNAMED) if !std::mem::replace(&mut self.has_prepared, true) => self.prepare(from, &table).map(|()| UNNAMED)?,
            Err(Trouble::Refused(Errno::EBUSY)) => IN_USE,
            Err(Trouble::Refused(Errno::EXDEV)) => self.settle(from, span, &table).map(|()| RESTARTED)?,
            Err(Trouble::Refused(e @ (Errno::ESTALE | Errno::ENOENT | Errno::EEXIST | Errno::ENOTEMPTY))) => {
                tracing::info!(%e, ?moving, "copying some buckets failed and will be retried");
                RESTARTED
            }
            Err(Trouble::Refused(Errno::ENOSYS)) => {
                return Err(Trouble::Record(format!("the servers of group {from} must be upgraded first")));
            }
            other => other?,
        }))
    }

    /// Copies buckets to their new group, and closes the old one's gate for the last of it.
    fn copy(&mut self, moving: Moving, table: &BucketTable) -> Result<Piece<Replica>, Trouble> {
        let mut far = self.far.remove(&moving.from);
        let copied = self.copy_with(moving, table, &mut far);
        self.far.extend(far.map(|far| (moving.from, far)));
        copied
    }

    /// `far`: the source's names in `FAR`. They are read again if the audit shows that some are missing.
    fn copy_with(&self, moving: Moving, table: &BucketTable, far: &mut Option<FarNames>) -> Result<Piece<Replica>, Trouble> {
        let (span, old, pace) = (Span { first: moving.first, last: moving.last }, self.group(moving.from)?, Pace::new(self.ledger));
        let dirs = if far.is_some() { top_dirs(old, span)? } else { BTreeSet::new() };
        let mut mirror = Mirror::start(old, self.group(moving.to)?, span)?;
        let mut run = || {
            if let Some(far) = far {
                mirror.add_tops(&tops(old, span, far)? | &dirs);
                self.copy_bulk(&mut mirror, moving, table, &pace)?;
            }
            if far.is_none() || !mirror.audit.suspects.is_empty() {
                mirror.add_tops(tops(old, span, far.insert(names_in(old, Gfid::FAR, span, FAR_NAMES_MAX)?))?);
                self.copy_bulk(&mut mirror, moving, table, &pace)?;
            }
            // An audit ends early only if it has suspects.
            if mirror.audit.is_complete { self.converge(&mut mirror, moving, table, &pace) } else { Ok(()) }
        };
        let copied = run().map_err(|e| pace.why(e));
        mirror.drain();
        copied?;
        if !mirror.is_intact() {
            return Err(Errno::ESTALE.into());
        }
        if !mirror.audit.suspects.is_empty() || mirror.tree.has_parked() {
            let gfid = mirror.audit.suspects.first().map(tracing::field::display);
            tracing::warn!(gfid, group = moving.from, "an object cannot move, because not all of its names were found");
            return Ok(Piece::Waits(UNNAMED));
        }
        if mirror.has_unfilled()? {
            return Err(Errno::ESTALE.into());
        }
        Ok(Piece::Moved(Replica { copied: mirror.copied(), in_use: mirror.in_use, tops: mirror.tree.tops }))
    }

    /// Copies everything once, a batch at a time, and audits it.
    fn copy_bulk(&self, mirror: &mut Mirror<'_, V>, moving: Moving, table: &BucketTable, pace: &Pace<'_, L>) -> Result<(), Trouble> {
        while copy_batch(mirror, pace, None)? {
            pace.rest(mirror.has_users)?;
            if mirror.backlog().0 > DIRTY_MAX {
                mirror.begin_round()?;
                run_round(mirror, pace, None)?;
            }
            if mirror.backlog().0 > DIRTY_MAX {
                // The copy gets the rest of the closed period, or new files could keep it from ever reaching its end.
                let until = self.overtake(mirror, moving, table, pace, false)?;
                while driver::now() < until && copy_batch(mirror, pace, Some(until))? {}
                self.set_gate(moving.from, table, None)?;
                pace.hurry(false);
            }
        }
        Ok(())
    }

    /// Copies in rounds until the target is equal and durable behind a closed gate.
    fn converge(&self, mirror: &mut Mirror<'_, V>, moving: Moving, table: &BucketTable, pace: &Pace<'_, L>) -> Result<(), Trouble> {
        let target = self.group(moving.to)?;
        let sync = |mirror: &mut Mirror<'_, V>| match std::mem::take(&mut mirror.is_unsynced) {
            true => target.call_as(&Caller::process(), &Fop::Fsync { gfid: Gfid::FAR, data_only: true }, &[]).map(drop),
            false => Ok(()),
        };
        for round in 0..ROUNDS_MAX {
            mirror.catch_up()?;
            while mirror.scan_batch()? {}
            let (objects, bytes) = mirror.backlog();
            if round > 0 && (objects > DIRTY_MAX || (objects <= BACKLOG.0 && bytes <= BACKLOG.1)) {
                break;
            }
            mirror.begin_round()?;
            run_round(mirror, pace, None)?;
            // So little is left to sync while clients wait.
            sync(mirror)?;
            while driver::now() < self.first_commit {
                thread::sleep(POLL.min(self.first_commit.saturating_duration_since(driver::now())));
                self.ledger.rest(Duration::ZERO)?;
                mirror.catch_up()?;
            }
        }
        self.overtake(mirror, moving, table, pace, true)?;
        mirror.audit_batch()?;
        Ok(sync(mirror)?)
    }

    /// Closes the gate until all logged changes are copied, and returns until when it may stay closed.
    /// `ends_scan`: it also scans the remaining directories.
    fn overtake(
        &self,
        mirror: &mut Mirror<'_, V>,
        moving: Moving,
        table: &BucketTable,
        pace: &Pace<'_, L>,
        ends_scan: bool,
    ) -> Result<Instant, Trouble> {
        let (span, mut open) = (Span { first: moving.first, last: moving.last }, CLOSED_MAX);
        loop {
            pace.hurry(true);
            self.set_gate(moving.from, table, Some(span))?;
            let until = driver::now() + CLOSED_MAX;
            mirror.catch_up()?;
            while ends_scan && mirror.scan_batch()? {}
            while mirror.begin_round()? && run_round(mirror, pace, Some(until))? {}
            if !mirror.begin_round()? {
                return Ok(until);
            }
            self.set_gate(moving.from, table, None)?;
            self.ledger.rest(Duration::ZERO)?;
            open = (open / 2).max(CLOSED_MAX / 20);
            run_round(mirror, pace, Some(driver::now() + open))?;
        }
    }

    /// Takes away what a group has of buckets that are not its own.
    pub(super) fn clear(&self, group: usize, span: Span) -> Result<(), Trouble> {
        let client = self.group(group)?;
        if objects(client, span, 1)?.is_empty() {
            return Ok(());
        }
        Ok(remove(client, span, tops(client, span, &names_in(client, Gfid::FAR, span, 0)?)?)?)
    }
}

/// Copies the next batch, or audits one if the scan has ended. False: there are no more.
fn copy_batch<V: Translator, L: Ledger>(mirror: &mut Mirror<'_, V>, pace: &Pace<'_, L>, until: Option<Instant>) -> Result<bool, Errno> {
    let has_more = mirror.scan_batch()? || (mirror.audit.has_more() && mirror.audit_batch()?);
    mirror.begin_blank_round();
    run_round(mirror, pace, until).map(|_| has_more)
}

/// Goes on with the round in hand. False: `until` has come first.
fn run_round<V: Translator, L: Ledger>(mirror: &mut Mirror<'_, V>, pace: &Pace<'_, L>, until: Option<Instant>) -> Result<bool, Errno> {
    let mut caught_up = driver::now();
    while mirror.step()? {
        pace.rest(mirror.has_users)?;
        if driver::since(caught_up) >= POLL {
            mirror.catch_up()?;
            caught_up = driver::now();
        }
        if until.is_some_and(|until| driver::now() >= until) {
            return Ok(false);
        }
    }
    Ok(true)
}
