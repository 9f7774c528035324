//! Tells the operator of conflicts and lost locks: in the mount's log, and through a primary in `brickraft status`.

use crate::stack::Groups;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::session::{IncidentKind, PATHS_MAX, SessionReply, SessionRequest};
use std::collections::BTreeMap;

/// After a cut, idle connections may be broken.
const ATTEMPTS_MAX: usize = 3;

fn ask(groups: &Groups, group: usize, request: &SessionRequest) -> Option<SessionReply> {
    let client = Some(&groups.router.group(group).ok()?.client().0).filter(|client| client.view.has_sessions())?;
    (0..ATTEMPTS_MAX).find_map(|_| client.ask_session(&Caller::process(), &client.view.route(), request).ok())
}

/// The path of each object as the kernel knows it, or else as its primary does, or else its gfid.
pub(crate) fn paths(groups: &Groups, objects: impl IntoIterator<Item = Gfid>) -> BTreeMap<Gfid, String> {
    let mut paths: BTreeMap<_, _> = objects.into_iter().map(|gfid| (gfid, format!("<gfid:{gfid}>"))).collect();
    let mut by_group = BTreeMap::<usize, Vec<Gfid>>::new();
    let cache = groups.router.clients().next().and_then(|group| group.client().0.view.upper_cache().get());
    for (gfid, path) in &mut paths {
        match cache.and_then(|(cache, top)| cache.upgrade()?.path(if gfid == top { Gfid::ROOT } else { *gfid })) {
            Some(known) => *path = known,
            None => by_group.entry(groups.router.home(*gfid)).or_default().push(*gfid),
        }
    }
    for (group, objects) in by_group {
        for objects in objects.chunks(PATHS_MAX) {
            let Some(SessionReply::Paths(found)) = ask(groups, group, &SessionRequest::Paths(objects.to_vec())) else { break };
            paths.extend(objects.iter().copied().zip(found));
        }
    }
    paths
}

/// Logs `text`, and sends it to the primary of `object`.
pub(crate) fn report(groups: &Groups, object: Gfid, kind: IncidentKind, text: String) {
    tracing::error!("{text}");
    ask(groups, groups.router.home(object), &SessionRequest::Incident(kind, text));
}
