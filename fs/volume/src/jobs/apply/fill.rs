//! Gives objects their chunks, content, reserved space and attributes, in that order.

use super::attach::attach;
use super::cursor::{Base, Fill, Gap};
use super::detach::remove_chunks;
use super::source::unreadable;
use super::target::Target;
use super::walk::{Names, Run};
use super::{Res, content, space};
use brickraft_vocabulary::acl::is_local_xattr;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, SetAttr};
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::project::{ProjectId, XATTR_LABEL};
use brickraft_vocabulary::snapshot::{Label, Object};
use brickraft_vocabulary::stripe::{Extent, Layout, XATTR_LAYOUT, is_chunk};
use bytes::Bytes;
use std::collections::BTreeSet;

/// It describes space that was reserved beyond the end of a file, which is not copied.
const XATTR_RESERVED: &[u8] = b"trusted.brickraft-reserved";

/// An object to fill, and what it has to become.
pub(super) type Item = (Fill, Object);

/// Works on `batch` until the next checkpoint is due, and returns the rest to the cursor.
///
/// A restore or an undo keeps users out, so it must get past a file that has lost its end. A comparing round repairs such a file instead.
pub(super) fn fill(run: &mut Run<'_>, batch: Vec<Fill>) -> Res {
    run.target.unwritable = (run.plan.is_in_place && !run.plan.compares).then(BTreeSet::new);
    let result = fill_batch(run, batch);
    run.target.unwritable.take().into_iter().flatten().for_each(|gfid| run.cursor.add_gap(Gap { gfid, bytes: 0..u64::MAX }));
    result
}

fn fill_batch(run: &mut Run<'_>, batch: Vec<Fill>) -> Res {
    let objects = run.source.describe(run.plan.to, &Vec::from_iter(batch.iter().map(|fill| fill.gfid)))?;
    let item = |(fill, object): (Fill, Option<Object>)| Ok((fill, object.ok_or_else(|| unreadable(fill.gfid, Errno::ENOENT))?));
    let mut items = batch.into_iter().zip(objects).map(item).collect::<Res<Vec<Item>>>()?;
    let may_have_chunks = |(fill, new): &&Item| fill.base != Base::Empty && new.attr.kind == FileKind::File && !is_chunk(fill.gfid);
    remove_unused_chunks(run.target, &Vec::from_iter(items.iter().filter(may_have_chunks)))?;
    // A chunk can outlast its extent at the source.
    let mut present = run.target.has(items.iter().map(|(fill, _)| fill.gfid).filter(|gfid| is_chunk(*gfid)))?.into_iter();
    items.retain(|(fill, _)| !is_chunk(fill.gfid) || present.next() == Some(true));
    begin(run, &Vec::from_iter(items.iter().filter(|(fill, _)| fill.offset.is_none())))?;
    let mut complete = Vec::new();
    for (item, offset) in items.iter().zip(content::copy(run, &items)?) {
        if offset.is_some() { run.cursor.fills.push(Fill { offset, ..item.0 }) } else { complete.push(item) }
    }
    run.cursor.progress.objects += complete.len() as u64;
    space::reserve(run.target, &complete)?;
    set_attributes(run.target, &complete)
}

/// The chunks that a file needs.
pub(super) fn chunks(object: &Object) -> Res<BTreeSet<Gfid>> {
    let Some(value) = object.xattr(XATTR_LAYOUT) else { return Ok(BTreeSet::new()) };
    Ok(Layout::decode(value, object.attr.size).map_err(|e| unreadable(object.attr.gfid, e))?.0.chunks().collect())
}

