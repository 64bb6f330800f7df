//! The guard and the crate together: no bytes make them panic or lose their place.

use super::*;
use crate::guard::{BYTES_MAX, COUNT, DEEP, DEPTH_MAX, LONG, NESTED, SHORT};
use crate::sections::Sections;
use crate::tests::Random;
use crate::value::{ValueExt, described};
use fe2o3_amqp_types::messaging::{AmqpValue, DeliveryState, Header, Properties, Source};
use fe2o3_amqp_types::performatives::Performative;
use fe2o3_amqp_types::sasl::SaslInit;
use fe2o3_amqp_types::transaction::Discharge;
use serde_amqp::de::Deserializer;
use serde_amqp::read::SliceReader;

/// All codes of the standard for values that contain no others.
const SIMPLE: [u8; 33] = [
    0x40, 0x41, 0x42, 0x43, 0x44, 0x45, 0x50, 0x51, 0x52, 0x53, 0x54, 0x55, 0x56, 0x60, 0x61, 0x70,
    0x71, 0x72, 0x73, 0x74, 0x80, 0x81, 0x82, 0x83, 0x84, 0x94, 0x98, 0xa0, 0xa1, 0xa3, 0xb0, 0xb1,
    0xb3,
];

/// A list, map or array, with lengths of 32 bits unless it is short and `code` allows 8.
fn compound(code: u8, count: usize, inside: &[u8]) -> Vec<u8> {
    if code & 0x10 == 0 && inside.len() < 255 {
        return [&[code, inside.len() as u8 + 1, count as u8], inside].concat();
    }
    let (size, count) = (inside.len() as u32 + 4, count as u32);
    [&[code | 0x10][..], &size.to_be_bytes(), &count.to_be_bytes(), inside].concat()
}

/// What follows the code of a simple value.
fn simple(random: &mut Random, code: u8) -> Vec<u8> {
    let text = "aü".repeat(random.below(3));
    match code >> 4 {
        4 => Vec::new(),
        7 if code == 0x73 => u32::from('ü').to_be_bytes().to_vec(),
        0xa => [&[text.len() as u8], text.as_bytes()].concat(),
        0xb => [&[0, 0, 0, text.len() as u8], text.as_bytes()].concat(),
        width => (0..1 << (width - 5)).map(|_| random.below(2) as u8).collect(),
    }
}

/// The bytes of a valid value. They do not come from the crate, which writes only some forms.
fn any(random: &mut Random, depth: u8) -> Vec<u8> {
    let (code, wide) = (SIMPLE[random.below(SIMPLE.len())], 0x10 * random.below(2) as u8);
    let count = random.below(5);
    let many = |random: &mut Random, count| -> Vec<u8> {
        (0..count).flat_map(|_| any(random, depth - 1)).collect()
    };
    match if depth == 0 { 0 } else { random.below(8) } {
        0..=2 => [vec![code], simple(random, code)].concat(),
        3 => compound(0xc0 + wide, count, &many(random, count)),
        4 => compound(0xc1 + wide, count / 2 * 2, &many(random, count / 2 * 2)),
        5 => {
            let count = if code >> 4 == 4 { count.min(2) } else { count };
            let values = (0..count).flat_map(|_| simple(random, code));
            compound(0xe0 + wide, count, &[code].into_iter().chain(values).collect::<Vec<_>>())
        }
        6 => [vec![0, 0xa3, 1, b'x'], many(random, 1)].concat(),
        _ => {
            let kinds = [0x10..0x19, 0x23..0x2a, 0x70..0x79];
            let kinds = &kinds[random.below(kinds.len())];
            let kind = (kinds.start + random.below(kinds.len())) as u8;
            [vec![0, 0x53, kind], compound(0xc0 + wide, count, &many(random, count))].concat()
        }
    }
}

/// Frames with many fields, which random values hardly ever are.
fn frames() -> Vec<Bytes> {
    let (null, text, one) = (|| Value::Null, || Value::string("a"), || Value::Uint(1));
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
    frames.map(|(code, fields)| Value::composite(code, fields).bytes()).to_vec()
}

/// The crate reserves a stated length, and then finds that the bytes are missing. So no error of
/// this kind may happen.
fn decodes_within<T: DeserializeOwned>(checked: &[u8]) {
    let decoded = serde_amqp::from_slice::<T>(checked);
    assert!(!matches!(decoded, Err(serde_amqp::Error::Io(_))), "{checked:02x?}");
}

#[test]
fn values_are_read_as_they_are_written() {
    let mut random = Random::new();
    for _ in 0..10_000 {
        let bytes = any(&mut random, 4);
        let mut input = Bytes::from([&bytes[..], b"rest"].concat());
        let mut skipped = &input.clone()[..];
        let value: Value = take(&mut input).unwrap_or_else(|why| panic!("{why}: {bytes:02x?}"));
        guard::skip(&mut skipped).unwrap();
        assert_eq!((&input[..], skipped), (&b"rest"[..], &b"rest"[..]));
        assert_eq!(value.typed(), Ok(as_written(&value)), "{bytes:02x?}");
    }
}

