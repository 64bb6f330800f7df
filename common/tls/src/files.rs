//! Files with certificates and private keys, in PEM.

use crate::provider;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{Error, InconsistentKeys, RootCertStore};
use std::path::{Path, PathBuf};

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
    /// Reads both files, which must fit together.
    pub fn read(certificate: &Path, key: &Path) -> Result<Identity, BadFile> {
        let certificates = certificates(certificate)?;
        let private = PrivateKeyDer::from_pem_file(key).map_err(|error| match error {
            pem::Error::NoItemsFound => {
                BadFile::new(key, "it has no private key without a password")
            }
            error => unreadable(key, error),
        })?;
        let identity = Identity { certificates, key: private };
        let Identity { certificates, key: private } = identity.clone();
        match CertifiedKey::from_der(certificates, private, &provider()) {
            Ok(_) => Ok(identity),
            Err(Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
                let text =
                    format!("it is not the key of the certificate in {}", certificate.display());
                Err(BadFile::new(key, text))
            }
            Err(error) => Err(BadFile::new(key, error.to_string())),
        }
    }
}

/// Reads all certificates of a file. There is at least one.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, BadFile> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let certificates = read.map_err(|error| unreadable(path, error))?;
    if certificates.is_empty() {
        return Err(BadFile::new(
            path,
            "it has no certificate (PEM, with -----BEGIN CERTIFICATE-----)",
        ));
    }
    Ok(certificates)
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

fn unreadable(path: &Path, error: pem::Error) -> BadFile {
    match error {
        pem::Error::Io(error) => BadFile::new(path, format!("cannot read it: {error}")),
        error => BadFile::new(path, format!("it is not PEM: {error}")),
    }
}
