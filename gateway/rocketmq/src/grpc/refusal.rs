//! Why a request failed. Errors travel in an ordinary answer: an error of gRPC itself tells clients
//! that the connection is broken.

use super::wire::{Code, Status};
use crate::codec::codes::answer;
use crate::codec::configs::NO_LITE_TOPICS;
use crate::codec::refusal::Refusal as Remark;
use ringmq::{Error, ErrorKind, SendStatus};
use ringmq_gateway_base::receivers::NoReceiver;

/// See the module.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Refusal {
    pub(super) code: Code,
    pub(super) text: String,
}

impl Refusal {
    pub(super) fn new(code: Code, text: impl Into<String>) -> Refusal {
        Refusal { code, text: text.into() }
    }

    pub(super) fn lite_topics() -> Refusal {
        Refusal::new(Code::BadRequest, NO_LITE_TOPICS)
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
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
        Refusal::new(code, error.to_string())
    }
}

impl From<NoReceiver> for Refusal {
    fn from(error: NoReceiver) -> Refusal {
        match error {
            NoReceiver::Full(_) => Refusal::new(Code::TooManyRequests, error.to_string()),
            NoReceiver::Cluster(error) => error.into(),
        }
    }
}

/// Logic that both protocols use refuses with the codes of remoting.
impl From<Remark> for Refusal {
    fn from(refusal: Remark) -> Refusal {
        let code = match refusal.code {
            answer::SYSTEM_BUSY | answer::SERVICE_NOT_AVAILABLE => Code::TooManyRequests,
            answer::TOPIC_NOT_EXIST => Code::TopicNotFound,
            answer::NO_PERMISSION => Code::Forbidden,
            answer::MESSAGE_ILLEGAL | answer::INVALID_PARAMETER | answer::ILLEGAL_OPERATION => {
                Code::BadRequest
            }
            _ => Code::InternalServerError,
        };
        Refusal::new(code, refusal.remark)
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Status {
        Status { code: refusal.code.into(), message: refusal.text }
    }
}

impl From<SendStatus> for Status {
    fn from(status: SendStatus) -> Status {
        let refusal = |code, text: &str| Refusal::new(code, text).into();
        match status {
            SendStatus::FlushDiskTimeout => {
                refusal(Code::MasterPersistenceTimeout, "stored, and not known to be durable")
            }
            SendStatus::FlushSlaveTimeout => {
                refusal(Code::SlavePersistenceTimeout, "stored, and no slave confirmed it")
            }
            SendStatus::SlaveNotAvailable => {
                refusal(Code::HaNotAvailable, "stored, and no slave is available to replicate it")
            }
            _ => ok(),
        }
    }
}

/// It worked.
pub(super) fn ok() -> Status {
    Refusal::new(Code::Ok, "OK").into()
}

/// The status of a whole request: that of its parts if they agree.
pub(super) fn of_all<'a>(parts: impl IntoIterator<Item = &'a Status>) -> Status {
    let mut parts = parts.into_iter();
    let first = parts.next().cloned().unwrap_or_else(ok);
    if parts.all(|part| part.code == first.code) {
        return first;
    }
    Refusal::new(Code::MultipleResults, "the parts ended differently").into()
}

/// The status of an answer without anything else.
pub(super) fn status(result: Result<(), Refusal>) -> Option<Status> {
    Some(result.map_or_else(Status::from, |()| ok()))
}
