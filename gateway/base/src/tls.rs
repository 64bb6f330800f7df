//! The gateway's certificate, and what the certificates of clients say. Without `tls_required`, most ports
//! take connections with and without TLS. RocketMQ's clients check no certificate unless they are told to,
//! so a gateway without one makes its own.

use crate::config::Config;
use anyhow::Context;
use ringmq_access::user::check_name;
use ringmq_service::tls::{Tls, TlsFiles, name_in};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{TlsAcceptor, rustls};

/// First byte of a connection with TLS.
const FIRST: u8 = 22;

/// What a port offers with ALPN.
pub type Protocols = &'static [&'static str];
pub const ANY: Protocols = &["h2", "mqtt"];
pub const HTTP: Protocols = &["http/1.1", "http/1.0"];
/// Browsers cannot upgrade a connection of HTTP/2.
pub const MQTT: Protocols = &["mqtt", "http/1.1"];

enum Certificate {
    /// It is read again when its files change.
    Given(Arc<Tls>),
    SelfSigned(Arc<ServerConfig>),
}

/// Accepts connections with TLS.
pub struct Acceptor {
    certificate: Certificate,
    is_required: bool,
    has_users: bool,
}

impl Acceptor {
    pub fn new(config: &Config) -> anyhow::Result<Acceptor> {
        let file = |path: &str| (!path.is_empty()).then(|| PathBuf::from(path));
        let files = TlsFiles {
            cert: file(&config.tls_certificate),
            key: file(&config.tls_key),
            client_ca: file(&config.tls_client_ca),
            client_optional: config.tls_client_optional,
            ca: None,
        };
        let certificate = match Tls::load_for_gateway(files)? {
            Some(tls) => Certificate::Given(tls),
            None => Certificate::SelfSigned(self_signed().context("making a certificate")?),
        };
        Ok(Acceptor {
            certificate,
            is_required: config.tls_required,
            has_users: config.certificate_users,
        })
    }

    /// The certificate from the settings.
    pub fn given(&self) -> Option<&Arc<Tls>> {
        match &self.certificate {
            Certificate::Given(tls) => Some(tls),
            Certificate::SelfSigned(_) => None,
        }
    }

    /// Whether a connection that begins with this byte is encrypted. Fails if it would have to be.
    pub fn is_encrypted(&self, first: u8, port_needs_tls: bool) -> io::Result<bool> {
        if first != FIRST && (self.is_required || port_needs_tls) {
            let text = "the client does not use TLS, and this port accepts only TLS";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(first == FIRST)
    }

    /// Does the handshake. Also returns the user for whom the client's certificate stands.
    pub async fn accept<T: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: T,
        protocols: Protocols,
    ) -> io::Result<(TlsStream<T>, Option<Box<str>>)> {
        let mut server = match &self.certificate {
            Certificate::Given(tls) => ServerConfig::clone(&tls.server()),
            Certificate::SelfSigned(server) => ServerConfig::clone(server),
        };
        server.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let stream = TlsAcceptor::from(Arc::new(server)).accept(stream).await?;
        let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        // `check_name` refuses the name of servers.
        let name = shown.filter(|_| self.has_users).and_then(name_in);
        Ok((stream, name.filter(|name| check_name(name).is_ok()).map(String::into_boxed_str)))
    }
}

fn self_signed() -> anyhow::Result<Arc<ServerConfig>> {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der());
    let server = ServerConfig::builder_with_provider(ringmq_tls::provider());
    let server = server.with_safe_default_protocol_versions()?.with_no_client_auth();
    Ok(Arc::new(
        server.with_single_cert(vec![made.cert.der().clone()], key.map_err(anyhow::Error::msg)?)?,
    ))
}
