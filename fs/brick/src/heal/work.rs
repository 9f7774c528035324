//! The order of a heal: units of the plan side by side (a bucket's files first, then its directories), what they brought up
//! besides, removals, and last the times of directories.

use super::calls::{ExactAttr, HealCall, OBJECTS_MAX, ObjectInfo};
use super::comparison::copy_verified;
use super::cx::{Cx, State, lock};
use super::filled::filled;
use super::healer::HealItem;
use super::leg::{Leg, Span};
use super::loss::{distrust_leftover, hold_nameless, note_nameless, restore};
use super::proof::{
    Proof, excuse_unreadable, has_irreparable_lost_write, hold_if_cut, hold_if_newer, hold_range, mark_both_unreadable, mark_incomplete,
    pass_on_damage, pass_on_imbalance, remove_unknown_names, verify_size, verify_source,
};
use super::tree::{ensure_dir, heal_entries, heal_names, remove};
use super::wire::{self, Side, Window};
use super::{rewrite, seals};
use crate::store::seals::SealCall;
use brickraft_copy::attr_differs;
use brickraft_copy::ranges;
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FileKind, Gfid};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

/// Buckets, or groups of single objects, under way.
const UNITS_MAX: usize = 16;
/// Objects of one unit under way.
const OBJECTS_IN_FLIGHT_MAX: usize = 8;
/// Single objects in one unit.
const ITEMS_MAX: usize = 64;
/// Directories to be finished that are remembered.
const TOUCHED_MAX: usize = 1 << 16;
/// Directories of a bucket that are kept while its files are healed. A bucket with more is listed again.
const DIRS_MAX: usize = if cfg!(test) { 2 } else { 1024 };
/// How often what turned up besides may bring up more before the heal gives up on it.
const ROUNDS_MAX: usize = 64;

pub(super) async fn run(mut cx: Cx, leg: Option<Leg>) -> Result<(), Errno> {
    if let Some(leg) = leg {
        leg.enter(&mut cx).await?;
    }
    let cx = &cx;
    // What an interrupted heal left.
    for dir in wire::gfids(cx.tell(HealCall::Limbo).await?)? {
        cx.look_at(dir, false);
    }
    let mut items: BTreeMap<_, _> = cx.plan.items.iter().filter(|(g, _)| !cx.planned(**g)).map(|(g, i)| (*g, i.clone())).collect();
    items.extend(cx.plan.nameless.iter().map(|g| (*g, HealItem::whole())));
    let items: Vec<_> = items.into_iter().collect();
    let buckets = filled(cx).await?;
    cx.counts().units_left = (buckets.len() + items.len().div_ceil(ITEMS_MAX)) as u64;
    let mut units = Window::new(UNITS_MAX);
    for bucket in buckets {
        units.push(heal_bucket(cx, bucket)).await?;
    }
    for part in items.chunks(ITEMS_MAX) {
        units.push(heal_items(cx, part.to_vec(), true)).await?;
    }
    units.drain().await?;
    settle(cx).await?;
    let corrected = std::mem::take(&mut cx.state().corrected);
    for (dir, sum) in corrected {
        let renewed = seals::renew_names(cx, cx.source, dir, Some(sum)).await;
        cx.set_aside(dir, renewed.map(|is_unbalanced| cx.state().unbalanced.extend(is_unbalanced.then_some(dir))))?;
    }
    let unbalanced = std::mem::take(&mut cx.state().unbalanced);
    for dir in unbalanced {
        cx.set_aside(dir, pass_on_imbalance(cx, dir).await)?;
    }
    hold_nameless(cx).await?;
    finish_dirs(cx).await?;
    excuse_unreadable(cx).await;
    Ok(())
}

