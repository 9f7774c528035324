//! How mount(8) calls this program: `mount.brickraft SOURCE DIR [-sfnv] [-N NAMESPACE] [-o OPTIONS] [-t TYPE]`, and what it expects.

use super::Cli;
use super::print::Printer;
use anyhow::{Context, Result};
use clap::{Args, CommandFactory};
use std::ffi::OsString;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// The exit code for a mount that failed.
const MOUNT_FAILED: i32 = 32;

/// What its helpers are asked for besides.
#[derive(Debug, Args)]
pub(super) struct Called {
    /// Called by mount(8)
    #[arg(long, hide = true)]
    helper: bool,
    /// Do everything but mount
    #[arg(long, hide = true)]
    pub(super) fake: bool,
    /// Ignore unknown options
    #[arg(long, hide = true)]
    pub(super) sloppy: bool,
    /// Mount in the mount namespace of this process ID or namespace file
    #[arg(long, hide = true)]
    namespace: Option<PathBuf>,
}

impl Called {
    /// Carries `mount` out, in the right namespace, and ends the process as mount(8) wants it.
    pub(super) fn carry_out(&self, print: Printer, mount: impl FnOnce() -> Result<()>) -> Result<()> {
        let done = self.enter().and_then(|()| mount());
        if let Err(e) = &done
            && self.helper
        {
            print.error(e);
            std::process::exit(MOUNT_FAILED);
        }
        done
    }

    fn enter(&self) -> Result<()> {
        let Some(name) = &self.namespace else { return Ok(()) };
        let is_process = name.to_str().is_some_and(|n| n.parse::<u32>().is_ok());
        let path = if is_process { PathBuf::from(format!("/proc/{}/ns/mnt", name.display())) } else { name.clone() };
        let what = || format!("enter the mount namespace {}", path.display());
        let space = File::open(&path).with_context(what)?;
        rustix::thread::move_into_link_name_space(space.as_fd(), Some(rustix::thread::LinkNameSpaceType::Mount)).with_context(what)
    }

    /// This program's file, for the process that serves the mount.
    pub(super) fn program(&self) -> Result<PathBuf> {
        match self.namespace {
            // Its own name may lead to nothing there.
            Some(_) => Ok("/proc/self/exe".into()),
            None => std::env::current_exe().context("find the path of this executable"),
        }
    }
}

/// A helper's line: its names, and the rest as our own commands take it. Flags that mount(8) knows and nobody needs are passed over.
pub(super) fn words(args: impl IntoIterator<Item = OsString>) -> (Vec<OsString>, Vec<OsString>) {
    let (mut names, mut rest) = (Vec::new(), vec!["--helper".into()]);
    let mut args = args.into_iter().skip(1);
    while let Some(arg) = args.next() {
        match arg.to_str() {
            Some("-o") => rest.extend([Some("-o".into()), args.next()].into_iter().flatten()),
            Some("-N") => rest.extend([Some("--namespace".into()), args.next()].into_iter().flatten()),
            Some("-t") => drop(args.next()),
            Some(flags) if flags.len() > 1 && flags.starts_with('-') && flags[1..].chars().all(|c| "sfnv".contains(c)) => {
                rest.extend(flags.contains('f').then(|| "--fake".into()));
                rest.extend(flags.contains('s').then(|| "--sloppy".into()));
            }
            _ => names.push(arg),
        }
    }
    (names, rest)
}

/// Whether this is `brickraft SOURCE DIR [-o OPTIONS]`: so mount.fuse(8) calls the program that a type is named after, which mount(8) turns to where
/// there is no helper of ours. `mount.fuse.brickraft` counts too: either way the type may be that of a volume or of a union.
pub(super) fn by_mount_fuse(args: &[OsString]) -> bool {
    let [program, source, dir, rest @ ..] = args else { return false };
    if Path::new(program).ends_with("mount.fuse.brickraft") {
        return true;
    }
    let is_line = Path::new(program).ends_with("brickraft")
        && dir.to_str().is_some_and(|d| d.starts_with('/'))
        && rest.first().is_none_or(|o| o == "-o");
    is_line && source.to_str().is_none_or(|s| !s.starts_with('-') && Cli::command().find_subcommand(s).is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> Vec<OsString> {
        text.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn the_flags_of_mount_are_understood() {
        let (names, rest) = words(line("mount.x h:v /m -sfn -N /proc/7/ns/mnt -v -o ro,_netdev -t fuse.x"));
        assert_eq!((names, rest), (line("h:v /m"), line("--helper --fake --sloppy --namespace /proc/7/ns/mnt -o ro,_netdev")));
    }

    #[test]
    fn mount_fuse_is_told_from_people() {
        for called in
            ["brickraft h:vol /m -o rw", "brickraft none /m -o rw,remount", "brickraft h:vol /m", "/sbin/mount.fuse.brickraft h:vol /m -n"]
        {
            assert!(by_mount_fuse(&line(called)), "{called}");
        }
        for called in
            ["brickraft", "brickraft mount h:vol /m", "brickraft union /m -o br=/a", "brickraft --json /m -o", "brickraft vol info x"]
        {
            assert!(!by_mount_fuse(&line(called)), "{called}");
        }
    }
}
