//! `volume geo-replication`.

use super::snapshot::manage::utc;
use super::wait::{PAUSE, SILENCE_MAX};
use crate::Context_;
use crate::endpoint::human_bytes;
use crate::print::table;
use crate::progress::{Progress, Reading, clock};
use crate::racks::seconds;
use anyhow::{Context, Result, anyhow, bail, ensure};
use brickraft_management::geo::{Command, GeoRequest, Role, Status, SyncState};
use brickraft_management::protocol::Secret;
use serde_json::json;
use std::io::Read;
use std::time::Instant;

/// More than any credential has.
const FILE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "brickraft volume geo-replication NAME HOST[:PORT]::TARGET create [credential FILE] [force]\n       \
        brickraft volume geo-replication NAME [HOST::TARGET] start | stop | pause | resume | sync [force] | verify | repair\n       \
        brickraft volume geo-replication NAME [HOST::TARGET] config [OPTION [VALUE]] | delete [force]\n       \
        brickraft volume geo-replication NAME [HOST::TARGET] demote | promote [force] | resync | accept\n       \
        brickraft volume geo-replication [NAME [HOST::TARGET]] status [detail]",
    after_help = "create: TARGET must be empty, or have run `accept`. FILE is from `credential create NAME --receive TARGET` in the other cluster\n\
        sync: send all changes now, and wait; `force` first gives up the unfinished round\n\
        verify: compare all files of the last complete round on both sides\n\
        repair: as `sync`, but compare all files, and send whatever differs\n\
        config: interval DURATION; repair-interval DURATION or off; bandwidth-limit SIZE (a second) or off\n\
        accept: make a volume that is not empty read-only, so that it can become a target\n\
        demote: make the source read-only, and send its last changes\n\
        promote: make the target the source; `force` does so without the old source\n\
        resync: after `promote force`, make the old source the target; a snapshot keeps its unsent changes"
)]
pub(crate) struct Geo {
    #[arg(hide = true, required = true, allow_negative_numbers = true)]
    words: Vec<String>,
}

pub(super) fn run(c: &Context_, Geo { words }: &Geo) -> Result<()> {
    let result = match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["status"] => show(c, None, None, false),
        ["status", "detail"] => show(c, None, None, true),
        [volume, peer, ref rest @ ..] if peer.contains(':') => run_on(c, volume, Some(peer), rest),
        [volume, ref rest @ ..] => run_on(c, volume, None, rest),
        [] => Ok(()),
    };
    result.context("geo-replication command failed")
}

fn run_on(c: &Context_, volume: &str, peer: Option<&str>, words: &[&str]) -> Result<()> {
    let (words, force) = words.strip_suffix(&["force"]).map_or((words, false), |words| (words, true));
    let (command, doing) = match *words {
        ["status"] | ["status", "detail"] => return show(c, Some(volume), peer, words.len() == 2),
        ["config"] | ["config", "interval" | "repair-interval" | "bandwidth-limit"] => {
            return show_config(c, volume, peer, words.get(1).copied());
        }
        ["config", "repair-interval", "off" | "0"] => (Command::SetRepairInterval(None), "Configuring"),
        ["config", "repair-interval", value] => {
            (Command::SetRepairInterval(Some(value.parse().or_else(|_| seconds(value))?)), "Configuring")
        }
        ["config", "bandwidth-limit", "off" | "0"] => (Command::SetBandwidthLimit(None), "Configuring"),
        ["config", "bandwidth-limit", value] => {
            let bytes =
                crate::size::parse(value.trim_end_matches("/s")).with_context(|| format!("{value}: not bytes a second, such as 10MB"))?;
            (Command::SetBandwidthLimit(Some(bytes)), "Configuring")
        }
        ["config", "interval", value] => (Command::SetInterval(value.parse().or_else(|_| seconds(value))?), "Configuring"),
        ["config", "checkpoint", ..] => bail!("there are no checkpoints: `sync` returns when the target has all earlier changes"),
        ["config", ..] => bail!("the options are `interval DURATION`, `repair-interval DURATION` and `bandwidth-limit SIZE`"),
        ["create", ref rest @ ..] => (Command::Create { credential: credential(rest)?, force }, "Creating"),
        ["start"] => (Command::Start, "Starting"),
        ["stop"] => (Command::Stop, "Stopping"),
        ["pause"] => (Command::Pause, "Pausing"),
        ["resume"] => (Command::Resume, "Resuming"),
        ["delete"] | ["delete", "reset-sync-time"] => (Command::Delete { force }, "Deleting"),
        ["sync"] => (if force { Command::SyncAfresh } else { Command::Sync }, "Syncing"),
        ["verify"] => (Command::Verify, "Verifying"),
        ["repair"] => (Command::Repair, "Repairing"),
        ["accept"] => (Command::Accept, "Accepting"),
        ["demote"] => (Command::Demote, "Demoting"),
        ["promote"] => (Command::Promote { force }, "Promoting"),
        ["resync"] => (Command::Resync, "Resyncing"),
        _ => bail!(
            "expected create, start, stop, pause, resume, sync, verify, repair, config, status, demote, promote, resync, accept or delete (see --help)"
        ),
    };
    let question = match command {
        Command::Delete { .. } => Some("A new session will have to read all data on both sides."),
        Command::Accept => Some("The volume becomes read-only, and a source will replace its files. A snapshot will keep them."),
        Command::Promote { force: true } => Some("Changes that the other site has not sent will be missing here."),
        _ => None,
    };
    if !question.map_or(Ok(true), |question| c.confirm(&format!("{question} Do you want to continue?")))? {
        return Ok(());
    }
    let request = GeoRequest::GeoCommand { volume: volume.into(), peer: peer.map(Into::into), command: command.clone() };
    let status = wait(c, doing, &command, request.send(&c.speaker, &c.server)?)?;
    let outcome = outcome(&command, &status)?;
    let gluster = || format!("{doing} geo-replication session between {volume} & {} has been successful", peer.unwrap_or(&status.peer));
    c.print.show(&status, |_| outcome.unwrap_or_else(gluster));
    Ok(())
}

