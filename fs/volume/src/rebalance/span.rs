//! Moves neighbouring buckets from one group to another.

use super::each::each;
use super::pace::Pace;
use super::picture::{FarLinks, Name, Picture, far_links, objects};
use super::twin::{Copied, Twin};
use super::{Ledger, Mover, Moving, Trouble};
use crate::record::BucketTable;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use rustix::fs::OFlags;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Objects that move at once, if they are in more than one bucket.
const OBJECTS: usize = 600;
/// Copies of what was changed meanwhile, at most; then it is tried again later.
const ROUNDS_MAX: usize = 12;
/// So much may be left when the gate closes.
const REST: Copied = Copied { files: 50, bytes: 4 << 20, changes: 200 };
/// Most objects of one bucket: some hundred bytes of memory for each.
const OBJECTS_MAX: usize = 1 << 20;
const TOO_MANY: &str = "a directory has more than a million files; divide it";
const IN_USE: &str = "files that are locked, or open without a name, keep their directories where they are";
/// A mount hears of a new table within so long.
const HEARD: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 15 });

/// Files that were open when they moved, by the group that has them now. There they are kept open until their mounts have said so
/// themselves.
pub(super) type Held = VecDeque<(Instant, usize, Vec<Gfid>)>;

/// What one piece came to.
enum Piece {
    Moved(Copied),
    /// It stays where it is for now.
    Waits(&'static str),
}

impl<V: Translator, L: Ledger> Mover<'_, V, L> {
    /// Closes files that were held open for long enough; `all`: waits until all were.
    pub(super) fn let_go(&mut self, all: bool) -> Result<(), Trouble> {
        while let Some((until, ..)) = self.held.front() {
            let rest = until.saturating_duration_since(driver::now());
            if !rest.is_zero() && !all {
                break;
            }
            thread::sleep(rest);
            if let Some((_, group, files)) = self.held.pop_front() {
                let close: Vec<Fop> = files.into_iter().map(|gfid| Fop::Release { gfid }).collect();
                each(self.group(group)?, &close);
            }
        }
        Ok(())
    }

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
                        (rebalance.moving, rebalance.why) = (None, None);
                    })?;
                }
                Piece::Waits(why) => {
                    self.note(|_, rebalance| (rebalance.moving, rebalance.why) = (None, Some(why.into())))?;
                    waits += count;
                }
            }
            self.let_go(false)?;
            first = u32::from(last) + 1;
        }
        Ok(waits)
    }

    /// The last bucket of those that are treated together: as many as have `most` objects, or one that has more.
    pub(super) fn piece(&self, group: usize, span: Span, most: usize) -> Result<u16, Trouble> {
        let some = objects(self.group(group)?, span, most)?;
        let (Some((first, ..)), Some((next, ..))) = (some.first(), some.get(most)) else { return Ok(span.last) };
        Ok(next.bucket().0.saturating_sub(1).max(first.bucket().0).min(span.last))
    }

    fn move_piece(&mut self, moving: Moving) -> Result<Piece, Trouble> {
        let Moving { first, last, from, to } = moving;
        let span = Span { first, last };
        let table = self.note(|_, rebalance| rebalance.moving = Some(moving))?.buckets;
        if objects(self.group(from)?, span, OBJECTS_MAX)?.len() >= OBJECTS_MAX {
            return Ok(Piece::Waits(TOO_MANY));
        }
        self.clear(to, span)?;
        let moved = self.copy(moving, &table).and_then(|copied| {
            if let Some((picture, _)) = &copied {
                self.hold(to, picture)?;
                return Ok((self.note(|volume, _| volume.buckets = volume.buckets.with_all(first..=last, to))?.buckets, copied));
            }
            Ok((table.clone(), copied))
        });
        match moved {
            Ok((next, Some((picture, done)))) => {
                self.set_gate(to, &next, None)?;
                self.set_gate(from, &next, None)?;
                self.remove(from, &picture)?;
                Ok(Piece::Moved(done))
            }
            Ok((_, None)) => {
                self.clear(to, span)?;
                Ok(Piece::Waits(IN_USE))
            }
            // Whether the table was changed is known only once the store answers again. The next mover looks.
            Err(e @ Trouble::Record(_)) => Err(e),
            Err(e) => {
                self.set_gate(from, &table, None)?;
                self.clear(to, span)?;
                match e {
                    // Somebody has changed more than one look can follow.
                    Trouble::Refused(e @ (Errno::ENOENT | Errno::EEXIST | Errno::ENOTEMPTY)) => {
                        tracing::info!(%e, ?moving, "buckets that change just now are moved later");
                        Ok(Piece::Waits(IN_USE))
                    }
                    e => Err(e),
                }
            }
        }
    }

    /// Copies buckets to their new group, and closes the old one's gate for the last of it. `None`: they are in use.
    fn copy(&mut self, moving: Moving, table: &BucketTable) -> Result<Option<(Picture, Copied)>, Trouble> {
        let Moving { first, last, from, to } = moving;
        let span = Span { first, last };
        let (old, new) = (self.group(from)?, self.group(to)?);
        let mut far = match self.far.get(&from) {
            Some(far) => far.clone(),
            None => Rc::new(far_links(old)?),
        };
        let pace = Pace::new(self.ledger);
        let rest = || pace.rest();
        let mut twin = Twin::new(old, new, &rest);
        let mut done = Copied::default();
        let mut go = || -> Result<Option<Picture>, Trouble> {
            if !follow_changes(&mut twin, old, span, &far, &mut done)? {
                return Ok(None);
            }
            new.call_as(&Caller::process(), &Fop::Fsync { gfid: Gfid::FAR, data_only: true }, &[])?;
            for _ in 0..ROUNDS_MAX {
                match self.set_gate(from, table, Some(span)) {
                    Err(Trouble::Refused(Errno::EBUSY)) => return Ok(None),
                    closed => closed?,
                }
                pace.hurry(true);
                let last = Picture::read(old, span, &far)?;
                if !last.is_torn && last.strays.is_empty() {
                    let rest = twin.follow(&last)?;
                    (done.files, done.bytes) = (done.files + rest.files, done.bytes + rest.bytes);
                    if rest.changes > 0 {
                        new.call_as(&Caller::process(), &Fop::Fsync { gfid: Gfid::FAR, data_only: true }, &[])?;
                    }
                    return Ok(Some(last));
                }
                // Names came that were not known of.
                self.set_gate(from, table, None)?;
                pace.hurry(false);
                self.settle(from, span, table)?;
                far = Rc::new(far_links(old)?);
            }
            Ok(None)
        };
        let picture = go().map_err(|e| pace.why(e))?;
        drop(twin);
        self.far.insert(from, far);
        Ok(picture.map(|picture| (picture, done)))
    }

    /// Opens at their new group what somebody has open.
    fn hold(&mut self, to: usize, picture: &Picture) -> Result<(), Trouble> {
        let open: Vec<Gfid> = picture.objects.iter().filter(|(_, (_, open))| *open).map(|(gfid, _)| *gfid).collect();
        let group = self.group(to)?;
        for gfid in &open {
            group.call_as(&Caller::process(), &Fop::Open { gfid: *gfid, flags: OFlags::PATH.bits() }, &[])?;
        }
        if !open.is_empty() {
            self.held.push_back((driver::now() + HEARD, to, open));
        }
        Ok(())
    }

    /// Takes away what a group has of buckets that are not its own.
    pub(super) fn clear(&self, group: usize, span: Span) -> Result<(), Trouble> {
        let client = self.group(group)?;
        if objects(client, span, 1)?.is_empty() && !span.has(Gfid::ROOT.bucket()) {
            return Ok(());
        }
        self.remove(group, &Picture::read(client, span, &far_links(client)?)?)
    }

    fn remove(&self, group: usize, picture: &Picture) -> Result<(), Trouble> {
        let leave = |((parent, name), what): (&(Gfid, Bytes), &Name)| Fop::Leave { parent: *parent, name: name.clone(), gfid: what.own() };
        // Directories last: they must be empty.
        let (dirs, others): (Vec<_>, Vec<_>) = picture.names.iter().partition(|(_, what)| matches!(what, Name::Dir(_)));
        for fops in [others, dirs].map(|names| names.into_iter().map(leave).collect::<Vec<Fop>>()) {
            for outcome in each(self.group(group)?, &fops) {
                match outcome {
                    Ok(_) | Err(Errno::ENOENT) => {}
                    Err(e) => return Err(e.into()),
                }
            }
        }
        Ok(())
    }
}

/// Copies until little is left to copy; false if that does not come about.
fn follow_changes<V: Translator>(twin: &mut Twin<'_, V>, old: &V, span: Span, far: &FarLinks, done: &mut Copied) -> Result<bool, Trouble> {
    for _ in 0..ROUNDS_MAX {
        let some = twin.follow(&Picture::read(old, span, far)?)?;
        (done.files, done.bytes) = (done.files + some.files, done.bytes + some.bytes);
        if some.files <= REST.files && some.bytes <= REST.bytes && some.changes <= REST.changes {
            return Ok(true);
        }
    }
    Ok(false)
}