/// Only arrays of symbols stay arrays.
fn as_written(value: &Value) -> Value {
    match value {
        Value::Array(all) if matches!(all.first(), Some(Value::Symbol(_))) => value.clone(),
        Value::Array(all) => Value::List(all.0.clone()),
        Value::List(all) => Value::List(all.iter().map(as_written).collect()),
        Value::Map(all) => {
            Value::Map(all.iter().map(|(k, v)| (as_written(k), as_written(v))).collect())
        }
        Value::Described(inner) => {
            Described { descriptor: inner.descriptor.clone(), value: as_written(&inner.value) }
                .into()
        }
        simple => simple.clone(),
    }
}

#[test]
fn what_the_guard_lets_through_never_panics_the_crate() {
    let (mut random, frames, mut passed) = (Random::new(), frames(), 0);
    frames.iter().for_each(|frame| drop(read::<Performative>(frame).unwrap()));
    for round in 0..100_000 {
        let valid = frames.get(round % 8).map_or_else(|| any(&mut random, 3), |it| it.to_vec());
        let bytes = random.changed(&valid);
        if let Ok(sections) = Sections::read(bytes.clone().into()) {
            sections.bytes();
        }
        let Ok(checked) = guard::checked(&mut &bytes[..]) else { continue };
        passed += 1;
        decodes_within::<Value>(&checked);
        decodes_within::<Performative>(&checked);
        decodes_within::<SaslInit>(&checked);
        decodes_within::<Source>(&checked);
        decodes_within::<DeliveryState>(&checked);
        decodes_within::<Header>(&checked);
        decodes_within::<Properties>(&checked);
        decodes_within::<AmqpValue<Discharge>>(&checked);
        // The crate ends where the guard ended: it finds the next value.
        let followed = [&checked[..], &[0x60, 0xab, 0xcd]].concat();
        let mut decoder = Deserializer::new(SliceReader::new(&followed));
        if let Ok(value) = Value::deserialize(&mut decoder) {
            assert_eq!(u16::deserialize(&mut decoder).ok(), Some(0xabcd), "{checked:02x?}");
            value.bytes();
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
                0 => compound(0xc0, 1, &bytes),
                1 => compound(0xd1, 2, &[&[0x40], &bytes[..]].concat()),
                2 => compound(0xc1, 2, &[&bytes[..], &[0x40]].concat()),
                _ => [&[0, 0x44], &bytes[..]].concat(),
            };
            let again = read::<Value>(&bytes).and_then(|value| value.typed::<Value>());
            assert_eq!(again.err(), (depth > DEPTH_MAX).then_some(DEEP));
        }
    }
    let lists = (0..10_000).fold(vec![0x40], |inside, _| compound(0xd0, 1, &inside));
    for endless in [lists, vec![0; 1 << 20], [0, 0x44].repeat(1 << 20)] {
        assert_eq!(read::<Value>(&endless), Err(DEEP));
    }
    assert_eq!(guard::skip(&mut &vec![0; 1 << 20][..]), Err(DEEP));
}

#[test]
fn stated_lengths_and_counts_must_match_the_bytes() {
    for (bytes, why) in [
        (vec![0xb0, 255, 255, 255, 255], SHORT),
        (vec![0xc0, 0, 0], SHORT),
        (compound(0xd0, u32::MAX as usize, &[]), COUNT),
        (compound(0xf0, 1_000, &[0x40]), COUNT),
        (compound(0xc1, 1, &[0x40]), COUNT),
        (compound(0xc0, 1, &[0x40, 0xb0]), COUNT),
        (compound(0xe0, 1, &[0xc0, 1, 0]), NESTED),
        (compound(0xe0, 1, &[0, 0x44, 0x40]), NESTED),
        (compound(0xd0, 1, &vec![0x40; BYTES_MAX]), LONG),
    ] {
        assert_eq!(read::<Value>(&bytes), Err(why));
    }
}

#[test]
fn the_value_after_an_empty_array_is_found() {
    let bytes = compound(0xc0, 2, &[0xe0, 2, 0, 0xb3, 0x41]);
    let expected = vec![Value::Array(Vec::new().into()), Value::Bool(true)];
    assert_eq!(read(&bytes), Ok(Value::List(expected)));
}

#[test]
fn a_long_first_value_is_not_reserved_for_all_others() {
    // The crate alone would ask for a terabyte.
    let long = Value::symbol(&"x".repeat(16 << 20));
    let values = || [long.clone()].into_iter().chain((0..1 << 16).map(Value::Uint));
    let map = Value::Map(values().map(|key| (key, Value::Null)).collect());
    for value in [Value::List(values().collect()), Value::Array(values().collect()), map] {
        assert!(value.bytes().len() < 17 << 20);
    }
}