/// What the source lost, what turned up besides the plan, then removals, until there is nothing left of any.
async fn settle(cx: &Cx) -> Result<(), Errno> {
    for _ in 0..ROUNDS_MAX {
        restore(cx).await?;
        remove_unknown_names(cx).await?;
        let extra = std::mem::take(&mut cx.state().extra);
        if !extra.is_empty() {
            let items: Vec<_> =
                extra.into_iter().map(|(g, whole)| (g, if whole { HealItem::whole() } else { HealItem::default() })).collect();
            for part in items.chunks(ITEMS_MAX) {
                heal_items(cx, part.to_vec(), false).await?;
            }
            continue;
        }
        let gone = std::mem::take(&mut cx.state().gone);
        let named = remove_all(cx, gone.iter().copied().collect()).await?;
        if named.len() < gone.len() {
            cx.state().gone.extend(named);
        } else if !gone.is_empty() {
            cx.counts().unresolved += named.len() as u64;
            Window::run_all(ITEMS_MAX, named.into_iter().map(|gfid| async move { cx.set_aside(gfid, distrust_leftover(cx, gfid).await) }))
                .await?;
        }
        if gone.is_empty() {
            let limbo = wire::gfids(cx.tell(HealCall::Limbo).await?)?;
            if limbo.is_empty() {
                return Ok(());
            }
            limbo.into_iter().for_each(|g| cx.look_at(g, false));
        }
    }
    cx.counts().unresolved += 1;
    Ok(())
}

/// Returns the objects that still have names, which may lie in a directory that is removed later.
///
/// Files are removed concurrently, or writers of temporary files would outrun the heal.
async fn remove_all(cx: &Cx, objects: Vec<Gfid>) -> Result<Vec<Gfid>, Errno> {
    let named = &Mutex::new(Vec::new());
    let remove_one = |gfid| async move {
        let removed = remove(cx, gfid).await;
        if removed != Err(Errno::ENOTEMPTY) {
            return cx.set_aside(gfid, removed);
        }
        lock(named).push(gfid);
        Ok(())
    };
    for part in objects.chunks(ITEMS_MAX) {
        // An unreadable object must fail alone.
        let found = cx.stats(cx.target, part.to_vec()).await.unwrap_or_default();
        let is_leaf = |index: &usize| found.get(*index).is_some_and(|info| info.as_ref().is_none_or(|info| info.place.is_none()));
        let (leaves, others): (Vec<_>, Vec<_>) = (0..part.len()).partition(is_leaf);
        for (indices, width) in [(others, 1), (leaves, ITEMS_MAX)] {
            Window::run_all(width, indices.into_iter().map(|index| remove_one(part[index]))).await?;
        }
    }
    Ok(std::mem::take(&mut lock(named)))
}

/// Keeps the set of directories to be finished within its bound.
pub(super) async fn limit_touched(cx: &Cx) -> Result<(), Errno> {
    if cx.state().touched.len() > TOUCHED_MAX { finish_dirs(cx).await } else { Ok(()) }
}

/// Restores the times (and owners, modes and versions) of directories whose names changed.
async fn finish_dirs(cx: &Cx) -> Result<(), Errno> {
    let touched: Vec<_> = std::mem::take(&mut cx.state().touched).into_iter().collect();
    for part in touched.chunks(ITEMS_MAX) {
        let (source, target) = (stat_each(cx, cx.source, part).await?, stat_each(cx, cx.target, part).await?);
        let mut dirs = Window::new(UNITS_MAX);
        for (s, t) in source.into_iter().zip(target) {
            if let (Some(s), Some(t)) = (s, t) {
                dirs.push(async move { cx.set_aside(s.attr.gfid, finish_dir(cx, &s.attr, &t.attr).await) }).await?;
            }
        }
        dirs.drain().await?;
    }
    Ok(())
}

async fn finish_dir(cx: &Cx, source: &Attr, target: &Attr) -> Result<(), Errno> {
    let (gfid, found) = (source.gfid, seals::inspect(cx, cx.source, source.gfid, false).await.unwrap_or_default());
    if attr_differs(source, target) && !found.is_damaged() {
        cx.tell(HealCall::SetAttr { gfid, attr: ExactAttr::from(source) }).await?;
    }
    seals::take_version(cx, cx.target, gfid, &found).await
}

