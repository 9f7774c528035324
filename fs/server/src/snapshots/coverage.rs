//! Finds the snapshots that have a directory. Each path through `.snaps` asks that, and it takes all of the directory's records, so the
//! answer is cached for as long as the list of snapshots stays the same.

use super::Res;
use super::history::History;
use brickraft_brick::replica::Tenure;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::{Cut, MarkerState, Object};
use std::cell::RefCell;
use std::rc::Rc;

const DIRS_MAX: usize = 1024;

/// Snapshots, oldest first, each with the project that the directory has in it.
type Found = Rc<[(Cut, ProjectId)]>;

struct Cache {
    /// The tenure and the ready snapshots that the entries are for.
    version: (Tenure, Vec<Cut>),
    dirs: Lru<Gfid, Found>,
}

pub(super) struct Coverage(RefCell<Cache>);

impl Default for Coverage {
    fn default() -> Self {
        Self(RefCell::new(Cache { version: Default::default(), dirs: Lru::new(DIRS_MAX) }))
    }
}

impl Coverage {
    /// The caller holds the directory's lock, under which it has read the `live` state.
    pub async fn of(&self, history: History<'_>, live: Option<&Object>) -> Res<Found> {
        let History { job, gfid } = history;
        let ready = job.markers(|all| all.iter().filter(|(_, state, _)| *state == MarkerState::Ready).map(|(cut, ..)| cut).collect())?;
        let version = (job.tenure, ready);
        if let Some(found) = self.with_cache(&version, |dirs| dirs.get(gfid)) {
            return Ok(found);
        }
        let (versions, mut found) = (history.records(Cut(0)..Cut::LIVE).await?, Vec::new());
        for &cut in &version.1 {
            let next = versions.get(versions.partition_point(|(version, _)| version.cut < cut));
            if let Some(object) = next.map(|(_, object)| object).or(live)
                && history.is_in(cut, object)?
            {
                found.push((cut, object.label.project));
            }
        }
        let found = Found::from(found);
        self.with_cache(&version, |dirs| dirs.put(gfid, found.clone()));
        Ok(found)
    }

    fn with_cache<T>(&self, version: &(Tenure, Vec<Cut>), work: impl FnOnce(&mut Lru<Gfid, Found>) -> T) -> T {
        let mut cache = self.0.borrow_mut();
        if cache.version != *version {
            *cache = Cache { version: version.clone(), dirs: Lru::new(DIRS_MAX) };
        }
        work(&mut cache.dirs)
    }
}
