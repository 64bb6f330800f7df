//! The signature of a request, as `AclClientRPCHook` and RocketMQ's other clients make it.
//!
//! They sign the values of all fields, in the order of the names, and the body. A few fields are added
//! after that.

use super::fields::HeaderFields;
use super::frame::RemotingHeader;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use ringmq::access::AccessKey;

/// Fields with the access key and the signature.
const ACCESS_KEY: &str = "AccessKey";
const SIGNATURE: &str = "Signature";
/// Clients of 5.x add these to a signed request.
const UNSIGNED_FIELDS: [&str; 2] = ["__ZONE_NAME", "__ZONE_MODE"];
/// Clients up to release 4.9.3 leave this field out.
const UNIQUE_KEY_QUERY: &str = "_UNIQUE_KEY_QUERY";
const VERSION_4_9_3: i32 = 399;

/// A signed request.
pub(crate) struct SignedRequest<'a> {
    pub(crate) access_key: &'a str,
    /// The signature's bytes.
    pub signature: Vec<u8>,
    /// What was signed.
    pub(crate) signed_parts: Vec<&'a [u8]>,
}

/// The signature of a request, if it has one.
pub(crate) fn extract<'a>(header: &'a RemotingHeader, body: &'a [u8]) -> Option<SignedRequest<'a>> {
    let fields = &header.fields;
    let access_key = fields.get(ACCESS_KEY).filter(|key| !key.is_empty())?;
    // Invalid base64 is treated as a wrong signature.
    let signature = STANDARD.decode(fields.get(SIGNATURE).unwrap_or_default()).unwrap_or_default();
    let is_signed = |name: &str| {
        name != SIGNATURE
            && !UNSIGNED_FIELDS.contains(&name)
            && (name != UNIQUE_KEY_QUERY || header.version > VERSION_4_9_3)
    };
    let mut signed: Vec<_> = fields.iter().filter(|(name, _)| is_signed(name)).collect();
    signed.sort_by_key(|(name, _)| *name);
    let values = signed.into_iter().map(|(_, value)| value.as_bytes());
    Some(SignedRequest { access_key, signature, signed_parts: values.chain([body]).collect() })
}

/// Signs a request without a body.
pub fn sign(fields: HeaderFields, key: &AccessKey) -> HeaderFields {
    let header = RemotingHeader::request(0, 0, fields.with(ACCESS_KEY, key.name()));
    let secret = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key.secret().as_bytes());
    let signed =
        extract(&header, b"").map(|signed| signed.signed_parts.concat()).unwrap_or_default();
    header.fields.with(SIGNATURE, STANDARD.encode(hmac::sign(&secret, &signed)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_values_are_signed_in_the_order_of_their_names() {
        let fields = HeaderFields::default()
            .with("b", 2)
            .with("Signature", "AAEC")
            .with("AccessKey", "AK")
            .with("__ZONE_NAME", "eu")
            .with("_UNIQUE_KEY_QUERY", "true")
            .with("a", "one");
        let mut header = RemotingHeader { fields, version: 401, ..RemotingHeader::default() };
        let signed = |header: &RemotingHeader| {
            let signed = extract(header, b"body").unwrap();
            assert_eq!((signed.access_key, &*signed.signature), ("AK", &[0, 1, 2][..]));
            String::from_utf8(signed.signed_parts.concat()).unwrap()
        };
        assert_eq!(signed(&header), "AKtrueone2body");
        header.version = 399;
        assert_eq!(signed(&header), "AKone2body");
        assert!(extract(&RemotingHeader::default(), b"body").is_none());
    }
}