type Listed = (Gfid, Option<ObjectInfo>);

/// A bucket's objects on one side, page by page.
pub(super) struct Lister<'a> {
    cx: &'a Cx,
    side: Side,
    bucket: Bucket,
    page: VecDeque<Listed>,
    span: Span,
    end: bool,
}

impl<'a> Lister<'a> {
    pub fn new(cx: &'a Cx, side: Side, bucket: Bucket, span: Span) -> Self {
        Self { cx, side, bucket, page: VecDeque::new(), span: span.within(bucket), end: false }
    }

    pub async fn peek(&mut self) -> Result<Option<Gfid>, Errno> {
        while self.page.is_empty() && !self.end {
            let call = HealCall::Objects { bucket: self.bucket, after: self.span.after, max: OBJECTS_MAX as u32 };
            let (objects, after) = wire::objects(self.cx.wire.call(self.side, call).await?)?;
            if after.is_some() && after <= self.span.after {
                return Err(wire::PROTOCOL);
            }
            (self.span.after, self.end) = (after, after.is_none_or(|gfid| self.span.last.is_some_and(|last| gfid >= last)));
            for (gfid, mut info) in objects.into_iter().filter(|(gfid, _)| !self.span.ends_before(*gfid)) {
                if info.is_none() {
                    self.cx.set_aside(gfid, self.cx.stat(self.side, gfid).await.map(|found| info = found))?;
                }
                self.page.push_back((gfid, info));
            }
        }
        Ok(self.page.front().map(|(g, _)| *g))
    }

    /// The info of `gfid` if it comes next.
    pub fn take(&mut self, gfid: Gfid) -> Option<Option<ObjectInfo>> {
        (self.page.front()?.0 == gfid).then(|| self.page.pop_front().and_then(|(_, info)| info))
    }
}

/// An object that is not a directory, in the index only.
pub(super) fn has_no_name(o: &ObjectInfo) -> bool {
    o.attr.nlink == 0 && o.place.is_none()
}

/// The next object of either listing.
pub(super) async fn peek_either(a: &mut Lister<'_>, b: &mut Lister<'_>) -> Result<Option<Gfid>, Errno> {
    Ok([a.peek().await?, b.peek().await?].into_iter().flatten().min())
}

/// What is left to do after a listing of a bucket.
#[derive(Default)]
struct Rest {
    /// With the source's and the target's copy. At [`DIRS_MAX`], others may be missing.
    dirs: Vec<(Gfid, Option<ObjectInfo>, Option<ObjectInfo>)>,
    /// The target has files that the source lacks.
    has_removals: bool,
}

#[derive(Clone, Copy)]
enum Kinds {
    Files,
    Dirs,
}

/// Directories and removals wait for the leg that reaches the bucket's end, so that the files exist when they get their names.
async fn heal_bucket(cx: &Cx, bucket: Bucket) -> Result<(), Errno> {
    let span = cx.span.within(bucket);
    let mut rest = heal_listed(cx, bucket, span, Kinds::Files).await?;
    if span.last.is_none() {
        if span.after.is_some() || rest.dirs.len() == DIRS_MAX {
            rest = heal_listed(cx, bucket, Span::default(), Kinds::Dirs).await?;
        }
        for (gfid, s, t) in rest.dirs {
            heal_pair(cx, gfid, s, t, HealItem::whole()).await?;
        }
        if rest.has_removals {
            remove_files(cx, bucket).await?;
        }
    }
    unit_done(cx);
    Ok(())
}

