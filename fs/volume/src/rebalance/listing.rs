//! The names that a group has in some neighbouring buckets.

use super::each::{attributes, each};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::changes::Entry;
use brickraft_vocabulary::fop::{Attr, Bucket, DirEntry, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::pointer::{POINTER_ID, bucket_of_name, far_name};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// Directories whose listing fits this many bytes are read several at once.
const SMALL_DIR_BYTES: u32 = 16 << 10;

/// A name in a directory.
pub(super) type Key = (Gfid, Bytes);

/// The names in a group's `FAR`, by bucket. Reading them takes long, so the mover keeps them.
pub(super) type FarNames = BTreeMap<Bucket, Vec<Bytes>>;

/// Whether a name is no pointer although its object is in another bucket, as in a volume that began with one group.
pub(super) fn is_stray((parent, _): &Key, entry: Entry) -> bool {
    !parent.is_per_group() && entry.gfid.bucket() != parent.bucket()
}

/// The names in `FAR` or `INTENTS` that belong to a bucket.
pub(super) fn names_in<V: Translator>(group: &V, dir: Gfid) -> Result<FarNames, Errno> {
    let mut names = FarNames::new();
    for entry in entries(group, dir, false)? {
        if let Some(bucket) = bucket_of_name(dir, &entry.name) {
            names.entry(bucket).or_default().push(entry.name);
        }
    }
    Ok(names)
}

/// Whether an operation on several groups is under way in these buckets.
pub(super) fn has_intents<V: Translator>(group: &V, span: Span) -> Result<bool, Errno> {
    Ok(names_in(group, Gfid::INTENTS)?.keys().any(|bucket| span.has(*bucket)))
}

/// Empty if the directory is gone.
fn entries<V: Translator>(group: &V, dir: Gfid, plus: bool) -> Result<Vec<DirEntry>, Errno> {
    let mut all = Vec::new();
    for page in pages_as(group, &Caller::process(), dir, plus) {
        match page {
            Err(Errno::ENOENT) => break,
            page => all.extend(page?),
        }
    }
    Ok(all)
}

/// The objects of `span`, without the root directory.
pub(super) fn objects<V: Translator>(group: &V, span: Span, most: usize) -> Result<Vec<(Gfid, FileKind, bool)>, Errno> {
    let (mut all, mut after) = (Vec::new(), None);
    while all.len() < most {
        match group.call_as(&Caller::process(), &Fop::Objects { first: span.first, last: span.last, after }, &[])?.0 {
            Reply::Objects(some) if some.is_empty() => break,
            Reply::Objects(some) => all.extend(some),
            _ => return Err(Errno::EIO),
        }
        after = all.last().map(|(gfid, ..)| *gfid);
    }
    Ok(all)
}

/// The directories of `span`, with the root.
pub(super) fn dirs_among(objects: &[(Gfid, FileKind, bool)], span: Span) -> Vec<Gfid> {
    let dirs = objects.iter().filter(|(_, kind, _)| *kind == FileKind::Dir).map(|(gfid, ..)| *gfid);
    dirs.chain(span.has(Gfid::ROOT.bucket()).then_some(Gfid::ROOT)).collect()
}

/// See the module's text. While clients make changes it is no snapshot; the change log makes it one.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) names: BTreeMap<Key, Entry>,
    /// Each object, and how many names it has by its attributes.
    links: BTreeMap<Gfid, u32>,
}

