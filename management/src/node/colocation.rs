//! Warns when a command leaves several copies of a replica group on one server.

use super::admin::Admin;
use crate::protocol::Ask;
use crate::records::{ClusterView, VolumeRecord};
use crate::survey::colocated;
use serde_json::Value;

/// If `ask` places bricks: the name of their volume, or `all`.
pub(super) fn placed_volume(ask: &Ask) -> Option<String> {
    match ask {
        Ask::VolumeCreate { name, .. }
        | Ask::VolumeAddBrick { name, .. }
        | Ask::VolumeRemoveBrick { name, .. }
        | Ask::VolumeReplaceBrick { name, .. }
        | Ask::VolumeResetBrick { name, start: false, .. } => Some(name.clone()),
        Ask::PeerReplace { .. } => Some("all".into()),
        _ => None,
    }
}

fn warning(view: &ClusterView, volume: &VolumeRecord) -> Option<String> {
    let copy = |id| view.bricks.get(id).and_then(|brick| Some((view.nodes.get(&brick.node)?.host.as_str(), brick.to_string())));
    colocated(&volume.name, volume.groups.iter().map(|group| group.iter().filter_map(copy).collect()))
}

impl Admin {
    /// Adds the warning to the answer of a command that has placed bricks of the volume `name`.
    pub(super) async fn warn_of_colocation(&self, name: &str, mut answer: Value) -> Value {
        // The command has succeeded in any case, and `status` has the same warning.
        let Ok(view) = self.cluster.read().await else { return answer };
        for warning in Self::select(&view, Some(name)).iter().flatten().filter_map(|volume| warning(&view, volume)) {
            let notes: Vec<String> = answer["warning"].as_str().map(String::from).into_iter().chain([warning]).collect();
            answer["warning"] = super::options::note(&notes).into();
        }
        answer
    }
}
