//! A server's TLS configuration: for incoming connections, and for its own connections to other
//! servers.
//!
//! Invariants:
//! - unusable files are an error at startup. On reload they are logged, and change nothing;
//! - changed files are reloaded once they have been stable for `RELOAD_POLL_INTERVAL`, because
//!   certificate and key are written one after the other.

use crate::settings::ConfigError;
use ringmq_access::handshake::Credentials;
use ringmq_tls::files::{self, TlsFileError, TlsIdentity};
use ringmq_tls::rustls::pki_types::CertificateDer;
use ringmq_tls::rustls::server::WebPkiClientVerifier;
use ringmq_tls::rustls::{self, ServerConfig};
use ringmq_tls::{IS_A_CA, MaybeTlsStream, TlsConnector, VERSIONS, crypto_provider};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tokio::net::TcpStream;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// How often the files are checked for changes.
const RELOAD_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Loading a certificate that expires within this time logs a warning.
const EXPIRY_WARNING_S: i64 = 14 * 24 * 3600;

/// The certificate, key and CA files in a server's settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// `tls_cert`: the server's certificate, then its issuers.
    pub cert: Option<PathBuf>,
    /// `tls_key`: its private key.
    pub key: Option<PathBuf>,
    /// `tls_client_ca`: the CAs that client certificates must be signed by.
    pub client_ca: Option<PathBuf>,
    /// `tls_client_optional`: clients may also connect without a certificate.
    pub client_optional: bool,
    /// `tls_ca`: CAs that this server trusts when it connects to others.
    pub ca: Option<PathBuf>,
}

/// The paths of [`TlsFiles`], once certificate and key are known to be set.
#[derive(Debug)]
struct TlsPaths {
    cert: PathBuf,
    key: PathBuf,
    client_ca: Option<PathBuf>,
    client_optional: bool,
    ca: Option<PathBuf>,
    audience: TlsAudience,
}

/// The kind of clients that connect, which decides TLS versions and certificate checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TlsAudience {
    RingMq,
    /// Browser users can accept certificates that RingMQ's clients reject.
    Browsers,
    /// Clients of other protocols. Some know only TLS 1.2, and some accept any certificate.
    OtherProtocols,
}

/// A server's TLS configuration, which is reloaded when its files change.
#[derive(Debug)]
pub struct ServerTls {
    paths: TlsPaths,
    loaded: RwLock<LoadedTlsConfig>,
}

/// The TLS configurations built from one version of the files.
#[derive(Debug, Clone)]
struct LoadedTlsConfig {
    server: Arc<ServerConfig>,
    /// For the HTTP port: requires no client certificate.
    http: Arc<ServerConfig>,
    connector: TlsConnector,
    /// Expiry of the certificate, in seconds since 1970.
    expiry_unix_s: i64,
    file_stamps: FileChangeStamps,
}

/// Detects changed files: inode, length and modification time of each.
type FileChangeStamps = Vec<Option<(u64, u64, i64, i64)>>;

fn setting_error(key: &'static str, reason: impl ToString) -> ConfigError {
    ConfigError::Rejected { key, reason: reason.to_string() }
}

fn file_error_for(key: &'static str) -> impl Fn(TlsFileError) -> ConfigError {
    move |bad| setting_error(key, bad)
}

impl ServerTls {
    /// Reads the files. Returns `None` if the settings name no certificate.
    pub fn load(files: TlsFiles) -> Result<Option<Arc<ServerTls>>, ConfigError> {
        ServerTls::load_for(files, TlsAudience::RingMq)
    }

    /// Like [`ServerTls::load`], for a web server, whose certificate may be that of a CA, or name no
    /// host.
    pub fn load_for_browsers(files: TlsFiles) -> Result<Option<Arc<ServerTls>>, ConfigError> {
        ServerTls::load_for(files, TlsAudience::Browsers)
    }

    /// Like [`ServerTls::load_for_browsers`], for a gateway, whose certificate may also have expired.
    pub fn load_for_gateway(files: TlsFiles) -> Result<Option<Arc<ServerTls>>, ConfigError> {
        ServerTls::load_for(files, TlsAudience::OtherProtocols)
    }

