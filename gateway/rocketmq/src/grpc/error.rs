//! Why a request failed. Errors travel in an ordinary response: an error of gRPC itself tells
//! clients that the connection is broken.

use super::wire::{Code, Status};
use crate::codec::codes::response;
use crate::codec::configs::NO_LITE_TOPICS;
use crate::codec::error::RemotingError as Remark;
use ringmq::{Error, ErrorKind, SendStatus};
use ringmq_gateway_base::receivers::ReceiverError;

/// A failed gRPC request: RocketMQ's status code and a message.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct GrpcError {
    pub(super) code: Code,
    pub(super) text: String,
}

impl GrpcError {
    pub(super) fn new(code: Code, text: impl Into<String>) -> GrpcError {
        GrpcError { code, text: text.into() }
    }

    pub(super) fn lite_topics_unsupported() -> GrpcError {
        GrpcError::new(Code::BadRequest, NO_LITE_TOPICS)
    }
}

impl From<Error> for GrpcError {
    fn from(error: Error) -> GrpcError {
        let code = match error.kind() {
            ErrorKind::NotFound => Code::TopicNotFound,
            ErrorKind::Invalid => Code::BadRequest,
            ErrorKind::BadFilter => Code::IllegalFilterExpression,
            ErrorKind::BadReceipt => Code::InvalidReceiptHandle,
            ErrorKind::Denied => Code::Forbidden,
            ErrorKind::Busy | ErrorKind::WindowFull => Code::TooManyRequests,
            ErrorKind::Timeout => Code::RequestTimeout,
            _ => Code::InternalServerError,
        };
        GrpcError::new(code, error.to_string())
    }
}

impl From<ReceiverError> for GrpcError {
    fn from(error: ReceiverError) -> GrpcError {
        match error {
            ReceiverError::Denied(text) => GrpcError::new(Code::Forbidden, text),
            ReceiverError::ConsumerLimitReached(_) | ReceiverError::ShareExceeded(_) => {
                GrpcError::new(Code::TooManyRequests, error.to_string())
            }
            ReceiverError::Cluster(error) => error.into(),
        }
    }
}

/// Logic that both protocols use fails with the codes of remoting.
impl From<Remark> for GrpcError {
    fn from(error: Remark) -> GrpcError {
        let code = match error.code {
            response::SYSTEM_BUSY | response::SERVICE_NOT_AVAILABLE => Code::TooManyRequests,
            response::TOPIC_NOT_EXIST => Code::TopicNotFound,
            response::NO_PERMISSION => Code::Forbidden,
            response::MESSAGE_ILLEGAL
            | response::INVALID_PARAMETER
            | response::ILLEGAL_OPERATION => Code::BadRequest,
            _ => Code::InternalServerError,
        };
        GrpcError::new(code, error.remark)
    }
}

impl From<GrpcError> for Status {
    fn from(error: GrpcError) -> Status {
        Status { code: error.code.into(), message: error.text }
    }
}

impl From<SendStatus> for Status {
    fn from(status: SendStatus) -> Status {
        let error = |code, text: &str| GrpcError::new(code, text).into();
        match status {
            SendStatus::FlushDiskTimeout => {
                error(Code::MasterPersistenceTimeout, "stored, and not known to be durable")
            }
            SendStatus::FlushSlaveTimeout => {
                error(Code::SlavePersistenceTimeout, "stored, and no slave confirmed it")
            }
            SendStatus::SlaveNotAvailable => {
                error(Code::HaNotAvailable, "stored, and no slave is available to replicate it")
            }
            _ => ok(),
        }
    }
}

/// The success status.
pub(super) fn ok() -> Status {
    GrpcError::new(Code::Ok, "OK").into()
}

/// The status of a whole request: that of its parts if they agree.
pub(super) fn combined_status<'a>(parts: impl IntoIterator<Item = &'a Status>) -> Status {
    let mut parts = parts.into_iter();
    let first = parts.next().cloned().unwrap_or_else(ok);
    if parts.all(|part| part.code == first.code) {
        return first;
    }
    GrpcError::new(Code::MultipleResults, "the parts ended differently").into()
}

/// The status field for a result.
pub(super) fn status(result: Result<(), GrpcError>) -> Option<Status> {
    Some(result.map_or_else(Status::from, |()| ok()))
}
