//! Finds a server that has the volume.

use super::network;
use super::speaker::{Credential, Speaker};
use brickraft_volume::network::{Network, Unanswered};
use brickraft_volume::record::VolumeStatus;
use brickraft_volume::{ClientOptions, OpenError, VolumeClient, split_snapshot_source};
use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// How long a server may take to answer a new mount.
const ASK_TIMEOUT: Duration = Duration::from_secs(10);

/// Learns of `volume` from one of `servers` (`host:port`). With a credential all goes over TLS.
///
/// # Errors
/// No server answers, or there is no such volume, or it is not started. The error lists each server with its reason.
pub fn open(servers: &[String], volume: &str, options: ClientOptions, credential: Option<Credential>) -> Result<VolumeClient, OpenError> {
    let speaker = credential.map_or(Speaker::Anybody, Speaker::With);
    let mut servers = servers.to_vec();
    let find = |source| first_to_serve(network(speaker.clone()).into(), &servers, source);
    let first = match split_snapshot_source(volume) {
        Some((_, source)) => find(source).or_else(|e| find(volume).or(Err(e)))?,
        None => find(volume)?,
    };
    servers.rotate_left(first);
    VolumeClient::open(network(speaker), &servers, volume, options)
}

/// Asks all `servers` at once, so that a hung one delays no other. Yields each answer as it arrives, with its server's index.
#[doc(hidden)]
pub fn ask_all<T: Send + 'static>(servers: &[String], ask: impl Fn(&str) -> T + Clone + Send + 'static) -> mpsc::IntoIter<(usize, T)> {
    let (sender, answers) = mpsc::channel();
    for (index, server) in servers.iter().cloned().enumerate() {
        let (sender, ask) = (sender.clone(), ask.clone());
        std::thread::spawn(move || drop(sender.send((index, ask(&server)))));
    }
    answers.into_iter()
}

/// The index of the server that is the first to answer with `volume`.
fn first_to_serve(network: Arc<dyn Network>, servers: &[String], volume: &str) -> Result<usize, Unanswered> {
    let (name, mut failures, mut not_started) = (volume.to_owned(), BTreeMap::new(), None);
    for (index, answer) in ask_all(servers, move |server| network.view(server, &name, ASK_TIMEOUT)) {
        match answer {
            Ok(view) if view.volume.status == VolumeStatus::Started => return Ok(index),
            // It may not have heard of the start yet.
            Ok(_) => not_started = Some(index),
            Err(e) => drop(failures.insert(index, e)),
        }
    }
    not_started.ok_or_else(|| summary(servers, &failures.into_values().collect::<Vec<_>>(), volume))
}

/// One error for the `failures` of all `servers`.
fn summary(servers: &[String], failures: &[Unanswered], volume: &str) -> Unanswered {
    let reason = |(server, failure): (&String, &Unanswered)| {
        let why = failure.to_string();
        if why.starts_with(server) { why } else { format!("{server}: {why}") }
    };
    let reasons = servers.iter().zip(failures).map(reason).collect::<Vec<_>>().join("; ");
    let refusals: Vec<String> = failures.iter().filter(|e| matches!(e, Unanswered::Refused(_))).map(ToString::to_string).collect();
    match refusals.first() {
        None => Unanswered::Unreachable(format!("no server of volume {volume} answers: {reasons} (is `brickraft server` running there?)")),
        Some(why) if refusals.len() == servers.len() && refusals.iter().all(|other| other == why) => Unanswered::Refused(why.clone()),
        Some(_) => Unanswered::Refused(format!("no server provides volume {volume}: {reasons}")),
    }
}
