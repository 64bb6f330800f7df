//! Authentication of both sides, and what an observer can learn.

#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use ringmq_access::SERVER_USER;
use ringmq_access::authenticator::{AuthenticationError, Authenticator, FAILURES_MAX, LoginState};
use ringmq_access::handshake::{self, AuthExchange, AuthStep, Credentials};
use ringmq_access::scram::{ITERATIONS, ScramError, ScramKeys};
use ringmq_schema::connection::{AuthenticateAnswer, AuthenticateAnswerArgs};
use ringmq_schema::flatbuffers::FlatBufferBuilder;
use ringmq_test_support::random::SmallRng;
use std::net::IpAddr;

const LOCALHOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

fn request(message: &str) -> Vec<u8> {
    let mut fbb = FlatBufferBuilder::new();
    let root = handshake::build_authenticate(&mut fbb, message);
    fbb.finish_minimal(root);
    fbb.finished_data().to_vec()
}

fn response(message: &str) -> Vec<u8> {
    let mut fbb = FlatBufferBuilder::new();
    let message = Some(fbb.create_vector(message.as_bytes()));
    let root = AuthenticateAnswer::create(&mut fbb, &AuthenticateAnswerArgs { message });
    fbb.finish_minimal(root);
    fbb.finished_data().to_vec()
}

/// Runs a complete authentication. Returns the server-first message and the result.
fn authenticate(
    guard: &Authenticator,
    user: &str,
    password: &str,
    stored_keys: Option<&ScramKeys>,
    now_ms: u64,
) -> (String, Result<String, AuthenticationError>) {
    let credentials = Credentials::new(user, password);
    let mut login = LoginState::default();
    let (exchange, first) = AuthExchange::begin(&credentials);
    let keys_of = |_: &str| stored_keys.cloned();
    let (message, user) =
        match guard.handle_authenticate(&mut login, &request(&first), LOCALHOST, now_ms, keys_of) {
            Ok(message) => message,
            Err(error) => return (String::new(), Err(error)),
        };
    assert_eq!(user, None);
    let AuthStep::Send(exchange, last) =
        exchange.handle_response(&credentials, &response(&message)).unwrap()
    else {
        panic!("the proof is missing");
    };
    let result = guard.handle_authenticate(&mut login, &request(&last), LOCALHOST, now_ms, keys_of);
    let result = result.map(|(message, user)| {
        assert!(matches!(
            exchange.handle_response(&credentials, &response(&message)),
            Ok(AuthStep::Done)
        ));
        user.unwrap().to_string()
    });
    (message, result)
}

#[test]
fn client_and_server_authenticate_each_other() {
    let key = "0123456789abcdef0123456789abcdef";
    let guard = Authenticator::new(Some(key));
    let keys = ScramKeys::new("secret");
    assert_eq!(authenticate(&guard, "ann", "secret", Some(&keys), 0).1, Ok("ann".to_owned()));
    assert_eq!(authenticate(&guard, SERVER_USER, key, None, 0).1, Ok(SERVER_USER.to_owned()));
    let wrong = Err(AuthenticationError::Scram(ScramError::WrongCredentials));
    assert_eq!(authenticate(&guard, SERVER_USER, "another", None, 0).1, wrong);
    // The reserved name of servers is never looked up among the users.
    assert_eq!(
        authenticate(&Authenticator::new(None), SERVER_USER, "secret", Some(&keys), 0).1,
        wrong
    );
}

