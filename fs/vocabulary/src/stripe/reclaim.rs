//! The precondition of the changes that free a striped file's space.

/// A [ticket](super::StripeOp::Ticket) that was taken before the head was read, as the payload of such a change.
///
/// The primary answers [`WRONG_LAYOUT`](super::WRONG_LAYOUT) if it did not issue the ticket, or if an applier has run since, which may
/// have restored the data. Servers before 0.4.0 ignore it.
#[derive(Clone, Copy, Debug)]
pub struct ReclaimTicket(u64);

impl ReclaimTicket {
    /// The other payloads of these changes are longer.
    pub const BYTES: usize = 7;

    /// From the primary's reply, which is a reading of its clock.
    #[must_use]
    pub const fn new(clock: u64) -> Self {
        Self(clock)
    }

    /// The low bytes, little-endian.
    #[must_use]
    pub const fn encode(self) -> [u8; Self::BYTES] {
        let [low @ .., _] = self.0.to_le_bytes();
        low
    }

    /// Returns `None` for any other payload.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        (payload.len() == Self::BYTES).then(|| Self(payload.iter().rev().fold(0, |clock, byte| clock << 8 | u64::from(*byte))))
    }

    /// Whether it was issued after `revoked_at` and not after `now`. The clock wraps around.
    #[must_use]
    pub fn is_valid(self, revoked_at: u64, now: u64) -> bool {
        let age = |time: u64| now.wrapping_sub(time) % (1 << (8 * Self::BYTES));
        age(self.0) < age(revoked_at)
    }
}

#[cfg(test)]
mod tests {
    use super::ReclaimTicket;

    #[test]
    fn only_tickets_since_the_revocation_are_valid() {
        for origin in [0, (1 << 56) - 15, u64::MAX - 15] {
            let at = |ms| origin.wrapping_add(ms);
            let is_valid = |ms| ReclaimTicket::decode(&ReclaimTicket::new(at(ms)).encode()).unwrap().is_valid(at(10), at(20));
            assert_eq!([9, 10, 11, 20, 21].map(is_valid), [false, false, true, true, false], "{origin}");
        }
    }
}