/// Prints one option, or those that are set.
fn show_config(c: &Context_, volume: &str, peer: Option<&str>, only: Option<&str>) -> Result<()> {
    let found = statuses(c, Some(volume), peer)?.pop().with_context(|| format!("Volume {volume} has no geo-replication session"))?;
    let Status { interval_s, repair_interval_s, bandwidth_limit, .. } = found;
    let options = [
        ("interval", Some(format!("{interval_s}s"))),
        ("repair-interval", repair_interval_s.map(|seconds| format!("{seconds}s"))),
        ("bandwidth-limit", bandwidth_limit.map(|bytes| bytes.to_string())),
    ];
    let shown = options.into_iter().filter(|(name, value)| only.map_or(value.is_some(), |only| only == *name));
    let lines = Vec::from_iter(shown.map(|(name, value)| format!("{name}:{}", value.as_deref().unwrap_or("off"))));
    let all = json!({ "interval_s": interval_s, "repair_interval_s": repair_interval_s, "bandwidth_limit": bandwidth_limit });
    c.print.show(&all, |_| lines.join("\n"));
    Ok(())
}

/// Reads the words after `create`. GlusterFS's words about SSH have no effect.
fn credential(words: &[&str]) -> Result<Option<Secret>> {
    match words.iter().copied().filter(|word| !matches!(*word, "push-pem" | "no-verify")).collect::<Vec<_>>()[..] {
        [] => Ok(None),
        ["credential", path] => {
            let mut text = String::new();
            let read = std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
            read.map(|_| Some(Secret(text))).with_context(|| format!("read the credential {path}"))
        }
        _ => bail!("expected `create [credential FILE] [force]`"),
    }
}

/// Waits until the servers have carried out a command. They retry after errors, so only one that persists ends the wait.
fn wait(c: &Context_, doing: &str, command: &Command, mut status: Status) -> Result<Status> {
    let (progress, mut was_well) = (Progress::new(doing), Instant::now());
    let is_immediate = matches!(command, Command::Create { .. } | Command::Start | Command::Resume | Command::SetInterval(_))
        || matches!(command, Command::SetRepairInterval(_) | Command::SetBandwidthLimit(_));
    while status.busy && !is_immediate {
        progress.tell(|| Reading { note: status.error.clone().unwrap_or_else(|| round(&status)), ..Reading::default() });
        std::thread::sleep(PAUSE / 5);
        let error = match statuses(c, Some(&status.volume), None).map(|mut all| all.pop()) {
            Ok(None) if matches!(command, Command::Delete { .. }) => break,
            Ok(next) => {
                status = next.context("the session was deleted meanwhile")?;
                status.error.clone().filter(|_| status.busy).map(|error| anyhow!(error))
            }
            Err(e) => Some(e),
        };
        match error {
            None => was_well = Instant::now(),
            Some(e) => ensure!(was_well.elapsed() < SILENCE_MAX, "{e:#}; the servers keep trying"),
        }
    }
    Ok(status)
}

