//! Authentication of both sides, and what an observer can tell.

#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use crate::random::Random;
use ringmq_access::SERVER;
use ringmq_access::exchange::{self, Credentials, Exchange, Next};
use ringmq_access::guard::{FAILURES_MAX, Guard, Login, NotKnown};
use ringmq_access::scram::{ITERATIONS, Keys, ScramError};
use ringmq_schema::connection::{AuthenticateAnswer, AuthenticateAnswerArgs};
use ringmq_schema::flatbuffers::FlatBufferBuilder;
use std::net::IpAddr;

const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

fn request(message: &str) -> Vec<u8> {
    let mut fbb = FlatBufferBuilder::new();
    let root = exchange::write(&mut fbb, message);
    fbb.finish_minimal(root);
    fbb.finished_data().to_vec()
}

fn answer(message: &str) -> Vec<u8> {
    let mut fbb = FlatBufferBuilder::new();
    let message = Some(fbb.create_vector(message.as_bytes()));
    let root = AuthenticateAnswer::create(&mut fbb, &AuthenticateAnswerArgs { message });
    fbb.finish_minimal(root);
    fbb.finished_data().to_vec()
}

/// What the server said first, and how it ended.
fn meet(
    guard: &Guard,
    user: &str,
    password: &str,
    known: Option<&Keys>,
    now_ms: u64,
) -> (String, Result<String, NotKnown>) {
    let credentials = Credentials::new(user, password);
    let (mut login, (exchange, first)) = (Login::default(), Exchange::begin(&credentials));
    let keys_of = |_: &str| known.cloned();
    let (said, user) = match guard.step(&mut login, &request(&first), (HERE, now_ms), keys_of) {
        Ok(said) => said,
        Err(error) => return (String::new(), Err(error)),
    };
    assert_eq!(user, None);
    let Next::Send(exchange, last) = exchange.answered(&credentials, &answer(&said)).unwrap()
    else {
        panic!("the proof is missing");
    };
    let ended = guard.step(&mut login, &request(&last), (HERE, now_ms), keys_of);
    let ended = ended.map(|(said, user)| {
        assert!(matches!(exchange.answered(&credentials, &answer(&said)), Ok(Next::Done)));
        user.unwrap().to_string()
    });
    (said, ended)
}

#[test]
fn a_user_and_a_server_know_each_other() {
    let key = "0123456789abcdef0123456789abcdef";
    let (guard, keys) = (Guard::new(Some(key)), Keys::new("secret"));
    assert_eq!(meet(&guard, "ann", "secret", Some(&keys), 0).1, Ok("ann".to_owned()));
    assert_eq!(meet(&guard, SERVER, key, None, 0).1, Ok(SERVER.to_owned()));
    let wrong = Err(NotKnown::Scram(ScramError::Wrong));
    assert_eq!(meet(&guard, SERVER, "another", None, 0).1, wrong);
    // No user can have the name, whatever the users are.
    assert_eq!(meet(&Guard::new(None), SERVER, "secret", Some(&keys), 0).1, wrong);
}

#[test]
fn an_unknown_name_looks_like_a_wrong_password() {
    let (guard, keys) = (Guard::new(None), Keys::new("secret"));
    let shape = |said: &str| {
        let parts: Vec<&str> = said.split(',').collect();
        (parts.iter().map(|part| part.len()).collect::<Vec<_>>(), parts[2].to_owned())
    };
    let (to_known, wrong) = meet(&guard, "ann", "guess", Some(&keys), 0);
    let (to_unknown, unknown) = meet(&guard, "bob", "guess", None, 0);
    assert_eq!(shape(&to_known), shape(&to_unknown));
    assert_eq!(shape(&to_known).1, format!("i={ITERATIONS}"), "the same work for both");
    assert_eq!(wrong, unknown);
    assert_eq!(wrong.unwrap_err().to_string(), "wrong name or password");
    let salt = |said: &str| said.split(',').nth(1).unwrap().to_owned();
    let (again, _) = meet(&guard, "bob", "guess", None, 0);
    assert_eq!(salt(&to_unknown), salt(&again), "a made-up salt stays the same, as a real one");
    assert_ne!(salt(&to_unknown), salt(&meet(&guard, "eve", "guess", None, 0).0));
}

#[test]
fn guessing_is_slow() {
    let (guard, keys) = (Guard::new(None), Keys::new("secret"));
    for _ in 0..FAILURES_MAX {
        let ended = meet(&guard, "ann", "guess", Some(&keys), 5_000).1;
        assert_eq!(ended, Err(NotKnown::Scram(ScramError::Wrong)));
    }
    let refused = meet(&guard, "ann", "secret", Some(&keys), 5_999).1;
    assert_eq!(refused, Err(NotKnown::TooMany(HERE)));
    assert_eq!(meet(&guard, "ann", "secret", Some(&keys), 6_000).1, Ok("ann".to_owned()));
}

#[test]
fn a_server_that_does_not_know_the_password_is_found_out() {
    let credentials = Credentials::new("ann", "secret");
    let (exchange, first) = Exchange::begin(&credentials);
    let nonce = first.split("r=").nth(1).unwrap();
    let said = answer(&format!("r={nonce}abc,s=MDEyMzQ1Njc4OTAxMjM0NQ==,i=4096"));
    let Ok(Next::Send(exchange, _)) = exchange.answered(&credentials, &said) else { panic!() };
    let lie = answer("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    assert_eq!(exchange.answered(&credentials, &lie).unwrap_err(), ScramError::Server);
}

#[test]
fn messages_of_strangers_never_panic() {
    let (guard, keys, mut random) = (Guard::new(None), Keys::new("secret"), Random::new(9));
    let credentials = Credentials::new("ann", "secret");
    let texts = [
        "n,,n=ann,r=0123456789abcdef0123456789abcdef",
        "c=biws,r=0123456789abcdef,p=AAAA",
        "r=0123456789abcdef0123456789abcdef,s=QSXCR+Q6sek8bf92,i=4096",
        "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=",
        "",
    ];
    let mut login = Login::default();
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
        let known = guard.step(&mut login, &table, (HERE, round * 1000), |_| Some(keys.clone()));
        assert!(!known.is_ok_and(|(_, user)| user.is_some()), "nobody knew the password");
        let (exchange, _) = Exchange::begin(&credentials);
        assert!(exchange.answered(&credentials, &answer(&text)).is_err());
    }
}
