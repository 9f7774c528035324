//! `volume`.

mod bricks;
mod check;
mod detail;
mod geo;
mod health;
mod last_copy;
mod options;
mod profile;
mod quota;
mod rebalance;
mod recover;
mod scrub;
pub(crate) mod snapshot;
mod split_brain;
mod top;
mod upgrade;
mod wait;

use super::Context_;
use super::print::note;
use anyhow::{Result, anyhow, ensure};
use brickraft_fs::level::FormatLevel;
use brickraft_management::level::LevelRequest;
use brickraft_management::protocol::{Ask, ClientStatus, VolumeInfo};
use clap::Subcommand;
use last_copy::ScrubFirst;
use serde_json::Value;
use wait::Wait;

#[derive(Debug, Subcommand)]
pub(crate) enum Volume {
    /// Create a volume from directories on the servers
    #[command(
        override_usage = "brickraft volume create NAME [replica N] HOST:/DIRECTORY... [force] [adopt [--dry-run]] [--format-level N]",
        after_help = "replica N: keep N copies of each file (default 1). Every N consecutive bricks form a replica group,\n           and \
             files are distributed over the groups\nforce: allow bricks on the root partition, and several copies on one server\n\
             adopt: take over the files in one of the directories, in place"
    )]
    Create {
        /// The volume's name
        name: String,
        /// [replica N] HOST:/DIRECTORY... [force]
        #[arg(required = true, hide = true)]
        words: Vec<String>,
        /// With `adopt`: show what was found, and change nothing
        #[arg(long)]
        dry_run: bool,
        /// An earlier format level, so that older releases can use the volume [default: the newest that all servers support]
        #[arg(long, value_name = "N")]
        format_level: Option<FormatLevel>,
    },
    /// Start a volume, so that clients can mount it
    Start {
        name: String,
        /// Succeed even if the volume is already started
        #[arg(value_parser = ["force"])]
        force: Option<String>,
    },
    /// Stop a volume; clients lose access to it
    Stop {
        name: String,
        /// Accepted for compatibility with GlusterFS
        #[arg(value_parser = ["force"])]
        force: Option<String>,
    },
    /// Delete a stopped volume; the files on its bricks are kept
    Delete { name: String },
    /// Raise a volume's format level, after all servers and mounts were upgraded
    #[command(after_help = "This cannot be undone: older releases refuse the volume afterwards.\n\
                            If servers or mounts are too old, it lists them and changes nothing.")]
    Upgrade(upgrade::Upgrade),
    /// Show the configuration of volumes
    Info {
        /// A volume name, or "all" (the default)
        name: Option<String>,
    },
    /// Show the status of bricks and clients
    #[command(
        override_usage = "brickraft volume status [NAME [clients | detail]]",
        after_help = "clients: list the hosts that have the volume mounted\ndetail: show each brick's file system and free space"
    )]
    Status {
        /// A volume name, or "all" (the default)
        name: Option<String>,
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// List volume names
    List,
    /// Replace a brick, failed or not
    #[command(name = "replace-brick", override_usage = "brickraft volume replace-brick NAME OLD-HOST:/DIR NEW-HOST:/DIR commit force")]
    ReplaceBrick {
        /// The volume's name
        name: String,
        #[arg(hide = true)]
        words: Vec<String>,
        #[command(flatten)]
        scrub: ScrubFirst,
    },
    /// Take a brick offline for disk maintenance, and bring it back in the same directory
    #[command(name = "reset-brick", override_usage = "brickraft volume reset-brick NAME HOST:/DIR start | commit force")]
    ResetBrick {
        /// The volume's name
        name: String,
        #[arg(hide = true)]
        words: Vec<String>,
        #[command(flatten)]
        scrub: ScrubFirst,
    },
    /// Add capacity or increase the replica count
    #[command(
        name = "add-brick",
        override_usage = "brickraft volume add-brick NAME [replica N] HOST:/DIR... [force]",
        after_help = "Without `replica`: add a multiple of the replica count of bricks, then run `rebalance`.\nreplica N: raise the replica \
             count; give one brick per replica group for each new copy"
    )]
    AddBrick {
        /// The volume's name
        name: String,
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Migrate data off bricks and remove them, or reduce the replica count
    #[command(
        name = "remove-brick",
        override_usage = "brickraft volume remove-brick NAME HOST:/DIR... start | status | stop | commit\n       \
                          brickraft volume remove-brick NAME [replica N] HOST:/DIR... force",
        after_help = "start: move the data of whole replica groups to the others; `commit` then removes them\n\
                      replica N ... force: keep N copies\n\
                      force without `replica`: drop whole replica groups that are lost for good, and give up their files"
    )]
    RemoveBrick {
        /// The volume's name
        name: String,
        #[arg(hide = true)]
        words: Vec<String>,
        #[command(flatten)]
        scrub: ScrubFirst,
        #[command(flatten)]
        wait: Wait,
    },
    /// Redistribute files evenly over all bricks
    #[command(override_usage = "brickraft volume rebalance NAME start | status | stop")]
    Rebalance {
        /// The volume's name
        name: String,
        #[arg(hide = true)]
        words: Vec<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Start self-heal, or show its progress
    #[command(
        override_usage = "brickraft volume heal NAME [full | info [summary | split-brain] | statistics heal-count | scrub]\n       \
             brickraft volume heal NAME split-brain source-brick HOST:/DIR [PATH]",
        after_help = "Without arguments: heal the entries known to differ (this also happens automatically)\nfull: compare all entries\ninfo: \
             show the entries left to heal, and the progress\nscrub: verify file contents, like `brickraft volume scrub`\n\
             split-brain: where damage has left attributes or names in doubt, use this brick's copy; without PATH, for all such entries"
    )]
    Heal {
        /// The volume's name
        name: String,
        #[arg(hide = true)]
        words: Vec<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Rebuild a volume's records from its bricks, after the store or a brick was lost or restored
    #[command(
        override_usage = "brickraft volume recover NAME [HOST:/DIR...] [source-brick HOST:/DIR]... [force] [--dry-run]",
        after_help = "It examines the bricks, shows what it will do, and asks before it does it.\n\
                      HOST:/DIR: a brick that the store does not know; one is enough, since it names the others\n\
                      source-brick: continue from this copy instead of the newest, as when copies have diverged\n\
                      force: accept the data loss that the plan states"
    )]
    Recover {
        /// The volume's name
        name: String,
        #[arg(hide = true)]
        words: Vec<String>,
        /// Show the plan and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Limit the space and the number of files in directories
    #[command(override_usage = quota::USAGE, after_help = quota::HELP)]
    Quota {
        /// The volume's name
        name: String,
        #[arg(hide = true, allow_negative_numbers = true)]
        words: Vec<String>,
    },
    /// Take and manage snapshots of volumes and directories
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    /// Keep a copy of a volume at another site, and switch between the two
    GeoReplication(geo::Geo),
    /// Show operation counts and latencies per brick
    #[command(
        override_usage = "brickraft volume profile NAME start | info [peek | incremental [peek] | cumulative | clear] | stop",
        after_help = "start: start profiling\ninfo: show statistics since the start, and since the last `info`\npeek: show them without \
             starting a new interval\nclear: reset the statistics"
    )]
    Profile {
        /// The volume's name
        name: String,
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// List the most used files
    #[command(
        override_usage = "brickraft volume top NAME open | read | write | opendir | readdir | read-perf | write-perf\n       \
                          [brick HOST:/DIR] [list-cnt N]",
        after_help = "open, read, write, opendir, readdir: the files and directories with the most calls of that kind\nread-perf, write-perf: \
             the files with the highest read or write throughput\nlist-cnt N: the number of entries to list, at most 100"
    )]
    Top {
        /// The volume's name
        name: String,
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Set volume options; `set help` lists them
    #[command(override_usage = "brickraft volume set NAME OPTION VALUE [OPTION VALUE]...\n       brickraft volume set help")]
    Set {
        /// The volume's name
        name: String,
        #[arg(hide = true, allow_negative_numbers = true)]
        words: Vec<String>,
    },
    /// Show the options of a volume
    Get {
        /// The volume's name
        name: String,
        /// An option, or "all"
        #[arg(default_value = "all")]
        option: String,
    },
    /// Reset volume options to their defaults
    #[command(override_usage = "brickraft volume reset NAME [OPTION] [force]")]
    Reset {
        /// The volume's name
        name: String,
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Check that every name has its object and every object a name, while the volume is in use
    #[command(
        after_help = "It waits for the result; Ctrl-C leaves the check running. The exit status is 1 if faults remain that --repair can fix."
    )]
    Check {
        /// The volume's name
        name: String,
        /// Move objects without a name to lost+found, and remove names and links that lead nowhere; no content is deleted
        #[arg(long)]
        repair: bool,
    },
    /// Verify file checksums on all bricks and heal mismatches
    Scrub {
        /// The volume's name
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
}

