//! Properties of a message as RocketMQ writes them: `key \x01 value \x02`, repeated.

use memchr::memchr;
use ringmq::{Flush, Message};

/// Between a key and its value.
const KEY_END: char = '\u{1}';
/// After a value.
const VALUE_END: char = '\u{2}';

/// Names of properties that have a meaning.
pub const TAGS: &str = "TAGS";
pub const KEYS: &str = "KEYS";
pub const UNIQ_KEY: &str = "UNIQ_KEY";
pub const WAIT: &str = "WAIT";
pub const DELAY: &str = "DELAY";
pub(crate) const DELAY_MS: &str = "TIMER_DELAY_MS";
pub(crate) const DELAY_SEC: &str = "TIMER_DELAY_SEC";
pub(crate) const DELIVER_MS: &str = "TIMER_DELIVER_MS";
/// Marks a message whose timer has fired. A consumer that sends it on sets no new timer.
pub(crate) const TIMER_FIRED_MS: &str = "TIMER_OUT_MS";
pub const SHARDING_KEY: &str = "__SHARDINGKEY";
pub const RETRY_TOPIC: &str = "RETRY_TOPIC";
pub const ORIGIN_MESSAGE_ID: &str = "ORIGIN_MESSAGE_ID";
pub(crate) const CHECK_AFTER: &str = "CHECK_IMMUNITY_TIME_IN_SECONDS";
pub(crate) const CHECK_TIMES: &str = "TRANSACTION_CHECK_TIMES";
pub(crate) const REPLY_TO: &str = "REPLY_TO_CLIENT";
pub(crate) const TTL: &str = "TTL";
pub(crate) const CLUSTER: &str = "CLUSTER";
pub(crate) const TRANSACTION: &str = "TRAN_MSG";
pub(crate) const PRODUCER_GROUP: &str = "PGROUP";
pub(crate) const RECEIPT: &str = "POP_CK";
pub(crate) const PRIORITY: &str = ringmq_schema::priority::PROPERTY;
pub(crate) const TRACE_CONTEXT: &str = "TRACE_CONTEXT";
pub(crate) const LITE_TOPIC: &str = "__LITE_TOPIC";
pub(crate) const MULTI_DISPATCH: &str = "INNER_MULTI_DISPATCH";
pub(crate) const TIMER_DELETE: &str = "TIMER_DEL_UNIQKEY";

/// Further property names that RocketMQ reserves.
const OTHER_RESERVED: [&str; 21] = [
    "REAL_TOPIC",
    "REAL_QID",
    "RECONSUME_TIME",
    "MAX_RECONSUME_TIMES",
    "MSG_REGION",
    "TRACE_ON",
    "INSTANCE_ID",
    "CONSUME_START_TIME",
    "MIN_OFFSET",
    "MAX_OFFSET",
    "CORRELATION_ID",
    "MSG_TYPE",
    "ARRIVE_TIME",
    "PUSH_REPLY_TIME",
    "1ST_POP_TIME",
    "INNER_MULTI_QUEUE_OFFSET",
    "DLQ_ORIGIN_TOPIC",
    "DLQ_ORIGIN_MESSAGE_ID",
    "__BORNHOST",
    "BORN_TIMESTAMP",
    "__transactionId__",
];

/// What becomes of a property when its message is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PropertyRole {
    Tag,
    Keys,
    MessageId,
    MessageGroup,
    /// With the value `false`, the message is flushed asynchronously.
    WaitForFlush,
    /// Dropped: a receipt belongs to one delivery, and a consumer that forwards a message sends it
    /// along.
    PopReceipt,
    /// Stays a property, and changes how the message is sent. That needs the general path.
    SendDirective,
    Plain,
}

