//! Spaces out the messages of all lanes, so that together they keep to a rate.

use std::cell::Cell;
use std::time::{Duration, Instant};

#[derive(Default)]
pub struct Pace {
    /// When the messages so far have had their time.
    free_at: Cell<Option<Instant>>,
}

impl Pace {
    /// How long a message has to wait. An idle link saves nothing up.
    pub fn delay(&self, now: Instant, bytes: usize, bytes_per_second: Option<u64>) -> Duration {
        let Some(rate) = bytes_per_second else { return Duration::ZERO };
        let start = self.free_at.get().map_or(now, |at| at.max(now));
        self.free_at.set(Some(start + Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64)));
        start - now
    }
}

#[test]
fn messages_wait_for_those_before_them() {
    let (pace, began) = (Pace::default(), Instant::now());
    let delay = |after_s, limit| pace.delay(began + Duration::from_secs(after_s), 2000, limit).as_secs();
    assert_eq!([delay(0, Some(1000)), delay(0, Some(1000)), delay(1, Some(1000)), delay(1, None)], [0, 2, 3, 0]);
    assert_eq!([delay(60, Some(1000)), delay(60, Some(1000))], [0, 2]);
}
