//! Tests the decoding of valid and corrupt RocketMQ records.

use super::*;
use bytes::{BufMut, BytesMut};
use ringmq_test_support::random::SmallRng;

/// Writes a record as RocketMQ does.
fn encode_record(topic: &str, body: &[u8], properties: &str, flags: i32) -> Vec<u8> {
    let mut out = Vec::new();
    let host = |out: &mut Vec<u8>, is_ipv6| {
        out.put_bytes(7, if is_ipv6 { 16 } else { 4 });
        out.put_u32(10911);
    };
    out.put_u32(0);
    let is_long = topic.len() > 127;
    out.put_u32(if is_long { MAGIC_LONG_TOPIC } else { MAGIC });
    out.put_u32(0);
    out.put_u32(3);
    out.put_i32(5);
    out.put_u64(41);
    out.put_u64(9_000);
    out.put_i32(flags);
    out.put_i64(1_700_000_000_000);
    host(&mut out, flags & BORN_IPV6 != 0);
    out.put_i64(1_700_000_000_001);
    host(&mut out, flags & STORE_IPV6 != 0);
    out.put_u32(0);
    out.put_u64(0);
    out.put_u32(body.len() as u32);
    out.put_slice(body);
    if is_long {
        out.put_u16(topic.len() as u16);
    } else {
        out.put_u8(topic.len() as u8);
    }
    out.put_slice(topic.as_bytes());
    out.put_u16(properties.len() as u16);
    out.put_slice(properties.as_bytes());
    let length = out.len() as u32;
    out[..4].copy_from_slice(&length.to_be_bytes());
    out
}

pub(in super::super) fn source_message(body: &[u8], properties: &str) -> SourceMessage {
    next_record(&mut encode_record("t", body, properties, 0).into()).unwrap().unwrap()
}

#[test]
fn records_are_read_one_after_the_other() {
    let properties = "TAGS\u{1}paid\u{2}KEYS\u{1}a b\u{2}UNIQ_KEY\u{1}7F\u{2}region\u{1}eu\u{2}";
    let long = "t".repeat(200);
    let mut input = BytesMut::new();
    for (topic, flags) in [("orders", 0), (&long, BORN_IPV6), ("orders", BORN_IPV6 | STORE_IPV6)] {
        input.put_slice(&encode_record(topic, b"hello", properties, flags));
    }
    let mut input = input.freeze();
    for topic in ["orders", &long, "orders"] {
        let original = next_record(&mut input).unwrap().unwrap();
        assert_eq!((original.queue, original.offset, &*original.topic), (3, 41, topic));
        assert_eq!(
            (original.user_flag, &original.body[..], &*original.properties),
            (5, &b"hello"[..], properties)
        );
        assert_eq!(original.born_host.port(), 10911);
        let to = Queue::new("orders", "b", 0);
        assert_eq!(&original.to_message(&to, &[]).unwrap().body()[..], b"hello");
    }
    assert_eq!(next_record(&mut input), Ok(None));
}

#[test]
fn corrupt_records_are_rejected_within_their_bounds() {
    let good = encode_record("orders", b"hello", "a\u{1}b\u{2}", 0);
    for length in 1..good.len() {
        assert!(
            next_record(&mut Bytes::copy_from_slice(&good[..length])).is_err(),
            "{length} bytes"
        );
    }
    let mut random = SmallRng::xorshift(88_172_645_463_325_252);
    let mut read = 0;
    let mut rejected = 0;
    for _ in 0..50_000 {
        let mut bytes = good.clone();
        for _ in 0..=random.below(3) {
            let at = random.below(bytes.len());
            bytes[at] = random.below(256) as u8;
        }
        match next_record(&mut Bytes::from(bytes)) {
            Ok(_) => read += 1,
            Err(error) => rejected += usize::from(!error.is_empty()),
        }
    }
    assert!(read > 1_000 && rejected > 1_000, "{read} read, {rejected} refused");
}

#[test]
fn a_message_of_a_batch_has_the_id_that_its_consumers_see() {
    let of_batch =
        source_message(b"x", "UNIQ_KEY\u{1}own\u{2}WAIT\u{1}true\u{2}UNIQ_KEY\u{1}batch\u{2}");
    assert_eq!(of_batch.id(), "batch");
}

#[test]
fn a_stored_batch_is_unpacked_whole_or_is_invalid() {
    let entry = |body: u8| [&[0, 0, 0, 26][..], &[0; 15], &[1, body, 0, 3], b"k\x01v"].concat();
    let batch = [entry(b'a'), entry(b'b')].concat();
    let read =
        |body: &[u8], flags| decode_messages(encode_record("t", body, "", flags).into()).unwrap();
    let inner = read(&batch, INNER_BATCH);
    let found = Vec::from_iter(inner.iter().map(|it| (it.offset, it.body[0], it.property("k"))));
    assert_eq!(found, [(41, b'a', Some("v")), (42, b'b', Some("v"))]);
    assert_eq!(read(&batch, 128)[0].body, batch);
    let to = Queue::new("t", "b", 0);
    for seed in 0..5_000 {
        let random = ringmq_schema::placement::mix_bits(seed) as usize;
        let mut corrupt = batch.clone();
        corrupt[random % batch.len()] = (random >> 16) as u8;
        for message in read(&corrupt, INNER_BATCH) {
            assert_eq!(
                message.to_message(&to, &[]).is_err(),
                message.body == corrupt,
                "seed {seed}"
            );
        }
    }
}
