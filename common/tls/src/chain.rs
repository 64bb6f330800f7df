//! Puts the certificates of a file into the order that TLS requires: first the one that belongs to
//! the private key, then each one's issuer.
//!
//! Invariant: a file that begins with the key's certificate keeps its order. Its last certificate
//! is trusted by default, so the order has a meaning.

use rustls::pki_types::CertificateDer;
use webpki::{EndEntityCert, anchor_from_trusted_cert};

/// Why the certificate of the key cannot come first.
pub(crate) enum NoChain {
    /// It issued another one of the file.
    IsIssuer,
    /// Some of the others are not its issuers.
    Unrelated,
}

/// Returns the chain of the certificate at `own`, which must use all certificates.
pub(crate) fn ordered(
    mut rest: Vec<CertificateDer<'static>>,
    own: usize,
) -> Result<Vec<CertificateDer<'static>>, NoChain> {
    if own == 0 {
        return Ok(rest);
    }
    let mut last = rest.remove(own);
    if rest.iter().any(|other| issued(&last, other)) {
        return Err(NoChain::IsIssuer);
    }
    let mut chain = Vec::new();
    while !rest.is_empty() {
        let issuer = rest.iter().position(|other| issued(other, &last));
        let issuer = rest.remove(issuer.ok_or(NoChain::Unrelated)?);
        chain.push(std::mem::replace(&mut last, issuer));
    }
    chain.push(last);
    Ok(chain)
}

/// Compares only names: the peer verifies the signatures.
fn issued(issuer: &CertificateDer<'_>, certificate: &CertificateDer<'_>) -> bool {
    match (anchor_from_trusted_cert(issuer), EndEntityCert::try_from(certificate)) {
        (Ok(issuer), Ok(certificate)) => *issuer.subject == *certificate.issuer(),
        _ => false,
    }
}
