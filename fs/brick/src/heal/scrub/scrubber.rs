//! Compares two bricks and reports.
//!
//! A scrub over buckets runs while the volume is in use, so an operation that has reached one brick and not yet the other looks
//! like damage. It looks twice, and what it then finds is still only a suspicion. Before repairing, the caller freezes and
//! drains, looks at the suspects again ([`Scrubber::again`]), and heals by [`ScrubReport::repairs`] of that second report.

use super::decide::{Doubt, Reason, Seen, Verdict, ask_judge, decide};
use super::names::{differing_names, directory_sum};
use crate::heal::calls::{HealCall, NameEntry, ObjectInfo, Place, STRANGER, Signature};
use crate::heal::comparison::Comparison;
use crate::heal::cx::Cx;
use crate::heal::filled::filled;
use crate::heal::healer::{Direction, HealItem, HealPlan, Progress};
use crate::heal::leg::Leg;
use crate::heal::seals;
use crate::heal::task::{Task, Work};
use crate::heal::wire::{self, Side, Window, Wire};
use crate::heal::work::{Lister, merge_items, peek_either};
use crate::store::seals::{Evidence, FIRST_VERSION, SealCall};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid, TimeSpec};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use xxhash_rust::xxh3::xxh3_128;

/// Most findings that a report lists; the rest is counted.
pub const FINDINGS_MAX: usize = 10_000;
/// Buckets under way.
const UNITS_MAX: usize = 4;

/// In what two copies differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// One brick lacks the object.
    Missing,
    /// One brick lacks a name of the directory.
    Name,
    /// Content or attributes.
    Content,
    /// A directory stands in two places.
    Place,
}

/// One thing found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The object (of [`Difference::Name`]: the directory).
    pub gfid: Gfid,
    /// The name, of [`Difference::Name`] where it is one.
    pub name: Option<Bytes>,
    /// What differs.
    pub difference: Difference,
    /// Who is right.
    pub verdict: Verdict,
    /// Of two copies of a file: where their data differs.
    data: Vec<(u64, u64)>,
    /// What both were when they were compared.
    seen: [Option<Seal>; 2],
}

impl Finding {
    /// An object that all copies have to be asked about.
    const fn suspect(gfid: Gfid) -> Self {
        let verdict = Verdict::Undecidable(Doubt::Attributes);
        Self { gfid, name: None, difference: Difference::Content, verdict, data: Vec::new(), seen: [None; 2] }
    }

    pub(crate) const fn concerns_data(&self) -> bool {
        !self.data.is_empty()
    }
}

/// What changes with an object: size, mtime, ctime, mode, sum of its extended attributes. The ctime shows a change whose mtime was
/// set back; like the rest, it only keeps an object from being judged.
type Seal = (u64, TimeSpec, TimeSpec, u32, u128);

fn seal(o: &Option<ObjectInfo>) -> Option<Seal> {
    o.as_ref().map(|o| (o.attr.size, o.attr.mtime, o.attr.ctime, o.attr.mode, o.xattr_sum))
}

/// What a scrub found.
#[derive(Clone, Debug, Default)]
pub struct ScrubReport {
    /// Objects compared.
    pub objects: u64,
    /// Objects that got a signature.
    pub signed: u64,
    /// Objects that changed while they were compared: not judged.
    pub busy: u64,
    /// At most [`FINDINGS_MAX`], by gfid within a bucket.
    pub findings: Vec<Finding>,
    /// Findings that are not listed.
    pub findings_left_out: u64,
}

impl ScrubReport {
    /// What is to be healed in each direction. Undecided findings are in neither.
    #[must_use]
    pub fn repairs(&self) -> [(Direction, BTreeMap<Gfid, HealItem>); 2] {
        let (mut push, mut pull) = (BTreeMap::new(), BTreeMap::new());
        for f in &self.findings {
            let (into, reason) = match f.verdict {
                Verdict::Local(r) => (&mut push, r),
                Verdict::Remote(r) => (&mut pull, r),
                Verdict::Same | Verdict::Undecidable(_) => continue,
            };
            let item = match (f.difference, reason) {
                (Difference::Name, Reason::Present) => HealItem::union(),
                _ if !f.data.is_empty() => HealItem { data: f.data.clone(), ..HealItem::default() },
                _ => HealItem::whole(),
            };
            merge_items(into, f.gfid, item);
        }
        [(Direction::Push, push), (Direction::Pull, pull)]
    }

