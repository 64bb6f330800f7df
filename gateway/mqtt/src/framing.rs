//! Splits a client's bytes into packets, and prepares each for the decoder in `wire.rs`. That decoder knows
//! only MQTT 3.1.1 and 5, and builds every property and filter before any limit applies.
//!
//! Invariant: a malformed packet is passed on for the decoder to reject, unless only its reserved
//! bits are wrong. The decoder does not check those.

use super::packet::{MqttRejection, ReasonCode};
use bytes::{Buf, BytesMut};
use ringmq_schema::limits::PROPERTIES_MAX;

/// Maximum number of properties in one list that reaches the decoder.
const DECODED_PROPERTIES_MAX: usize = 4_096;
/// Maximum number of filters in one SUBSCRIBE or UNSUBSCRIBE.
const FILTERS_MAX: usize = 32_768;
/// A packet shorter than this can exceed neither the property limit nor the filter limit.
const SCREENING_MIN_BYTES: usize = 2 * DECODED_PROPERTIES_MAX;

const CONNECT: u8 = 1;
const PUBLISH: u8 = 3;
const PUBREL: u8 = 6;
const SUBSCRIBE: u8 = 8;
const UNSUBSCRIBE: u8 = 10;
/// The whole packet.
const PINGREQ: &[u8] = b"\xc0\0";
/// The DUP bit in the first byte of a packet.
const DUP_FLAG: u8 = 0x08;
const QOS_FLAGS: u8 = 0x06;
/// The will bit in the flags of a CONNECT.
const WILL_FLAG: u8 = 0x04;
/// Marks a bridge in the protocol level of a CONNECT. This is mosquitto's extension.
const BRIDGE_FLAG: u8 = 0x80;
const TOPIC_ALIAS: u8 = 0x23;
/// The property Topic Alias Maximum with its default value, on which the decoder panics.
const NO_TOPIC_ALIASES: &[u8] = b"\x22\0\0";
/// The reserved bit in the flags of a CONNECT.
const RESERVED_CONNECT_FLAG: u8 = 0x01;

/// Splits the bytes of one connection into packets.
#[derive(Default)]
pub(crate) struct PacketFramer {
    packet_bytes_max: usize,
    /// The beginning of a packet whose rest has not arrived.
    partial: Vec<u8>,
    /// The protocol level of the CONNECT, or 0 before it.
    protocol_level: u8,
}

impl PacketFramer {
    pub(crate) fn new(packet_bytes_max: usize) -> PacketFramer {
        PacketFramer { packet_bytes_max, ..PacketFramer::default() }
    }

    pub(crate) fn is_3_1(&self) -> bool {
        self.protocol_level & !BRIDGE_FLAG == 3
    }

    /// Whether the client is a broker that forwards messages with MQTT 3.1 or 3.1.1.
    pub(crate) fn is_bridge(&self) -> bool {
        self.protocol_level & BRIDGE_FLAG != 0
    }

    /// The whole size of the packet that has begun to arrive.
    pub(crate) fn arriving_bytes(&self) -> usize {
        self.needed_bytes(&self.partial)
    }

