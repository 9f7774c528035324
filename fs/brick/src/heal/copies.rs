//! The steps of repairing one object between bricks in sync: observe each copy, and then overwrite those that have lost.

use super::calls::{CHUNK_BYTES, HealCall, ObjectInfo};
use super::cx::{Cx, lock};
use super::healer::{Direction, HealItem, HealPlan};
use super::judge::{Candidate, Integrity, Standing, Verdict};
use super::leg::Span;
use super::loss::{hold_if_nameless, unpublish_marker};
use super::proof::mark_unreadable;
use super::request::Request;
use super::rewrite;
use super::seals::{self, inspect, inspect_fully};
use super::task::{Task, Work};
use super::wire::{self, Side, Wire};
use super::work::{Lister, has_no_name};
use crate::checksums::calls::{BlockCall, Report};
use crate::store::seals::{Digests, Evidence, Retention, Seal, SealCall};
use brickraft_copy::content::{ContentSum, UNREADABLE};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid, TimeSpec};
use brickraft_vocabulary::pointer::{POINTER_ID, Pointer};
use bytes::Bytes;
use std::sync::{Arc, OnceLock};

/// What all copies must have in common, apart from their times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Value {
    /// Kind, device and link text.
    identity: (FileKind, u64, Option<Bytes>),
    /// Mode, owner, group and extended attributes.
    attributes: ([u32; 3], u128),
    /// A file's size and the sum of its data, or the sum of a directory's names.
    content: (u64, u128),
}

impl Value {
    /// Whether reading or listing the two gives the same.
    pub fn reads_like(&self, other: &Self) -> bool {
        (&self.identity, self.content) == (&other.identity, other.content)
    }
}

/// One brick's copy.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observation {
    /// `None`: it is absent, or cannot be read.
    pub info: Option<ObjectInfo>,
    pub evidence: Evidence,
    /// The disk cannot read it, or its size or data do not match their checksums.
    pub has_errors: bool,
    /// A directory has entries that are not in the index, such as a renamed subdirectory that a repair has created again.
    pub has_foreign_names: bool,
    content: u128,
    matches_signature: bool,
    /// A file's size is not the recorded one, which a crash may explain.
    has_other_size: bool,
}

impl Observation {
    pub fn value(&self) -> Option<Value> {
        let ObjectInfo { attr, target, xattr_sum, .. } = self.info.as_ref()?;
        Some(Value {
            identity: (attr.kind, attr.rdev, target.clone()),
            attributes: ([attr.mode, attr.uid, attr.gid], *xattr_sum),
            content: (if attr.kind == FileKind::File { attr.size } else { 0 }, self.content),
        })
    }

    pub fn mtime(&self) -> Option<TimeSpec> {
        self.info.as_ref().map(|info| info.attr.mtime)
    }

    /// Whether the two differ in mode, owner or the extended attributes that a seal would cover. Each host may add labels of its own.
    pub fn has_other_attributes(&self, other: &Self) -> bool {
        let rights = |copy: &Self| copy.value().map(|value| value.attributes.0);
        // A brick of an earlier release has no digests.
        let xattrs =
            |copy: &Self| Some(copy.evidence.digests).filter(|digests| *digests != Digests::default()).map(|digests| digests.xattrs);
        rights(self) != rights(other) || xattrs(self).zip(xattrs(other)).is_some_and(|(ours, theirs)| ours != theirs)
    }

    /// All but the content.
    fn attributes(&self) -> Option<(Value, TimeSpec)> {
        self.value().map(|value| Value { content: (value.content.0, 0), ..value }).zip(self.mtime())
    }

    pub fn is(&self, kind: FileKind) -> bool {
        self.info.as_ref().is_some_and(|info| info.attr.kind == kind)
    }

    /// Damage can turn a pointer into a symbolic link, but not the reverse.
    fn is_pointer(&self) -> bool {
        let has_text = |info: &ObjectInfo| info.target.as_deref().and_then(Pointer::parse).is_some();
        self.info.as_ref().is_some_and(|info| (info.attr.uid, info.attr.gid) == (POINTER_ID, POINTER_ID) && has_text(info))
    }

    /// A symbolic link's text.
    pub fn text(&self) -> Option<Bytes> {
        self.info.as_ref()?.target.clone()
    }

    /// Whether it is no directory, and its seal is not that of an object with this gfid, kind and link text.
    pub fn has_wrong_identity(&self) -> bool {
        !self.is(FileKind::Dir) && self.evidence.recorded().digests.is_some_and(|sealed| sealed.identity != self.evidence.digests.identity)
    }

