//! A file's signature as a brick stores it.
//!
//! Releases before 0.3.0 leave a signature in place when they change a file. So it is void once size or mtime differ, and even a mismatch
//! of the content alone does not prove damage.

use super::content::ContentSum;
use super::signature::{self, SIGNATURE_BYTES};
use crate::heal::{CHUNK_BYTES, HealStore, Signature};
use crate::store::XATTR_SUM;
use brickraft_vocabulary::fop::{Errno, Gfid, TimeSpec};
use rustix::fs::{self, SeekFrom};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;

fn if_valid(value: &[u8], size: u64, mtime: TimeSpec) -> Option<Signature> {
    signature::decode(value).filter(|signature| (signature.size, signature.mtime) == (size, mtime))
}

/// The object's signature, if that is valid.
pub fn load<S: HealStore + ?Sized>(store: &mut S, gfid: Gfid) -> Result<Option<Signature>, Errno> {
    let Some(value) = store.heal_signature(gfid)? else { return Ok(None) };
    store.heal_stat(gfid).map(|(attr, _)| if_valid(&value, attr.size, attr.mtime))
}

pub fn save<S: HealStore + ?Sized>(store: &mut S, gfid: Gfid, signature: &Signature) -> Result<(), Errno> {
    store.heal_set_signature(gfid, Some(&signature::encode(signature)))
}

fn of_file(file: &File) -> io::Result<Option<Signature>> {
    let (meta, mut value) = (file.metadata()?, [0; SIGNATURE_BYTES]);
    let mtime = TimeSpec { sec: meta.mtime(), nsec: u32::try_from(meta.mtime_nsec()).unwrap_or_default() };
    match fs::fgetxattr(file, XATTR_SUM, &mut value) {
        Err(rustix::io::Errno::NODATA | rustix::io::Errno::RANGE) => Ok(None),
        len => Ok(if_valid(&value[..len?], meta.len(), mtime)),
    }
}

/// Whether a file in a brick's directory has a signature that its content does not match. The brick may be in use.
///
/// # Errors
/// The disk's.
pub fn is_damaged(file: &File) -> io::Result<bool> {
    let Some(before) = of_file(file)? else { return Ok(false) };
    let (mut sum, mut at, mut chunk) = (ContentSum::default(), 0, Vec::new());
    while at < before.size {
        at = match fs::seek(file, SeekFrom::Data(at)) {
            Err(rustix::io::Errno::NXIO) => break,
            found => fs::seek(file, SeekFrom::Start(found? / CHUNK_BYTES * CHUNK_BYTES))?,
        };
        chunk.clear();
        file.take(CHUNK_BYTES).read_to_end(&mut chunk)?;
        sum.bytes(at, &chunk);
        at += CHUNK_BYTES;
    }
    let matches = (sum.finish(), file.metadata()?.len()) == (before.sum, before.size);
    Ok(!matches && of_file(file)?.is_some_and(|now| now.has_content_of(&before)))
}
