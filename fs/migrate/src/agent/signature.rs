//! Reads the marks of scrubbers, and verifies a file against GlusterFS's signature or our own checksums.

use super::tree::{Step, Tree};
use crate::format::{Format, show};
use crate::protocol::Verdict;
use anyhow::{Context, Result};
use brickraft_brick::store::{PlainBrick, XATTR_CHECKSUMS, XATTR_SUM};
use bytes::Bytes;
use rustix::fs::{FileType, OFlags};
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The type of hash in one byte, the version that was signed in eight, and the hash.
const SIGNATURE: &[u8] = b"trusted.bit-rot.signature";
/// Begins with the current version of the data.
const VERSION: &[u8] = b"trusted.bit-rot.version";
const TYPE_SHA256: u8 = 1;
const BAD_FILE: &[u8] = b"trusted.bit-rot.bad-file";

/// Whether this attribute says that GlusterFS's scrubber has found the copy damaged. A plain tree may be a former brick.
pub(super) fn marks_damage(format: Format, name: &[u8]) -> bool {
    format != Format::Brickraft && name == BAD_FILE
}

/// Whether this attribute holds our checksums or our signature.
pub(super) fn holds_checksums(format: Format, name: &[u8]) -> bool {
    format != Format::Gluster && [XATTR_CHECKSUMS, XATTR_SUM].map(str::as_bytes).contains(&name)
}

/// `root` is the path of `tree`.
pub(super) fn verify(tree: &Tree<'_>, root: &Path, format: Format, paths: &[Bytes], progress: Step<'_>) -> Result<Vec<Verdict>> {
    let verify_ours = |verify: &(dyn Fn(&File) -> io::Result<Verdict> + Sync)| {
        tree.map(paths, |tree, path| {
            progress()?;
            match verify(&tree.file(path, OFlags::RDONLY)?) {
                Err(e) if rustix::io::Errno::from_io_error(&e) == Some(rustix::io::Errno::IO) => Ok(Some(false)),
                verdict => verdict.with_context(|| format!("read {}", show(path))),
            }
        })
    };
    match format {
        Format::Gluster => tree.map(paths, |tree, path| verify_gluster(tree, path, progress).map(Some)),
        Format::Plain => verify_ours(&|file| Ok(Some(!PlainBrick::contradicts_attributes(file)?))),
        Format::Brickraft => {
            let brick = PlainBrick::look(root)?;
            verify_ours(&|file| brick.verify(file))
        }
    }
}

/// False only if the file has a signature of its current version, and other data. `progress` is called for each block.
fn verify_gluster(tree: &Tree<'_>, path: &[u8], progress: Step<'_>) -> Result<bool> {
    let object = tree.object(path, FileType::Unknown)?;
    let (signature, version) = (object.get(SIGNATURE)?, object.get(VERSION)?);
    let current = || signature.strip_prefix(&[TYPE_SHA256])?.strip_prefix(version.get(..8)?)?.get(..32);
    let Some(expected) = current() else { return Ok(true) };
    let (mut file, mut hash, mut block) = (tree.file(path, OFlags::RDONLY)?, Sha256::new(), vec![0; 1 << 20]);
    loop {
        match file.read(&mut block).with_context(|| format!("read {}", show(path)))? {
            0 => return Ok(hash.finalize()[..] == *expected),
            length => hash.update(&block[..length]),
        }
        progress()?;
    }
}
