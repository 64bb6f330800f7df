//! Tests the guard together with `serde_amqp`: no input makes them panic or lose track of value
//! boundaries.

use super::*;
use crate::guard::{
    BAD_COUNT, COMPOUND_BYTES_MAX, DEPTH_MAX, NESTED_ARRAY, TOO_DEEP, TOO_LONG, TRUNCATED,
};
use crate::sections::MessageSections;
use crate::tests::Random;
use crate::value::{AmqpValueExt, described};
use fe2o3_amqp_types::messaging::{AmqpValue, DeliveryState, Header, Properties, Source};
use fe2o3_amqp_types::performatives::Performative;
use fe2o3_amqp_types::sasl::SaslInit;
use fe2o3_amqp_types::transaction::Discharge;
use serde_amqp::de::Deserializer;
use serde_amqp::read::SliceReader;

/// All standard format codes of non-compound values.
const SIMPLE_CODES: [u8; 33] = [
    0x40, 0x41, 0x42, 0x43, 0x44, 0x45, 0x50, 0x51, 0x52, 0x53, 0x54, 0x55, 0x56, 0x60, 0x61, 0x70,
    0x71, 0x72, 0x73, 0x74, 0x80, 0x81, 0x82, 0x83, 0x84, 0x94, 0x98, 0xa0, 0xa1, 0xa3, 0xb0, 0xb1,
    0xb3,
];

/// A list, map or array, with lengths of 32 bits unless it is short and `code` allows 8.
fn encode_compound(code: u8, count: usize, inside: &[u8]) -> Vec<u8> {
    if code & 0x10 == 0 && inside.len() < 255 {
        return [&[code, inside.len() as u8 + 1, count as u8], inside].concat();
    }
    let size = inside.len() as u32 + 4;
    let count = count as u32;
    [&[code | 0x10][..], &size.to_be_bytes(), &count.to_be_bytes(), inside].concat()
}

/// Random bytes to follow the format code of a simple value.
fn random_primitive_contents(random: &mut Random, code: u8) -> Vec<u8> {
    let text = "aü".repeat(random.below(3));
    match code >> 4 {
        4 => Vec::new(),
        7 if code == 0x73 => u32::from('ü').to_be_bytes().to_vec(),
        0xa => [&[text.len() as u8], text.as_bytes()].concat(),
        0xb => [&[0, 0, 0, text.len() as u8], text.as_bytes()].concat(),
        width => (0..1 << (width - 5)).map(|_| random.below(2) as u8).collect(),
    }
}

/// Encodes a random valid value. It does not use `serde_amqp`, which writes only some encodings.
fn random_value(random: &mut Random, depth: u8) -> Vec<u8> {
    let code = SIMPLE_CODES[random.below(SIMPLE_CODES.len())];
    let wide = 0x10 * random.below(2) as u8;
    let count = random.below(5);
    let many = |random: &mut Random, count| -> Vec<u8> {
        (0..count).flat_map(|_| random_value(random, depth - 1)).collect()
    };
    match if depth == 0 { 0 } else { random.below(8) } {
        0..=2 => [vec![code], random_primitive_contents(random, code)].concat(),
        3 => encode_compound(0xc0 + wide, count, &many(random, count)),
        4 => encode_compound(0xc1 + wide, count / 2 * 2, &many(random, count / 2 * 2)),
        5 => {
            let count = if code >> 4 == 4 { count.min(2) } else { count };
            let values = (0..count).flat_map(|_| random_primitive_contents(random, code));
            encode_compound(
                0xe0 + wide,
                count,
                &[code].into_iter().chain(values).collect::<Vec<_>>(),
            )
        }
        6 => [vec![0, 0xa3, 1, b'x'], many(random, 1)].concat(),
        _ => {
            let kinds = [0x10..0x19, 0x23..0x2a, 0x70..0x79];
            let kinds = &kinds[random.below(kinds.len())];
            let kind = (kinds.start + random.below(kinds.len())) as u8;
            [vec![0, 0x53, kind], encode_compound(0xc0 + wide, count, &many(random, count))]
                .concat()
        }
    }
}

