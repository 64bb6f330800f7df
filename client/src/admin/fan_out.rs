//! Sends a change to several brokers concurrently. A broker that does not respond does not hold up
//! the others.

use super::Admin;
use super::topics::annotate_error;
use crate::connection::{RequestHeader, TableBuilder};
use crate::error::{Error, ErrorKind, Result};
use crate::types::from_unix_ms;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::opcode::Opcode;
use std::time::SystemTime;

/// Describes a change request that is sent to several brokers.
#[derive(Debug, Clone, Copy)]
pub(super) struct FanOutRequest<'a> {
    opcode: Opcode,
    operation: &'static str,
    /// Name of the topic or group that changes.
    name: &'a str,
    /// Brokers that are not reached get the change from the others later.
    propagates: bool,
}

impl<'a> FanOutRequest<'a> {
    /// A change that propagates between the brokers.
    pub(super) fn new(opcode: Opcode, operation: &'static str, name: &'a str) -> FanOutRequest<'a> {
        FanOutRequest { opcode, operation, name, propagates: true }
    }

    pub(super) fn propagates(self, propagates: bool) -> FanOutRequest<'a> {
        FanOutRequest { propagates, ..self }
    }
}

/// Id of a new change, the same on all brokers: ms since the epoch × 65536, plus a random part.
pub(super) fn new_change_id() -> u64 {
    let ms = ringmq_units::epoch_ms(SystemTime::now());
    ms << 16 | (uuid::Uuid::new_v4().as_u128() as u64 & 0xffff)
}

/// The timestamp in a change id.
pub(super) fn time_of_change(change: u64) -> SystemTime {
    from_unix_ms((change >> 16) as i64)
}

impl Admin {
    /// Sends the request to these brokers concurrently. Returns those that applied it.
    pub(super) async fn fan_out<'a, T>(
        &self,
        change: FanOutRequest<'_>,
        brokers: &[&'a str],
        build: impl Fn(&mut TableBuilder) -> WIPOffset<T> + Sync,
    ) -> Result<Vec<&'a str>> {
        let FanOutRequest { opcode, operation, name, propagates } = change;
        let requests = brokers
            .iter()
            .map(|broker| self.call_broker(broker, RequestHeader::new(opcode, operation), &build));
        let responses = futures_util::future::join_all(requests).await;
        let mut done = Vec::new();
        let mut unresponsive = Vec::new();
        let mut rejection = None;
        let mut missing = None;
        let is_creation = opcode == Opcode::CreateTopic;
        let is_deletion = matches!(opcode, Opcode::DeleteTopic | Opcode::DeleteGroup);
        for (broker, response) in brokers.iter().zip(responses) {
            match response {
                Ok(_) => done.push(*broker),
                // The broker already learnt of the deletion from another one. Or it is drained, and
                // gets new topics when it no longer is.
                Err(error)
                    if is_deletion && error.kind() == ErrorKind::NotFound
                        || propagates
                            && is_creation
                            && error.status() == Some(Status::NotWritable) =>
                {
                    missing.get_or_insert_with(|| annotate_error(error, name, broker));
                }
                Err(error) if is_no_response(error.kind()) => unresponsive.push((*broker, error)),
                Err(error) => {
                    rejection.get_or_insert_with(|| annotate_error(error, name, broker));
                }
            }
        }
        if let Some(mut rejection) = rejection.or(missing.filter(|_| done.is_empty())) {
            if is_creation
                && propagates
                && !done.is_empty()
                && rejection.status() == Some(Status::TooMany)
            {
                let reason = rejection.message();
                let done = done.join(", ");
                let text = format!(
                    "the topic is created on {done}, and may spread from there. But {reason}"
                );
                rejection.set_message(text);
            }
            return Err(rejection);
        }
        let names: Vec<&str> = unresponsive.iter().map(|(broker, _)| *broker).collect();
        let Some((broker, error)) = unresponsive.pop() else { return Ok(done) };
        if done.is_empty() {
            return Err(annotate_error(error, name, broker));
        }
        let rest = if propagates {
            "gets the change from the others later"
        } else {
            "needs the same command again"
        };
        let text =
            format!("done on {}; {} did not respond and {rest}", done.join(", "), names.join(", "));
        Err(Error::new(error.kind(), operation, text).on(name))
    }
}

pub(super) fn is_no_response(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Unreachable | ErrorKind::Timeout | ErrorKind::Unknown)
}
