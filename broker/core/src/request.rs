//! What all requests share: where the response goes, and errors.

use crate::interface::{Action, ConnectionId, Outbox};
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::limits::QUEUES_PER_REQUEST_MAX;

/// Where a response goes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplyTo {
    pub(crate) connection: ConnectionId,
    pub(crate) correlation: u64,
    pub(crate) opcode: u16,
    pub(crate) one_way: bool,
}

impl ReplyTo {
    /// For internal requests, which get no response.
    pub(crate) const NOBODY: ReplyTo =
        ReplyTo { connection: ConnectionId::MAX, correlation: 0, opcode: 0, one_way: true };

    /// The sender of a request.
    pub(crate) fn from_frame(connection: ConnectionId, frame: &Frame<'_>) -> ReplyTo {
        let header = frame.header;
        ReplyTo {
            connection,
            correlation: header.correlation.get(),
            opcode: header.opcode.get(),
            one_way: header.is_one_way(),
        }
    }
}

/// Why a request is rejected.
#[derive(Debug)]
pub(crate) struct RequestError {
    pub(crate) status: Status,
    pub(crate) message: String,
    pub(crate) retry_after_ms: u32,
    pub(crate) throttled_ms: u32,
    pub(crate) shard: u16,
    pub(crate) fence_index: u32,
    pub(crate) maybe_stored: bool,
}

impl RequestError {
    /// Tells the client how long to wait before it retries.
    pub(crate) fn with_retry_after_ms(self, retry_after_ms: u32) -> RequestError {
        RequestError { retry_after_ms, ..self }
    }
}

pub(crate) fn request_error(status: Status, message: impl Into<String>) -> RequestError {
    let shard = ringmq_schema::frame::ANY_SHARD;
    RequestError {
        status,
        message: message.into(),
        retry_after_ms: 0,
        throttled_ms: 0,
        shard,
        fence_index: 0,
        maybe_stored: false,
    }
}

pub(crate) type RequestResult = Result<(), RequestError>;

/// Adds a response whose head is all of `out.heads` from `start` on.
pub(crate) fn push_response(connection: ConnectionId, start: usize, out: &mut Outbox) {
    let slices = out.record_slices.len()..out.record_slices.len();
    out.actions.push(Action::Respond { connection, head: start..out.response_heads.len(), slices });
}

/// Adds a response that is a complete frame already, unless that is empty.
pub(crate) fn push_frame(connection: ConnectionId, frame: &[u8], out: &mut Outbox) {
    if !frame.is_empty() {
        let start = out.response_heads.len();
        out.response_heads.extend_from_slice(frame);
        push_response(connection, start, out);
    }
}

/// Verifies the table of a request.
pub(crate) fn parse_table<'a, T>(table: &'a [u8]) -> Result<T::Inner, RequestError>
where
    T: ringmq_schema::flatbuffers::Follow<'a> + ringmq_schema::flatbuffers::Verifiable + 'a,
{
    ringmq_schema::frame::read_table::<T>(table).map_err(|error| {
        let text = error.to_string();
        let first = text.lines().next().unwrap_or_default();
        request_error(Status::BadRequest, format!("malformed request: {first}"))
    })
}

pub(crate) fn check_queue_count(count: usize) -> RequestResult {
    if count <= QUEUES_PER_REQUEST_MAX {
        return Ok(());
    }
    let text =
        format!("the request names {count} queues, at most {QUEUES_PER_REQUEST_MAX} are allowed");
    Err(request_error(Status::BadRequest, text))
}

/// Checks that an alter says which fields its user has named. Otherwise it would reset the others.
pub(crate) fn check_names_fields(named: Option<u16>) -> RequestResult {
    let text = "the request does not say which settings it changes: its client is older than 0.5.0, \
                so upgrade it. Nothing was changed";
    named.map(drop).ok_or_else(|| request_error(Status::Unsupported, text))
}

/// The error for a request that names no queues.
pub(crate) fn no_queues_error() -> RequestError {
    request_error(Status::BadRequest, "the request names no queues")
}