    fn load_for(
        files: TlsFiles,
        audience: TlsAudience,
    ) -> Result<Option<Arc<ServerTls>>, ConfigError> {
        let (cert, key) = match (files.cert, files.key) {
            (Some(cert), Some(key)) => (cert, key),
            (Some(_), None) => {
                return Err(setting_error("tls_key", "it belongs to tls_cert: set both"));
            }
            (None, Some(_)) => {
                return Err(setting_error("tls_cert", "it belongs to tls_key: set both"));
            }
            (None, None) if files.client_ca.is_some() => {
                return Err(setting_error(
                    "tls_client_ca",
                    "it has no effect without tls_cert and tls_key",
                ));
            }
            (None, None) if files.ca.is_some() => {
                return Err(setting_error(
                    "tls_ca",
                    "it has no effect without tls_cert and tls_key",
                ));
            }
            (None, None) => return Ok(None),
        };
        let TlsFiles { client_ca, client_optional, ca, .. } = files;
        let paths = TlsPaths { cert, key, client_ca, client_optional, ca, audience };
        let loaded = RwLock::new(paths.load(true)?);
        Ok(Some(Arc::new(ServerTls { paths, loaded })))
    }

    fn loaded(&self) -> LoadedTlsConfig {
        self.loaded.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the settings for connections of clients and other servers.
    pub fn server_config(&self) -> Arc<ServerConfig> {
        self.loaded().server
    }

    /// Returns the settings for metrics and health, which are served to clients without a certificate.
    pub fn http_config(&self) -> Arc<ServerConfig> {
        self.loaded().http
    }

    /// Returns the connector for connections to other servers. It presents this server's
    /// certificate.
    pub fn connector(&self) -> TlsConnector {
        self.loaded().connector
    }

    /// When the certificate expires, in seconds since 1970.
    pub fn certificate_expiry_unix_s(&self) -> i64 {
        self.loaded().expiry_unix_s
    }

    /// Reloads the files whenever they have changed. Runs as long as it is polled.
    pub async fn watch_files(&self) {
        let mut seen = self.loaded().file_stamps;
        let mut tried = seen.clone();
        loop {
            tokio::time::sleep(RELOAD_POLL_INTERVAL).await;
            let now = self.paths.stamps();
            let is_stable = std::mem::replace(&mut seen, now) == seen;
            if is_stable && seen != tried {
                tried.clone_from(&seen);
                self.reload();
            }
        }
    }

    fn reload(&self) {
        match self.paths.load(false) {
            Ok(loaded) => {
                tracing::info!(expires = loaded.expiry_unix_s, "the certificate was read again");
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

impl TlsPaths {
    fn stamps(&self) -> FileChangeStamps {
        let stamp = |path: &PathBuf| {
            let metadata = std::fs::metadata(path).ok()?;
            Some((metadata.ino(), metadata.len(), metadata.mtime(), metadata.mtime_nsec()))
        };
        let all = [Some(&self.cert), Some(&self.key), self.client_ca.as_ref(), self.ca.as_ref()];
        all.into_iter().flatten().map(stamp).collect()
    }

    fn load(&self, is_startup: bool) -> Result<LoadedTlsConfig, ConfigError> {
        // Taken before the files are read, so that a concurrent change is detected later.
        let stamps = self.stamps();
        let identity = TlsIdentity::read(&self.cert, &self.key).map_err(|bad| {
            setting_error(if bad.path == self.cert { "tls_cert" } else { "tls_key" }, bad)
        })?;
        let (_, own) = X509Certificate::from_der(&identity.certificates[0]).map_err(|error| {
            setting_error("tls_cert", format!("{}: no certificate: {error}", self.cert.display()))
        })?;
        let expiry = own.validity().not_after.timestamp();
        match check_validity_period(&self.cert, &own) {
            Err(expired) if self.audience == TlsAudience::OtherProtocols && is_startup => {
                tracing::warn!("{expired}");
            }
            checked => checked?,
        }
        if self.audience == TlsAudience::RingMq {
            check_usable_as_server_cert(&self.cert, &own)?;
        }
        warn_if_world_readable(&self.key);
        let clients = match &self.client_ca {
            None => None,
            Some(path) => {
                let roots = Arc::new(
                    files::read_trusted_cas(path).map_err(file_error_for("tls_client_ca"))?,
                );
                let mut verifier =
                    WebPkiClientVerifier::builder_with_provider(roots, crypto_provider());
                if self.client_optional {
                    verifier = verifier.allow_unauthenticated();
                }
                Some(verifier.build().map_err(|error| setting_error("tls_client_ca", error))?)
            }
        };
        let trusted_cas = match &self.ca {
            Some(path) => files::read_trusted_cas(path).map_err(file_error_for("tls_ca"))?,
            // The last certificate is the CA's, or is self-signed.
            None => {
                let last = identity.certificates.last().cloned();
                files::build_root_store(&self.cert, last).map_err(file_error_for("tls_cert"))?
            }
        };
        let versions = if self.audience == TlsAudience::OtherProtocols {
            rustls::ALL_VERSIONS
        } else {
            VERSIONS
        };
        let server = server_config(&identity, versions, clients)?;
        let http = server_config(&identity, VERSIONS, None)?;
        let connector = TlsConnector::new(trusted_cas, Some(identity));
        let connector = connector.map_err(|error| setting_error("tls_cert", error))?;
        Ok(LoadedTlsConfig { server, http, connector, expiry_unix_s: expiry, file_stamps: stamps })
    }
}

fn server_config(
    identity: &TlsIdentity,
    versions: &[&'static rustls::SupportedProtocolVersion],
    clients: Option<Arc<dyn rustls::server::danger::ClientCertVerifier>>,
) -> Result<Arc<ServerConfig>, ConfigError> {
    let TlsIdentity { certificates, key } = identity.clone();
    let builder =
        ServerConfig::builder_with_provider(crypto_provider()).with_protocol_versions(versions);
    let builder = builder.map_err(|error| setting_error("tls_cert", error))?;
    let builder = match clients {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    let config = builder.with_single_cert(certificates, key);
    let mut config = config.map_err(|error| setting_error("tls_cert", error))?;
    // Connections are long-lived, so session resumption is not needed.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Rejects a certificate that no client would accept from a server.
fn check_usable_as_server_cert(
    path: &Path,
    certificate: &X509Certificate<'_>,
) -> Result<(), ConfigError> {
    let problem = if certificate.is_ca() {
        IS_A_CA
    } else if matches!(certificate.subject_alternative_name(), Ok(None)) {
        "has no subject alternative name, and clients ignore the common name: issue it again with \
         the server's host names, as in `subjectAltName=DNS:HOST,IP:ADDRESS`"
    } else {
        return Ok(());
    };
    Err(setting_error("tls_cert", format!("{}: the certificate {problem}", path.display())))
}

/// Rejects an expired certificate, as every client would.
fn check_validity_period(path: &Path, parsed: &X509Certificate<'_>) -> Result<(), ConfigError> {
    let shown = path.display();
    let begins = parsed.validity().not_before.timestamp();
    let expiry = parsed.validity().not_after.timestamp();
    let now = ringmq_units::wall_ms() / 1000;
    let until = &parsed.validity().not_after;
    if expiry <= now {
        let text = format!("{shown}: the certificate expired on {until}: renew it");
        return Err(setting_error("tls_cert", text));
    }
    if begins > now {
        let from = &parsed.validity().not_before;
        tracing::warn!(
            "{shown}: clients refuse the certificate before {from}: is this host's clock right?"
        );
    }
    if expiry - now < EXPIRY_WARNING_S {
        tracing::warn!("{shown}: the certificate expires on {until}: renew it soon");
    }
    Ok(())
}

/// Warns if the private key is world-readable. It is still used: secrets mounted into containers
/// often have such permissions.
fn warn_if_world_readable(key: &Path) {
    if let Ok(metadata) = std::fs::metadata(key)
        && metadata.permissions().mode() & 0o004 != 0
    {
        let key = key.display();
        tracing::warn!("{key}: every user of this host can read the private key: chmod 600 {key}");
    }
}

/// Returns the name in a certificate: its common name, or else the first host or URI that it is for.
pub fn certificate_name(certificate: &CertificateDer<'_>) -> Option<String> {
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
pub struct PeerDialer(Option<Arc<ServerTls>>, Option<Credentials>);

impl PeerDialer {
    /// Creates a dialer without credentials. Without `tls`, connections are not encrypted.
    pub fn new(tls: Option<Arc<ServerTls>>) -> PeerDialer {
        PeerDialer(tls, None)
    }

    /// Returns this dialer with the credentials of the cluster key.
    #[must_use]
    pub fn with_credentials(self, credentials: Option<Credentials>) -> PeerDialer {
        PeerDialer(self.0, credentials)
    }

    /// Returns the name and password of servers, if there is a cluster key.
    pub fn credentials(&self) -> Option<&Credentials> {
        self.1.as_ref()
    }

    /// Returns the server's TLS configuration, if TLS is on.
    pub fn tls(&self) -> Option<&Arc<ServerTls>> {
        self.0.as_ref()
    }

    /// Reloads the TLS files when they change, if TLS is on. See [`ServerTls::watch_files`].
    pub async fn watch_tls_files(&self) {
        if let Some(tls) = &self.0 {
            tls.watch_files().await;
        }
    }

    /// Returns the TLS connector, if connections are encrypted.
    pub fn connector(&self) -> Option<TlsConnector> {
        self.0.as_ref().map(|tls| tls.connector())
    }

    /// Performs the TLS handshake, if TLS is on. The peer's certificate must be for the host of
    /// `address` (host:port). Errors that need an operator say how to fix them.
    pub async fn tls_handshake_if_enabled(
        &self,
        address: &str,
        socket: TcpStream,
    ) -> io::Result<MaybeTlsStream> {
        let Some(connector) = self.connector() else {
            return Ok(MaybeTlsStream::new(socket, None));
        };
        let connected = connector.connect(address, socket).await;
        connected.map_err(with_tls_explanation)
    }
}

/// Replaces the message of a TLS configuration error by an explanation.
pub fn with_tls_explanation(error: io::Error) -> io::Error {
    match ringmq_tls::explain_error(&error) {
        Some(text) => io::Error::new(error.kind(), text),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, date_time_ymd};

    /// Writes a self-signed certificate and its key.
    fn write_self_signed(
        directory: &Path,
        change: impl FnOnce(&mut CertificateParams),
    ) -> TlsFiles {
        let mut params = CertificateParams::new(["here".to_owned()]).unwrap();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let cert = directory.join("cert.pem");
        let key_path = directory.join("key.pem");
        std::fs::write(&cert, params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(&key_path, key.serialize_pem()).unwrap();
        TlsFiles { cert: Some(cert), key: Some(key_path), ..TlsFiles::default() }
    }

    #[test]
    fn unusable_files_are_rejected_with_the_reason() {
        let directory = tempfile::tempdir().unwrap();
        let good = write_self_signed(directory.path(), |_| {});
        assert!(ServerTls::load(good.clone()).unwrap().unwrap().certificate_expiry_unix_s() > 0);
        assert!(ServerTls::load(TlsFiles::default()).unwrap().is_none());
        let load_error = |files: TlsFiles| ServerTls::load(files).unwrap_err().to_string();
        let alone = load_error(TlsFiles { key: None, ..good.clone() });
        assert!(alone.contains("tls_key: it belongs to tls_cert"), "{alone}");
        let useless = load_error(TlsFiles { client_ca: good.cert.clone(), ..TlsFiles::default() });
        assert!(useless.contains("tls_client_ca: it has no effect"), "{useless}");
        let swapped = load_error(TlsFiles { cert: good.key.clone(), ..good.clone() });
        assert!(
            swapped.contains("tls_cert") && swapped.contains("has no certificate"),
            "{swapped}"
        );
        let missing = load_error(TlsFiles { ca: Some("nowhere.pem".into()), ..good.clone() });
        assert!(missing.contains("tls_ca: nowhere.pem: cannot read it"), "{missing}");
        let old = write_self_signed(directory.path(), |params| {
            params.not_after = date_time_ymd(2020, 1, 1)
        });
        let expired = load_error(old);
        assert!(expired.contains("expired on") && expired.contains("2020"), "{expired}");
    }

    #[test]
    fn a_certificate_has_the_name_of_its_owner() {
        let name = |change: fn(&mut CertificateParams)| {
            let mut params = CertificateParams::new(["here".to_owned()]).unwrap();
            params.distinguished_name = DistinguishedName::new();
            change(&mut params);
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            certificate_name(certificate.der())
        };
        let common = name(|params| params.distinguished_name.push(DnType::CommonName, "billing"));
        assert_eq!(common.as_deref(), Some("billing"));
        assert_eq!(name(|_| {}).as_deref(), Some("here"));
        assert_eq!(name(|params| params.subject_alt_names.clear()), None);
        assert_eq!(certificate_name(&CertificateDer::from(vec![1, 2, 3])), None);
    }
}
