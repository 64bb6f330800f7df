//! A blocking socket, with or without TLS.

use crate::TlsSession;
use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;

/// A blocking TCP stream, with or without TLS. Writes must be flushed.
#[derive(Debug)]
pub struct BlockingStream {
    socket: TcpStream,
    session: Option<TlsSession>,
}

impl BlockingStream {
    /// Performs the TLS handshake. Without a session, nothing is encrypted.
    pub fn new(mut socket: TcpStream, session: Option<TlsSession>) -> io::Result<BlockingStream> {
        let session = match session {
            Some(mut session) => {
                while session.is_handshaking() {
                    session.try_flush(&mut socket)?;
                    let mut no_output: &mut [u8] = &mut [];
                    let received = session.receive(&mut |into| socket.read(into), &mut no_output);
                    if received?.is_none() {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
                Some(session)
            }
            None => None,
        };
        Ok(BlockingStream { socket, session })
    }
}

impl Read for BlockingStream {
    fn read(&mut self, mut into: &mut [u8]) -> io::Result<usize> {
        match &mut self.session {
            Some(session) => loop {
                match session.read_once(&mut |into| self.socket.read(into), &mut into)? {
                    // No plaintext is available yet.
                    Some(0) => {}
                    count => return Ok(count.unwrap_or(0)),
                }
            },
            None => self.socket.read(into),
        }
    }
}

impl Write for BlockingStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(session) = &mut self.session else { return self.socket.write(bytes) };
        session.try_flush(&mut self.socket)?;
        session.encrypt(&[IoSlice::new(bytes)])
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.session {
            Some(session) => session.try_flush(&mut self.socket).map(drop),
            None => self.socket.flush(),
        }
    }
}
