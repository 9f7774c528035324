//! Reads the objects of a brick in its old format.

use super::obstacles;
use super::signature::{holds_checksums, marks_damage};
use super::tree::{Object, Tree};
use crate::format::{DHT_LAYOUT, FAR, Format, GlusterOptions, TIMES, join, parse_place, show};
use crate::protocol::{Attributes, DAMAGED, DEPTH_MAX, HAS_CHECKSUMS, IN_LAYOUT, MESSAGE_BYTES, Node, Page, Query};
use anyhow::{Context, Result, ensure};
use brickraft_brick::heal::XATTRS_BYTES_MAX;
use brickraft_brick::store::far_overflow_path;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::stripe::XATTR_LAYOUT;
use bytes::{Buf, Bytes};
use rustix::fs::FileType;

/// Objects that are read in parallel.
const BATCH: usize = if cfg!(test) { 7 } else { 1024 };

/// The directory in which the last page ended, with its names.
pub(super) type Listing = (Bytes, Vec<Box<[u8]>>);

/// How to read a brick.
pub(super) struct Source {
    format: Format,
    shows_disk_times: bool,
    /// The current quota limits. They count as a directory's own attributes, so that the same rules decide between its copies.
    limit_xattrs: Vec<Bytes>,
}

impl Source {
    pub(super) fn new(format: Format, options: GlusterOptions) -> Self {
        Self { format, shows_disk_times: options.shows_disk_times, limit_xattrs: options.limit_xattrs().map(Vec::from).unwrap_or_default() }
    }
}

pub(super) fn list(
    tree: &Tree<'_>,
    source: &Source,
    dirs: &[(usize, Bytes)],
    mut after: Bytes,
    cache: &mut Option<Listing>,
) -> Result<Page> {
    let (mut page, mut bytes, mut paths) = (Page::default(), 0, Vec::new());
    // Reads the objects at `paths` into the page; true if that is full.
    let mut read = |paths: &mut Vec<(usize, Bytes)>| {
        let vanished = |path: &[u8]| format!("{} has vanished; stop all programs that write there", show(path));
        let nodes = tree.map(&std::mem::take(paths), |tree, (number, path)| {
            Ok((*number, node(tree, source, path)?.with_context(|| vanished(path))?))
        })?;
        for (number, node) in nodes {
            if bytes >= 2 * MESSAGE_BYTES {
                break;
            }
            bytes += node.path.len() + node.attributes.weight();
            page.entries.push((number, node));
        }
        anyhow::Ok(bytes >= MESSAGE_BYTES)
    };
    for (number, dir) in dirs {
        let cached = cache.take().filter(|(path, _)| path == dir && !after.is_empty());
        let names = cached.map_or_else(|| tree.names(dir), |(_, names)| Ok(names))?;
        for name in &names[names.partition_point(|name| name[..] <= after[..])..] {
            paths.push((*number, join(dir, name)));
            if paths.len() == BATCH && read(&mut paths)? {
                *cache = Some((dir.clone(), names));
                return Ok(page);
            }
        }
        after.clear();
    }
    let is_last = !read(&mut paths)?;
    Ok(Page { is_last, ..page })
}

pub(super) fn find(tree: &Tree<'_>, source: &Source, queries: &[Query]) -> Result<Vec<Option<Node>>> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    for query in queries {
        let (path, expected) = match query {
            Query::Path(path) => (Some(path.clone()), None),
            Query::File(id) => (Some(source.format.handle(*id, false)), Some((Some(*id), false))),
            Query::Dir(id) => (path_of_dir(tree, source.format, *id)?, Some((Some(*id), true))),
        };
        let node = path.map_or(Ok(None), |path| node(tree, source, &path))?;
        bytes += node.as_ref().map_or(0, |node| node.path.len() + node.attributes.weight());
        found.push(node.filter(|node| expected.is_none_or(|expected| expected == (node.id, node.is_dir()))));
        if bytes >= MESSAGE_BYTES {
            break;
        }
    }
    Ok(found)
}

/// Follows the handles up to the root.
fn path_of_dir(tree: &Tree<'_>, format: Format, mut id: Gfid) -> Result<Option<Bytes>> {
    let mut names = Vec::new();
    while !id.is_top() {
        let handle = format.handle(id, true);
        if names.len() == DEPTH_MAX || tree.stat(&handle)?.is_none_or(|stat| FileType::from_raw_mode(stat.st_mode) != FileType::Symlink) {
            return Ok(None);
        }
        let place = tree.read_link(&handle)?;
        let Some((parent, name)) = parse_place(&place) else { return Ok(None) };
        names.push(if parent == Gfid::FAR { path_in_far(tree, name)? } else { name.to_vec() });
        id = parent;
    }
    names.reverse();
    Ok(Some(names.join(&b'/').into()))
}

/// The path of a name of [`Gfid::FAR`].
fn path_in_far(tree: &Tree<'_>, name: &[u8]) -> Result<Vec<u8>> {
    let path = join(FAR, name).to_vec();
    Ok(if tree.exists(&path)? { path } else { far_overflow_path(name).unwrap_or(path) })
}

