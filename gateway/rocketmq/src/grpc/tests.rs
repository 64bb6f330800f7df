//! Tests with valid and malformed gRPC messages.

use super::error::GrpcError;
use super::message::{from_proto, resource_name, to_duration, to_system_time};
use super::request_body::{BudgetedBody, RequestPermitSlot};
use super::service::parse_timeout;
use super::wire::{Code, Encoding, Message, MessageType, Resource, SystemProperties};
use bytes::Bytes;
use hyper::body::{Body, Frame};
use prost::Message as _;
use prost_types::Timestamp;
use ringmq_gateway_base::Config;
use ringmq_gateway_base::tls::GatewayTlsAcceptor;
use ringmq_test_support::random::SmallRng;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::Semaphore;

const PEER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn random_text(random: &mut SmallRng) -> String {
    const PARTS: [&str; 8] = ["a", "paid", " ", "|", "\u{1}", "ä", "😀", "RMQ_SYS_"];
    (0..random.below(4)).map(|_| PARTS[random.below(PARTS.len())]).collect()
}

/// A timestamp that is possible on the wire, but usually extreme.
fn random_time(random: &mut SmallRng) -> Option<Timestamp> {
    let seconds = [i64::MIN, -1, 0, 1_790_000_000, i64::MAX][random.below(5)];
    let nanos = [i32::MIN, 0, i32::MAX][random.below(3)];
    (random.below(3) > 0).then_some(Timestamp { seconds, nanos })
}

fn message() -> Message {
    let topic = Resource { name: "orders".to_owned(), ..Resource::default() };
    let system = SystemProperties {
        tag: Some("paid".to_owned()),
        keys: vec!["k".to_owned()],
        message_id: "0102FC0000000137FB0B3C472C00000000".to_owned(),
        message_type: MessageType::Normal.into(),
        ..SystemProperties::default()
    };
    let user_properties = [("region".to_owned(), "eu".to_owned())].into();
    let body = Bytes::from_static(b"hello");
    Message { topic: Some(topic), user_properties, system_properties: Some(system), body }
}

/// The code with which a valid message is rejected after this change.
fn rejection_code(change: impl FnOnce(&mut Message, &mut SystemProperties)) -> Code {
    let mut message = message();
    let mut system = message.system_properties.take().unwrap();
    change(&mut message, &mut system);
    message.system_properties = Some(system);
    let GrpcError { code, text } = from_proto(message, PEER).unwrap_err();
    assert!(!text.is_empty());
    code
}

#[test]
fn the_generated_code_is_current() {
    let source = crc32fast::hash(include_bytes!("../../proto/messaging.proto"));
    let generated = include_str!("generated/apache.rocketmq.v2.rs").lines().next().unwrap();
    assert_eq!(generated, format!("// messaging.proto {source:08x}"), "run `cargo xtask codegen`");
}

#[test]
fn each_invalid_field_has_its_error_code() {
    assert!(from_proto(message(), PEER).is_ok());
    assert_eq!(rejection_code(|message, _| message.topic = None), Code::IllegalTopic);
    for topic in ["%RETRY%g", "%DLQ%g", "RMQ_SYS_TRACE_TOPIC"] {
        let named = |message: &mut Message| message.topic.as_mut().unwrap().name = topic.into();
        assert_eq!(rejection_code(|message, _| named(message)), Code::IllegalTopic, "{topic}");
    }
    for tag in [" ", "a|b", "a\u{1}"] {
        assert_eq!(
            rejection_code(|_, system| system.tag = Some(tag.into())),
            Code::IllegalMessageTag
        );
    }
    assert_eq!(rejection_code(|_, system| system.keys.push(" ".into())), Code::IllegalMessageKey);
    assert_eq!(rejection_code(|_, system| system.message_id.clear()), Code::IllegalMessageId);
    for key in ["", "TAGS", "RMQ_SYS_ID", "a\u{2}"] {
        let add = |message: &mut Message| message.user_properties.insert(key.into(), "x".into());
        assert_eq!(rejection_code(|message, _| _ = add(message)), Code::IllegalMessagePropertyKey);
    }
    let long = Bytes::from(vec![0; ringmq::Message::BODY_BYTES_MAX + 1]);
    assert_eq!(rejection_code(|message, _| message.body = long), Code::MessageBodyTooLarge);
    let packed = |system: &mut SystemProperties| system.body_encoding = Encoding::Gzip.into();
    assert_eq!(rejection_code(|_, system| packed(system)), Code::MessageCorrupted);
    for kind in [MessageType::Fifo, MessageType::Delay] {
        let conflict = rejection_code(|_, system| system.message_type = kind.into());
        assert_eq!(conflict, Code::MessagePropertyConflictWithType);
    }
}

