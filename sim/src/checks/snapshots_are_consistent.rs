//! A snapshot equals the model at one moment during its command: the same moment for all mounts and groups.

use super::require;
use crate::snapshots::tree::Tree;
use std::rc::Rc;
use std::time::Duration;

/// What a directory may have held from the start of one change until the end of the next.
#[derive(Clone)]
pub struct State {
    pub tree: Rc<Tree>,
    pub from: Duration,
    pub until: Duration,
}

/// Directories, each with its states during a command.
pub type Timeline = Vec<(&'static str, Vec<State>)>;

pub fn check(what: &str, found: &Tree, timeline: &Timeline) {
    let mut periods: Vec<Vec<_>> = Vec::new();
    for (path, states) in timeline {
        let found = found.subtree(path);
        let equal: Vec<_> = states.iter().filter(|state| found.differences(&state.tree).next().is_none()).collect();
        let closest = || found.compare(&states.iter().min_by_key(|state| found.differences(&state.tree).count())?.tree);
        require!(!equal.is_empty(), "{what} has none of the {} states of {path}: {}", states.len(), closest().unwrap_or_default());
        periods.push(equal.iter().map(|state| state.from..=state.until).collect());
    }
    let is_common = |moment| periods.iter().all(|of_dir| of_dir.iter().any(|period| period.contains(moment)));
    require!(periods.iter().flatten().any(|period| is_common(period.start())), "{what} mixes different moments: {periods:?}");
}
