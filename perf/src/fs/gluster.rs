//! GlusterFS: one glusterd, and a volume with all of its bricks there.

use super::volume::{NAME, Volume, until};
use crate::command::run;
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// It refuses bricks on 127.0.0.0/8.
const HOST: &str = "10.78.0.1";

/// See the module's text.
pub(super) struct Gluster;

/// Runs gluster's command; what it prints.
fn ask(words: &[&str]) -> Result<String> {
    let out = Command::new("gluster").arg("--mode=script").args(words).stdin(Stdio::null()).output().context("run gluster")?;
    let said = [out.stdout, out.stderr].map(|text| String::from_utf8_lossy(&text).trim().to_owned());
    ensure!(out.status.success(), "gluster {}: {}", words.join(" "), said.join(" "));
    let [said, _] = said;
    Ok(said)
}

fn named(bricks: &[PathBuf]) -> Vec<String> {
    bricks.iter().map(|path| format!("{HOST}:{}", path.display())).collect()
}

/// What the last element of this name holds.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.rsplit_once(&format!("<{name}>"))?;
    rest.split_once("</").map(|(text, _)| text)
}

impl Gluster {
    /// Starts all. Its own places are covered by empty ones in this mount namespace.
    pub(super) fn start(dir: &Path, bricks: &[PathBuf]) -> Result<Self> {
        run(Command::new("ip").args(["address", "add", &format!("{HOST}/32"), "dev", "lo"]))?;
        for (own, place) in [("lib", "/var/lib/glusterd"), ("log", "/var/log/glusterfs"), ("run", "/run")] {
            let own = dir.join(own);
            fs::create_dir_all(own.join("gluster"))?;
            run(Command::new("mount").arg("--bind").arg(&own).arg(place))?;
        }
        run(Command::new("glusterd").arg("--pid-file").arg(dir.join("glusterd.pid")))?;
        until("glusterd answers", || ask(&["volume", "list"]).map(drop))?;
        let named = named(bricks);
        let mut words = vec!["volume", "create", NAME, "replica", "2"];
        words.extend(named.iter().map(String::as_str));
        words.push("force");
        ask(&words)?;
        ask(&["volume", "start", NAME])?;
        Ok(Self)
    }
}

impl Volume for Gluster {
    fn mount(&self, on: &Path) -> Result<()> {
        run(Command::new("mount").args(["-t", "glusterfs", &format!("{HOST}:/{NAME}")]).arg(on))
    }

    fn grow(&self, pair: &[PathBuf]) -> Result<()> {
        let pair = named(pair);
        ask(&["volume", "add-brick", NAME, &pair[0], &pair[1], "force"])?;
        ask(&["volume", "rebalance", NAME, "start"]).map(drop)
    }

    fn moved(&self) -> Result<Option<u64>> {
        // Each question for the state makes glusterd start a program in Python, which would slow down what is measured.
        if is_moving()? {
            return Ok(None);
        }
        let mut xml = String::new();
        // Right after the end it may know nothing yet.
        until("gluster reports the status of the rebalance", || {
            xml = ask(&["--xml", "volume", "rebalance", NAME, "status"])?;
            ensure!(element(&xml, "statusStr") != Some("in progress"), "it is in progress without a process");
            Ok(())
        })?;
        let state = element(&xml, "statusStr").unwrap_or("without a state");
        ensure!(state == "completed", "the rebalance is {state}");
        Ok(Some(element(&xml, "files").and_then(|n| n.parse().ok()).context("no count of files")?))
    }
}

/// Whether the process that moves files is there; all processes of this namespace are the volume's.
fn is_moving() -> Result<bool> {
    let volfile = format!("rebalance/{NAME}");
    let mut lines = fs::read_dir("/proc").context("list /proc")?.filter_map(|e| fs::read(e.ok()?.path().join("cmdline")).ok());
    Ok(lines.any(|line| line.split(|byte| *byte == 0).any(|word| word == volfile.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_element_counts() {
        let xml = "<node><files>1</files></node><aggregate><files>3</files><statusStr>completed</statusStr></aggregate>";
        assert_eq!(element(xml, "files"), Some("3"));
        assert_eq!(element(xml, "skipped"), None);
    }
}
