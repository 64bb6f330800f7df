//! The handshake between servers, against prepared responses.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_access::handshake::{ClientHello, Credentials, Handshake, HandshakeError};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{HelloAnswer, HelloAnswerArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::hello::{self, FEATURE_ACCESS};
use ringmq_schema::opcode::Opcode;

fn hello_response_of(version: u16, features: u64) -> Vec<u8> {
    let mut out = Vec::new();
    FrameBuilder::new().response(&mut out, Opcode::Hello.code(), 1, 0, |fbb| {
        let broker = Some(fbb.create_string("a"));
        let args = HelloAnswerArgs { version, features, broker, shards: 3, ..Default::default() };
        HelloAnswer::create(fbb, &args)
    });
    out
}

fn hello_response(features: u64) -> Vec<u8> {
    hello_response_of(hello::VERSION, features)
}

fn error_response(opcode: u16) -> Vec<u8> {
    let mut out = Vec::new();
    FrameBuilder::new().error_response(&mut out, opcode, 1, Status::BadRequest, "not today");
    out
}

/// Returns the requests that were sent, and whether the handshake is done.
fn run_handshake(
    has_key: bool,
    responses: &[Vec<u8>],
) -> Result<(Vec<Opcode>, bool), HandshakeError> {
    let key = has_key.then(|| Credentials::for_server("key"));
    let mut out = Vec::new();
    let mut handshake = Handshake::begin(ClientHello::new("test"), key.as_ref(), &mut out);
    for response in responses {
        let response = frame::parse(response, 1 << 20).unwrap().unwrap();
        assert_eq!(handshake.handle_response(&response, &mut out)?.shards, 3);
    }
    let mut sent = Vec::new();
    let mut rest = &out[..];
    while let Some(request) = frame::parse(rest, 1 << 20).unwrap() {
        sent.push(request.header.opcode().unwrap());
        rest = &rest[request.header.length.get() as usize..];
    }
    Ok((sent, handshake.is_done()))
}

#[test]
fn a_server_authenticates_if_it_has_a_key() {
    let hello_only = vec![Opcode::Hello];
    let both = vec![Opcode::Hello, Opcode::Authenticate];
    assert_eq!(run_handshake(true, &[]).unwrap(), (hello_only.clone(), false));
    assert_eq!(run_handshake(false, &[hello_response(0)]).unwrap(), (hello_only, true));
    assert_eq!(run_handshake(true, &[hello_response(0)]).unwrap(), (both, false));
}

#[test]
fn an_older_broker_is_refused_with_its_name_and_the_remedy() {
    let error = run_handshake(true, &[hello_response_of(1, 0x7f3a)]).unwrap_err();
    assert_eq!(error.to_string(), "broker a is older than 0.5.0: upgrade it to 0.5.0 first");
}

#[test]
fn a_rejected_key_matters_only_with_access_control() {
    let rejected = || error_response(Opcode::Authenticate.code());
    assert!(run_handshake(true, &[hello_response(0), rejected()]).unwrap().1);
    let error = run_handshake(true, &[hello_response(FEATURE_ACCESS), rejected()]).unwrap_err();
    assert!(error.to_string().ends_with("not today (cluster_key_file)"), "{error}");
}

#[test]
fn a_refused_connection_and_an_unsolicited_response_are_errors() {
    let open = hello_response(0);
    for responses in
        [vec![error_response(Opcode::Hello.code())], vec![open.clone(), error_response(0)]]
    {
        let error = run_handshake(true, &responses).unwrap_err();
        assert!(
            matches!(&error, HandshakeError::Rejected(_, reason) if reason == "not today"),
            "{error}"
        );
    }
    assert!(matches!(run_handshake(true, &[open.clone(), open]), Err(HandshakeError::Unsolicited)));
}
