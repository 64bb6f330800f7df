//! A list of rows that grows in fixed-size chunks.
//!
//! A segment can have more than a million rows. A `Vec` that doubles would leave up to half of its
//! memory unused, and the shard would stop while it is copied. A `Vec` with the capacity of the
//! last segment would take its memory too early.
//!
//! Invariant: each chunk in `full` has [`CHUNK_ROWS`] rows and `last` has fewer, so equal lists
//! have equal chunks.

use std::ops::{Index, IndexMut};

/// Rows in a chunk. With the largest rows that is 192 KiB.
const CHUNK_ROWS: usize = 1 << 14;

/// A vector that grows in fixed-size chunks, so that full chunks are never copied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkedVec<T> {
    full: Vec<Vec<T>>,
    /// The first chunk grows from a small size, because most shards are small.
    last: Vec<T>,
}

impl<T> ChunkedVec<T> {
    /// Number of rows.
    #[inline]
    pub fn len(&self) -> usize {
        self.full.len() * CHUNK_ROWS + self.last.len()
    }

    /// Whether there is no row.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds a row at the end.
    #[inline]
    pub fn push(&mut self, row: T) {
        self.last.push(row);
        if self.last.len() == CHUNK_ROWS {
            self.start_chunk();
        }
    }

    #[cold]
    fn start_chunk(&mut self) {
        let next = Vec::with_capacity(CHUNK_ROWS);
        self.full.push(std::mem::replace(&mut self.last, next));
    }

    /// Removes the rows from number `len` on.
    pub(crate) fn truncate(&mut self, len: usize) {
        while len < self.full.len() * CHUNK_ROWS {
            self.last = self.full.pop().expect("there is a full piece");
        }
        self.last.truncate(len - self.full.len() * CHUNK_ROWS);
    }

    fn chunks(&self) -> impl Iterator<Item = &Vec<T>> {
        self.full.iter().chain([&self.last])
    }

    /// All rows. `for_each` is faster here than a loop.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks().flatten()
    }

    /// The rows from number `at` on.
    pub fn iter_from(&self, at: usize) -> impl Iterator<Item = &T> {
        self.chunks().skip(at / CHUNK_ROWS).flatten().skip(at % CHUNK_ROWS)
    }

    /// All rows, mutable.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.full.iter_mut().chain([&mut self.last]).flatten()
    }

    /// Number of the first row for which `before` is false, as in a slice.
    pub fn partition_point(&self, before: impl Fn(&T) -> bool) -> usize {
        let mut from = 0;
        let mut to = self.len();
        while from < to {
            let middle = usize::midpoint(from, to);
            if before(&self[middle]) {
                from = middle + 1;
            } else {
                to = middle;
            }
        }
        from
    }
}

impl<T> Default for ChunkedVec<T> {
    fn default() -> ChunkedVec<T> {
        ChunkedVec { full: Vec::new(), last: Vec::new() }
    }
}

impl<T> Index<usize> for ChunkedVec<T> {
    type Output = T;

    #[inline]
    fn index(&self, at: usize) -> &T {
        match self.full.get(at / CHUNK_ROWS) {
            Some(chunk) => &chunk[at % CHUNK_ROWS],
            None => &self.last[at - self.full.len() * CHUNK_ROWS],
        }
    }
}

impl<T> IndexMut<usize> for ChunkedVec<T> {
    fn index_mut(&mut self, at: usize) -> &mut T {
        let in_full = self.full.len() * CHUNK_ROWS;
        match self.full.get_mut(at / CHUNK_ROWS) {
            Some(chunk) => &mut chunk[at % CHUNK_ROWS],
            None => &mut self.last[at - in_full],
        }
    }
}

impl<T> FromIterator<T> for ChunkedVec<T> {
    fn from_iter<I: IntoIterator<Item = T>>(rows: I) -> ChunkedVec<T> {
        let mut list = ChunkedVec::default();
        rows.into_iter().for_each(|row| list.push(row));
        list
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunked_vec_behaves_like_a_vec() {
        for count in [0, 1, CHUNK_ROWS - 1, CHUNK_ROWS, CHUNK_ROWS + 1, 3 * CHUNK_ROWS] {
            let all: Vec<usize> = (0..count).map(|n| n * 2).collect();
            let mut list: ChunkedVec<usize> = all.iter().copied().collect();
            assert_eq!((list.len(), list.is_empty()), (all.len(), all.is_empty()));
            assert!(list.iter().eq(&all));
            for at in [0, 1, CHUNK_ROWS - 1, CHUNK_ROWS, CHUNK_ROWS + 1, count, 9 * CHUNK_ROWS] {
                assert!(list.iter_from(at).eq(all.iter().skip(at)), "{at} of {count}");
                assert_eq!(list.partition_point(|row| *row < at * 2), at.min(count));
                if at < count {
                    assert_eq!(list[at], all[at]);
                }
            }
            list.iter_mut().for_each(|row| *row += 1);
            assert!(list.iter().copied().eq(all.iter().map(|row| row + 1)));
            for len in [count + 1, count, count.saturating_sub(1), CHUNK_ROWS, 1, 0] {
                list.truncate(len);
                assert!(list.len() <= len && list.iter().eq(list.clone().iter().take(len)));
                assert_eq!(list, all.iter().map(|row| row + 1).take(list.len()).collect());
            }
        }
    }
}