    /// Passes the next packet to `decode`. `None`: the input is used up.
    pub(crate) fn next_packet<T>(
        &mut self,
        input: &mut BytesMut,
        decode: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, MqttRejection> {
        if self.partial.is_empty()
            && let Some(packet) = input.get(..self.needed_bytes(input))
        {
            let decoded = decode(self.rewrite_if_needed(packet)?.as_deref().unwrap_or(packet));
            let bytes = packet.len();
            input.advance(bytes);
            return Ok(Some(decoded));
        }
        while let missing @ 1.. = self.needed_bytes(&self.partial) - self.partial.len() {
            if input.is_empty() {
                return Ok(None);
            }
            let bytes = missing.min(input.len());
            self.partial.extend_from_slice(&input[..bytes]);
            input.advance(bytes);
        }
        let packet = std::mem::take(&mut self.partial);
        Ok(Some(decode(&self.rewrite_if_needed(&packet)?.unwrap_or(packet))))
    }

    /// Removes the PINGREQs from between the other packets, and returns them.
    pub(crate) fn extract_pings(&self, input: &mut BytesMut) -> BytesMut {
        let mut pings = BytesMut::new();
        if !self.partial.is_empty() {
            return pings;
        }
        let mut others = BytesMut::with_capacity(input.len());
        let mut rest = &input[..];
        while let Some((packet, later)) = rest.split_at_checked(self.needed_bytes(rest)) {
            let target = if packet == PINGREQ { &mut pings } else { &mut others };
            target.extend_from_slice(packet);
            rest = later;
        }
        others.extend_from_slice(rest);
        *input = others;
        pings
    }

    /// The length of the packet with this prefix, or a lower bound. If the decoder will reject the
    /// header, it is the length of the header.
    fn needed_bytes(&self, prefix: &[u8]) -> usize {
        let Some((length, rest)) = prefix.get(1..).and_then(split_varint) else {
            return (prefix.len() + 1).min(5);
        };
        let header = prefix.len() - rest.len();
        if header + length > self.packet_bytes_max { header } else { header + length }
    }

    /// Returns a rewritten packet if the decoder must get that instead of the original.
    #[inline]
    fn rewrite_if_needed(&mut self, packet: &[u8]) -> Result<Option<Vec<u8>>, MqttRejection> {
        // MQTT 3.1 has no rule for these bits.
        let begins_3_1 = || self.protocol_level == 0 && packet.windows(6).any(|it| it == b"MQIsdp");
        if !has_valid_flags(packet[0]) && !self.is_3_1() && !begins_3_1() {
            return Err(reserved_bits_error());
        }
        if matches!(self.protocol_level, 4 | 5) && packet.len() < SCREENING_MIN_BYTES {
            return Ok(None);
        }
        self.check_limits_and_rewrite(packet)
    }

    /// Applies the property and filter limits, and rewrites MQTT 3.1 and bridge packets as 3.1.1.
    fn check_limits_and_rewrite(
        &mut self,
        packet: &[u8],
    ) -> Result<Option<Vec<u8>>, MqttRejection> {
        let Some((body, _)) = packet.get(1..).and_then(split_varint_prefixed) else {
            return Ok(None);
        };
        let first = packet[0];
        let kind = first >> 4;
        if self.protocol_level == 0 {
            match (kind, split_string(body)) {
                (CONNECT, Some((b"MQTT", [4 | 5 | 0x84, flags, ..])))
                    if flags & RESERVED_CONNECT_FLAG != 0 =>
                {
                    return Err(reserved_bits_error());
                }
                (CONNECT, Some((b"MQIsdp", [level @ (3 | 0x83), rest @ ..])))
                | (CONNECT, Some((b"MQTT", [level @ 0x84, rest @ ..]))) => {
                    self.protocol_level = *level;
                    return Ok(Some(assemble_packet(first, &[b"\0\x04MQTT\x04", rest])));
                }
                (CONNECT, Some((_, [level @ (4 | 5), ..]))) => self.protocol_level = *level,
                _ => return Ok(None),
            }
        }
        let Some((head, mut rest)) = split_before_properties(first, body) else { return Ok(None) };
        if self.protocol_level == 5 {
            let Some((list, payload)) = split_varint_prefixed(rest) else { return Ok(None) };
            match check_property_count(list) {
                Err(_) if kind == PUBLISH => {
                    return Ok(Some(truncate_publish_properties(first, head, list)));
                }
                checked => checked?,
            }
            if kind == CONNECT
                && head[7] & WILL_FLAG != 0
                && let Some((list, _)) =
                    split_string(payload).and_then(|(_, will)| split_varint_prefixed(will))
            {
                check_property_count(list)?;
            }
            if kind == CONNECT
                && let Some(list) = without_property(list, NO_TOPIC_ALIASES)
            {
                let list = with_varint_length_prefix(&list);
                return Ok(Some(assemble_packet(first, &[head, &list, payload])));
            }
            rest = payload;
        }
        if matches!(kind, SUBSCRIBE | UNSUBSCRIBE) {
            check_filter_count(rest, usize::from(kind == SUBSCRIBE))?;
        }
        // Only MQTT 3.1 marks these packets when it repeats them.
        let may_have_dup = self.is_3_1() && matches!(kind, PUBREL | SUBSCRIBE | UNSUBSCRIBE);
        Ok(may_have_dup.then(|| assemble_packet(first & !DUP_FLAG, &[body])))
    }
}

/// Whether the low bits of a packet's first byte are those that its type requires.
fn has_valid_flags(first_byte: u8) -> bool {
    match first_byte >> 4 {
        PUBLISH => true,
        PUBREL | SUBSCRIBE | UNSUBSCRIBE => first_byte & 0x0f == 2,
        _ => first_byte & 0x0f == 0,
    }
}

fn reserved_bits_error() -> MqttRejection {
    MqttRejection::new(ReasonCode::Malformed, "the client broke the protocol: wrong reserved bits")
}

/// A list without a property, if it has that. A malformed rest stays.
fn without_property(list: &[u8], unwanted: &[u8]) -> Option<Vec<u8>> {
    properties(list).find(|property| *property == unwanted)?;
    let mut kept: Vec<&[u8]> = properties(list).filter(|it| *it != unwanted).collect();
    kept.push(&list[properties(list).map(<[u8]>::len).sum()..]);
    Some(kept.concat())
}

/// A PUBLISH with just enough user properties to be rejected by a reason code. Later packets may use its topic alias.
fn truncate_publish_properties(first_byte: u8, head: &[u8], property_list: &[u8]) -> Vec<u8> {
    let alias =
        properties(property_list).find(|property| property[0] == TOPIC_ALIAS).unwrap_or_default();
    let empty = b"\x26\0\0\0\0".repeat(PROPERTIES_MAX + 1);
    assemble_packet(first_byte, &[head, &with_varint_length_prefix(&[alias, &empty].concat())])
}

fn too_many(what: &str, max: usize) -> MqttRejection {
    MqttRejection::new(ReasonCode::TooLarge, format!("a packet has more than {max} {what}"))
}

fn check_property_count(list: &[u8]) -> Result<(), MqttRejection> {
    match properties(list).nth(DECODED_PROPERTIES_MAX) {
        Some(_) => Err(too_many("properties", DECODED_PROPERTIES_MAX)),
        None => Ok(()),
    }
}

fn check_filter_count(filters: &[u8], option_bytes: usize) -> Result<(), MqttRejection> {
    match (0..=FILTERS_MAX).try_fold(filters, |rest, _| split_string(rest)?.1.get(option_bytes..)) {
        Some(_) => Err(too_many("filters", FILTERS_MAX)),
        None => Ok(()),
    }
}

/// The bytes of each property, by the types in section 2.2.2.2 of MQTT 5.
fn properties(mut list: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (id, value) = list.split_first()?;
        let rest = match id {
            0x01 | 0x17 | 0x19 | 0x24 | 0x25 | 0x28..=0x2a => value.get(1..)?,
            0x13 | 0x21..=0x23 => value.get(2..)?,
            0x02 | 0x11 | 0x18 | 0x27 => value.get(4..)?,
            0x0b => split_varint(value)?.1,
            0x26 => split_string(split_string(value)?.1)?.1,
            _ => split_string(value)?.1,
        };
        let property = &list[..list.len() - rest.len()];
        list = rest;
        Some(property)
    })
}

