//! The client side of TLS connections.

use crate::files::TlsIdentity;
use crate::{MaybeTlsStream, TlsSession, VERSIONS, crypto_provider};
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use tokio::net::TcpStream;

/// Starts TLS sessions with servers. Clones share the configuration.
#[derive(Debug, Clone)]
pub struct TlsConnector {
    config: Arc<ClientConfig>,
    /// The name that server certificates must have, if not the host that is dialled.
    server_name: Option<ServerName<'static>>,
}

impl TlsConnector {
    /// Creates a connector that trusts these CAs, and presents `identity` to servers that request a
    /// client certificate.
    pub fn new(
        trusted_cas: RootCertStore,
        identity: Option<TlsIdentity>,
    ) -> Result<TlsConnector, rustls::Error> {
        let builder = ClientConfig::builder_with_provider(crypto_provider());
        let builder = builder.with_protocol_versions(VERSIONS)?.with_root_certificates(trusted_cas);
        let mut config = match identity {
            Some(TlsIdentity { certificates, key }) => {
                builder.with_client_auth_cert(certificates, key)?
            }
            None => builder.with_no_client_auth(),
        };
        // Connections are long-lived, and servers do not resume sessions.
        config.resumption = Resumption::disabled();
        Ok(TlsConnector { config: Arc::new(config), server_name: None })
    }

    /// Expects certificates for this host, whichever address is dialled.
    pub fn with_server_name(self, host: &str) -> io::Result<TlsConnector> {
        Ok(TlsConnector { server_name: Some(server_name(host)?), ..self })
    }

    /// Begins a session on a connection to `address`, which is host:port. The handshake is not done
    /// yet.
    pub fn new_session(&self, address: &str) -> io::Result<TlsSession> {
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => server_name(host_of(address))?,
        };
        let connection = ClientConnection::new(Arc::clone(&self.config), name);
        Ok(TlsSession::new(connection.map_err(io::Error::other)?.into()))
    }

    /// Performs the TLS handshake on a connection to `address`, which is host:port.
    pub async fn connect(&self, address: &str, socket: TcpStream) -> io::Result<MaybeTlsStream> {
        let mut stream = MaybeTlsStream::new(socket, Some(self.new_session(address)?));
        stream.handshake().await?;
        Ok(stream)
    }
}

/// Returns the host of host:port, without the brackets of IPv6.
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

/// Error: the host is neither a DNS name nor an IP address, so no certificate can match it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct InvalidServerName(String);

fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.to_owned()).map_err(|_| {
        let text = format!(
            "{host:?} is neither a host name nor an IP address, so no certificate can match it"
        );
        io::Error::new(ErrorKind::InvalidInput, InvalidServerName(text))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_of_an_address() {
        for (address, host) in
            [("a.b:1", "a.b"), ("127.0.0.1:1", "127.0.0.1"), ("[::1]:1", "::1"), ("plain", "plain")]
        {
            assert_eq!(host_of(address), host);
            assert!(server_name(host).is_ok());
        }
        assert!(server_name("a b").unwrap_err().to_string().contains("\"a b\""));
    }
}
