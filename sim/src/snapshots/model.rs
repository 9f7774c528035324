//! Applications that change a tree, and every state that it has had.
//!
//! The tree has a few *areas*. All mounts change all areas, but each area has one change at a time. So its states form a sequence,
//! whichever mounts and groups they involve, while changes in different areas overlap.

use super::change::{Action, Change, finish_unlinked};
use super::tree::{Tree, is_within};
use crate::checks::require;
use crate::checks::snapshots_are_consistent::{State, Timeline};
use crate::os::trace::note;
use crate::os::{chance, elapsed, ms, pick, random_ms};
use crate::promises::Promise::{Delivery, NoErrors, Retention};
use crate::promises::Since;
use crate::workload::MOUNTS_MAX;
use crate::workload::syscalls::{Descriptor, Mount, Result};
use crate::world::VOLUME;
use brickraft_driver::{task, thread::sleep};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

const AREAS: [&str; 3] = ["/t/a", "/c", "/t/b"];
/// The directories of which snapshots are taken. No change crosses their boundaries.
pub const SCOPES: [&str; 5] = ["", "", "", "/t", "/t/a"];
/// The changes that fill each area at first.
const FIRST_CHANGES: usize = 30;
/// The changes of each mount in a [burst](Model::burst).
const BURST_CHANGES: usize = 16;

/// A directory that has one change at a time.
#[derive(Default)]
pub struct Area {
    is_locked: Cell<bool>,
    states: RefCell<Vec<State>>,
}

impl Area {
    pub fn new(mut tree: Tree) -> Self {
        tree.0.values_mut().for_each(|entry| entry.mtime = None);
        let state = State { tree: Rc::new(tree), from: Duration::ZERO, until: Duration::MAX };
        Self { states: RefCell::new(vec![state]), ..Self::default() }
    }

    pub fn states_since(&self, began: Duration) -> Vec<State> {
        self.states.borrow().iter().filter(|state| state.until >= began).cloned().collect()
    }

    fn tree(&self) -> Rc<Tree> {
        self.states.borrow().last().expect("it was loaded").tree.clone()
    }

    pub fn record(&self, change: &Change, execute: impl FnOnce() -> Result<()>) -> Result<()> {
        let (mut tree, previous) = (Tree::clone(&self.tree()), self.states.borrow().len() - 1);
        change.apply(&mut tree);
        self.states.borrow_mut().push(State { tree: Rc::new(tree), from: elapsed(), until: Duration::MAX });
        let (began, result) = (elapsed(), execute());
        note!("from {began:.6?}: {change:?} -> {result:?}");
        let mut states = self.states.borrow_mut();
        result.map(|()| states[previous].until = elapsed()).inspect_err(|_| _ = states.pop())
    }
}

pub struct Model {
    /// The volume that new mounts change.
    pub volume: Cell<&'static str>,
    /// The threads of a killed mount may keep those of an earlier load.
    areas: RefCell<[Rc<Area>; AREAS.len()]>,
    loaded: Cell<Since>,
    /// The probability that a mount leaves its usual area, and so takes another mount's leases.
    sharing: f64,
    burst: [Cell<usize>; MOUNTS_MAX],
    is_paused: Cell<bool>,
    /// While a directory becomes a project, renames and links in it can fail with `EXDEV` (docs/tenants.md).
    pub relabels_until: Cell<Duration>,
    /// The same holds at some time after a directory's last snapshot is deleted.
    pub may_dissolve: Cell<bool>,
}

impl Model {
    pub fn new() -> Self {
        let (areas, burst, is_paused, relabels_until, may_dissolve) = Default::default();
        Self {
            volume: Cell::new(VOLUME),
            areas,
            loaded: Cell::new(Since::now()),
            sharing: *pick(&[0.0, 0.1, 1.0]),
            burst,
            is_paused,
            relabels_until,
            may_dissolve,
        }
    }

