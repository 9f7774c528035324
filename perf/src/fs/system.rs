//! The systems by name, and their packages.

use crate::command::run;
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum System {
    /// Three servers, two bricks in each group
    Brickraft,
    /// One glusterd, a brick process for each brick
    Gluster,
    /// One master, two chunk servers in each group
    Moose,
    /// One monitor, one metadata server, an OSD for each disk (rack only)
    Ceph,
    /// A directory: one copy, no server
    Ext4,
    /// The build of brickraft that `--against` names
    #[value(skip)]
    Before,
}

/// Programs, and the packages of Debian that have them.
pub(crate) type Packages = &'static [(&'static str, &'static str)];

/// What the works run.
pub(super) const WORKS: Packages =
    &[("/usr/bin/git", "git"), ("/usr/bin/sqlite3", "sqlite3"), ("/usr/bin/dbench", "dbench"), ("/usr/bin/python3", "python3")];

/// Says whether a package may start its services: <https://people.debian.org/~hmh/invokerc.d-policyrc.d-specification.txt>.
const POLICY: &str = "/usr/sbin/policy-rc.d";
/// Its answer for "no".
const FORBIDDEN: i32 = 101;

impl System {
    /// The systems of the `fs` command.
    pub(crate) const ALL: [Self; 4] = [Self::Brickraft, Self::Gluster, Self::Moose, Self::Ext4];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Brickraft => "brickraft",
            Self::Gluster => "GlusterFS",
            Self::Moose => "MooseFS",
            Self::Ceph => "CephFS",
            Self::Ext4 => "ext4",
            Self::Before => "before",
        }
    }

    /// How many copies there are of each file.
    pub(super) fn copies(self) -> u64 {
        if self == Self::Ext4 { 1 } else { 2 }
    }

    fn packages(self) -> Packages {
        match self {
            Self::Gluster => &[("/usr/sbin/glusterd", "glusterfs-server"), ("/usr/sbin/mount.glusterfs", "glusterfs-client")],
            Self::Moose => &[
                ("/usr/sbin/mfsmaster", "moosefs-master"),
                ("/usr/sbin/mfschunkserver", "moosefs-chunkserver"),
                ("/usr/bin/mfsmount", "moosefs-client"),
            ],
            Self::Ceph => &[
                ("/usr/bin/ceph-mon", "ceph-mon"),
                ("/usr/bin/ceph-osd", "ceph-osd"),
                ("/usr/bin/ceph-mds", "ceph-mds"),
                ("/usr/bin/ceph-fuse", "ceph-fuse"),
            ],
            Self::Brickraft | Self::Ext4 | Self::Before => &[],
        }
    }

    /// Name and version in words.
    pub(crate) fn version(self, brickraft: &Path) -> String {
        let said = |command: &mut Command| {
            let out = command.output().map(|o| String::from_utf8_lossy(&o.stdout).trim().to_owned());
            out.unwrap_or_default()
        };
        match (self, self.packages().first()) {
            (_, Some((_, package))) => {
                format!("{} {}", self.name(), said(Command::new("dpkg-query").args(["-W", "-f=${Version}", package])))
            }
            (Self::Brickraft, None) => said(Command::new(brickraft).arg("--version")),
            (Self::Before, None) => "the baseline of `--against` or `--quota`".into(),
            (_, None) => "ext4 of the kernel".into(),
        }
    }
}

/// Installs what is missing from Debian, and lets no service of it start.
pub(crate) fn install(systems: &[System], tools: Packages) -> Result<()> {
    let all = systems.iter().flat_map(|s| s.packages()).chain(tools);
    let missing: Vec<&str> = all.filter(|(program, _)| !Path::new(program).exists()).map(|(_, package)| *package).collect();
    if missing.is_empty() {
        return Ok(());
    }
    eprintln!("installing {}", missing.join(", "));
    let own = !Path::new(POLICY).exists();
    if own {
        fs::write(POLICY, format!("#!/bin/sh\nexit {FORBIDDEN}\n")).with_context(|| format!("write {POLICY}"))?;
        fs::set_permissions(POLICY, fs::Permissions::from_mode(0o755))?;
    }
    let installed = without_services(&missing);
    if own {
        fs::remove_file(POLICY).with_context(|| format!("remove {POLICY}"))?;
    }
    installed
}

fn without_services(packages: &[&str]) -> Result<()> {
    let answer = Command::new(POLICY).args(["glusterd", "start"]).status().with_context(|| format!("run {POLICY}"))?;
    ensure!(answer.code() == Some(FORBIDDEN), "{POLICY} lets services start: install {} yourself, and stop them", packages.join(" "));
    let apt = |words: &[&str]| run(Command::new("apt-get").args(words).env("DEBIAN_FRONTEND", "noninteractive").stdout(Stdio::null()));
    apt(&["update", "-qq"])?;
    apt(&[&["install", "-y", "-qq", "--no-install-recommends"], packages].concat())
}
