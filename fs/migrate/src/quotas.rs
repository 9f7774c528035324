//! Converts GlusterFS's quota limits, which are attributes of directories, into projects and back.
//!
//! GlusterFS also lists those directories by gfid in its `quota.conf`, which we never change. So an undo gives them their former gfids.

use crate::format::{Format, GlusterOptions, show};
use crate::migration::{Migration, Report};
use crate::protocol::Attributes;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::project::{Phase, Project, ProjectId, normalize};
use brickraft_vocabulary::quota::Limit;
use bytes::Buf;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fmt;

/// The records of all quotas must fit into the transaction that creates the volume.
const RECORDS_BYTES_MAX: usize = 1280 << 10;
/// The most that a quota takes there, without its path.
const RECORD_BYTES: usize = 850;

/// A directory that had limits in GlusterFS.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// Its record in our volume.
    pub project: Project,
    gluster_id: Gfid,
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.project.path, describe([self.project.bytes, self.project.objects]))
    }
}

/// In the words of `volume quota`.
fn describe([bytes, objects]: [Option<Limit>; 2]) -> String {
    let soft = |limit: Limit| limit.soft_percent.map(|percent| format!(" {percent}%")).unwrap_or_default();
    let size = |bytes: u64| {
        let power = (bytes.trailing_zeros() / 10).min(4);
        format!("{}{}", bytes >> (10 * power), ["", "KB", "MB", "GB", "TB"][power as usize])
    };
    let bytes = bytes.map(|limit| format!("limit-usage {}{}", size(limit.hard), soft(limit)));
    let objects = objects.map(|limit| format!("limit-objects {}{}", limit.hard, soft(limit)));
    bytes.into_iter().chain(objects).collect::<Vec<_>>().join(", ")
}

/// The hard limit and the soft percentage as big-endian i64. The default percentage is -1.
fn decode(mut value: &[u8]) -> Option<Limit> {
    let hard = value.try_get_i64().ok().filter(|hard| *hard > 0)?.cast_unsigned();
    Some(Limit { hard, soft_percent: value.try_get_i64().ok()?.try_into().ok().filter(|percent| *percent <= 100) })
}

fn encode(limit: Limit) -> Vec<u8> {
    [limit.hard.cast_signed(), limit.soft_percent.map_or(-1, i64::from)].map(i64::to_be_bytes).concat()
}

/// A directory's gfid and project in the new format.
#[derive(Clone, Copy)]
pub(crate) struct DirIds {
    pub id: Gfid,
    pub project: ProjectId,
}

/// Converts the quotas that one walk meets.
pub(crate) struct Quotas<'a> {
    options: GlusterOptions,
    /// In an undo, those of the migration by our gfids.
    to_restore: HashMap<Gfid, &'a Quota>,
    records_bytes: usize,
}

impl<'a> Quotas<'a> {
    pub(crate) fn new(migration: &'a Migration<'_>) -> Self {
        let to_restore = migration.gluster.quotas.iter().filter(|_| migration.plan.job.from == Format::Brickraft);
        let to_restore = to_restore.map(|quota| (quota.project.dir, quota)).collect();
        Self { options: migration.gluster.options, to_restore, records_bytes: 0 }
    }

    /// Moves a directory's limits out of its attributes, or back into them. `new` has the IDs that it gets if it has no limits.
    pub(crate) fn convert(&mut self, path: &[u8], old_id: Gfid, new: DirIds, attributes: &mut Attributes, report: &mut Report) -> DirIds {
        let Some(names) = self.options.limit_xattrs() else { return new };
        if let Some(Quota { project, gluster_id }) = self.to_restore.remove(&old_id) {
            let limits = names.into_iter().zip([project.bytes, project.objects]);
            attributes.xattrs.extend(limits.filter_map(|(name, limit)| Some((name, encode(limit?).into()))));
            // GlusterFS lists a limit only beside a usage: bytes, files and directories. It adds each object at its next lookup.
            attributes.xattrs.extend(self.options.quota_xattr("size").map(|name| (name, vec![0; 24].into())));
            attributes.xattrs.sort();
            report.quotas.push(Quota { project: Project { path: show(path), ..project.clone() }, gluster_id: *gluster_id });
            return DirIds { id: *gluster_id, ..new };
        }
        let limits @ [bytes, objects] = names.map(|name| decode(&attributes.xattrs.extract_if(.., |(own, _)| *own == name).next()?.1));
        if limits == [None, None] {
            return new;
        }
        match self.admit(path) {
            Ok(path) => {
                let project = Project { dir: new.id, path, is_displaced: false, parent: new.project, phase: Phase::Ready, bytes, objects };
                report.quotas.push(Quota { project, gluster_id: old_id });
                DirIds { project: ProjectId::of(new.id), ..new }
            }
            Err(why) => {
                report.left_behind.insert(format!("the quota of {} ({}): {why}", show(path), describe(limits)));
                new
            }
        }
    }

    /// The path of a new project, or why there can be none.
    fn admit(&mut self, path: &[u8]) -> Result<String, String> {
        let path = normalize(&format!("/{}", str::from_utf8(path).map_err(|_| "its path is not UTF-8")?))?;
        // The path is in two records, with its quotes escaped once and twice.
        self.records_bytes += RECORD_BYTES + 2 * path.len() + 4 * path.matches(['"', '\\']).count();
        if self.records_bytes <= RECORDS_BYTES_MAX { Ok(path) } else { Err("too many for one migration; set it again afterwards".into()) }
    }
}
