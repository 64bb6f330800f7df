//! Seeded random numbers. Tests pin seeds and assert counts, so no sequence may change.

/// A deterministic pseudo-random number generator (xoshiro256**, seeded by splitmix64).
#[derive(Debug, Clone)]
pub struct SeededRng {
    state: [u64; 4],
}

impl SeededRng {
    /// Creates a generator from `seed`.
    pub fn new(mut seed: u64) -> SeededRng {
        SeededRng { state: [(); 4].map(|()| splitmix64(&mut seed)) }
    }

    /// Splits off an independent generator, so that one component's draws do not shift another's.
    pub fn fork(&mut self) -> SeededRng {
        SeededRng::new(self.next_u64())
    }

    /// A uniformly random `u64`.
    pub fn next_u64(&mut self) -> u64 {
        let s = &mut self.state;
        let result = s[1].wrapping_mul(5).rotate_left(7).wrapping_mul(9);
        let t = s[1] << 17;
        s[2] ^= s[0];
        s[3] ^= s[1];
        s[1] ^= s[2];
        s[0] ^= s[3];
        s[2] ^= t;
        s[3] = s[3].rotate_left(45);
        result
    }

    /// A random number below `end`; 0 when `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(end)) >> 64) as u64
    }

    /// A random number from `low` to `high`, both included.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// An index below `len`.
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// True in `percent` of 100 cases.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// True once in `n`.
    pub fn once_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// A random element of the slice.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.index(from.len())]
    }

    /// A random number from `low` to `high`, usually near `low`.
    pub fn between_skewed_low(&mut self, low: u64, high: u64) -> u64 {
        let top = match self.below(8) {
            0 => high,
            1..=3 => low + (high - low) / 8,
            _ => low + (high - low) / 64,
        };
        self.between(low, top)
    }

    /// Fills `out` with random bytes.
    pub fn fill(&mut self, out: &mut [u8]) {
        for chunk in out.chunks_mut(8) {
            let bytes = self.next_u64().to_le_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
    }
}

/// A generator for tests whose seeds assume another sequence than that of [`SeededRng`].
pub struct SmallRng {
    state: u64,
    step: fn(&mut u64) -> u64,
}

impl SmallRng {
    /// The sequence of splitmix64.
    pub fn splitmix(seed: u64) -> SmallRng {
        SmallRng { state: seed, step: splitmix64 }
    }

    /// The sequence of xorshift64. Seed 0 gives only zeros.
    pub fn xorshift(seed: u64) -> SmallRng {
        SmallRng { state: seed, step: xorshift64 }
    }

    /// A random number below `end`, which must not be 0.
    pub fn below(&mut self, end: usize) -> usize {
        ((self.step)(&mut self.state) % end as u64) as usize
    }
}

fn splitmix64(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

fn xorshift64(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_fixes_the_stream_and_bounds_hold() {
        let mut a = SeededRng::new(7);
        let mut b = SeededRng::new(7);
        for _ in 0..1000 {
            let low = a.below(50);
            let high = 50 + a.below(50);
            assert_eq!((b.below(50), 50 + b.below(50)), (low, high));
            let value = a.between(low, high);
            assert!((low..=high).contains(&value));
            assert_eq!(b.between(low, high), value);
        }
    }
}
