//! Finds a server that has the volume.

use super::network;
use super::speaker::{Credential, Speaker};
use brickraft_volume::network::{Network, Unanswered};
use brickraft_volume::{ClientOptions, OpenError, VolumeClient};
use std::sync::Arc;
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
    let first = first_to_serve(&network(speaker.clone()).into(), &servers, volume)?;
    servers.rotate_left(first);
    VolumeClient::open(network(speaker), &servers, volume, options)
}

/// The index of the first of `servers` that serves `volume`. All are asked at once, so that their timeouts do not add up.
fn first_to_serve(network: &Arc<dyn Network>, servers: &[String], volume: &str) -> Result<usize, Unanswered> {
    let ask = |server: &String| {
        let (network, server, volume) = (Arc::clone(network), server.clone(), volume.to_owned());
        std::thread::spawn(move || network.view(&server, &volume, ASK_TIMEOUT))
    };
    let asked: Vec<_> = servers.iter().map(ask).collect();
    let mut failures = Vec::new();
    for (index, answer) in asked.into_iter().enumerate() {
        match answer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Ok(_) => return Ok(index),
            Err(e) => failures.push(e),
        }
    }
    Err(summary(servers, &failures, volume))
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
