//! A hash map with a deterministic iteration order.
//!
//! `std::collections::HashMap` seeds its hasher at random, so no seed of a simulation could replay
//! it. Keys here are numbers that the broker assigns, never chosen by a client, so the hasher need
//! not resist crafted collisions. Names from clients are kept in a `BTreeMap`.

use ringmq_schema::placement::mix_bits;
use std::hash::{BuildHasherDefault, Hasher};

/// Map with small integer keys.
#[allow(clippy::disallowed_types)] // The one place: with a fixed hasher the order is reproducible.
pub(crate) type IntMap<K, V> = std::collections::HashMap<K, V, BuildHasherDefault<MixHasher>>;

/// A deterministic hasher that uses the finalizer of splitmix64.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct MixHasher(u64);

impl Hasher for MixHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u32(&mut self, value: u32) {
        self.write_u64(u64::from(value));
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = mix_bits(self.0.rotate_left(32) ^ value);
    }
}