fn begin(run: &mut Run<'_>, items: &[&Item]) -> Res {
    let compares = |(fill, new): &Item| fill.base == Base::Known && (new.attr.kind == FileKind::Dir || new.xattr(XATTR_LAYOUT).is_some());
    let compared: Vec<Gfid> = items.iter().filter(|item| compares(item)).map(|(fill, _)| fill.gfid).collect();
    let (mut before, mut added) = (run.source.describe(run.plan.from, &compared)?.into_iter(), Names::new());
    for item @ (fill, new) in items {
        let old = compares(item).then(|| before.next()?).flatten();
        run.cursor.relabelled.extend(old.as_ref().map(|old| old.label.project).filter(|old| *old != new.label.project));
        // The layouts of a half-applied target do not tell which chunks it has.
        let present = old.filter(|_| !run.plan.is_from_live()).and_then(|old| chunks(&old).ok()).unwrap_or_default();
        for &chunk in chunks(new)?.difference(&present) {
            added.insert((Gfid::FAR, far_name(chunk, fill.gfid)), (chunk, FileKind::File));
            if run.source.copies.contains(&fill.gfid) {
                run.source.add_copy(chunk);
            }
        }
    }
    if run.plan.is_in_place {
        // A directory can come back with the label of a project that has dissolved since.
        let tops = items.iter().filter(|(fill, new)| fill.base != Base::Known && ProjectId::of(fill.gfid) == new.label.project);
        let above = run.source.describe(run.plan.to, &Vec::from_iter(tops.filter_map(|(_, new)| new.parent)))?;
        run.cursor.relabelled.extend(above.into_iter().flatten().map(|dir| dir.label.project));
    }
    // XFS would fill holes with the space that it preallocates for a growing file.
    let large = items.iter().filter(|(_, new)| new.attr.kind == FileKind::File && new.attr.size > PAYLOAD_BYTES_MAX as u64);
    run.target
        .run(large.map(|(fill, new)| Fop::SetAttr { gfid: fill.gfid, set: SetAttr { size: Some(new.attr.size), ..SetAttr::default() } }))?;
    attach(run, added, &BTreeSet::new())
}

/// Removes the chunks that only the target's layouts have. The layouts stay, so that a repetition finds the same chunks.
fn remove_unused_chunks(target: &mut Target, files: &[&Item]) -> Res {
    let layouts = files.iter().map(|(fill, _)| Fop::GetXattr { gfid: fill.gfid, name: XATTR_LAYOUT.into() });
    let mut unused = Vec::new();
    for ((fill, new), value) in files.iter().zip(target.run_except(&[Errno::ENODATA], layouts)?) {
        let Some(Reply::Data(value)) = value else { continue };
        let (needed, (old, _)) = (chunks(new)?, Layout::decode(&value, u64::MAX).unwrap_or_default());
        unused.extend(old.extents.iter().flat_map(Extent::chunks).filter(|chunk| !needed.contains(chunk)).map(|chunk| (chunk, fill.gfid)));
    }
    remove_chunks(target, &unused)
}

/// A change of the owner removes capabilities, so the extended attributes come last. Even a new object may have inherited some.
fn set_attributes(target: &mut Target, items: &[&Item]) -> Res {
    let set = |(fill, new): &Item, with_size: bool| {
        let Attr { kind, mode, uid, gid, size, atime, mtime, .. } = new.attr;
        let (mode, size) = ((kind != FileKind::Symlink).then_some(mode), (with_size && kind == FileKind::File).then_some(size));
        Fop::SetAttr {
            gfid: fill.gfid,
            set: SetAttr { mode, uid: Some(uid), gid: Some(gid), size, atime: Some(atime), mtime: Some(mtime) },
        }
    };
    let replies = target.run_except(&[], items.iter().map(|item| set(item, true)))?;
    target.run(items.iter().zip(replies).filter(|(_, reply)| reply.is_none()).map(|(item, _)| set(item, false)))?;
    let queries = |gfid| [Fop::ListXattr { gfid }, Fop::GetXattr { gfid, name: XATTR_LABEL.into() }];
    let replies = target.run_except(&[Errno::ENODATA], items.iter().flat_map(|(fill, _)| queries(fill.gfid)))?;
    let (data, mut changes) =
        (|reply: &Option<Reply>| if let Some(Reply::Data(data)) = reply { data.clone() } else { Bytes::new() }, Vec::new());
    for (&&(Fill { gfid, .. }, ref new), replies) in items.iter().zip(replies.chunks(2)) {
        let (names, project) = (data(&replies[0]), new.label.project);
        let is_stale = |name: &&[u8]| !name.is_empty() && *name != XATTR_LABEL && (*name == XATTR_RESERVED || new.xattr(name).is_none());
        changes.extend(names.split(|byte| *byte == 0).filter(is_stale).map(|name| Fop::RemoveXattr { gfid, name: names.slice_ref(name) }));
        changes.extend((Label::decode(&data(&replies[1])).project != project).then(|| match project {
            ProjectId::ROOT => Fop::RemoveXattr { gfid, name: XATTR_LABEL.into() },
            _ => Fop::SetXattr { gfid, name: XATTR_LABEL.into(), value: project.label(), flags: 0 },
        }));
        let copied = new.xattrs.iter().filter(|(name, _)| name != XATTR_RESERVED && !is_local_xattr(name)).cloned();
        changes.extend(copied.map(|(name, value)| Fop::SetXattr { gfid, name, value, flags: 0 }));
    }
    target.run_except(&[Errno::ENODATA], changes).map(drop)
}
