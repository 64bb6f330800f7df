//! Files with certificates and private keys, in PEM or DER.

use crate::chain::{self, ChainOrderError};
use crate::{crypto_provider, pem};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::{Path, PathBuf};
use webpki::EndEntityCert;

/// The special path that selects the system's trusted CAs.
pub const SYSTEM_CAS: &str = "system";

/// A certificate or key file that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct TlsFileError {
    /// Path of the file.
    pub path: PathBuf,
    /// What is wrong with the file, and how to fix it.
    pub reason: String,
}

impl TlsFileError {
    fn new(path: &Path, reason: impl Into<String>) -> TlsFileError {
        TlsFileError { path: path.to_owned(), reason: reason.into() }
    }
}

/// A certificate with its private key.
#[derive(Debug)]
pub struct TlsIdentity {
    /// The certificate, then its issuers.
    pub certificates: Vec<CertificateDer<'static>>,
    /// The certificate's private key.
    pub key: PrivateKeyDer<'static>,
}

impl Clone for TlsIdentity {
    fn clone(&self) -> TlsIdentity {
        TlsIdentity { certificates: self.certificates.clone(), key: self.key.clone_key() }
    }
}

impl TlsIdentity {
    /// Reads the certificate file and the key file, which must match. The certificates may be in
    /// any order.
    pub fn read(certificate: &Path, key: &Path) -> Result<TlsIdentity, TlsFileError> {
        let all = read_certificates(certificate)?;
        let private = read_private_key(key)?;
        let signer = crypto_provider().key_provider.load_private_key(private.clone_key());
        let Some(public) = signer.as_ref().ok().and_then(|signer| signer.public_key()) else {
            let text = "the private key is corrupt, or of an unsupported type: use RSA with 2048 \
                        to 4096 bits, ECDSA with P-256 or P-384, or Ed25519";
            return Err(TlsFileError::new(key, text));
        };
        let has_key = |one: &CertificateDer<'_>| {
            EndEntityCert::try_from(one).is_ok_and(|one| one.subject_public_key_info() == public)
        };
        let shown = certificate.display();
        let Some(own) = all.iter().position(has_key) else {
            let other_key = format!("it is not the key of the certificate in {shown}");
            return Err(match EndEntityCert::try_from(&all[0]) {
                Ok(_) => TlsFileError::new(key, other_key),
                Err(error) => TlsFileError::new(certificate, explain_parse_error(&error)),
            });
        };
        let number = own + 1;
        let certificates = chain::order_chain(all, own).map_err(|reason| match reason {
            ChainOrderError::KeyCertificateIsIssuer => {
                let text = format!(
                    "it is the key of a CA, certificate {number} in {shown}: specify the key of \
                     the certificate that this CA issued"
                );
                TlsFileError::new(key, text)
            }
            ChainOrderError::UnrelatedCertificates => {
                let text = format!(
                    "the key belongs to certificate {number}, and the others are not its chain: \
                     put it first, followed by its issuers"
                );
                TlsFileError::new(certificate, text)
            }
        })?;
        Ok(TlsIdentity { certificates, key: private })
    }
}

fn explain_parse_error(error: &webpki::Error) -> String {
    match error {
        webpki::Error::UnsupportedCertVersion => {
            "the certificate is X.509 version 1, which has no subject alternative names: issue it \
             again with extensions, as in `openssl x509 -req -extfile FILE`"
                .to_owned()
        }
        webpki::Error::UnsupportedCriticalExtension => {
            "the certificate has an unsupported critical extension: issue it again without it"
                .to_owned()
        }
        other => format!("the certificate is corrupt ({other}): copy the file again"),
    }
}

/// Reads all certificates of a file. There is at least one.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsFileError> {
    pem::parse_certificates(&read_file(path)?).map_err(|reason| TlsFileError::new(path, reason))
}

/// Reads the first private key of a file.
pub fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsFileError> {
    pem::parse_private_key(&read_file(path)?).map_err(|reason| TlsFileError::new(path, reason))
}

/// Reads the CA certificates of a file, or of the system ([`SYSTEM_CAS`]).
pub fn read_trusted_cas(path: &Path) -> Result<RootCertStore, TlsFileError> {
    if path == Path::new(SYSTEM_CAS) {
        return system_trusted_cas();
    }
    build_root_store(path, read_certificates(path)?)
}

/// Builds a root store from these certificates. `path` is their file, for errors.
pub fn build_root_store(
    path: &Path,
    certificates: impl IntoIterator<Item = CertificateDer<'static>>,
) -> Result<RootCertStore, TlsFileError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate).map_err(|error| TlsFileError::new(path, error.to_string()))?;
    }
    Ok(roots)
}

fn system_trusted_cas() -> Result<RootCertStore, TlsFileError> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() {
        let reason = found.errors.first().map_or_else(String::new, |error| format!(" ({error})"));
        let text = format!(
            "this system has no trusted CA certificates{reason}: install the package ca-certificates, \
             or specify a file"
        );
        return Err(TlsFileError::new(Path::new(SYSTEM_CAS), text));
    }
    Ok(roots)
}

fn read_file(path: &Path) -> Result<Vec<u8>, TlsFileError> {
    std::fs::read(path).map_err(|error| TlsFileError::new(path, format!("cannot read it: {error}")))
}
