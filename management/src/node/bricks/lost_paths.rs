//! The paths of a brick's damaged files, where the brick itself reports only a gfid. A client of the volume searches for them.

use brickraft_brick::store::NO_GOOD_COPY;
use brickraft_vocabulary::fop::Gfid;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// What stands for each such file in the reports; `None` until its search has ended.
#[derive(Debug, Default)]
pub(in crate::node) struct LostPaths(Mutex<BTreeMap<Gfid, Option<String>>>);

impl LostPaths {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Gfid, Option<String>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Puts the paths that were found into the brick's current reports, and notes which are missing.
    pub(super) fn complete(&self, reports: &mut [String]) {
        let mut paths = self.lock();
        let mut known = std::mem::take(&mut *paths);
        for report in reports {
            let Some((what, object)) = report.split_once(": ").filter(|(what, _)| what.starts_with(NO_GOOD_COPY)) else { continue };
            let unnamed = || Gfid::parse(object.strip_prefix("<gfid:")?.strip_suffix('>')?);
            if let Some(Some(path)) = unnamed().map(|gfid| paths.entry(gfid).or_insert(known.remove(&gfid).flatten())) {
                *report = format!("{what}: {path}");
            }
        }
    }

    /// The file whose search has found this path.
    pub fn gfid_of(&self, path: &str) -> Option<Gfid> {
        self.lock().iter().find(|(_, found)| found.as_deref() == Some(path)).map(|(gfid, _)| *gfid)
    }

    pub fn missing(&self) -> Vec<Gfid> {
        self.lock().iter().filter(|(_, path)| path.is_none()).map(|(gfid, _)| *gfid).collect()
    }

    /// The search for a file has ended.
    pub fn insert(&self, gfid: Gfid, path: Option<String>) {
        self.lock().insert(gfid, Some(path.unwrap_or_else(|| format!("<gfid:{gfid}>"))));
    }
}