#[test]
fn odd_messages_are_accepted_or_rejected_and_never_panic() {
    let mut random = SmallRng::xorshift(42);
    let mut accepted = 0;
    let mut rejected = 0;
    for _ in 0..20_000 {
        let mut message = message();
        let system = message.system_properties.as_mut().unwrap();
        match random.below(8) {
            0 => system.tag = Some(random_text(&mut random)),
            1 => system.keys = (0..random.below(3)).map(|_| random_text(&mut random)).collect(),
            2 => system.message_id = random_text(&mut random),
            3 => {
                _ = message
                    .user_properties
                    .insert(random_text(&mut random), random_text(&mut random))
            }
            4 => message.topic.as_mut().unwrap().resource_namespace = random_text(&mut random),
            5 => message.body = Bytes::from(random_text(&mut random)),
            _ => {}
        }
        let system = message.system_properties.as_mut().unwrap();
        system.born_timestamp = random_time(&mut random);
        system.delivery_timestamp = random_time(&mut random);
        system.message_type = random.below(7) as i32 - 1;
        system.body_encoding = random.below(4) as i32 - 1;
        system.message_group = Some(random_text(&mut random));
        match from_proto(message, PEER) {
            Ok(_) => accepted += 1,
            Err(GrpcError { text, .. }) => {
                assert!(!text.is_empty());
                rejected += 1;
            }
        }
    }
    assert!(accepted > 1_000 && rejected > 1_000, "{accepted} taken, {rejected} refused");
}

#[test]
fn mutated_bytes_are_rejected_or_read_and_never_panic() {
    let mut random = SmallRng::xorshift(7);
    let intact = message().encode_to_vec();
    let mut unreadable = 0;
    let mut read_again = 0;
    for _ in 0..50_000 {
        let mut bytes = intact.clone();
        for _ in 0..=random.below(3) {
            let at = random.below(bytes.len());
            bytes[at] = random.below(256) as u8;
        }
        match Message::decode(&*bytes) {
            Ok(message) => {
                // Either result is right.
                let _ = from_proto(message, PEER);
                read_again += 1;
            }
            Err(_) => unreadable += 1,
        }
    }
    assert!(unreadable > 1_000 && read_again > 1_000, "{unreadable} unreadable, {read_again} read");
}

#[test]
fn extreme_timestamps_and_durations_are_read() {
    let at = |seconds, nanos| to_system_time(&Timestamp { seconds, nanos });
    assert_eq!(at(1, 500_000_000), UNIX_EPOCH + Duration::from_millis(1_500));
    assert_eq!(at(i64::MIN, i32::MIN), UNIX_EPOCH);
    assert!(at(i64::MAX, i32::MAX) > UNIX_EPOCH);
    let lasts = |seconds, nanos| to_duration(&prost_types::Duration { seconds, nanos });
    assert_eq!(lasts(-5, -1), Duration::ZERO);
    assert_eq!(lasts(i64::MAX, i32::MAX), Duration::new(i64::MAX as u64, 999_999_999));
    for (text, time) in [("3S", Some(3_000)), ("250m", Some(250)), ("1H", Some(3_600_000))] {
        assert_eq!(parse_timeout(text), time.map(Duration::from_millis));
    }
    for text in ["", "S", "3", "3x", "-3S", "99999999999S", "ä", "3ä"] {
        assert_eq!(parse_timeout(text), None, "{text}");
    }
}