    /// Findings that nobody can decide.
    pub fn undecided(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|f| matches!(f.verdict, Verdict::Undecidable(_)))
    }
}

#[derive(Clone)]
struct Scrub {
    cx: Cx,
    report: Arc<Mutex<ScrubReport>>,
    sign: bool,
    /// See [`Scrubber::repairing`].
    repairs: bool,
    /// What an earlier comparison found, by object.
    found: Arc<BTreeMap<Gfid, Finding>>,
}

/// A comparison of the local brick with one other.
pub struct Scrubber {
    task: Task,
    report: Arc<Mutex<ScrubReport>>,
    counts: Arc<Mutex<Progress>>,
}

impl Scrubber {
    /// `sign`: gives what agrees on both bricks a signature where it has none that is valid.
    #[must_use]
    pub fn new(plan: HealPlan, sign: bool) -> Self {
        Self::with(plan, sign, false, BTreeMap::new(), None)
    }

    /// One that signs, and also repairs the files that do not match their signatures. That needs no freeze.
    /// With a `leg`, the plan must have only nameless objects.
    pub(crate) fn repairing(plan: HealPlan, leg: Option<Leg>) -> Self {
        Self::with(plan, true, true, BTreeMap::new(), leg)
    }

    /// How many objects it has compared.
    pub(crate) fn compared(&self) -> u64 {
        self.report.lock().unwrap_or_else(PoisonError::into_inner).objects
    }