/// Reads `[replica N] BRICK... [force]`.
fn create_words(words: &[String]) -> Result<(usize, Vec<String>, bool)> {
    let read = bricks::read(words, &["force", "adopt"])?;
    ensure!(read.replica != Some(1), "replica count should be greater than 1; for a single copy, omit `replica`");
    Ok((read.replica.unwrap_or(1), read.bricks, read.verbs.iter().any(|verb| verb == "force")))
}

pub(crate) fn run(c: &Context_, command: &Volume) -> Result<()> {
    match command {
        Volume::Create { name, words, dry_run, format_level } => create(c, name, words, *dry_run, *format_level),
        Volume::Upgrade(arguments) => upgrade::run(c, arguments),
        Volume::Start { name, force } => simple(c, "start", name, &Ask::VolumeStart { name: name.clone(), force: force.is_some() }, ""),
        Volume::Stop { name, .. } => {
            let question = "Stopping volume will make its data inaccessible. Do you want to continue?";
            if !c.confirm(&(mounted_on(c, name) + question))? {
                return Ok(());
            }
            simple(c, "stop", name, &Ask::VolumeStop { name: name.clone() }, "")
        }
        Volume::Delete { name } => {
            if !c.confirm("Deleting volume will erase all information about the volume. Do you want to continue?")? {
                return Ok(());
            }
            simple(c, "delete", name, &Ask::VolumeDelete { name: name.clone() }, "")
        }
        Volume::Info { name } => {
            let volumes: Vec<VolumeInfo> = c.ask(&Ask::VolumeInfo { name: name.clone() }).map_err(|e| anyhow!("volume info: {e}"))?;
            c.print.show(&volumes, |v| if v.is_empty() { NO_VOLUMES.into() } else { v.iter().map(info_text).collect() });
            Ok(())
        }
        Volume::Status { name: Some(name), words } if !words.is_empty() => detail::status(c, name, words),
        Volume::Status { name, .. } => health::status(c, name.as_ref()),
        Volume::Quota { name, words } => quota::run(c, name, words).map_err(|e| anyhow!("volume quota: {name}: failed: {e:#}")),
        Volume::List => {
            let names: Vec<String> = c.ask(&Ask::VolumeList).map_err(|e| anyhow!("volume list: {e}"))?;
            c.print.show(&names, |n| if n.is_empty() { NO_VOLUMES.into() } else { n.join("\n") });
            Ok(())
        }
        Volume::ReplaceBrick { name, words, scrub } => bricks::replace(c, name, words, *scrub),
        Volume::ResetBrick { name, words, scrub } => bricks::reset(c, name, words, *scrub),
        Volume::AddBrick { name, words } => bricks::add(c, name, words),
        Volume::RemoveBrick { name, words, scrub, wait } => bricks::remove(c, name, words, *scrub, wait.wait),
        Volume::Rebalance { name, words, wait } => rebalance::run(c, name, words, wait.wait),
        Volume::Heal { name, words, wait } => health::heal(c, name, words, wait.wait),
        Volume::Check { name, repair } => check::run(c, name, *repair),
        Volume::Scrub { name, wait } => health::scrub(c, name, wait.wait),
        Volume::Recover { name, words, dry_run } => recover::run(c, name, words, *dry_run),
        Volume::Snapshot(command) => snapshot::run(c, command),
        Volume::GeoReplication(arguments) => geo::run(c, arguments),
        Volume::Profile { name, words } => profile::run(c, name, words),
        Volume::Top { name, words } => top::run(c, name, words),
        Volume::Set { name, words } => options::set(c, name, words),
        Volume::Get { name, option } => options::get(c, name, option),
        Volume::Reset { name, words } => options::reset(c, name, words),
    }
}

