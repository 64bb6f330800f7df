//! A set of numbers, a bit for each.

/// A growable bit set.
#[derive(Debug, Default)]
pub(super) struct BitSet {
    words: Vec<u64>,
    pub(super) count: u64,
}

impl BitSet {
    /// Sets a bit; false when it was set already.
    pub(super) fn insert(&mut self, index: u64) -> bool {
        let word = usize::try_from(index / 64).expect("a sequence fits memory");
        if word >= self.words.len() {
            self.words.resize(word + 1, 0);
        }
        let mask = 1 << (index % 64);
        let fresh = self.words[word] & mask == 0;
        self.words[word] |= mask;
        self.count += u64::from(fresh);
        fresh
    }

    /// Bits set here and not in `other`: their number, and the first.
    pub(super) fn difference_count_and_first(&self, other: &BitSet) -> (u64, Option<u64>) {
        let mut count = 0;
        let mut first = None;
        for (at, word) in self.words.iter().enumerate() {
            let missing = word & !other.words.get(at).copied().unwrap_or(0);
            if missing != 0 && first.is_none() {
                first = Some(at as u64 * 64 + u64::from(missing.trailing_zeros()));
            }
            count += u64::from(missing.count_ones());
        }
        (count, first)
    }
}
