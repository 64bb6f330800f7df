//! The encryption of one connection, whatever its socket is.
//!
//! A server takes each first byte as it comes. If a client begins without TLS, its bytes pass as they
//! are, and so do those for it: the server can then tell it what is wrong ([`Session::is_plain`]).
//!
//! Invariants:
//! - bytes come out in the order in which they went in, on both ways;
//! - at most [`UNSENT_BYTES_MAX`] wait to be sent;
//! - after a failure nothing comes out any more, and nothing is sent but the reason.

use bytes::{Buf, BufMut, BytesMut};
use rustls::pki_types::CertificateDer;
use rustls::{Connection, ServerConfig, ServerConnection};
use std::cell::RefCell;
use std::io::{self, BufRead as _, ErrorKind, IoSlice, Write};
use std::sync::Arc;

/// Bytes that are encrypted at once: a system call sends them together.
const UNSENT_BYTES_MAX: usize = 128 << 10;
/// Bytes that are received at once.
const RECEIVED_BYTES_MAX: usize = 64 << 10;
/// The first byte of a client that speaks TLS: the type of the record with its greeting.
const HANDSHAKE: u8 = 0x16;

thread_local! {
    /// Received bytes until they are decrypted. Connections only keep what has no room yet.
    static RECEIVED: RefCell<Vec<u8>> = RefCell::new(vec![0; RECEIVED_BYTES_MAX]);
}

/// How far a session is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Of a server that has received nothing.
    New,
    Tls,
    /// The client began without TLS.
    Plain,
    Failed,
}

/// See the module.
#[derive(Debug)]
pub struct Session {
    inner: Connection,
    stage: Stage,
    /// Received bytes for which there was no room.
    rest: BytesMut,
    /// Bytes for a client without TLS.
    plain: Vec<u8>,
    /// Number of bytes that were encrypted since everything was sent.
    encrypted: usize,
    has_ended: bool,
}

impl Session {
    /// Of a client.
    pub(crate) fn new(inner: Connection) -> Session {
        Session::at(inner, Stage::Tls)
    }

    /// Begins a session on a connection that a server accepted.
    pub fn accept(config: Arc<ServerConfig>) -> Result<Session, rustls::Error> {
        Ok(Session::at(ServerConnection::new(config)?.into(), Stage::New))
    }

    fn at(mut inner: Connection, stage: Stage) -> Session {
        inner.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        let (rest, plain) = (BytesMut::new(), Vec::new());
        Session { inner, stage, rest, plain, encrypted: 0, has_ended: false }
    }

    /// Whether keys and certificates are still being exchanged.
    pub fn is_handshaking(&self) -> bool {
        matches!(self.stage, Stage::New | Stage::Tls) && self.inner.is_handshaking()
    }

    /// Whether the client began without TLS, where only TLS is spoken.
    pub fn is_plain(&self) -> bool {
        self.stage == Stage::Plain
    }

