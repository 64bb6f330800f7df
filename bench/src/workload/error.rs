//! The error of a workload file that cannot be run.

use std::fmt;

/// Why a workload file is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidWorkload(pub(super) String);

impl fmt::Display for InvalidWorkload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for InvalidWorkload {}

pub(super) fn reject<T>(text: impl Into<String>) -> Result<T, InvalidWorkload> {
    Err(InvalidWorkload(text.into()))
}
