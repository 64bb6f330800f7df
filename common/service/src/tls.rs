//! A server's certificate: for those who connect to it, and for its own connections to other servers.
//!
//! Invariants:
//! - files that cannot be used are refused at the start. Later they change nothing, and are reported;
//! - changed files are read once they have rested for `LOOK`, because certificate and key are written
//!   one after the other.

use crate::settings::ConfigError;
use ringmq_access::exchange::Credentials;
use ringmq_tls::files::{self, BadFile, Identity};
use ringmq_tls::rustls::pki_types::CertificateDer;
use ringmq_tls::rustls::server::WebPkiClientVerifier;
use ringmq_tls::rustls::{self, ServerConfig};
use ringmq_tls::{Connector, IS_A_CA, Stream, VERSIONS, provider};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::TcpStream;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// How often the files are looked at.
const LOOK: Duration = Duration::from_secs(1);
/// A certificate that expires sooner is reported when it is read.
const SOON_S: i64 = 14 * 24 * 3600;

/// The files in a server's settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// `tls_cert`: the server's certificate, then those that vouch for it.
    pub cert: Option<PathBuf>,
    /// `tls_key`: its private key.
    pub key: Option<PathBuf>,
    /// `tls_client_ca`: authorities whose certificates clients must show.
    pub client_ca: Option<PathBuf>,
    /// `tls_client_optional`: clients may also come without one.
    pub client_optional: bool,
    /// `tls_ca`: authorities that this server trusts when it connects to others.
    pub ca: Option<PathBuf>,
}

/// The same, when there is a certificate.
#[derive(Debug)]
struct Paths {
    cert: PathBuf,
    key: PathBuf,
    client_ca: Option<PathBuf>,
    client_optional: bool,
    ca: Option<PathBuf>,
    audience: Audience,
}

/// Who connects to a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Audience {
    RingMq,
    /// Their users can accept certificates that RingMQ's clients refuse.
    Browsers,
    /// Clients of other protocols. Some know only TLS 1.2, and some accept any certificate.
    Foreign,
}

/// See the module.
#[derive(Debug)]
pub struct Tls {
    paths: Paths,
    loaded: RwLock<Loaded>,
}

/// What the files say.
#[derive(Debug, Clone)]
struct Loaded {
    server: Arc<ServerConfig>,
    /// Without a certificate of the client.
    http: Arc<ServerConfig>,
    connector: Connector,
    /// In seconds since 1970.
    expiry: i64,
    stamps: Stamps,
}

/// Tells files from their earlier versions: inode, length, and time of the last change.
type Stamps = Vec<Option<(u64, u64, i64, i64)>>;

fn refused(key: &'static str, reason: impl ToString) -> ConfigError {
    ConfigError::Refused { key, reason: reason.to_string() }
}

fn at(key: &'static str) -> impl Fn(BadFile) -> ConfigError {
    move |bad| refused(key, bad)
}

impl Tls {
    /// Reads the files. Returns `None` if the settings name no certificate.
    pub fn load(files: TlsFiles) -> Result<Option<Arc<Tls>>, ConfigError> {
        Tls::load_for(files, Audience::RingMq)
    }

    /// The same for a web server, whose certificate may be that of a CA, or name no host.
    pub fn load_for_browsers(files: TlsFiles) -> Result<Option<Arc<Tls>>, ConfigError> {
        Tls::load_for(files, Audience::Browsers)
    }

    /// The same for a gateway, whose certificate may also have expired.
    pub fn load_for_gateway(files: TlsFiles) -> Result<Option<Arc<Tls>>, ConfigError> {
        Tls::load_for(files, Audience::Foreign)
    }

