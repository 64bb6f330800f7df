//! SCRAM-SHA-256 (RFC 5802 and 7677) without channel binding: messages and proofs, for both sides.
//!
//! Invariants:
//! - the password never leaves the client, and a server cannot compute it from what it stores;
//! - the client accepts a server only if the server proves that it has the user's keys;
//! - proofs are compared in constant time.

use data_encoding::HEXLOWER;
use ring::{digest, hmac, pbkdf2, rand};
use ringmq_schema::access as wire;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use std::fmt;
use std::num::NonZeroU32;
use subtle::ConstantTimeEq as _;

/// Name of the mechanism.
pub const MECHANISM: &str = "SCRAM-SHA-256";
/// PBKDF2 iterations with which a new password is hashed.
pub const ITERATIONS: u32 = 20_000;
/// Maximum iterations. A client rejects a server that demands more, which would only waste its
/// time.
const ITERATIONS_MAX: u32 = 1_000_000;
/// Minimum iterations that RFC 7677 allows.
const ITERATIONS_MIN: u32 = 4_096;
const SALT_BYTES: usize = 16;
const KEY_BYTES: usize = 32;
/// Longest SCRAM message that is accepted.
const MESSAGE_BYTES_MAX: usize = 1024;
/// `n,,` in base64: no channel binding.
const NO_BINDING: &str = "biws";

/// A malformed SCRAM message, or a wrong proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ScramError {
    /// The message does not parse.
    #[error("a message of the authentication does not parse")]
    Malformed,
    /// The client does not know the password, or there is no such user.
    #[error("wrong name or password")]
    WrongCredentials,
    /// The server does not know the user's keys.
    #[error("the server does not know the password either: it is not of this cluster")]
    WrongServerSignature,
}

/// What a server stores instead of a password: salt, iterations, and SCRAM's `StoredKey` and
/// `ServerKey`.
#[derive(Clone, PartialEq, Eq)]
pub struct ScramKeys {
    salt: Vec<u8>,
    iterations: u32,
    stored_key: [u8; KEY_BYTES],
    server_key: [u8; KEY_BYTES],
}

impl fmt::Debug for ScramKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keys(..)")
    }
}

/// A password hashed with PBKDF2.
#[derive(Clone)]
pub struct SaltedPassword([u8; KEY_BYTES]);

impl SaltedPassword {
    /// Hashes a password. This takes some ms.
    pub fn new(password: &str, salt: &[u8], iterations: u32) -> SaltedPassword {
        let mut salted = [0; KEY_BYTES];
        let rounds = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, salt, password.as_bytes(), &mut salted);
        SaltedPassword(salted)
    }
}

impl ScramKeys {
    /// Derives the keys of a new password.
    pub fn new(password: &str) -> ScramKeys {
        ScramKeys::with_salt(password, random::<SALT_BYTES>().to_vec())
    }

    /// Derives the keys of a password with a known salt.
    pub fn with_salt(password: &str, salt: Vec<u8>) -> ScramKeys {
        let salted = SaltedPassword::new(password, &salt, ITERATIONS).0;
        ScramKeys {
            salt,
            iterations: ITERATIONS,
            stored_key: sha256(&hmac_sha256(&salted, b"Client Key")),
            server_key: hmac_sha256(&salted, b"Server Key"),
        }
    }

    /// Whether these are the keys of this password. This takes some ms.
    pub fn verify_password(&self, password: &str) -> bool {
        let salted = SaltedPassword::new(password, &self.salt, self.iterations).0;
        // The comparison need not be constant-time: it only leaks about a hash, which a client
        // cannot choose.
        sha256(&hmac_sha256(&salted, b"Client Key")) == self.stored_key
    }

    /// Creates keys for an unknown user, which match no password. The salt is stable for a name,
    /// like a real user's.
    pub fn decoy_for_unknown_user(secret: &[u8], name: &str) -> ScramKeys {
        let salt = hmac_sha256(secret, name.as_bytes())[..SALT_BYTES].to_vec();
        ScramKeys { salt, iterations: ITERATIONS, stored_key: random(), server_key: random() }
    }

    /// The first byte of the salt, as a random number.
    pub fn salt_byte(&self) -> u8 {
        self.salt.first().copied().unwrap_or(0)
    }

