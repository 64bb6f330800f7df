//! RocketMQ's stored message format, in which pulls and lookups return messages.
//!
//! A client that cannot read a record drops it and all that follow, without an error. So every
//! length here fits its field.

use super::properties::{self, write};
use bytes::BufMut;
use ringmq::gateway::ID_PROPERTY;
use ringmq::{Flush, Record};
use ringmq_gateway_base::time::unix_ms;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// Begins a record whose topic has at most 127 bytes, as all of ours have.
const MAGIC: u32 = 0xDAA3_20A7;
/// Flags of a record: the host of the producer, or of the broker, is an IPv6 address.
const BORN_IPV6: u32 = 16;
const STORE_IPV6: u32 = 32;
/// The message was committed by a transaction.
pub(crate) const COMMITTED: u32 = 8;
/// Longest text of properties: its length has 16 bits with a sign.
const PROPERTIES_BYTES_MAX: usize = i16::MAX as usize;
/// Property of a copy that `ringmq mirror` made: which message it is a copy of.
pub const MIRRORED: &str = "RMQ_SYS_MIRRORED";

/// The facts about a message's broker that the format needs, and that the record does not have.
#[derive(Debug, Clone)]
pub(crate) struct StoringBroker {
    /// Where clients reach the broker of the message.
    pub host: SocketAddr,
    /// Number of the broker's shards.
    pub(crate) shard_count: u16,
    /// The name of the broker's cluster.
    pub cluster: Arc<str>,
}

/// Appends a record.
pub(crate) fn append(out: &mut Vec<u8>, record: &Record, broker: &StoringBroker) {
    append_popped(out, record, broker, "");
}

/// Appends a record with its POP receipt handle. An empty handle is left out.
pub(crate) fn append_popped(
    out: &mut Vec<u8>,
    record: &Record,
    broker: &StoringBroker,
    receipt: &str,
) {
    let begin = out.len();
    let born = record.born_host().and_then(read_host);
    let born = born.unwrap_or_else(|| (Ipv4Addr::UNSPECIFIED, 0).into());
    let own = record.properties();
    let is_committed = own.iter().any(|(key, _)| *key == properties::TRANSACTION);
    let mut flags = if is_committed { COMMITTED } else { 0 };
    flags |= if born.is_ipv6() { BORN_IPV6 } else { 0 };
    flags |= if broker.host.is_ipv6() { STORE_IPV6 } else { 0 };
    let body = record.body();
    let topic = record.queue().topic.as_bytes();
    out.put_u32(0);
    out.put_u32(MAGIC);
    out.put_u32(crc32fast::hash(body) & 0x7FFF_FFFF);
    out.put_u32(record.queue().id);
    out.put_i32(record.flag());
    out.put_u64(record.offset());
    out.put_u64(super::commit_log_offset::encode(
        &record.stored_id(),
        record.queue(),
        broker.shard_count,
    ));
    out.put_u32(flags);
    out.put_i64(unix_ms(record.born_at()));
    put_host(out, born);
    out.put_i64(unix_ms(record.stored_at()));
    put_host(out, broker.host);
    out.put_u32(record.delivery_attempt().saturating_sub(1));
    out.put_u64(0);
    out.put_u32(body.len() as u32);
    out.put_slice(body);
    out.put_u8(topic.len() as u8);
    out.put_slice(topic);
    let length_at = out.len();
    out.put_u16(0);
    put_properties(out, record, &own, &broker.cluster, receipt);
    let length = (out.len() - length_at - 2) as u16;
    out[length_at..length_at + 2].copy_from_slice(&length.to_be_bytes());
    let length = (out.len() - begin) as u32;
    out[begin..begin + 4].copy_from_slice(&length.to_be_bytes());
}

