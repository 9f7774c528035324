//! Several operations in one request: what one system call needs, or what a new primary must hear.
//!
//! A step may lean on what the servers know: what a new object inherits from its directory, or whether a file has set-id bits.
//! Whoever carries it out asks its [`Step::questions`] first and lets it [`Step::settle`]: the primary asks its own disk, and a
//! mount whose primary does not know steps asks that ([`one_by_one`]).

mod owner;

pub use owner::ExpectedOwner;

use crate::acl;
use crate::fop::{Attr, Bucket, Errno, FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, SetAttr, TimeSpec};
use crate::volume::Through;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Most steps of one request.
pub const STEPS_MAX: usize = 64;
/// The same where nobody waits for any of them.
pub const LATE_MAX: usize = 256;

const SET_UID: u32 = 0o4000;
const SET_GID: u32 = 0o2000;

/// One of several things to be done in order, up to the first that is refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// An operation as it is.
    Do {
        /// The operation.
        fop: Fop,
        /// The conditions of its handle.
        through: Through,
        /// So many bytes of the request's payload are its data.
        bytes: u32,
    },
    /// An operation that makes an object: its mode loses the bits of `umask` unless the directory has a default ACL (umask(2)), and
    /// a set-group-id directory hands its group down.
    Make {
        /// `Create`, `MkNod`, `MkDir` or `Symlink`.
        fop: Fop,
        /// The caller's.
        umask: u32,
    },
    /// Takes set-user-id and set-group-id off a file, as a change of its owner or content does. What marked mandatory locks once,
    /// set-group-id without the right to execute, only root's changes leave alone.
    DropSetId {
        /// The file.
        gfid: Gfid,
        /// Root changes it.
        by_root: bool,
    },
    /// An operation that nobody waits for any more: the next one may begin before it has ended, and goes on if it is refused. Those
    /// that touch the same object keep their order. Only for servers with [`LATE`](crate::wire::LATE).
    Late {
        /// The operation.
        fop: Fop,
        /// So many bytes of the request's payload are its data.
        bytes: u32,
        /// When it happened, by the servers' clock.
        time: TimeSpec,
    },
    /// Asks for a lease ([`crate::leases`]), and is never refused: [`Reply::Leased`], or [`Reply::Done`] for "not now". Only for servers with
    /// [`LEASES`](crate::wire::LEASES).
    Lease {
        /// On this bucket.
        bucket: Bucket,
        /// To change it too.
        writes: bool,
    },
    /// Asks for an [object lease](crate::leases::objects) on the file or directory whose attributes the previous step returned. The replies
    /// are those of `Lease`. Only for servers with [`OBJECT_LEASES`](crate::wire::OBJECT_LEASES).
    LeaseObject,
    /// Reads the whole file that the previous `LeaseObject` has leased, after the checks of an open. It never fails: the reply is
    /// [`Reply::Payload`], or [`Reply::Done`] if nothing was read. Only for servers with [`OBJECT_LEASES`](crate::wire::OBJECT_LEASES).
    ReadLeased {
        /// A larger file is not read.
        bytes_max: u32,
    },
}

/// What became of an operation; the [`Bytes`] are the data of a read.
pub type Outcome = Result<(Reply, Bytes), Errno>;

impl Step {
    /// An operation without data or conditions.
    #[must_use]
    pub fn plain(fop: Fop) -> Self {
        Self::Do { fop, through: Through::default(), bytes: 0 }
    }

    /// An operation without data or a time of its own, whose failure does not end the request.
    #[doc(hidden)]
    #[must_use]
    pub fn independent(fop: Fop) -> Self {
        Self::Late { fop, bytes: 0, time: TimeSpec::default() }
    }

