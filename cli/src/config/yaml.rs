//! etcd's configuration file (YAML): its keys are flag names, with those for TLS and discovery in sections.

use super::file::Setting;
use super::numbers::Number;
use super::text::truth_in_file;
use crate::etcd::{find, is_bool};
use anyhow::{Context, Result, anyhow, bail};
use clap::{Arg, Command};
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{DuplicateKeyPolicy, NonFiniteFloatPolicy, Options, Spanned, UserMessageFormatter};
use std::fmt;
use std::path::Path;

/// The flags that take a duration and have an effect here. In a file they may be a number of nanoseconds.
const DURATION_FLAGS: [&str; 5] = [
    "watch-progress-notify-interval",
    "experimental-watch-progress-notify-interval",
    "discovery-request-timeout",
    "corrupt-check-time",
    "experimental-corrupt-check-time",
];
const SECTIONS: [&str; 3] = ["client-transport-security", "peer-transport-security", "discovery-config"];

/// A YAML value. Each child keeps its position, because a name such as `01` or `1.10` must be used as it was written.
#[derive(Debug)]
enum Node {
    Null,
    Text(String),
    /// Its value in decimal digits.
    Number(String),
    Boolean(bool),
    List(Vec<Spanned<Node>>),
    Map(Vec<(String, Spanned<Node>)>),
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("text, a number, a boolean, a list or a mapping")
    }

    fn visit_unit<E: Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_none<E: Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Node, E> {
        Ok(Node::Text(text.to_owned()))
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Boolean(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Node, E> {
        Ok(Node::Number(value.to_string()))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Node, E> {
        Ok(Node::Number(value.to_string()))
    }

    fn visit_i128<E: Error>(self, value: i128) -> Result<Node, E> {
        Ok(Node::Number(value.to_string()))
    }

    fn visit_u128<E: Error>(self, value: u128) -> Result<Node, E> {
        Ok(Node::Number(value.to_string()))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Node, E> {
        // A whole number is displayed without a fraction or an exponent.
        Ok(Node::Number(value.to_string()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose()).collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Node, A::Error> {
        let mut map: Vec<(String, Spanned<Node>)> = Vec::new();
        while let Some((key, value)) = entries.next_entry::<String, _>()? {
            // As in etcd, the last of several counts.
            map.retain(|(earlier, _)| *earlier != key);
            map.push((key, value));
        }
        Ok(Node::Map(map))
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

fn parse(text: &str) -> Result<Node, serde_saphyr::Error> {
    let mut options = Options::default();
    options.duplicate_keys = DuplicateKeyPolicy::PassThrough;
    options.non_finite_float_policy = NonFiniteFloatPolicy::PassThrough;
    options.with_snippet = false;
    serde_saphyr::from_str_with_options(text, options)
}

/// Whether `text` is a YAML mapping.
pub(super) fn is_mapping(text: &str) -> bool {
    matches!(parse(text), Ok(Node::Map(_)))
}

/// The flag that a key of a section stands for.
fn name_in_section(section: &str, key: &str) -> String {
    match (section, key) {
        ("client-transport-security", "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
        ("peer-transport-security", "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        ("peer-transport-security", key) if !key.starts_with("peer-") => format!("peer-{key}"),
        ("discovery-config", "username") => "discovery-user".into(),
        ("discovery-config", key) => format!("discovery-{key}"),
        (_, key) => key.to_owned(),
    }
}

/// Lists the values of a mapping by flag name, with the sections flattened.
fn flatten<'a>(section: &str, map: &'a [(String, Spanned<Node>)], flat: &mut Vec<(String, &'a Spanned<Node>)>) {
    for (key, node) in map {
        let is_section = section.is_empty() && SECTIONS.contains(&key.as_str());
        match &node.value {
            Node::Map(inner) if is_section => flatten(key, inner, flat),
            Node::Map(inner) if section == "discovery-config" => flatten(section, inner, flat),
            Node::Null if is_section => {}
            _ => flat.push((name_in_section(section, key), node)),
        }
    }
}

/// A value as the flag takes it; empty if the file gives none. Lists are joined with commas.
fn flag_value(arg: &Arg, node: &Spanned<Node>, file: &str) -> Result<String> {
    let name = arg.get_long().unwrap_or_default();
    let as_written = || {
        let span = node.defined.span();
        let (start, len) = (usize::try_from(span.byte_offset()?).ok()?, usize::try_from(span.byte_len()?).ok()?);
        file.get(start..start + len).map(str::to_owned)
    };
    let text = match &node.value {
        Node::Null => String::new(),
        Node::Text(text) => text.trim().to_owned(),
        Node::List(items) => {
            let items: Vec<String> = items.iter().map(|item| flag_value(arg, item, file)).collect::<Result<_>>()?;
            items.into_iter().filter(|item| !item.is_empty()).collect::<Vec<_>>().join(",")
        }
        Node::Map(_) => bail!("{name}: expected a value, found a mapping"),
        Node::Number(number) if DURATION_FLAGS.contains(&name) => format!("{number}ns"),
        Node::Number(number) if Number::is_taken_by(name) => number.clone(),
        Node::Boolean(value) if is_bool(arg) => value.to_string(),
        Node::Number(_) | Node::Boolean(_) => as_written().with_context(|| format!("{name}: put the value in quotes"))?,
    };
    if !is_bool(arg) || text.is_empty() {
        return Ok(text);
    }
    truth_in_file(&text).map(|truth| truth.to_string()).with_context(|| format!("{name}: {text:?} is neither true nor false"))
}

/// Reads a file. As in etcd, unknown keys are ignored; `notes` gets a line for each.
///
/// # Errors
/// The file cannot be read, is not a YAML mapping, or has a value of the wrong type.
pub(crate) fn read(command: &Command, path: &Path, notes: &mut Vec<String>) -> Result<Vec<Setting>> {
    let text = super::file::text_of(path)?;
    let not_yaml =
        |e: serde_saphyr::Error| anyhow!("{}: not valid YAML: {}", path.display(), e.render_with_formatter(&UserMessageFormatter));
    let map = match parse(&text).map_err(not_yaml)? {
        Node::Map(map) => map,
        Node::Null => Vec::new(),
        _ => bail!("{}: expected YAML with lines of the form KEY: VALUE", path.display()),
    };
    let (mut flat, mut settings) = (Vec::new(), Vec::new());
    flatten("", &map, &mut flat);
    for (flag, node) in flat {
        let line = usize::try_from(node.referenced.line()).unwrap_or(0);
        let Some(arg) = find(command, &flag) else {
            notes.push(format!("{}: {flag} is not known and has no effect", path.display()));
            continue;
        };
        let value = flag_value(arg, node, &text).with_context(|| format!("{}:{line}", path.display()))?;
        if !value.is_empty() {
            settings.push(Setting { flag, value, line });
        }
    }
    Ok(settings)
}
