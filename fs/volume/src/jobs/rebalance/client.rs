//! A mover over the network: the clients of all groups are one session.

use super::{Ledger, Mover, Trouble};
use crate::config::client_options::ClientOptions;
use crate::group::GroupClient;
use crate::group::server_sessions::ServerSessions;
use crate::shared::network::Network;
use crate::shared::view::View;
use brickraft_driver as driver;
use brickraft_vocabulary::key::SessionKey;
use std::sync::Arc;

/// Moves what the volume's record says is to be moved, and returns when that is done.
///
/// # Errors
/// What ended it before. Another one can go on from there.
pub fn rebalance(network: Box<dyn Network>, servers: &[String], volume: &str, ledger: &impl Ledger) -> Result<(), Trouble> {
    with_mover(network, servers, volume, ledger, |mover| mover.run())
}

/// Runs the lane that leaves the group `from`: see [`Mover::run_lane`].
///
/// # Errors
/// As there.
pub fn run_lane(network: Box<dyn Network>, servers: &[String], volume: &str, ledger: &impl Ledger, from: usize) -> Result<(), Trouble> {
    with_mover(network, servers, volume, ledger, |mover| mover.run_lane(from))
}

fn with_mover<L: Ledger>(
    network: Box<dyn Network>,
    servers: &[String],
    volume: &str,
    ledger: &L,
    work: impl FnOnce(&mut Mover<'_, GroupClient, L>) -> Result<(), Trouble>,
) -> Result<(), Trouble> {
    let view = View::open(network.into(), servers, volume).map_err(|e| Trouble::Record(e.to_string()))?;
    let key = SessionKey::new(driver::random());
    let sessions = ServerSessions::new(key);
    let open = |group| {
        let view = view.of_group(group);
        // The ledger's record can be newer than the view.
        if view.has_gone() {
            view.reload();
        }
        GroupClient::new(Arc::new(view), ClientOptions::default(), &sessions)
    };
    let mut mover = Mover::new(ledger, key.session(), &open);
    let done = work(&mut mover);
    mover.close();
    done
}
