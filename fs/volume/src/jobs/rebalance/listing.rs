//! The objects and top-level names that a group has in some neighbouring buckets.

use super::each::each;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::changes::Entry;
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::pointer::{bucket_of_name, far_name};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// A name in a directory.
pub(super) type Key = (Gfid, Bytes);

/// The names in a group's `FAR`, by bucket. Reading them takes long, so the mover keeps those of the next pieces.
pub(super) type FarNames = BTreeMap<Bucket, Vec<Bytes>>;
/// How many it keeps for one group.
pub(super) const FAR_NAMES_MAX: usize = if cfg!(test) { 16 } else { 1 << 18 };

/// Whether a name is no pointer although its object is in another bucket, as in a volume that began with one group.
pub(super) fn is_stray((parent, _): &Key, entry: Entry) -> bool {
    !parent.is_per_group() && entry.gfid.bucket() != parent.bucket()
}

/// The names in `FAR` or `INTENTS` that belong to `span`, and those of the following buckets while there are at most `max` in all.
pub(super) fn names_in<V: Translator>(group: &V, dir: Gfid, span: Span, max: usize) -> Result<FarNames, Errno> {
    let (mut names, mut count, mut window) = (FarNames::new(), 0, Span { last: u16::MAX, ..span });
    for page in pages_as(group, &Caller::process(), dir, false) {
        for entry in if_any(page)?.unwrap_or_default() {
            if let Some(bucket) = bucket_of_name(dir, &entry.name).filter(|bucket| window.has(*bucket)) {
                names.entry(bucket).or_default().push(entry.name);
                count += 1;
            }
        }
        while let Some(last) = names.last_entry().filter(|last| count > max && !span.has(*last.key())) {
            window.last = last.key().0 - 1;
            count -= last.remove().len();
        }
    }
    Ok(names)
}

/// Whether an operation on several groups is under way in these buckets.
pub(super) fn has_intents<V: Translator>(group: &V, span: Span) -> Result<bool, Errno> {
    Ok(!names_in(group, Gfid::INTENTS, span, 0)?.is_empty())
}

/// An object, its kind, and whether it is open.
pub(super) type Object = (Gfid, FileKind, bool);

/// A page of the objects of `span`, without the root directory. It is empty at the end.
pub(super) fn objects_after<V: Translator>(group: &V, span: Span, after: Option<Gfid>) -> Result<Vec<Object>, Errno> {
    let (reply, _) = group.call_as(&Caller::process(), &Fop::Objects { first: span.first, last: span.last, after }, &[])?;
    if let Reply::Objects(page) = reply { Ok(page) } else { Err(Errno::EIO) }
}

/// All those pages.
pub(super) fn object_pages<V: Translator>(group: &V, span: Span) -> impl Iterator<Item = Result<Vec<Object>, Errno>> {
    let mut after = None;
    std::iter::from_fn(move || {
        let page = objects_after(group, span, after);
        if let Ok(page) = &page {
            after = Some(page.last()?.0);
        }
        Some(page)
    })
}

/// The first objects of `span`: at least `least`, if it has that many.
pub(super) fn objects<V: Translator>(group: &V, span: Span, least: usize) -> Result<Vec<Object>, Errno> {
    let (mut all, mut pages) = (Vec::new(), object_pages(group, span));
    while all.len() < least
        && let Some(page) = pages.next()
    {
        all.extend(page?);
    }
    Ok(all)
}

pub(super) fn root_of(span: Span) -> Option<Gfid> {
    span.has(Gfid::ROOT.bucket()).then_some(Gfid::ROOT)
}

/// The directories of `span`, with the root, in pages.
pub(super) fn dir_pages<V: Translator>(group: &V, span: Span) -> impl Iterator<Item = Result<Vec<Gfid>, Errno>> {
    let dirs = |page: Vec<Object>| page.into_iter().filter(|(_, kind, _)| *kind == FileKind::Dir).map(|(gfid, ..)| gfid).collect();
    root_of(span).map(|root| Ok(vec![root])).into_iter().chain(object_pages(group, span).map(move |page| page.map(dirs)))
}

/// The names of `span` in `far` and in `INTENTS`. All its other names are below them or the root directory.
pub(super) fn tops<V: Translator>(group: &V, span: Span, far: &FarNames) -> Result<BTreeSet<Key>, Errno> {
    let mut all = BTreeSet::new();
    for (dir, names) in [(Gfid::FAR, far), (Gfid::INTENTS, &names_in(group, Gfid::INTENTS, span, 0)?)] {
        all.extend(names.range(Bucket(span.first)..=Bucket(span.last)).flat_map(|(_, names)| names).map(|name| (dir, name.clone())));
    }
    Ok(all)
}

/// The names in `FAR` of the directories of `span`, found without listing `FAR`.
pub(super) fn top_dirs<V: Translator>(group: &V, span: Span) -> Result<BTreeSet<Key>, Errno> {
    let mut all = BTreeSet::new();
    for dirs in dir_pages(group, span) {
        let dirs = dirs?;
        let above: Vec<Fop> = dirs.iter().map(|dir| Fop::Lookup { parent: *dir, name: Bytes::from_static(b"..") }).collect();
        for (dir, outcome) in dirs.into_iter().zip(each(group, &above)) {
            if let Some((Reply::Pointer { pointer: Gfid::FAR, to, .. }, _)) = if_any(outcome)? {
                all.insert((Gfid::FAR, far_name(dir, to)));
            }
        }
    }
    Ok(all)
}
