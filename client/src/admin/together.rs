//! Requests for a change that go to several brokers at the same time. A broker that does not answer
//! does not hold up the others.

use super::Admin;
use super::topics::at;
use crate::connection::{Request, Tables};
use crate::error::{Error, ErrorKind, Result};
use crate::types::time_of;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::opcode::Opcode;
use std::time::{SystemTime, UNIX_EPOCH};

/// A change that several brokers are asked for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) opcode: Opcode,
    pub(super) operation: &'static str,
    /// Name of the topic or group that changes.
    pub(super) name: &'a str,
    /// Brokers that are not reached get the change from the others later.
    pub(super) spreads: bool,
}

/// Number of a new change, the same on all brokers: ms since the epoch × 65536, plus a random
/// part.
pub(super) fn new_change() -> u64 {
    let ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis());
    (ms as u64) << 16 | (uuid::Uuid::new_v4().as_u128() as u64 & 0xffff)
}

/// When a change was made.
pub(super) fn time_of_change(change: u64) -> SystemTime {
    time_of((change >> 16) as i64)
}

impl Admin {
    /// Sends the request to these brokers. Returns those that did it.
    pub(super) async fn ask_all<'a, T>(
        &self,
        change: Change<'_>,
        brokers: &[&'a str],
        build: impl Fn(&mut Tables) -> WIPOffset<T> + Sync,
    ) -> Result<Vec<&'a str>> {
        let Change { opcode, operation, name, spreads } = change;
        let asking =
            brokers.iter().map(|broker| self.ask(broker, Request::new(opcode, operation), &build));
        let answers = futures_util::future::join_all(asking).await;
        let (mut done, mut silent, mut refused, mut missing) = (Vec::new(), Vec::new(), None, None);
        let is_creation = opcode == Opcode::CreateTopic;
        let is_deletion = matches!(opcode, Opcode::DeleteTopic | Opcode::DeleteGroup);
        for (broker, answer) in brokers.iter().zip(answers) {
            match answer {
                Ok(_) => done.push(*broker),
                // The broker already learnt of the deletion from another one. Or it is drained, and
                // gets new topics when it no longer is.
                Err(error)
                    if is_deletion && error.kind() == ErrorKind::NotFound
                        || spreads
                            && is_creation
                            && error.status() == Some(Status::NotWritable) =>
                {
                    missing.get_or_insert_with(|| at(error, name, broker));
                }
                Err(error) if is_silence(error.kind()) => silent.push((*broker, error)),
                Err(error) => {
                    refused.get_or_insert_with(|| at(error, name, broker));
                }
            }
        }
        if let Some(mut refused) = refused.or(missing.filter(|_| done.is_empty())) {
            if is_creation
                && spreads
                && !done.is_empty()
                && refused.status() == Some(Status::TooMany)
            {
                let (why, done) = (refused.message(), done.join(", "));
                let text =
                    format!("the topic is created on {done}, and may spread from there. But {why}");
                refused.say(text);
            }
            return Err(refused);
        }
        let names: Vec<&str> = silent.iter().map(|(broker, _)| *broker).collect();
        let Some((broker, error)) = silent.pop() else { return Ok(done) };
        if done.is_empty() {
            return Err(at(error, name, broker));
        }
        let rest = if spreads {
            "gets the change from the others later"
        } else {
            "needs the same command again"
        };
        let text =
            format!("done on {}; {} did not respond and {rest}", done.join(", "), names.join(", "));
        Err(Error::new(error.kind(), operation, text).on(name))
    }
}

pub(super) fn is_silence(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Unreachable | ErrorKind::Timeout | ErrorKind::Unknown)
}
