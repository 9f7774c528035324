//! The project's own chores. [`USAGE`] lists them, and tests/README.md describes the three levels of testing.

mod deb;
mod levels;
mod log;
mod prerequisites;
mod process;
mod programs;
mod report;
mod setup;
mod suites;
mod targets;

use anyhow::{Context, Result, bail};
use process::{cargo, run};
use std::path::Path;
use std::process::ExitCode;

const USAGE: &str = "usage: cargo xtask COMMAND
  check [WORD]      unit tests, without root: of a crate or directory, or with WORD in their names (default: of the changed crates)
  test [FILTER...]  every kind of test with few seeds, rustfmt and clippy; needs root
  soak [FILTER...]  many seeds, all mutations, the long runs; needs root
  setup             only install what the tests need
  suites [etcd-client|etcd3]  the test suites of etcd's clients
  deb               build the Debian package";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.iter().any(|a| a == "--help" || a == "-h") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    match dispatch(&args.iter().map(String::as_str).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("xtask: {e:#}");
            ExitCode::from(1)
        }
    }
}

fn dispatch(args: &[&str]) -> Result<()> {
    if let Some(option) = args.iter().find(|arg| arg.starts_with('-')) {
        bail!("unknown option {option}\n{USAGE}");
    }
    if let Some(own) = std::env::var_os("CARGO_MANIFEST_DIR") {
        std::env::set_current_dir(Path::new(&own).join("..")).context("enter the root of the workspace")?;
    }
    match args {
        ["check"] => levels::check(None),
        ["check", word] => levels::check(Some(word)),
        ["test", filters @ ..] => levels::test(filters),
        ["soak", filters @ ..] => levels::soak(filters),
        ["setup"] => setup::prepare_host(&[]).and_then(|()| setup::fetch()),
        ["suites"] => levels::test(&["tests/suites"]),
        ["suites", "etcd-client"] => levels::test(&["the_crate_etcd_client"]),
        ["suites", "etcd3"] => levels::test(&["pythons_etcd3"]),
        ["deb"] => make_deb(),
        _ => bail!("{USAGE}"),
    }
}

/// Builds the program, and a package of it.
fn make_deb() -> Result<()> {
    run(cargo().args(["build", "--profile", "dist", "--bin", "brickraft"]))?;
    let package = deb::build(Path::new("target/dist/brickraft"), Path::new("target/package"), Path::new("target/debian"), "-Zxz")?;
    println!("{}", package.display());
    Ok(())
}
