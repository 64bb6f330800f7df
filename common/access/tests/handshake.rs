//! The handshake between servers, against prepared responses.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_access::handshake::{ClientHello, Credentials, Handshake, HandshakeError};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{HelloAnswer, HelloAnswerArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, FEATURE_ACCESS, FEATURE_AUTHENTICATE};
use ringmq_schema::opcode::Opcode;

fn hello_response(features: u64) -> Vec<u8> {
    let mut out = Vec::new();
    FrameBuilder::new().response(&mut out, Opcode::Hello.code(), 1, 0, |fbb| {
        HelloAnswer::create(fbb, &HelloAnswerArgs { features, shards: 3, ..Default::default() })
    });
    out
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
fn a_server_authenticates_if_it_has_a_key_and_the_other_checks_passwords() {
    let hello_only = vec![Opcode::Hello];
    let both = vec![Opcode::Hello, Opcode::Authenticate];
    assert_eq!(run_handshake(true, &[]).unwrap(), (hello_only.clone(), false));
    assert_eq!(run_handshake(true, &[hello_response(0)]).unwrap(), (hello_only.clone(), true));
    assert_eq!(
        run_handshake(false, &[hello_response(FEATURE_AUTHENTICATE)]).unwrap(),
        (hello_only, true)
    );
    assert_eq!(
        run_handshake(true, &[hello_response(FEATURE_AUTHENTICATE)]).unwrap(),
        (both, false)
    );
}

#[test]
fn a_rejected_key_matters_only_with_access_control() {
    let rejected = || error_response(Opcode::Authenticate.code());
    assert!(run_handshake(true, &[hello_response(FEATURE_AUTHENTICATE), rejected()]).unwrap().1);
    let error =
        run_handshake(true, &[hello_response(FEATURE_AUTHENTICATE | FEATURE_ACCESS), rejected()])
            .unwrap_err();
    assert!(error.to_string().ends_with("not today (cluster_key_file)"), "{error}");
}

#[test]
fn a_refused_connection_and_an_unsolicited_response_are_errors() {
    let open = hello_response(FEATURE_AUTHENTICATE);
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