    /// How many files it has repaired.
    pub(crate) fn repaired(&self) -> u64 {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner).objects_healed
    }

    /// Looks again at what was found, while nothing changes. Two copies of a file are not read again for that, which may take
    /// long: if both are as they were, so is the verdict; if not, they were being written to.
    #[must_use]
    pub fn again(findings: Vec<Finding>, sign: bool) -> Self {
        let plan = HealPlan::objects(findings.iter().map(|f| f.gfid));
        let found = findings.into_iter().filter(|f| !f.data.is_empty()).map(|f| (f.gfid, f)).collect();
        Self::with(plan, sign, false, found, None)
    }

    fn with(plan: HealPlan, sign: bool, repairs: bool, found: BTreeMap<Gfid, Finding>, leg: Option<Leg>) -> Self {
        let (wire, counts, report) = (Wire::default(), Arc::default(), Arc::default());
        let cx = Cx::new(wire.clone(), Direction::Push, plan, Arc::clone(&counts));
        let scrub = Scrub { cx, report: Arc::clone(&report), sign, repairs, found: Arc::new(found) };
        Self { task: Task::new(wire, scrub.run(leg)), report, counts }
    }

    /// How it ended, once it did.
    #[must_use]
    pub const fn finished(&self) -> Option<Result<(), Errno>> {
        self.task.finished()
    }

    /// Units done and left.
    #[must_use]
    pub fn units(&self) -> (u64, u64) {
        let p = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        (p.units_done, p.units_left)
    }

    /// What it has found so far.
    #[must_use]
    pub fn report(&self) -> ScrubReport {
        self.report.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Work for Scrubber {
    fn task(&mut self) -> &mut Task {
        &mut self.task
    }
}

impl Scrub {
    fn report(&self) -> MutexGuard<'_, ScrubReport> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn run(mut self, leg: Option<Leg>) -> Result<(), Errno> {
        let mut orphans = self.cx.plan.nameless.clone();
        if let Some(leg) = leg {
            leg.enter(&mut self.cx).await?;
            orphans.retain(|gfid| self.cx.span.contains(*gfid));
        }
        let items: Vec<Gfid> = self.cx.plan.items.keys().copied().filter(|g| !self.cx.planned(*g)).collect();
        let buckets = filled(&self.cx).await?;
        self.cx.counts().units_left = (buckets.len() + items.len()) as u64;
        let mut units = Window::new(UNITS_MAX);
        for bucket in buckets {
            units.push(self.bucket(bucket)).await?;
        }
        for gfid in items {
            units.push(self.item(gfid)).await?;
        }
        for gfid in orphans {
            units.push(self.orphan(gfid)).await?;
        }
        units.drain().await
    }

    /// Compares an orphan. It is skipped if either brick lacks it, since its removal may be in flight.
    async fn orphan(&self, gfid: Gfid) -> Result<(), Errno> {
        match (self.cx.stat(Side::Local, gfid).await?, self.cx.stat(Side::Remote, gfid).await?) {
            (local @ Some(_), remote @ Some(_)) => self.pair(gfid, local, remote).await,
            _ => Ok(()),
        }
    }

    fn unit_done(&self) {
        let mut counts = self.cx.counts();
        counts.units_done += 1;
        counts.units_left = counts.units_left.saturating_sub(1);
    }

    /// An object that a disk cannot read is a finding, and does not end the scrub.
    fn go_past_damage(&self, gfid: Gfid, result: Result<(), Errno>) -> Result<(), Errno> {
        let is_unlisted = self.cx.refused().lock().unwrap_or_else(PoisonError::into_inner).remove(&gfid).is_some();
        if result != Err(Errno::EIO) && !is_unlisted {
            return result;
        }
        self.add(Finding::suspect(gfid));
        Ok(())
    }

    fn add(&self, finding: Finding) {
        let mut report = self.report();
        if report.findings.len() < FINDINGS_MAX {
            report.findings.push(finding);
        } else {
            report.findings_left_out += 1;
        }
    }

    async fn item(&self, gfid: Gfid) -> Result<(), Errno> {
        self.go_past_damage(gfid, self.compare_item(gfid).await).inspect(|()| self.unit_done())
    }

    async fn compare_item(&self, gfid: Gfid) -> Result<(), Errno> {
        let local = self.cx.stat(Side::Local, gfid).await?;
        let remote = self.cx.stat(Side::Remote, gfid).await?;
        match self.found.get(&gfid) {
            Some(found) if found.seen == [seal(&local), seal(&remote)] => self.report().findings.push(found.clone()),
            Some(_) => self.busy(gfid).await?,
            None => self.pair(gfid, local, remote).await?,
        }
        Ok(())
    }

    async fn bucket(&self, bucket: brickraft_vocabulary::fop::Bucket) -> Result<(), Errno> {
        let [mut local, mut remote] = [Side::Local, Side::Remote].map(|side| Lister::new(&self.cx, side, bucket, self.cx.span));
        while let Some(gfid) = peek_either(&mut local, &mut remote).await? {
            let (l, r) = (local.take(gfid).flatten(), remote.take(gfid).flatten());
            self.go_past_damage(gfid, self.pair(gfid, l, r).await)?;
        }
        self.unit_done();
        Ok(())
    }

    async fn pair(&self, gfid: Gfid, local: Option<ObjectInfo>, remote: Option<ObjectInfo>) -> Result<(), Errno> {
        self.report().objects += 1;
        // An index entry with a damaged name looks like an object that only one brick has. The inspection corrects it.
        let side = if local.is_some() { Side::Local } else { Side::Remote };
        if local.is_some() != remote.is_some() && seals::inspect(&self.cx, side, gfid, false).await == Err(Errno::ESTALE) {
            return Ok(());
        }
        let found = match (&local, &remote) {
            (None, None) => return Ok(()),
            (Some(l), None) => vec![missing(gfid, l, Verdict::Local(Reason::Present))],
            (None, Some(r)) => vec![missing(gfid, r, Verdict::Remote(Reason::Present))],
            (Some(l), Some(r)) => match self.compare(l, r).await {
                Ok(found) => found,
                // It went while it was compared.
                Err(Errno::ENOENT | Errno::ESTALE | Errno::ENOTDIR) => return self.busy(gfid).await,
                Err(e) => return Err(e),
            },
        };
        if found.is_empty() {
            return Ok(());
        }
        let again = [seal(&self.cx.stat(Side::Local, gfid).await?), seal(&self.cx.stat(Side::Remote, gfid).await?)];
        if again != [seal(&local), seal(&remote)] {
            return self.busy(gfid).await;
        }
        found.into_iter().for_each(|finding| self.add(Finding { seen: again, ..finding }));
        Ok(())
    }

    /// The object has changed during its comparison, perhaps by a repair of one of its parts. Its seals can be verified all the same.
    async fn busy(&self, gfid: Gfid) -> Result<(), Errno> {
        self.report().busy += 1;
        let inspect = async |side| seals::inspect(&self.cx, side, gfid, true).await.ok().filter(|found| *found != Evidence::default());
        if let (Some(ours), Some(theirs)) = (inspect(Side::Local).await, inspect(Side::Remote).await)
            && (ours.is_damaged() || theirs.is_damaged() || ours.digests != theirs.digests)
        {
            self.add(Finding::suspect(gfid));
        }
        Ok(())
    }

    /// Also verifies the seals, and seals the copies that agree.
    async fn compare(&self, l: &ObjectInfo, r: &ObjectInfo) -> Result<Vec<Finding>, Errno> {
        let (cx, gfid, is_dir) = (&self.cx, l.attr.gfid, l.attr.kind == FileKind::Dir && r.attr.kind == FileKind::Dir);
        let ours = seals::inspect_fully(cx, Side::Local, gfid, is_dir).await?;
        let theirs = seals::inspect_fully(cx, Side::Remote, gfid, is_dir).await?;
        let is_sealed = ours.seal.or(theirs.seal).is_some();
        let is_suspect =
            ours.is_damaged() || theirs.is_damaged() || (is_sealed && (ours.digests, ours.names) != (theirs.digests, theirs.names));
        if is_suspect && (is_dir || !self.repairs) {
            return Ok(vec![Finding::suspect(gfid)]);
        }
        for side in [Side::Local, Side::Remote].into_iter().filter(|_| self.repairs && l.attr.kind == FileKind::File) {
            seals::call(cx, side, SealCall::Evict { gfid }).await?;
        }
        let found = self.compare_content(l, r, !is_sealed).await?;
        if is_suspect {
            return Ok(vec![Finding { data: found.into_iter().flat_map(|finding| finding.data).collect(), ..Finding::suspect(gfid) }]);
        }
        for (side, own, other) in
            [(Side::Local, ours, theirs), (Side::Remote, theirs, ours)].into_iter().filter(|_| self.sign && found.is_empty())
        {
            let least = if own.seal.and(other.seal).is_none() { FIRST_VERSION } else { 0 };
            let version = if own.recorded().version <= FIRST_VERSION { other.recorded().version.max(least) } else { 0 };
            seals::renew(cx, side, l, own, version).await?;
        }
        Ok(found)
    }

    async fn compare_content(&self, l: &ObjectInfo, r: &ObjectInfo, signs: bool) -> Result<Vec<Finding>, Errno> {
        let gfid = l.attr.gfid;
        let finding = |difference, verdict| Finding { gfid, name: None, difference, verdict, data: Vec::new(), seen: [None; 2] };
        if l.attr.kind != r.attr.kind {
            return Ok(vec![finding(Difference::Content, Verdict::Undecidable(Doubt::Identity))]);
        }
        if l.place != r.place {
            return Ok(vec![finding(Difference::Place, Verdict::Undecidable(Doubt::Identity))]);
        }
        let is_dir = l.attr.kind == FileKind::Dir;
        let mut data = Vec::new();
        let (content_l, content_r) = if is_dir {
            (directory_sum(&self.cx, Side::Local, gfid).await?, directory_sum(&self.cx, Side::Remote, gfid).await?)
        } else if l.attr.kind == FileKind::File {
            let comparison = Comparison::read(&self.cx, &l.attr, &r.attr).await?;
            data.clone_from(&comparison.differing);
            match self.check_copies(&comparison).await? {
                None => (comparison.copies[0].found.sum, comparison.copies[1].found.sum),
                Some(Verdict::Same) => return Ok(Vec::new()),
                // With a range the finding is not judged again, which would sign copies that have the same damage.
                Some(verdict) if data.is_empty() => {
                    return Ok(vec![Finding { data: vec![(0, u64::MAX)], ..finding(Difference::Content, verdict) }]);
                }
                Some(verdict) => return Ok(vec![Finding { data, ..finding(Difference::Content, verdict) }]),
            }
        } else {
            let text = |o: &ObjectInfo| o.target.as_ref().map_or(0, |t| xxh3_128(t));
            (text(l), text(r))
        };
        let (local, remote) = (self.seen(Side::Local, l, content_l).await?, self.seen(Side::Remote, r, content_r).await?);
        let verdict = decide(&local, &remote, None);
        match verdict {
            Verdict::Same if !signs => Ok(Vec::new()),
            Verdict::Same => {
                self.sign(Side::Local, &local).await?;
                self.sign(Side::Remote, &remote).await?;
                Ok(Vec::new())
            }
            Verdict::Undecidable(_) if is_dir && content_l != content_r => {
                let [local, remote] = differing_names(&self.cx, gfid).await?;
                Ok(name_findings(gfid, &local, &remote))
            }
            _ => {
                let difference = if is_dir && content_l != content_r { Difference::Name } else { Difference::Content };
                Ok(vec![Finding { data, ..finding(difference, verdict) }])
            }
        }
    }

    /// Deals with copies that are unreadable or do not match their signatures. `None`: [`decide`] is to judge them.
    async fn check_copies(&self, comparison: &Comparison<'_>) -> Result<Option<Verdict>, Errno> {
        let ([local, remote], mut has_failed) = (&comparison.copies, false);
        // A copy whose mtime was altered too needs the other one's attributes, so it is left to a heal.
        for (index, copy) in comparison.copies.iter().enumerate().filter(|_| self.repairs && local.found.mtime == remote.found.mtime) {
            let Some(signature) = copy.mismatch() else { continue };
            match comparison.repair(index, signature).await {
                Ok(false) | Err(Errno::ENOSYS) => {}
                // One file that the disk refuses does not end the scrub.
                Err(Errno::EIO | Errno::ENOSPC) => has_failed = true,
                Ok(true) => {
                    self.cx.counts().objects_healed += 1;
                    return Ok(Some(Verdict::Same));
                }
                Err(e) => return Err(e),
            }
        }
        let has_mismatch = local.mismatch().or(remote.mismatch()).is_some();
        Ok(match (local.is_readable, remote.is_readable) {
            (true, true) if !has_failed => None,
            (ours, theirs) => {
                let verdict = ask_judge([ours, theirs], Reason::Present).flatten().filter(|_| !has_mismatch);
                Some(verdict.unwrap_or(Verdict::Undecidable(Doubt::BothDamaged)))
            }
        })
    }

    async fn seen(&self, side: Side, o: &ObjectInfo, content: u128) -> Result<Seen, Errno> {
        let call = HealCall::Signature { gfid: o.attr.gfid };
        let signature = wire::signature(self.cx.wire.call(side, call).await?)?;
        // A directory's size is the file system's affair.
        let mut attr = o.attr.clone();
        if attr.kind == FileKind::Dir {
            attr.size = 0;
        }
        Ok(Seen { attr, xattr_sum: o.xattr_sum, content, signature })
    }

    async fn sign(&self, side: Side, seen: &Seen) -> Result<(), Errno> {
        let (attr, sum) = (&seen.attr, seen.content);
        let signature = Signature { sum, size: attr.size, mtime: attr.mtime };
        if !self.sign || seen.signature == Some(signature) || !matches!(attr.kind, FileKind::File | FileKind::Dir) {
            return Ok(());
        }
        match self.cx.wire.call(side, HealCall::Sign { gfid: attr.gfid, signature }).await {
            Ok(_) => self.report().signed += 1,
            // It changed meanwhile, or there is no room: it stays unsigned.
            Err(Errno::ESTALE | Errno::ENOENT | Errno::ENOSPC) => {}
            Err(e) => return Err(e),
        }
        Ok(())
    }
}

