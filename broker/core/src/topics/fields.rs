//! The fields of a topic: their values as entries, and which of them a request names.
//!
//! Invariants:
//! - every value is a `u64`. That of the queues has the read queues that stay open in its upper half, and the
//!   write queues in its lower half;
//! - an entry never hides stored messages: surplus queues close when they are empty;
//! - the queues of a fixed topic do not merge, and of a group's topic only the retention does.

use super::admin::read_topic;
use super::fixed::keep_queues;
use crate::config::{FlushMode, ShardConfig};
use crate::context::checks::{READ, WRITE};
use crate::definition::Fields;
use crate::peer::TopicSettings;
use crate::request::{Refuse, refuse};
use ringmq_schema::admin::{self, MessageType};
use ringmq_schema::error::Status;
use ringmq_schema::limits::{QUEUES_DEFAULT, QUEUES_PER_TOPIC_MAX};
use ringmq_schema::named::{FieldSet, topic as field};
use ringmq_schema::names;
use ringmq_schema::produce::Flush;

impl Fields for TopicSettings {
    const CRITICAL: &[u8] = &[field::RETENTION, field::RETENTION_BYTES, field::FLUSH];

    fn values(&self) -> Vec<(u8, Vec<u8>)> {
        let merges = |field| match field {
            field::RETENTION | field::RETENTION_BYTES => true,
            field::QUEUES if self.layout.is_some() => false,
            _ => names::group_of(&self.name).is_none(),
        };
        let numbers = self.numbers().into_iter().filter(|(field, _)| merges(*field));
        numbers.map(|(field, number)| (field, number.to_le_bytes().to_vec())).collect()
    }

    fn set(&mut self, field: u8, value: &[u8]) -> Option<()> {
        let number = number(value)?;
        let code = u8::try_from(number).ok();
        match field {
            field::QUEUES => {
                let checked = |count| (1..=QUEUES_PER_TOPIC_MAX).contains(&count).then_some(count);
                let open = checked((number >> 32) as u32)?;
                self.write_queues = checked(number as u32)?;
                let closes_from = open.max(self.write_queues);
                self.read_queues = self.read_queues.max(open);
                self.closes_from = if closes_from < self.read_queues { closes_from } else { 0 };
            }
            field::PERMISSION => self.permission = code.filter(|it| it & !(READ | WRITE) == 0)?,
            field::MESSAGE_TYPE => {
                self.message_type = code.filter(|it| *it <= MessageType::ENUM_MAX)?;
            }
            field::RETENTION => self.retention_ms = number,
            field::RETENTION_BYTES => self.retention_bytes = number,
            field::FLUSH => self.flush = code.filter(|it| *it <= Flush::ENUM_MAX)?,
            field::SEND_RATE => self.send_rate = number.try_into().ok()?,
            field::CONSUME_RATE => self.consume_rate = number.try_into().ok()?,
            _ => return None,
        }
        Some(())
    }

    fn is_default(field: u8, value: &[u8]) -> bool {
        number(value).is_some_and(|number| match field {
            field::QUEUES => number == queues(QUEUES_DEFAULT, QUEUES_DEFAULT),
            field::PERMISSION => number == u64::from(READ | WRITE),
            field::MESSAGE_TYPE => number <= u64::from(MessageType::Normal.0),
            _ => number == 0,
        })
    }

    fn safety(field: u8, value: &[u8], config: &ShardConfig) -> u64 {
        let number = number(value).unwrap_or(0);
        // In a topic, 0 is the broker's default. There, it is no limit.
        let limit = |default| [number, default].into_iter().find(|it| *it > 0).unwrap_or(u64::MAX);
        match field {
            field::RETENTION => limit(config.retention_ms),
            field::RETENTION_BYTES => limit(config.retention_bytes),
            field::FLUSH => match (Flush(number as u8), config.flush) {
                (Flush::Sync, _) => 2,
                (Flush::Default, FlushMode::Sync) => 1,
                _ => 0,
            },
            _ => 0,
        }
    }
}

impl TopicSettings {
    /// These settings with the fields that a request names. `status` refuses other queues for a fixed topic.
    pub(crate) fn with_request(
        &self,
        request: &admin::Topic<'_>,
        status: Status,
    ) -> Result<TopicSettings, Refuse> {
        let wanted = self.with_named(request)?;
        if merged_fields(request)?.has(field::QUEUES) && request.layout().is_none() {
            return keep_queues(self, wanted, status);
        }
        Ok(wanted)
    }

    /// As [`TopicSettings::with_request`], whether or not the queues can change.
    pub(crate) fn with_named(&self, request: &admin::Topic<'_>) -> Result<TopicSettings, Refuse> {
        let given = read_topic(request)?;
        if given.layout.is_some() {
            return Ok(TopicSettings { layout: given.layout, ..self.clone() });
        }
        let named = named_fields(request)?;
        let mut wanted = self.clone();
        wanted.latest_per_key |= given.latest_per_key;
        for (field, number) in given.numbers().into_iter().filter(|(field, _)| named.has(*field)) {
            if field == field::QUEUES {
                wanted.write_queues = given.write_queues;
            } else {
                wanted.set(field, &number.to_le_bytes());
            }
        }
        if named.has(field::RESIZE) {
            let value = queues(given.write_queues, given.write_queues);
            wanted.set(field::QUEUES, &value.to_le_bytes());
        } else if named.has(field::READ_QUEUES) {
            wanted.read_queues = given.read_queues;
            // A request that repeats the present numbers does not mention the queues that are being closed.
            if given.closes_from > 0 || given.read_queues != self.read_queues {
                wanted.closes_from = given.closes_from;
            }
        }
        if wanted.write_queues > wanted.closes_from {
            wanted.closes_from = 0;
        }
        Ok(wanted)
    }

    /// The read queues that are not being closed.
    pub(super) fn open_queues(&self) -> u32 {
        if self.closes_from > 0 { self.closes_from } else { self.read_queues }
    }

    fn numbers(&self) -> [(u8, u64); 8] {
        [
            (field::QUEUES, queues(self.open_queues(), self.write_queues)),
            (field::PERMISSION, self.permission.into()),
            (field::MESSAGE_TYPE, self.message_type.into()),
            (field::RETENTION, self.retention_ms),
            (field::RETENTION_BYTES, self.retention_bytes),
            (field::FLUSH, self.flush.into()),
            (field::SEND_RATE, self.send_rate.into()),
            (field::CONSUME_RATE, self.consume_rate.into()),
        ]
    }
}

/// The fields for which a request has entries.
pub(super) fn merged_fields(request: &admin::Topic<'_>) -> Result<FieldSet, Refuse> {
    let named = named_fields(request)?;
    let of_queues = [field::QUEUES, field::READ_QUEUES, field::RESIZE];
    Ok(named.with(field::QUEUES, of_queues.into_iter().any(|field| named.has(field))))
}

/// The fields that a request names. An older client names all that it sends.
fn named_fields(request: &admin::Topic<'_>) -> Result<FieldSet, Refuse> {
    let named = request.named().map_or(field::ALL.with(field::RESIZE, false), FieldSet);
    if !named.is_within(field::ALL) {
        let text = format!("topic {}: the request names an unknown setting", request.name());
        return Err(refuse(Status::BadRequest, text));
    }
    Ok(named
        .with(field::SEND_RATE, request.max_send_rate().is_some())
        .with(field::CONSUME_RATE, request.max_consume_rate().is_some()))
}

fn queues(read: u32, write: u32) -> u64 {
    u64::from(read) << 32 | u64::from(write)
}

fn number(value: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(value.try_into().ok()?))
}
