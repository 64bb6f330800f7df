//! The settings of a topic as mergeable fields, and which of them a request specifies.
//!
//! Invariants:
//! - every value is a `u64`. That of the queues has the read queues that stay open in its upper half, and the
//!   write queues in its lower half;
//! - an entry never hides stored messages: surplus queues close when they are empty;
//! - the queues of a fixed topic do not merge, and of a group's topic only the retention does.

use super::admin::read_topic;
use super::fixed::preserve_fixed_queues;
use crate::config::{FlushMode, ShardConfig};
use crate::context::checks::{PERM_READ, PERM_WRITE};
use crate::definition::MergeableSettings;
use crate::peer::TopicSettings;
use crate::request::{RequestError, request_error};
use ringmq_schema::admin::{self, MessageType};
use ringmq_schema::error::Status;
use ringmq_schema::field_ids::{FieldSet, topic as field};
use ringmq_schema::limits::{QUEUES_DEFAULT, QUEUES_PER_TOPIC_MAX};
use ringmq_schema::names;
use ringmq_schema::produce::Flush;

impl MergeableSettings for TopicSettings {
    const DATA_LOSS_FIELDS: &[u8] = &[field::RETENTION, field::RETENTION_BYTES, field::FLUSH];
    const RETENTION_FIELDS: &[u8] = &[field::RETENTION, field::RETENTION_BYTES];

    fn encoded_fields(&self) -> Vec<(u8, Vec<u8>)> {
        let merges = |field| match field {
            field::RETENTION | field::RETENTION_BYTES => true,
            field::QUEUES if self.layout.is_some() => false,
            _ => names::owning_group(&self.name).is_none(),
        };
        let numbers = self.numeric_fields().into_iter().filter(|(field, _)| merges(*field));
        numbers.map(|(field, number)| (field, number.to_le_bytes().to_vec())).collect()
    }

    fn set(&mut self, field: u8, value: &[u8]) -> Option<()> {
        let number = decode_u64(value)?;
        let code = u8::try_from(number).ok();
        match field {
            field::QUEUES => {
                let checked = |count| (1..=QUEUES_PER_TOPIC_MAX).contains(&count).then_some(count);
                let open = checked((number >> 32) as u32)?;
                self.write_queues = checked(number as u32)?;
                let closes_from = open.max(self.write_queues);
                self.read_queues = self.read_queues.max(open);
                self.first_closing_queue =
                    if closes_from < self.read_queues { closes_from } else { 0 };
            }
            field::PERMISSION => {
                self.permission = code.filter(|it| it & !(PERM_READ | PERM_WRITE) == 0)?
            }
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
        decode_u64(value).is_some_and(|number| match field {
            field::QUEUES => number == pack_queue_counts(QUEUES_DEFAULT, QUEUES_DEFAULT),
            field::PERMISSION => number == u64::from(PERM_READ | PERM_WRITE),
            field::MESSAGE_TYPE => number <= u64::from(MessageType::Normal.0),
            _ => number == 0,
        })
    }

    fn safety_rank(field: u8, value: &[u8], config: &ShardConfig) -> u64 {
        let number = decode_u64(value).unwrap_or(0);
        // In a topic, 0 is the broker's default. In the broker's settings, it means no limit.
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
    /// These settings with the fields that a request specifies. Changing the queue count of a fixed
    /// topic fails with `status`.
    pub(crate) fn with_request(
        &self,
        request: &admin::Topic<'_>,
        status: Status,
    ) -> Result<TopicSettings, RequestError> {
        let requested = self.with_request_unchecked(request)?;
        if merged_fields(request)?.has(field::QUEUES) && request.layout().is_none() {
            return preserve_fixed_queues(self, requested, status);
        }
        Ok(requested)
    }

    /// As [`TopicSettings::with_request`], whether or not the queues can change.
    pub(crate) fn with_request_unchecked(
        &self,
        request: &admin::Topic<'_>,
    ) -> Result<TopicSettings, RequestError> {
        let given = read_topic(request)?;
        if given.layout.is_some() {
            return Ok(TopicSettings { layout: given.layout, ..self.clone() });
        }
        let named = specified_fields(request)?;
        let mut requested = self.clone();
        requested.latest_per_key |= given.latest_per_key;
        for (field, number) in
            given.numeric_fields().into_iter().filter(|(field, _)| named.has(*field))
        {
            if field == field::QUEUES {
                requested.write_queues = given.write_queues;
            } else {
                requested.set(field, &number.to_le_bytes());
            }
        }
        if named.has(field::RESIZE) {
            let value = pack_queue_counts(given.write_queues, given.write_queues);
            requested.set(field::QUEUES, &value.to_le_bytes());
        } else if named.has(field::READ_QUEUES) {
            requested.read_queues = given.read_queues;
            // A request that repeats the current queue counts does not mention the queues that are
            // being closed.
            if given.first_closing_queue > 0 || given.read_queues != self.read_queues {
                requested.first_closing_queue = given.first_closing_queue;
            }
        }
        if requested.write_queues > requested.first_closing_queue {
            requested.first_closing_queue = 0;
        }
        Ok(requested)
    }

    /// Number of read queues that are not being closed.
    pub(super) fn non_closing_queue_count(&self) -> u32 {
        if self.first_closing_queue > 0 { self.first_closing_queue } else { self.read_queues }
    }

    fn numeric_fields(&self) -> [(u8, u64); 8] {
        [
            (field::QUEUES, pack_queue_counts(self.non_closing_queue_count(), self.write_queues)),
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
pub(super) fn merged_fields(request: &admin::Topic<'_>) -> Result<FieldSet, RequestError> {
    let named = specified_fields(request)?;
    let queue_fields = [field::QUEUES, field::READ_QUEUES, field::RESIZE];
    Ok(named.with(field::QUEUES, queue_fields.into_iter().any(|field| named.has(field))))
}

/// The fields that a request specifies. A create without `named` specifies all that it sends.
fn specified_fields(request: &admin::Topic<'_>) -> Result<FieldSet, RequestError> {
    let named = request.named().map_or(field::ALL.with(field::RESIZE, false), FieldSet);
    if !named.is_subset(field::ALL) {
        let text = format!("topic {}: the request names an unknown setting", request.name());
        return Err(request_error(Status::BadRequest, text));
    }
    Ok(named
        .with(field::SEND_RATE, request.max_send_rate().is_some())
        .with(field::CONSUME_RATE, request.max_consume_rate().is_some()))
}

fn pack_queue_counts(read: u32, write: u32) -> u64 {
    u64::from(read) << 32 | u64::from(write)
}

fn decode_u64(value: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(value.try_into().ok()?))
}
