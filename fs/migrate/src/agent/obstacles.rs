//! Predicts which objects the kernel will refuse to link, tag or move, so that the dry run can name them.

use super::tree::Tree;
use crate::format::Format;
use crate::protocol::{Node, OBSTACLE, WARNING};
use anyhow::Result;
use brickraft_brick::store::xattr_cost;
use rustix::fs::{FsWord, StatxAttributes};

const EXT4_MAGIC: FsWord = 0xef53;
const EXT4_LINKS_MAX: u64 = 65_000;
/// Room for the attributes of both formats.
const TAGS_BYTES: u64 = 512;

const FLAGS: [(StatxAttributes, &str); 3] = [
    (StatxAttributes::IMMUTABLE, "is immutable; run chattr -i"),
    (StatxAttributes::APPEND, "is append-only; run chattr -a"),
    (StatxAttributes::MOUNT_ROOT, "is a mount point; unmount it"),
];

/// `links` is the object's link count on the disk.
pub(super) fn mark(tree: &Tree<'_>, format: Format, links: u64, node: &mut Node) -> Result<()> {
    let allowed = if node.path.is_empty() { StatxAttributes::MOUNT_ROOT } else { StatxAttributes::empty() };
    let flags = tree.flags(&node.path)? - allowed;
    FLAGS.iter().filter(|(flag, _)| flags.contains(*flag)).for_each(|(_, text)| node.remark(OBSTACLE, text));
    if tree.file_system.f_type != EXT4_MAGIC {
        return Ok(());
    }
    // Until the switch, a file has its names in both bricks. A plain tree keeps its names, and gets a handle.
    let staged_links = if format == Format::Plain { links + 1 } else { 2 * links };
    if !node.is_dir() && staged_links > EXT4_LINKS_MAX {
        node.remark(OBSTACLE, "has too many hard links for ext4 to add ours; replace some by copies");
    }
    // They share one block, and the spare space of the inode, whose size no system call tells.
    let xattrs_bytes: u64 = node.attributes.xattrs.iter().map(|(name, value)| xattr_cost(name, value.len())).sum();
    if xattrs_bytes + TAGS_BYTES > tree.file_system.f_bsize as u64 {
        node.remark(WARNING, "has so many extended attributes that ours may not fit; then the conversion fails until you remove some");
    }
    Ok(())
}