    fn load_for(files: TlsFiles, audience: Audience) -> Result<Option<Arc<Tls>>, ConfigError> {
        let (cert, key) = match (files.cert, files.key) {
            (Some(cert), Some(key)) => (cert, key),
            (Some(_), None) => return Err(refused("tls_key", "it belongs to tls_cert: set both")),
            (None, Some(_)) => return Err(refused("tls_cert", "it belongs to tls_key: set both")),
            (None, None) if files.client_ca.is_some() => {
                return Err(refused(
                    "tls_client_ca",
                    "it has no effect without tls_cert and tls_key",
                ));
            }
            (None, None) if files.ca.is_some() => {
                return Err(refused("tls_ca", "it has no effect without tls_cert and tls_key"));
            }
            (None, None) => return Ok(None),
        };
        let TlsFiles { client_ca, client_optional, ca, .. } = files;
        let paths = Paths { cert, key, client_ca, client_optional, ca, audience };
        let loaded = RwLock::new(paths.read(true)?);
        Ok(Some(Arc::new(Tls { paths, loaded })))
    }

    fn loaded(&self) -> Loaded {
        self.loaded.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the settings for connections of clients and other servers.
    pub fn server(&self) -> Arc<ServerConfig> {
        self.loaded().server
    }

    /// Returns the settings for metrics and health, which are served to clients without a certificate.
    pub fn http(&self) -> Arc<ServerConfig> {
        self.loaded().http
    }

    /// Returns what this server connects to others with. It shows them its own certificate.
    pub fn connector(&self) -> Connector {
        self.loaded().connector
    }

    /// When the certificate expires, in seconds since 1970.
    pub fn expiry(&self) -> i64 {
        self.loaded().expiry
    }

    /// Reads the files again whenever they have changed. Runs as long as it is polled.
    pub async fn follow(&self) {
        let mut seen = self.loaded().stamps;
        let mut tried = seen.clone();
        loop {
            tokio::time::sleep(LOOK).await;
            let now = self.paths.stamps();
            let rests = std::mem::replace(&mut seen, now) == seen;
            if rests && seen != tried {
                tried.clone_from(&seen);
                self.read_again();
            }
        }
    }

    fn read_again(&self) {
        match self.paths.read(false) {
            Ok(loaded) => {
                tracing::info!(expires = loaded.expiry, "the certificate was read again");
                *self.loaded.write().unwrap_or_else(PoisonError::into_inner) = loaded;
            }
            Err(error) => {
                tracing::warn!(
                    "the changed certificate was not loaded, and the previous one stays in use: \
                     {error}"
                );
            }
        }
    }
}

impl Paths {
    fn stamps(&self) -> Stamps {
        let stamp = |path: &PathBuf| {
            let found = std::fs::metadata(path).ok()?;
            Some((found.ino(), found.len(), found.mtime(), found.mtime_nsec()))
        };
        let all = [Some(&self.cert), Some(&self.key), self.client_ca.as_ref(), self.ca.as_ref()];
        all.into_iter().flatten().map(stamp).collect()
    }

