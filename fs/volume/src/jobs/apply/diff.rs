//! The difference between two snapshots as paths.
//!
//! A directory knows its parent but not its name, and a file knows neither. So the cost is what has changed, plus listings of the
//! directories around it. Memory grows with the number of changed objects that both snapshots have.

use super::cursor::Listing;
use super::fill::chunks;
use super::source::Reader;
use super::{ApplyError, Res};
use crate::jobs::maintenance::Maintenance;
use brickraft_driver::{now, since};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, FileKind, Gfid};
use brickraft_vocabulary::snapshot::query::Target;
use brickraft_vocabulary::snapshot::{Cut, Object};
use brickraft_vocabulary::stripe::{XATTR_LAYOUT, is_chunk};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The cache of directories' names is emptied when it has more.
const CACHED_MAX: usize = 1 << 20;
/// Users may be waiting for the end of the job meanwhile.
const SEARCH_MAX: Duration = Duration::from_secs(20);
/// Such paths are stored in records.
const PATH_CHARS_MAX: usize = 1024;

/// One line of a diff. Paths are printable, and those of directories end with a slash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Difference {
    /// `+` created, `-` removed, `M` modified, or `R` renamed.
    pub change: char,
    /// In the earlier snapshot for `-` and `R`, otherwise in the later one.
    pub path: String,
    /// The path after a rename.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_path: Option<String>,
}

/// Appends a name to the path of its directory. Backslashes, control characters and bytes that are not UTF-8 become `\xNN`.
fn join(dir: &str, name: &[u8], kind: FileKind) -> String {
    let (mut path, escape) =
        (dir.to_owned(), |path: &mut String, bytes: &[u8]| bytes.iter().for_each(|byte| _ = write!(path, "\\x{byte:02x}")));
    for chunk in name.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_control() || c == '\\' { escape(&mut path, c.encode_utf8(&mut [0; 4]).as_bytes()) } else { path.push(c) }
        }
        escape(&mut path, chunk.invalid());
    }
    path + if kind == FileKind::Dir { "/" } else { "" }
}

/// The tree below one directory at one cut.
struct Tree<'a> {
    source: &'a Reader,
    cut: Cut,
    top: (Gfid, &'a str),
    /// The parent and name of directories.
    places: BTreeMap<Gfid, (Gfid, Bytes)>,
}

impl Tree<'_> {
    /// Calls `visit` with the names of `dir`, or with those that differ from the `other` cut. A page may repeat earlier names.
    fn list(&self, dir: Gfid, other: Option<Cut>, mut visit: impl FnMut(Vec<(Bytes, Target)>) -> Res) -> Res {
        let mut listing = Some(Listing::new(dir, false));
        while let Some(next) = listing {
            let (page, at) = self.source.names(self.cut, other, &[next])?.pop().flatten().unwrap_or_default();
            visit(page)?;
            listing = at.map(|_| Listing { at, ..next });
        }
        Ok(())
    }

    /// `None` if no path leads to the directory.
    fn path(&mut self, mut dir: Gfid) -> Res<Option<String>> {
        if self.places.len() > CACHED_MAX {
            self.places.clear();
        }
        let (mut names, mut seen) = (Vec::new(), BTreeSet::new());
        while dir != self.top.0 {
            if !self.places.contains_key(&dir)
                && let Some(parent) = self.source.describe(Some(self.cut), &[dir])?.pop().flatten().and_then(|dir| dir.parent)
            {
                let mut found = Vec::new();
                self.list(parent, None, |page| {
                    found.extend(page.into_iter().filter(|(_, (_, kind))| *kind == FileKind::Dir));
                    Ok(())
                })?;
                self.places.extend(found.into_iter().map(|(name, (gfid, _))| (gfid, (parent, name))));
            }
            // Renames in the live tree can make it look like a cycle.
            let Some((parent, name)) = self.places.get(&dir).filter(|_| seen.insert(dir)) else { return Ok(None) };
            names.push(name.clone());
            dir = *parent;
        }
        Ok(Some(names.iter().rev().fold(self.top.1.to_owned(), |path, name| join(&path, name, FileKind::Dir))))
    }

    /// Calls `visit` with each path below the changed `dirs` that the `other` cut lacks, and with its object if both cuts have that.
    fn exclusive_paths(&mut self, dirs: &BTreeSet<Gfid>, other: Cut, mut visit: impl FnMut(String, Option<Gfid>) -> Res) -> Res {
        for &dir in dirs {
            let mut stack = Vec::from_iter(self.path(dir)?.map(|path| (dir, path, Some(other))));
            while let Some((dir, path, against)) = stack.pop() {
                let mut seen = BTreeSet::new();
                self.list(dir, against, |mut page| {
                    page.retain(|(name, _)| seen.insert(xxhash_rust::xxh3::xxh3_128(name)));
                    let in_both = self.source.exist(Some(other), &Vec::from_iter(page.iter().map(|(_, (gfid, _))| *gfid)))?;
                    page.into_iter().zip(in_both).try_for_each(|((name, (gfid, kind)), is_in_both)| {
                        let path = join(&path, &name, kind);
                        stack.extend((kind == FileKind::Dir && !is_in_both).then(|| (gfid, path.clone(), None)));
                        visit(path, is_in_both.then_some(gfid))
                    })
                })?;
            }
        }
        Ok(())
    }

    /// Removes those of `files` that have a name in `dir`. Returns their paths, and the subdirectories.
    fn search(&mut self, dir: Gfid, files: &mut BTreeSet<Gfid>) -> Res<(BTreeMap<Gfid, String>, Vec<Gfid>)> {
        let (mut names, mut dirs) = (Vec::new(), Vec::new());
        self.list(dir, None, |page| {
            for (name, (gfid, kind)) in page {
                dirs.extend((kind == FileKind::Dir).then_some(gfid));
                names.extend(files.remove(&gfid).then_some((gfid, name)));
            }
            Ok(())
        })?;
        let path = if names.is_empty() { None } else { self.path(dir)? };
        Ok((path.iter().flat_map(|path| names.iter().map(|(gfid, name)| (*gfid, join(path, name, FileKind::File)))).collect(), dirs))
    }
}