pub(crate) fn role(key: &str) -> PropertyRole {
    match key {
        TAGS => PropertyRole::Tag,
        KEYS => PropertyRole::Keys,
        UNIQ_KEY => PropertyRole::MessageId,
        SHARDING_KEY => PropertyRole::MessageGroup,
        WAIT => PropertyRole::WaitForFlush,
        RECEIPT => PropertyRole::PopReceipt,
        DELAY | DELAY_SEC | DELAY_MS | DELIVER_MS | PRIORITY | REPLY_TO | LITE_TOPIC
        | MULTI_DISPATCH | TIMER_DELETE => PropertyRole::SendDirective,
        _ => PropertyRole::Plain,
    }
}

/// The keys in the value of [`KEYS`].
pub(crate) fn keys(value: &str) -> impl Iterator<Item = &str> {
    value.split(' ').filter(|key| !key.is_empty())
}

/// Adds a property to a message. Those with a meaning for RingMQ become parts of the message.
pub fn add(message: Message, key: &str, value: &str) -> Message {
    match role(key) {
        PropertyRole::Tag => message.tag(value),
        PropertyRole::Keys => message.keys(keys(value)),
        PropertyRole::MessageId => message.id(value),
        PropertyRole::MessageGroup => message.group(value),
        PropertyRole::WaitForFlush if value == "false" => message.flush(Flush::Async),
        PropertyRole::WaitForFlush | PropertyRole::PopReceipt => message,
        PropertyRole::SendDirective | PropertyRole::Plain => message.property(key, value),
    }
}

/// Whether a property belongs to RocketMQ or RingMQ, and not to a user.
pub(crate) fn is_reserved(name: &str) -> bool {
    let known = [
        TAGS,
        KEYS,
        UNIQ_KEY,
        WAIT,
        DELAY,
        DELAY_MS,
        DELAY_SEC,
        DELIVER_MS,
        TIMER_FIRED_MS,
        SHARDING_KEY,
        RETRY_TOPIC,
        ORIGIN_MESSAGE_ID,
        CHECK_AFTER,
        REPLY_TO,
        TTL,
        CLUSTER,
        TRANSACTION,
        PRODUCER_GROUP,
        RECEIPT,
        PRIORITY,
        TRACE_CONTEXT,
        LITE_TOPIC,
        MULTI_DISPATCH,
        TIMER_DELETE,
    ];
    known.contains(&name) || OTHER_RESERVED.contains(&name) || name.starts_with("RMQ_SYS_")
}

/// Reads properties. Entries without a key or a value are left out, as RocketMQ does.
pub fn parse(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut rest = text;
    std::iter::from_fn(move || {
        while !rest.is_empty() {
            let entry;
            (entry, rest) = split_at_first(rest, VALUE_END);
            let (key, value) = split_at_first(entry, KEY_END);
            if !key.is_empty() && !value.is_empty() {
                return Some((key, value));
            }
        }
        None
    })
}

/// What is before and after an ASCII character. Without one, all is before it.
fn split_at_first(text: &str, separator: char) -> (&str, &str) {
    memchr(separator as u8, text.as_bytes()).map_or((text, ""), |at| (&text[..at], &text[at + 1..]))
}

/// The value of a property.
pub fn get<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    parse(text).find(|(key, _)| *key == name).map(|(_, value)| value)
}

/// Appends a property. One that is empty, or has a character that would end it early, cannot be
/// written and is left out.
pub fn write(out: &mut Vec<u8>, key: &str, value: &str) {
    // Without an early exit, the compiler tests many bytes at once.
    let fits = |text: &str, end: char| {
        let is_plain = |all, byte| all & (byte != end as u8) & (byte != VALUE_END as u8);
        text.bytes().fold(!text.is_empty(), is_plain)
    };
    if fits(value, VALUE_END) && fits(key, KEY_END) {
        out.extend_from_slice(key.as_bytes());
        out.push(KEY_END as u8);
        out.extend_from_slice(value.as_bytes());
        out.push(VALUE_END as u8);
    }
}

/// Returns the properties with another value for one of them.
pub(crate) fn with_value(text: &str, name: &str, value: &str) -> String {
    let entry =
        |(key, own)| format!("{key}{KEY_END}{}{VALUE_END}", if key == name { value } else { own });
    parse(text).map(entry).collect()
}