const NO_VOLUMES: &str = "No volumes present in cluster; create one with `brickraft volume create`";

fn create(c: &Context_, name: &str, words: &[String], dry_run: bool, level: Option<FormatLevel>) -> Result<()> {
    let failed = |e: &dyn std::fmt::Display| anyhow!("volume create: {name}: failed: {e}");
    let (replica, bricks, force) = create_words(words).map_err(|e| failed(&e))?;
    if words.iter().any(|word| word == "adopt") {
        return crate::migrate::adopt(c, name, (replica, bricks, force), level, dry_run);
    }
    ensure!(!dry_run, failed(&"--dry-run works only with `adopt`"));
    let answer = match level {
        Some(level) => LevelRequest::VolumeCreateAtLevel { name: name.into(), replica, bricks, force, level }.send(&c.speaker, &c.server),
        None => c.ask(&Ask::VolumeCreate { name: name.into(), replica, bricks, force }),
    };
    let answer = answer.map_err(|e| failed(&e))?;
    c.print.show(&answer, |a| {
        let mounts = a["mounts"].as_str().map(|who| format!("\nmay mount: {who}")).unwrap_or_default();
        format!("volume create: {name}: success: please start the volume to access data: brickraft volume start {name}{mounts}{}", note(a))
    });
    Ok(())
}

