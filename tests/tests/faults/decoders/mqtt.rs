//! MQTT packets, up to the messages that are stored for them.

use super::{Shape, each, name, with_u16_length as string, with_varint_length};
use ringmq_gateway_mqtt::fuzzing::read_mqtt;

/// Ten times as many user properties are still allowed.
const ALLOWED: usize = 12;

pub(super) fn shapes() -> Vec<Shape> {
    let shape = |name, size, input| Shape::new(name, read_mqtt, size, input);
    vec![
        shape("MQTT: properties of one name", ALLOWED, |n| with_properties(n, |_| long(0))),
        shape("MQTT: properties of different names", ALLOWED, |n| with_properties(n, long)),
        shape("MQTT: properties named like repeated ones", ALLOWED, |n| {
            let key = |at| if at < n / 2 { format!("{}#{}", long(0), at + 2) } else { long(0) };
            with_properties(n, key)
        }),
        shape("MQTT: too many properties of one name", 200, |n| with_properties(n, |_| name(0)))
            .refused("user properties"),
        shape("MQTT: too many properties of different names", 200, |n| with_properties(n, name))
            .refused("user properties"),
        shape("MQTT: a repeated content type", 200, |n| {
            [connect(5, &[0]), publish(&with_varint_length(&b"\x03\0\x01t".repeat(n)), b"")]
                .concat()
        })
        .refused("broke the protocol"),
        shape("MQTT: properties of a CONNECT", 200, |n| connect(5, &properties(n, name))),
        shape("MQTT: too many properties of a will", 200, |n| {
            let will = [properties(n, |_| name(0)), string("t"), string("")].concat();
            packet(0x10, &[b"\0\x04MQTT\x05\x06\0\0\0", &string("c"), &will])
        })
        .refused("user properties"),
        shape("MQTT: different filters", 200, |n| subscribe(n, name)),
        shape("MQTT: equal filters", 200, |n| subscribe(n, |_| "$share/g/a/+/#".to_owned())),
        shape("MQTT: filters of an UNSUBSCRIBE", 200, |n| {
            let filters = each(n, |at| string(name(at)));
            [connect(5, &[0]), packet(0xa2, &[&[0, 1, 0], &filters])].concat()
        }),
        shape("MQTT: too many levels of a filter", 500, |n| subscribe(1, |_| "+/".repeat(n)))
            .refused("the filter has"),
        shape("MQTT: too many levels of a topic", 500, |n| {
            [connect(4, &[]), packet(0x32, &[&string("a/".repeat(n)), &[0, 1]])].concat()
        })
        .refused("the topic name has"),
        shape("MQTT: messages in one read", 30, |n| [connect(5, &[0]), messages(n)].concat()),
        shape("MQTT: QoS 2 messages without a PUBREL", 30, |n| {
            let publish = |at| packet(0x34, &[&string("t"), &(at as u16 + 1).to_be_bytes()]);
            [connect(4, &[]), each(n, publish)].concat()
        }),
        shape("MQTT: a payload, byte by byte", 500, |n| {
            [connect(5, &[0]), publish(&[0], &vec![0; n])].concat()
        })
        .in_pieces_of(1),
        shape("MQTT: a large payload in pieces", 100_000, |n| {
            [connect(5, &[0]), publish(&[0], &vec![0; n])].concat()
        })
        .in_pieces_of(512),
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

pub(super) fn messages(count: usize) -> Vec<u8> {
    publish(&[0], b"x").repeat(count)
}

/// [`ALLOWED`] properties with such names cost more than the connection does.
fn long(number: usize) -> String {
    name(number).repeat(32)
}

fn properties(count: usize, key: impl Fn(usize) -> String) -> Vec<u8> {
    with_varint_length(&each(count, |at| [vec![0x26], string(key(at)), string("v")].concat()))
}

fn with_properties(count: usize, key: impl Fn(usize) -> String) -> Vec<u8> {
    [connect(5, &[0]), publish(&properties(count, key), b"")].concat()
}

fn subscribe(count: usize, filter: impl Fn(usize) -> String) -> Vec<u8> {
    let filters = each(count, |at| [string(filter(at)), vec![1]].concat());
    [connect(5, &[0]), packet(0x82, &[&[0, 1, 0], &filters])].concat()
}