/// The changed objects that both cuts have.
#[derive(Default)]
struct Changed {
    dirs: BTreeSet<Gfid>,
    /// Those whose content or attributes differ, except for the link count, the atime and the ctime.
    modified: BTreeSet<Gfid>,
}

impl Changed {
    fn find(source: &Reader, cuts: &Range<Cut>, go_on: &dyn Fn() -> Res) -> Res<Self> {
        let (mut changed, mut next) = (Self::default(), Some(Bucket(0)));
        while let Some(first) = next {
            let buckets;
            (buckets, next) = source.changed_buckets(cuts.clone(), first)?;
            let mut pending = Vec::from_iter(buckets.into_iter().map(|bucket| (bucket, None)));
            while let Some((bucket, at)) = pending.pop() {
                go_on()?;
                let (mut page, at) = source.changed_objects(cuts.clone(), &[(bucket, at)])?.remove(0);
                pending.extend(at.map(|_| (bucket, at)));
                // A write to a chunk also sets the mtime of its head.
                page.retain(|gfid| !is_chunk(*gfid));
                changed.add(source, cuts, &page)?;
            }
        }
        Ok(changed)
    }

    fn add(&mut self, source: &Reader, cuts: &Range<Cut>, objects: &[Gfid]) -> Res {
        let state = |Object { attr, xattrs, .. }: Object| {
            let visible = BTreeMap::from_iter(xattrs.into_iter().filter(|(name, _)| name != XATTR_LAYOUT));
            (attr.mode, attr.uid, attr.gid, attr.mtime, (attr.kind == FileKind::File).then_some(attr.size), visible)
        };
        let pairs = source.describe(Some(cuts.start), objects)?.into_iter().zip(source.describe(Some(cuts.end), objects)?);
        // Objects with data, each with the file that it belongs to.
        let (mut alike, mut columns) = (Vec::new(), Vec::new());
        for (old, new) in pairs.filter_map(|(old, new)| old.zip(new)) {
            let attr = new.attr.clone();
            self.dirs.extend((attr.kind == FileKind::Dir).then_some(attr.gfid));
            // A layout that cannot be read hides no change of the head itself.
            let striped = chunks(&new).unwrap_or_default();
            if state(old) != state(new) {
                self.modified.insert(attr.gfid);
            } else if attr.kind == FileKind::File {
                columns.extend(striped.into_iter().map(|chunk| (chunk, attr.gfid)));
                alike.push((attr.gfid, attr));
            }
        }
        let (gfids, size) = (Vec::from_iter(columns.iter().map(|(chunk, _)| *chunk)), |chunk: &Object| chunk.attr.size);
        let pairs = source.describe(Some(cuts.start), &gfids)?.into_iter().zip(source.describe(Some(cuts.end), &gfids)?);
        for ((old, new), (_, file)) in pairs.zip(columns) {
            if old.as_ref().map_or(0, size) != new.as_ref().map_or(0, size) {
                self.modified.insert(file);
            } else {
                alike.extend(old.and(new).map(|chunk| (file, chunk.attr)));
            }
        }
        // A writer can set the mtime back.
        let ranges = source.changed_ranges(cuts.clone(), alike.iter().map(|(_, part)| (part.gfid, 0)))?;
        let written =
            alike.iter().zip(ranges).filter(|((_, part), (ranges, _))| ranges.first().is_some_and(|first| first.start < part.size));
        self.modified.extend(written.map(|((file, _), _)| file));
        Ok(())
    }
}

