//! Puts the certificates of a file into the order that TLS requires: first the one that belongs to
//! the private key, then each one's issuer.
//!
//! Invariant: a file that begins with the key's certificate keeps its order. Its last certificate
//! is trusted by default, so the order has a meaning.

use rustls::pki_types::CertificateDer;
use webpki::{EndEntityCert, anchor_from_trusted_cert};

/// Why the certificate of the key cannot come first.
pub(crate) enum ChainOrderError {
    /// The key's certificate issued another certificate of the file.
    KeyCertificateIsIssuer,
    /// Some of the other certificates are not in its issuer chain.
    UnrelatedCertificates,
}

/// Returns the chain of the certificate at `key_certificate_index`, which must use all certificates.
pub(crate) fn order_chain(
    mut rest: Vec<CertificateDer<'static>>,
    key_certificate_index: usize,
) -> Result<Vec<CertificateDer<'static>>, ChainOrderError> {
    if key_certificate_index == 0 {
        return Ok(rest);
    }
    let mut last = rest.remove(key_certificate_index);
    if rest.iter().any(|other| is_issuer_of(&last, other)) {
        return Err(ChainOrderError::KeyCertificateIsIssuer);
    }
    let mut chain = Vec::new();
    while !rest.is_empty() {
        let issuer = rest.iter().position(|other| is_issuer_of(other, &last));
        let issuer = rest.remove(issuer.ok_or(ChainOrderError::UnrelatedCertificates)?);
        chain.push(std::mem::replace(&mut last, issuer));
    }
    chain.push(last);
    Ok(chain)
}

/// Compares only names: the peer verifies the signatures.
fn is_issuer_of(issuer: &CertificateDer<'_>, certificate: &CertificateDer<'_>) -> bool {
    match (anchor_from_trusted_cert(issuer), EndEntityCert::try_from(certificate)) {
        (Ok(issuer), Ok(certificate)) => *issuer.subject == *certificate.issuer(),
        _ => false,
    }
}