/// Frames with many fields, which random values hardly ever are.
fn sample_frames() -> Vec<Bytes> {
    let null = || Value::Null;
    let text = || Value::string("a");
    let one = || Value::Uint(1);
    let names = || Value::Array(vec![Value::symbol("queue"), Value::symbol("shared")].into());
    let map =
        || Value::Map([(Value::symbol("k"), described(7, text()).into())].into_iter().collect());
    let error = Value::composite(0x1d, vec![Value::symbol("amqp:not-found"), text(), map()]);
    let rejected = Value::composite(0x25, vec![error]);
    let place = vec![text(), one(), Value::symbol("never"), one(), Value::Bool(true), map()];
    let more = vec![Value::symbol("copy"), map(), rejected.clone(), names(), names()];
    let source = Value::composite(0x28, [place.clone(), more].concat());
    let target = Value::composite(0x29, [place, vec![names()]].concat());
    let state = Value::composite(0x34, vec![Value::Binary(vec![1].into()), rejected]);
    let yes = || Value::Bool(true);
    let frames = [
        (
            0x10,
            vec![text(), text(), one(), null(), one(), names(), names(), names(), null(), map()],
        ),
        (0x12, vec![text(), one(), yes(), Value::Ubyte(1), null(), source, target]),
        (0x15, vec![yes(), one(), one(), yes(), state]),
    ];
    frames.map(|(code, fields)| Value::composite(code, fields).encode()).to_vec()
}

/// The crate reserves a stated length, and then finds that the bytes are missing. So no error of
/// this kind may happen.
fn assert_no_read_past_end<T: DeserializeOwned>(checked: &[u8]) {
    let decoded = serde_amqp::from_slice::<T>(checked);
    assert!(!matches!(decoded, Err(serde_amqp::Error::Io(_))), "{checked:02x?}");
}

#[test]
fn values_are_read_as_they_are_written() {
    let mut random = Random::new();
    for _ in 0..10_000 {
        let bytes = random_value(&mut random, 4);
        let mut input = Bytes::from([&bytes[..], b"rest"].concat());
        let mut skipped = &input.clone()[..];
        let value: Value =
            decode_next(&mut input).unwrap_or_else(|error| panic!("{error}: {bytes:02x?}"));
        guard::skip(&mut skipped).unwrap();
        assert_eq!((&input[..], skipped), (&b"rest"[..], &b"rest"[..]));
        assert_eq!(value.to_typed(), Ok(expected_after_round_trip(&value)), "{bytes:02x?}");
    }
}

/// The value as it is after encoding and decoding: only arrays of symbols stay arrays.
fn expected_after_round_trip(value: &Value) -> Value {
    match value {
        Value::Array(all) if matches!(all.first(), Some(Value::Symbol(_))) => value.clone(),
        Value::Array(all) => Value::List(all.0.clone()),
        Value::List(all) => Value::List(all.iter().map(expected_after_round_trip).collect()),
        Value::Map(all) => Value::Map(
            all.iter()
                .map(|(k, v)| (expected_after_round_trip(k), expected_after_round_trip(v)))
                .collect(),
        ),
        Value::Described(inner) => Described {
            descriptor: inner.descriptor.clone(),
            value: expected_after_round_trip(&inner.value),
        }
        .into(),
        simple => simple.clone(),
    }
}

