//! The test programs of the workspace, and which of them a word or a change concerns. Nothing here compiles anything.

use crate::process::{cargo, stdout};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A library, binary or integration test that Cargo can build as a test program.
#[derive(Debug)]
pub(crate) struct Target {
    /// Its directory in the repository without `/src`, such as `fs/volume` or `tests/volume`.
    pub(crate) label: String,
    /// The root of its module tree.
    pub(crate) source: PathBuf,
    /// The directory of its package.
    pub(crate) package_dir: PathBuf,
    package: String,
    name: String,
    /// `lib`, `bin`, `test` or `example`.
    kind: String,
}

impl Target {
    fn parse(root: &str, package: &Value, target: &Value) -> Option<Self> {
        let source = Path::new(target["src_path"].as_str()?);
        let dir = source.parent()?.canonicalize().ok()?;
        Some(Self {
            label: dir.strip_prefix(root).ok()?.to_str()?.trim_end_matches("/src").into(),
            source: source.into(),
            package_dir: Path::new(package["manifest_path"].as_str()?).parent()?.into(),
            package: package["name"].as_str()?.into(),
            name: target["name"].as_str()?.into(),
            kind: target["kind"][0].as_str()?.into(),
        })
    }

    pub(crate) fn is_library(&self) -> bool {
        self.kind == "lib"
    }

    /// Whether it drives the real binary, as root.
    pub(crate) fn is_system(&self) -> bool {
        self.package == "brickraft" && self.kind == "test"
    }

    /// Whether the word is its name or its package's, or a directory that it lies in.
    pub(crate) fn is_named(&self, word: &str) -> bool {
        word == self.name || word == self.package || format!("/{}/", self.label).contains(&format!("/{}/", word.trim_end_matches('/')))
    }

    /// Whether its sources seem to have a test with the word in its path or name.
    fn mentions(&self, word: &str) -> bool {
        self.source.parent().is_some_and(|dir| has_test(dir, "tests", word))
    }
}

fn has_test(path: &Path, modules: &str, word: &str) -> bool {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flatten().any(|entry| has_test(&entry.path(), &format!("{modules} {}", entry.file_name().display()), word));
    }
    let source = fs::read_to_string(path).unwrap_or_default();
    let tests = ["#[test]", "#[tokio::test"].into_iter().flat_map(|attribute| source.split(attribute).skip(1));
    let mut names = tests.filter_map(|after| after.split_once("fn ")?.1.split('(').next());
    names.any(|name| word.split("::").all(|part| name.contains(part) || modules.contains(part)))
}

/// All targets.
pub(crate) struct Workspace(Vec<Target>);

impl Workspace {
    /// Asks Cargo.
    pub(crate) fn read() -> Result<Self> {
        let metadata: Value = serde_json::from_str(&stdout(cargo().args(["metadata", "--no-deps", "--format-version=1"]))?)?;
        let root = metadata["workspace_root"].as_str().context("cargo metadata names no workspace")?;
        let mut targets = Vec::new();
        for package in metadata["packages"].as_array().into_iter().flatten() {
            for target in package["targets"].as_array().into_iter().flatten().filter(|target| target["kind"][0] != "custom-build") {
                targets.push(Target::parse(root, package, target).with_context(|| format!("read the target {target}"))?);
            }
        }
        targets.sort_by(|a, b| a.label.cmp(&b.label));
        Ok(Self(targets))
    }

    /// The targets that one of the words names, or that have such a test. Without a word, all of them.
    pub(crate) fn matching(&self, words: &[&str]) -> Result<Vec<&Target>> {
        let matches = |target: &Target, word: &str| target.is_named(word) || target.mentions(word);
        for word in words {
            let labels = || Vec::from_iter(self.0.iter().map(|target| &*target.label).collect::<BTreeSet<_>>()).join(" ");
            ensure!(
                self.0.iter().any(|target| matches(target, word)),
                "{word:?} is neither part of a test's name nor one of: {}",
                labels()
            );
        }
        Ok(self.0.iter().filter(|target| words.is_empty() || words.iter().any(|word| matches(target, word))).collect())
    }

    /// The targets that hold uncommitted changes. Without git there are none.
    pub(crate) fn changed(&self) -> Vec<&Target> {
        let status = stdout(Command::new("git").args(["status", "--porcelain", "--no-renames", "-uall"]).stderr(Stdio::null()));
        let status = status.unwrap_or_default();
        let labels: BTreeSet<&str> = status.lines().filter_map(|line| self.owner(line.get(3..)?)).collect();
        self.0.iter().filter(|target| labels.contains(&*target.label)).collect()
    }

    /// The label of the target that tests a file.
    fn owner(&self, file: &str) -> Option<&str> {
        let file = Path::new(if file.ends_with(".md") { "tests/pages" } else { file });
        self.0.iter().map(|target| &*target.label).filter(|label| file.starts_with(label)).max_by_key(|label| label.len())
    }

    /// The arguments of `cargo test` that build only these targets, with the features of the whole workspace.
    ///
    /// With `--package`, dependencies would get fewer features and be compiled again. But `--lib` takes no name, so packages with
    /// other libraries must be excluded. xtask has no library, and its optional dependency on the product brings their features back.
    pub(crate) fn cargo_arguments(&self, targets: &[&Target]) -> Vec<String> {
        let (libraries, others): (Vec<&Target>, Vec<_>) = targets.iter().partition(|target| target.is_library());
        let mut arguments = vec!["--workspace".to_owned()];
        arguments.extend(others.iter().map(|target| format!("--{}={}", target.kind, target.name)));
        if !libraries.is_empty() {
            let is_unwanted = |other: &&Target| other.is_library() && targets.iter().all(|target| target.package != other.package);
            arguments.extend(self.0.iter().filter(is_unwanted).map(|other| format!("--exclude={}", other.package)));
            arguments.extend(["--lib", "--features=xtask/brickraft"].map(String::from));
        }
        arguments
    }
}

#[cfg(test)]
mod tests {
    use super::Workspace;

    #[test]
    fn words_and_files_lead_to_their_targets() {
        let workspace = Workspace::read().unwrap();
        let labels = |word| workspace.matching(&[word]).map(|found| found.iter().map(|target| &*target.label).collect::<Vec<_>>());
        assert_eq!(labels("fs/volume/").unwrap(), ["fs/volume"]);
        assert_eq!(labels("targets::tests::words_and_files").unwrap(), ["xtask"]);
        assert!(labels("no_such_word").is_err());
        let owners = ["fs/volume/src/lib.rs", "fs/src/lib.rs", "perf/README.md", "Cargo.lock"].map(|file| workspace.owner(file));
        assert_eq!(owners, [Some("fs/volume"), Some("fs"), Some("tests/pages"), None]);
    }
}
