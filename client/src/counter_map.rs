//! A hash map whose keys come from a counter of ours. Nobody else chooses them, so they need no
//! SipHash, which each request would pay for four times.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

pub(crate) type CounterKeyedMap<V> = HashMap<u64, V, BuildHasherDefault<CounterKeyHasher>>;

#[derive(Default)]
pub(crate) struct CounterKeyHasher(u64);

impl Hasher for CounterKeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    #[inline]
    fn write_u64(&mut self, key: u64) {
        self.0 = ringmq_schema::placement::mix_bits(self.0 ^ key);
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}
