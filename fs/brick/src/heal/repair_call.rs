//! The heal calls that mark and repair a damaged file.
//!
//! They run while clients may write, so each depends on the file's signature: it fails with `ESTALE` if the file has changed. None
//! removes the signature, so a repair that is interrupted leaves the evidence in place. They travel as a `Batch` that begins with a
//! `SetXattr` of a private name, which earlier releases refuse with `EPERM`.

use super::calls::{ExactAttr, HealCall, Signature};
use super::execute::write_extents;
use super::scrub::{State, Stored, signature};
use super::store::HealStore;
use brickraft_vocabulary::fop::{Errno, Gfid};
use bytes::Bytes;

/// The kernel removes this attribute when a file is written to.
const XATTR_CAPABILITY: &[u8] = b"security.capability";

/// What a [`RepairCall`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// The content does not match the signature. `EOPNOTSUPP` if that is [`State::Advisory`].
    Mark,
    /// The file should have this signature's content, and no brick has it. Only this action replaces another signature.
    Inherit,
    /// Restores the signed size, and applies the `Write` calls that follow. Attributes stay as they are.
    Rewrite,
    /// The content matches the signature.
    Clear,
}

impl Action {
    const ALL: [Self; 4] = [Self::Mark, Self::Inherit, Self::Rewrite, Self::Clear];

    const fn name(self) -> &'static [u8] {
        match self {
            Self::Mark => b"trusted.brickraft.mark",
            Self::Inherit => b"trusted.brickraft.inherit",
            Self::Rewrite => b"trusted.brickraft.rewrite",
            Self::Clear => b"trusted.brickraft.clear",
        }
    }
}

/// See the module's text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RepairCall<'a> {
    pub action: Action,
    pub gfid: Gfid,
    pub signature: Signature,
    pub writes: &'a [HealCall],
}

impl<'a> RepairCall<'a> {
    pub fn encode(&self) -> HealCall {
        let value = Some(Bytes::copy_from_slice(&signature::encode(&self.signature)));
        let header = HealCall::SetXattr { gfid: self.gfid, name: Bytes::from_static(self.action.name()), value };
        HealCall::Batch([&[header], self.writes].concat())
    }

    /// `None` for any other call.
    pub fn decode(call: &'a HealCall) -> Option<Self> {
        let HealCall::Batch(calls) = call else { return None };
        let [HealCall::SetXattr { gfid, name, value: Some(value) }, writes @ ..] = &calls[..] else { return None };
        let action = Action::ALL.into_iter().find(|action| action.name() == name)?;
        Some(Self { action, gfid: *gfid, signature: signature::decode(value)?, writes })
    }

    pub fn execute<S: HealStore + ?Sized>(&self, store: &mut S) -> Result<(), Errno> {
        let Self { action, gfid, signature, .. } = *self;
        let stored = Stored::load(store, gfid)?.filter(|stored| stored.signature.has_content_of(&signature));
        match (action, stored.map(|stored| stored.state)) {
            (Action::Mark | Action::Inherit, Some(State::Damaged)) | (Action::Clear, Some(State::Advisory | State::Strict)) => Ok(()),
            (Action::Inherit, _) | (Action::Mark, Some(State::Strict)) => Stored { signature, state: State::Damaged }.save(store, gfid),
            (_, None) => Err(Errno::ESTALE),
            (Action::Mark, Some(State::Advisory)) => Err(Errno::EOPNOTSUPP),
            (Action::Rewrite, Some(State::Advisory)) => self.rewrite(store),
            // The size may be all that showed the damage so far.
            (Action::Rewrite, Some(_)) => Stored { signature, state: State::Damaged }.save(store, gfid).and_then(|()| self.rewrite(store)),
            (Action::Clear, Some(State::Damaged)) => {
                store.heal_flush(gfid)?;
                Stored { signature, state: State::Strict }.save(store, gfid)
            }
        }
    }

    fn rewrite<S: HealStore + ?Sized>(&self, store: &mut S) -> Result<(), Errno> {
        let (gfid, (attr, _)) = (self.gfid, store.heal_stat(self.gfid)?);
        let capability = store.heal_xattrs(gfid)?.into_iter().find(|(name, _)| name == XATTR_CAPABILITY);
        if attr.size != self.signature.size {
            store.heal_truncate(gfid, self.signature.size)?;
        }
        let written = self.writes.iter().try_for_each(|call| match call {
            HealCall::Write { hole, extents, .. } => write_extents(store, gfid, *hole, extents),
            _ => Err(Errno::EINVAL),
        });
        store.heal_set_attr(gfid, &ExactAttr::from(&attr))?;
        capability.iter().try_for_each(|(name, value)| store.heal_set_xattr(gfid, name, Some(value)))?;
        written
    }
}
