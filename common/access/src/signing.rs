//! Access keys, with which clients of RocketMQ sign what they send.
//!
//! A signature is a HMAC, so checking it needs the secret itself. Brokers keep it encrypted, and
//! only servers can decrypt it.
//!
//! Invariants:
//! - a secret is stored and sent to servers only encrypted, with a key derived from the cluster
//!   key;
//! - an encrypted secret is of no use with another user or access key;
//! - no output shows a secret.

use crate::scram::{hmac_sha256, random, random_hex};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use std::fmt;
use subtle::ConstantTimeEq as _;

/// Maximum number of access keys of a user.
pub const ACCESS_KEYS_MAX: usize = 8;
/// Longest access key, and longest secret, in bytes.
pub const ACCESS_KEY_BYTES_MAX: usize = 256;
/// Shortest secret that is accepted.
const SECRET_BYTES_MIN: usize = 6;

/// An access key as servers keep it.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessKey {
    /// The access key id that requests carry.
    pub name: String,
    /// The encrypted secret. Empty in responses to clients.
    pub encrypted_secret: Vec<u8>,
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AccessKey({}, ..)", self.name)
    }
}

/// An invalid access key or secret, or a secret that cannot be decrypted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccessKeyError {
    /// The access key is empty, too long, or has forbidden characters.
    #[error(
        "the access key is not allowed: 1 to {ACCESS_KEY_BYTES_MAX} printable ASCII characters are, without spaces, \
         commas and slashes"
    )]
    InvalidName,
    /// The secret is too short or too long.
    #[error("a secret has {SECRET_BYTES_MIN} to {ACCESS_KEY_BYTES_MAX} bytes")]
    InvalidSecretLength,
    /// The secret was encrypted with another cluster key.
    #[error("the secret of {0} was stored with another cluster key: make a new access key")]
    Undecryptable(String),
}

/// Checks the name of an access key: it has to fit into the headers of requests.
pub fn check_access_key(name: &str) -> Result<(), AccessKeyError> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b',' | b'/');
    let is_long = name.len() > ACCESS_KEY_BYTES_MAX;
    if name.is_empty() || is_long || !name.bytes().all(is_allowed) {
        Err(AccessKeyError::InvalidName)
    } else {
        Ok(())
    }
}

/// Encrypts and decrypts the secrets of access keys. All servers with the same cluster key derive
/// the same cipher key.
pub struct SecretSealer(LessSafeKey);

impl fmt::Debug for SecretSealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sealer(..)")
    }
}

impl SecretSealer {
    /// Derives the cipher key from `key`, the cluster key.
    pub fn new(key: &str) -> SecretSealer {
        let key = hmac_sha256(key.as_bytes(), b"secrets of access keys");
        let key = UnboundKey::new(&AES_256_GCM, &key).expect("the key has 32 bytes");
        SecretSealer(LessSafeKey::new(key))
    }

    /// Encrypts the secret of a user's access key.
    pub fn seal(
        &self,
        user: &str,
        access_key: &str,
        secret: &str,
    ) -> Result<Vec<u8>, AccessKeyError> {
        check_access_key(access_key)?;
        if !(SECRET_BYTES_MIN..=ACCESS_KEY_BYTES_MAX).contains(&secret.len()) {
            return Err(AccessKeyError::InvalidSecretLength);
        }
        // Random nonces are unlikely to collide, even for far more secrets than a cluster may have.
        let nonce = random::<NONCE_LEN>();
        let mut text = secret.as_bytes().to_vec();
        let owner = associated_data(user, access_key);
        let unique_nonce = Nonce::assume_unique_for_key(nonce);
        let sealed = self.0.seal_in_place_append_tag(unique_nonce, Aad::from(owner), &mut text);
        sealed.expect("the secret is short");
        Ok([&nonce[..], &text].concat())
    }

    /// Decrypts the secret of a user's access key, to check signatures.
    pub fn open(&self, user: &str, key: &AccessKey) -> Result<SigningKey, AccessKeyError> {
        let error = || AccessKeyError::Undecryptable(key.name.clone());
        let (nonce, text) = key.encrypted_secret.split_at_checked(NONCE_LEN).ok_or_else(error)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| error())?;
        let mut text = text.to_vec();
        let owner = associated_data(user, &key.name);
        let secret = self.0.open_in_place(nonce, Aad::from(owner), &mut text);
        let secret = secret.map_err(|_| error())?;
        Ok(SigningKey(hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret)))
    }
}

fn associated_data(user: &str, access_key: &str) -> Vec<u8> {
    // Unambiguous, because user names contain no slash.
    format!("{user}/{access_key}").into_bytes()
}

/// Checks signatures of RocketMQ's clients: HMAC-SHA1, as their protocols require.
#[derive(Clone)]
pub struct SigningKey(hmac::Key);

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKey(..)")
    }
}

impl SigningKey {
    /// Whether `signature` is the HMAC of the concatenated parts.
    pub fn verify<'a>(&self, parts: impl IntoIterator<Item = &'a [u8]>, signature: &[u8]) -> bool {
        let mut context = hmac::Context::with_key(&self.0);
        parts.into_iter().for_each(|part| context.update(part));
        context.sign().as_ref().ct_eq(signature).into()
    }
}

/// Generates a random access key and its secret.
pub fn new_access_key() -> (String, String) {
    (format!("RMQ{}", random_hex::<10>()), random_hex::<20>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_opens_only_for_its_owner_and_with_the_cluster_key() {
        let sealer = SecretSealer::new("cluster");
        let sealed = sealer.seal("shop", "AK1", "secret-1").unwrap();
        assert!(!sealed.windows(8).any(|bytes| bytes == b"secret-1"));
        let key =
            |name: &str| AccessKey { name: name.to_owned(), encrypted_secret: sealed.clone() };
        let opened = sealer.open("shop", &key("AK1")).unwrap();
        // The expected signature, as openssl computes it.
        let signature = [
            0x83, 0x45, 0x2a, 0xc0, 0x88, 0x0f, 0x7e, 0xad, 0x32, 0xd4, 0xe1, 0x98, 0x96, 0xd1,
            0xff, 0xfa, 0x64, 0x3f, 0x7e, 0x7e,
        ];
        assert!(opened.verify([&b"what do ya "[..], b"want"], &signature));
        assert!(!opened.verify([&b"what do ya "[..], b"need"], &signature));
        assert!(!opened.verify([&b"what do ya "[..], b"want"], &signature[..19]));
        assert!(!opened.verify([&b"what do ya want"[..]], b""));
        assert!(sealer.open("billing", &key("AK1")).is_err());
        assert!(sealer.open("shop", &key("AK2")).is_err());
        assert!(SecretSealer::new("other").open("shop", &key("AK1")).is_err());
        let cut = AccessKey { encrypted_secret: sealed[..5].to_vec(), ..key("AK1") };
        assert!(sealer.open("shop", &cut).is_err());
    }

    #[test]
    fn names_and_secrets_that_clients_cannot_send_are_rejected() {
        let sealer = SecretSealer::new("cluster");
        for (name, secret, error) in [
            ("", "secret", AccessKeyError::InvalidName),
            ("a b", "secret", AccessKeyError::InvalidName),
            ("a,b", "secret", AccessKeyError::InvalidName),
            ("AK", "short", AccessKeyError::InvalidSecretLength),
        ] {
            assert_eq!(sealer.seal("shop", name, secret).unwrap_err(), error);
        }
        let (name, secret) = new_access_key();
        assert!(sealer.seal("shop", &name, &secret).is_ok());
    }
}
