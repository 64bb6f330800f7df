//! The error type of this crate.
//!
//! An error names the operation and its target, knows whether a retry can help, and keeps its cause
//! for [`std::error::Error::source`]. `Display` does not repeat the cause.

use crate::types::SendReceipt;
use ringmq_schema::connection::Refusal;
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

/// Result of this crate's operations.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Makes the error for an operation on something that is closed.
pub(crate) type ClosedErrorFactory = fn(&'static str) -> Error;

/// Kind of an error. Applications decide by the kind; the text of the error is for people.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The request is invalid or exceeds a limit. It will never be accepted.
    Invalid,
    /// No such topic, queue, group, broker or message.
    NotFound,
    /// The topic or other resource already exists, with other settings.
    Exists,
    /// The user is unknown, or has no permission for this. Or client and server do not agree on TLS: one
    /// does not accept the certificate of the other, or only one of them encrypts.
    Denied,
    /// No server responds at the address, or no server for the request is known.
    Unreachable,
    /// The deadline passed, and the request had no effect.
    Timeout,
    /// The connection broke, the deadline passed or the broker's disk failed after the request was sent.
    /// The request may have been executed.
    Unknown,
    /// The server has too many requests, or cannot store messages at the moment.
    Busy,
    /// The producer's window is full. Only producers with
    /// [`fail_fast`](crate::ProducerBuilder::fail_fast) return this.
    WindowFull,
    /// The message is stored, but is under-replicated or not flushed. [`Error::receipt`] says
    /// where.
    StoredWeaker,
    /// Another member owns the queue now.
    Fenced,
    /// The receipt is outdated: the message was acknowledged or handed out again, or its group was
    /// reset.
    BadReceipt,
    /// The offset is outside what can be read.
    OutOfRange,
    /// The group has members of another kind (push, pull or broadcasting), or too many different
    /// subscriptions.
    SubscriptionMismatch,
    /// The expression of a filter is invalid. The message shows the position of the mistake.
    BadFilter,
    /// Stored data is corrupt.
    Corrupt,
    /// The server does not support this operation, or not in its role.
    Unsupported,
    /// The server broke the protocol.
    Protocol,
    /// The client, producer or consumer was closed, or its Tokio runtime has ended.
    Closed,
    /// The server failed. Its message says how.
    Server,
    /// The message was not sent, because it could overtake an earlier message of its message group that
    /// failed. Send the failed messages again, in their order.
    EarlierSendFailed,
}

/// An operation that failed.
pub struct Error {
    inner: Box<ErrorInner>,
}

#[derive(Clone)]
struct ErrorInner {
    kind: ErrorKind,
    operation: &'static str,
    target: String,
    message: String,
    status: Option<Status>,
    retry_after: Option<Duration>,
    throttled_ms: u32,
    receipt: Option<SendReceipt>,
    bounds: Option<(u64, u64)>,
    corrupt: Option<Range<u64>>,
    fence: u32,
    source: Option<std::sync::Arc<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    pub(crate) fn new(
        kind: ErrorKind,
        operation: &'static str,
        message: impl Into<String>,
    ) -> Error {
        Error {
            inner: Box::new(ErrorInner {
                kind,
                operation,
                target: String::new(),
                message: message.into(),
                status: None,
                retry_after: None,
                throttled_ms: 0,
                receipt: None,
                bounds: None,
                corrupt: None,
                fence: 0,
                source: None,
            }),
        }
    }

    pub(crate) fn closed(operation: &'static str) -> Error {
        Error::new(ErrorKind::Closed, operation, "it was closed")
    }

    pub(crate) fn runtime_ended(operation: &'static str) -> Error {
        let text = "the Tokio runtime in which it was created has ended; create a client in each \
                    runtime, such as that of each #[tokio::test]";
        Error::new(ErrorKind::Closed, operation, text)
    }

    pub(crate) fn invalid(operation: &'static str, cause: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Invalid, operation, cause.to_string())
    }

    pub(crate) fn protocol(operation: &'static str, cause: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Protocol, operation, cause.to_string())
    }

