//! The gateway's certificate. Every port takes connections with and without TLS. RocketMQ's clients check
//! no certificate unless they are told to, so a gateway without one makes its own.

use crate::config::Config;
use anyhow::{Context, ensure};
use ringmq_tls::files::Identity;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use std::sync::Arc;
use tokio_rustls::{TlsAcceptor, rustls};

/// First byte of a connection with TLS.
pub(crate) const FIRST: u8 = 22;

/// Accepts connections with TLS.
pub(crate) fn acceptor(config: &Config) -> anyhow::Result<TlsAcceptor> {
    let Identity { certificates, key } = match (&*config.tls_certificate, &*config.tls_key) {
        ("", "") => own().context("making a certificate")?,
        (certificate, key) => {
            ensure!(
                !certificate.is_empty() && !key.is_empty(),
                "tls_certificate and tls_key belong together: set both, or none"
            );
            let read = Identity::read(certificate.as_ref(), key.as_ref());
            read.context("tls_certificate and tls_key cannot be used")?
        }
    };
    // The other provider has key exchange that withstands quantum computers, and needs cmake.
    #[allow(deprecated)]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let server =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let server = server.with_no_client_auth().with_single_cert(certificates, key);
    let mut server = server.context("tls_certificate and tls_key do not fit together")?;
    server.alpn_protocols = vec![b"h2".to_vec(), b"mqtt".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(server)))
}

/// The same for MQTT, whose browsers cannot upgrade a connection of HTTP/2.
pub(crate) fn for_mqtt(acceptor: &TlsAcceptor) -> TlsAcceptor {
    let mut server = ServerConfig::clone(acceptor.config());
    server.alpn_protocols = vec![b"mqtt".to_vec(), b"http/1.1".to_vec()];
    TlsAcceptor::from(Arc::new(server))
}

fn own() -> anyhow::Result<Identity> {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der());
    let key = key.map_err(anyhow::Error::msg)?;
    Ok(Identity { certificates: vec![made.cert.der().clone()], key })
}