async fn heal_listed(cx: &Cx, bucket: Bucket, span: Span, kinds: Kinds) -> Result<Rest, Errno> {
    let [mut source, mut target] = [cx.source, cx.target].map(|side| Lister::new(cx, side, bucket, span));
    let (mut files, mut rest) = (Window::new(OBJECTS_IN_FLIGHT_MAX), Rest::default());
    while let Some(gfid) = peek_either(&mut source, &mut target).await? {
        let in_source = source.take(gfid);
        let nameless = in_source.as_ref().is_some_and(|o| o.as_ref().is_none_or(has_no_name));
        cx.counts().lost_some |= nameless;
        if nameless {
            note_nameless(cx, gfid);
        }
        let s = in_source.flatten();
        let in_target = target.take(gfid);
        if nameless && in_target.is_none() {
            // Nobody would find it there.
            continue;
        }
        let stale = in_target.as_ref().is_some_and(Option::is_none);
        let t = in_target.flatten();
        if s.is_none() && stale {
            cx.remove_later(gfid);
        }
        if s.is_none() && t.as_ref().is_some_and(|t| t.attr.kind != FileKind::Dir) {
            rest.has_removals = true;
            continue;
        }
        match (kinds, s.as_ref().or(t.as_ref()).is_some_and(|o| o.attr.kind == FileKind::Dir)) {
            (Kinds::Files, false) => files.push(heal_pair(cx, gfid, s, t, HealItem::whole())).await?,
            (Kinds::Files, true) if rest.dirs.len() < DIRS_MAX => rest.dirs.push((gfid, s, t)),
            (Kinds::Dirs, true) => heal_pair(cx, gfid, s, t, HealItem::whole()).await?,
            _ => {}
        }
    }
    files.drain().await.map(|()| rest)
}

/// Removes the files of a bucket that only the target has, once their names are gone: most lay in a directory of the same bucket.
async fn remove_files(cx: &Cx, bucket: Bucket) -> Result<(), Errno> {
    let [mut source, mut target] = [cx.source, cx.target].map(|side| Lister::new(cx, side, bucket, Span::default()));
    while let Some(gfid) = target.peek().await? {
        let found = target.take(gfid).flatten();
        while source.peek().await?.is_some_and(|s| s < gfid) {
            source.page.pop_front();
        }
        let gone = source.take(gfid).flatten().is_none() && found.is_some_and(|o| o.attr.kind != FileKind::Dir);
        if gone {
            match remove(cx, gfid).await {
                // It has a name in a directory that is not healed yet.
                Err(Errno::ENOTEMPTY) => cx.remove_later(gfid),
                other => cx.set_aside(gfid, other)?,
            }
        }
    }
    Ok(())
}

fn unit_done(cx: &Cx) {
    let mut counts = cx.counts();
    counts.units_done += 1;
    counts.units_left = counts.units_left.saturating_sub(1);
}

/// An object that cannot be read is set aside, and looks absent. Its removal fails, since that asks again.
async fn stat_each(cx: &Cx, side: Side, gfids: &[Gfid]) -> Result<Vec<Option<ObjectInfo>>, Errno> {
    let all = cx.stats(side, gfids.to_vec()).await;
    if all != Err(Errno::EIO) {
        return all;
    }
    let mut infos = vec![None; gfids.len()];
    for (gfid, info) in gfids.iter().zip(&mut infos) {
        cx.set_aside(*gfid, cx.stat(side, *gfid).await.map(|found| *info = found))?;
    }
    Ok(infos)
}