#[test]
fn a_namespace_is_a_part_of_the_name() {
    let named = |space: &str, name: &str| Resource {
        resource_namespace: space.to_owned(),
        name: name.to_owned(),
    };
    let read = |resource: &Resource| resource_name(Some(resource), Code::IllegalTopic).unwrap();
    assert_eq!((read(&named("", "t")), read(&named("shop", "t"))), ("t".into(), "shop%t".into()));
    assert_eq!(
        resource_name(None, Code::IllegalConsumerGroup).unwrap_err().code,
        Code::IllegalConsumerGroup
    );
}

/// A request body that has only its first chunk.
struct FirstChunkBody(Option<Bytes>);

impl Body for FirstChunkBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.take().map(|data| Ok(Frame::data(data))))
    }
}

#[test]
fn a_request_is_read_when_the_byte_budget_allows_it() {
    const BUDGET_BYTES: usize = 100;
    let budget = Arc::new(Semaphore::new(BUDGET_BYTES));
    let gateway_budget = ringmq_gateway_base::budget::MemoryBudget::new(&Default::default());
    let share = || gateway_budget.share("", "grpc");
    let request = |length: u8| {
        let permit = RequestPermitSlot::default();
        let data = Bytes::from(vec![0, 0, 0, 0, length, b'x']);
        (
            BudgetedBody::new(FirstChunkBody(Some(data)), &budget, BUDGET_BYTES, share(), &permit),
            permit,
        )
    };
    let context = &mut Context::from_waker(Waker::noop());
    let is_read = |body: &mut BudgetedBody<FirstChunkBody>, context: &mut Context<'_>| matches!(Pin::new(body).poll_frame(context), Poll::Ready(Some(Ok(frame))) if frame.is_data());
    let (mut first, permit) = request(60);
    let (mut second, _) = request(60);
    assert!(is_read(&mut first, context));
    assert!(!is_read(&mut second, context) && !second.is_end_stream());
    // The first request gets its response.
    drop(permit.lock().unwrap().take());
    assert!(is_read(&mut second, context));
    // A request that exceeds the budget takes all of it, and is rejected later.
    let budget = Arc::new(Semaphore::new(BUDGET_BYTES));
    let data = Bytes::from(vec![0, 0xff, 0xff, 0xff, 0xff]);
    let mut longest = BudgetedBody::new(
        FirstChunkBody(Some(data)),
        &budget,
        BUDGET_BYTES,
        share(),
        &RequestPermitSlot::default(),
    );
    assert!(is_read(&mut longest, context));
    assert_eq!(budget.available_permits(), 0);
}

#[test]
fn a_gateway_uses_the_configured_certificate_or_generates_one() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: String| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let generated = rcgen::generate_simple_self_signed(["gateway".to_owned()]).unwrap();
    let pem = |kind: &str, der: &[u8]| {
        use base64::Engine;
        let text = base64::engine::general_purpose::STANDARD.encode(der);
        format!("-----BEGIN {kind}-----\n{text}\n-----END {kind}-----\n")
    };
    let certificate = write("certificate.pem", pem("CERTIFICATE", generated.cert.der()));
    let key = write("key.pem", pem("PRIVATE KEY", &generated.signing_key.serialize_der()));
    let with = |certificate: &str, key: &str| {
        let tls_certificate = certificate.to_owned();
        let tls_key = key.to_owned();
        let set =
            GatewayTlsAcceptor::new(&Config { tls_certificate, tls_key, ..Config::default() });
        set.map(drop).map_err(|error| format!("{error:#}"))
    };
    assert_eq!((with("", ""), with(&certificate, &key)), (Ok(()), Ok(())));
    assert!(with(&certificate, "").unwrap_err().contains("set both"));
    assert!(with(&certificate, "no such file").unwrap_err().contains("no such file"));
    assert!(with(&key, &key).unwrap_err().contains("no certificate"));
    let other = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap();
    let other = write("other.pem", pem("PRIVATE KEY", &other.signing_key.serialize_der()));
    assert!(with(&certificate, &other).unwrap_err().contains("is not the key of"));
}
