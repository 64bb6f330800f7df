//! AMQP errors, with which messages are rejected and links and connections are closed.

use super::codec::AmqpDecodeError;
use super::value::{AmqpValueExt, Value};
use fe2o3_amqp_types::definitions::{self, ErrorCondition};
use ringmq::{Error, ErrorKind};
use ringmq_gateway_base::passwords::LoginError;
use ringmq_schema::error::Status;
use std::fmt;

/// The error conditions of the AMQP standard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AmqpCondition {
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

impl AmqpCondition {
    fn name(self) -> &'static str {
        match self {
            AmqpCondition::Framing => "amqp:connection:framing-error",
            AmqpCondition::Decode => "amqp:decode-error",
            AmqpCondition::NotAllowed => "amqp:not-allowed",
            AmqpCondition::NotFound => "amqp:not-found",
            AmqpCondition::NotImplemented => "amqp:not-implemented",
            AmqpCondition::Unauthorized => "amqp:unauthorized-access",
            AmqpCondition::ResourceLimit => "amqp:resource-limit-exceeded",
            AmqpCondition::InvalidField => "amqp:invalid-field",
            AmqpCondition::Internal => "amqp:internal-error",
            AmqpCondition::Forced => "amqp:connection:forced",
            AmqpCondition::MessageSize => "amqp:link:message-size-exceeded",
            AmqpCondition::TransferLimit => "amqp:link:transfer-limit-exceeded",
            AmqpCondition::WindowViolation => "amqp:session:window-violation",
            AmqpCondition::UnattachedHandle => "amqp:session:unattached-handle",
            AmqpCondition::HandleInUse => "amqp:session:handle-in-use",
            AmqpCondition::UnknownTransaction => "amqp:transaction:unknown-id",
            // With `amqp:transaction:rollback`, Qpid JMS tells applications that the outcome is in
            // doubt.
            AmqpCondition::Rollback => "amqp:precondition-failed",
        }
    }
}

/// An error condition with a human-readable description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AmqpError {
    pub(crate) condition: AmqpCondition,
    pub(crate) text: String,
    /// The invalid field, in machine-readable form.
    pub(crate) field: Option<&'static str>,
}

impl AmqpError {
    pub(crate) fn new(condition: AmqpCondition, text: impl Into<String>) -> AmqpError {
        AmqpError { condition, text: text.into(), field: None }
    }

    pub(crate) fn to_wire(&self) -> definitions::Error {
        let info = |field| [("invalid-field".into(), Value::symbol(field))].into_iter().collect();
        definitions::Error {
            condition: ErrorCondition::Custom(self.condition.name().into()),
            description: Some(self.text.clone()),
            info: self.field.map(|field| Box::new(info(field))),
        }
    }
}

impl From<AmqpDecodeError> for AmqpError {
    fn from(malformed: AmqpDecodeError) -> AmqpError {
        AmqpError::new(AmqpCondition::Decode, malformed.0)
    }
}

impl From<Error> for AmqpError {
    fn from(error: Error) -> AmqpError {
        let condition = match error.kind() {
            _ if error.status() == Some(Status::TooMany) => AmqpCondition::ResourceLimit,
            ErrorKind::Denied => AmqpCondition::Unauthorized,
            ErrorKind::Invalid | ErrorKind::BadFilter => AmqpCondition::InvalidField,
            ErrorKind::NotFound => AmqpCondition::NotFound,
            _ if error.is_retryable() => AmqpCondition::ResourceLimit,
            _ => AmqpCondition::Internal,
        };
        AmqpError::new(condition, error.to_string())
    }
}

impl From<LoginError> for AmqpError {
    fn from(rejected: LoginError) -> AmqpError {
        let is_final = match &rejected {
            LoginError::Anonymous | LoginError::BadCredentials | LoginError::NoUser(_) => true,
            LoginError::Throttled | LoginError::OverQuota(_) | LoginError::Unavailable(_) => false,
            LoginError::Cluster(error) => {
                matches!(error.kind(), ErrorKind::Denied | ErrorKind::Invalid | ErrorKind::NotFound)
            }
        };
        let condition =
            if is_final { AmqpCondition::Unauthorized } else { AmqpCondition::ResourceLimit };
        AmqpError::new(condition, rejected.to_string())
    }
}

impl fmt::Display for AmqpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.text, self.condition.name())
    }
}
