//! Compares a workspace with the list of a release.

use crate::facts::{self, REQUIRES};
use crate::names::{Target, Workspace};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

/// Crates whose types the releases name, each with our name for the version that they used. Another version's types are other types.
const OLD_VERSIONS: [(&str, &str); 4] =
    [("jsonwebtoken", "jsonwebtoken11"), ("postcard", "postcard1"), ("rand", "rand09"), ("redb", "redb4")];

/// The API as it is now.
struct Api {
    facts: BTreeMap<String, Vec<String>>,
    /// The public names of items, each with the item's own name. A renamed item keeps its former name in this way.
    aliases: BTreeSet<(String, String)>,
}

impl Api {
    fn of(workspace: &Workspace) -> Self {
        let (mut api, mut known) = (Self { facts: BTreeMap::new(), aliases: BTreeSet::new() }, BTreeMap::new());
        for (path, target) in &workspace.public {
            let facts = known.entry(target).or_insert_with(|| facts::of(workspace, target));
            api.facts.entry(path.clone()).or_default().extend_from_slice(facts);
            if let (Target::Item(item), Some((_, name))) = (target, path.rsplit_once("::")) {
                api.aliases.insert((name.into(), workspace.items[*item].1.clone()));
            }
        }
        api
    }

    fn implies(&self, new: &str, old: &str) -> bool {
        if let (Some(new), Some(old)) = (new.strip_prefix(REQUIRES), old.strip_prefix(REQUIRES)) {
            return new.split_terminator(", ").all(|name| old.split(", ").any(|before| before == name));
        }
        let is_mark = |c: char| !c.is_alphanumeric() && c != '_';
        let is_same = |(old, new): (&str, &str)| old == new || self.aliases.contains(&(old.into(), new.into()));
        old.matches(is_mark).eq(new.matches(is_mark)) && old.split(is_mark).zip(new.split(is_mark)).all(is_same)
    }

    /// The lines of a list that no longer hold. Of an item or a variant that is gone, only the first.
    fn breaks<'l>(&self, list: &'l str) -> BTreeSet<&'l str> {
        let (mut broken, mut gone) = (BTreeSet::new(), Vec::<String>::new());
        for line in list.lines() {
            let (path, old) = line.split_once('\t').expect("a path and a fact");
            let now = self.facts.get(path);
            let holds = now.is_some_and(|now| now.iter().any(|new| new == old) || now.iter().any(|new| self.implies(new, old)));
            if !holds && !gone.iter().any(|prefix| line.starts_with(prefix)) {
                broken.insert(line.trim_end());
                gone.extend(if now.is_none() { vec![format!("{path}\t"), format!("{path}::")] } else { vec![format!("{line}, ")] });
            }
        }
        broken
    }
}

/// `COMMIT.broken` lists what later releases have already broken. Nothing may be added there.
#[test]
fn the_public_api_of_each_release_is_kept() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let api = Api::of(&Workspace::read(&here.join("../..")).unwrap());
    let files = fs::read_dir(here.join("releases")).unwrap().map(|entry| entry.unwrap().path());
    let (mut problems, mut count) = (Vec::new(), 0);
    for file in files.filter(|file| file.extension().is_some_and(|extension| extension == "xz")) {
        let unpacked = Command::new("xz").arg("-dc").arg(&file).output().expect("run xz");
        assert!(unpacked.status.success(), "unpack {}", file.display());
        let (list, release) = (String::from_utf8(unpacked.stdout).unwrap(), file.file_stem().unwrap().display());
        let list = OLD_VERSIONS.iter().fold(list, |list, (name, ours)| list.replace(&format!("{name}::"), &format!("{ours}::")));
        let known = fs::read_to_string(file.with_extension("broken")).unwrap_or_default();
        let (known, broken) = (known.lines().filter(|line| line.contains('\t')).collect(), api.breaks(&list));
        problems.extend(broken.difference(&known).map(|line| format!("{release} had: {line}")));
        problems.extend(known.difference(&broken).map(|line| format!("remove from {release}.broken: {line}")));
        count += list.lines().count();
    }
    assert!(count > 10_000, "the lists have only {count} lines");
    assert!(problems.is_empty(), "keep these, and add new items beside them (tests/README.md):\n{}\n", problems.join("\n"));
}

