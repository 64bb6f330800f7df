//! Why something is refused or ended, as AMQP names it.

use super::codec::Malformed;
use super::value::{Value, ValueExt};
use fe2o3_amqp_types::definitions::{self, ErrorCondition};
use ringmq::{Error, ErrorKind};
use ringmq_gateway_base::passwords::Rejected;
use ringmq_schema::error::Status;
use std::fmt;

/// What went wrong, by the names of the standard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    /// The peer broke the protocol.
    Framing,
    Decode,
    NotAllowed,
    NotFound,
    NotImplemented,
    Unauthorized,
    ResourceLimit,
    InvalidField,
    Internal,
    /// The connection ends because an operator wants it.
    Forced,
    MessageSize,
    TransferLimit,
    WindowViolation,
    UnattachedHandle,
    HandleInUse,
    UnknownTransaction,
    Rollback,
}

impl Condition {
    fn name(self) -> &'static str {
        match self {
            Condition::Framing => "amqp:connection:framing-error",
            Condition::Decode => "amqp:decode-error",
            Condition::NotAllowed => "amqp:not-allowed",
            Condition::NotFound => "amqp:not-found",
            Condition::NotImplemented => "amqp:not-implemented",
            Condition::Unauthorized => "amqp:unauthorized-access",
            Condition::ResourceLimit => "amqp:resource-limit-exceeded",
            Condition::InvalidField => "amqp:invalid-field",
            Condition::Internal => "amqp:internal-error",
            Condition::Forced => "amqp:connection:forced",
            Condition::MessageSize => "amqp:link:message-size-exceeded",
            Condition::TransferLimit => "amqp:link:transfer-limit-exceeded",
            Condition::WindowViolation => "amqp:session:window-violation",
            Condition::UnattachedHandle => "amqp:session:unattached-handle",
            Condition::HandleInUse => "amqp:session:handle-in-use",
            Condition::UnknownTransaction => "amqp:transaction:unknown-id",
            // With `amqp:transaction:rollback`, Qpid JMS tells programs that the outcome is in doubt.
            Condition::Rollback => "amqp:precondition-failed",
        }
    }
}

/// A refusal, with a text for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) condition: Condition,
    pub(crate) text: String,
    /// The field that is wrong, for programs.
    pub(crate) field: Option<&'static str>,
}

impl Refusal {
    pub(crate) fn new(condition: Condition, text: impl Into<String>) -> Refusal {
        Refusal { condition, text: text.into(), field: None }
    }

    /// The error as AMQP writes it.
    pub(crate) fn error(&self) -> definitions::Error {
        let info = |field| [("invalid-field".into(), Value::symbol(field))].into_iter().collect();
        definitions::Error {
            condition: ErrorCondition::Custom(self.condition.name().into()),
            description: Some(self.text.clone()),
            info: self.field.map(|field| Box::new(info(field))),
        }
    }
}

impl From<Malformed> for Refusal {
    fn from(malformed: Malformed) -> Refusal {
        Refusal::new(Condition::Decode, malformed.0)
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        let condition = match error.kind() {
            _ if error.status() == Some(Status::TooMany) => Condition::ResourceLimit,
            ErrorKind::Denied => Condition::Unauthorized,
            ErrorKind::Invalid | ErrorKind::BadFilter => Condition::InvalidField,
            ErrorKind::NotFound => Condition::NotFound,
            _ if error.is_retryable() => Condition::ResourceLimit,
            _ => Condition::Internal,
        };
        Refusal::new(condition, error.to_string())
    }
}

impl From<Rejected> for Refusal {
    fn from(rejected: Rejected) -> Refusal {
        let is_final = match &rejected {
            Rejected::Anonymous | Rejected::Wrong | Rejected::NoUser(_) => true,
            Rejected::Throttled | Rejected::OverQuota(_) | Rejected::Unavailable(_) => false,
            Rejected::Cluster(error) => {
                matches!(error.kind(), ErrorKind::Denied | ErrorKind::Invalid | ErrorKind::NotFound)
            }
        };
        let condition = if is_final { Condition::Unauthorized } else { Condition::ResourceLimit };
        Refusal::new(condition, rejected.to_string())
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.text, self.condition.name())
    }
}