fn missing(gfid: Gfid, there: &ObjectInfo, present: Verdict) -> Finding {
    let named = there.attr.nlink > 0 && there.place != Some(Place::Limbo);
    let verdict = if named { present } else { Verdict::Undecidable(Doubt::Nameless) };
    Finding { gfid, name: None, difference: Difference::Missing, verdict, data: Vec::new(), seen: [None; 2] }
}

/// Names that one brick lacks. A name that is there, in the index too, did not come by accident: it wins over its absence.
fn name_findings(dir: Gfid, local: &BTreeMap<Bytes, NameEntry>, remote: &BTreeMap<Bytes, NameEntry>) -> Vec<Finding> {
    let known = |e: Option<&NameEntry>| e.map(|e| e.gfid).filter(|g| *g != STRANGER);
    let mut names: Vec<_> = local.keys().chain(remote.keys()).collect();
    names.sort_unstable();
    names.dedup();
    let findings = names.into_iter().filter(|n| local.get(*n) != remote.get(*n) || known(local.get(*n)).is_none());
    findings
        .map(|name| {
            let verdict = match (known(local.get(name)), known(remote.get(name))) {
                (Some(_), Some(_)) => Verdict::Undecidable(Doubt::Identity),
                (Some(_), None) => Verdict::Local(Reason::Present),
                (None, Some(_)) => Verdict::Remote(Reason::Present),
                (None, None) => Verdict::Undecidable(Doubt::Stranger),
            };
            Finding { gfid: dir, name: Some(name.clone()), difference: Difference::Name, verdict, data: Vec::new(), seen: [None; 2] }
        })
        .collect()
}
