//! The gateway's certificate, and the users in client certificates. Without `tls_required`, most
//! ports accept connections with and without TLS. RocketMQ's clients check no certificate unless
//! they are told to, so a gateway without one generates a self-signed one.

use crate::config::Config;
use anyhow::Context;
use ringmq_access::user::check_name;
use ringmq_service::tls::{ServerTls, TlsFiles, certificate_name};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{TlsAcceptor, rustls};

/// First byte of a connection with TLS.
const HANDSHAKE_BYTE: u8 = 22;

/// What a port offers with ALPN.
pub type AlpnProtocols = &'static [&'static str];
pub const ALPN_DEFAULT: AlpnProtocols = &["h2", "mqtt"];
pub const ALPN_HTTP: AlpnProtocols = &["http/1.1", "http/1.0"];
/// Without `h2`, because browsers cannot upgrade an HTTP/2 connection to WebSocket.
pub const ALPN_MQTT: AlpnProtocols = &["mqtt", "http/1.1"];

enum GatewayCertificate {
    /// From the settings; reloaded when its files change.
    Configured(Arc<ServerTls>),
    SelfSigned(Arc<ServerConfig>),
}

/// Accepts connections with TLS.
pub struct GatewayTlsAcceptor {
    certificate: GatewayCertificate,
    is_tls_required: bool,
    maps_certificates_to_users: bool,
}

impl GatewayTlsAcceptor {
    pub fn new(config: &Config) -> anyhow::Result<GatewayTlsAcceptor> {
        let file = |path: &str| (!path.is_empty()).then(|| PathBuf::from(path));
        let files = TlsFiles {
            cert: file(&config.tls_certificate),
            key: file(&config.tls_key),
            client_ca: file(&config.tls_client_ca),
            client_optional: config.tls_client_optional,
            ca: None,
        };
        let certificate = match ServerTls::load_for_gateway(files)? {
            Some(tls) => GatewayCertificate::Configured(tls),
            None => GatewayCertificate::SelfSigned(self_signed().context("making a certificate")?),
        };
        Ok(GatewayTlsAcceptor {
            certificate,
            is_tls_required: config.tls_required,
            maps_certificates_to_users: config.certificate_users,
        })
    }

    /// The certificate from the settings.
    pub fn configured_certificate(&self) -> Option<&Arc<ServerTls>> {
        match &self.certificate {
            GatewayCertificate::Configured(tls) => Some(tls),
            GatewayCertificate::SelfSigned(_) => None,
        }
    }

    /// Whether a connection that begins with this byte is encrypted. Fails if it is not, but TLS is
    /// required.
    pub fn is_encrypted(&self, first_byte: u8, port_needs_tls: bool) -> io::Result<bool> {
        if first_byte != HANDSHAKE_BYTE && (self.is_tls_required || port_needs_tls) {
            let text = "the client does not use TLS, and this port accepts only TLS";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(first_byte == HANDSHAKE_BYTE)
    }

    /// Does the handshake. Also returns the user that the client's certificate identifies.
    pub async fn accept<T: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: T,
        protocols: AlpnProtocols,
    ) -> io::Result<(TlsStream<T>, Option<Box<str>>)> {
        let mut server = match &self.certificate {
            GatewayCertificate::Configured(tls) => ServerConfig::clone(&tls.server_config()),
            GatewayCertificate::SelfSigned(server) => ServerConfig::clone(server),
        };
        server.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let stream = TlsAcceptor::from(Arc::new(server)).accept(stream).await?;
        let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        // `check_name` rejects the servers' own user name.
        let name = presented.filter(|_| self.maps_certificates_to_users).and_then(certificate_name);
        Ok((stream, name.filter(|name| check_name(name).is_ok()).map(String::into_boxed_str)))
    }
}

fn self_signed() -> anyhow::Result<Arc<ServerConfig>> {
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let key = PrivateKeyDer::try_from(generated.signing_key.serialize_der());
    let server = ServerConfig::builder_with_provider(ringmq_tls::crypto_provider());
    let server = server.with_safe_default_protocol_versions()?.with_no_client_auth();
    Ok(Arc::new(
        server.with_single_cert(
            vec![generated.cert.der().clone()],
            key.map_err(anyhow::Error::msg)?,
        )?,
    ))
}
