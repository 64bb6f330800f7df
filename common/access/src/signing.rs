//! Access keys, with which clients of RocketMQ sign what they send.
//!
//! A signature is a HMAC, so checking it needs the secret itself. Brokers keep it encrypted, and
//! only servers can decrypt it.
//!
//! Invariants:
//! - a secret is stored and sent to servers only encrypted, with a key that follows from the cluster key;
//! - an encrypted secret is of no use with another user or access key;
//! - no output shows a secret.

use crate::scram::{random, sign};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use std::fmt;
use subtle::ConstantTimeEq as _;

/// Most access keys of a user.
pub const ACCESS_KEYS_MAX: usize = 8;
/// Longest access key, and longest secret, in bytes.
pub const ACCESS_KEY_BYTES_MAX: usize = 256;
/// Shortest secret that is taken.
const SECRET_BYTES_MIN: usize = 6;

/// An access key as servers keep it.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessKey {
    /// Names it in requests.
    pub name: String,
    /// Its secret, encrypted. Empty in answers to clients.
    pub sealed: Vec<u8>,
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AccessKey({}, ..)", self.name)
    }
}

/// An access key that cannot be, or a secret that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadKey {
    /// The access key is empty, too long, or has other characters.
    #[error(
        "the access key is not allowed: 1 to {ACCESS_KEY_BYTES_MAX} printable ASCII characters are, without spaces, \
         commas and slashes"
    )]
    Name,
    /// The secret is too short or too long.
    #[error("a secret has {SECRET_BYTES_MIN} to {ACCESS_KEY_BYTES_MAX} bytes")]
    Secret,
    /// It was encrypted with another cluster key.
    #[error("the secret of {0} was stored with another cluster key: make a new access key")]
    Sealed(String),
}

/// Checks the name of an access key: it has to fit into the headers of requests.
pub fn check_access_key(name: &str) -> Result<(), BadKey> {
    let is_fine = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b',' | b'/');
    let is_long = name.len() > ACCESS_KEY_BYTES_MAX;
    if name.is_empty() || is_long || !name.bytes().all(is_fine) {
        Err(BadKey::Name)
    } else {
        Ok(())
    }
}

/// Encrypts and decrypts secrets. All servers with the same cluster key do it alike.
pub struct Sealer(LessSafeKey);

impl fmt::Debug for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sealer(..)")
    }
}

impl Sealer {
    /// `key`: the cluster key.
    pub fn new(key: &str) -> Sealer {
        let key = sign(key.as_bytes(), b"secrets of access keys");
        let key = UnboundKey::new(&AES_256_GCM, &key).expect("the key has 32 bytes");
        Sealer(LessSafeKey::new(key))
    }

    /// Encrypts the secret of a user's access key.
    pub fn seal(&self, user: &str, access_key: &str, secret: &str) -> Result<Vec<u8>, BadKey> {
        check_access_key(access_key)?;
        if !(SECRET_BYTES_MIN..=ACCESS_KEY_BYTES_MAX).contains(&secret.len()) {
            return Err(BadKey::Secret);
        }
        // Two equal random numbers are unlikely for far more secrets than a cluster may have.
        let nonce = random::<NONCE_LEN>();
        let (mut text, owner) = (secret.as_bytes().to_vec(), owner(user, access_key));
        let nonce_of_this = Nonce::assume_unique_for_key(nonce);
        let sealed = self.0.seal_in_place_append_tag(nonce_of_this, Aad::from(owner), &mut text);
        sealed.expect("the secret is short");
        Ok([&nonce[..], &text].concat())
    }

    /// Decrypts it, to check signatures.
    pub fn open(&self, user: &str, key: &AccessKey) -> Result<SigningKey, BadKey> {
        let wrong = || BadKey::Sealed(key.name.clone());
        let (nonce, text) = key.sealed.split_at_checked(NONCE_LEN).ok_or_else(wrong)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| wrong())?;
        let (mut text, owner) = (text.to_vec(), owner(user, &key.name));
        let secret = self.0.open_in_place(nonce, Aad::from(owner), &mut text);
        let secret = secret.map_err(|_| wrong())?;
        Ok(SigningKey(hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret)))
    }
}

fn owner(user: &str, access_key: &str) -> Vec<u8> {
    // No name of a user has this character.
    format!("{user}/{access_key}").into_bytes()
}

/// Checks signatures of RocketMQ's clients: HMAC-SHA1, as their protocols want it.
#[derive(Clone)]
pub struct SigningKey(hmac::Key);

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKey(..)")
    }
}

impl SigningKey {
    /// Whether the secret signed these parts, one after the other.
    pub fn has_signed<'a>(
        &self,
        parts: impl IntoIterator<Item = &'a [u8]>,
        signature: &[u8],
    ) -> bool {
        let mut context = hmac::Context::with_key(&self.0);
        parts.into_iter().for_each(|part| context.update(part));
        context.sign().as_ref().ct_eq(signature).into()
    }
}

/// A new access key and its secret.
pub fn new_access_key() -> (String, String) {
    let text = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    (format!("RMQ{}", text(&random::<10>())), text(&random::<20>()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_opens_only_for_its_owner_and_with_the_cluster_key() {
        let sealer = Sealer::new("cluster");
        let sealed = sealer.seal("shop", "AK1", "secret-1").unwrap();
        assert!(!sealed.windows(8).any(|bytes| bytes == b"secret-1"));
        let key = |name: &str| AccessKey { name: name.to_owned(), sealed: sealed.clone() };
        let opened = sealer.open("shop", &key("AK1")).unwrap();
        // As openssl computes it.
        let signature = [
            0x83, 0x45, 0x2a, 0xc0, 0x88, 0x0f, 0x7e, 0xad, 0x32, 0xd4, 0xe1, 0x98, 0x96, 0xd1,
            0xff, 0xfa, 0x64, 0x3f, 0x7e, 0x7e,
        ];
        assert!(opened.has_signed([&b"what do ya "[..], b"want"], &signature));
        assert!(!opened.has_signed([&b"what do ya "[..], b"need"], &signature));
        assert!(!opened.has_signed([&b"what do ya "[..], b"want"], &signature[..19]));
        assert!(!opened.has_signed([&b"what do ya want"[..]], b""));
        assert!(sealer.open("billing", &key("AK1")).is_err());
        assert!(sealer.open("shop", &key("AK2")).is_err());
        assert!(Sealer::new("other").open("shop", &key("AK1")).is_err());
        let cut = AccessKey { sealed: sealed[..5].to_vec(), ..key("AK1") };
        assert!(sealer.open("shop", &cut).is_err());
    }

    #[test]
    fn names_and_secrets_that_clients_cannot_send_are_refused() {
        let sealer = Sealer::new("cluster");
        for (name, secret, error) in [
            ("", "secret", BadKey::Name),
            ("a b", "secret", BadKey::Name),
            ("a,b", "secret", BadKey::Name),
            ("AK", "short", BadKey::Secret),
        ] {
            assert_eq!(sealer.seal("shop", name, secret).unwrap_err(), error);
        }
        let (name, secret) = new_access_key();
        assert!(sealer.seal("shop", &name, &secret).is_ok());
    }
}
