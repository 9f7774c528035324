//! The configuration file of `brickraft server`: TOML, whose keys are the long names of the server's flags.
//!
//! What people write is often nearly TOML: `True`, `2GB` or a word without quotes. A line that TOML refuses is read once more with its value in
//! quotes; a file that TOML takes is never changed.

use super::numbers::Number;
use super::text::{decode, truth_in_file};
use crate::etcd::{find, is_bool};
use crate::mistyped::did_you_mean;
use anyhow::{Context, Result, ensure};
use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Command};
use std::error::Error as _;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use toml_edit::{Document, Item, Value};

/// Files beyond it are something else.
const BYTES_MAX: u64 = 1 << 20;
/// So many lines are mended; there are fewer flags.
const MENDED_MAX: usize = 256;
/// What word processors make of quotes.
const ODD_QUOTES: [char; 8] = ['“', '”', '„', '‘', '’', '‚', '«', '»'];

/// A key of the file and its value, as the flag takes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Setting {
    /// The flag's long name.
    pub(crate) flag: String,
    pub(crate) value: String,
    pub(super) line: usize,
}

/// What is wrong, and in which line.
#[derive(Debug)]
pub(super) struct Problem {
    pub(super) line: usize,
    pub(super) why: String,
}

/// What a file says.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) settings: Vec<Setting>,
    pub(super) problems: Vec<Problem>,
}

fn line_at(text: &str, place: usize) -> usize {
    1 + text.bytes().take(place).filter(|b| *b == b'\n').count()
}

/// The text with a line as TOML wants it: plain spaces, and the value in quotes. `None` where that changes nothing.
fn mend(text: &str, line: usize) -> Option<String> {
    let old = text.split('\n').nth(line - 1)?.trim_end_matches('\r');
    // Spaces that do not break, as pages on the web have them, are letters for TOML.
    let (key, value) = old.split_once('=').map(|(key, value)| (key.trim(), value.trim()))?;
    let new = if value.starts_with(['"', '\'', '[', '{']) {
        format!("{key} = {value}")
    } else {
        let value = value.split(" #").next().unwrap_or_default().trim().trim_matches(ODD_QUOTES);
        format!("{key} = '{}'", Some(value).filter(|value| !value.is_empty() && !value.contains('\''))?)
    };
    let lines = text.split('\n').enumerate().map(|(i, l)| if i + 1 == line { new.as_str() } else { l });
    (new != old).then(|| lines.collect::<Vec<_>>().join("\n"))
}

/// Reads TOML, and what is nearly so.
fn parse(text: &str) -> Result<Document<String>, Problem> {
    let mut text = text.to_owned();
    let mut mended = 0;
    loop {
        let e = match Document::parse(text.clone()) {
            Ok(document) => return Ok(document),
            Err(e) => e,
        };
        let line = line_at(&text, e.span().map_or(0, |span| span.start));
        match mend(&text, line).filter(|_| mended < MENDED_MAX) {
            Some(better) => text = better,
            None => {
                let told = e.message().lines().next().unwrap_or_default();
                return Err(Problem { line, why: format!("{told}; expected KEY = VALUE, with strings in \"quotes\"") });
            }
        }
        mended += 1;
    }
}

/// A value as the flag's: lists are joined with commas.
/// `as_written` is the file's text if the flag takes text: the name `1.10` must not become `1.1`.
fn flag_text(value: &Value, as_written: Option<&str>) -> Result<String, String> {
    let written = as_written.zip(value.span()).and_then(|(file, span)| file.get(span));
    if let (Value::Integer(_) | Value::Float(_), Some(written)) = (value, written) {
        return Ok(written.to_owned());
    }
    Ok(match value {
        Value::String(text) => text.value().trim().to_owned(),
        Value::Integer(number) => number.value().to_string(),
        Value::Float(number) => number.value().to_string(),
        Value::Boolean(truth) => truth.value().to_string(),
        Value::Array(items) => items.iter().map(|item| flag_text(item, as_written)).collect::<Result<Vec<_>, _>>()?.join(","),
        Value::Datetime(_) => return Err("no option takes a date; put strings in \"quotes\"".into()),
        Value::InlineTable(_) => return Err("expected a value, found a table".into()),
    })
}

