//! Tests with frames captured from real clients, and with malformed ones.

use super::compressed::decompress;
use super::fields::HeaderFields;
use super::frame::{
    FrameLimits, HeaderEncoding, RawFrame, RemotingFrame, RemotingHeader, decode, encode,
};
use super::{java_header, json, plain_send, properties};
use bytes::{Bytes, BytesMut};
use ringmq_test_support::random::SmallRng;
use std::io::Write;

const LIMITS: FrameLimits = FrameLimits { frame_bytes: 1 << 20, header_bytes: 4096 };

/// What RocketMQ's Java client sent for the same message, by release and encoding.
const SENDS: [(&[u8], HeaderEncoding, i32); 3] = [
    (include_bytes!("../../tests/frames/send-4.9.8.bin"), HeaderEncoding::Json, 409),
    (include_bytes!("../../tests/frames/send-5.3.3.bin"), HeaderEncoding::Json, 479),
    (include_bytes!("../../tests/frames/send-5.3.3-binary.bin"), HeaderEncoding::Binary, 479),
];

fn random_text(random: &mut SmallRng) -> String {
    const CHARACTERS: [char; 8] = ['a', 'Z', '"', '\\', '\u{1}', '\u{2}', 'ä', '😀'];
    (0..random.below(12)).map(|_| CHARACTERS[random.below(CHARACTERS.len())]).collect()
}

#[test]
fn frames_of_the_java_client_are_understood() {
    for (bytes, encoding, version) in SENDS {
        let mut input = BytesMut::from(bytes);
        let RemotingFrame { header, body } = decode(&mut input, LIMITS).unwrap().unwrap();
        assert!(input.is_empty());
        assert_eq!((header.encoding, header.version, header.code), (encoding, version, 310));
        assert_eq!((&*header.language, &*body), ("JAVA", &b"hello"[..]));
        assert!(!header.is_response() && !header.is_one_way());
        assert_eq!(header.fields.required("b"), Ok("T"));
        assert_eq!(header.fields.number::<i32>("d"), Ok(4));
        assert!(!header.fields.is_true("m"));
        let all: Vec<_> = properties::parse(header.fields.required("i").unwrap()).collect();
        assert!(all.contains(&("TAGS", "A")) && all.contains(&("KEYS", "k")), "{all:?}");
    }
}

#[test]
fn a_frame_waits_until_all_of_it_is_there() {
    for (bytes, ..) in SENDS {
        for length in 0..bytes.len() {
            let mut input = BytesMut::from(&bytes[..length]);
            assert_eq!(decode(&mut input, LIMITS), Ok(None));
            assert_eq!(input.len(), length, "nothing is taken");
        }
    }
}

#[test]
fn any_header_is_read_as_it_was_written() {
    let mut random = SmallRng::xorshift(42);
    for round in 0..5_000 {
        let fields = (0..random.below(6))
            .map(|at| (format!("{at}{}", random_text(&mut random)), random_text(&mut random)));
        let fields = fields.collect();
        let header = RemotingHeader {
            encoding: if round % 2 == 0 { HeaderEncoding::Json } else { HeaderEncoding::Binary },
            code: random.below(32_767) as i32,
            opaque: random.below(usize::MAX) as i32,
            flag: random.below(4) as i32,
            version: random.below(600) as i32,
            language: "GO".into(),
            remark: Some(random_text(&mut random)).filter(|text| !text.is_empty()),
            fields,
        };
        let body: Vec<u8> = (0..random.below(50)).map(|_| random.below(256) as u8).collect();
        let mut input = BytesMut::from(&*encode(&header, &body));
        let frame = decode(&mut input, LIMITS).unwrap().unwrap();
        assert_eq!(frame, RemotingFrame { header, body: body.into() });
    }
}

