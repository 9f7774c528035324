//! Finds the damaged copies of a file by the marks of scrubbers, GlusterFS's signatures, and our checksums.

use crate::format::Format;
use crate::migration::Migration;
use crate::names::Object;
use crate::parallel::in_parallel;
use crate::protocol::{DAMAGED, HAS_CHECKSUMS, Request, Verdict, WARNING};
use crate::replicas::{Replica, Unusable, Version, versions};
use anyhow::Result;
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};

/// Of one request.
const FILES_MAX: usize = 256;

impl Migration<'_> {
    /// Fails if an agent is too old to report the scrubber's marks. It does not know this request either.
    pub(crate) fn require_damage_marks(&self) -> Result<()> {
        if self.plan.job.from == Format::Gluster {
            self.call_all::<Vec<Verdict>>(|_, _| Request::Verify(Vec::new()))?;
        }
        Ok(())
    }

    /// Like [`versions`]. Copies are read and verified first if they conflict, or if one is to replace a damaged copy.
    pub(crate) fn verified_versions(&self, replicas: &mut [Replica]) -> Result<Result<Vec<Version>, Unusable>> {
        let found = versions(self.plan, replicas);
        let is_in_doubt = found.as_ref().is_ok_and(|found| found.len() > 1 || replicas.iter().any(Replica::is_damaged));
        if !is_in_doubt || self.plan.job.from != Format::Gluster {
            return Ok(found);
        }
        for replica in replicas.iter_mut().filter(|replica| !replica.is_damaged()) {
            if self.call::<Vec<Verdict>>(replica.brick, &Request::Verify(vec![replica.node.path.clone()]))?.contains(&Some(false)) {
                replica.node.mark(DAMAGED);
            }
        }
        Ok(versions(self.plan, replicas))
    }
}

/// Verifies the copies that have our checksums. Our bricks store no mark of damage, so all their data is read.
#[derive(Default)]
pub(crate) struct Verifier {
    /// Of the files with several names, by brick and inode. Each is read once.
    linked: HashMap<(usize, u64), Verdict>,
}

impl Verifier {
    /// Marks those that do not match. One that is in doubt is damaged if another one matches.
    pub(crate) fn verify(&mut self, migration: &Migration<'_>, objects: Vec<&mut Object>) -> Result<()> {
        let mut unknown = BTreeMap::<usize, BTreeMap<u64, &Bytes>>::new();
        for Replica { brick, node } in objects.iter().flat_map(|object| &object.replicas) {
            if node.is_marked(HAS_CHECKSUMS) && !self.linked.contains_key(&(*brick, node.inode)) {
                unknown.entry(*brick).or_default().insert(node.inode, &node.path);
            }
        }
        let verdicts = in_parallel(unknown, |(brick, files)| {
            let (mut paths, mut verdicts) = (files.values().copied().cloned(), Vec::<Verdict>::new());
            while paths.len() > 0 {
                verdicts.extend(migration.call::<Vec<Verdict>>(brick, &Request::Verify(paths.by_ref().take(FILES_MAX).collect()))?);
            }
            Ok(files.into_keys().map(move |inode| (brick, inode)).zip(verdicts))
        })?;
        let verdicts: HashMap<_, _> = verdicts.into_iter().flatten().collect();
        for Object { replicas, .. } in objects {
            let keys = replicas.iter().map(|replica| (replica.brick, replica.node.inode));
            let found: Vec<_> = keys.map(|key| verdicts.get(&key).or(self.linked.get(&key)).copied()).collect();
            let has_good_copy = found.contains(&Some(Some(true)));
            for (Replica { brick, node }, verdict) in replicas.iter_mut().zip(found) {
                let Some(verdict) = verdict else { continue };
                self.linked.extend((node.names > 1).then_some(((*brick, node.inode), verdict)));
                match migration.plan.job.from {
                    _ if verdict.unwrap_or(!has_good_copy) => {}
                    // Anyone may change a plain tree, and that leaves the checksums as they were.
                    Format::Plain => node.remark(WARNING, "has bit rot, or was changed since it left its volume; it is adopted as it is"),
                    _ => node.mark(DAMAGED),
                }
            }
        }
        Ok(())
    }
}
