//! Runs the copy engine ([`brickraft_copy`]) in rounds over objects that the target has already.

use super::transport::Transport;
use brickraft_copy::calls::{HealCall, ObjectInfo};
use brickraft_copy::ranges::RangeSet;
use brickraft_copy::wire::{self, Side, Window, Wire};
use brickraft_copy::{Copier, Purpose};
use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid, if_any};
use brickraft_vocabulary::translator::Translator;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::PoisonError;
use std::task::Poll;

/// Files up to this size are copied many at a time.
pub(super) const SMALL_BYTES: u64 = 64 << 10;
/// Small objects in flight: enough to fill four requests.
const SMALL_MAX: usize = 512;
/// Larger files in flight, each with up to 4 MiB.
const LARGE_MAX: usize = 8;

/// What was copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Copied {
    pub(super) files: u64,
    pub(super) bytes: u64,
}

/// The objects of a round, with the ranges that differ. Attributes are always compared.
pub(super) type Round = BTreeMap<Gfid, RangeSet>;

/// What the target has of a round's objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// No content and no extended attributes, so it need not be asked.
    Blank,
    Unknown,
}

/// See the module's text. A round that has met a damaged file fails with `EIO`, so that the source's other copies are not removed.
pub(super) struct Content<'a, V> {
    pub(super) transport: Transport<'a, V>,
    wire: Wire,
    copier: Copier,
    round: Option<Pin<Box<dyn Future<Output = Result<Missed, Errno>> + Send>>>,
    /// The objects that were gone at the source. The removal of their names follows, unless its disk has lost them.
    pub(super) skipped: BTreeSet<Gfid>,
}

/// What a round has not copied.
#[derive(Default)]
struct Missed {
    /// Files that do not match their signatures.
    damaged: Vec<Gfid>,
    gone: Vec<Gfid>,
}

impl<'a, V: Translator> Content<'a, V> {
    /// `renamed`: the files that have another gfid at the target.
    pub(super) fn new(from: &'a V, to: &'a V, renamed: BTreeMap<Gfid, Gfid>) -> Self {
        let wire = Wire::with_window(2 * SMALL_MAX);
        let (transport, copier) = (Transport::new(wire.clone(), from, to, renamed), Copier::new(wire.clone(), Side::Local, Purpose::Move));
        Self { transport, wire, copier, round: None, skipped: BTreeSet::new() }
    }

    pub(super) fn bytes_sent(&self) -> u64 {
        self.copier.counts().bytes()
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.round.is_none()
    }

    pub(super) fn begin(&mut self, round: Round, target: Target) {
        self.transport.begin_round();
        self.skipped.retain(|gfid| round.get(gfid).is_none_or(|ranges| ranges.to_vec() != RangeSet::whole().to_vec()));
        self.round = (!round.is_empty()).then(|| Box::pin(copy_round(self.wire.clone(), self.copier.clone(), round, target)) as _);
    }

    /// Does a small part of the round. False: it is over, and no request is in flight.
    pub(super) fn step(&mut self) -> Result<bool, Errno> {
        let Some(round) = &mut self.round else { return Ok(false) };
        let Poll::Ready(result) = self.wire.run(round.as_mut()) else { return self.transport.step().map(|()| true) };
        self.round = None;
        self.transport.finish_round();
        let Missed { damaged, gone } = result?;
        self.skipped.extend(gone);
        damaged.iter().for_each(|gfid| self.transport.report_damage(*gfid));
        if damaged.is_empty() { Ok(false) } else { Err(Errno::EIO) }
    }
}

async fn copy_round(wire: Wire, copier: Copier, round: Round, target: Target) -> Result<Missed, Errno> {
    let missed = &Mutex::new(Missed::default());
    let (wire, copier, large) = (&wire, &copier, Mutex::new(Vec::new()));
    let copy = |source: ObjectInfo, ranges: RangeSet| async move {
        let mismatch = match target {
            Target::Blank => copier.fill_verified(&source).await?,
            Target::Unknown => {
                let found = stat(wire, Side::Remote, source.attr.gfid).await?;
                copier.copy(&source, Some(&found), &ranges.to_vec()).await?;
                if ranges.is_empty() && source.attr.size == found.attr.size { None } else { copier.verify(&source.attr).await? }
            }
        };
        missed.lock().unwrap_or_else(PoisonError::into_inner).damaged.extend(mismatch.map(|_| source.attr.gfid));
        Ok(())
    };
    let copy_if_small = |(gfid, ranges): (Gfid, RangeSet)| {
        let large = &large;
        unless_gone(missed, gfid, async move {
            let source = stat(wire, Side::Local, gfid).await?;
            if source.attr.kind == FileKind::File && source.attr.size > SMALL_BYTES && !ranges.is_empty() {
                large.lock().unwrap_or_else(PoisonError::into_inner).push((source, ranges));
                return Ok(());
            }
            copy(source, ranges).await
        })
    };
    Window::run_all(SMALL_MAX, round.into_iter().map(copy_if_small)).await?;
    let large = std::mem::take(&mut *large.lock().unwrap_or_else(PoisonError::into_inner));
    Window::run_all(LARGE_MAX, large.into_iter().map(|(source, ranges)| unless_gone(missed, source.attr.gfid, copy(source, ranges))))
        .await?;
    Ok(std::mem::take(&mut *missed.lock().unwrap_or_else(PoisonError::into_inner)))
}

async fn stat(wire: &Wire, side: Side, gfid: Gfid) -> Result<ObjectInfo, Errno> {
    wire::stats(wire.call(side, HealCall::Stat { gfids: vec![gfid] }).await?)?.pop().flatten().ok_or(wire::PROTOCOL)
}

async fn unless_gone(missed: &Mutex<Missed>, gfid: Gfid, copy: impl Future<Output = Result<(), Errno>>) -> Result<(), Errno> {
    if if_any(copy.await)?.is_none() {
        missed.lock().unwrap_or_else(PoisonError::into_inner).gone.push(gfid);
    }
    Ok(())
}