impl Listing {
    /// `far` may be out of date: see [`Listing::unaccounted`].
    pub(super) fn read<V: Translator>(group: &V, span: Span, far: &FarNames) -> Result<Self, Errno> {
        let objects = objects(group, span, usize::MAX)?;
        let mut this = Self { names: BTreeMap::new(), links: objects.iter().map(|(gfid, ..)| (*gfid, 1)).collect() };
        let (dirs, mut unknown) = (dirs_among(&objects, span), BTreeSet::new());
        let first_pages: Vec<Fop> = dirs.iter().map(|&gfid| Fop::ReadDir { gfid, cookie: 0, bytes: SMALL_DIR_BYTES, plus: true }).collect();
        for (&dir, page) in dirs.iter().zip(each(group, &first_pages)) {
            let all = match page {
                Ok((Reply::Entries { entries, end: true }, _)) => entries,
                Ok(_) | Err(Errno::ENOENT) => entries(group, dir, true)?,
                Err(e) => return Err(e),
            };
            for DirEntry { name, attr, .. } in all {
                match attr {
                    Some(attr) => this.insert((dir, name), &Reply::Attr(attr)),
                    None => drop(unknown.insert((dir, name))),
                }
            }
        }
        let named: BTreeSet<Gfid> = this.names.values().map(|entry| entry.gfid).collect();
        let tops: Vec<Gfid> = dirs.into_iter().filter(|dir| !named.contains(dir)).collect();
        let above: Vec<Fop> = tops.iter().map(|dir| Fop::Lookup { parent: *dir, name: Bytes::from_static(b"..") }).collect();
        for (dir, outcome) in tops.into_iter().zip(each(group, &above)) {
            match outcome {
                Ok((Reply::Pointer { pointer: Gfid::FAR, to, .. }, _)) => drop(unknown.insert((Gfid::FAR, far_name(dir, to)))),
                Ok(_) | Err(Errno::ENOENT) => {}
                Err(e) => return Err(e),
            }
        }
        for (dir, names) in [(Gfid::FAR, far), (Gfid::INTENTS, &names_in(group, Gfid::INTENTS)?)] {
            unknown
                .extend(names.range(Bucket(span.first)..=Bucket(span.last)).flat_map(|(_, names)| names).map(|name| (dir, name.clone())));
        }
        let lookups: Vec<Fop> = unknown.iter().map(|(parent, name)| Fop::Lookup { parent: *parent, name: name.clone() }).collect();
        for (key, outcome) in unknown.into_iter().zip(each(group, &lookups)) {
            match outcome {
                Err(Errno::ENOENT) => {}
                found => this.insert(key, &found?.0),
            }
        }
        Ok(this)
    }

    fn insert(&mut self, key: Key, found: &Reply) {
        if let Reply::Attr(attr) = found
            && attr.kind != FileKind::Dir
        {
            self.links.entry(attr.gfid).and_modify(|links| *links = attr.nlink.max(*links));
        }
        self.names.extend(Entry::of(found).map(|entry| (key, entry)));
    }

    /// The objects that may have a name which is not listed.
    pub(super) fn unaccounted(&self) -> Vec<Gfid> {
        let mut missing = self.links.clone();
        for entry in self.names.values() {
            missing.entry(entry.gfid).and_modify(|links| *links = links.saturating_sub(1));
        }
        missing.into_iter().filter(|(_, links)| *links > 0).map(|(gfid, _)| gfid).collect()
    }

    /// The names that are [`is_stray`].
    pub(super) fn strays(&self) -> Vec<(Key, Entry)> {
        self.names.iter().filter(|(key, entry)| is_stray(key, **entry)).map(|(key, entry)| (key.clone(), *entry)).collect()
    }
}

/// Those of `suspects` that have more names than `known` counts. The group's gate is an object without a bucket.
pub(super) fn with_other_names<V: Translator>(group: &V, suspects: &[Gfid], known: impl Fn(Gfid) -> u32) -> Result<Vec<Gfid>, Errno> {
    let questions: Vec<Fop> = suspects.iter().map(|gfid| Fop::GetAttr { gfid: *gfid }).collect();
    let has_more = |attr: &Attr| {
        let may_be_gate = attr.kind == FileKind::Symlink && attr.uid == POINTER_ID && attr.gfid.bucket() == Gfid::FAR.bucket();
        known(attr.gfid) < if attr.kind == FileKind::Dir { 1 } else { attr.nlink } && !may_be_gate
    };
    Ok(attributes(group, &questions)?.into_iter().flatten().filter(has_more).map(|attr| attr.gfid).collect())
}