    /// How much of the request's payload is this step's.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        if let Self::Do { bytes, .. } | Self::Late { bytes, .. } = self { *bytes as usize } else { 0 }
    }

    /// The operation, but for what the servers are to find out.
    #[must_use]
    pub const fn fop(&self) -> Option<&Fop> {
        match self {
            Self::Do { fop, .. } | Self::Make { fop, .. } | Self::Late { fop, .. } => Some(fop),
            Self::DropSetId { .. } | Self::Lease { .. } | Self::LeaseObject | Self::ReadLeased { .. } => None,
        }
    }

    /// The most data that its reply can carry.
    #[must_use]
    pub fn answer_bytes(&self) -> usize {
        match self {
            Self::ReadLeased { bytes_max } => *bytes_max as usize,
            // Only the checksum of the data is returned.
            _ if crate::copy::is_source(self) => size_of::<u64>(),
            _ => self.fop().map_or(0, Fop::answer_bytes),
        }
    }

    /// Whether nobody waits for it.
    #[must_use]
    pub const fn is_late(&self) -> bool {
        matches!(self, Self::Late { .. })
    }

    /// The conditions of its operation.
    #[must_use]
    pub fn through(&self) -> Through {
        if let Self::Do { through, .. } = self { *through } else { Through::default() }
    }

    /// What must be known first.
    #[must_use]
    pub fn questions(&self) -> Vec<Fop> {
        match self {
            Self::Do { .. } | Self::Late { .. } | Self::Lease { .. } | Self::LeaseObject | Self::ReadLeased { .. } => Vec::new(),
            Self::DropSetId { gfid, .. } => vec![Fop::GetAttr { gfid: *gfid }],
            Self::Make { fop, umask } => {
                let Some((gfid, mode)) = makes(fop) else { return Vec::new() };
                let has_acl = Fop::GetXattr { gfid, name: Bytes::from_static(acl::XATTR_DEFAULT) };
                let masked = mode.is_some_and(|mode| mode & umask != 0);
                [Fop::GetAttr { gfid }].into_iter().chain(masked.then_some(has_acl)).collect()
            }
        }
    }

    /// The operation to carry out, now that the questions are answered; `None`: there is nothing to do.
    ///
    /// # Errors
    /// What stands in its way.
    pub fn settle(&self, answers: Vec<Result<Reply, Errno>>) -> Result<Option<Fop>, Errno> {
        let mut answers = answers.into_iter();
        let mut attr = || match answers.next() {
            Some(Ok(Reply::Attr(attr))) => Ok(attr),
            Some(Err(e)) => Err(e),
            _ => Err(Errno::EIO),
        };
        match self {
            Self::Do { fop, .. } | Self::Late { fop, .. } => Ok(Some(fop.clone())),
            Self::Lease { .. } | Self::LeaseObject | Self::ReadLeased { .. } => Ok(None),
            Self::DropSetId { gfid, by_root } => {
                let mode = without_set_id(&attr()?, *by_root);
                Ok(mode.map(|mode| Fop::SetAttr { gfid: *gfid, set: SetAttr { mode: Some(mode), ..SetAttr::default() } }))
            }
            Self::Make { fop, .. } if makes(fop).is_none() => Err(Errno::EINVAL),
            Self::Make { fop, umask } => {
                let dir = attr()?;
                let masked = match answers.next() {
                    Some(Err(Errno::ENODATA | Errno::EOPNOTSUPP)) => true,
                    Some(Err(e)) => return Err(e),
                    Some(Ok(_)) | None => false,
                };
                Ok(Some(inherit(fop.clone(), &dir, if masked { *umask } else { 0 })))
            }
        }
    }
}

/// The directory in which an operation makes an object, and the object's mode, if it has one.
fn makes(fop: &Fop) -> Option<(Gfid, Option<u32>)> {
    match fop {
        Fop::Create { parent, mode, .. } | Fop::MkNod { parent, mode, .. } | Fop::MkDir { parent, mode, .. } => {
            Some((*parent, Some(*mode)))
        }
        Fop::Symlink { parent, .. } => Some((*parent, None)),
        _ => None,
    }
}

/// As `inode_init_owner` in the kernel does it.
fn inherit(mut fop: Fop, dir: &Attr, umask: u32) -> Fop {
    let hands_down = dir.mode & SET_GID != 0;
    let is_dir = matches!(fop, Fop::MkDir { .. });
    if let Fop::Create { mode, .. } | Fop::MkNod { mode, .. } | Fop::MkDir { mode, .. } = &mut fop {
        *mode &= !umask;
        *mode |= if hands_down && is_dir { SET_GID } else { 0 };
    }
    if let Fop::Create { gid, .. } | Fop::MkNod { gid, .. } | Fop::MkDir { gid, .. } | Fop::Symlink { gid, .. } = &mut fop
        && hands_down
    {
        *gid = dir.gid;
    }
    fop
}

/// A file's mode after a change of its owner or content, where that is another one.
#[must_use]
pub fn without_set_id(attr: &Attr, by_root: bool) -> Option<u32> {
    let keep = if by_root && attr.mode & 0o0010 == 0 { SET_GID } else { 0 };
    let mode = attr.mode & !(SET_UID | SET_GID) | attr.mode & keep;
    (attr.kind == FileKind::File && mode != attr.mode).then_some(mode)
}

/// Carries out steps by single operations. `ask` gets the number of the step that it carries out, or none for a question.
pub fn one_by_one(steps: &[Step], payload: &[u8], mut ask: impl FnMut(Option<usize>, &Fop, &[u8], Through) -> Outcome) -> Vec<Outcome> {
    let (mut outcomes, mut rest) = (Vec::with_capacity(steps.len()), payload);
    for (number, step) in steps.iter().enumerate() {
        let (data, behind) = rest.split_at(step.bytes().min(rest.len()));
        rest = behind;
        let questions = step.questions();
        let answers = questions.iter().map(|question| ask(None, question, &[], Through::default()).map(|(reply, _)| reply)).collect();
        outcomes.push(match step.settle(answers) {
            Ok(Some(fop)) => ask(Some(number), &fop, data, step.through()),
            Ok(None) => Ok((Reply::Done, Bytes::new())),
            Err(e) => Err(e),
        });
        if outcomes.last().is_some_and(Result::is_err) && !step.is_late() {
            break;
        }
    }
    outcomes
}

