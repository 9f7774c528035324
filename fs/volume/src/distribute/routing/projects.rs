//! What operations on several groups, and `df`, need to know of [projects](brickraft_vocabulary::project).

use super::Router;
use crate::distribute::unexpected;
use crate::support::timeouts::OPTIONAL;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Gfid, Reply, StatFs};
use brickraft_vocabulary::project::{ProjectId, ProjectOp};
use brickraft_vocabulary::quota::Status;
use brickraft_vocabulary::translator::Translator;

impl<V: Translator> Router<V> {
    pub(crate) fn project_of(&self, caller: &Caller, gfid: Gfid) -> Result<ProjectId, Errno> {
        let get = ProjectOp::Get.on(gfid);
        match self.has_projects().then(|| self.ask(caller, gfid, &get)) {
            None | Some(Err(Errno::ENOSYS)) => Ok(ProjectId::ROOT),
            Some(Ok(Reply::Project(project))) => Ok(project),
            Some(other) => Err(unexpected(&get, &other?)),
        }
    }

    pub(crate) fn check_same_project(&self, caller: &Caller, a: Gfid, b: Gfid) -> Result<(), Errno> {
        if a == b || self.project_of(caller, a)? == self.project_of(caller, b)? { Ok(()) } else { Err(Errno::EXDEV) }
    }

    /// Whether another group might accept what was refused with `e`. Without projects, `EDQUOT` comes from a brick's own file system.
    pub(crate) fn is_out_of_space(&self, e: Errno) -> bool {
        e == Errno::ENOSPC || (e == Errno::EDQUOT && !self.has_projects())
    }

    /// The volume's `figures` within the quotas of `gfid`. They stay as they are if its group does not answer.
    pub(crate) fn within_quota(&self, caller: &Caller, gfid: Gfid, figures: StatFs) -> Result<StatFs, Errno> {
        if !self.has_projects() {
            return Ok(figures);
        }
        caller.waits()?;
        match caller.within(OPTIONAL, || self.ask(caller, gfid, &ProjectOp::Status(self.project_of(caller, gfid)?).on(Gfid::FAR))) {
            Ok(Reply::Quota(status)) => Ok(limited(figures, status)),
            _ => Ok(figures),
        }
    }
}

fn limited(mut figures: StatFs, Status { limit, left }: Status) -> StatFs {
    let left = left.zip(limit, |left, limit| left.min(limit).max(0));
    if limit.bytes < i64::MAX {
        let [blocks, free] = [limit.bytes, left.bytes].map(|bytes| bytes.unsigned_abs() / u64::from(figures.frsize.max(1)));
        (figures.blocks, figures.bfree, figures.bavail) = (blocks, free, free.min(figures.bavail));
    }
    if limit.objects < i64::MAX {
        (figures.files, figures.ffree) = (limit.objects.unsigned_abs(), left.objects.unsigned_abs());
    } else if limit.bytes < i64::MAX {
        // Objects are counted without a limit too. The directory has its own, and may take the volume's free ones.
        figures.files = figures.ffree.saturating_add(limit.objects.abs_diff(left.objects));
    }
    figures
}
