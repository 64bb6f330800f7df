//! Inputs for the MQTT decoder: packets, decoded and converted to stored messages.

use super::{
    DecoderScalingCase, concat_parts, key_name, with_u16_length as string, with_varint_length,
};
use ringmq_gateway_mqtt::fuzzing::read_mqtt;

/// A count of user properties that is still within the limit when multiplied by ten.
const ALLOWED_PROPERTIES: usize = 12;

pub(super) fn scaling_cases() -> Vec<DecoderScalingCase> {
    let shape = |name, size, input| DecoderScalingCase::new(name, read_mqtt, size, input);
    vec![
        shape("MQTT: properties of one name", ALLOWED_PROPERTIES, |n| {
            encode_publish_with_properties(n, |_| long_name(0))
        }),
        shape("MQTT: properties of different names", ALLOWED_PROPERTIES, |n| {
            encode_publish_with_properties(n, long_name)
        }),
        shape("MQTT: properties named like repeated ones", ALLOWED_PROPERTIES, |n| {
            let key =
                |at| if at < n / 2 { format!("{}#{}", long_name(0), at + 2) } else { long_name(0) };
            encode_publish_with_properties(n, key)
        }),
        shape("MQTT: too many properties of one name", 200, |n| {
            encode_publish_with_properties(n, |_| key_name(0))
        })
        .expect_error("user properties"),
        shape("MQTT: too many properties of different names", 200, |n| {
            encode_publish_with_properties(n, key_name)
        })
        .expect_error("user properties"),
        shape("MQTT: a repeated content type", 200, |n| {
            [connect(5, &[0]), publish(&with_varint_length(&b"\x03\0\x01t".repeat(n)), b"")]
                .concat()
        })
        .expect_error("broke the protocol"),
        shape("MQTT: properties of a CONNECT", 200, |n| connect(5, &properties(n, key_name))),
        shape("MQTT: too many properties of a will", 200, |n| {
            let will = [properties(n, |_| key_name(0)), string("t"), string("")].concat();
            packet(0x10, &[b"\0\x04MQTT\x05\x06\0\0\0", &string("c"), &will])
        })
        .expect_error("user properties"),
        shape("MQTT: different filters", 200, |n| encode_connect_and_subscribe(n, key_name)),
        shape("MQTT: equal filters", 200, |n| {
            encode_connect_and_subscribe(n, |_| "$share/g/a/+/#".to_owned())
        }),
        shape("MQTT: filters of an UNSUBSCRIBE", 200, |n| {
            let filters = concat_parts(n, |at| string(key_name(at)));
            [connect(5, &[0]), packet(0xa2, &[&[0, 1, 0], &filters])].concat()
        }),
        shape("MQTT: too many levels of a filter", 500, |n| {
            encode_connect_and_subscribe(1, |_| "+/".repeat(n))
        })
        .expect_error("the filter has"),
        shape("MQTT: too many levels of a topic", 500, |n| {
            [connect(4, &[]), packet(0x32, &[&string("a/".repeat(n)), &[0, 1]])].concat()
        })
        .expect_error("the topic name has"),
        shape("MQTT: messages in one read", 30, |n| {
            [connect(5, &[0]), publish_packets(n)].concat()
        }),
        shape("MQTT: QoS 2 messages without a PUBREL", 30, |n| {
            let publish = |at| packet(0x34, &[&string("t"), &(at as u16 + 1).to_be_bytes()]);
            [connect(4, &[]), concat_parts(n, publish)].concat()
        }),
        shape("MQTT: a payload, byte by byte", 500, |n| {
            [connect(5, &[0]), publish(&[0], &vec![0; n])].concat()
        })
        .in_chunks_of(1),
        shape("MQTT: a large payload in pieces", 100_000, |n| {
            [connect(5, &[0]), publish(&[0], &vec![0; n])].concat()
        })
        .in_chunks_of(512),
    ]
}

fn packet(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    [vec![kind], with_varint_length(&parts.concat())].concat()
}

/// Version 4 is MQTT 3.1.1, which has no properties.
pub(super) fn connect(version: u8, properties: &[u8]) -> Vec<u8> {
    packet(0x10, &[&string("MQTT"), &[version, 2, 0, 0], properties, &string("c")])
}

pub(super) fn publish(properties: &[u8], payload: &[u8]) -> Vec<u8> {
    packet(0x32, &[&string("t"), &[0, 1], properties, payload])
}

pub(super) fn publish_packets(count: usize) -> Vec<u8> {
    publish(&[0], b"x").repeat(count)
}

/// A property name so long that [`ALLOWED_PROPERTIES`] of them cost more to decode than the
/// connection's setup.
fn long_name(number: usize) -> String {
    key_name(number).repeat(32)
}

fn properties(count: usize, key: impl Fn(usize) -> String) -> Vec<u8> {
    with_varint_length(&concat_parts(count, |at| {
        [vec![0x26], string(key(at)), string("v")].concat()
    }))
}

fn encode_publish_with_properties(count: usize, key: impl Fn(usize) -> String) -> Vec<u8> {
    [connect(5, &[0]), publish(&properties(count, key), b"")].concat()
}

fn encode_connect_and_subscribe(count: usize, filter: impl Fn(usize) -> String) -> Vec<u8> {
    let filters = concat_parts(count, |at| [string(filter(at)), vec![1]].concat());
    [connect(5, &[0]), packet(0x82, &[&[0, 1, 0], &filters])].concat()
}
