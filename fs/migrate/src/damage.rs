//! Finds the damaged copies of a file by the marks of scrubbers, and by GlusterFS's signatures.

use crate::format::Format;
use crate::migration::Migration;
use crate::protocol::{DAMAGED, Request};
use crate::replicas::{Replica, Unusable, Version, versions};
use anyhow::{Result, ensure};

/// Files that one error names.
const NAMED_MAX: usize = 100;

impl Migration<'_> {
    /// Fails if an agent is too old to report the scrubber's marks. It does not know this request either.
    pub(crate) fn require_damage_marks(&self) -> Result<()> {
        if self.plan.job.from == Format::Gluster {
            self.call_all::<Vec<bool>>(|_, _| Request::Verify(Vec::new()))?;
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
            if self.call::<Vec<bool>>(replica.brick, &Request::Verify(vec![replica.node.path.clone()]))?.contains(&false) {
                replica.node.mark(DAMAGED);
            }
        }
        Ok(versions(self.plan, replicas))
    }
}

/// The files whose current data exists only in damaged copies. They are collected, so that one run names them all.
#[derive(Default)]
pub(crate) struct DamagedFiles {
    count: u64,
    named: Vec<String>,
}

impl DamagedFiles {
    pub(crate) fn add(&mut self, path: &str, copy: &str) {
        self.count += 1;
        if self.named.len() < NAMED_MAX {
            self.named.push(format!("{path} ({copy})"));
        }
    }

    pub(crate) fn refuse(&self) -> Result<()> {
        ensure!(
            self.count == 0,
            "bit rot has left {} file(s) without a good, current copy: {}. Restore or remove them first. To accept a copy as it is, \
             remove its attributes trusted.bit-rot.* on the brick (setfattr -x)",
            self.count,
            self.named.join(", ")
        );
        Ok(())
    }
}
