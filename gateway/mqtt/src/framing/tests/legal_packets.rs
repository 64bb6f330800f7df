//! Every legal packet of a client is served, with each property at its least, default and greatest
//! value. Packets with wrong reserved bits are not.

use crate::framing::{assemble_packet, with_varint_length_prefix};
use crate::fuzzing::read_mqtt;

/// The encoded values of one property.
type PropertyValues = Vec<Vec<u8>>;

fn numbers(id: u8, width: usize, values: &[u32]) -> PropertyValues {
    values.iter().map(|value| [&[id], &value.to_be_bytes()[4 - width..]].concat()).collect()
}

fn string(bytes: usize) -> Vec<u8> {
    [&(bytes as u16).to_be_bytes()[..], &vec![b'a'; bytes]].concat()
}

fn strings(id: u8, lengths: &[usize]) -> PropertyValues {
    lengths.iter().map(|bytes| [vec![id], string(*bytes)].concat()).collect()
}

fn user_properties(bytes_max: usize) -> PropertyValues {
    [0, 1, bytes_max].map(|bytes| [vec![0x26], string(bytes), string(bytes)].concat()).to_vec()
}

/// Every list with one value or none of each property.
fn all_lists(properties: &[PropertyValues]) -> Vec<Vec<u8>> {
    let extend = |lists: Vec<Vec<u8>>, values: &PropertyValues| {
        let longer =
            lists.iter().flat_map(|list| values.iter().map(move |it| [&list[..], it].concat()));
        [longer.collect(), lists.clone()].concat()
    };
    let lists = properties.iter().fold(vec![Vec::new()], extend);
    lists.iter().map(|list| with_varint_length_prefix(list)).collect()
}

/// The properties of a message. They have 32 767 bytes in total, so each gets a part.
fn message_properties() -> Vec<PropertyValues> {
    vec![
        numbers(0x01, 1, &[0, 1]),
        numbers(0x02, 4, &[0, 1, u32::MAX]),
        strings(0x03, &[0, 1_024]),
        strings(0x08, &[1, 1_024]),
        strings(0x09, &[0, 1_024]),
        user_properties(1_024),
    ]
}

fn connect(level: u8, flags: u8, rest: &[&[u8]]) -> Vec<u8> {
    assemble_packet(0x10, &[b"\0\x04MQTT", &[level, flags], b"\0\0", &rest.concat()])
}

fn plain_connect(level: u8) -> Vec<u8> {
    connect(level, 0x02, &[if level == 5 { b"\0" } else { b"" }, b"\0\x01c"])
}

#[track_caller]
fn assert_served(packets: &[&[u8]]) {
    let bytes = packets.concat();
    assert_eq!(read_mqtt(&bytes, 64 << 10), Ok(()), "{:x?}", &bytes[..bytes.len().min(80)]);
}

#[test]
fn every_legal_connect_is_served() {
    let publish = assemble_packet(0x32, &[b"\0\x01t\0\x01\0x"]);
    let properties = [
        numbers(0x11, 4, &[0, 1, u32::MAX]),
        numbers(0x21, 2, &[1, 65_535]),
        numbers(0x27, 4, &[1, 128, u32::MAX]),
        numbers(0x22, 2, &[0, 1, 65_535]),
        numbers(0x19, 1, &[0, 1]),
        numbers(0x17, 1, &[0, 1]),
    ];
    for list in all_lists(&properties).into_iter().chain(all_lists(&[user_properties(65_535)])) {
        assert_served(&[&connect(5, 0x02, &[&list, b"\0\x01c"]), &publish]);
    }
    let mut will = message_properties();
    will.push(numbers(0x18, 4, &[0, u32::MAX]));
    for list in all_lists(&will) {
        assert_served(&[&connect(5, 0x06, &[b"\x03\x22\0\0\0\x01c", &list, b"\0\x01t\0\0"])]);
    }
}

#[test]
fn every_legal_packet_after_a_connect_is_served() {
    let connect = plain_connect(5);
    let mut message = message_properties();
    message.push(numbers(0x23, 2, &[1, 16]));
    for (index, list) in all_lists(&message).iter().enumerate() {
        let (first, id): (u8, &[u8]) =
            [(0x30, &b""[..]), (0x33, b"\0\x01"), (0x3c, b"\xff\xff")][index % 3];
        assert_served(&[&connect, &assemble_packet(first, &[b"\0\x01t", id, list, b"x"])]);
    }
    let users = user_properties(65_535);
    let identifiers = vec![b"\x0b\x01".to_vec(), b"\x0b\xff\xff\xff\x7f".to_vec()];
    for list in all_lists(&[identifiers, users.clone()]) {
        for options in [0x00, 0x1d, 0x2e] {
            let subscribe = assemble_packet(0x82, &[b"\0\x01", &list, b"\0\x01a", &[options]]);
            assert_served(&[&connect, &subscribe]);
        }
    }
    for list in all_lists(std::slice::from_ref(&users)) {
        assert_served(&[&connect, &assemble_packet(0xa2, &[b"\0\x01", &list, b"\0\x01a"])]);
    }
    let reasons = strings(0x1f, &[0, 65_535]);
    let publish = assemble_packet(0x34, &[b"\0\x01t\0\x01\0x"]);
    for list in all_lists(&[reasons.clone(), users.clone()]) {
        assert_served(&[&connect, &publish, &assemble_packet(0x62, &[b"\0\x01\0", &list])]);
    }
    let persistent = self::connect(5, 0x02, &[b"\x05\x11\0\0\0\x01\0\x01c"]);
    for list in all_lists(&[numbers(0x11, 4, &[0, u32::MAX]), reasons, users]) {
        assert_served(&[&persistent, b"\xc0\0", &assemble_packet(0xe0, &[b"\x04", &list])]);
    }
}

#[test]
fn wrong_reserved_bits_and_no_local_on_a_shared_subscription_end_the_connection() {
    let is_served = |packets: &[&[u8]]| read_mqtt(&packets.concat(), 1_000).is_ok();
    for level in [4, 5] {
        let list: &[u8] = if level == 5 { b"\0" } else { b"" };
        let packets = [
            assemble_packet(0x82, &[b"\0\x01", list, b"\0\x01a\0"]),
            assemble_packet(0xa2, &[b"\0\x01", list, b"\0\x01a"]),
            assemble_packet(0x62, &[b"\0\x01"]),
            assemble_packet(0xc0, &[]),
            assemble_packet(0xe0, &[]),
        ];
        let connect = plain_connect(level);
        for flipped in 0..16 {
            let flip = |packet: &[u8]| [&[packet[0] ^ flipped], &packet[1..]].concat();
            assert_eq!(is_served(&[&flip(&connect)]), flipped == 0);
            for packet in &packets {
                assert_eq!(is_served(&[&connect, &flip(packet)]), flipped == 0, "{packet:x?}");
            }
        }
        assert!(!is_served(&[&self::connect(level, 0x03, &[list, b"\0\x01c"])]));
    }
    assert!(is_served(&[&assemble_packet(0x12, &[b"\0\x06MQIsdp\x03\x02\0\0\0\x01c"])]));
    for (options, is_legal) in [(0x01, true), (0x05, false)] {
        let subscribe = assemble_packet(0x82, &[b"\0\x01\0\0\x0a$share/g/a", &[options]]);
        assert_eq!(is_served(&[&plain_connect(5), &subscribe]), is_legal);
    }
}