fn node(tree: &Tree<'_>, source: &Source, path: &Bytes) -> Result<Option<Node>> {
    let Some(stat) = tree.stat(path)? else { return Ok(None) };
    ensure!(stat.st_dev == tree.device, "{} is another file system or subvolume; unmount it, or move it away", show(path));
    let kind = FileType::from_raw_mode(stat.st_mode);
    let attributes = Attributes {
        mode: stat.st_mode,
        owner: (stat.st_uid, stat.st_gid),
        device: stat.st_rdev,
        link_target: if kind == FileType::Symlink { tree.read_link(path)? } else { Bytes::new() },
        xattrs: Vec::new(),
        atime: (stat.st_atime, stat.st_atime_nsec as u32),
        mtime: (stat.st_mtime, stat.st_mtime_nsec as u32),
    };
    let (size, disk_bytes) = if kind == FileType::RegularFile { (stat.st_size as u64, stat.st_blocks as u64 * 512) } else { (0, 0) };
    let (inode, names, ctime) = (stat.st_ino, stat.st_nlink as _, (stat.st_ctime, stat.st_ctime_nsec as u32));
    let mut node = Node { path: path.clone(), attributes, inode, size, disk_bytes: disk_bytes.min(size), names, ctime, ..Node::default() };
    read_xattrs(&tree.object(path, kind)?, source, &mut node).with_context(|| show(path))?;
    obstacles::mark(tree, source.format, names, &mut node)?;
    if let Some(id) = node.id.filter(|_| !node.is_dir()) {
        match tree.stat(&source.format.handle(id, false))? {
            Some(handle) if handle.st_ino == inode => node.names = node.names.saturating_sub(1),
            // Somebody copied another file on the brick, with its attributes.
            Some(_) => node.id = None,
            None => {}
        }
    }
    Ok(Some(node))
}

fn read_xattrs(object: &Object, source: &Source, node: &mut Node) -> Result<()> {
    let (format, mut bytes) = (source.format, 0);
    for name in object.names()? {
        ensure!(
            name != XATTR_LAYOUT,
            "it is a striped file of a brickraft volume; converting those is not supported yet, so copy it through a mount"
        );
        ensure!(name != b"trusted.glusterfs.cs.remote"[..], "cloudsync has moved its data off the brick; read it in GlusterFS first");
        // A seal follows the gfid, and may hold the checksums.
        if name == Format::Brickraft.id_xattr()
            && format != Format::Gluster
            && node.attributes.kind() == FileType::RegularFile
            && object.get(&name)?.len() > size_of::<Gfid>()
        {
            node.mark(HAS_CHECKSUMS);
        }
        if marks_damage(format, &name) {
            node.mark(DAMAGED);
        } else if holds_checksums(format, &name) && node.attributes.kind() == FileType::RegularFile {
            node.mark(HAS_CHECKSUMS);
        } else if name == format.id_xattr() && format != Format::Plain {
            let value = object.get(&name)?;
            node.id = value.first_chunk().filter(|id| format == Format::Brickraft || id.len() == value.len()).copied().map(Gfid);
        } else if format == Format::Gluster && format.owns_xattr(&name) {
            read_gluster_xattr(object, source, &name, node).with_context(|| format!("invalid attribute {}", name.escape_ascii()))?;
        } else if !format.owns_xattr(&name) && !format.target().owns_xattr(&name) {
            let value = object.get(&name)?;
            bytes += (name.len() + value.len()) as u64;
            ensure!(bytes <= XATTRS_BYTES_MAX, "it has more than {XATTRS_BYTES_MAX} bytes of extended attributes; remove some");
            node.attributes.xattrs.push((name, value));
        }
    }
    node.attributes.xattrs.sort();
    Ok(())
}

fn read_gluster_xattr(object: &Object, source: &Source, name: &Bytes, node: &mut Node) -> Result<()> {
    if let Some(brick) = name.strip_prefix(b"trusted.afr.") {
        let mut counters = object.get(name)?;
        let pending = [counters.try_get_u32()?, counters.try_get_u32()?, counters.try_get_u32()?].map(|counter| counter != 0);
        node.pending.extend(pending.contains(&true).then(|| (Bytes::copy_from_slice(brick), pending)));
    }
    match &name[..] {
        TIMES if !source.shows_disk_times => {
            let mut value = object.get(name)?;
            let _version_and_flags = (value.try_get_u8()?, value.try_get_u64()?);
            for time in [&mut node.ctime, &mut node.attributes.mtime, &mut node.attributes.atime] {
                *time = (value.try_get_i64()?, value.try_get_u64()?.min(999_999_999) as u32);
            }
        }
        DHT_LAYOUT if object.get(name)?.iter().skip(8).any(|byte| *byte != 0) => node.mark(IN_LAYOUT),
        b"trusted.glusterfs.dht.linkto" => node.links_to_group = true,
        b"trusted.glusterfs.dht.mds" => node.is_metadata_home = true,
        b"trusted.glusterfs.shard.file-size" if node.attributes.kind() == FileType::RegularFile => {
            let shard_bytes = object.get(b"trusted.glusterfs.shard.block-size")?.try_get_u64().unwrap_or(0);
            node.sharding = (shard_bytes > 0).then_some((shard_bytes, object.get(name)?.try_get_u64()?));
        }
        _ if node.is_dir() && source.limit_xattrs.contains(name) => node.attributes.xattrs.push((name.clone(), object.get(name)?)),
        _ => {}
    }
    Ok(())
}