const SAMPLE: &str = "
    mod inner {
        use std::io::Result;
        #[derive(Clone, Debug)] pub struct Open { pub a: u8 }
        pub struct Closed { pub b: u8, c: u8 }
        pub enum Choice { One, Two { x: u8 } }
        #[non_exhaustive] pub enum Growing { First }
        pub trait Store: Send { fn needed(&self); fn provided(&self) {} }
        pub fn open(name: &str) -> Result<Open> {}
        pub fn unreachable() {}
    }
    mod methods { impl crate::Open { pub const fn new(size: u32) -> Self {} } }
    pub use inner::{Choice, Closed, Growing, Open, Store, open};
    pub mod former { pub use super::numbers::*; }
    mod numbers {
        macro_rules! numbers { ($($name:ident),*) => { $(pub struct $name(pub u64);)* }; }
        numbers!(Term, Index);
    }";

/// What breaks in the sample when its source becomes `changed`.
fn breaks_of(changed: &str) -> String {
    assert_ne!(changed, SAMPLE);
    let [before, after] = [SAMPLE, changed].map(|source| {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("src")).unwrap();
        fs::write(dir.path().join("Cargo.toml"), "[package]\nname = \"s\"\n").unwrap();
        fs::write(dir.path().join("src/lib.rs"), source).unwrap();
        Workspace::read(dir.path()).unwrap()
    });
    Vec::from_iter(Api::of(&after).breaks(&crate::list(&before))).join("\n")
}

#[test]
fn each_kind_of_break_is_found() {
    for (old, new, expected) in [
        (", open}", "}", "s::open\tfn (&str) -> std::io::Result<Open>"),
        ("std::io::Result", "anyhow::Result", "s::open\tfn (&str) -> std::io::Result<Open>"),
        ("size: u32", "size: u64", "s::Open\tfn new(u32) -> Open"),
        ("pub const fn", "pub fn", "s::Open\tconst fn new"),
        ("Clone, ", "", "s::Open\timpl Clone"),
        ("a: u8", "a: u8, pub more: u8", "s::Open\tall fields: a"),
        ("a: u8", "a: u8, private: u8", "s::Open\tall fields: a"),
        ("pub b", "pub(crate) b", "s::Closed\tfield b: u8"),
        ("One,", "One, Three,", "s::Choice\tall variants: One, Two"),
        ("pub enum Choice", "#[non_exhaustive] pub enum Choice", "s::Choice\tall variants: One, Two"),
        ("x: u8", "x: u8, y: u8", "s::Choice\tvariant Two, all fields: x"),
        ("First", "Other", "s::Growing\tvariant First"),
        ("provided(&self) {}", "provided(&self);", "s::Store\trequires only: needed"),
        ("Send", "Send + Sync", "s::Store\tsupertraits: Send"),
        ("pub mod", "#[cfg(test)] pub mod", "s::former\tmod"),
        (", Index", "", "s::former::Index\tstruct"),
    ] {
        assert_eq!(breaks_of(&SAMPLE.replace(old, new)), expected, "{old} -> {new}");
    }
}

#[test]
fn additions_moves_and_renames_with_an_alias_are_no_breaks() {
    for (old, new) in [
        ("inner", "moved"),
        ("unreachable", "other"),
        ("c: u8", "pub d: u8"),
        ("First", "First, Second"),
        ("needed(&self);", "needed(&self) {} fn more() {}"),
        ("(name: &str) -> Result", "<'a>(path: &'a str,) -> std::io::Result"),
        ("-> Self", "-> crate::Open"),
    ] {
        assert_eq!(breaks_of(&SAMPLE.replace(old, new)), "", "{old} -> {new}");
    }
    assert_eq!(breaks_of(&(SAMPLE.replace("Open", "Renamed") + "pub type Open = Renamed;")), "");
}
