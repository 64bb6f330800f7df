//! RocketMQ's remoting frames, the stored messages that `ringmq mirror` reads, and gRPC messages.

use super::{Shape, each, name, with_u16_length, with_u32_length, with_varint_length};
use ringmq_gateway_mirror::fuzzing::read_messages;
use ringmq_gateway_rocketmq::fuzzing::{read_frames, read_grpc};
use serde_json::json;

const JSON: u8 = 0;
const BINARY: u8 = 1;
/// A gzip member that holds `x`.
const GZIP: &[u8] = b"\x1f\x8b\x08\0\0\0\0\0\0\x03\xab\0\0\x83\x16\xdc\x8c\x01\0\0\0";

pub(super) fn shapes() -> Vec<Shape> {
    let of_remoting = |name, size, input| Shape::new(name, read_frames, size, input);
    let of_grpc = |name, size, input| Shape::new(name, |bytes, _| read_grpc(bytes), size, input);
    vec![
        of_remoting("remoting: JSON fields of different names", 200, |n| fields(&pairs(n, name))),
        of_remoting("remoting: JSON fields of one name", 200, |n| fields(&pairs(n, |_| name(0)))),
        of_remoting("remoting: a field that is an object", 100, |n| {
            fields(&format!(r#"{{"a":{}}}"#, pairs(n, name)))
        }),
        of_remoting("remoting: a field that is an array", 200, |n| {
            fields(&json!({ "a": vec![1; n] }).to_string())
        }),
        of_remoting("remoting: JSON that never closes", 1_000, |n| {
            frame(JSON, format!(r#"{{"code":10,"other":{}"#, "[".repeat(n)).as_bytes(), b"")
        })
        .refused("not valid JSON"),
        of_remoting("remoting: binary fields", 200, |n| {
            let all = each(n, |at| [with_u16_length(name(at)), with_u32_length("v")].concat());
            frame(BINARY, &[vec![0; 17], with_u32_length(all)].concat(), b"")
        }),
        of_remoting("remoting: properties of different names", 200, |n| {
            properties((0..n).map(|at| name(at) + "\u{1}v\u{2}").collect())
        }),
        of_remoting("remoting: properties of one name", 200, |n| {
            properties("k\u{1}v\u{2}".repeat(n))
        }),
        of_remoting("remoting: keys", 200, |n| {
            properties(format!("KEYS\u{1}{}", (0..n).map(|at| name(at) + " ").collect::<String>()))
        }),
        of_remoting("remoting: frames in one read", 100, |n| fields("{}").repeat(n)),
        of_remoting("remoting: a header, byte by byte", 50, |n| fields(&pairs(n, name)))
            .in_pieces_of(1),
        of_remoting("remoting: a body in pieces", 50_000, |n| {
            frame(JSON, br#"{"code":10}"#, &vec![0; n])
        })
        .in_pieces_of(64),
        Shape::new(
            "mirror: stored messages",
            |bytes, _| read_messages(bytes),
            100,
            |n| {
                // Fixed fields, the length of an empty body, a topic, and no properties.
                let record = [&b"\xda\xa3\x20\xa7"[..], &[0; 80], b"\x01t\0\0"].concat();
                [(4 + record.len() as u32).to_be_bytes().to_vec(), record].concat().repeat(n)
            },
        ),
        of_grpc("gRPC: properties of different names", 12, |n| user_properties(n, name)),
        of_grpc("gRPC: properties of one name", 200, |n| user_properties(n, |_| name(0))),
        of_grpc("gRPC: too many properties", 200, |n| user_properties(n, name))
            .refused("properties, and at most"),
        of_grpc("gRPC: keys", 200, |n| message(&field(3, each(n, |at| field(2, name(at)))))),
        of_grpc("gRPC: system properties that are merged", 200, |n| {
            message(&each(n, |at| field(3, field(2, name(at)))))
        }),
        of_grpc("gRPC: unknown fields", 400, |n| message(&field(15, "x").repeat(n))),
        of_grpc("gRPC: gzip members", 10, |n| {
            message(&[field(3, [5 << 3, 2]), field(4, GZIP.repeat(n))].concat())
        }),
    ]
}

fn frame(encoding: u8, header: &[u8], body: &[u8]) -> Vec<u8> {
    let mut header = with_u32_length(header);
    header[0] = encoding;
    with_u32_length([&header, body].concat())
}

/// A JSON object, in which names may repeat.
fn pairs(count: usize, key: impl Fn(usize) -> String) -> String {
    let pairs: Vec<_> = (0..count).map(|at| format!(r#""{}":"v""#, key(at))).collect();
    format!("{{{}}}", pairs.join(","))
}

fn fields(object: &str) -> Vec<u8> {
    frame(JSON, format!(r#"{{"code":10,"extFields":{object}}}"#).as_bytes(), b"")
}

fn properties(text: String) -> Vec<u8> {
    fields(&json!({ "properties": text }).to_string())
}

/// A field of Protocol Buffers that has a length.
fn field(number: u8, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    [vec![number << 3 | 2], with_varint_length(bytes.as_ref())].concat()
}

/// A message with a topic, an ID, and these fields.
fn message(fields: &[u8]) -> Vec<u8> {
    [&field(1, field(2, "t")), &field(3, field(3, "id")), fields].concat()
}

fn user_properties(count: usize, key: impl Fn(usize) -> String) -> Vec<u8> {
    message(&each(count, |at| field(2, [field(1, key(at)), field(2, "v")].concat())))
}