/// Whether a server takes these steps: they are few enough, their data is all there, and what they read fits into one answer.
#[must_use]
pub fn fits(steps: &[Step], payload: usize) -> bool {
    steps.len() <= if steps.iter().all(Step::is_late) { LATE_MAX } else { STEPS_MAX }
        && steps.iter().map(Step::bytes).sum::<usize>() == payload
        && steps.iter().map(Step::answer_bytes).sum::<usize>() <= PAYLOAD_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attr(kind: FileKind, mode: u32) -> Attr {
        let (gfid, time) = (Gfid([3; 16]), TimeSpec::default());
        Attr { gfid, kind, mode, nlink: 1, uid: 1, gid: 77, rdev: 0, size: 0, blocks: 0, atime: time, mtime: time, ctime: time }
    }

    fn made(umask: u32, answers: Vec<Result<Reply, Errno>>) -> Result<(u32, u32), Errno> {
        let fop = Fop::MkDir { parent: Gfid::ROOT, name: "d".into(), gfid: Gfid([4; 16]), mode: 0o777, uid: 5, gid: 5 };
        match (Step::Make { fop, umask }).settle(answers)? {
            Some(Fop::MkDir { mode, gid, .. }) => Ok((mode, gid)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn what_does_not_fit_is_refused() {
        let write = |bytes| Step::Do { fop: Fop::Append { gfid: Gfid::ROOT }, through: Through::default(), bytes };
        let read = |len| Step::plain(Fop::Read { gfid: Gfid::ROOT, offset: 0, len });
        let full = PAYLOAD_BYTES_MAX as u32;
        assert!(fits(&[write(3), read(full), write(4)], 7) && fits(&vec![write(0); STEPS_MAX], 0));
        let late = Step::Late { fop: Fop::StatFs, bytes: 0, time: TimeSpec::default() };
        assert!(fits(&vec![late.clone(); LATE_MAX], 0) && !fits(&vec![late; LATE_MAX + 1], 0));
        assert!(!fits(&[write(3)], 4) && !fits(&[write(u32::MAX), write(u32::MAX)], 4));
        assert!(!fits(&[read(1), Step::ReadLeased { bytes_max: full }], 0));
        assert!(!fits(&[read(full), read(1)], 0) && !fits(&vec![write(0); STEPS_MAX + 1], 0));
    }

    #[test]
    fn what_is_made_inherits_as_in_the_kernel() {
        let dir = |mode| Ok(Reply::Attr(attr(FileKind::Dir, mode)));
        assert_eq!(made(0o022, vec![dir(0o755), Err(Errno::ENODATA)]), Ok((0o755, 5)));
        assert_eq!(made(0o022, vec![dir(0o2755), Ok(Reply::Data(Bytes::new()))]), Ok((0o2777, 77)), "a default ACL, set-group-id");
        assert_eq!(made(0o022, vec![Err(Errno::ENOENT), Err(Errno::ENOENT)]), Err(Errno::ENOENT));
        assert_eq!(Step::Make { fop: Fop::StatFs, umask: 0 }.settle(Vec::new()), Err(Errno::EINVAL));
    }

    #[test]
    fn set_id_bits_fall_but_for_what_root_leaves_alone() {
        let left = |mode, by_root| without_set_id(&attr(FileKind::File, mode), by_root);
        assert_eq!((left(0o6755, true), left(0o6745, true), left(0o2745, true)), (Some(0o755), Some(0o2745), None));
        assert_eq!((left(0o2745, false), left(0o755, false)), (Some(0o745), None));
        assert_eq!(without_set_id(&attr(FileKind::Dir, 0o2755), false), None);
    }

    #[test]
    fn one_by_one_stops_at_the_first_refusal() {
        let write = |bytes| Step::Do { fop: Fop::Append { gfid: Gfid::ROOT }, through: Through::default(), bytes };
        let steps = [write(2), Step::DropSetId { gfid: Gfid::ROOT, by_root: false }, write(3), write(1)];
        let mut asked = Vec::new();
        let outcomes = one_by_one(&steps, b"aabbbc", |number, fop, data, _| {
            asked.push((number, data.to_vec()));
            match fop {
                Fop::GetAttr { .. } => Ok((Reply::Attr(attr(FileKind::File, 0o755)), Bytes::new())),
                _ if data == b"bbb" => Err(Errno::ENOSPC),
                _ => Ok((Reply::Done, Bytes::new())),
            }
        });
        assert_eq!(asked, [(Some(0), b"aa".to_vec()), (None, Vec::new()), (Some(2), b"bbb".to_vec())]);
        assert_eq!((outcomes.len(), outcomes.last()), (3, Some(&Err(Errno::ENOSPC))));
        let late = Step::Late { fop: Fop::StatFs, bytes: 0, time: TimeSpec::default() };
        let refused = one_by_one(&[late.clone(), late], &[], |_, _, _, _| Err(Errno::EIO));
        assert_eq!(refused, [Err(Errno::EIO), Err(Errno::EIO)], "nobody waits for the first");
    }
}
