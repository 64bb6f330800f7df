//! A hash map whose keys come from a counter of ours. Nobody else chooses them, so they need no
//! SipHash, which each request would pay for four times.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

pub(crate) type CounterMap<V> = HashMap<u64, V, BuildHasherDefault<CounterHasher>>;

#[derive(Default)]
pub(crate) struct CounterHasher(u64);

impl Hasher for CounterHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    #[inline]
    fn write_u64(&mut self, key: u64) {
        self.0 = ringmq_schema::placement::mix(self.0 ^ key);
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}
