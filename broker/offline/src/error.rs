//! What failed, and what to try.

use std::io;

/// Why an operation on a data directory or a backup did not succeed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct OfflineError {
    /// What sort of failure it is.
    pub kind: OfflineErrorKind,
    /// What failed and why.
    pub message: String,
    /// What to try.
    pub advice: String,
}

/// The failures that a caller tells apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfflineErrorKind {
    /// A visitor wrote to a pipe whose reader has closed it.
    OutputClosed,
    /// Any other failure.
    Failed,
    /// An option is wrong, so a repetition fails too.
    Usage,
    /// There is no such file, directory or restore point.
    NotFound,
    /// The file system or the object store denies access.
    Denied,
    /// The object store does not respond.
    Unreachable,
}

impl OfflineError {
    pub(crate) fn new(message: impl Into<String>, advice: impl Into<String>) -> OfflineError {
        OfflineError {
            kind: OfflineErrorKind::Failed,
            message: message.into(),
            advice: advice.into(),
        }
    }

    pub(crate) fn usage(message: impl Into<String>, advice: impl Into<String>) -> OfflineError {
        OfflineError { kind: OfflineErrorKind::Usage, ..OfflineError::new(message, advice) }
    }

    pub(crate) fn not_found(message: impl Into<String>, advice: impl Into<String>) -> OfflineError {
        OfflineError { kind: OfflineErrorKind::NotFound, ..OfflineError::new(message, advice) }
    }
}

impl From<io::Error> for OfflineError {
    fn from(error: io::Error) -> OfflineError {
        let kind = match error.kind() {
            io::ErrorKind::BrokenPipe => OfflineErrorKind::OutputClosed,
            _ => OfflineErrorKind::Failed,
        };
        let advice = "check the file or terminal that the command reads or writes";
        OfflineError { kind, ..OfflineError::new(error.to_string(), advice) }
    }
}