    /// Whether it is a valid copy of an earlier state.
    pub fn has_lost_write(&self) -> bool {
        self.evidence.has_lost_write && !self.evidence.is_broken()
    }

    pub fn is_damaged(&self) -> bool {
        self.has_errors || self.evidence.is_damaged()
    }

    pub fn candidate<V>(&self, value: Option<V>) -> Candidate<V> {
        let integrity = match seals::integrity(&self.evidence) {
            _ if self.is_damaged() => Integrity::Damaged,
            Integrity::Unverified | Integrity::Verified if self.has_other_size => Integrity::Doubtful,
            Integrity::Unverified if self.matches_signature || self.is_pointer() => Integrity::Verified,
            integrity => integrity,
        };
        let Seal { version, is_unconfirmed, .. } = self.evidence.recorded();
        Candidate { version, is_unconfirmed, ..Candidate::new(value, integrity, Standing::Current) }
    }

    async fn take(&mut self, cx: &Cx, gfid: Gfid, reads_data: bool) -> Result<(), Errno> {
        self.evidence = match inspect(cx, cx.source, gfid, false).await {
            Err(Errno::ESTALE) => Evidence::default(),
            evidence => evidence?,
        };
        self.info = cx.stat(cx.source, gfid).await?;
        if self.is(FileKind::Dir) {
            let (sum, has_foreign) = seals::list_names(cx, cx.source, gfid).await?;
            (self.evidence.names, self.content, self.has_foreign_names) = (Some(sum), sum.into(), has_foreign);
        } else if self.is(FileKind::File) && reads_data {
            self.read_data(cx, gfid).await?;
        }
        Ok(())
    }

    async fn read_data(&mut self, cx: &Cx, gfid: Gfid) -> Result<(), Errno> {
        let report = cx.ask(Request::Blocks(gfid, BlockCall::Check(0..0)).encode()).await.ok().and_then(|answer| Report::decode(&answer));
        self.has_errors = report.is_some_and(|report| report.wrong_size.is_some());
        let (size, mut sum, mut next) = (self.info.as_ref().map_or(0, |info| info.attr.size), ContentSum::default(), Some(0));
        self.has_other_size = seals::recorded_size(cx, cx.source, gfid).await?.is_some_and(|recorded| recorded != size);
        while let Some(offset) = next {
            let (chunks, more) = wire::sums(cx.ask(HealCall::Sums { gfid, offset, end: size }).await?)?;
            self.has_errors |= chunks.iter().any(|(_, sum)| *sum == UNREADABLE);
            chunks.into_iter().for_each(|(chunk, chunk_sum)| sum.chunk(chunk, chunk_sum));
            next = more.map(|more| more.max(offset + CHUNK_BYTES));
        }
        self.content = sum.finish();
        let signature = wire::signature(cx.ask(HealCall::Signature { gfid }).await?)?;
        self.matches_signature = signature.is_some_and(|signed| (signed.sum, signed.size) == (self.content, size));
        Ok(())
    }
}

/// One step, between the local brick and one other.
pub(crate) struct CopyStep {
    task: Task,
    observed: Arc<OnceLock<Observation>>,
}

impl Work for CopyStep {
    fn task(&mut self) -> &mut Task {
        &mut self.task
    }
}

async fn heal(mut cx: Cx, gfid: Gfid, item: HealItem) -> Result<(), Errno> {
    cx.plan = Arc::new(HealPlan { items: [(gfid, item)].into(), ..HealPlan::default() });
    super::work::run(cx.clone(), None).await?;
    lock(cx.refused()).values().next().map_or(Ok(()), |e| Err(*e))
}

async fn seal_as_it_is(cx: &Cx, side: Side, gfid: Gfid, version: u64) -> Result<(), Errno> {
    let Some(info) = cx.stat(side, gfid).await? else { return Ok(()) };
    seals::renew(cx, side, &info, inspect_fully(cx, side, gfid, info.attr.kind == FileKind::Dir).await?, version).await?;
    rewrite::finish(cx, side, gfid).await
}

impl CopyStep {
    fn new<F>(direction: Direction, work: impl FnOnce(Cx) -> F) -> Self
    where
        F: Future<Output = Result<(), Errno>> + Send + 'static,
    {
        let mut cx = Cx::new(Wire::default(), direction, HealPlan::default(), Arc::default());
        cx.is_repair = true;
        Self { task: Task::new(cx.wire.clone(), work(cx)), observed: Arc::default() }
    }

