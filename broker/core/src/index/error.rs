//! Why an index cannot be used.

/// Why an index cannot be used. Reading it again does not help: the index is rebuilt from its
/// segment. An index with a newer format must be left alone.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IndexError {
    /// A page is corrupt.
    #[error("page {page} of the index is corrupt: {what}")]
    Corrupt {
        /// Number of the page.
        page: u32,
        /// What is wrong with it.
        what: &'static str,
    },
    /// The file is shorter or longer than its header says.
    #[error("the index has {bytes} bytes, it should have {expected}")]
    Truncated {
        /// The actual length.
        bytes: u64,
        /// The length according to the header.
        expected: u64,
    },
    /// The index is intact, but belongs to another segment, shard or log.
    #[error("the index is of another log or segment: {what} {found}, expected {expected}")]
    Foreign {
        /// The field that differs.
        what: &'static str,
        /// The actual value.
        found: u64,
        /// The expected value.
        expected: u64,
    },
    /// A newer RingMQ wrote the index.
    #[error("the index has format version {found}, this RingMQ knows {known}: start a newer one")]
    Newer {
        /// Version of the index.
        found: u32,
        /// Newest version that this RingMQ knows.
        known: u32,
    },
}