    /// Creates the areas and fills them.
    pub fn prepare(&self, mount: &Mount) -> Result<()> {
        for path in ["/t".to_owned()].into_iter().chain(AREAS.iter().flat_map(|area| ["", "/k"].map(|name| format!("{area}{name}")))) {
            // A directory that is created at the top gets a bucket of its own.
            let ((parent, name), first_name) = (path.rsplit_once('/').expect("an absolute path"), path.replace('/', "-"));
            let dir = mount.mkdir(Gfid::ROOT, &first_name)?;
            mount.rename((Gfid::ROOT, &first_name), (mount.resolve(parent)?, name), 0)?;
            chance(0.2).then(|| mount.spread(dir)).transpose()?;
        }
        self.load(&Tree::read(mount, "", "").map_err(|(_, errno)| errno)?);
        let mut unlinked = None;
        (0..FIRST_CHANGES * AREAS.len()).for_each(|step| _ = self.step(mount, step % AREAS.len(), &mut unlinked));
        unlinked.into_iter().for_each(|file| mount.close(file));
        AREAS.iter().try_for_each(|area| mount.fsync(&mut mount.open_dir(area)?))
    }

    /// Starts again from what the volume holds. The applications have ended or are paused.
    pub fn load(&self, volume: &Tree) {
        self.loaded.set(Since::now());
        self.areas.replace(AREAS.map(|path| Rc::new(Area::new(volume.subtree(path)))));
    }

    /// False from a fault that may lose changes until the next load.
    pub fn is_exact(&self) -> bool {
        self.loaded.get().kept(&[Delivery, Retention, NoErrors])
    }

    /// The states of the areas in `scope` from `began` until now, if they are known.
    pub fn timeline(&self, scope: &str, began: Duration) -> Option<Timeline> {
        let areas = AREAS.into_iter().zip(self.areas.borrow().clone()).filter(|(path, _)| is_within(path, scope));
        self.is_exact().then(|| areas.map(|(path, area)| (path, area.states_since(began))).collect())
    }

    /// The next changes follow each other closely. It ends a pause.
    pub fn burst(&self) {
        self.burst.iter().for_each(|left| left.set(BURST_CHANGES));
        self.is_paused.set(false);
    }

    /// Returns when the last change has reached the bricks of a healthy system.
    pub async fn pause(&self) {
        self.is_paused.set(true);
        while self.areas.borrow().iter().any(|area| area.is_locked.get()) {
            task::sleep(ms(10)).await;
        }
        task::sleep(ms(200)).await;
    }

    /// One thread of an application on mount number `index`.
    pub fn run(&self, mount: &Mount, index: usize, go_on: impl Fn() -> bool) {
        let (mut unlinked, mut area, burst) = (None, index, &self.burst[index]);
        while go_on() {
            if self.is_paused.get() {
                while self.is_paused.get() && go_on() {
                    sleep(ms(50));
                }
                // A restore may have given it a name again.
                unlinked.take().into_iter().for_each(|file| mount.close(file));
            } else if burst.get() > 0 || chance(0.05) {
                if chance(0.3) {
                    area = if chance(self.sharing) { crate::os::random(0..AREAS.len()) } else { index };
                }
                if self.step(mount, area, &mut unlinked) {
                    burst.set(burst.get().saturating_sub(1));
                }
            }
            sleep(random_ms(0, if burst.get() > 0 { 6 } else { 40 }));
        }
        unlinked.into_iter().for_each(|file| finish_unlinked(mount, file));
    }

    /// Returns false if the area is in use. `unlinked`: a file that this thread has kept open beyond its last name.
    fn step(&self, mount: &Mount, area: usize, unlinked: &mut Option<Descriptor>) -> bool {
        unlinked.take_if(|_| chance(0.1)).into_iter().for_each(|file| finish_unlinked(mount, file));
        let area = self.areas.borrow()[area].clone();
        if area.is_locked.replace(true) {
            return false;
        }
        for change in Change::draw(&area.tree()) {
            let (tree, is_unlink) = (area.tree(), matches!(change, Change { kind: FileKind::File, action: Action::Remove, .. }));
            if is_unlink && unlinked.is_none() && tree.paths_of(tree.0[&change.path].id).len() == 1 && chance(0.5) {
                *unlinked = change.open(mount).ok();
            }
            let began = elapsed();
            if let Err(errno) = area.record(&change, || change.execute(mount)) {
                let is_relabelled = errno == Errno::EXDEV && (began <= self.relabels_until.get() || self.may_dissolve.get());
                require!(is_relabelled || !self.is_exact(), "{change:?} failed without a cause: {errno}");
                break;
            }
        }
        area.is_locked.set(false);
        true
    }
}
