//! The three levels of testing: what each builds, and what runs beside what.

use crate::process::{cargo, cargo_with_nice, join, run, timed};
use crate::programs::{Build, Program, Run};
use crate::report::Report;
use crate::targets::{Target, Workspace};
use crate::{prerequisites, setup};
use anyhow::{Context, Result, ensure};
use std::thread;

/// It has no deadlines in real time, so it runs beside the others at a lower priority.
const SIMULATOR: &str = "sim";

/// Programs with a few long tests that mostly wait. They run together; the rest run alone, because many of their tests have deadlines.
const CONCURRENT: [&str; 2] = ["tests/promises", "tests/suites"];

/// The packages that have doctests.
const DOCTESTED: &[&str] = &["brickraft-client", "brickraft-engine"];

/// The seeded testers on real processes: program, and test.
const TESTERS: [(&str, &str); 4] = [
    ("tests/fuse", "model::random_calls_give_the_same_results_as_on_ext4"),
    ("tests/integrations", "concurrent::hosts_that_share_files_lose_no_update"),
    ("tests/integrations", "life::two_sites_equal_the_model_through_a_life"),
    ("tests/volume", "faulty_disks::synced_data_survives_faulty_disks"),
];

/// Parts of the names of the whole-system tests that do more with BRICKRAFT_SOAK.
const LONG_VARIANTS: &[&str] = &[
    "a_cluster_is_upgraded",
    "a_new_authority_takes_over",
    "a_replicated_gluster_volume",
    "a_secure_cluster_is_changed",
    "crowd::",
    "dbench",
    "etcd_data_directory_moves_in",
    "etcd_snapshots_move_in",
    "faults::",
    "fsx",
    "grow::",
    "hung_disk::",
    "mounts_see_each_others_changes",
    "pjdfstest",
    "pythons_etcd3",
    "replace::",
    "snapshot_stress::limits",
    "snapshot_stress::postgres",
    "the_gluster_lab",
];

/// Runs the unit tests that a word selects, or else those of the changed crates, or else all of them.
pub(crate) fn check(word: Option<&str>) -> Result<()> {
    let (report, workspace, filters) = (Report::new(), Workspace::read()?, word.as_slice());
    let mut targets = workspace.matching(filters)?;
    targets.retain(|target| !target.is_system());
    ensure!(!targets.is_empty(), "only whole-system tests match; as root, run: cargo xtask test {}", filters.concat());
    let mut preferred = match word {
        Some(word) => targets.iter().copied().filter(|target| target.is_named(word)).collect(),
        None => workspace.changed(),
    };
    preferred.retain(|target| !target.is_system());
    let targets = if preferred.is_empty() { targets } else { preferred };
    eprintln!("xtask: checking {}", targets.iter().map(|target| &*target.label).collect::<Vec<_>>().join(" "));
    setup::component("clippy", "clippy-driver")?;
    for program in timed("build", || Build::default().compile(&workspace, &targets, &report))? {
        program.run(Run::new(&report, filters));
    }
    report.finish(filters)
}

/// Runs every kind of test. The unit tests are built, and the simulator runs, on the CPU time that the whole-system tests leave idle.
pub(crate) fn test(filters: &[&str]) -> Result<()> {
    let (report, workspace) = (Report::new(), Workspace::read()?);
    let (system, others): (Vec<_>, Vec<_>) = workspace.matching(filters)?.into_iter().partition(|target| target.is_system());
    if filters.is_empty() {
        timed("rustfmt", check_format)?;
    }
    let (build, each) = (Build { denies_warnings: filters.is_empty(), ..Build::large() }, Run::new(&report, filters));
    let system = prepare(&system, &[], || build.compile(&workspace, &system, &report))?;
    let (units, simulation) = thread::scope(|scope| {
        let background = scope.spawn(|| {
            let built = timed("build of the unit tests", || Build { nice: 19, ..build }.compile(&workspace, &others, &report));
            let (simulator, units): (Vec<_>, Vec<_>) = report.record(built).into_iter().flatten().partition(is_simulator);
            if filters.is_empty() {
                report.record(timed("clippy of benches", lint_benches));
            }
            (units, simulator.first().map(|program| program.run_captured(SIMULATOR, Run { nice: 19, ..each })))
        });
        let (concurrent, serial): (Vec<_>, Vec<_>) = system.iter().partition(|program| CONCURRENT.contains(&&*program.target.label));
        serial.iter().for_each(|program| program.run(each));
        for program in concurrent {
            scope.spawn(move || print_after(program, each));
        }
        join(background)
    });
    units.iter().for_each(|program| program.run(each));
    if filters.is_empty() {
        report.record(timed("doctests", || build.run_doctests(&workspace, DOCTESTED)));
    }
    let result = report.finish(filters);
    // CI expects a test program's result line at the end.
    print!("{}", simulation.unwrap_or_default());
    result
}

