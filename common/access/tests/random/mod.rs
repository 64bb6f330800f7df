//! Deterministic pseudo-random numbers.

/// A seeded splitmix64 generator.
pub(crate) struct Random(u64);

impl Random {
    /// Creates a generator with this seed.
    pub(crate) fn new(seed: u64) -> Random {
        Random(seed)
    }

    /// A number below `end`.
    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        (ringmq_schema::placement::mix(self.0) % end as u64) as usize
    }
}