#[test]
fn mutated_frames_are_rejected_or_read_and_never_panic() {
    let mut random = SmallRng::xorshift(7);
    let mut rejected = 0;
    let mut decoded = 0;
    for round in 0..60_000 {
        let mut bytes = SENDS[round % SENDS.len()].0.to_vec();
        for _ in 0..=random.below(4) {
            let at = random.below(bytes.len());
            bytes[at] = random.below(256) as u8;
        }
        match decode(&mut BytesMut::from(&*bytes), LIMITS) {
            Ok(Some(_)) => decoded += 1,
            Ok(None) => {}
            Err(error) => {
                assert!(!error.is_empty());
                rejected += 1;
            }
        }
    }
    assert!(rejected > 1_000 && decoded > 1_000, "{rejected} refused, {decoded} taken");
}

#[test]
fn the_scanner_reads_a_header_as_the_json_parser_does_or_not_at_all() {
    const PIECES: [&str; 20] = [
        "",
        "0",
        "-",
        "-0",
        "7",
        "2147483647",
        "-2147483648",
        ".",
        " ",
        "\"",
        "\\",
        "\\\"",
        "\\u0001",
        "\\u0002",
        "\\u0003",
        "\u{1f}",
        "\u{7f}",
        "¢ܜ😀",
        "\",\"\":\"",
        "}",
    ];
    let mut random = SmallRng::xorshift(3);
    let mut scanned = 0;
    let mut sends = 0;
    for (frame, ..) in &SENDS[..2] {
        let sent = std::str::from_utf8(&frame[8..frame.len() - b"hello".len()]).unwrap();
        assert_eq!(java_header::scan(sent), Some(json::parse_with_serde(sent.as_bytes()).unwrap()));
        assert!(is_scanned_as_send(sent));
        for _ in 0..15_000 {
            let mut text = sent.to_owned();
            for _ in 0..=random.below(2) {
                let start = random.below(text.len() + 1);
                let replaced = start..start + random.below(3);
                if text.get(replaced.clone()).is_some() {
                    text.replace_range(replaced, PIECES[random.below(PIECES.len())]);
                }
            }
            sends += usize::from(is_scanned_as_send(&text));
            if let Some(header) = java_header::scan(&text) {
                assert_eq!(json::parse_with_serde(text.as_bytes()), Ok(header), "{text}");
                scanned += 1;
            }
        }
    }
    assert!((2_000..28_000).contains(&scanned), "{scanned}");
    assert!((1_000..scanned).contains(&sends), "{sends}");
}

/// Whether the fast path accepts this header. If so, asserts that the JSON parser finds the same.
fn is_scanned_as_send(text: &str) -> bool {
    let raw = RawFrame { encoding: HeaderEncoding::Json, header: text.as_bytes(), body: &[] };
    if plain_send::scan(&raw).is_none() {
        return false;
    }
    let RemotingHeader { code, flag, opaque, fields, .. } =
        json::parse_with_serde(raw.header).unwrap();
    assert_eq!((code, flag, fields.get("f")), (310, 0, Some("0")), "{text}");
    let parsed = plain_send::FastPathSendRequest {
        encoding: HeaderEncoding::Json,
        opaque,
        topic: fields.required("b").unwrap(),
        broker: fields.get("n").filter(|name| !name.is_empty()),
        queue_id: fields.number("e").unwrap(),
        born_ms: fields.number::<i64>("g").unwrap().max(0),
        user_flag: fields.number("h").unwrap(),
        properties: properties::parse(fields.get("i").unwrap_or_default()).collect(),
        is_batch: fields.is_true("m"),
        body: &[],
    };
    assert_eq!(plain_send::scan(&raw), Some(parsed), "{text}");
    true
}