/// Splits off what precedes the properties of a packet.
fn split_before_properties(first_byte: u8, body: &[u8]) -> Option<(&[u8], &[u8])> {
    let bytes = match first_byte >> 4 {
        CONNECT => 10,
        PUBLISH => split_string(body)?.0.len() + if first_byte & QOS_FLAGS == 0 { 2 } else { 4 },
        // Acknowledgements have a packet id, and may have a reason code.
        4..=7 => body.len().min(3),
        // DISCONNECT and AUTH have only a reason code.
        14 | 15 => 1,
        _ => 2,
    };
    body.split_at_checked(bytes)
}

fn split_varint(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let mut value = 0;
    for (at, byte) in bytes.iter().take(4).enumerate() {
        value |= usize::from(byte & 0x7f) << (7 * at);
        if *byte < 0x80 {
            return Some((value, &bytes[at + 1..]));
        }
    }
    None
}

/// Splits off as many bytes as a leading variable byte integer says.
fn split_varint_prefixed(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = split_varint(bytes)?;
    rest.split_at_checked(length)
}

fn split_string(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u16::from_be_bytes(*length).into())
}

/// The reverse of [`split_varint_prefixed`].
fn with_varint_length_prefix(bytes: &[u8]) -> Vec<u8> {
    let mut all = Vec::new();
    let mut length = bytes.len();
    while length >= 0x80 {
        all.push(length as u8 | 0x80);
        length >>= 7;
    }
    all.push(length as u8);
    all.extend_from_slice(bytes);
    all
}

fn assemble_packet(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    [vec![first], with_varint_length_prefix(&parts.concat())].concat()
}

#[cfg(test)]
mod tests {
    mod legal_packets;

    use super::*;
    use crate::fuzzing::read_mqtt;
    use ringmq_test_support::random::SmallRng;

    const USER_PROPERTY: &[u8] = b"\x26\0\x01k\0\0";