/// Appends the text of the properties: what RingMQ keeps apart, and the message's `own`.
fn put_properties(
    out: &mut Vec<u8>,
    record: &Record,
    own: &[(&str, &str)],
    cluster: &str,
    receipt: &str,
) {
    let begin = out.len();
    write(out, properties::UNIQ_KEY, &record.id());
    write(out, properties::TAGS, record.tag().unwrap_or_default());
    write(out, properties::KEYS, &record.keys().join(" "));
    write(out, properties::SHARDING_KEY, record.group().unwrap_or_default());
    write(out, properties::RECEIPT, receipt);
    if let checks @ 1.. = ringmq::gateway::checks(record) {
        write(out, properties::CHECK_TIMES, &checks.to_string());
    }
    if record.flush() == Flush::Async {
        write(out, properties::WAIT, "false");
    }
    if let Some(origin) = record.origin() {
        write(out, properties::RETRY_TOPIC, &origin.queue.topic);
        write(out, properties::ORIGIN_MESSAGE_ID, &record.id());
    }
    for &(key, value) in own {
        if [ID_PROPERTY, MIRRORED, properties::RECEIPT].contains(&key) {
            continue;
        }
        if key == properties::REPLY_TO {
            // Names the topic for the reply.
            write(out, properties::CLUSTER, cluster);
        }
        let previous_len = out.len();
        write(out, key, value);
        if matches!(key, properties::DELAY_SEC | properties::DELAY_MS | properties::DELIVER_MS)
            && own.iter().all(|(key, _)| *key != properties::TIMER_FIRED_MS)
        {
            write(out, properties::TIMER_FIRED_MS, &unix_ms(record.stored_at()).to_string());
        }
        if out.len() - begin > PROPERTIES_BYTES_MAX {
            out.truncate(previous_len);
            tracing::warn!(
                id = record.id(),
                key,
                "a property is left out: RocketMQ's clients read at most {PROPERTIES_BYTES_MAX} \
                 bytes of properties"
            );
        }
    }
}

fn read_host(text: &str) -> Option<SocketAddr> {
    let ip = || Some(SocketAddr::new(text.parse::<IpAddr>().ok()?, 0));
    text.parse().ok().or_else(ip)
}

fn put_host(out: &mut Vec<u8>, host: SocketAddr) {
    match host.ip() {
        IpAddr::V4(ip) => out.put_slice(&ip.octets()),
        IpAddr::V6(ip) => out.put_slice(&ip.octets()),
    }
    out.put_u32(host.port().into());
}

/// RocketMQ's offset message id: the broker's address and the commit log offset, in hex.
pub(crate) fn offset_message_id(host: SocketAddr, commit_log_offset: u64) -> String {
    offset_message_ids(host, [commit_log_offset].into_iter())
}

/// The ids of several messages, joined by commas.
pub(crate) fn offset_message_ids(
    host: SocketAddr,
    commit_log_offsets: impl Iterator<Item = u64>,
) -> String {
    let mut ids = Vec::new();
    for number in commit_log_offsets {
        put_offset_message_id(&mut ids, host, number);
        ids.push(b',');
    }
    ids.pop();
    String::from_utf8(ids).expect("only digits and commas")
}

/// Appends an [`offset_message_id`].
pub(crate) fn put_offset_message_id(out: &mut Vec<u8>, host: SocketAddr, commit_log_offset: u64) {
    match host.ip() {
        IpAddr::V4(ip) => put_hex(out, ip.octets()),
        IpAddr::V6(ip) => put_hex(out, ip.octets()),
    }
    put_hex(out, u32::from(host.port()).to_be_bytes());
    put_hex(out, commit_log_offset.to_be_bytes());
}

#[inline]
fn put_hex<const BYTES: usize>(out: &mut Vec<u8>, bytes: [u8; BYTES]) {
    let digit = |value: u8| b"0123456789ABCDEF"[usize::from(value)];
    out.extend_from_slice(bytes.map(|byte| [digit(byte >> 4), digit(byte & 15)]).as_flattened());
}
