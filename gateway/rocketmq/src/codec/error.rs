//! Errors as the remoting protocol has them: a code and a remark.

use super::codes::response;
use ringmq::{Error, ErrorKind, Status};

/// A failed remoting request: the response code and a human-readable remark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemotingError {
    pub(crate) code: i32,
    pub remark: String,
}

impl RemotingError {
    pub(crate) fn new(code: i32, remark: impl Into<String>) -> RemotingError {
        RemotingError { code, remark: remark.into() }
    }

    pub(crate) fn invalid(remark: impl Into<String>) -> RemotingError {
        RemotingError::new(response::INVALID_PARAMETER, remark)
    }

    /// The error for a broker that no name server knows. Producers try another one after this code.
    pub(crate) fn offline(broker: &str) -> RemotingError {
        let text = format!("broker {broker} is offline, or is not in this cluster");
        RemotingError::new(response::SERVICE_NOT_AVAILABLE, text)
    }
}

impl From<Error> for RemotingError {
    fn from(error: Error) -> RemotingError {
        let code = match (error.kind(), error.status()) {
            (_, Some(Status::DiskFull | Status::NotWritable | Status::NotMaster)) => {
                response::SERVICE_NOT_AVAILABLE
            }
            (_, Some(Status::NotReadable)) | (ErrorKind::Denied, _) => response::NO_PERMISSION,
            (ErrorKind::NotFound, _) => response::TOPIC_NOT_EXIST,
            (ErrorKind::Busy | ErrorKind::WindowFull, _) => response::SYSTEM_BUSY,
            (ErrorKind::Invalid, _) => response::MESSAGE_ILLEGAL,
            (ErrorKind::BadFilter, _) => response::SUBSCRIPTION_PARSE_FAILED,
            _ => response::SYSTEM_ERROR,
        };
        RemotingError::new(code, error.to_string())
    }
}
