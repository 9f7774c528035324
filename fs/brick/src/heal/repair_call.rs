//! The heal call that repairs a file that does not match its signature.
//!
//! It runs while clients may write, so it fails with `ESTALE` if the file has lost that signature. It keeps the signature, so a repair that
//! is interrupted leaves the evidence in place. Releases that do not know it answer `EPERM`.

use super::calls::{ExactAttr, HealCall, Signature};
use super::execute::write_extents;
use super::scrub::stored;
use super::store::HealStore;
use brickraft_vocabulary::fop::{Errno, Gfid};

/// The kernel removes this attribute when a file is written to.
const XATTR_CAPABILITY: &[u8] = b"security.capability";

/// See the module's text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RepairCall<'a> {
    pub gfid: Gfid,
    pub signature: Signature,
    pub writes: &'a [HealCall],
}

impl RepairCall<'_> {
    pub fn execute<S: HealStore + ?Sized>(&self, store: &mut S) -> Result<(), Errno> {
        stored::load(store, self.gfid)?.filter(|found| found.has_content_of(&self.signature)).ok_or(Errno::ESTALE)?;
        self.writes.iter().try_for_each(|call| match call {
            HealCall::Write { hole, extents, .. } => {
                keeping_attributes(store, self.gfid, |store| write_extents(store, self.gfid, *hole, extents))
            }
            _ => Err(Errno::EINVAL),
        })
    }
}

/// Changes a file's content, and restores what that does to its attributes.
pub(crate) fn keeping_attributes<S: HealStore + ?Sized>(
    store: &mut S,
    gfid: Gfid,
    change: impl FnOnce(&mut S) -> Result<(), Errno>,
) -> Result<(), Errno> {
    let (attr, _) = store.heal_stat(gfid)?;
    let capability = store.heal_xattrs(gfid)?.into_iter().find(|(name, _)| name == XATTR_CAPABILITY);
    let changed = change(store);
    store.heal_set_attr(gfid, &ExactAttr::from(&attr))?;
    capability.iter().try_for_each(|(name, value)| store.heal_set_xattr(gfid, name, Some(value)))?;
    changed
}
