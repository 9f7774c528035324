//! An image build by buildah, with the system under test as its storage.

use super::systems::Place;
use super::work::timed;
use crate::command::run;
use anyhow::Result;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::{Command, Stdio};

/// Each step is committed as a layer. The host's /usr provides the programs, so no registry is needed.
const CONTAINERFILE: &str = "FROM scratch
COPY root /
RUN tar -xf /tree.tar
RUN tar -cf - share | cksum && find share -type f -print0 | sort -z | sed -zn '1~10p' | xargs -0 chmod g+w,o-r
RUN rm -r share
";

pub(super) fn build(at: &mut Place<'_>) -> Result<Option<f64>> {
    let scratch = tempfile::tempdir_in(at.lower.dir.join("..").canonicalize()?)?;
    let path = |name: &str| scratch.path().join(name);
    let mut buildah = Command::new("buildah");
    buildah.arg("--root").arg(path("storage")).arg("--runroot").arg(path("run")).args(["--storage-driver", "overlay"]);
    if at.system != super::System::Overlayfs {
        let Some(line) = at.mount_program() else { return Ok(None) };
        fs::write(path("mount"), format!("#!/bin/sh\nexec {line} \"$@\"\n"))?;
        fs::set_permissions(path("mount"), fs::Permissions::from_mode(0o755))?;
        buildah.arg(format!("--storage-opt=overlay.mount_program={}", path("mount").display()));
    }
    fs::create_dir_all(path("context/root/usr"))?;
    for name in ["bin", "lib", "lib64"] {
        symlink(format!("usr/{name}"), path("context/root").join(name))?;
    }
    fs::write(path("context/Containerfile"), CONTAINERFILE)?;
    run(Command::new("tar").arg("-cf").arg(path("tree.tar")).arg("-C").arg(&at.lower.dir).arg("share"))?;
    // This also syncs the archive.
    at.fresh()?;
    buildah.args(["build", "--quiet", "--layers", "--pull-never", "--isolation=chroot", "--volume=/usr:/usr:ro"]);
    buildah.arg(format!("--volume={}:/tree.tar:ro", path("tree.tar").display())).arg(path("context"));
    timed(|| run(buildah.env("TMPDIR", scratch.path()).stdout(Stdio::null())))
}