    fn read(&self, is_first: bool) -> Result<Loaded, ConfigError> {
        // Before the files are read: a change in between is then found later.
        let stamps = self.stamps();
        let identity = Identity::read(&self.cert, &self.key).map_err(|bad| {
            refused(if bad.path == self.cert { "tls_cert" } else { "tls_key" }, bad)
        })?;
        let (_, own) = X509Certificate::from_der(&identity.certificates[0]).map_err(|error| {
            refused("tls_cert", format!("{}: no certificate: {error}", self.cert.display()))
        })?;
        let expiry = own.validity().not_after.timestamp();
        match check_times(&self.cert, &own) {
            Err(expired) if self.audience == Audience::Foreign && is_first => {
                tracing::warn!("{expired}");
            }
            checked => checked?,
        }
        if self.audience == Audience::RingMq {
            check_purpose(&self.cert, &own)?;
        }
        warn_of_readers(&self.key);
        let clients = match &self.client_ca {
            None => None,
            Some(path) => {
                let roots = Arc::new(files::authorities(path).map_err(at("tls_client_ca"))?);
                let mut verifier = WebPkiClientVerifier::builder_with_provider(roots, provider());
                if self.client_optional {
                    verifier = verifier.allow_unauthenticated();
                }
                Some(verifier.build().map_err(|error| refused("tls_client_ca", error))?)
            }
        };
        let authorities = match &self.ca {
            Some(path) => files::authorities(path).map_err(at("tls_ca"))?,
            // The last certificate is that of the authority, or vouches for itself.
            None => {
                let last = identity.certificates.last().cloned();
                files::trust(&self.cert, last).map_err(at("tls_cert"))?
            }
        };
        let versions =
            if self.audience == Audience::Foreign { rustls::ALL_VERSIONS } else { VERSIONS };
        let server = server_config(&identity, versions, clients)?;
        let http = server_config(&identity, VERSIONS, None)?;
        let connector = Connector::new(authorities, Some(identity));
        let connector = connector.map_err(|error| refused("tls_cert", error))?;
        Ok(Loaded { server, http, connector, expiry, stamps })
    }
}

fn server_config(
    identity: &Identity,
    versions: &[&'static rustls::SupportedProtocolVersion],
    clients: Option<Arc<dyn rustls::server::danger::ClientCertVerifier>>,
) -> Result<Arc<ServerConfig>, ConfigError> {
    let Identity { certificates, key } = identity.clone();
    let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(versions);
    let builder = builder.map_err(|error| refused("tls_cert", error))?;
    let builder = match clients {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    let config = builder.with_single_cert(certificates, key);
    let mut config = config.map_err(|error| refused("tls_cert", error))?;
    // Connections live long: nothing is kept of those that ended.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Refuses a certificate that no client would accept from a server.
fn check_purpose(path: &Path, certificate: &X509Certificate<'_>) -> Result<(), ConfigError> {
    let fault = if certificate.is_ca() {
        IS_A_CA
    } else if matches!(certificate.subject_alternative_name(), Ok(None)) {
        "has no subject alternative name, and clients ignore the common name: issue it again with \
         the server's host names, as in `subjectAltName=DNS:HOST,IP:ADDRESS`"
    } else {
        return Ok(());
    };
    Err(refused("tls_cert", format!("{}: the certificate {fault}", path.display())))
}

/// Refuses an expired certificate, which every client would refuse.
fn check_times(path: &Path, parsed: &X509Certificate<'_>) -> Result<(), ConfigError> {
    let shown = path.display();
    let (begins, expiry) =
        (parsed.validity().not_before.timestamp(), parsed.validity().not_after.timestamp());
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64;
    let until = &parsed.validity().not_after;
    if expiry <= now {
        let text = format!("{shown}: the certificate expired on {until}: renew it");
        return Err(refused("tls_cert", text));
    }
    if begins > now {
        let from = &parsed.validity().not_before;
        tracing::warn!(
            "{shown}: clients refuse the certificate before {from}: is this host's clock right?"
        );
    }
    if expiry - now < SOON_S {
        tracing::warn!("{shown}: the certificate expires on {until}: renew it soon");
    }
    Ok(())
}

/// A key that others can read is used nevertheless: secrets that are mounted into containers often
/// have such rights.
fn warn_of_readers(key: &Path) {
    if let Ok(found) = std::fs::metadata(key)
        && found.permissions().mode() & 0o004 != 0
    {
        let key = key.display();
        tracing::warn!("{key}: every user of this host can read the private key: chmod 600 {key}");
    }
}

/// Returns the name in a certificate: its common name, or else the first host or URI that it is for.
pub fn name_in(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let common = parsed.subject().iter_common_name().find_map(|name| name.as_str().ok());
    if let Some(name) = common.filter(|name| !name.is_empty()) {
        return Some(name.to_owned());
    }
    let others = parsed.subject_alternative_name().ok()??;
    others.value.general_names.iter().find_map(|name| match name {
        GeneralName::DNSName(name) | GeneralName::URI(name) => Some((*name).to_owned()),
        _ => None,
    })
}

/// How a server connects to others: with TLS if it has a certificate, and as a server of the cluster if
/// it has the cluster key.
#[derive(Debug, Clone, Default)]
pub struct Dial(Option<Arc<Tls>>, Option<Credentials>);

impl Dial {
    /// Without a certificate, nothing is encrypted.
    pub fn new(tls: Option<Arc<Tls>>) -> Dial {
        Dial(tls, None)
    }

    /// The same with the cluster key.
    #[must_use]
    pub fn with(self, credentials: Option<Credentials>) -> Dial {
        Dial(self.0, credentials)
    }

    /// Returns the name and password of servers, if there is a cluster key.
    pub fn credentials(&self) -> Option<&Credentials> {
        self.1.as_ref()
    }

    /// Returns the certificate.
    pub fn tls(&self) -> Option<&Arc<Tls>> {
        self.0.as_ref()
    }

    /// See [`Tls::follow`].
    pub async fn follow(&self) {
        if let Some(tls) = &self.0 {
            tls.follow().await;
        }
    }

    /// Returns what begins sessions, if connections are encrypted.
    pub fn connector(&self) -> Option<Connector> {
        self.0.as_ref().map(|tls| tls.connector())
    }

    /// Exchanges keys on a connection to a server whose certificate must be for the host of `address`,
    /// which is host:port. A failure that only people can end says how.
    pub async fn secure(&self, address: &str, socket: TcpStream) -> io::Result<Stream> {
        let Some(connector) = self.connector() else { return Ok(Stream::new(socket, None)) };
        let connected = connector.connect(address, socket).await;
        connected.map_err(explained)
    }
}

/// Replaces a failure of TLS by what it means.
pub fn explained(error: io::Error) -> io::Error {
    match ringmq_tls::explain(&error) {
        Some(text) => io::Error::new(error.kind(), text),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, date_time_ymd};

    /// Writes a certificate that vouches for itself, and its key.
    fn write(folder: &Path, change: impl FnOnce(&mut CertificateParams)) -> TlsFiles {
        let mut params = CertificateParams::new(["here".to_owned()]).unwrap();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let (cert, key_path) = (folder.join("cert.pem"), folder.join("key.pem"));
        std::fs::write(&cert, params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(&key_path, key.serialize_pem()).unwrap();
        TlsFiles { cert: Some(cert), key: Some(key_path), ..TlsFiles::default() }
    }

    #[test]
    fn files_that_cannot_be_used_are_refused_with_the_reason() {
        let folder = tempfile::tempdir().unwrap();
        let good = write(folder.path(), |_| {});
        assert!(Tls::load(good.clone()).unwrap().unwrap().expiry() > 0);
        assert!(Tls::load(TlsFiles::default()).unwrap().is_none());
        let refused = |files: TlsFiles| Tls::load(files).unwrap_err().to_string();
        let alone = refused(TlsFiles { key: None, ..good.clone() });
        assert!(alone.contains("tls_key: it belongs to tls_cert"), "{alone}");
        let useless = refused(TlsFiles { client_ca: good.cert.clone(), ..TlsFiles::default() });
        assert!(useless.contains("tls_client_ca: it has no effect"), "{useless}");
        let swapped = refused(TlsFiles { cert: good.key.clone(), ..good.clone() });
        assert!(
            swapped.contains("tls_cert") && swapped.contains("has no certificate"),
            "{swapped}"
        );
        let missing = refused(TlsFiles { ca: Some("nowhere.pem".into()), ..good.clone() });
        assert!(missing.contains("tls_ca: nowhere.pem: cannot read it"), "{missing}");
        let old = write(folder.path(), |params| params.not_after = date_time_ymd(2020, 1, 1));
        let expired = refused(old);
        assert!(expired.contains("expired on") && expired.contains("2020"), "{expired}");
    }

    #[test]
    fn a_certificate_has_the_name_of_its_owner() {
        let name = |change: fn(&mut CertificateParams)| {
            let mut params = CertificateParams::new(["here".to_owned()]).unwrap();
            params.distinguished_name = DistinguishedName::new();
            change(&mut params);
            let made = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            name_in(made.der())
        };
        let common = name(|params| params.distinguished_name.push(DnType::CommonName, "billing"));
        assert_eq!(common.as_deref(), Some("billing"));
        assert_eq!(name(|_| {}).as_deref(), Some("here"));
        assert_eq!(name(|params| params.subject_alt_names.clear()), None);
        assert_eq!(name_in(&CertificateDer::from(vec![1, 2, 3])), None);
    }
}
