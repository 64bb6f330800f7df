//! RocketMQ's remoting frames, the stored messages that `ringmq mirror` reads, and gRPC messages.

use super::{
    DecoderScalingCase, concat_parts, key_name, with_u16_length, with_u32_length,
    with_varint_length,
};
use ringmq_gateway_mirror::fuzzing::read_messages;
use ringmq_gateway_rocketmq::fuzzing::{read_frames, read_grpc};
use serde_json::json;

const JSON: u8 = 0;
const BINARY: u8 = 1;
/// A gzip member that holds `x`.
const GZIP: &[u8] = b"\x1f\x8b\x08\0\0\0\0\0\0\x03\xab\0\0\x83\x16\xdc\x8c\x01\0\0\0";

pub(super) fn scaling_cases() -> Vec<DecoderScalingCase> {
    let remoting_shape =
        |name, size, input| DecoderScalingCase::new(name, read_frames, size, input);
    let grpc_shape =
        |name, size, input| DecoderScalingCase::new(name, |bytes, _| read_grpc(bytes), size, input);
    vec![
        remoting_shape("remoting: JSON fields of different names", 200, |n| {
            ext_fields_frame(&json_object(n, key_name))
        }),
        remoting_shape("remoting: JSON fields of one name", 200, |n| {
            ext_fields_frame(&json_object(n, |_| key_name(0)))
        }),
        remoting_shape("remoting: a field that is an object", 100, |n| {
            ext_fields_frame(&format!(r#"{{"a":{}}}"#, json_object(n, key_name)))
        }),
        remoting_shape("remoting: a field that is an array", 200, |n| {
            ext_fields_frame(&json!({ "a": vec![1; n] }).to_string())
        }),
        remoting_shape("remoting: JSON that never closes", 1_000, |n| {
            frame(JSON, format!(r#"{{"code":10,"other":{}"#, "[".repeat(n)).as_bytes(), b"")
        })
        .expect_error("not valid JSON"),
        remoting_shape("remoting: binary fields", 200, |n| {
            let all = concat_parts(n, |at| {
                [with_u16_length(key_name(at)), with_u32_length("v")].concat()
            });
            frame(BINARY, &[vec![0; 17], with_u32_length(all)].concat(), b"")
        }),
        remoting_shape("remoting: properties of different names", 200, |n| {
            properties_frame((0..n).map(|at| key_name(at) + "\u{1}v\u{2}").collect())
        }),
        remoting_shape("remoting: properties of one name", 200, |n| {
            properties_frame("k\u{1}v\u{2}".repeat(n))
        }),
        remoting_shape("remoting: keys", 200, |n| {
            properties_frame(format!(
                "KEYS\u{1}{}",
                (0..n).map(|at| key_name(at) + " ").collect::<String>()
            ))
        }),
        remoting_shape("remoting: frames in one read", 100, |n| ext_fields_frame("{}").repeat(n)),
        remoting_shape("remoting: a header, byte by byte", 50, |n| {
            ext_fields_frame(&json_object(n, key_name))
        })
        .in_chunks_of(1),
        remoting_shape("remoting: a body in pieces", 50_000, |n| {
            frame(JSON, br#"{"code":10}"#, &vec![0; n])
        })
        .in_chunks_of(64),
        DecoderScalingCase::new(
            "mirror: stored messages",
            |bytes, _| read_messages(bytes),
            100,
            |n| {
                // Fixed fields, the length of an empty body, a topic, and no properties.
                let record = [&b"\xda\xa3\x20\xa7"[..], &[0; 80], b"\x01t\0\0"].concat();
                [(4 + record.len() as u32).to_be_bytes().to_vec(), record].concat().repeat(n)
            },
        ),
        grpc_shape("gRPC: properties of different names", 12, |n| user_properties(n, key_name)),
        grpc_shape("gRPC: properties of one name", 200, |n| user_properties(n, |_| key_name(0))),
        grpc_shape("gRPC: too many properties", 200, |n| user_properties(n, key_name))
            .expect_error("properties, and at most"),
        grpc_shape("gRPC: keys", 200, |n| {
            grpc_message(&protobuf_bytes_field(
                3,
                concat_parts(n, |at| protobuf_bytes_field(2, key_name(at))),
            ))
        }),
        grpc_shape("gRPC: system properties that are merged", 200, |n| {
            grpc_message(&concat_parts(n, |at| {
                protobuf_bytes_field(3, protobuf_bytes_field(2, key_name(at)))
            }))
        }),
        grpc_shape("gRPC: unknown fields", 400, |n| {
            grpc_message(&protobuf_bytes_field(15, "x").repeat(n))
        }),
        grpc_shape("gRPC: gzip members", 10, |n| {
            grpc_message(
                &[protobuf_bytes_field(3, [5 << 3, 2]), protobuf_bytes_field(4, GZIP.repeat(n))]
                    .concat(),
            )
        }),
    ]
}

fn frame(encoding: u8, header: &[u8], body: &[u8]) -> Vec<u8> {
    let mut header = with_u32_length(header);
    header[0] = encoding;
    with_u32_length([&header, body].concat())
}

/// A JSON object, in which names may repeat.
fn json_object(count: usize, key: impl Fn(usize) -> String) -> String {
    let pairs: Vec<_> = (0..count).map(|at| format!(r#""{}":"v""#, key(at))).collect();
    format!("{{{}}}", pairs.join(","))
}

fn ext_fields_frame(object: &str) -> Vec<u8> {
    frame(JSON, format!(r#"{{"code":10,"extFields":{object}}}"#).as_bytes(), b"")
}

fn properties_frame(text: String) -> Vec<u8> {
    ext_fields_frame(&json!({ "properties": text }).to_string())
}

/// Encodes a length-delimited Protocol Buffers field.
fn protobuf_bytes_field(number: u8, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    [vec![number << 3 | 2], with_varint_length(bytes.as_ref())].concat()
}

/// A message with a topic, an ID, and these fields.
fn grpc_message(fields: &[u8]) -> Vec<u8> {
    [
        &protobuf_bytes_field(1, protobuf_bytes_field(2, "t")),
        &protobuf_bytes_field(3, protobuf_bytes_field(3, "id")),
        fields,
    ]
    .concat()
}

fn user_properties(count: usize, key: impl Fn(usize) -> String) -> Vec<u8> {
    grpc_message(&concat_parts(count, |at| {
        protobuf_bytes_field(
            2,
            [protobuf_bytes_field(1, key(at)), protobuf_bytes_field(2, "v")].concat(),
        )
    }))
}
