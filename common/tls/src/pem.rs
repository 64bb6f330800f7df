//! Parses certificates and private keys from a file's bytes.
//!
//! Invariant: no error shows a part of the file, which may have a private key. Those of rustls do.

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Returns all certificates in PEM, or the one in DER. There is at least one.
pub(crate) fn parse_certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let der = CertificateDer::from(bytes);
    if webpki::anchor_from_trusted_cert(&der).is_ok() {
        return Ok(vec![der.into_owned()]);
    }
    let all: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(pem_text(bytes).as_bytes()).collect();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| {
        "it has no certificate in PEM (-----BEGIN CERTIFICATE-----) or DER, or a corrupt one: check \
         whether certificate and key are swapped, save UTF-16 as UTF-8, and convert PKCS #12 with \
         `openssl pkcs12 -nokeys -in FILE`"
            .to_owned()
    })
}

/// Returns the first private key in PEM, or the one in DER.
pub(crate) fn parse_private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    if let Ok(key) = PrivateKeyDer::try_from(bytes) {
        return Ok(key.clone_key());
    }
    PrivateKeyDer::from_pem_slice(pem_text(bytes).as_bytes()).map_err(|_| {
        "it has no unencrypted private key in PEM (-----BEGIN PRIVATE KEY-----) or DER: check whether \
         certificate and key are swapped, save UTF-16 as UTF-8, and remove a passphrase with \
         `openssl pkey -in FILE`"
            .to_owned()
    })
}

/// Decodes PEM, or returns nothing for a binary file. Each section gets lines of its own without
/// indentation, because rustls skips other sections without an error.
fn pem_text(bytes: &[u8]) -> String {
    let text = ringmq_text::decode(bytes).unwrap_or_default().replace(ringmq_text::BOM, "");
    let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
    text.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}