    /// Whether checking a password would take gateways much longer than usual.
    pub fn has_excessive_iterations(&self) -> bool {
        self.iterations > 5 * ITERATIONS
    }

    /// Writes the keys as a FlatBuffers table.
    pub fn write(&self, fbb: &mut FlatBufferBuilder<'static>) -> WIPOffset<wire::Keys<'static>> {
        let args = wire::KeysArgs {
            salt: Some(fbb.create_vector(&self.salt)),
            iterations: self.iterations,
            stored_key: Some(fbb.create_vector(&self.stored_key)),
            server_key: Some(fbb.create_vector(&self.server_key)),
        };
        wire::Keys::create(fbb, &args)
    }

    /// Reads keys. `None`: a part is missing or out of bounds.
    pub fn read(keys: &wire::Keys<'_>) -> Option<ScramKeys> {
        let salt = keys.salt()?.bytes().to_vec();
        let iterations = keys.iterations();
        let is_valid = (8..=64).contains(&salt.len())
            && (ITERATIONS_MIN..=ITERATIONS_MAX).contains(&iterations);
        let stored = keys.stored_key()?.bytes().try_into().ok()?;
        let server = keys.server_key()?.bytes().try_into().ok()?;
        is_valid.then_some(ScramKeys { salt, iterations, stored_key: stored, server_key: server })
    }
}

/// The server's state while it waits for the client's proof.
#[derive(Debug)]
pub struct ScramServer {
    keys: ScramKeys,
    nonce: String,
    /// The first two messages, which both sides sign.
    auth_message: String,
}

/// Returns the user name in a client's first message.
pub fn parse_user_name(first: &[u8]) -> Result<&str, ScramError> {
    Ok(parse_client_first(first)?.0)
}

/// Reads `n,,n=NAME,r=NONCE`. Returns name, nonce, and the part that is signed.
fn parse_client_first(first: &[u8]) -> Result<(&str, &str, &str), ScramError> {
    let bare = message_text(first)?.strip_prefix("n,,").ok_or(ScramError::Malformed)?;
    let (name, nonce) = bare
        .strip_prefix("n=")
        .and_then(|rest| rest.split_once(",r="))
        .ok_or(ScramError::Malformed)?;
    // Names have no comma and no `=`, so they need no unescaping.
    if nonce.len() < 16 || nonce.contains(',') || name.contains(',') {
        return Err(ScramError::Malformed);
    }
    Ok((name, nonce, bare))
}

impl ScramServer {
    /// Handles the client-first message. Also returns the server-first message.
    pub fn begin(first: &[u8], keys: ScramKeys) -> Result<(ScramServer, String), ScramError> {
        let (_, nonce, bare) = parse_client_first(first)?;
        let nonce = format!("{nonce}{}", random_hex::<SALT_BYTES>());
        let server_first = format!("r={nonce},s={},i={}", base64(&keys.salt), keys.iterations);
        let auth_message = format!("{bare},{server_first}");
        Ok((ScramServer { keys, nonce, auth_message }, server_first))
    }

    /// Checks the client's proof. Returns the server's last message.
    pub fn finish(self, last: &[u8]) -> Result<String, ScramError> {
        let last = message_text(last)?;
        let (without_proof, proof) = last.rsplit_once(",p=").ok_or(ScramError::Malformed)?;
        let proof: [u8; KEY_BYTES] = decode_base64(proof)
            .and_then(|proof| proof.try_into().ok())
            .ok_or(ScramError::Malformed)?;
        if without_proof != format!("c={NO_BINDING},r={}", self.nonce) {
            return Err(ScramError::Malformed);
        }
        let auth_message = format!("{},{without_proof}", self.auth_message);
        let client_key = xor(proof, hmac_sha256(&self.keys.stored_key, auth_message.as_bytes()));
        if !bool::from(sha256(&client_key).ct_eq(&self.keys.stored_key)) {
            return Err(ScramError::WrongCredentials);
        }
        Ok(format!("v={}", base64(&hmac_sha256(&self.keys.server_key, auth_message.as_bytes()))))
    }
}

/// The client's state while it waits for the server's challenge.
#[derive(Debug)]
pub struct ScramClient {
    nonce: String,
    first_bare: String,
}

/// What the client's proof depends on, from the server's first message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScramChallenge {
    nonce: String,
    /// The salt, for [`SaltedPassword::new`].
    pub salt: Vec<u8>,
    /// The iteration count, for [`SaltedPassword::new`].
    pub iterations: u32,
    auth_message: String,
}

