//! Certificates as `ringmq generate certificates` makes them, and connections that use them.

use crate::cli::CliCommand;
use crate::process::ServerProcess;
use crate::wait::WAIT_TIMEOUT;
use ringmq::{Client, ErrorKind, Tls};
use ringmq_tls::files::{self, TlsIdentity};
use ringmq_tls::{BlockingStream, TlsConnector, TlsSession};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

/// A directory with a CA, and with server and client certificates.
#[derive(Debug, Clone)]
pub struct TestCertificates(PathBuf);

impl TestCertificates {
    /// Generates certificates in this directory, for the local host and `hosts`.
    pub fn new(directory: &Path, hosts: &[SocketAddr]) -> TestCertificates {
        TestCertificates::generate_command(directory, hosts).succeeds();
        TestCertificates(directory.to_owned())
    }

    /// Uses the existing certificates in this directory.
    pub fn from_directory(directory: &Path) -> TestCertificates {
        TestCertificates(directory.to_owned())
    }

    /// The command `ringmq generate certificates`.
    pub fn generate_command(directory: &Path, hosts: &[SocketAddr]) -> CliCommand {
        let hosts = hosts.iter().map(|host| format!("--host={}", host.ip()));
        CliCommand::new("generate certificates").arg(directory).args(hosts)
    }

    /// The path of a certificate or key file.
    pub fn path(&self, file: &str) -> PathBuf {
        self.0.join(file)
    }

    /// A server's TLS flags. With `mutual_tls`, clients must present a certificate.
    pub fn server_flags(&self, mutual_tls: bool) -> Vec<String> {
        let flag = |name: &str, file: &str| format!("--{name}={}", self.path(file).display());
        let mut flags = vec![flag("tls-cert", "server.pem"), flag("tls-key", "server.key")];
        flags.extend(mutual_tls.then(|| flag("tls-client-ca", "ca.pem")));
        flags
    }

    /// Client TLS settings that trust the CA, without a client certificate.
    pub fn client_tls(&self) -> Tls {
        Tls::ca_file(self.path("ca.pem"))
    }

    /// Client TLS settings with a client certificate.
    pub fn client_mtls(&self) -> Tls {
        self.client_tls().client_certificate(self.path("client.pem"), self.path("client.key"))
    }

    /// Opens a TLS connection that trusts the CA, and presents the certificate of `client`, if any.
    pub fn connect_tls(
        &self,
        address: SocketAddr,
        client: Option<&TestCertificates>,
    ) -> io::Result<BlockingStream> {
        let socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
        BlockingStream::new(socket, Some(self.session(address, client)))
    }

    /// Creates a client's TLS session for `address`.
    pub fn session(&self, address: SocketAddr, client: Option<&TestCertificates>) -> TlsSession {
        self.connector(client).new_session(&address.to_string()).expect("a session")
    }

    /// Creates a TLS connector that trusts the CA, with an optional client certificate.
    pub fn connector(&self, client: Option<&TestCertificates>) -> TlsConnector {
        let roots = files::read_trusted_cas(&self.path("ca.pem")).expect("an authority");
        let read = |certificates: &TestCertificates| {
            TlsIdentity::read(&certificates.path("client.pem"), &certificates.path("client.key"))
        };
        let connector =
            TlsConnector::new(roots, client.map(read).transpose().expect("a certificate"));
        connector.expect("it can be trusted")
    }

    /// Fetches a server's `/metrics` over HTTPS.
    pub fn metrics(&self, server: &ServerProcess) -> String {
        let address = server.ready_line_value("http").parse().expect("an address");
        let mut stream = self.connect_tls(address, None).expect("it serves HTTPS");
        let request = b"GET /metrics HTTP/1.1\r\nHost: tests\r\nConnection: close\r\n\r\n";
        stream.write_all(request).and_then(|()| stream.flush()).expect("it reads");
        let mut text = String::new();
        stream.read_to_string(&mut text).expect("it responds");
        text
    }
}

/// Connects to a name server.
pub async fn connect(namesrv: SocketAddr, tls: impl Into<Option<Tls>>) -> ringmq::Result<Client> {
    Client::builder(namesrv.to_string()).tls(tls).connect().await
}

/// Asserts a non-retryable `Denied` error whose text contains these words.
pub fn assert_denied<T>(result: ringmq::Result<T>, words: &[&str]) {
    let error = result.err().expect("they do not agree");
    assert!(error.kind() == ErrorKind::Denied && !error.is_retryable(), "{error:?}");
    for word in words {
        assert!(error.to_string().contains(word), "{error} does not say {word:?}");
    }
}
