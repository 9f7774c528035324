//! `volume set`, `get` and `reset`: options, as GlusterFS's users type them.

use crate::Context_;
use crate::mistyped::did_you_mean;
use crate::print::{note, table};
use anyhow::{Result, anyhow, bail, ensure};
use brickraft_fs::volume::options::foreign::FOREIGN;
use brickraft_fs::volume::options::{self, Found, NOTES, OPTIONS, OptionError, USS};
use brickraft_fs::volume::record::VolumeRecord;
use brickraft_management::protocol::{Ask, VolumeInfo};
use brickraft_management::snapshot::SnapshotRequest;
use brickraft_net::duration::parse_duration;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const IN_SECONDS: [&str; 3] = ["features.expiry-time", "network.session-timeout", "storage.sync-interval"];
const SET_USAGE: &str = "usage: brickraft volume set NAME OPTION VALUE [OPTION VALUE]..., or brickraft volume set help";

/// Adds what was probably meant.
fn explain(e: &OptionError) -> anyhow::Error {
    let meant = if let OptionError::Unknown(typed) = e { nearest(typed) } else { String::new() };
    anyhow!("{e}{meant}")
}

fn nearest(typed: &str) -> String {
    // A name is mistyped in what stands behind the dot, where it is unlike all others.
    let end = |name: &'static str| name.split_once('.').map_or(name, |(_, end)| end);
    let whole = did_you_mean(typed, options::names());
    if whole.is_empty() { did_you_mean(typed, options::names().map(end)) } else { whole }
}

/// A duration with a unit, as the number that an option of seconds stores.
fn in_seconds(key: &str, value: &str) -> Option<String> {
    options::find(key).ok().filter(|found| IN_SECONDS.contains(&found.key()))?;
    parse_duration(value).map(|duration| duration.as_secs_f64().to_string())
}

/// Reads `OPTION VALUE...`; `OPTION=VALUE` is what the options of mounts look like.
fn pairs(words: &[String]) -> Result<Vec<(String, String)>> {
    let mut pairs = Vec::new();
    let mut rest = words.iter();
    while let Some(word) = rest.next() {
        let (key, value) = match word.split_once('=') {
            Some((key, value)) => (key, Some(value)),
            None => (word.as_str(), rest.next().map(String::as_str)),
        };
        let Some(value) = value else {
            options::find(key).map_err(|e| explain(&e))?;
            bail!("option {key}: the value is missing; {SET_USAGE}")
        };
        let value = in_seconds(key, value).unwrap_or_else(|| value.to_owned());
        options::read(key, &value).map_err(|e| explain(&e))?;
        pairs.push((key.to_owned(), value));
    }
    ensure!(!pairs.is_empty(), "{SET_USAGE}");
    Ok(pairs)
}

pub(super) fn set(c: &Context_, name: &str, words: &[String]) -> Result<()> {
    if name == "help" && words.is_empty() {
        help(c);
        return Ok(());
    }
    let options = pairs(words).map_err(|e| anyhow!("volume set: failed: {e}"))?;
    let ask = Ask::VolumeSet { name: name.to_owned(), options };
    let answer: Value = c.ask(&ask).map_err(|e| anyhow!("volume set: failed: {e}"))?;
    c.print.show(&answer, |a| format!("volume set: success{}", note(a)));
    Ok(())
}

pub(super) fn reset(c: &Context_, name: &str, words: &[String]) -> Result<()> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    // GlusterFS protects some options from a reset without `force`; nothing here needs that.
    let option = match words[..] {
        [] | ["force" | "all"] | ["all", "force"] => None,
        [option] | [option, "force"] => Some(option),
        _ => bail!("volume reset: failed: usage: brickraft volume reset NAME [OPTION] [force]"),
    };
    if let Some(option) = option.filter(|option| !option.starts_with(NOTES)) {
        options::find(option).map_err(|e| anyhow!("volume reset: failed: {}", explain(&e)))?;
    }
    let ask = Ask::VolumeReset { name: name.to_owned(), option: option.map(str::to_owned) };
    let answer: Value = c.ask(&ask).map_err(|e| anyhow!("volume reset: failed: {e}"))?;
    c.print.show(&answer, |_| "volume reset: success: reset volume successful".into());
    Ok(())
}

