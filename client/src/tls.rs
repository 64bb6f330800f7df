//! How a client connects with TLS.

use crate::error::{Error, Result};
use ringmq_tls::TlsConnector;
use ringmq_tls::files::{self, SYSTEM_CAS, TlsIdentity};
use std::path::{Path, PathBuf};

/// TLS for [`ClientBuilder::tls`](crate::ClientBuilder::tls): the CAs that the client trusts, and
/// its own certificate.
///
/// Servers must show a certificate for the host that the client dials. The files are read when the
/// client connects.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Tls {
    /// The CA file. With `None`, the last certificate of the client's own file is trusted.
    ca_file: Option<PathBuf>,
    certificate: Option<(PathBuf, PathBuf)>,
    server_name: Option<String>,
}

impl Tls {
    /// Trusts the CAs in the system trust store.
    pub fn system() -> Tls {
        Tls::ca_file(SYSTEM_CAS)
    }

    /// Trusts the CA certificates in this file (PEM).
    pub fn ca_file(path: impl Into<PathBuf>) -> Tls {
        Tls { ca_file: Some(path.into()), certificate: None, server_name: None }
    }

    /// Presents this certificate to servers that ask for one (`tls_client_ca`): files with the
    /// certificate, followed by its CA chain, and with its private key (PEM).
    pub fn client_certificate(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Tls {
        self.certificate = Some((certificate.into(), key.into()));
        self
    }

    /// Expects certificates for this name instead of the host that is dialled. All servers of the
    /// cluster need it then.
    pub fn server_name(mut self, name: impl Into<String>) -> Tls {
        self.server_name = Some(name.into());
        self
    }

    /// Reads the environment, as [`Client::from_env`](crate::Client::from_env) does.
    /// `RINGMQ_TLS_CA` is the CA file, or `system`. `RINGMQ_TLS_CERT` and `RINGMQ_TLS_KEY` are the
    /// files of the client's certificate. Returns `None` if none of them is set: then there is no
    /// TLS.
    pub fn from_env() -> Result<Option<Tls>> {
        // An empty variable is as good as none.
        let named =
            |name| std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
        Tls::from_files(named("RINGMQ_TLS_CA"), named("RINGMQ_TLS_CERT"), named("RINGMQ_TLS_KEY"))
    }

    /// Creates the settings from these files, each of which is optional. Without a CA file, the
    /// last certificate in the client's own file is trusted. Returns `None` without any file.
    pub fn from_files(
        ca_file: Option<PathBuf>,
        certificate: Option<PathBuf>,
        key: Option<PathBuf>,
    ) -> Result<Option<Tls>> {
        let certificate = match (certificate, key) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => {
                let text = "the certificate of a client and its private key belong together: name both files";
                return Err(Error::invalid("connect", text));
            }
        };
        let is_any = ca_file.is_some() || certificate.is_some();
        Ok(is_any.then_some(Tls { ca_file, certificate, server_name: None }))
    }

    /// Reads the files.
    #[doc(hidden)]
    pub fn connector(&self) -> Result<TlsConnector> {
        let bad = |error: files::TlsFileError| {
            Error::invalid("connect", format!("the files for TLS cannot be used: {error}"))
        };
        let identity = match &self.certificate {
            Some((certificate, key)) => Some(TlsIdentity::read(certificate, key).map_err(bad)?),
            None => None,
        };
        let roots = match (&self.ca_file, &self.certificate, &identity) {
            (Some(path), ..) => files::read_trusted_cas(path),
            (None, Some((path, _)), Some(identity)) => {
                files::build_root_store(path, identity.certificates.last().cloned())
            }
            _ => files::read_trusted_cas(Path::new(SYSTEM_CAS)),
        };
        let connector = TlsConnector::new(roots.map_err(bad)?, identity);
        let connector = connector.map_err(|error| Error::invalid("connect", error))?;
        match &self.server_name {
            Some(name) => {
                connector.with_server_name(name).map_err(|error| Error::invalid("connect", error))
            }
            None => Ok(connector),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_needs_its_key_and_both_must_be_there() {
        let [a, b] = ["a", "b"].map(|path| Some(PathBuf::from(path)));
        assert_eq!(Tls::from_files(None, None, None).unwrap(), None);
        assert_eq!(Tls::from_files(a.clone(), None, None).unwrap(), Some(Tls::ca_file("a")));
        let error = Tls::from_files(None, a.clone(), None).unwrap_err().to_string();
        assert!(error.contains("belong together"), "{error}");
        let missing = Tls::from_files(None, a, b).unwrap().unwrap();
        let error = missing.connector().unwrap_err().to_string();
        assert!(error.contains("a: cannot read it"), "{error}");
    }
}