/// The text as `arg` itself would take it from the command line.
///
/// # Errors
/// What it takes instead.
fn accepted(arg: &Arg, text: &str) -> Result<String, String> {
    let name = arg.get_long().unwrap_or_default();
    if is_bool(arg) {
        return truth_in_file(text).map(|truth| truth.to_string()).ok_or_else(|| "must be true or false".into());
    }
    let text = Number::of(name).map_or_else(|| Ok(text.to_owned()), |number| number.plain(text))?;
    let alone = Command::new("server").arg(arg.clone().env(Resettable::Reset));
    alone.try_get_matches_from(["server", &format!("--{name}={text}")]).map_err(|e| match e.get(ContextKind::ValidValue) {
        Some(ContextValue::Strings(valid)) if !valid.is_empty() => {
            format!("must be {}{}", valid.join(" or "), did_you_mean(&text, valid.iter().map(String::as_str)))
        }
        _ => e.source().map_or_else(|| e.to_string(), ToString::to_string),
    })?;
    Ok(text)
}

/// What to say of a key that is none: the flag that was probably meant, be it written as a flag or as a variable.
fn unknown(command: &Command, key: &str) -> String {
    let plain = key.trim_start_matches('-').to_lowercase().replace('_', "-");
    let plain = ["etcd-", "brickraft-"].iter().find_map(|p| plain.strip_prefix(p)).unwrap_or(&plain);
    let names = || command.get_arguments().filter(|a| !a.is_hide_set()).filter_map(Arg::get_long);
    let hint = match find(command, plain) {
        Some(_) => format!("; did you mean `{plain}`?"),
        None => did_you_mean(plain, names()),
    };
    format!("there is no such option{}", if hint.is_empty() { "; `brickraft config default` lists all options" } else { &hint })
}

/// One key with its value; `None` where it says nothing, as a variable that is empty.
fn setting(command: &Command, key: &str, item: &Item, line: usize, file: &str) -> Result<Option<Setting>, String> {
    let Some(value) = item.as_value() else {
        return Err("there are no sections; remove this line, and put the keys below it at the top level".into());
    };
    let arg = find(command, key).ok_or_else(|| unknown(command, key))?;
    let text = flag_text(value, (!Number::is_taken_by(arg.get_long().unwrap_or_default())).then_some(file))?;
    if text.is_empty() {
        return Ok(None);
    }
    let flag = arg.get_long().unwrap_or_default().to_owned();
    accepted(arg, &text).map(|value| Some(Setting { flag, value, line })).map_err(|why| format!("{text:?}: {why}"))
}

/// Reads a file's text; `command` has the flags.
pub(super) fn contents(command: &Command, text: &str) -> Contents {
    let mut contents = Contents::default();
    let document = match parse(text) {
        Ok(document) => document,
        Err(problem) => {
            contents.problems.push(problem);
            return contents;
        }
    };
    let table = document.as_table();
    for (key, item) in table {
        let place = table.key(key).and_then(toml_edit::Key::span).or_else(|| item.span()).map_or(0, |span| span.start);
        let line = line_at(document.raw(), place);
        match setting(command, key, item, line, document.raw()) {
            Ok(setting) => contents.settings.extend(setting),
            Err(why) => contents.problems.push(Problem { line, why: format!("{key}: {why}") }),
        }
    }
    contents
}

/// Reads a file.
///
/// # Errors
/// It cannot be read, or is no text.
pub(super) fn read(command: &Command, path: &Path) -> Result<Contents> {
    Ok(contents(command, &text_of(path)?))
}

/// The text of a configuration file.
///
/// # Errors
/// It cannot be read, is too large, or is not text.
pub(super) fn text_of(path: &Path) -> Result<String> {
    let open = || format!("open {}", path.display());
    let mut bytes = Vec::new();
    File::open(path).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes)).with_context(open)?;
    ensure!(
        bytes.len() as u64 <= BYTES_MAX,
        "{} is larger than {BYTES_MAX} bytes, which is too large for a configuration file",
        path.display()
    );
    decode(bytes).with_context(|| path.display().to_string())
}
