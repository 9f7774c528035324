//! Compares claims with what the bricks have.

use super::claims::{Claim, Expect, Part};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, SEEK_DATA};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

/// Writes and changes of owner clear the set-id bits, so they are not compared.
const MODE_BITS: u32 = 0o1777;
/// The token of no intent. A lookup with it fails with `EBUSY` instead of waiting for a locked name.
const NO_WAIT: u64 = 1;

/// The objects that have lost a change, going by the claims about `gfid`: that object, and those whose names in it are wrong.
///
/// # Errors
/// The servers did not answer; `EBUSY` while a restore keeps mounts away from the object.
pub(super) fn lost(caller: &Caller, group: &impl Translator, gfid: Gfid, claims: &[(Part, Claim)]) -> Result<Vec<Gfid>, Errno> {
    if claims.is_empty() {
        return Ok(Vec::new());
    }
    match compare(caller, group, gfid, claims) {
        // Removed. If its creation was lost, the claim about its name shows that.
        Err(Errno::ENOENT) => Ok(Vec::new()),
        Err(e @ (Errno::ENOTCONN | Errno::EINTR | Errno::EBUSY)) => Err(e),
        // Also if it has moved to another group: what was copied may have lacked the change.
        Err(_) => Ok(vec![gfid]),
        lost => lost,
    }
}

fn compare(caller: &Caller, group: &impl Translator, gfid: Gfid, claims: &[(Part, Claim)]) -> Result<Vec<Gfid>, Errno> {
    let (Reply::Attr(attr), _) = group.call_as(caller, &Fop::GetAttr { gfid }, &[])? else { return Err(Errno::EIO) };
    let mut lost = Vec::new();
    for (part, Claim { expect, stamp }) in claims {
        let caller = &caller.with_user(stamp.user);
        if let Part::Name(name) = part {
            let found = match look_up(caller, group, gfid, name) {
                // A rename has locked the name, and checks it by itself. It may be this mount's own, which waits for this check.
                Err(Errno::EBUSY) => continue,
                found => found?,
            };
            let (holds, expected) = match expect {
                Expect::Object(object) => (found.is_some_and(|found| found.is_same_object(*object)), Some(*object)),
                Expect::SomeObject => (found.is_some(), None),
                Expect::Absent => (found.is_none(), None),
                _ => (false, None),
            };
            if !holds {
                lost.extend([Some(gfid), expected.or(found)].into_iter().flatten());
            }
        } else if !holds(caller, group, &attr, part, expect)? {
            lost.push(gfid);
            break;
        }
    }
    Ok(lost)
}

fn look_up(caller: &Caller, group: &impl Translator, parent: Gfid, name: &Bytes) -> Result<Option<Gfid>, Errno> {
    match group.call_through_as(caller, &Fop::Lookup { parent, name: name.clone() }, &[], Through { fence: NO_WAIT, hold: 0 }) {
        Ok((Reply::Pointer { to, .. }, _)) => Ok(Some(to)),
        Ok((reply, _)) => Ok(reply.object()),
        Err(Errno::ENOENT) => Ok(None),
        Err(e) => Err(e),
    }
}

fn holds(caller: &Caller, group: &impl Translator, attr: &Attr, part: &Part, expect: &Expect) -> Result<bool, Errno> {
    let gfid = attr.gfid;
    Ok(match (part, expect) {
        (Part::Range(at), Expect::Data(data)) => read(caller, group, gfid, *at, data.len() as u32)? == *data,
        (Part::Range(at), Expect::Checksum { len, sum }) => xxh3_64(&read(caller, group, gfid, *at, *len)?) == *sum,
        (Part::Range(at), Expect::Zeros { end }) => is_zero(caller, group, gfid, *at, attr.size.min(*end))?,
        (_, Expect::Size(size)) => attr.size == *size,
        (_, Expect::Reserved { size, bytes }) => attr.size >= *size && attr.blocks.saturating_mul(512) >= *bytes,
        (_, Expect::Attributes(set)) => {
            set.mode.is_none_or(|mode| (mode ^ attr.mode) & MODE_BITS == 0)
                && set.uid.is_none_or(|uid| uid == attr.uid)
                && set.gid.is_none_or(|gid| gid == attr.gid)
                && set.mtime.is_none_or(|mtime| mtime == attr.mtime)
        }
        (Part::Xattr(name), _) => match (group.call_as(caller, &Fop::GetXattr { gfid, name: name.clone() }, &[]), expect) {
            (Ok((Reply::Data(value), _)), Expect::Value(sum)) => xxh3_64(&value) == *sum,
            (Ok(_), _) => false,
            (Err(Errno::ENODATA), _) => matches!(expect, Expect::Absent),
            (Err(e), _) => return Err(e),
        },
        _ => false,
    })
}

fn read(caller: &Caller, group: &impl Translator, gfid: Gfid, offset: u64, len: u32) -> Result<Bytes, Errno> {
    group.call_as(caller, &Fop::Read { gfid, offset, len }, &[]).map(|(_, data)| data)
}

/// Skips holes, which may be as large as the file.
fn is_zero(caller: &Caller, group: &impl Translator, gfid: Gfid, mut offset: u64, end: u64) -> Result<bool, Errno> {
    // Of a striped file, this is about its head alone.
    let ask = |fop| group.call_through_as(caller, &fop, &[], Through { fence: UNCACHED, hold: 0 });
    while offset < end {
        offset = match ask(Fop::Lseek { gfid, offset, whence: SEEK_DATA }) {
            Ok((Reply::Offset(data), _)) if data < end => data.max(offset),
            Ok(_) | Err(Errno::ENXIO) => break,
            Err(e) => return Err(e),
        };
        let len = (end - offset).min(PAYLOAD_BYTES_MAX as u64);
        if ask(Fop::Read { gfid, offset, len: len as u32 })?.1.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
        offset += len;
    }
    Ok(true)
}