/// All options of a volume with what holds for each, those that GlusterFS has and that are fixed here included.
fn all(volume: &VolumeRecord) -> BTreeMap<&str, String> {
    let fixed = FOREIGN.iter().filter_map(|foreign| Some((foreign.key, foreign.value()?)));
    let here = OPTIONS.iter().map(|row| (row.key, volume.options().get(row).to_owned()));
    let set = volume.configured_options().map(|(key, value)| (key.as_str(), value.clone()));
    fixed.chain(here).chain(set).collect()
}

pub(super) fn get(c: &Context_, name: &str, option: &str) -> Result<()> {
    let failed = |e: &dyn std::fmt::Display| anyhow!("volume get: {name}: failed: {e}");
    let volumes: Vec<VolumeInfo> = c.ask(&Ask::VolumeInfo { name: Some(name.to_owned()) }).map_err(|e| failed(&e))?;
    let [VolumeInfo { volume, .. }] = &volumes[..] else {
        bail!("volume get: specify one volume (brickraft volume list)");
    };
    let mut options = all(volume);
    if option != "all" {
        let key = match options.get_key_value(option) {
            Some((key, _)) => *key,
            None if option.starts_with(NOTES) => bail!(failed(&format!("{option} is not set"))),
            None => match options::find(option).map_err(|e| failed(&explain(&e)))? {
                Found::Here(row) => row.key,
                Found::Foreign(foreign) if foreign.value().is_some() => foreign.key,
                Found::Foreign(foreign) => bail!(failed(&format!("{option} is not supported: {}", foreign.text))),
            },
        };
        options.retain(|other, _| *other == key);
    }
    if options.contains_key(USS) && !volume.options.contains_key(USS) {
        // Older servers refuse the request, and so do secured ones for callers who may not know of snapshots.
        let snapshots = SnapshotRequest::SnapshotList { volume: Some(name.to_owned()), name: None }.send(&c.speaker, &c.server);
        options.insert(USS, if snapshots.unwrap_or_default().is_empty() { "off" } else { "on" }.into());
    }
    c.print.show(&options, |options| {
        let rows: Vec<Vec<String>> = options.iter().map(|(key, value)| vec![(*key).to_owned(), value.clone()]).collect();
        table(&["Option", "Value"], &[vec![vec!["------".into(), "-----".into()]], rows].concat())
    });
    Ok(())
}

fn help(c: &Context_) {
    let row =
        |row: &options::Row| json!({ "option": row.key, "default": row.default, "values": row.kind.range(), "description": row.text });
    let rows: Vec<Value> = OPTIONS.iter().map(row).collect();
    c.print.show(&rows, |_| {
        let about = |row: &options::Row| {
            format!("Option: {}\nDefault Value: {}\nValues: {}\nDescription: {}\n\n", row.key, row.default, row.kind.range(), row.text)
        };
        let note = format!(
            "{NOTES}NAME VALUE stores free text. Other GlusterFS options are accepted only with the value that matches brickraft's \
             behavior."
        );
        OPTIONS.iter().map(about).collect::<String>() + &note
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Vec<(String, String)>> {
        pairs(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn options_are_read_as_gluster_reads_them() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let both = read("auth.allow 10.0.0.* read-only=on").expect("two");
        assert_eq!(both, [pair("auth.allow", "10.0.0.*"), pair("read-only", "on")]);
        assert_eq!(read("expiry-time 1d session-timeout=30").expect("two"), [pair("expiry-time", "86400"), pair("session-timeout", "30")]);
        for (typed, answer) in [
            ("sync-interval 1d", "from 0 to 3600"),
            ("auth.alow *", "did you mean `auth.allow`?"),
            ("features.raed-only on", "did you mean `features.read-only`?"),
            ("raed-only on", "did you mean `read-only`?"),
            ("auth.allow", "the value is missing"),
            ("read-only maybe", "on or off"),
            ("performance.cache-size 1GB", "page cache"),
        ] {
            let why = read(typed).expect_err(typed).to_string();
            assert!(why.contains(answer), "{typed}: {why}");
        }
    }
}
