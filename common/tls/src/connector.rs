//! Begins connections to servers.

use crate::files::Identity;
use crate::{Session, Stream, VERSIONS, provider};
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use tokio::net::TcpStream;

/// See the module. Clones share everything.
#[derive(Debug, Clone)]
pub struct Connector {
    config: Arc<ClientConfig>,
    /// For whom certificates must be, if not for the host that is dialled.
    name: Option<ServerName<'static>>,
}

impl Connector {
    /// Trusts these authorities. Shows the certificate to servers that ask for one.
    pub fn new(
        authorities: RootCertStore,
        identity: Option<Identity>,
    ) -> Result<Connector, rustls::Error> {
        let builder = ClientConfig::builder_with_provider(provider());
        let builder = builder.with_protocol_versions(VERSIONS)?.with_root_certificates(authorities);
        let mut config = match identity {
            Some(Identity { certificates, key }) => {
                builder.with_client_auth_cert(certificates, key)?
            }
            None => builder.with_no_client_auth(),
        };
        // Connections live long, and servers keep nothing of those that ended.
        config.resumption = Resumption::disabled();
        Ok(Connector { config: Arc::new(config), name: None })
    }

    /// Expects certificates for this host, whichever address is dialled.
    pub fn named(self, host: &str) -> io::Result<Connector> {
        Ok(Connector { name: Some(server_name(host)?), ..self })
    }

    /// Begins a session on a connection to `address`, which is host:port. It still has to shake hands.
    pub fn session(&self, address: &str) -> io::Result<Session> {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => server_name(host_of(address))?,
        };
        let connection = ClientConnection::new(Arc::clone(&self.config), name);
        Ok(Session::new(connection.map_err(io::Error::other)?.into()))
    }

    /// Exchanges keys and certificates on a connection to `address`, which is host:port.
    pub async fn connect(&self, address: &str, socket: TcpStream) -> io::Result<Stream> {
        let mut stream = Stream::new(socket, Some(self.session(address)?));
        stream.shake_hands().await?;
        Ok(stream)
    }
}

/// Returns the host of host:port, without the brackets of IPv6.
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

/// No certificate can be for this host.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct BadName(String);

fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.to_owned()).map_err(|_| {
        let text = format!(
            "{host:?} is neither a host name nor an IP address, so no certificate can match it"
        );
        io::Error::new(ErrorKind::InvalidInput, BadName(text))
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
