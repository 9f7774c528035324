//! Presents a subdirectory as [`Gfid::ROOT`]. This only translates; the servers enforce what a mount may reach.

use crate::shared::network::Unanswered;
use crate::shared::view::View;
use crate::stack::browse::Browser;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::project::split_source;
use brickraft_vocabulary::steps::{Outcome, Step};
use bytes::Bytes;
use std::borrow::Cow;

/// The directory that is mounted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Top(pub(crate) Gfid);

impl Top {
    const WHOLE_VOLUME: Self = Self(Gfid::ROOT);

    /// Finds the directory of `VOLUME[/DIRECTORY]`, in the `snapshot` if one is named.
    pub(crate) fn find(view: &View, browser: &mut Browser, source: &str, snapshot: Option<&str>) -> Result<Self, Unanswered> {
        let (volume, path) = split_source(source);
        if path == "/" && snapshot.is_none() {
            return Ok(Self::WHOLE_VOLUME);
        }
        let mut entry = Err(Unanswered::Unreachable("no server is known".into()));
        for server in view.current().servers {
            if let Err(Unanswered::Unreachable(_)) = entry {
                entry = view.network().entry_point(&server, source);
            }
        }
        let (start, rest) = entry?;
        browser.mount(snapshot, start, &rest).map(Self).map_err(|e| match (e, snapshot) {
            (Errno::ENOTCONN, _) => Unanswered::Unreachable(path_error(volume, path, e)),
            (Errno::ENOENT | Errno::ESTALE, Some(name)) => Unanswered::Refused(format!(
                "volume {volume} has no snapshot {name} with the directory {path}; see brickraft volume snapshot info volume {volume}"
            )),
            _ => Unanswered::Refused(path_error(volume, path, e)),
        })
    }

    /// The gfid that the servers know.
    pub(crate) fn inward(self, gfid: Gfid) -> Gfid {
        if gfid == Gfid::ROOT { self.0 } else { gfid }
    }

    pub(crate) fn fop(self, fop: &Fop) -> Cow<'_, Fop> {
        let mut fop = Cow::Borrowed(fop);
        if self != Self::WHOLE_VOLUME {
            self.translate(fop.to_mut());
        }
        fop
    }

    pub(crate) fn steps(self, steps: &[Step]) -> Cow<'_, [Step]> {
        let mut steps = Cow::Borrowed(steps);
        if self != Self::WHOLE_VOLUME {
            steps.to_mut().iter_mut().for_each(|step| match step {
                Step::Do { fop, .. } | Step::Make { fop, .. } | Step::Late { fop, .. } => self.translate(fop),
                Step::DropSetId { gfid, .. } => *gfid = self.inward(*gfid),
                Step::Lease { .. } | Step::LeaseObject | Step::ReadLeased { .. } => {}
            });
        }
        steps
    }

    /// The answer if `fop` asks for the parent of the top, which is the top itself.
    pub(crate) fn parent(self, fop: &Fop) -> Option<Outcome> {
        let is_asked = self != Self::WHOLE_VOLUME && matches!(fop, Fop::Lookup { parent: Gfid::ROOT, name } if name == "..");
        is_asked.then(|| Ok((Reply::Pointer { pointer: Gfid::ROOT, to: Gfid::ROOT, kind: FileKind::Dir }, Bytes::new())))
    }

    pub(crate) fn outward(self, mut outcome: Outcome) -> Outcome {
        match &mut outcome {
            Ok((Reply::Attr(attr), _)) if attr.gfid == self.0 => attr.gfid = Gfid::ROOT,
            Ok((Reply::Pointer { to, .. }, _)) if *to == self.0 => *to = Gfid::ROOT,
            _ => {}
        }
        outcome
    }

    fn translate(self, fop: &mut Fop) {
        let gfid = match fop {
            Fop::StatFs | Fop::KeepLocks { .. } | Fop::Objects { .. } | Fop::Changes { .. } => return,
            Fop::Rename { parent, new_parent, .. } => {
                *new_parent = self.inward(*new_parent);
                parent
            }
            // The caller has put the new object into the bucket of what it took for its parent.
            Fop::Create { parent, gfid, .. }
            | Fop::MkNod { parent, gfid, .. }
            | Fop::MkDir { parent, gfid, .. }
            | Fop::Symlink { parent, gfid, .. } => {
                if gfid.bucket() == parent.bucket() {
                    *gfid = gfid.moved_to(self.inward(*parent).bucket());
                }
                parent
            }
            Fop::Lookup { parent, .. }
            | Fop::Link { parent, .. }
            | Fop::Unlink { parent, .. }
            | Fop::RmDir { parent, .. }
            | Fop::Point { parent, .. }
            | Fop::Leave { parent, .. } => parent,
            Fop::GetAttr { gfid }
            | Fop::ReadLink { gfid }
            | Fop::Read { gfid, .. }
            | Fop::ReadDir { gfid, .. }
            | Fop::GetXattr { gfid, .. }
            | Fop::ListXattr { gfid }
            | Fop::Lseek { gfid, .. }
            | Fop::Open { gfid, .. }
            | Fop::Release { gfid }
            | Fop::SetAttr { gfid, .. }
            | Fop::Write { gfid, .. }
            | Fop::Fallocate { gfid, .. }
            | Fop::SetXattr { gfid, .. }
            | Fop::RemoveXattr { gfid, .. }
            | Fop::Fsync { gfid, .. }
            | Fop::Append { gfid }
            | Fop::Lock { gfid, .. }
            | Fop::Inspect { gfid, .. }
            | Fop::Stripe { gfid, .. }
            | Fop::Project { gfid, .. } => gfid,
        };
        *gfid = self.inward(*gfid);
    }
}

/// The message for a directory that could not be looked up.
#[must_use]
pub fn path_error(volume: &str, path: &str, e: Errno) -> String {
    match e {
        Errno::ENOENT => format!("the directory {path} does not exist in volume {volume}; create it on a mount of the volume first"),
        Errno::ENOTDIR => format!("{path} in volume {volume} is not a directory (symbolic links are not followed)"),
        e => format!("cannot look up {path} in volume {volume}: {e} (brickraft volume status {volume})"),
    }
}