#[test]
fn frames_beyond_a_limit_are_rejected_before_they_arrive() {
    let error = |bytes: &[u8]| decode(&mut BytesMut::from(bytes), LIMITS).unwrap_err();
    assert!(error(&[0, 16, 0, 1]).contains("at most 1048576"));
    assert!(error(&[0xff; 4]).contains("4294967295 bytes"));
    assert!(error(&[0, 0, 0, 3]).contains("too short for a header"));
    assert!(error(&[0, 0, 0x20, 0, 0, 0, 0x10, 1]).contains("at most 4096"));
    assert!(error(&[0, 0, 0, 8, 0, 0, 0, 5]).contains("a header of 5 bytes in a frame of 8"));
    assert!(error(&[0, 0, 0, 4, 9, 0, 0, 0]).contains("type 9"));
}

#[test]
fn fields_of_other_languages_are_read() {
    let json = br#"{"code":10,"extFields":{"a":1,"b":true,"c":null,"d":"x"},"suspended":false}"#;
    let mut frame = vec![0, 0, 0, 4 + json.len() as u8, 0, 0, 0, json.len() as u8];
    frame.extend_from_slice(json);
    let header = decode(&mut BytesMut::from(&*frame), LIMITS).unwrap().unwrap().header;
    assert_eq!(header.fields, HeaderFields::default().with("a", 1).with("b", true).with("d", "x"));
    let error = header.fields.number::<i32>("d").unwrap_err();
    assert!(error.remark.contains("field d has the value \"x\""), "{error:?}");
    assert!(header.fields.required("c").unwrap_err().remark.contains("field c is missing"));
}

#[test]
fn bodies_are_decompressed_in_every_format() {
    let text = "a line that repeats itself\n".repeat(500);
    let mut zlib = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::default());
    zlib.write_all(text.as_bytes()).unwrap();
    let zlib = zlib.finish().unwrap();
    let mut lz4 = lz4_flex::frame::FrameEncoder::new(Vec::new());
    lz4.write_all(text.as_bytes()).unwrap();
    let lz4 = lz4.finish().unwrap();
    let zstd = zstd::bulk::compress(text.as_bytes(), zstd::DEFAULT_COMPRESSION_LEVEL).unwrap();
    // Releases before 5.0 set only the lowest bit, for zlib.
    for (flags, packed) in
        [(1, &zlib), (1 | 3 << 8, &zlib), (1 | 1 << 8, &lz4), (1 | 2 << 8, &zstd)]
    {
        assert!(packed.len() < text.len());
        assert_eq!(decompress(flags, packed.clone().into()).as_deref(), Ok(text.as_bytes()));
        let cut = Bytes::copy_from_slice(&packed[..packed.len() / 2]);
        assert!(decompress(flags, cut).unwrap_err().contains("not valid"), "{flags}");
    }
    assert_eq!(decompress(0, Bytes::from_static(b"plain")).as_deref(), Ok(&b"plain"[..]));
    assert!(decompress(1 | 5 << 8, Bytes::new()).unwrap_err().contains("unknown way"));
}

#[test]
fn a_small_body_cannot_decompress_to_more_than_the_limit() {
    let mut zlib = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::best());
    zlib.write_all(&vec![0; 8 << 20]).unwrap();
    let packed = zlib.finish().unwrap();
    assert!(packed.len() < 10_000);
    assert!(decompress(1, packed.into()).unwrap_err().contains("more than 4194304 bytes"));
}

#[test]
fn properties_that_would_break_the_text_are_left_out() {
    let mut text = Vec::new();
    for (key, value) in
        [("a", "1"), ("", "x"), ("b", ""), ("c", "x\u{2}y"), ("e\u{1}", "x"), ("d", "2\u{1}3")]
    {
        properties::write(&mut text, key, value);
    }
    let text = String::from_utf8(text).unwrap();
    assert_eq!(properties::parse(&text).collect::<Vec<_>>(), [("a", "1"), ("d", "2\u{1}3")]);
    // Older clients leave out the last character.
    assert_eq!(properties::parse("a\u{1}1\u{2}b\u{1}2").last(), Some(("b", "2")));
    assert_eq!(properties::parse("nonsense").next(), None);
}
