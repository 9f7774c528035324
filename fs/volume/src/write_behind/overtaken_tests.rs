//! Threads whose requests and answers overtake each other. Each has a name to itself for a step, while the others' listings show it too.

use super::shared_tests::mounts_with_delays;
use super::tests::{act_as_kernel, list};
use crate::distribute::tests::tree::{Op, walk};
use brickraft_vocabulary::fop::{Errno, Fop};
use brickraft_vocabulary::volume::Volume;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::sync::Mutex;
use std::time::Duration;

const DIRS: usize = 3;
const NAMES: usize = 9;
const THREADS: u64 = 6;
const STEPS: usize = 120;

#[derive(Default)]
struct Model {
    /// Of the file that has each name.
    sizes: [Mutex<Option<u64>>; NAMES],
    /// The kernel lets one at a time change a directory's names.
    names: Mutex<()>,
}

fn path(name: usize) -> String {
    format!("/d{}/f{name}", name % DIRS)
}

impl Model {
    fn change(&self, mount: &dyn Volume, op: &Op) {
        let _names = self.names.lock();
        assert_eq!(act_as_kernel(mount, op), Ok(()), "{op:?}");
    }

    fn step(&self, rng: &mut SmallRng, mount: &impl Volume) {
        let (name, other) = (rng.random_range(0..NAMES), rng.random_range(0..NAMES));
        let Ok(mut size) = self.sizes[name].try_lock() else { return };
        let found = walk(mount, &path(name));
        assert_eq!(found.clone().map(|attr| attr.size), size.ok_or(Errno::ENOENT), "{}", path(name));
        match (rng.random_range(0..10), found) {
            (0..4, _) => drop(list(mount, walk(mount, &format!("/d{}", other % DIRS)).unwrap().gfid, true)),
            (_, Err(_)) => {
                self.change(mount, &Op::Create(path(name)));
                *size = Some(0);
            }
            (4, Ok(_)) => {
                self.change(mount, &Op::Unlink(path(name)));
                *size = None;
            }
            (5, Ok(_)) => {
                let Ok(mut replaced) = self.sizes[other].try_lock() else { return };
                self.change(mount, &Op::Rename(path(name), path(other), 0));
                *replaced = size.take();
            }
            (_, Ok(attr)) => {
                mount.call(&Fop::Write { gfid: attr.gfid, offset: attr.size }, b"x").unwrap();
                *size = Some(attr.size + 1);
            }
        }
    }
}

#[test]
fn an_answer_that_a_change_has_overtaken_is_not_believed() {
    for seed in 0..30 {
        let ((_, mounts), model) = (mounts_with_delays(2, Duration::from_millis(2)), Model::default());
        (0..DIRS).for_each(|dir| model.change(&mounts[0], &Op::Mkdir(format!("/d{dir}"))));
        // The less the second mount is used, the longer leases last.
        let second = [0.0, 0.03, 0.3][seed as usize % 3];
        let work = |thread| {
            let mut rng = SmallRng::seed_from_u64(seed * THREADS + thread);
            for _ in 0..STEPS {
                let mount = &mounts[usize::from(rng.random_bool(second))];
                model.step(&mut rng, mount);
            }
        };
        std::thread::scope(|scope| (0..THREADS).for_each(|thread| drop(scope.spawn(move || work(thread)))));
    }
}