    /// Builds the error from a server's error response.
    pub(crate) fn from_response(operation: &'static str, status: Status, table: &[u8]) -> Error {
        let mut error = Error::from_status(operation, status);
        if let Ok(rejection) = frame::read_table::<Refusal<'_>>(table) {
            if let Some(message) = rejection.message() {
                error.inner.message = message.to_owned();
            }
            if rejection.retry_after_ms() > 0 {
                let backoff = Duration::from_millis(u64::from(rejection.retry_after_ms()));
                error.inner.retry_after = Some(backoff);
            }
            error.inner.throttled_ms = rejection.throttled_ms();
            error.inner.fence = rejection.fence();
            if rejection.maybe_stored() {
                error.inner.kind = ErrorKind::Unknown;
            }
            // Offsets that the server omits are read as 0.
            if status == Status::OffsetOutOfRange && rejection.max_offset() > 0 {
                error.inner.bounds = Some((rejection.min_offset(), rejection.max_offset()));
            }
        }
        error
    }

    pub(crate) fn from_status(operation: &'static str, status: Status) -> Error {
        let mut error = Error::new(kind_of(status), operation, format!("refused with {status}"));
        error.inner.status = Some(status);
        error
    }

    /// Sets the error's target: an address, topic, queue or group.
    pub(crate) fn on(mut self, target: impl Into<String>) -> Error {
        self.inner.target = target.into();
        self
    }

    /// Sets the name of the operation that failed.
    pub(crate) fn during(mut self, operation: &'static str) -> Error {
        self.inner.operation = operation;
        self
    }

    /// The same error for a request that was never sent, and so had no effect.
    pub(crate) fn mark_never_sent(mut self) -> Error {
        if self.inner.kind == ErrorKind::Unknown {
            self.inner.kind = ErrorKind::Unreachable;
        }
        self
    }

    /// The index of the fence for which a batch was rejected.
    pub(crate) fn outdated_fence_index(&self) -> Option<usize> {
        (self.inner.status == Some(Status::Fenced)).then_some(self.inner.fence as usize)
    }

    /// Target and message, for a list of failures.
    pub(crate) fn target_and_message(&self) -> String {
        format!("{}: {}", self.inner.target, self.inner.message)
    }

    pub(crate) fn set_message(&mut self, message: impl Into<String>) {
        self.inner.message = message.into();
    }

    /// Adds a clause to the message.
    pub(crate) fn adding(mut self, clause: &str) -> Error {
        self.inner.message = format!("{}; {clause}", self.inner.message);
        self
    }

    pub(crate) fn with_receipt(mut self, receipt: SendReceipt) -> Error {
        self.inner.receipt = Some(receipt);
        self
    }

    /// Adds the corrupt offsets of a queue, and its first offset and end.
    pub(crate) fn with_corrupt(
        mut self,
        offsets: Range<u64>,
        readable_offsets: Range<u64>,
    ) -> Error {
        self.inner.corrupt = Some(offsets);
        self.inner.bounds = Some((readable_offsets.start, readable_offsets.end));
        self
    }

    pub(crate) fn caused_by(
        mut self,
        cause: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Error {
        self.inner.source = Some(cause.into().into());
        self
    }

    pub(crate) fn message(&self) -> &str {
        &self.inner.message
    }

    /// The kind of the error.
    pub fn kind(&self) -> ErrorKind {
        self.inner.kind
    }

    /// The operation that failed: `send`, `connect`, `create topic`, ...
    pub fn operation(&self) -> &'static str {
        self.inner.operation
    }

    /// The target of the operation: an address, topic, queue or group. Empty if there is none.
    pub fn target(&self) -> &str {
        &self.inner.target
    }

    /// The status code, if a server rejected the request.
    pub fn status(&self) -> Option<Status> {
        self.inner.status
    }

    /// Whether a retry of the same operation may succeed.
    pub fn is_retryable(&self) -> bool {
        match self.inner.status {
            Some(status) => status.is_retryable(),
            None => matches!(
                self.inner.kind,
                ErrorKind::Unreachable
                    | ErrorKind::Timeout
                    | ErrorKind::Unknown
                    | ErrorKind::Busy
                    | ErrorKind::WindowFull
            ),
        }
    }

    /// How long to wait before a retry, if the server named a time.
    pub fn retry_after(&self) -> Option<Duration> {
        self.inner.retry_after
    }

    /// For how long the rate limit or quota that has rejected a batch accepts nothing.
    pub(crate) fn throttled_for(&self) -> Option<Duration> {
        (self.inner.throttled_ms > 0).then(|| Duration::from_millis(self.inner.throttled_ms.into()))
    }

    /// The receipt of the stored message, for [`ErrorKind::StoredWeaker`].
    pub fn receipt(&self) -> Option<&SendReceipt> {
        self.inner.receipt.as_ref()
    }

    /// First readable offset and end of the queue, for [`ErrorKind::OutOfRange`] if the server
    /// named them, and together with [`Error::corrupt_offsets`].
    pub fn readable_offsets(&self) -> Option<(u64, u64)> {
        self.inner.bounds
    }

    /// The offsets that a pull cannot read, for [`ErrorKind::Corrupt`]. The range is never empty.
    /// To skip these messages, pull again from its end.
    pub fn corrupt_offsets(&self) -> Option<Range<u64>> {
        self.inner.corrupt.clone()
    }
}

