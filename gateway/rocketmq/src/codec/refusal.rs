//! Errors as the remoting protocol has them: a code and a remark.

use super::codes::answer;
use ringmq::{Error, ErrorKind, Status};

/// Why a request failed, for the client and for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub(crate) code: i32,
    pub remark: String,
}

impl Refusal {
    pub(crate) fn new(code: i32, remark: impl Into<String>) -> Refusal {
        Refusal { code, remark: remark.into() }
    }

    pub(crate) fn invalid(remark: impl Into<String>) -> Refusal {
        Refusal::new(answer::INVALID_PARAMETER, remark)
    }

    /// No name server knows a broker. Producers try another one after this code.
    pub(crate) fn offline(broker: &str) -> Refusal {
        let text = format!("broker {broker} is offline, or is not in this cluster");
        Refusal::new(answer::SERVICE_NOT_AVAILABLE, text)
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        let code = match (error.kind(), error.status()) {
            (_, Some(Status::DiskFull | Status::NotWritable | Status::NotMaster)) => {
                answer::SERVICE_NOT_AVAILABLE
            }
            (_, Some(Status::NotReadable)) | (ErrorKind::Denied, _) => answer::NO_PERMISSION,
            (ErrorKind::NotFound, _) => answer::TOPIC_NOT_EXIST,
            (ErrorKind::Busy | ErrorKind::WindowFull, _) => answer::SYSTEM_BUSY,
            (ErrorKind::Invalid, _) => answer::MESSAGE_ILLEGAL,
            (ErrorKind::BadFilter, _) => answer::SUBSCRIPTION_PARSE_FAILED,
            _ => answer::SYSTEM_ERROR,
        };
        Refusal::new(code, error.to_string())
    }
}
