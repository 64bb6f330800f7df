//! SCRAM-SHA-256 (RFC 5802 and 7677) without channel binding: messages and proofs, for both sides.
//!
//! Invariants:
//! - the password leaves the client in no form, and a server cannot compute it from what it keeps;
//! - the client accepts a server only if that has the keys of the user too;
//! - proofs are compared in constant time.

use ring::{digest, hmac, pbkdf2, rand};
use ringmq_schema::access as wire;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use std::fmt;
use std::fmt::Write as _;
use std::num::NonZeroU32;
use subtle::ConstantTimeEq as _;

/// Name of the mechanism.
pub const MECHANISM: &str = "SCRAM-SHA-256";
/// Rounds of hashing that a password goes through.
pub const ITERATIONS: u32 = 20_000;
/// A client refuses a server that asks for more: it would only cost it time.
const ITERATIONS_MAX: u32 = 1_000_000;
/// Fewest that RFC 7677 allows.
const ITERATIONS_MIN: u32 = 4_096;
const SALT_BYTES: usize = 16;
const KEY_BYTES: usize = 32;
/// Longest message that is read.
const MESSAGE_BYTES_MAX: usize = 1024;
/// `n,,` in base64: no channel binding.
const NO_BINDING: &str = "biws";

/// A message that breaks the rules, or a proof that is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ScramError {
    /// The message does not parse.
    #[error("a message of the authentication does not parse")]
    Malformed,
    /// The client does not know the password, or there is no such user.
    #[error("wrong name or password")]
    Wrong,
    /// The server does not know the user's keys.
    #[error("the server does not know the password either: it is not of this cluster")]
    Server,
}

/// What a server keeps of a password.
#[derive(Clone, PartialEq, Eq)]
pub struct Keys {
    salt: Vec<u8>,
    iterations: u32,
    stored: [u8; KEY_BYTES],
    server: [u8; KEY_BYTES],
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keys(..)")
    }
}

/// A password after all rounds of hashing.
#[derive(Clone)]
pub struct Salted([u8; KEY_BYTES]);

impl Salted {
    /// Hashes a password. This takes some ms.
    pub fn new(password: &str, salt: &[u8], iterations: u32) -> Salted {
        let mut salted = [0; KEY_BYTES];
        let rounds = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, salt, password.as_bytes(), &mut salted);
        Salted(salted)
    }
}

impl Keys {
    /// Makes the keys of a new password.
    pub fn new(password: &str) -> Keys {
        Keys::with_salt(password, random::<SALT_BYTES>().to_vec())
    }

    /// Makes the keys of a password with a known salt.
    pub fn with_salt(password: &str, salt: Vec<u8>) -> Keys {
        let salted = Salted::new(password, &salt, ITERATIONS).0;
        let stored = sha256(&sign(&salted, b"Client Key"));
        Keys { salt, iterations: ITERATIONS, stored, server: sign(&salted, b"Server Key") }
    }

    /// Whether these are the keys of a password. This takes some ms.
    pub fn are_of(&self, password: &str) -> bool {
        let salted = Salted::new(password, &self.salt, self.iterations).0;
        // The time of the comparison tells of a hash, which a client cannot choose.
        sha256(&sign(&salted, b"Client Key")) == self.stored
    }

    /// Makes keys that no password has. They are always the same for a name, as those of a user.
    pub fn of_nobody(secret: &[u8], name: &str) -> Keys {
        let salt = sign(secret, name.as_bytes())[..SALT_BYTES].to_vec();
        Keys { salt, iterations: ITERATIONS, stored: random(), server: random() }
    }

    /// Makes a number from the salt, which is random.
    pub fn noise(&self) -> u8 {
        self.salt.first().copied().unwrap_or(0)
    }

    /// Whether checking a password would take gateways much longer than usual.
    pub fn are_costly(&self) -> bool {
        self.iterations > 5 * ITERATIONS
    }

