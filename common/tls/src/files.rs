//! Files with certificates and private keys, in PEM or DER.

use crate::chain::{self, NoChain};
use crate::{pem, provider};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::{Path, PathBuf};
use webpki::EndEntityCert;

/// Instead of a file: the authorities that the system trusts.
pub const SYSTEM: &str = "system";

/// A file that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct BadFile {
    /// Which.
    pub path: PathBuf,
    /// Why, and what it should have.
    pub reason: String,
}

impl BadFile {
    fn new(path: &Path, reason: impl Into<String>) -> BadFile {
        BadFile { path: path.to_owned(), reason: reason.into() }
    }
}

/// A certificate with its private key.
#[derive(Debug)]
pub struct Identity {
    /// The certificate, then those that vouch for it.
    pub certificates: Vec<CertificateDer<'static>>,
    /// Its key.
    pub key: PrivateKeyDer<'static>,
}

impl Clone for Identity {
    fn clone(&self) -> Identity {
        Identity { certificates: self.certificates.clone(), key: self.key.clone_key() }
    }
}

impl Identity {
    /// Reads both files, which must fit together. The certificates may be in any order.
    pub fn read(certificate: &Path, key: &Path) -> Result<Identity, BadFile> {
        let all = certificates(certificate)?;
        let private = private_key(key)?;
        let signer = provider().key_provider.load_private_key(private.clone_key());
        let Some(public) = signer.as_ref().ok().and_then(|signer| signer.public_key()) else {
            let text = "the private key is corrupt, or of an unsupported type: use RSA with 2048 \
                        to 4096 bits, ECDSA with P-256 or P-384, or Ed25519";
            return Err(BadFile::new(key, text));
        };
        let has_key = |one: &CertificateDer<'_>| {
            EndEntityCert::try_from(one).is_ok_and(|one| one.subject_public_key_info() == public)
        };
        let shown = certificate.display();
        let Some(own) = all.iter().position(has_key) else {
            let other_key = format!("it is not the key of the certificate in {shown}");
            return Err(match EndEntityCert::try_from(&all[0]) {
                Ok(_) => BadFile::new(key, other_key),
                Err(error) => BadFile::new(certificate, unparsable(&error)),
            });
        };
        let number = own + 1;
        let certificates = chain::ordered(all, own).map_err(|why| match why {
            NoChain::IsIssuer => {
                let text = format!(
                    "it is the key of a CA, certificate {number} in {shown}: specify the key of \
                     the certificate that this CA issued"
                );
                BadFile::new(key, text)
            }
            NoChain::Unrelated => {
                let text = format!(
                    "the key belongs to certificate {number}, and the others are not its chain: \
                     put it first, followed by its issuers"
                );
                BadFile::new(certificate, text)
            }
        })?;
        Ok(Identity { certificates, key: private })
    }
}

fn unparsable(error: &webpki::Error) -> String {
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
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, BadFile> {
    pem::certificates(&bytes(path)?).map_err(|reason| BadFile::new(path, reason))
}

/// Reads the first private key of a file.
pub fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, BadFile> {
    pem::private_key(&bytes(path)?).map_err(|reason| BadFile::new(path, reason))
}

/// Reads the authorities of a file, or of the system ([`SYSTEM`]).
pub fn authorities(path: &Path) -> Result<RootCertStore, BadFile> {
    if path == Path::new(SYSTEM) {
        return system_authorities();
    }
    trust(path, certificates(path)?)
}

/// Trusts these certificates, which `path` has.
pub fn trust(
    path: &Path,
    certificates: impl IntoIterator<Item = CertificateDer<'static>>,
) -> Result<RootCertStore, BadFile> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate).map_err(|error| BadFile::new(path, error.to_string()))?;
    }
    Ok(roots)
}

fn system_authorities() -> Result<RootCertStore, BadFile> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() {
        let why = found.errors.first().map_or_else(String::new, |error| format!(" ({error})"));
        let text = format!(
            "this system has no trusted CA certificates{why}: install the package ca-certificates, \
             or specify a file"
        );
        return Err(BadFile::new(Path::new(SYSTEM), text));
    }
    Ok(roots)
}

fn bytes(path: &Path) -> Result<Vec<u8>, BadFile> {
    std::fs::read(path).map_err(|error| BadFile::new(path, format!("cannot read it: {error}")))
}