    /// Returns the certificate that the other side showed, which was verified.
    pub fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.inner.peer_certificates()?.first()
    }

    /// Reads as from a socket that does not wait, which is what `receive` must do: 0 means that the
    /// connection has ended, and `WouldBlock` that nothing has come out yet. It receives at most once, so
    /// that nobody can keep a server busy with bytes that say nothing. There may be something to
    /// [send](Session::send) after each call, also after one that failed.
    pub fn read(
        &mut self,
        mut receive: impl FnMut(&mut [u8]) -> io::Result<usize>,
        into: &mut impl BufMut,
    ) -> io::Result<usize> {
        match self.step(&mut receive, into)? {
            Some(0) => Err(ErrorKind::WouldBlock.into()),
            count => Ok(count.unwrap_or(0)),
        }
    }

    /// Hands out what was left, or else receives once. Returns `None` if the connection has ended.
    pub(crate) fn step(
        &mut self,
        receive: &mut impl FnMut(&mut [u8]) -> io::Result<usize>,
        into: &mut impl BufMut,
    ) -> io::Result<Option<usize>> {
        match self.decrypt(&[], into)? {
            0 if self.has_ended || !into.has_remaining_mut() => Ok(None),
            0 => self.receive(receive, into),
            count => Ok(Some(count)),
        }
    }

    /// Receives once, and decrypts what there is room for. Returns how many bytes came out, or `None` if
    /// the connection has ended.
    pub(crate) fn receive(
        &mut self,
        receive: &mut impl FnMut(&mut [u8]) -> io::Result<usize>,
        into: &mut impl BufMut,
    ) -> io::Result<Option<usize>> {
        RECEIVED.with_borrow_mut(|buffer| match receive(buffer)? {
            0 => Ok(None),
            received => self.decrypt(&buffer[..received], into).map(Some),
        })
    }

    /// Decrypts these bytes, after those that were left. Stops when `into` is full.
    fn decrypt(&mut self, mut received: &[u8], into: &mut impl BufMut) -> io::Result<usize> {
        if self.rest.is_empty() {
            let count = self.process(&mut received, into)?;
            self.rest.extend_from_slice(received);
            return Ok(count);
        }
        let mut all = std::mem::take(&mut self.rest);
        all.extend_from_slice(received);
        let mut left = &all[..];
        let count = self.process(&mut left, into)?;
        // What is left stays where it is: short reads would copy it again for each.
        if !left.is_empty() {
            let taken = all.len() - left.len();
            all.advance(taken);
            self.rest = all;
        }
        Ok(count)
    }

    /// Leaves in `received` what has to wait for space in `into`.
    fn process(&mut self, received: &mut &[u8], into: &mut impl BufMut) -> io::Result<usize> {
        if let (Stage::New, Some(first)) = (self.stage, received.first()) {
            self.stage = if *first == HANDSHAKE { Stage::Tls } else { Stage::Plain };
        }
        match self.stage {
            Stage::New | Stage::Tls => {}
            Stage::Plain => {
                let (now, later) = received.split_at(received.len().min(into.remaining_mut()));
                into.put_slice(now);
                *received = later;
                return Ok(now.len());
            }
            Stage::Failed => {
                *received = &[];
                return Ok(0);
            }
        }
        let mut count = self.hand_out(into);
        while !received.is_empty() && (into.has_remaining_mut() || self.inner.is_handshaking()) {
            if self.inner.read_tls(received)? == 0 {
                // The other side has said that nothing follows.
                *received = &[];
                return Ok(count);
            }
            match self.inner.process_new_packets() {
                Ok(state) => self.has_ended = state.peer_has_closed(),
                Err(error) => {
                    self.stage = Stage::Failed;
                    return Err(io::Error::new(ErrorKind::InvalidData, error));
                }
            }
            count += self.hand_out(into);
        }
        Ok(count)
    }

    fn hand_out(&mut self, into: &mut impl BufMut) -> usize {
        let (mut reader, mut count) = (self.inner.reader(), 0);
        while into.has_remaining_mut() {
            // An error says that there is nothing.
            let chunk = reader.fill_buf().unwrap_or_default();
            let length = chunk.len().min(into.remaining_mut());
            if length == 0 {
                break;
            }
            into.put_slice(&chunk[..length]);
            reader.consume(length);
            count += length;
        }
        count
    }

    /// Encrypts bytes, as many as may wait to be sent. Returns their number.
    pub fn encrypt(&mut self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        match self.stage {
            Stage::New | Stage::Tls => {}
            Stage::Plain => return self.plain.write_vectored(bytes),
            Stage::Failed => return Err(ErrorKind::BrokenPipe.into()),
        }
        let taken = match bytes {
            [one] => self.inner.writer().write(one)?,
            all => self.inner.writer().write_vectored(all)?,
        };
        self.encrypted += taken;
        Ok(taken)
    }

    /// Writes what waits until the socket takes no more. Returns whether everything was written.
    pub fn send(&mut self, socket: &mut impl Write) -> io::Result<bool> {
        loop {
            let sent = match self.stage {
                Stage::Plain if self.plain.is_empty() => return Ok(true),
                Stage::Plain => {
                    socket.write(&self.plain).inspect(|sent| drop(self.plain.drain(..*sent)))
                }
                _ if !self.inner.wants_write() => {
                    self.encrypted = 0;
                    return Ok(true);
                }
                _ => self.inner.write_tls(socket),
            };
            match sent {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns how many bytes may wait for [`Session::send`]; 0: none.
    pub fn unsent(&self) -> usize {
        match self.stage {
            Stage::Plain => self.plain.len(),
            _ if self.inner.wants_write() => self.encrypted.max(1),
            _ => 0,
        }
    }

    /// Says that nothing follows. [`Session::send`] sends it.
    pub fn close(&mut self) {
        if matches!(self.stage, Stage::New | Stage::Tls) {
            self.inner.send_close_notify();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::trust;
    use crate::{Connector, VERSIONS, provider};
    use std::path::Path;

    /// A client and a server that know each other.
    fn pair() -> (Session, Session) {
        let made = rcgen::generate_simple_self_signed(["here".to_owned()]).unwrap();
        let certificates = vec![made.cert.der().clone()];
        let key = made.signing_key.serialize_der().try_into().unwrap();
        let builder = ServerConfig::builder_with_provider(provider());
        let builder = builder.with_protocol_versions(VERSIONS).unwrap().with_no_client_auth();
        let config = builder.with_single_cert(certificates.clone(), key).unwrap();
        let connector = Connector::new(trust(Path::new("here"), certificates).unwrap(), None);
        let client = connector.unwrap().session("here:1").unwrap();
        (client, Session::accept(Arc::new(config)).unwrap())
    }

    /// Carries what one side has to send to the other, in parts of this length.
    fn carry(from: &mut Session, to: &mut Session, step: usize) -> Vec<u8> {
        let (mut wire, mut plain) = (Vec::new(), Vec::new());
        assert!(from.send(&mut wire).unwrap());
        let mut parts = wire.chunks(step);
        loop {
            let receive = |into: &mut [u8]| {
                let part = parts.next().ok_or(ErrorKind::WouldBlock)?;
                into[..part.len()].copy_from_slice(part);
                Ok(part.len())
            };
            // There is room for little, so that some of it is left each time.
            match to.read(receive, &mut (&mut plain).limit(1000)) {
                Ok(0) => return plain,
                Ok(_) => {}
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::WouldBlock);
                    if parts.len() == 0 {
                        return plain;
                    }
                }
            }
        }
    }

    #[test]
    fn bytes_come_out_as_they_went_in_however_they_are_cut() {
        for step in [1, 100, 5000, RECEIVED_BYTES_MAX] {
            let (mut client, mut server) = pair();
            // It waits until the hands are shaken.
            assert_eq!(client.encrypt(&[IoSlice::new(b"early")]).unwrap(), 5);
            let mut first = Vec::new();
            for _ in 0..2 {
                first.extend(carry(&mut client, &mut server, step));
                carry(&mut server, &mut client, step);
            }
            assert!(first == b"early" && !client.is_handshaking() && !server.is_handshaking());
            let sent: Vec<u8> = (0..300_000u32).map(|i| (i / 7) as u8).collect();
            let (mut at, mut got) = (0, Vec::new());
            while at < sent.len() {
                let (a, b) = sent[at..].split_at((sent.len() - at) / 2);
                at += server.encrypt(&[IoSlice::new(a), IoSlice::new(b)]).unwrap();
                assert!(server.unsent() > 0 && server.unsent() <= UNSENT_BYTES_MAX);
                got.extend(carry(&mut server, &mut client, step));
                assert_eq!(server.unsent(), 0);
            }
            assert!(got == sent, "step {step}");
            server.close();
            carry(&mut server, &mut client, step);
            assert!(client.has_ended);
        }
    }

    #[test]
    fn a_client_without_tls_is_understood_and_answered() {
        let (_, mut server) = pair();
        let mut plain = Vec::new();
        let mut parts = [&b"RMQ1"[..], b"more"].into_iter();
        let mut receive = |into: &mut [u8]| {
            let part = parts.next().ok_or(ErrorKind::WouldBlock)?;
            into[..part.len()].copy_from_slice(part);
            Ok(part.len())
        };
        while server.read(&mut receive, &mut (&mut plain).limit(3)).is_ok() {}
        assert!(server.is_plain() && plain == b"RMQ1more");
        server.encrypt(&[IoSlice::new(b"no")]).unwrap();
        let mut wire = Vec::new();
        assert!(server.unsent() == 2 && server.send(&mut wire).unwrap() && wire == b"no");
    }

    #[test]
    fn a_failure_is_reported_once_with_its_reason_for_the_other_side() {
        let (_, mut server) = pair();
        let mut receive = |into: &mut [u8]| {
            into[..100].copy_from_slice(&[HANDSHAKE; 100]);
            Ok(100)
        };
        let mut plain = Vec::new();
        assert!(server.read(&mut receive, &mut plain).is_err());
        let mut wire = Vec::new();
        assert!(server.send(&mut wire).unwrap() && !wire.is_empty());
        let left = std::cell::Cell::new(3);
        let ending = |_: &mut [u8]| {
            left.set(left.get() - 1);
            Ok(left.get())
        };
        while server.read(ending, &mut plain).is_err() {}
        assert!(plain.is_empty());
        assert!(server.encrypt(&[IoSlice::new(b"x")]).is_err());
    }
}
