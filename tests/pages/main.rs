//! The pages are true: their links resolve, the tests that docs/ names exist, and the house rules that a machine can check hold.

mod layers;
mod links;

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the package is tests/api")
}

/// The files below `dir` with this extension, but for hidden and built ones.
fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut out = Vec::new();
    for entry in fs::read_dir(dir).expect("read a directory").map(|e| e.expect("entry").path()) {
        let name = entry.file_name().expect("a name").to_string_lossy();
        if name.starts_with('.') || name == "target" {
            continue;
        }
        if entry.is_dir() {
            out.extend(files(&entry, extension));
        } else if entry.extension().is_some_and(|e| e == extension) {
            out.push(entry);
        }
    }
    out
}

fn sources() -> Vec<PathBuf> {
    ["driver", "engine", "net", "fs", "client", "management", "csi", "sim", "cli", "src", "tests", "xtask"]
        .iter()
        .flat_map(|dir| files(&root().join(dir), "rs"))
        .collect()
}

#[test]
fn every_promise_names_a_test_that_exists() {
    let mut named = 0;
    for path in files(&root().join("docs"), "md") {
        let page = fs::read_to_string(&path).expect("read a page");
        let place = path.strip_prefix(root()).expect("below the root").display();
        for word in page.split('`') {
            let Some((file, test)) = word.split_once("::").filter(|(file, _)| file.ends_with(".rs")) else { continue };
            let source = fs::read_to_string(root().join(file)).unwrap_or_else(|e| panic!("{place} names {file}: {e}"));
            let found = source
                .split("#[test]")
                .skip(1)
                .any(|after| after.split_once("fn ").is_some_and(|(_, name)| name.starts_with(&format!("{test}()"))));
            assert!(found, "{place} names {file}::{test}, which is not a test there");
            named += 1;
        }
    }
    assert!(named >= 100, "only {named} promises name a test");
}

#[test]
fn unsafe_code_stands_where_the_architecture_says() {
    for path in sources() {
        let place = path.strip_prefix(root()).expect("below the root").to_string_lossy().into_owned();
        let source = fs::read_to_string(&path).expect("read");
        let word = concat!("uns", "afe {");
        assert!(
            !source.contains(word)
                || place.starts_with("engine/src/io/uring")
                || place == "fs/brick/src/store/dir/thread_usage.rs"
                || [
                    "driver/src/memory.rs",
                    "fs/brick/src/store/dir/xattr_at.rs",
                    "fs/brick/src/store/extents/ioctl.rs",
                    "fs/union/src/watch/handle.rs",
                    "net/transport/src/resolver.rs",
                    "perf/src/fleet/host.rs",
                    "perf/src/path/fuse.rs",
                    "perf/src/path/ring.rs",
                    "perf/src/rack/delay.rs",
                    "sim/src/os/scheduler.rs",
                    "fs/fuse/src/kernel_cache/raise_size.rs",
                    "tests/fuse/model/mapping.rs"
                ]
                .contains(&&*place),
            "{place} has unsafe code"
        );
    }
}

/// Tests share a process: what one has open would stay open in the daemons of the others, and its mount busy.
#[test]
fn no_test_leaves_its_descriptors_to_children() {
    for path in sources().into_iter().filter(|path| path.starts_with(root().join("tests"))) {
        for line in fs::read_to_string(&path).expect("read").lines().filter(|line| line.contains("Mode::")) {
            let opens = line.contains("open(") || line.contains("openat(");
            assert!(!opens || line.contains("CLOEXEC"), "{}: add OFlags::CLOEXEC to {}", path.display(), line.trim());
        }
    }
}

#[test]
fn no_source_file_has_outgrown_its_purpose() {
    const LINES_MAX: usize = 800;
    for path in sources() {
        let lines = fs::read_to_string(&path).expect("read").lines().count();
        assert!(lines <= LINES_MAX, "{} has {lines} lines; split it by role", path.display());
    }
}

#[test]
fn each_direct_dependency_is_explained() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).expect("Cargo.toml");
    let section = manifest.split("[workspace.dependencies]\n").nth(1).expect("the section").split("\n[").next().expect("its lines");
    // One reason does for a family: tonic, tonic-prost.
    let mut explained = "none";
    for line in section.lines().filter(|l| !l.is_empty() && !l.starts_with("brickraft")) {
        if line.starts_with('#') {
            explained = "";
            continue;
        }
        let name = line.split(' ').next().expect("a name");
        assert!(name.starts_with(explained), "Cargo.toml does not say above it why {name}");
        explained = if explained.is_empty() { name } else { explained };
    }
}

/// `cargo install --git URL brickraft` looks for that name in every manifest of the repository; `cargo install --path .` takes the root's.
#[test]
fn the_root_is_the_only_package_named_brickraft() {
    let is_ours = |path: &PathBuf| fs::read_to_string(path).expect("read").contains("[package]\nname = \"brickraft\"\n");
    let found: Vec<PathBuf> = files(root(), "toml").into_iter().filter(|path| path.ends_with("Cargo.toml") && is_ours(path)).collect();
    assert_eq!(found, [root().join("Cargo.toml")]);
    assert!(root().join("src/main.rs").exists() && !root().join("src/bin").exists(), "the package must have one program");
}

#[test]
fn the_client_library_depends_on_nothing_of_the_servers_or_of_fuse() {
    let arguments = ["tree", "--offline", "--package=brickraft-client", "--edges=no-dev", "--prefix=none"];
    let mut cargo = std::process::Command::new(env!("CARGO"));
    // This setting could add the features of the whole workspace.
    cargo.env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION");
    let tree = cargo.args(arguments).current_dir(root()).output().expect("run cargo tree");
    let text = String::from_utf8_lossy(&tree.stdout);
    let has = |name| text.lines().any(|line| line.split(' ').next() == Some(name));
    assert!(has("brickraft-volume"), "{}", String::from_utf8_lossy(&tree.stderr));
    for name in ["tonic", "redb", "fuser", "io-uring", "hyper"] {
        assert!(!has(name), "see: cargo tree -p brickraft-client --invert {name}");
    }
}
