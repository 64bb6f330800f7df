//! Certificates as `ringmq generate certificates` makes them, and servers that use them.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::server::{BrokerOptions, PATIENCE, Process, binary};
use ringmq::{Client, ErrorKind, Tls};
use ringmq_tls::files::{self, Identity};
use ringmq_tls::{BlockingStream, Connector, Session};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// A folder with an authority, and with certificates for servers and clients.
#[derive(Debug, Clone)]
pub struct Certificates(PathBuf);

impl Certificates {
    /// Makes them in this folder, for this host and these.
    pub fn new(folder: &Path, hosts: &[SocketAddr]) -> Certificates {
        let output = Certificates::make(folder, hosts);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Certificates(folder.to_owned())
    }

    /// Those that are in this folder.
    pub fn at(folder: &Path) -> Certificates {
        Certificates(folder.to_owned())
    }

    /// Runs the command that makes them.
    pub fn make(folder: &Path, hosts: &[SocketAddr]) -> Output {
        let mut command = Command::new(binary("ringmq"));
        command.args(["generate", "certificates"]).arg(folder);
        for host in hosts {
            command.args(["--host", &host.ip().to_string()]);
        }
        command.output().expect("the command runs")
    }

    /// One of the files.
    pub fn path(&self, file: &str) -> PathBuf {
        self.0.join(file)
    }

    /// Flags of a server. If `asks`, clients must show a certificate.
    pub fn flags(&self, asks: bool) -> Vec<String> {
        let flag = |name: &str, file: &str| format!("--{name}={}", self.path(file).display());
        let mut flags = vec![flag("tls-cert", "server.pem"), flag("tls-key", "server.key")];
        flags.extend(asks.then(|| flag("tls-client-ca", "ca.pem")));
        flags
    }

    /// What a client without a certificate knows.
    pub fn trusted(&self) -> Tls {
        Tls::ca_file(self.path("ca.pem"))
    }

    /// What a client with a certificate knows.
    pub fn known(&self) -> Tls {
        self.trusted().client_certificate(self.path("client.pem"), self.path("client.key"))
    }

    /// A connection that trusts them, and shows the certificate of a client if there is one.
    pub fn stream(
        &self,
        address: SocketAddr,
        client: Option<&Certificates>,
    ) -> io::Result<BlockingStream> {
        let socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(PATIENCE))?;
        BlockingStream::new(socket, Some(self.session(address, client)))
    }

    /// The session for such a connection.
    pub fn session(&self, address: SocketAddr, client: Option<&Certificates>) -> Session {
        self.connector(client).session(&address.to_string()).expect("a session")
    }

    /// What begins such connections.
    pub fn connector(&self, client: Option<&Certificates>) -> Connector {
        let roots = files::authorities(&self.path("ca.pem")).expect("an authority");
        let read =
            |of: &Certificates| Identity::read(&of.path("client.pem"), &of.path("client.key"));
        let connector = Connector::new(roots, client.map(read).transpose().expect("a certificate"));
        connector.expect("it can be trusted")
    }

    /// What a server responds to a request for its metrics over HTTPS.
    pub fn metrics(&self, server: &Process) -> String {
        let address = server.value("http").parse().expect("an address");
        let mut stream = self.stream(address, None).expect("it serves HTTPS");
        let request = b"GET /metrics HTTP/1.1\r\nHost: tests\r\nConnection: close\r\n\r\n";
        stream.write_all(request).and_then(|()| stream.flush()).expect("it reads");
        let mut text = String::new();
        stream.read_to_string(&mut text).expect("it responds");
        text
    }

    /// A name server on a port of its own.
    pub fn namesrv(&self, asks: bool) -> Process {
        let mut args = vec!["--listen=127.0.0.1:0".to_owned(), "--http-listen=off".to_owned()];
        args.extend(self.flags(asks));
        Process::start("names", "ringmq-namesrv", &args)
    }

    /// Has a broker use them.
    pub fn broker(&self, mut options: BrokerOptions, asks: bool) -> BrokerOptions {
        options.more.extend(self.flags(asks));
        options
    }
}

/// Connects to a name server.
pub async fn connect(namesrv: SocketAddr, tls: impl Into<Option<Tls>>) -> ringmq::Result<Client> {
    Client::builder(namesrv.to_string()).tls(tls).connect().await
}

/// Expects that client and server do not agree, and that the error says these words.
pub fn refused<T>(result: ringmq::Result<T>, words: &[&str]) {
    let error = result.err().expect("they do not agree");
    assert!(error.kind() == ErrorKind::Denied && !error.is_retryable(), "{error:?}");
    for word in words {
        assert!(error.to_string().contains(word), "{error} does not say {word:?}");
    }
}
