//! Commands still print what scripts read from each release: `outputs/COMMIT.out` is what `outputs.sh` printed with its program.
//!
//! Numbers, IDs, units, the widths of columns and the order of lines may differ. New lines, new columns at the end of a line and new
//! fields of JSON are allowed. `outputs/COMMIT.broken` lists what a later release has already changed; nothing may be added there.

use crate::support::{BRICKRAFT, command, output, text};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// A transcript shows one moment, at which a loaded cluster may be electing or healing. A changed output is missing from all of them.
const TRANSCRIPTS_MAX: usize = 3;
const UNITS: [&str; 12] = ["B", "kB", "KB", "MB", "GB", "KiB", "MiB", "GiB", "us", "ms", "s", "min"];

/// A line with `#` for each number or ID, and without padding and the rules of tables.
fn shape(line: &str) -> String {
    let mask = |piece: &str| {
        let word = piece.trim_end_matches(|c: char| !c.is_alphanumeric());
        let is_id = word.len() >= 6 && word.chars().all(|c| c.is_ascii_hexdigit());
        if is_id || word.starts_with(|c: char| c.is_ascii_digit()) { format!("#{}", &piece[word.len()..]) } else { piece.into() }
    };
    let is_rule = |word: &str| word.len() > 1 && word.chars().all(|c| "-=+".contains(c));
    let words = line.split_whitespace().filter(|word| !is_rule(word) && !UNITS.contains(word));
    let masked = words.map(|word| word.split_inclusive(|c: char| !c.is_alphanumeric()).map(mask).collect::<String>().replace("#.#", "#"));
    masked.collect::<Vec<_>>().join(" ")
}

/// The path and the type of each field. With `has_values`, also the strings of one word, such as states.
fn fields(path: &str, value: &Value, has_values: bool) -> Vec<String> {
    let (kind, children) = match value {
        Value::Null => return vec![path.into()],
        Value::String(word) if has_values && !word.contains(' ') => return vec![format!("{path} string {}", shape(word))],
        Value::String(_) => ("string", Vec::new()),
        Value::Bool(_) => ("boolean", Vec::new()),
        Value::Number(_) => ("number", Vec::new()),
        Value::Array(items) => ("array", items.iter().map(|item| (format!("{path}[]"), item)).collect()),
        Value::Object(items) => ("object", items.iter().map(|(key, item)| (format!("{path}.{}", shape(key)), item)).collect()),
    };
    children.iter().flat_map(|(path, child)| fields(path, child, has_values)).chain([format!("{path} {kind}")]).collect()
}

/// `COMMAND => SHAPE` for each line or field of a transcript, and `COMMAND =>` for each command that succeeded.
fn facts(transcript: &str) -> BTreeSet<String> {
    let mut facts = BTreeSet::new();
    for section in format!("\n{transcript}").split("\n$ ").skip(1) {
        let (command, printed) = section.split_once('\n').unwrap_or((section, ""));
        let shapes = match serde_json::from_str(printed) {
            Ok(json) => fields("$", &json, !command.ends_with("# fields")),
            Err(_) => printed.lines().chain([""]).map(shape).collect(),
        };
        facts.extend(shapes.iter().map(|shape| format!("{command} => {shape}").trim_end().to_owned()));
    }
    facts
}

fn holds(now: &BTreeSet<String>, fact: &str) -> bool {
    let is_extended = |start: String| now.range(start.clone()..).next().is_some_and(|longer| longer.starts_with(&start));
    now.contains(fact) || is_extended(format!("{fact} ")) || is_extended(format!("{fact}, "))
}

#[test]
fn commands_print_what_each_release_printed() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/promises/outputs");
    let files = fs::read_dir(&dir).expect("read the directory").map(|entry| entry.expect("an entry").path());
    let mut missing = Vec::new();
    for file in files.filter(|file| file.extension().is_some_and(|extension| extension == "out")) {
        let broken = fs::read_to_string(file.with_extension("broken")).unwrap_or_default();
        let recorded = facts(&fs::read_to_string(&file).expect("read a transcript"));
        let release = file.file_stem().expect("a name").display().to_string();
        missing.extend(recorded.into_iter().filter(|fact| broken.lines().all(|line| line != fact)).map(|fact| (release.clone(), fact)));
    }
    assert!(missing.len() > 2000, "only {} outputs are recorded", missing.len());
    for _ in 0..TRANSCRIPTS_MAX {
        let ended = output(command(["timeout", "600", "bash"]).arg(dir.with_extension("sh")).arg(BRICKRAFT));
        assert!(ended.status.success(), "{}", text(&ended.stderr));
        let now = facts(&text(&ended.stdout));
        missing.retain(|(_, fact)| !holds(&now, fact));
        if missing.is_empty() {
            return;
        }
        eprintln!("{}", text(&ended.stderr));
        missing.iter().for_each(|(release, fact)| eprintln!("{release} printed: {fact}"));
    }
    panic!("{} outputs have changed; keep them, and add new lines or fields beside them", missing.len());
}

#[test]
fn changed_outputs_are_found_and_additions_are_allowed() {
    for (old, new, is_kept) in [
        ("430ee03, 1, 0, 78 kB", "fedcbafe, 22, 5, 1.5 MB", true),
        ("430ee03, 1, 0, 78 kB", "Hash: 430ee03\nRevision: 1", false),
        ("Name  State\n----  -----", "Title\nName State Level", true),
        ("Name State", "Name Level State", false),
        ("Status: Start", "Status: Started", false),
        (r#"[{"a": 1, "why": null}]"#, r#"[{"b": true, "a": 2, "why": "x"}]"#, true),
        (r#"{"a": 1}"#, r#"{"a": "1"}"#, false),
        (r#"{"a": {"why": null}}"#, r#"{"a": {}}"#, false),
        (r#"{"state": "well"}"#, r#"{"state": "good"}"#, false),
    ] {
        let [before, now] = [old, new].map(|printed| facts(&format!("$ command\n{printed}\n")));
        assert_eq!(before.iter().all(|fact| holds(&now, fact)), is_kept, "{old} -> {new}");
    }
}