    /// Looks at the other brick's copy.
    pub fn observe(gfid: Gfid, reads_data: bool) -> Self {
        let observed = Arc::<OnceLock<Observation>>::default();
        let result = Arc::clone(&observed);
        let work = async move |cx: Cx| {
            let mut copy = Observation::default();
            let has_failed = copy.take(&cx, gfid, reads_data).await.is_err();
            result.get_or_init(|| Observation { has_errors: copy.has_errors || has_failed, ..copy });
            Ok(())
        };
        Self { observed, ..Self::new(Direction::Pull, work) }
    }

    /// Puts the other brick's file aside, with its data if that is going to change.
    pub fn save(gfid: Gfid, path: String, has_other_data: bool) -> Self {
        let (path, end) = if has_other_data { (path, u64::MAX) } else { (format!("{path} (attributes only)"), 0) };
        Self::new(Direction::Push, async move |cx: Cx| {
            seals::save(&cx, cx.target, gfid, &path, Retention::Permanent, 0..end).await.map(drop)
        })
    }

    /// Makes the target's copy, which is `copies[loser]`, equal to the winner. The source must have that by now.
    pub fn overwrite(direction: Direction, gfid: Gfid, copies: &[Observation], verdict: Verdict, loser: usize) -> Self {
        let (winner, loser) = (&copies[verdict.winner()], &copies[loser]);
        let (values, version) = (winner.value().zip(loser.value()), winner.evidence.recorded().version);
        let is_whole = !loser.has_errors && !loser.evidence.is_unfinished();
        let has_content = is_whole && values.as_ref().is_some_and(|(a, b)| a.reads_like(b)) && !winner.is(FileKind::Dir);
        // Bad blocks stay bad until they are rewritten, and the others must remain usable.
        let has_only_bad_blocks = loser.has_errors && !loser.evidence.is_damaged() && loser.attributes() == winner.attributes();
        let needs_mark = winner.info.is_some() && winner.value() != loser.value() && !has_only_bad_blocks;
        let names = winner.evidence.names;
        Self::new(direction, async move |cx: Cx| {
            if values.is_some_and(|(a, b)| a.identity != b.identity) {
                seals::call(&cx, cx.target, SealCall::Disown { gfid }).await?;
            }
            if needs_mark {
                rewrite::begin(&cx, cx.target, gfid).await?;
            }
            heal(cx.clone(), gfid, if has_content { HealItem::default() } else { HealItem::whole() }).await?;
            if names.is_some() && names != Some(seals::sum_of_names(&cx, cx.target, gfid).await?) {
                // With the winner's version it would tie with it.
                return Ok(());
            }
            seal_as_it_is(&cx, cx.target, gfid, version).await
        })
    }

    /// Takes the other brick's copy out of its index.
    pub fn disown(gfid: Gfid, _: Verdict) -> Self {
        Self::new(Direction::Push, async move |cx: Cx| seals::call(&cx, cx.target, SealCall::Disown { gfid }).await.map(drop))
    }

    /// Adds the names that the target's directory lacks, and removes none.
    pub fn merge(direction: Direction, dir: Gfid) -> Self {
        Self::new(direction, move |cx| heal(cx, dir, HealItem::union()))
    }

    /// Makes the target's copy of a snapshot's marker pending.
    pub fn unpublish(direction: Direction, gfid: Gfid) -> Self {
        Self::new(direction, async move |cx: Cx| unpublish_marker(&cx, gfid).await)
    }

    /// Seals the other brick's copy as it is.
    pub fn accept(gfid: Gfid) -> Self {
        Self::new(Direction::Push, async move |cx: Cx| seal_as_it_is(&cx, cx.target, gfid, 0).await)
    }

    /// Holds this brick's files that have no name, in the bucket of a directory that has lost some.
    pub fn hold_nameless(dir: Gfid) -> Self {
        Self::new(Direction::Push, async move |cx: Cx| {
            let mut objects = Lister::new(&cx, cx.source, dir.bucket(), Span::default());
            while let Some(gfid) = objects.peek().await? {
                if objects.take(gfid).flatten().as_ref().is_some_and(has_no_name) {
                    hold_if_nameless(&cx, gfid).await?;
                }
            }
            Ok(())
        })
    }

    /// Breaks the seal of the other brick's copy, so that it cannot be read.
    pub fn mark_unreadable(gfid: Gfid) -> Self {
        Self::new(Direction::Push, async move |cx: Cx| mark_unreadable(&cx, cx.target, gfid).await)
    }

    pub const fn finished(&self) -> Option<Result<(), Errno>> {
        self.task.finished()
    }

    pub fn observation(&self) -> Option<Observation> {
        self.observed.get().cloned()
    }
}