async fn heal_items(cx: &Cx, items: Vec<(Gfid, HealItem)>, unit: bool) -> Result<(), Errno> {
    let gfids: Vec<_> = items.iter().map(|(g, _)| *g).collect();
    let (source, target) = (stat_each(cx, cx.source, &gfids).await?, stat_each(cx, cx.target, &gfids).await?);
    let mut dirs = Vec::new();
    let mut files = Window::new(OBJECTS_IN_FLIGHT_MAX);
    for (((gfid, item), s), t) in items.into_iter().zip(source).zip(target) {
        if s.as_ref().is_some_and(has_no_name) {
            note_nameless(cx, gfid);
        }
        if s.is_none() && t.is_none() {
            cx.remove_later(gfid); // the index may still name it
        } else if s.as_ref().or(t.as_ref()).is_some_and(|o| o.attr.kind == FileKind::Dir) {
            dirs.push((gfid, s, t, item));
        } else {
            files.push(heal_pair(cx, gfid, s, t, item)).await?;
        }
    }
    files.drain().await?;
    // Directories that this heal has created have no names to judge, so they need no order. Each holds many names in memory, so there
    // are at most as many under way as units.
    let (created, others): (Vec<_>, Vec<_>) = dirs.into_iter().partition(|(gfid, ..)| !unit && cx.state().created_dirs.remove(gfid));
    for (dirs, width) in [(others, 1), (created, UNITS_MAX)] {
        let mut under_way = Window::new(width);
        for (gfid, s, t, item) in dirs {
            under_way.push(heal_pair(cx, gfid, s, t, item)).await?;
        }
        under_way.drain().await?;
    }
    if unit {
        unit_done(cx);
    }
    Ok(())
}

async fn heal_pair(cx: &Cx, gfid: Gfid, source: Option<ObjectInfo>, target: Option<ObjectInfo>, item: HealItem) -> Result<(), Errno> {
    let Some(source) = source else {
        if target.is_some() {
            cx.remove_later(gfid);
        }
        return Ok(());
    };
    if cx.gives_up() {
        return Ok(());
    }
    cx.counts().objects_checked += 1;
    let is_dir = source.attr.kind == FileKind::Dir;
    if is_dir {
        limit_touched(cx).await?;
    }
    let mut result = heal_object(cx, source, target, &item).await;
    // What was refused may be one of its names.
    if result.is_ok() && (!is_dir || !cx.is_repair || lock(cx.refused()).is_empty()) {
        result = rewrite::after_healing(cx, gfid).await;
    }
    // If damage and not a user has taken it away meanwhile, no later round brings it up.
    if result == Err(Errno::ENOENT) && cx.is_first_retry(gfid) {
        cx.look_at(gfid, true);
    }
    cx.set_aside(gfid, result)
}

async fn heal_object(cx: &Cx, mut source: ObjectInfo, mut target: Option<ObjectInfo>, item: &HealItem) -> Result<(), Errno> {
    let gfid = source.attr.gfid;
    if item.merge && target.is_some() && source.attr.kind == FileKind::Dir {
        return heal_dir(cx, gfid, target.as_ref(), item).await;
    }
    let found = seals::inspect(cx, cx.source, gfid, false).await?;
    let Proof { permit, unmet: damage } = verify_source(cx, &mut source, found, target.as_ref()).await?;
    // The target's link text is damaged. Its names return when their directories are compared.
    if damage.is_none()
        && permit.is_some()
        && target.as_ref().is_some_and(|target| target.target != source.target)
        && seals::inspect(cx, cx.target, gfid, false).await?.is_broken()
    {
        seals::call(cx, cx.target, SealCall::Disown { gfid }).await?;
        target = None;
    }
    // After an interruption, no journal would tell the next heal to fill it.
    let has_lost_end = |target: &ObjectInfo| {
        let size = target.attr.size;
        target.attr.kind == FileKind::File && size < source.attr.size && item.data.iter().all(|(_, end)| *end <= size)
    };
    let is_marked = permit.is_some() && (damage.is_some() || (cx.absence.is_journaled && target.as_ref().is_some_and(has_lost_end)));
    if is_marked {
        rewrite::begin(cx, cx.target, gfid).await?;
    }
    if source.attr.kind == FileKind::Dir {
        heal_dir(cx, gfid, target.as_ref(), item).await?;
        if let Some(permit) = permit {
            cx.copier(permit).copy_attributes(&source, target.as_ref(), false).await?;
        }
    } else if let Some(permit) = permit {
        let is_outdated = found.has_lost_write && has_irreparable_lost_write(cx, gfid).await?;
        let (cx, mut ranges) =
            (&if found.seal.is_none() || found.has_lost_write { cx.clone() } else { cx.until_write_is_lost(gfid) }, item.data.clone());
        if let Some(target) = &target {
            verify_size(cx, &mut source, target).await?;
            // No journal lists an end that the target has lost, and it must not become a hole.
            if target.attr.kind == FileKind::File && target.attr.size < source.attr.size {
                ranges.push((target.attr.size, source.attr.size));
                ranges::merge(&mut ranges);
            }
            if is_outdated && target.attr.kind == FileKind::File {
                hold_range(cx, gfid, 0..target.attr.size).await?;
            }
            hold_if_cut(cx, (&source.attr, &found), &target.attr, &item.data).await?;
            hold_if_newer(cx, &source.attr, &target.attr, &item.data).await;
        } else if cx.is_repair {
            rewrite::before_creation(cx, gfid).await?;
        }
        copy_verified(cx, permit, &source, target.as_ref(), &ranges).await?;
        if cx.state().unconfirmed_sizes.remove(&gfid) || is_outdated {
            return mark_both_unreadable(cx, gfid).await;
        }
    }
    // Extended attributes are read when they are copied, which is after the seal was verified.
    let damage = if damage.is_none() && permit.is_some() && source.xattr_sum != 0 {
        let now = seals::inspect(cx, cx.source, gfid, false).await?;
        now.recorded().digests.filter(|_| now.has_wrong_attributes())
    } else {
        damage
    };
    if let Some(digests) = damage {
        pass_on_damage(cx, gfid, digests).await?;
    }
    if is_marked {
        rewrite::finish(cx, cx.target, gfid).await?;
    }
    if damage.is_none() && permit.is_some() { seals::take_version(cx, cx.target, gfid, &found).await } else { Ok(()) }
}