fn kind_of(status: Status) -> ErrorKind {
    use Status as S;
    match status {
        S::BadRequest | S::BadName | S::WrongMessageType | S::MessageTooLarge => ErrorKind::Invalid,
        S::BadRecord | S::BadChecksum => ErrorKind::Invalid,
        S::BadReceipt => ErrorKind::BadReceipt,
        S::BadFilter => ErrorKind::BadFilter,
        S::TooMany | S::OutOfSequence | S::NotReadable => ErrorKind::Invalid,
        S::UnknownTopic | S::UnknownQueue | S::UnknownGroup | S::NotFound => ErrorKind::NotFound,
        S::TopicExists | S::GroupExists => ErrorKind::Exists,
        S::Unauthenticated | S::Denied => ErrorKind::Denied,
        S::Busy | S::DiskFull | S::TooManyInFlight | S::TooManyConnections => ErrorKind::Busy,
        S::NotReady | S::NotWritable | S::NotMaster | S::ShardFailed => ErrorKind::Busy,
        S::FlushDiskTimeout | S::FlushSlaveTimeout | S::SlaveNotAvailable => {
            ErrorKind::StoredWeaker
        }
        S::OffsetOutOfRange => ErrorKind::OutOfRange,
        S::Fenced | S::WasReset | S::UnknownMember => ErrorKind::Fenced,
        S::SubscriptionMismatch => ErrorKind::SubscriptionMismatch,
        S::Corrupt => ErrorKind::Corrupt,
        S::Unsupported | S::UnknownOpcode | S::VersionMismatch => ErrorKind::Unsupported,
        S::BadFrame | S::FrameTooLarge | S::HelloRequired => ErrorKind::Protocol,
        _ => ErrorKind::Server,
    }
}

impl Clone for Error {
    fn clone(&self) -> Error {
        Error { inner: self.inner.clone() }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ErrorInner { operation, target, message, .. } = &*self.inner;
        if target.is_empty() {
            write!(f, "cannot {operation}: {message}")
        } else {
            write!(f, "cannot {operation} ({target}): {message}")
        }
    }
}

/// One line, with the causes that the text does not contain yet. `unwrap`, and a `main` that
/// returns the error, print this. `{:#?}` shows the fields.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            let mut text = self.to_string();
            let mut source = std::error::Error::source(self);
            while let Some(cause) = source {
                // From our own errors only the message is added: the text already names the
                // operation.
                let own = cause.downcast_ref::<Error>().map(|error| error.inner.message.clone());
                let message = own.unwrap_or_else(|| cause.to_string());
                if !text.contains(&message) {
                    text.push_str(": ");
                    text.push_str(&message);
                }
                source = cause.source();
            }
            return f.write_str(&text);
        }
        f.debug_struct("Error")
            .field("kind", &self.inner.kind)
            .field("operation", &self.inner.operation)
            .field("target", &self.inner.target)
            .field("message", &self.inner.message)
            .field("status", &self.inner.status)
            .field("source", &self.inner.source)
            .finish()
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.inner.source.as_deref().map(|e| e as _)
    }
}
