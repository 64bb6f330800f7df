//! Messages that a consumer could not process.
//!
//! RingMQ's brokers keep them in the same topics as RocketMQ does: `%RETRY%group`, and `%DLQ%group`
//! for dead letters. Nobody else writes there.

use super::send::Header;
use super::{Answer, Answered, Call, Refusal};
use crate::remoting::codes::answer;
use crate::remoting::fields::Fields;
use crate::remoting::properties as names;
use crate::remoting::stored::offset_id;
use ringmq::{MessageId, Record};
use ringmq_schema::limits::DELAY_LEVELS_MS;
use ringmq_schema::names::RETRY_PREFIX;
use std::time::Duration;

/// What the message's last error says.
const ERROR: &str = "a RocketMQ client returned it";

/// Delivers a message again, after a pause.
pub(super) async fn later(call: &Call) -> Answered {
    let (fields, gateway) = (&call.header.fields, &call.gateway);
    let group = fields.text("group")?;
    let id = gateway.stored_id(&call.broker().await?, fields.number("offset")?).await?;
    call.check_group(group)?;
    // The message has a number and no topic here. It is returned with the rights of the sender.
    let record = gateway.admin.message(None, id).await?;
    let level: i32 = fields.number_or("delayLevel", 0)?;
    let max: i32 = fields.number_or("maxReconsumeTimes", -1)?;
    return_record(call, group, &record, level, max).await?;
    Ok(Answer::default())
}

async fn return_record(
    call: &Call,
    group: &str,
    record: &Record,
    level: i32,
    max: i32,
) -> Result<(), Refusal> {
    let consumed_again = record.delivery_attempt().saturating_sub(1) as i32;
    let is_dead = level < 0 || max >= 0 && consumed_again >= max;
    // Level 0 leaves the pause to the group's settings.
    let level = usize::try_from(level).unwrap_or(0).min(DELAY_LEVELS_MS.len());
    let pause = level.checked_sub(1).map(|at| Duration::from_millis(DELAY_LEVELS_MS[at]));
    call.group(group).return_message(record, pause, is_dead, ERROR).await?;
    Ok(())
}

/// A client sends a message to its retry topic by itself: returning it failed before, or an orderly
/// consumer gives it up. The original is still there, and is returned in its place.
pub(super) async fn sent_again(call: &Call, header: &Header<'_>) -> Answered {
    let topic = header.topic()?;
    let group = topic.strip_prefix(RETRY_PREFIX).unwrap_or(topic);
    let property = |name| names::get(header.properties(), name);
    // A client may give its copy another id.
    let id = property(names::ORIGIN_MESSAGE_ID).or_else(|| property(names::UNIQ_KEY));
    let (Some(origin), Some(id)) = (property(names::RETRY_TOPIC), id) else {
        let text = format!("only messages that were consumed before can be sent to {topic}");
        return Err(Refusal::new(answer::MESSAGE_ILLEGAL, text));
    };
    call.check_group(group)?;
    let record = call.gateway.admin.message(Some(origin), MessageId::of(id)).await?;
    let (attempts, max) = header.attempts()?;
    let level = if attempts > max { -1 } else { 0 };
    return_record(call, group, &record, level, -1).await?;
    let place = call.place(record.broker()).await?;
    let id = offset_id(place.host, record.stored_id().number(place.shards));
    let fields = Fields::default().with("msgId", id).with("queueId", 0).with("queueOffset", 0);
    Ok(fields.into())
}
