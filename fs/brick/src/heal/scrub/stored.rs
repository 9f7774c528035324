//! A file's signature as a brick stores it: with a [`State`] in its first byte.

use super::content::ContentSum;
use super::signature::{self, SIGNATURE_BYTES, SIGNATURE_VERSION};
use crate::heal::{CHUNK_BYTES, HealStore, Signature};
use crate::store::XATTR_SUM;
use brickraft_vocabulary::fop::{Errno, Gfid, TimeSpec};
use rustix::fs::{self, SeekFrom};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;

/// What a signature proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum State {
    /// Releases before 0.3.0 leave a signature in place when they change a file. So this one is void once size or mtime differ, and
    /// even a mismatch of the content alone does not prove damage.
    Advisory = SIGNATURE_VERSION,
    /// From format level 4: every change removes the signature, so any mismatch is damage, whatever the mtime says.
    Strict = 2,
    /// A strict one that the content was found not to match. The copy is neither served nor changed until it is repaired.
    Damaged = 3,
}

/// A signature that is valid for its file, with the file's present mtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    pub signature: Signature,
    pub state: State,
}

impl Stored {
    /// Decodes the attribute of a file that has this size and mtime.
    fn decode(value: &[u8], size: u64, mtime: TimeSpec) -> Option<Self> {
        let mut value: [u8; SIGNATURE_BYTES] = value.try_into().ok()?;
        let first = std::mem::replace(&mut value[0], SIGNATURE_VERSION);
        let signature = signature::decode(&value)?;
        let state = match [State::Advisory, State::Strict, State::Damaged].into_iter().find(|state| *state as u8 == first)? {
            State::Advisory if (signature.size, signature.mtime) != (size, mtime) => return None,
            State::Strict if signature.size != size => State::Damaged,
            state => state,
        };
        Some(Self { signature: Signature { mtime, ..signature }, state })
    }

    pub fn load<S: HealStore + ?Sized>(store: &mut S, gfid: Gfid) -> Result<Option<Self>, Errno> {
        let Some(value) = store.heal_signature(gfid)? else { return Ok(None) };
        let (attr, _) = store.heal_stat(gfid)?;
        Ok(Self::decode(&value, attr.size, attr.mtime))
    }

    pub fn save<S: HealStore + ?Sized>(&self, store: &mut S, gfid: Gfid) -> Result<(), Errno> {
        let mut value = signature::encode(&self.signature);
        value[0] = self.state as u8;
        store.heal_set_signature(gfid, Some(&value))
    }

    fn of_file(file: &File) -> io::Result<Option<Self>> {
        let (meta, mut value) = (file.metadata()?, [0; SIGNATURE_BYTES]);
        let mtime = TimeSpec { sec: meta.mtime(), nsec: u32::try_from(meta.mtime_nsec()).unwrap_or_default() };
        match fs::fgetxattr(file, XATTR_SUM, &mut value) {
            Err(rustix::io::Errno::NODATA | rustix::io::Errno::RANGE) => Ok(None),
            len => Ok(Self::decode(&value[..len?], meta.len(), mtime)),
        }
    }
}

/// Whether a file in a brick's directory has a signature that its content does not match. The brick may be in use.
///
/// # Errors
/// The disk's.
pub fn is_damaged(file: &File) -> io::Result<bool> {
    let Some(before) = Stored::of_file(file)? else { return Ok(false) };
    let (mut sum, mut at, mut chunk) = (ContentSum::default(), 0, Vec::new());
    while at < before.signature.size {
        at = match fs::seek(file, SeekFrom::Data(at)) {
            Err(rustix::io::Errno::NXIO) => break,
            found => fs::seek(file, SeekFrom::Start(found? / CHUNK_BYTES * CHUNK_BYTES))?,
        };
        chunk.clear();
        file.take(CHUNK_BYTES).read_to_end(&mut chunk)?;
        sum.bytes(at, &chunk);
        at += CHUNK_BYTES;
    }
    let matches = (sum.finish(), file.metadata()?.len()) == (before.signature.sum, before.signature.size);
    Ok(!matches && Stored::of_file(file)?.is_some_and(|now| now.signature.has_content_of(&before.signature)))
}