    /// Writes the keys into a message.
    pub fn write(&self, fbb: &mut FlatBufferBuilder<'static>) -> WIPOffset<wire::Keys<'static>> {
        let args = wire::KeysArgs {
            salt: Some(fbb.create_vector(&self.salt)),
            iterations: self.iterations,
            stored_key: Some(fbb.create_vector(&self.stored)),
            server_key: Some(fbb.create_vector(&self.server)),
        };
        wire::Keys::create(fbb, &args)
    }

    /// Reads keys. `None`: a part is missing or out of bounds.
    pub fn read(keys: &wire::Keys<'_>) -> Option<Keys> {
        let (salt, iterations) = (keys.salt()?.bytes().to_vec(), keys.iterations());
        let is_fine = (8..=64).contains(&salt.len())
            && (ITERATIONS_MIN..=ITERATIONS_MAX).contains(&iterations);
        let stored = keys.stored_key()?.bytes().try_into().ok()?;
        let server = keys.server_key()?.bytes().try_into().ok()?;
        is_fine.then_some(Keys { salt, iterations, stored, server })
    }
}

/// The server's side after the client's first message.
#[derive(Debug)]
pub struct Asked {
    keys: Keys,
    nonce: String,
    /// The first two messages, which both sides sign.
    said: String,
}

/// Returns the name in a client's first message.
pub fn name_in(first: &[u8]) -> Result<&str, ScramError> {
    Ok(read_first(first)?.0)
}

/// Reads `n,,n=NAME,r=NONCE`. Returns name, nonce, and the part that is signed.
fn read_first(first: &[u8]) -> Result<(&str, &str, &str), ScramError> {
    let bare = text(first)?.strip_prefix("n,,").ok_or(ScramError::Malformed)?;
    let (name, nonce) = bare
        .strip_prefix("n=")
        .and_then(|rest| rest.split_once(",r="))
        .ok_or(ScramError::Malformed)?;
    // Names have no comma and no `=`, so nothing in them is written otherwise.
    if nonce.len() < 16 || nonce.contains(',') || name.contains(',') {
        return Err(ScramError::Malformed);
    }
    Ok((name, nonce, bare))
}

impl Asked {
    /// Answers the client's first message. Returns the server's first message too.
    pub fn begin(first: &[u8], keys: Keys) -> Result<(Asked, String), ScramError> {
        let (_, nonce, bare) = read_first(first)?;
        let nonce = format!("{nonce}{}", nonce_text());
        let answer = format!("r={nonce},s={},i={}", base64(&keys.salt), keys.iterations);
        let said = format!("{bare},{answer}");
        Ok((Asked { keys, nonce, said }, answer))
    }

    /// Checks the client's proof. Returns the server's last message.
    pub fn finish(self, last: &[u8]) -> Result<String, ScramError> {
        let last = text(last)?;
        let (without_proof, proof) = last.rsplit_once(",p=").ok_or(ScramError::Malformed)?;
        let proof: [u8; KEY_BYTES] =
            unbase64(proof).and_then(|proof| proof.try_into().ok()).ok_or(ScramError::Malformed)?;
        if without_proof != format!("c={NO_BINDING},r={}", self.nonce) {
            return Err(ScramError::Malformed);
        }
        let said = format!("{},{without_proof}", self.said);
        let client_key = xor(proof, sign(&self.keys.stored, said.as_bytes()));
        if !bool::from(sha256(&client_key).ct_eq(&self.keys.stored)) {
            return Err(ScramError::Wrong);
        }
        Ok(format!("v={}", base64(&sign(&self.keys.server, said.as_bytes()))))
    }
}

/// The client's side after its first message.
#[derive(Debug)]
pub struct Asking {
    nonce: String,
    bare: String,
}

/// What the client's proof depends on, from the server's first message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Challenge {
    nonce: String,
    /// For [`Salted::new`].
    pub salt: Vec<u8>,
    /// For [`Salted::new`].
    pub iterations: u32,
    said: String,
}

/// The signature that proves that the server has the user's keys.
#[derive(Debug)]
pub struct Expected([u8; KEY_BYTES]);

impl Asking {
    /// Begins. Returns the client's first message too.
    pub fn begin(user: &str) -> (Asking, String) {
        let nonce = nonce_text();
        let bare = format!("n={user},r={nonce}");
        let first = format!("n,,{bare}");
        (Asking { nonce, bare }, first)
    }

