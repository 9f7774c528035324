//! The released methods that take a generator of rand 0.9.

use crate::store::SimStore;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rand09::RngCore as _;

impl SimStore {
    /// The machine loses power and the brick is opened again: what was not durable may be lost or torn.
    pub fn power_cut(&mut self, rng: &mut rand09::rngs::SmallRng) {
        self.cut_power(&mut SmallRng::seed_from_u64(rng.next_u64()));
    }

    /// The brick's process is killed and the brick is opened again: nothing that was applied is lost.
    pub fn process_killed(&mut self, rng: &mut rand09::rngs::SmallRng) {
        self.kill_process(&mut SmallRng::seed_from_u64(rng.next_u64()));
    }
}