/// A file is usually in the bucket of its directory.
fn likely_parents(client: &Maintenance, files: &BTreeSet<Gfid>) -> Res<Vec<Gfid>> {
    let mut dirs = Vec::new();
    for bucket in BTreeSet::from_iter(files.iter().map(|file| file.bucket())) {
        for page in client.groups.router.object_pages(&Caller::process(), bucket) {
            let page = page.map_err(|e| ApplyError::Failed(format!("list bucket {:04x}", bucket.0), e))?;
            dirs.extend(page.into_iter().filter(|(_, kind, _)| *kind == FileKind::Dir).map(|(dir, ..)| dir));
        }
    }
    Ok(dirs)
}

/// The live paths of files or of their chunks, sorted. Those that are not found within [`SEARCH_MAX`] are named by their gfids.
pub(super) fn paths(client: &Arc<Maintenance>, mut files: BTreeSet<Gfid>) -> Vec<String> {
    let (source, began, mut found) = (&Reader::new(client.clone(), None), now(), BTreeSet::new());
    let (mut tree, has_time) =
        (Tree { source, cut: Cut::LIVE, top: (Gfid::ROOT, "/"), places: BTreeMap::new() }, || since(began) < SEARCH_MAX);
    for dir in likely_parents(client, &files).unwrap_or_default().into_iter().take_while(|_| has_time()) {
        for (file, path) in tree.search(dir, &mut files.clone()).unwrap_or_default().0 {
            files.remove(&file);
            found.insert(path);
        }
    }
    let mut walked = client.locate(&Vec::from_iter(files.iter().copied()), &has_time).unwrap_or_default();
    found.extend(files.into_iter().map(|file| walked.remove(&file).unwrap_or_else(|| format!("<gfid:{file}>"))));
    found.into_iter().map(|path| path.chars().take(PATH_CHARS_MAX).collect()).collect()
}

/// Calls `emit` with each difference below the directory `top`, whose path is given, for as long as `go_on` says so.
///
/// # Errors
/// A group does not answer, or a snapshot was deleted.
pub fn diff(
    client: &Arc<Maintenance>,
    cuts: Range<Cut>,
    top: (Gfid, &str),
    go_on: &dyn Fn() -> bool,
    emit: &mut dyn FnMut(Difference),
) -> Res {
    let (source, path) = (&Reader::new(client.clone(), None), format!("{}/", top.1.trim_end_matches('/')));
    let [mut old, mut new] = [cuts.start, cuts.end].map(|cut| Tree { source, cut, top: (top.0, &path), places: BTreeMap::new() });
    let go_on = &|| go_on().then_some(()).ok_or(ApplyError::Cancelled);
    let mut emit = |change, path, new_path| go_on().map(|()| emit(Difference { change, path, new_path }));
    let (Changed { dirs, mut modified }, mut unlinked) = (Changed::find(source, &cuts, go_on)?, BTreeMap::<Gfid, Vec<String>>::new());
    old.exclusive_paths(&dirs, cuts.end, |path, kept| match kept {
        Some(gfid) => go_on().map(|()| unlinked.entry(gfid).or_default().push(path)),
        None => emit('-', path, None),
    })?;
    new.exclusive_paths(&dirs, cuts.start, |path, kept| {
        match kept.and_then(|gfid| unlinked.get_mut(&gfid)?.pop()) {
            Some(old_path) => emit('R', old_path, Some(path.clone())),
            None => emit('+', path.clone(), None),
        }?;
        if kept.is_some_and(|gfid| modified.remove(&gfid)) { emit('M', path, None) } else { Ok(()) }
    })?;
    unlinked.into_values().flatten().try_for_each(|path| emit('-', path, None))?;
    for dir in dirs.iter().filter(|dir| modified.remove(dir)) {
        new.path(*dir)?.map_or(Ok(()), |path| emit('M', path, None))?;
    }
    // The others are found by a walk.
    let mut stack = vec![(top.0, true)];
    stack.extend(likely_parents(client, &modified)?.into_iter().map(|dir| (dir, false)));
    while let Some((dir, descends)) = stack.pop().filter(|_| !modified.is_empty()) {
        let (paths, below) = go_on().and_then(|()| new.search(dir, &mut modified))?;
        paths.into_values().try_for_each(|path| emit('M', path, None))?;
        stack.extend(below.into_iter().filter(|_| descends).map(|dir| (dir, true)));
    }
    Ok(())
}