    /// Reads the server's first message.
    pub fn challenged(self, first: &[u8]) -> Result<Challenge, ScramError> {
        let first = text(first)?;
        let mut parts = first.splitn(3, ',');
        let mut part = |key| parts.next().and_then(|part| part.strip_prefix(key));
        let (nonce, salt, iterations) = (part("r="), part("s="), part("i="));
        let nonce = nonce.filter(|nonce| {
            nonce.len() > self.nonce.len() && nonce.starts_with(self.nonce.as_str())
        });
        let iterations = iterations
            .and_then(|number| number.parse().ok())
            .filter(|number| (ITERATIONS_MIN..=ITERATIONS_MAX).contains(number));
        let (Some(nonce), Some(salt), Some(iterations)) =
            (nonce, salt.and_then(unbase64), iterations)
        else {
            return Err(ScramError::Malformed);
        };
        let said = format!("{},{first}", self.bare);
        Ok(Challenge { nonce: nonce.to_owned(), salt, iterations, said })
    }
}

impl Challenge {
    /// Returns the client's last message, and what the server must answer.
    pub fn prove(&self, password: &Salted) -> (String, Expected) {
        let client_key = sign(&password.0, b"Client Key");
        let without_proof = format!("c={NO_BINDING},r={}", self.nonce);
        let said = format!("{},{without_proof}", self.said);
        let proof = xor(client_key, sign(&sha256(&client_key), said.as_bytes()));
        let server_key = sign(&password.0, b"Server Key");
        let last = format!("{without_proof},p={}", base64(&proof));
        (last, Expected(sign(&server_key, said.as_bytes())))
    }
}

impl Expected {
    /// Checks the server's last message.
    pub fn check(&self, last: &[u8]) -> Result<(), ScramError> {
        let signature = text(last)?.strip_prefix("v=").and_then(unbase64);
        let signature = signature.ok_or(ScramError::Malformed)?;
        if bool::from(signature.as_slice().ct_eq(&self.0)) {
            Ok(())
        } else {
            Err(ScramError::Server)
        }
    }
}

fn text(message: &[u8]) -> Result<&str, ScramError> {
    let text = std::str::from_utf8(message).map_err(|_| ScramError::Malformed)?;
    if text.len() > MESSAGE_BYTES_MAX { Err(ScramError::Malformed) } else { Ok(text) }
}

pub(crate) fn sign(key: &[u8], message: &[u8]) -> [u8; KEY_BYTES] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message);
    let mut signature = [0; KEY_BYTES];
    signature.copy_from_slice(tag.as_ref());
    signature
}

fn sha256(bytes: &[u8]) -> [u8; KEY_BYTES] {
    let mut hash = [0; KEY_BYTES];
    hash.copy_from_slice(digest::digest(&digest::SHA256, bytes).as_ref());
    hash
}

fn xor(mut a: [u8; KEY_BYTES], b: [u8; KEY_BYTES]) -> [u8; KEY_BYTES] {
    a.iter_mut().zip(b).for_each(|(a, b)| *a ^= b);
    a
}

/// Returns random bytes.
///
/// Panics if the system has none, as nothing could be kept secret then.
pub fn random<const BYTES: usize>() -> [u8; BYTES] {
    use rand::SecureRandom as _;
    let mut bytes = [0; BYTES];
    rand::SystemRandom::new().fill(&mut bytes).expect("the system has random numbers");
    bytes
}

/// The secret from which the salts of unknown names follow.
pub(crate) fn secret_of(key: &str) -> [u8; 32] {
    sign(key.as_bytes(), b"names that nobody has")
}

fn nonce_text() -> String {
    random::<SALT_BYTES>().iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

fn base64(bytes: &[u8]) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

fn unbase64(text: &str) -> Option<Vec<u8>> {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.decode(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of RFC 7677.
    #[test]
    fn the_example_of_the_standard_holds() {
        let client = Asking {
            nonce: "rOprNGfwEbeRWgbNEkqO".to_owned(),
            bare: "n=user,r=rOprNGfwEbeRWgbNEkqO".to_owned(),
        };
        let first = "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
        let challenge = client.challenged(first.as_bytes()).expect("it parses");
        let salted = Salted::new("pencil", &challenge.salt, challenge.iterations);
        let (last, expected) = challenge.prove(&salted);
        assert_eq!(
            last,
            "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
        );
        assert_eq!(expected.check(b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="), Ok(()));
        assert_eq!(
            expected.check(b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G5="),
            Err(ScramError::Malformed)
        );
    }
}
