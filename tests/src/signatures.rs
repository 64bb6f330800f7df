//! Requests with the signature of an access key, as RocketMQ's clients make it.

use crate::remoting::{RemotingFrame, RemotingTestClient};
use data_encoding::BASE64;
use ring::hmac;
use std::collections::BTreeMap;

const SEND_MESSAGE_V2: i64 = 310;

/// An access key and its secret.
pub type AccessKeyPair = (String, String);

/// Signs a request as RocketMQ's clients do, and sends it.
pub fn call_signed(
    client: &mut RemotingTestClient,
    key: &AccessKeyPair,
    code: i64,
    fields: &[(&str, &str)],
    body: &[u8],
) -> RemotingFrame {
    with_signature(key, fields, body, |fields| client.call(code, fields, body))
}

/// Calls `send` with the fields of a request plus its access key and signature.
pub fn with_signature<T>(
    key: &AccessKeyPair,
    fields: &[(&str, &str)],
    body: &[u8],
    send: impl FnOnce(&[(&str, &str)]) -> T,
) -> T {
    let (access_key, secret) = key;
    let mut fields: BTreeMap<&str, &str> = fields.iter().copied().collect();
    fields.insert("AccessKey", access_key);
    let data = [fields.values().copied().collect::<String>().as_bytes(), body].concat();
    let secret = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
    let signature = BASE64.encode(hmac::sign(&secret, &data).as_ref());
    fields.insert("Signature", &signature);
    send(&fields.into_iter().collect::<Vec<_>>())
}

/// Sends a signed message to queue 0 of a topic.
pub fn send_signed(
    client: &mut RemotingTestClient,
    key: &AccessKeyPair,
    topic: &str,
) -> RemotingFrame {
    send_signed_body(client, key, topic, b"hello")
}

/// Sends a signed message with this body to queue 0 of a topic.
pub fn send_signed_body(
    client: &mut RemotingTestClient,
    key: &AccessKeyPair,
    topic: &str,
    body: &[u8],
) -> RemotingFrame {
    let fields = [
        ("a", "p"),
        ("b", topic),
        ("c", "TBW102"),
        ("d", "4"),
        ("e", "0"),
        ("f", "0"),
        ("g", "0"),
        ("h", "0"),
        // As from real clients. Without a unique key, no send takes the fast path.
        ("i", "UNIQ_KEY\u{1}7F0000010E9830946E096F69EE940000"),
        ("j", "0"),
        ("k", "false"),
        ("m", "false"),
    ];
    call_signed(client, key, SEND_MESSAGE_V2, &fields, body)
}

/// The headers that sign every request of a gRPC client.
pub fn grpc_headers((access_key, secret): &AccessKeyPair) -> Vec<(&'static str, String)> {
    let date = "20260101T000000Z";
    let secret = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
    let signature = hmac::sign(&secret, date.as_bytes());
    let hex = data_encoding::HEXUPPER.encode(signature.as_ref());
    let authorization = format!("MQv2-HMAC-SHA1 Credential={access_key}, Signature={hex}");
    vec![("authorization", authorization), ("x-mq-date-time", date.into())]
}