/// The signature that proves that the server has the user's keys.
#[derive(Debug)]
pub struct ServerSignature([u8; KEY_BYTES]);

impl ScramClient {
    /// Starts an authentication. Also returns the client-first message.
    pub fn begin(user: &str) -> (ScramClient, String) {
        let nonce = random_hex::<SALT_BYTES>();
        let bare = format!("n={user},r={nonce}");
        let first = format!("n,,{bare}");
        (ScramClient { nonce, first_bare: bare }, first)
    }

    /// Reads the server's first message.
    pub fn parse_challenge(self, first: &[u8]) -> Result<ScramChallenge, ScramError> {
        let first = message_text(first)?;
        let mut parts = first.splitn(3, ',');
        let mut part = |key| parts.next().and_then(|part| part.strip_prefix(key));
        let nonce = part("r=");
        let salt = part("s=");
        let iterations = part("i=");
        let nonce = nonce.filter(|nonce| {
            nonce.len() > self.nonce.len() && nonce.starts_with(self.nonce.as_str())
        });
        let iterations = iterations
            .and_then(|number| number.parse().ok())
            .filter(|number| (ITERATIONS_MIN..=ITERATIONS_MAX).contains(number));
        let (Some(nonce), Some(salt), Some(iterations)) =
            (nonce, salt.and_then(decode_base64), iterations)
        else {
            return Err(ScramError::Malformed);
        };
        let auth_message = format!("{},{first}", self.first_bare);
        Ok(ScramChallenge { nonce: nonce.to_owned(), salt, iterations, auth_message })
    }
}

impl ScramChallenge {
    /// Returns the client's last message, and the signature that the server must respond with.
    pub fn prove(&self, password: &SaltedPassword) -> (String, ServerSignature) {
        let client_key = hmac_sha256(&password.0, b"Client Key");
        let without_proof = format!("c={NO_BINDING},r={}", self.nonce);
        let auth_message = format!("{},{without_proof}", self.auth_message);
        let proof = xor(client_key, hmac_sha256(&sha256(&client_key), auth_message.as_bytes()));
        let server_key = hmac_sha256(&password.0, b"Server Key");
        let last = format!("{without_proof},p={}", base64(&proof));
        (last, ServerSignature(hmac_sha256(&server_key, auth_message.as_bytes())))
    }
}

impl ServerSignature {
    /// Checks the server's last message.
    pub fn check(&self, last: &[u8]) -> Result<(), ScramError> {
        let signature = message_text(last)?.strip_prefix("v=").and_then(decode_base64);
        let signature = signature.ok_or(ScramError::Malformed)?;
        if bool::from(signature.as_slice().ct_eq(&self.0)) {
            Ok(())
        } else {
            Err(ScramError::WrongServerSignature)
        }
    }
}

fn message_text(message: &[u8]) -> Result<&str, ScramError> {
    let text = std::str::from_utf8(message).map_err(|_| ScramError::Malformed)?;
    if text.len() > MESSAGE_BYTES_MAX { Err(ScramError::Malformed) } else { Ok(text) }
}

pub(crate) fn hmac_sha256(key: &[u8], message: &[u8]) -> [u8; KEY_BYTES] {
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

/// Returns [`random`] bytes in hexadecimal.
pub fn random_hex<const BYTES: usize>() -> String {
    HEXLOWER.encode(&random::<BYTES>())
}

/// Derives from the cluster key the secret for the salts of unknown users.
pub(crate) fn decoy_secret(key: &str) -> [u8; 32] {
    hmac_sha256(key.as_bytes(), b"names that nobody has")
}

fn base64(bytes: &[u8]) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

fn decode_base64(text: &str) -> Option<Vec<u8>> {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.decode(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of RFC 7677.
    #[test]
    fn the_example_of_rfc_7677_passes() {
        let client = ScramClient {
            nonce: "rOprNGfwEbeRWgbNEkqO".to_owned(),
            first_bare: "n=user,r=rOprNGfwEbeRWgbNEkqO".to_owned(),
        };
        let first = "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
        let challenge = client.parse_challenge(first.as_bytes()).expect("it parses");
        let salted = SaltedPassword::new("pencil", &challenge.salt, challenge.iterations);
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
