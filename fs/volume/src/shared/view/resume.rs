//! The view in the journal. The next process starts from it, so it needs no server to resume.

use super::{Shared, State, View};
use crate::shared::network::Network;
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use std::io;
use std::sync::Arc;

/// The name that the servers are asked for, the view as JSON, and the write verifier of each group.
const VIEW: Table<(), (String, String, Vec<u64>)> = Table::new("view");

impl Shared {
    pub(super) fn save(&self, state: &State) {
        let verifiers = || state.routes.iter().map(|route| route.verifier).collect();
        self.journal.set(VIEW, (), || Some((self.name.clone(), serde_json::to_string(&state.view).ok()?, verifiers())));
    }
}

impl View {
    /// The journal of the whole mount.
    pub(crate) fn journal(&self) -> &Journal {
        &self.shared.journal
    }

    /// The journal of this view's group.
    pub(crate) fn group_journal(&self) -> Journal {
        self.shared.journal.of_group(self.group)
    }

    pub(crate) fn save(&self) {
        self.shared.save(&self.shared.state.read().expect("no panic holds it"));
    }

    /// The view, and the number of groups that it has routes for.
    pub(crate) fn restore(network: Arc<dyn Network>, saved: &Saved) -> io::Result<(Self, usize)> {
        let (name, json, verifiers) = saved.single(VIEW)?.ok_or_else(|| io::Error::other("the mount's journal names no volume"))?;
        let known: crate::config::record::VolumeView = serde_json::from_str(&json)?;
        let routes = verifiers.iter().enumerate().map(|(group, &verifier)| super::Route { verifier, ..super::route_of(&known, group, 1) });
        let (routes, server) = (routes.collect(), known.servers.first().cloned().unwrap_or_default());
        let view = Self::new(network, &name, &server, known);
        view.shared.state.write().expect("no panic holds it").routes = routes;
        Ok((view, verifiers.len()))
    }
}
