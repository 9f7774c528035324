//! Where a group keeps its markers and versions (FORMAT.md, "Snapshots"). No client but the mover may name these objects.
//!
//! ```text
//! far/snapshots/<cut>            a marker; it stays with its group
//! far/<past>.<past>/             for each bucket; it moves with the bucket
//!     retired/<gfid>             the only name of a deleted file that has a version
//!     <cut>/<gfid>               a version's record. Without it the other three mean nothing
//!     <cut>/<gfid>.names/<name>  what a changed name stood for
//!     <cut>/<gfid>.data          old blocks at their own offsets
//!     <cut>/<gfid>.map           which blocks those are
//! ```

use super::Cut;
use crate::fop::{Bucket, Fop, Gfid, RENAME_NOREPLACE};
use crate::pointer::far_name;
use bytes::Bytes;
use sha2::{Digest, Sha256};

/// Old data is saved in blocks of this size. Up to here the two flushes cost more than the copy.
pub const BLOCK_BYTES: u64 = 64 << 10;
/// The directory of a group's markers.
pub const MARKERS: Gfid = marker_gfid(1);
/// Its name in `FAR`.
pub const MARKERS_NAME: &str = "snapshots";
/// The name of [`retired_dir`].
pub const RETIRED_NAME: &str = "retired";

/// These bytes follow the bucket in a hidden gfid.
const MARKER_TAG: [u8; 6] = *b"marker";
const VERSION_TAG: [u8; 6] = *b"versio";
/// Set in the ids that are random or hashed.
const HASHED: u64 = 1 << 63;

const fn tagged(bucket: Bucket, [a, b, c, d, e, f]: [u8; 6], id: u64) -> Gfid {
    let high = u64::from_be_bytes([0, 0, a, b, c, d, e, f]) as u128;
    Gfid(((high << 64) | id as u128).to_be_bytes()).moved_to(bucket)
}

/// A gfid in the range of markers. It is in no bucket, whatever its first bytes say.
#[must_use]
pub const fn marker_gfid(id: u64) -> Gfid {
    tagged(Bucket(0), MARKER_TAG, id)
}

/// Whether it is a marker, or their directory.
#[must_use]
pub fn is_marker(gfid: Gfid) -> bool {
    gfid.0[2..8] == MARKER_TAG
}

/// Whether it is any object of this layout, except a retired file.
#[must_use]
pub fn is_hidden(gfid: Gfid) -> bool {
    gfid.0[2..8] == VERSION_TAG || is_marker(gfid)
}

/// Whether this name in `FAR` belongs to the layout.
#[must_use]
pub fn is_hidden_name(name: &[u8]) -> bool {
    name == MARKERS_NAME.as_bytes() || object_of(name).is_some_and(is_hidden)
}

/// A new gfid for a file or link in the hidden directory `parent`.
#[must_use]
pub fn new_gfid(parent: Gfid) -> Gfid {
    let id = u64::from_be_bytes(brickraft_driver::random()) | HASHED;
    tagged(parent.bucket(), if is_marker(parent) { MARKER_TAG } else { VERSION_TAG }, id)
}

/// The top of a bucket's versions.
#[must_use]
pub const fn past_dir(bucket: Bucket) -> Gfid {
    tagged(bucket, VERSION_TAG, 1 << 32)
}

/// Its name in `FAR`.
#[must_use]
pub fn past_name(bucket: Bucket) -> Bytes {
    far_name(past_dir(bucket), past_dir(bucket))
}

/// The directory of a bucket's retired files.
#[must_use]
pub const fn retired_dir(bucket: Bucket) -> Gfid {
    tagged(bucket, VERSION_TAG, 2 << 32)
}

/// The directory of a bucket's versions at one cut.
#[must_use]
pub const fn cut_dir(bucket: Bucket, cut: Cut) -> Gfid {
    tagged(bucket, VERSION_TAG, cut.0 as u64)
}

/// The name of a marker or of a [`cut_dir`].
#[must_use]
pub fn cut_name(cut: Cut) -> Bytes {
    cut.0.to_string().into()
}

/// The inverse of [`cut_name`].
#[must_use]
pub fn parse_cut_name(name: &[u8]) -> Option<Cut> {
    std::str::from_utf8(name).ok()?.parse().ok().map(Cut)
}

/// The name of a version's record, and of a retired file.
#[must_use]
pub fn object_name(gfid: Gfid) -> Bytes {
    gfid.to_string().into()
}

/// The gfid with which a name begins.
#[must_use]
pub fn object_of(name: &[u8]) -> Option<Gfid> {
    Gfid::parse(std::str::from_utf8(name.get(..32)?).ok()?)
}

/// The query that finds a file if it is retired.
#[must_use]
pub fn find_retired(gfid: Gfid) -> Fop {
    Fop::Lookup { parent: retired_dir(gfid.bucket()), name: object_name(gfid) }
}

/// The operation that gives a retired file a name again, with the content that it had when it was deleted. `ENOENT`: it is not retired.
#[must_use]
pub fn revive(gfid: Gfid, new_parent: Gfid, new_name: Bytes) -> Fop {
    Fop::Rename { parent: retired_dir(gfid.bucket()), name: object_name(gfid), new_parent, new_name, flags: RENAME_NOREPLACE }
}

/// The file that `fop` [revives](revive).
#[must_use]
pub fn revived_by(fop: &Fop) -> Option<Gfid> {
    let Fop::Rename { parent, name, new_parent, .. } = fop else { return None };
    (*parent == retired_dir(parent.bucket()) && !is_hidden(*new_parent)).then(|| object_of(name))?
}

/// Identifies a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// The object.
    pub gfid: Gfid,
    /// The cut at which the object had this state.
    pub cut: Cut,
}

/// The parts of a version beside its record.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "see the module's table")]
pub enum Part {
    Names,
    Data,
    Map,
}

impl Version {
    /// The directory of its parts.
    #[must_use]
    pub const fn dir(self) -> Gfid {
        cut_dir(self.gfid.bucket(), self.cut)
    }

    /// The query that finds its record.
    #[must_use]
    pub fn find(self) -> Fop {
        Fop::Lookup { parent: self.dir(), name: object_name(self.gfid) }
    }

    /// The name of a part.
    #[must_use]
    pub fn name(self, part: Part) -> Bytes {
        format!("{}.{}", self.gfid, ["names", "data", "map"][part as usize]).into()
    }

    /// The gfid of [`Part::Names`]. Clients choose gfids, so the hash must resist preimages.
    #[must_use]
    pub fn names_dir(self) -> Gfid {
        let hash = Sha256::new().chain_update(self.gfid.0).chain_update(self.cut.0.to_be_bytes()).finalize();
        tagged(self.gfid.bucket(), VERSION_TAG, u64::from_be_bytes(std::array::from_fn(|at| hash[at])) | HASHED)
    }
}