#[test]
fn what_the_guard_lets_through_never_panics_the_crate() {
    let mut random = Random::new();
    let frames = sample_frames();
    let mut passed = 0;
    frames.iter().for_each(|frame| drop(decode::<Performative>(frame).unwrap()));
    for round in 0..100_000 {
        let valid =
            frames.get(round % 8).map_or_else(|| random_value(&mut random, 3), |it| it.to_vec());
        let bytes = random.mutate(&valid);
        if let Ok(sections) = MessageSections::decode(bytes.clone().into()) {
            sections.encode();
        }
        let Ok(checked) = guard::sanitize(&mut &bytes[..]) else { continue };
        passed += 1;
        assert_no_read_past_end::<Value>(&checked);
        assert_no_read_past_end::<Performative>(&checked);
        assert_no_read_past_end::<SaslInit>(&checked);
        assert_no_read_past_end::<Source>(&checked);
        assert_no_read_past_end::<DeliveryState>(&checked);
        assert_no_read_past_end::<Header>(&checked);
        assert_no_read_past_end::<Properties>(&checked);
        assert_no_read_past_end::<AmqpValue<Discharge>>(&checked);
        // The crate ends where the guard ended: it finds the next value.
        let followed = [&checked[..], &[0x60, 0xab, 0xcd]].concat();
        let mut decoder = Deserializer::new(SliceReader::new(&followed));
        if let Ok(value) = Value::deserialize(&mut decoder) {
            assert_eq!(u16::deserialize(&mut decoder).ok(), Some(0xabcd), "{checked:02x?}");
            value.encode();
        }
    }
    assert!(passed > 10_000, "only {passed} values reached the crate");
}

#[test]
fn values_are_nested_up_to_the_limit_and_no_deeper() {
    let mut random = Random::new();
    for _ in 0..200 {
        let mut bytes = vec![0x40];
        for depth in 1..=2 * DEPTH_MAX {
            bytes = match random.below(4) {
                0 => encode_compound(0xc0, 1, &bytes),
                1 => encode_compound(0xd1, 2, &[&[0x40], &bytes[..]].concat()),
                2 => encode_compound(0xc1, 2, &[&bytes[..], &[0x40]].concat()),
                _ => [&[0, 0x44], &bytes[..]].concat(),
            };
            let again = decode::<Value>(&bytes).and_then(|value| value.to_typed::<Value>());
            assert_eq!(again.err(), (depth > DEPTH_MAX).then_some(TOO_DEEP));
        }
    }
    let lists = (0..10_000).fold(vec![0x40], |inside, _| encode_compound(0xd0, 1, &inside));
    for endless in [lists, vec![0; 1 << 20], [0, 0x44].repeat(1 << 20)] {
        assert_eq!(decode::<Value>(&endless), Err(TOO_DEEP));
    }
    assert_eq!(guard::skip(&mut &vec![0; 1 << 20][..]), Err(TOO_DEEP));
}

#[test]
fn stated_lengths_and_counts_must_match_the_bytes() {
    for (bytes, error) in [
        (vec![0xb0, 255, 255, 255, 255], TRUNCATED),
        (vec![0xc0, 0, 0], TRUNCATED),
        (encode_compound(0xd0, u32::MAX as usize, &[]), BAD_COUNT),
        (encode_compound(0xf0, 1_000, &[0x40]), BAD_COUNT),
        (encode_compound(0xc1, 1, &[0x40]), BAD_COUNT),
        (encode_compound(0xc0, 1, &[0x40, 0xb0]), BAD_COUNT),
        (encode_compound(0xe0, 1, &[0xc0, 1, 0]), NESTED_ARRAY),
        (encode_compound(0xe0, 1, &[0, 0x44, 0x40]), NESTED_ARRAY),
        (encode_compound(0xd0, 1, &vec![0x40; COMPOUND_BYTES_MAX]), TOO_LONG),
    ] {
        assert_eq!(decode::<Value>(&bytes), Err(error));
    }
}

#[test]
fn the_value_after_an_empty_array_is_found() {
    let bytes = encode_compound(0xc0, 2, &[0xe0, 2, 0, 0xb3, 0x41]);
    let expected = vec![Value::Array(Vec::new().into()), Value::Bool(true)];
    assert_eq!(decode(&bytes), Ok(Value::List(expected)));
}

#[test]
fn a_long_first_value_is_not_reserved_for_all_others() {
    // `serde_amqp` alone would reserve a terabyte.
    let long = Value::symbol(&"x".repeat(16 << 20));
    let values = || [long.clone()].into_iter().chain((0..1 << 16).map(Value::Uint));
    let map = Value::Map(values().map(|key| (key, Value::Null)).collect());
    for value in [Value::List(values().collect()), Value::Array(values().collect()), map] {
        assert!(value.encode().len() < 17 << 20);
    }
}