/// Runs, side by side: each tester on the optimized program, the simulator, the unit tests, and the long whole-system tests.
/// The tests that need soak follow.
pub(crate) fn soak(filters: &[&str]) -> Result<()> {
    let (report, workspace) = (Report::new(), Workspace::read()?);
    let targets = workspace.matching(filters)?;
    let build = Build { optimizes_simulator: true, ..Build::large() };
    let programs = prepare(&targets, setup::SOAK_PACKAGES, || build.compile(&workspace, &targets, &report))?;
    let env = [("BRICKRAFT_SOAK", "1".to_owned())];
    let each = Run { env: &env, is_soak: true, threads_per_core: 1, ..Run::new(&report, filters) };
    let tester = |&(label, test): &(&str, &'static str)| {
        Some((programs.iter().find(|program| program.target.label == label && program.matches(test, filters))?, test))
    };
    let testers: Vec<_> = TESTERS.iter().filter_map(tester).collect();
    let tester_env = if testers.is_empty() { Vec::new() } else { prepare_testers()? };
    thread::scope(|scope| {
        for (program, test) in testers {
            let (title, env) = (format!("{} tester", test.split("::").next().unwrap_or(test)), &tester_env);
            scope.spawn(move || print!("{}", program.run_captured(&title, Run { only: &|name, _| name == test, env, ..each })));
        }
        scope.spawn(|| {
            programs.iter().filter(|program| is_simulator(program)).for_each(|program| print_after(program, Run { nice: 5, ..each }))
        });
        scope.spawn(|| {
            let units = programs.iter().filter(|program| !program.target.is_system() && !is_simulator(program));
            units.for_each(|program| print_after(program, Run { nice: 2, ..each }));
        });
        let only = |name: &str, needs_soak: bool| {
            !needs_soak
                && TESTERS.iter().all(|(_, tester)| name != *tester)
                && (!filters.is_empty() || LONG_VARIANTS.iter().any(|part| name.contains(part)))
        };
        let system = programs.iter().filter(|program| program.target.is_system());
        system.for_each(|program| print_after(program, Run { only: &only, threads_per_core: 2, ..each }));
    });
    // Virtual machines and Kubernetes nodes would miss their deadlines beside all that.
    let env = [&env[..], &tester_env].concat();
    programs.iter().for_each(|program| program.run(Run { only: &|_, needs_soak| needs_soak, env: &env, ..each }));
    report.finish(filters)
}

/// Builds the optimized program unless the user has named one, and returns the testers' variables.
fn prepare_testers() -> Result<Vec<(&'static str, String)>> {
    const BINARY: &str = "BRICKRAFT_TESTER_BINARY";
    if std::env::var_os(BINARY).is_none() {
        timed("release build", || run(cargo().args(["build", "--quiet", "--release"])))?;
    }
    Ok(vec![
        (BINARY, std::path::absolute("target/release/brickraft")?.display().to_string()),
        ("BRICKRAFT_TESTER_SECONDS", "1800".into()),
        ("BRICKRAFT_TESTER_SEED", std::time::UNIX_EPOCH.elapsed()?.as_secs().to_string()),
        ("RUST_TEST_NOCAPTURE", "1".into()),
    ])
}

/// Builds, and meanwhile fetches what the whole-system tests among the targets need.
fn prepare<'a>(
    targets: &[&Target],
    packages: &[(&str, &str)],
    build: impl FnOnce() -> Result<Vec<Program<'a>>>,
) -> Result<Vec<Program<'a>>> {
    setup::component("clippy", "clippy-driver")?;
    if !targets.iter().any(|target| target.is_system()) {
        return timed("build", build);
    }
    prerequisites::released()?;
    timed("Debian packages", || setup::prepare_host(packages))?;
    thread::scope(|scope| {
        let fetching = scope.spawn(|| timed("tools, suites and images", setup::fetch));
        let programs = timed("build", build)?;
        join(fetching).map(|()| programs)
    })
}

fn check_format() -> Result<()> {
    setup::component("rustfmt", "rustfmt")?;
    for manifest in ["Cargo.toml", "benches/Cargo.toml"] {
        run(cargo().args(["fmt", "--manifest-path", manifest, "--all", "--check"])).context("`cargo fmt` fixes this")?;
    }
    Ok(())
}

/// The benchmarks are a workspace of their own, with many other dependencies.
fn lint_benches() -> Result<()> {
    let args = ["clippy", "--manifest-path=benches/Cargo.toml", "--quiet", "--all-targets", "--target-dir=target", "--", "-Dwarnings"];
    run(cargo_with_nice(19).args(args))
}

fn is_simulator(program: &Program) -> bool {
    program.target.label == SIMULATOR
}

/// Runs a program beside others, and prints its output in one piece.
fn print_after(program: &Program, run: Run) {
    print!("{}", program.run_captured(&program.target.label, run));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tests_that_soak_names_exist() {
        let workspace = Workspace::read().unwrap();
        for part in LONG_VARIANTS {
            assert!(workspace.matching(&[part]).unwrap().iter().any(|target| target.is_system()), "{part}");
        }
        for (label, test) in TESTERS {
            assert_eq!(workspace.matching(&[test]).unwrap()[0].label, label);
        }
    }
}