/// Checks that a command which GlusterFS lacks has had its effect, and describes that.
fn outcome(command: &Command, status: &Status) -> Result<Option<String>> {
    let (Status { volume, peer, .. }, time) = (status, data_time(status));
    let damaged = status.damaged.iter().flat_map(|path| ["\n", path]).collect::<String>();
    Ok(Some(match (command, status.role, status.sync, &status.verified) {
        (Command::Sync | Command::SyncAfresh | Command::Repair | Command::Demote, _, SyncState::Done, _) if !damaged.is_empty() => {
            bail!("{peer} has the data of {time}, except for parts of files that the source cannot read. Restore or remove them:{damaged}")
        }
        (Command::Sync | Command::SyncAfresh | Command::Repair, _, SyncState::Done, _) => format!("{peer} has the data of {time}"),
        (Command::Accept, ..) => format!("Volume {volume} is read-only, and can become a target; now run `create` at the source"),
        (Command::Demote, _, SyncState::Done, _) => {
            format!("Volume {volume} is read-only, and {peer} has all its data; now `promote` that")
        }
        (Command::Promote { force: false }, Role::Source, ..) => format!("Volume {volume} is now the source of {peer}; nothing was lost"),
        (Command::Promote { force: true }, Role::Source, ..) => format!(
            "Volume {volume} is now the source. It has the data of {time}\nwarning: if {peer} still runs, it accepts writes until \
             the two sites reach each other. Stop its clients, and run `resync` there{}",
            if damaged.is_empty() { String::new() } else { format!("\nwarning: parts of these files are missing:{damaged}") }
        ),
        (Command::Resync, Role::Target, ..) => match &status.unsent_snapshot {
            Some(name) => format!("Volume {volume} is now the target of {peer}. Its unsent changes are in the snapshot {name}"),
            None => format!("Volume {volume} is now the target of {peer}. It had no unsent changes"),
        },
        (Command::Verify, .., Some(verdict)) => {
            ensure!(
                verdict.differences.is_empty(),
                "{peer} differs from the source; `repair` sends what differs:\n{}",
                verdict.differences.join("\n")
            );
            format!("{peer} equals the source as of {}: {} objects compared", utc(verdict.data_time.cast_signed()), verdict.objects)
        }
        (
            Command::Sync
            | Command::SyncAfresh
            | Command::Repair
            | Command::Demote
            | Command::Promote { .. }
            | Command::Resync
            | Command::Verify,
            ..,
        ) => {
            bail!("it was interrupted; the status of volume {volume} is now {}", status.state)
        }
        _ => return Ok(None),
    }))
}

fn statuses(c: &Context_, volume: Option<&str>, peer: Option<&str>) -> Result<Vec<Status>> {
    let mut all: Vec<Status> = GeoRequest::GeoStatus { volume: volume.map(Into::into) }.send(&c.speaker, &c.server)?;
    all.retain(|status| peer.is_none_or(|peer| peer.rsplit(':').next() == status.peer.rsplit(':').next()));
    Ok(all)
}

fn data_time(status: &Status) -> String {
    status.data_time.map_or_else(|| "N/A".into(), |time| utc(time.cast_signed()))
}

fn round(status: &Status) -> String {
    if status.in_round { format!("{}, {} objects", human_bytes(status.round_bytes), status.round_objects) } else { "none".into() }
}

fn show(c: &Context_, volume: Option<&str>, peer: Option<&str>, detail: bool) -> Result<()> {
    const HEAD: [&str; 12] = [
        "VOLUME",
        "ROLE",
        "PEER",
        "STATUS",
        "LAST_SYNCED",
        "AGE",
        "CURRENT_ROUND",
        "TRANSFERRED",
        "LAST_ROUND",
        "ROUNDS",
        "TERM",
        "SNAPSHOT",
    ];
    let columns = if detail { HEAD.len() } else { 8 };
    let row = |status: &Status| {
        let cells = [
            status.volume.clone(),
            format!("{:?}", status.role).to_lowercase(),
            status.peer.clone(),
            status.state.clone(),
            data_time(status),
            status.age_s.map_or_else(|| "N/A".into(), clock),
            round(status),
            human_bytes(status.total_bytes),
            human_bytes(status.last_round_bytes),
            status.rounds.to_string(),
            status.term.to_string(),
            status.snapshot.clone().unwrap_or_else(|| "N/A".into()),
        ];
        cells[..columns].to_vec()
    };
    let notes = |status: &Status| {
        let differences = status.verified.iter().flat_map(|verdict| &verdict.differences).map(|text| format!("`verify` found {text}"));
        let unsent =
            status.unsent_snapshot.iter().filter(|_| detail).map(|name| format!("the last `resync` kept unsent changes in {name}"));
        let advice = (status.role == Role::Superseded).then(|| format!("it {}", status.role.explain()));
        let all = status.error.clone().into_iter().chain(advice).chain(differences).chain(unsent);
        all.flat_map(|note| ["\n".into(), status.volume.clone(), ": ".into(), note]).collect::<String>()
    };
    c.print.show(&statuses(c, volume, peer)?, |all| match all[..] {
        [] => "No active geo-replication sessions".into(),
        _ => table(&HEAD[..columns], &Vec::from_iter(all.iter().map(row))) + &String::from_iter(all.iter().map(notes)),
    });
    Ok(())
}
