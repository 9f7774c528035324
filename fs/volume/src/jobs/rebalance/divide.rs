//! Spreads the files of a directory that is too heavy for one group over all of them ([`crate::distribute::wide`]).
//!
//! A file's gfid begins with its bucket. So each of these files is copied under a gfid that differs in that alone, and a pointer to the
//! copy takes the name in one step, while the directory's bucket is closed. Programs see nothing of it: inode numbers are made of the
//! gfid's end. Files that somebody has open, that the change log names, or that have several names or chunks stay for now; so do all
//! while a new primary does not know yet which are open.
//!
//! Files that a snapshot has stay too: it would keep the original, so the copy would only take more space.
//!
//! A copy that nobody came to name is known by the gfid of its pointer ([`mark`]): the next mover takes it away.

use super::content::{Content, Target};
use super::each::Batch;
use super::listing::{dir_pages, has_intents};
use super::pace::Pace;
use super::scan::{Found, Scan};
use super::tail::Tail;
use super::{Ledger, Mover, Trouble};
use crate::config::record::{BucketTable, VolumeRecord};
use brickraft_copy::ranges::RangeSet;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::changes::Change;
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FileKind, Fop, Gfid, RENAME_OVER_POINTER, Reply, XATTR_CREATE, XATTR_SPREAD, if_any};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::pointer::{far_name, parse_far_name, passing_name};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::layout::is_hidden;
use brickraft_vocabulary::snapshot::query::{self, Answer, Query};
use brickraft_vocabulary::stripe::{HEAD_BYTES_MIN, StripeOp};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// Files that change their place at once, or one that has more than these bytes.
const FILES: usize = 32;
const BYTES: u64 = 32 << 20;
/// How often the files of a directory are gone through: some are in use at first.
const ROUNDS: usize = 2;
const MARK: [u8; 6] = *b"divide";

/// A gfid for the pointer to a copy.
fn mark(dir: Gfid) -> Gfid {
    let mut random: [u8; 14] = driver::random();
    random[..MARK.len()].copy_from_slice(&MARK);
    Gfid::in_bucket(dir.bucket(), random)
}

fn is_marked(pointer: Gfid, dir: Gfid) -> bool {
    pointer.bucket() == dir.bucket() && pointer.0[2..].starts_with(&MARK)
}

/// Chunks are named after their file's gfid, which therefore must not change.
fn is_unstriped(home: &impl Translator, gfid: Gfid) -> bool {
    matches!(home.call_as(&Caller::process(), &StripeOp::Get.on(gfid), &[]), Ok((Reply::Head(head), _)) if head.layout.extents.is_empty())
}

/// The newest snapshot that has a directory. Servers before 0.4.0 refuse the query.
fn newest_snapshot(home: &impl Translator, dir: Gfid) -> Option<Cut> {
    let (Answer::Snapshots(all), _) = query::ask(home, &Caller::process(), &[&Query::Snapshots(dir)]).ok()?.pop()?.ok()? else {
        return None;
    };
    all.last().map(|(cut, ..)| *cut)
}

/// A file in its directory's bucket.
struct OwnFile {
    name: Bytes,
    attr: Attr,
    is_in_snapshot: bool,
}

fn own_files(home: &impl Translator, dir: Gfid) -> impl Iterator<Item = Result<OwnFile, Errno>> {
    let is_own = move |attr: &Attr| attr.kind == FileKind::File && attr.gfid.bucket() == dir.bucket();
    let (mut scan, cut) = (Scan::of([dir]), newest_snapshot(home, dir));
    let files_of = move |page: Vec<Found>| {
        let files = Vec::from_iter(page.into_iter().filter_map(|Found { key: (_, name), attr, .. }| Some((name, attr.filter(is_own)?))));
        let (queries, mut answers) =
            (Vec::from_iter(files.iter().filter_map(|(_, attr)| Some(Query::Describe(cut?, attr.gfid)))), Vec::new());
        while answers.len() < queries.len() {
            answers.extend(query::ask(home, &Caller::process(), &Vec::from_iter(&queries[answers.len()..]))?);
        }
        let in_snapshot = answers.iter().map(Result::is_ok).chain(std::iter::repeat(false));
        Ok(files.into_iter().zip(in_snapshot).map(|((name, attr), is_in_snapshot)| Ok(OwnFile { name, attr, is_in_snapshot })).collect())
    };
    std::iter::from_fn(move || scan.page(home).transpose()).flat_map(move |page| page.and_then(files_of).unwrap_or_else(|e| vec![Err(e)]))
}

