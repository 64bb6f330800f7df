//! A socket whose reads and writes wait, with or without TLS.

use crate::Session;
use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;

/// See the module. What was written needs a flush.
#[derive(Debug)]
pub struct BlockingStream {
    socket: TcpStream,
    session: Option<Session>,
}

impl BlockingStream {
    /// Exchanges keys and certificates. Without a session, nothing is encrypted.
    pub fn new(mut socket: TcpStream, session: Option<Session>) -> io::Result<BlockingStream> {
        let session = match session {
            Some(mut session) => {
                while session.is_handshaking() {
                    session.send(&mut socket)?;
                    let mut nowhere: &mut [u8] = &mut [];
                    let received = session.receive(&mut |into| socket.read(into), &mut nowhere);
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
                match session.step(&mut |into| self.socket.read(into), &mut into)? {
                    // Only a part of something has arrived.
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
        session.send(&mut self.socket)?;
        session.encrypt(&[IoSlice::new(bytes)])
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.session {
            Some(session) => session.send(&mut self.socket).map(drop),
            None => self.socket.flush(),
        }
    }
}