    #[test]
    fn pings_are_extracted_between_packets_and_never_from_a_body() {
        let publish: &[u8] = b"\x30\x05\0\x01a\xc0\0";
        for cut in 1..publish.len() {
            let (head, tail) = publish.split_at(cut);
            let mut framer = PacketFramer::new(100);
            let mut input = BytesMut::from(&[PINGREQ, publish, PINGREQ, head].concat()[..]);
            assert_eq!(framer.extract_pings(&mut input).to_vec(), PINGREQ.repeat(2));
            assert_eq!(input.to_vec(), [publish, head].concat());
            while let Ok(Some(())) = framer.next_packet(&mut input, |_| ()) {}
            input.extend_from_slice(tail);
            assert!(framer.extract_pings(&mut input).is_empty());
            assert_eq!(&input[..], tail);
        }
    }

    fn connect(list: &[u8], will_properties: &[u8]) -> Vec<u8> {
        let head = b"\0\x04MQTT\x05\x06\0\0";
        assemble_packet(
            0x10,
            &[
                head,
                &with_varint_length_prefix(list),
                b"\0\x01c",
                &with_varint_length_prefix(will_properties),
                b"\0\x01t\0\0",
            ],
        )
    }

    /// The packets that the decoder gets if the bytes arrive in pieces of this size.
    fn split_packets(bytes: &[u8], piece_bytes: usize) -> Result<Vec<Vec<u8>>, MqttRejection> {
        let mut framer = PacketFramer::new(1 << 20);
        let mut packets = Vec::new();
        for mut input in bytes.chunks(piece_bytes).map(BytesMut::from) {
            while let Some(packet) = framer.next_packet(&mut input, <[u8]>::to_vec)? {
                packets.push(packet);
            }
        }
        Ok(packets)
    }

    #[test]
    fn too_many_properties_or_filters_do_not_reach_the_decoder() {
        let after_connect = |packet| [connect(&[], &[]), packet].concat();
        for excess in [0, 1] {
            let list = USER_PROPERTY.repeat(DECODED_PROPERTIES_MAX + excess);
            let filters = |filter: &[u8]| filter.repeat(FILTERS_MAX + excess);
            for bytes in [
                connect(&list, &[]),
                connect(&[], &list),
                after_connect(assemble_packet(
                    0x40,
                    &[b"\0\x01\0", &with_varint_length_prefix(&list)],
                )),
                after_connect(assemble_packet(0xe0, &[b"\0", &with_varint_length_prefix(&list)])),
                after_connect(assemble_packet(
                    0x82,
                    &[b"\0\x01", &with_varint_length_prefix(&list), b"\0\x01a\0"],
                )),
                after_connect(assemble_packet(0x82, &[b"\0\x01\0", &filters(b"\0\x01a\0")])),
                after_connect(assemble_packet(0xa2, &[b"\0\x01\0", &filters(b"\0\x01a")])),
            ] {
                assert_eq!(split_packets(&bytes, 1_000).is_err(), excess > 0, "{:?}", &bytes[..32]);
            }
        }
        let alias = [TOPIC_ALIAS, 0, 7];
        let list = [USER_PROPERTY.repeat(100_000), alias.to_vec()].concat();
        let bytes = after_connect(assemble_packet(
            0x32,
            &[b"\0\x01t\0\x01", &with_varint_length_prefix(&list), b"x"],
        ));
        let publish = split_packets(&bytes, 1_000).unwrap().remove(1);
        assert!(publish.len() < SCREENING_MIN_BYTES && publish.windows(3).any(|it| it == alias));
        assert!(read_mqtt(&bytes, 1_000).unwrap_err().contains("user properties"));
    }

    #[test]
    fn any_bytes_give_the_same_packets_in_any_pieces() {
        let connects = [
            connect(USER_PROPERTY, USER_PROPERTY),
            assemble_packet(0x10, &[b"\0\x06MQIsdp\x83\x02\0\0\0\x01c"]),
        ];
        let rest = [
            assemble_packet(0x8a, &[b"\0\x01\0\x01a\0"]),
            assemble_packet(0x30, &[b"\0\x01a", &[0; 130]]),
        ]
        .concat();
        for seed in 1..3_000 {
            let mut random = SmallRng::xorshift(seed);
            let mut bytes = [&connects[random.below(2)][..], &rest].concat();
            for _ in 0..random.below(6) {
                bytes[random.below(56)] = random.below(256) as u8;
            }
            assert_eq!(
                split_packets(&bytes, 1 + random.below(9)),
                split_packets(&bytes, bytes.len()),
                "{seed}"
            );
        }
    }
}