/// A file, and the copy that takes its place.
#[derive(Clone, Debug)]
struct Pair {
    name: Bytes,
    old: Attr,
    new: Gfid,
    pointer: Gfid,
}

impl<V: Translator, L: Ledger> Mover<'_, V, L> {
    /// The directories whose files are to be spread so that each bucket weighs less than `least`, heaviest first. Afterwards the buckets
    /// weigh as if that was done.
    pub(super) fn heavy(&self, volume: &VolumeRecord, bytes: &mut [u64], least: u64) -> Result<Vec<Gfid>, Trouble> {
        let (mut heavy, mut spread) = (Vec::new(), 0);
        for (number, bytes) in bytes.iter_mut().enumerate().filter(|(_, bytes)| **bytes >= least) {
            let bucket = Bucket(u16::try_from(number).unwrap_or(u16::MAX));
            let group = self.group(volume.buckets.group_of(bucket))?;
            let (span, mut dirs) = (Span { first: bucket.0, last: bucket.0 }, Vec::new());
            for page in dir_pages(group, span) {
                for dir in page?.into_iter().filter(|dir| !is_hidden(*dir)) {
                    let (mut weight, mut movable) = (0, 0);
                    for file in own_files(group, dir) {
                        let OwnFile { attr, is_in_snapshot, .. } = file?;
                        weight += attr.blocks * 512;
                        movable += if is_in_snapshot { 0 } else { attr.blocks * 512 };
                    }
                    dirs.push((weight, dir, movable));
                }
            }
            dirs.sort_unstable_by(|a, b| b.cmp(a));
            for (weight, dir, movable) in dirs {
                if *bytes >= least && weight > 0 {
                    *bytes -= movable.min(*bytes);
                    spread += movable;
                    heavy.push(dir);
                }
            }
        }
        let each = spread / bytes.len() as u64;
        bytes.iter_mut().for_each(|bytes| *bytes += each);
        Ok(heavy)
    }

    /// Spreads a directory's files, unless somebody has forbidden it.
    pub(super) fn divide(&mut self, dir: Gfid) -> Result<(), Trouble> {
        let table = self.note(|_, rebalance| rebalance.dividing = Some(dir.to_string()))?.buckets;
        let home = self.group(table.group_of(dir.bucket()))?;
        let (name, value) = (Bytes::from_static(XATTR_SPREAD), Bytes::from_static(b"1"));
        let wanted = match home.call_as(
            &Caller::process(),
            &Fop::SetXattr { gfid: dir, name: name.clone(), value: value.clone(), flags: XATTR_CREATE },
            &[],
        ) {
            Ok(_) => true,
            Err(Errno::EEXIST) => {
                matches!(home.call_as(&Caller::process(), &Fop::GetXattr { gfid: dir, name }, &[])?.0, Reply::Data(now) if now == value)
            }
            Err(Errno::ENOENT) => false,
            Err(e) => return Err(e.into()),
        };
        let mut left = 0;
        for _ in 0..if wanted { ROUNDS } else { 0 } {
            left = self.divide_once(dir, &table)?;
            if left == 0 {
                break;
            }
        }
        // There are new names in `FAR`.
        self.far.clear();
        self.note(|_, rebalance| (rebalance.dividing, rebalance.skipped) = (None, rebalance.skipped + left)).map(drop)
    }

    /// How many files stay where they are.
    fn divide_once(&self, dir: Gfid, table: &BucketTable) -> Result<u64, Trouble> {
        let from = table.group_of(dir.bucket());
        let home = self.group(from)?;
        let (mut some, mut bytes, mut left, mut skipped) = (Vec::<Pair>::new(), 0, 0, BTreeSet::new());
        for file in own_files(home, dir) {
            let OwnFile { name, attr: old, is_in_snapshot } = file?;
            let bucket = Gfid::directory_bucket(dir, &name);
            // A file that is renamed meanwhile can be listed twice.
            if bucket == dir.bucket() || some.iter().any(|pair| pair.old.gfid == old.gfid) {
                continue;
            }
            // After a restore, a snapshot may still keep an earlier copy under that gfid.
            let new = old.gfid.moved_to(bucket);
            let is_taken =
                if_any(self.group(table.group_of(bucket))?.call_as(&Caller::process(), &Fop::GetAttr { gfid: new }, &[]))?.is_some();
            if is_taken || is_in_snapshot || old.nlink != 1 || (old.size > HEAD_BYTES_MIN && !is_unstriped(home, old.gfid)) {
                left += u64::from(skipped.insert(old.gfid));
                continue;
            }
            bytes += old.size;
            some.push(Pair { name, old, new, pointer: mark(dir) });
            if some.len() >= FILES || bytes >= BYTES {
                left += self.divide_some(dir, from, table, &std::mem::take(&mut some))?;
                bytes = 0;
            }
        }
        Ok(left + self.divide_some(dir, from, table, &some)?)
    }

    /// Has copies take the place of some files; how many files stay.
    fn divide_some(&self, dir: Gfid, from: usize, table: &BucketTable, some: &[Pair]) -> Result<u64, Trouble> {
        if some.is_empty() {
            return Ok(0);
        }
        let span = Span { first: dir.bucket().0, last: dir.bucket().0 };
        let tail = Tail::start(self.group(from)?, span)?;
        let mut by_group: BTreeMap<usize, Vec<&Pair>> = BTreeMap::new();
        for pair in some {
            by_group.entry(table.group_of(pair.new.bucket())).or_default().push(pair);
        }
        let (mut bytes, mut unfilled) = (0, BTreeSet::new());
        for (to, pairs) in &by_group {
            bytes += self.copy_some(from, *to, pairs, &mut unfilled)?;
        }
        let named = match self.set_gate(from, table, Some(span)) {
            Ok(()) => self.name_some(dir, from, some, tail, unfilled),
            // A mount of 0.2.0 has locked something in the directory.
            Err(Trouble::Refused(Errno::EBUSY)) => Ok(BTreeSet::new()),
            Err(e) => Err(e),
        };
        let named = self.reopen(from, table, named)?;
        for (to, pairs) in by_group {
            let mut changes = Batch::new(self.group(to)?);
            for pair in pairs.into_iter().filter(|pair| !named.contains(&pair.new)) {
                changes.push(Fop::Unlink { parent: Gfid::FAR, name: far_name(pair.new, pair.pointer) })?;
            }
            changes.send()?;
        }
        self.note(|_, rebalance| {
            (rebalance.files, rebalance.bytes) = (rebalance.files + named.len() as u64, rebalance.bytes + bytes);
        })?;
        Ok((some.len() - named.len()) as u64)
    }

    /// Makes copies at a group, which are durable then, and returns their bytes. Adds the files that the source did not find to `unfilled`.
    fn copy_some(&self, from: usize, to: usize, pairs: &[&Pair], unfilled: &mut BTreeSet<Gfid>) -> Result<u64, Trouble> {
        let (old, new, pace) = (self.group(from)?, self.groups.get(to)?, Pace::new(self.ledger));
        let (mut changes, life) = (Batch::new(new), new.order_of(Gfid::ROOT));
        for Pair { old: attr, new, pointer, .. } in pairs {
            let (parent, name, mode) = (Gfid::FAR, far_name(*new, *pointer), 0o600);
            changes.push(Fop::Create { parent, name, gfid: *new, mode, uid: attr.uid, gid: attr.gid, open: false })?;
        }
        changes.send()?;
        let mut content = Content::new(old, new, pairs.iter().map(|pair| (pair.old.gfid, pair.new)).collect());
        content.begin(pairs.iter().map(|pair| (pair.old.gfid, RangeSet::whole())).collect(), Target::Blank);
        let mut copy = || {
            while content.step()? {
                pace.rest(true)?;
            }
            Ok(())
        };
        let copied: Result<(), Errno> = copy();
        content.transport.drain();
        copied.map_err(|e| pace.why(e.into()))?;
        new.call_as(&Caller::process(), &Fop::Fsync { gfid: Gfid::FAR, data_only: true }, &[])?;
        // Another primary may lack what was not synced.
        if new.order_of(Gfid::ROOT) == life {
            unfilled.append(&mut content.skipped);
            Ok(content.bytes_sent())
        } else {
            Err(Errno::ESTALE.into())
        }
    }

    /// Gives the names to those copies whose files nobody uses or has changed, and which are not `excluded`; which. The bucket is closed.
    fn name_some(
        &self,
        dir: Gfid,
        from: usize,
        some: &[Pair],
        mut tail: Tail<'_, V>,
        mut excluded: BTreeSet<Gfid>,
    ) -> Result<BTreeSet<Gfid>, Trouble> {
        let home = self.group(from)?;
        let last = match tail.read(|change| excluded.extend(if let Change::Object(gfid, _) = change { Some(gfid) } else { None })) {
            Err(Errno::ESTALE) => return Ok(BTreeSet::new()),
            last => last?,
        };
        excluded.extend(last.in_use.open);
        if last.more_open || has_intents(home, Span { first: dir.bucket().0, last: dir.bucket().0 })? {
            return Ok(BTreeSet::new());
        }
        let names: Vec<Fop> = some.iter().map(|pair| Fop::Lookup { parent: dir, name: pair.name.clone() }).collect();
        let mut questions = vec![Fop::GetAttr { gfid: dir }];
        questions.extend(names);
        let mut now = super::each::each(home, &questions).into_iter();
        let Some(Ok((Reply::Attr(of_dir), _))) = now.next() else { return Ok(BTreeSet::new()) };
        let is_same = |(pair, now): &(&Pair, _)| {
            let Ok((Reply::Attr(attr), _)) = now else { return false };
            (attr.gfid, attr.nlink) == (pair.old.gfid, 1) && !excluded.contains(&attr.gfid) && is_unstriped(home, attr.gfid)
        };
        let free: Vec<&Pair> = some.iter().zip(now).filter(is_same).map(|(pair, _)| pair).collect();
        if free.is_empty() {
            return Ok(BTreeSet::new());
        }
        self.keeping_times(from, &[&of_dir], || {
            let mut changes = Batch::new(home);
            for Pair { name, new, pointer, .. } in &free {
                let (parent, passing, gfid) = (Gfid::FAR, passing_name(*pointer), *pointer);
                changes.push(Fop::Point { parent, name: passing.clone(), gfid, to: *new, kind: FileKind::File })?;
                changes.push(Fop::Rename { parent, name: passing, new_parent: dir, new_name: name.clone(), flags: RENAME_OVER_POINTER })?;
            }
            Ok(changes.send()?)
        })?;
        Ok(free.into_iter().map(|pair| pair.new).collect())
    }

    /// Takes away copies that an earlier mover has made of a directory's files, and not given a name.
    pub(super) fn clear_copies(&self, volume: &VolumeRecord, dir: Gfid) -> Result<(), Trouble> {
        let home = self.group(volume.buckets.group_of(dir.bucket()))?;
        for number in volume.group_numbers() {
            let group = self.group(number)?;
            let mut copies = Vec::new();
            for page in pages_as(group, &Caller::process(), Gfid::FAR, false) {
                let links = if_any(page)?.into_iter().flatten().filter_map(|entry| parse_far_name(&entry.name));
                copies.extend(links.filter(|(_, pointer)| is_marked(*pointer, dir)));
            }
            for (file, pointer) in copies {
                // It was made, and had not come to its place.
                match home.call_as(&Caller::process(), &Fop::Leave { parent: Gfid::FAR, name: passing_name(pointer), gfid: pointer }, &[]) {
                    Ok(_) | Err(Errno::ENOENT) => {}
                    Err(e) => return Err(e.into()),
                }
                match home.call_as(&Caller::process(), &Fop::GetAttr { gfid: pointer }, &[]) {
                    Err(Errno::ENOENT) => {
                        drop(group.call_as(&Caller::process(), &Fop::Unlink { parent: Gfid::FAR, name: far_name(file, pointer) }, &[])?)
                    }
                    other => drop(other?),
                }
            }
        }
        Ok(())
    }
}