/// Who would miss the volume: a sentence, or nothing.
fn mounted_on(c: &Context_, name: &str) -> String {
    // Nobody would read it where nobody is asked.
    let clients = if c.asks_back() { c.ask::<Vec<ClientStatus>>(&Ask::VolumeClients { name: name.to_owned() }).ok() } else { None };
    let hosts = clients.and_then(|clients| ClientStatus::hosts(&clients));
    hosts.map(|hosts| format!("Volume {name} is mounted on {hosts}. ")).unwrap_or_default()
}

/// `said` stands behind "success".
fn simple(c: &Context_, verb: &str, name: &str, ask: &Ask, said: &str) -> Result<()> {
    let answer: Value = c.ask(ask).map_err(|e| anyhow!("volume {verb}: {name}: failed: {e}"))?;
    c.print.show(&answer, |a| format!("volume {verb}: {name}: success{said}{}", note(a)));
    Ok(())
}

fn info_text(v: &VolumeInfo) -> String {
    let (groups, replica, bricks) = (v.volume.group_numbers().count(), v.volume.replica, v.bricks.len());
    let (kind, count) = match (groups, replica) {
        (2.., 1) => ("Distribute", bricks.to_string()),
        (2.., _) => ("Distributed-Replicate", format!("{groups} x {replica} = {bricks}")),
        (_, 1) => ("Distribute", format!("{groups} x {replica} = {bricks}")),
        _ => ("Replicate", format!("{groups} x {replica} = {bricks}")),
    };
    let mut text = format!(
        "\nVolume Name: {}\nType: {kind}\nVolume ID: {}\nStatus: {}\nNumber of Bricks: {count}\nTransport-type: tcp\n\
         Format Level: {}\nBricks:\n",
        v.volume.name,
        v.volume.id,
        v.volume.status,
        v.volume.format_level()
    );
    for (i, b) in v.bricks.iter().enumerate() {
        text.push_str(&format!("Brick{}: {}\n", i + 1, b.name));
    }
    if v.volume.configured_options().next().is_some() {
        text.push_str("Options Reconfigured:\n");
        for (key, value) in v.volume.configured_options() {
            text.push_str(&format!("{key}: {value}\n"));
        }
    }
    text
}

/// What was typed, cut at blanks.
#[cfg(test)]
fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_is_read_as_gluster_reads_it() {
        assert_eq!(create_words(&words("replica 2 a:/x b:/y")).expect("plain"), (2, words("a:/x b:/y"), false));
        assert_eq!(create_words(&words("a:/x force")).expect("force"), (1, words("a:/x"), true));
        assert!(create_words(&words("replica two a:/x")).is_err());
        assert!(create_words(&words("replica 1 a:/x")).is_err());
        assert_eq!(create_words(&words("replica=2 transport tcp a:/x force b:/y")).expect("odd"), (2, words("a:/x b:/y"), true));
        for (typed, answer) in [
            ("arbiter 1 a:/x", "not supported yet"),
            ("replcia 2 a:/x b:/y", "did you mean `replica`?"),
            ("a:/x forse", "did you mean `force`?"),
            ("/x", "HOST:/x"),
        ] {
            let why = create_words(&words(typed)).expect_err(typed).to_string();
            assert!(why.contains(answer), "{typed}: {why}");
        }
    }
}