#[test]
fn an_unknown_name_looks_like_a_wrong_password() {
    let guard = Authenticator::new(None);
    let keys = ScramKeys::new("secret");
    let shape = |message: &str| {
        let parts: Vec<&str> = message.split(',').collect();
        (parts.iter().map(|part| part.len()).collect::<Vec<_>>(), parts[2].to_owned())
    };
    let (to_known, wrong) = authenticate(&guard, "ann", "guess", Some(&keys), 0);
    let (to_unknown, unknown) = authenticate(&guard, "bob", "guess", None, 0);
    assert_eq!(shape(&to_known), shape(&to_unknown));
    assert_eq!(shape(&to_known).1, format!("i={ITERATIONS}"), "the same work for both");
    assert_eq!(wrong, unknown);
    assert_eq!(wrong.unwrap_err().to_string(), "wrong name or password");
    let salt = |message: &str| message.split(',').nth(1).unwrap().to_owned();
    let (again, _) = authenticate(&guard, "bob", "guess", None, 0);
    assert_eq!(salt(&to_unknown), salt(&again), "a made-up salt stays the same, as a real one");
    assert_ne!(salt(&to_unknown), salt(&authenticate(&guard, "eve", "guess", None, 0).0));
}

#[test]
fn failed_attempts_are_rate_limited() {
    let guard = Authenticator::new(None);
    let keys = ScramKeys::new("secret");
    let mut begun = LoginState::default();
    let mut send = |message: &str| {
        guard.handle_authenticate(&mut begun, &request(message), LOCALHOST, 5_000, |_| None)
    };
    send(&AuthExchange::begin(&Credentials::new("ann", "guess")).1).unwrap();
    for _ in 0..FAILURES_MAX {
        let result = authenticate(&guard, "ann", "guess", Some(&keys), 5_000).1;
        assert_eq!(result, Err(AuthenticationError::Scram(ScramError::WrongCredentials)));
    }
    assert_eq!(send("a proof"), Err(AuthenticationError::TooManyFailures(LOCALHOST)));
    let rejected = authenticate(&guard, "ann", "secret", Some(&keys), 5_999).1;
    assert_eq!(rejected, Err(AuthenticationError::TooManyFailures(LOCALHOST)));
    assert_eq!(authenticate(&guard, "ann", "secret", Some(&keys), 6_000).1, Ok("ann".to_owned()));
}

#[test]
fn a_server_with_a_wrong_signature_is_rejected() {
    let credentials = Credentials::new("ann", "secret");
    let (exchange, first) = AuthExchange::begin(&credentials);
    let nonce = first.split("r=").nth(1).unwrap();
    let message = response(&format!("r={nonce}abc,s=MDEyMzQ1Njc4OTAxMjM0NQ==,i=4096"));
    let Ok(AuthStep::Send(exchange, _)) = exchange.handle_response(&credentials, &message) else {
        panic!()
    };
    let forged = response("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    assert_eq!(
        exchange.handle_response(&credentials, &forged).unwrap_err(),
        ScramError::WrongServerSignature
    );
}

#[test]
fn mutated_messages_never_panic_or_authenticate() {
    let guard = Authenticator::new(None);
    let keys = ScramKeys::new("secret");
    let mut random = SmallRng::splitmix(9);
    let credentials = Credentials::new("ann", "secret");
    let texts = [
        "n,,n=ann,r=0123456789abcdef0123456789abcdef",
        "c=biws,r=0123456789abcdef,p=AAAA",
        "r=0123456789abcdef0123456789abcdef,s=QSXCR+Q6sek8bf92,i=4096",
        "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=",
        "",
    ];
    let mut login = LoginState::default();
    for round in 0..20_000 {
        let mut text = texts[random.below(texts.len())].as_bytes().to_vec();
        for _ in 0..random.below(3).min(text.len()) {
            let at = random.below(text.len());
            text[at] = random.below(256) as u8;
        }
        let Ok(text) = String::from_utf8(text) else { continue };
        let mut table = request(&text);
        if random.below(2) == 0 {
            let at = random.below(table.len());
            table[at] ^= 1 << random.below(8);
        }
        let result = guard.handle_authenticate(&mut login, &table, LOCALHOST, round * 1000, |_| {
            Some(keys.clone())
        });
        assert!(!result.is_ok_and(|(_, user)| user.is_some()), "nobody knew the password");
        let (exchange, _) = AuthExchange::begin(&credentials);
        assert!(exchange.handle_response(&credentials, &response(&text)).is_err());
    }
}