/// Its place and its names. The target holds the objects that lose their names, unless [`super::proof::review_names`] has a permit.
async fn heal_dir(cx: &Cx, gfid: Gfid, target: Option<&ObjectInfo>, item: &HealItem) -> Result<(), Errno> {
    if target.is_some_and(|t| t.attr.kind != FileKind::Dir) {
        return Err(Errno::EEXIST);
    }
    let placed = ensure_dir(cx, gfid).await.and_then(|found| if found || gfid == Gfid::ROOT { Ok(()) } else { Err(Errno::ENOENT) });
    // If it was moved meanwhile, the next round brings its place again, but not its names.
    if target.is_some() { cx.tolerate(placed) } else { placed }?;
    let names = cx.state().names.remove(&gfid);
    if item.names || target.is_none() {
        heal_entries(cx, gfid, item.merge && target.is_some()).await?;
        let is_copied = cx.peers.is_target_stale && !cx.is_current_at_target(gfid) && cx.state().touched.contains(&gfid);
        if is_copied && seals::inspect_fully(cx, cx.source, gfid, true).await?.has_wrong_names() {
            mark_incomplete(cx, cx.target, gfid).await?;
        }
        let needs_seal = |state: &State| state.touched.contains(&gfid) && !state.unbalanced.contains(&gfid);
        if target.is_some() && !cx.is_repair && needs_seal(&cx.state()) {
            seals::renew_names(cx, cx.target, gfid, None).await?;
        }
    } else if let Some(names) = names {
        heal_names(cx, gfid, &names).await?;
    }
    Ok(())
}

/// Of items given more than once, everything that any of them names.
pub(super) fn merge_items(into: &mut BTreeMap<Gfid, HealItem>, gfid: Gfid, item: HealItem) {
    let known = into.entry(gfid).or_default();
    merge_names(known, &item);
    known.data.extend(item.data);
    ranges::merge(&mut known.data);
}

pub(super) const fn merge_names(known: &mut HealItem, item: &HealItem) {
    // A merge is less than the whole.
    known.merge = (known.merge || !known.names) && (item.merge || !item.names) && (known.merge || item.merge);
    known.names |= item.names;
}
