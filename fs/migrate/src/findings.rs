//! Collects what stops a migration, so that one dry run names it all.

use crate::format::{Format, SELINUX_LABEL};
use crate::migration::{Plan, Report};
use crate::protocol::{HAS_CHECKSUMS, OBSTACLE, WARNING};
use crate::replicas::Replica;
use anyhow::{Result, ensure};

/// Objects of one kind that an error names.
const NAMED_MAX: usize = 100;

const LABELS: &str = "SELinux labels: they stay in the attribute trusted.glusterfs.selinux, without effect";
const CHECKSUMS: &str = "the former brick's checksums. Those of files above 128 KiB were deleted with its volume, and cannot be verified";

#[derive(Default)]
struct List {
    count: u64,
    named: Vec<String>,
}

impl List {
    fn add(&mut self, text: String) {
        self.count += 1;
        if self.named.len() < NAMED_MAX {
            self.named.push(text);
        }
    }
}

#[derive(Default)]
pub(crate) struct Findings {
    /// The files whose current data exists only in damaged copies.
    damaged: List,
    obstacles: List,
}

impl Findings {
    pub(crate) fn add_damaged(&mut self, path: &str, copy: &str) {
        self.damaged.add(format!("{path} ({copy})"));
    }

    /// Takes a copy's obstacles. What does not stop the migration goes into `report`.
    pub(crate) fn examine(&mut self, plan: &Plan, replica @ Replica { node, .. }: &Replica, report: &mut Report) {
        node.remarks(OBSTACLE).for_each(|text| self.obstacles.add(format!("{} {text}", replica.location(plan))));
        node.remarks(WARNING).for_each(|text| report.note(format!("warning: {} {text}", replica.location(plan))));
        report.left_behind.extend(match plan.job.from {
            Format::Gluster if node.attributes.xattrs.iter().any(|(name, _)| name == SELINUX_LABEL) => Some(LABELS.into()),
            Format::Plain if node.is_marked(HAS_CHECKSUMS) => Some(CHECKSUMS.into()),
            _ => None,
        });
    }

    /// Fails if anything was found in bricks of the format `from`.
    pub(crate) fn refuse(&self, from: Format, is_dry_run: bool) -> Result<()> {
        let Self { damaged, obstacles } = self;
        let (repair, attributes) = match from {
            Format::Brickraft => (
                "Run `brickraft volume scrub`, and restore or remove those that remain",
                "trusted.brickraft.ck and .sum, and cut trusted.brickraft.gfid to 16 bytes,",
            ),
            _ => ("Restore or remove them first", "trusted.bit-rot.*"),
        };
        let mut errors = Vec::new();
        if damaged.count > 0 {
            errors.push(format!(
                "bit rot has left {} file(s) without a good, current copy: {}. {repair}. To accept a copy as it is, remove its \
                 attributes {attributes} on the brick (setfattr -x)",
                damaged.count,
                damaged.named.join(", ")
            ));
        }
        // While staging, link counts include our own links, and the kernel refuses what is impossible.
        if obstacles.count > 0 && is_dry_run {
            errors.push(format!("{} object(s) cannot be converted:\n  {}", obstacles.count, obstacles.named.join("\n  ")));
        }
        ensure!(errors.is_empty(), errors.join("\n"));
        Ok(())
    }
}
