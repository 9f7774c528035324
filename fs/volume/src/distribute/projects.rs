//! What operations on several groups, and `df`, need to know of [projects](brickraft_vocabulary::project).

use super::{Distribute, OPTIONAL, unexpected};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, Reply, StatFs};
use brickraft_vocabulary::project::{ProjectId, ProjectOp, components};
use brickraft_vocabulary::quota::Status;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;

impl<V: Translator> Distribute<V> {
    pub(super) fn project_of(&self, caller: &Caller, gfid: Gfid) -> Result<ProjectId, Errno> {
        let get = ProjectOp::Get.on(gfid);
        match self.has_projects().then(|| self.ask(caller, gfid, &get)) {
            None | Some(Err(Errno::ENOSYS)) => Ok(ProjectId::ROOT),
            Some(Ok(Reply::Project(project))) => Ok(project),
            Some(other) => Err(unexpected(&get, &other?)),
        }
    }

    pub(super) fn check_same_project(&self, caller: &Caller, a: Gfid, b: Gfid) -> Result<(), Errno> {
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

    /// The directories along `path`, beginning with `start`. Symbolic links are not followed.
    pub(crate) fn walk_path(&self, caller: &Caller, start: Gfid, path: &str) -> Result<Vec<Gfid>, Errno> {
        let mut dirs = vec![start];
        for name in components(path) {
            let lookup = Fop::Lookup { parent: dirs[dirs.len() - 1], name: Bytes::copy_from_slice(name.as_bytes()) };
            match self.call_as(caller, &lookup, &[])?.0 {
                Reply::Attr(attr) if attr.kind == FileKind::Dir => dirs.push(attr.gfid),
                _ => return Err(Errno::ENOTDIR),
            }
        }
        Ok(dirs)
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
    }
    figures
}
