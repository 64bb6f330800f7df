//! The TLS session of one connection, independent of the socket type.
//!
//! A server detects TLS by the first byte. If a client starts without TLS, bytes pass through
//! unchanged in both directions, so that the server can send it an error ([`TlsSession::is_plaintext`]).
//!
//! Invariants:
//! - the order of bytes is preserved in both directions;
//! - at most [`UNSENT_BYTES_MAX`] wait to be sent;
//! - after a failure nothing more is decrypted, and only the TLS alert is sent.

use bytes::{Buf, BufMut, BytesMut};
use rustls::pki_types::CertificateDer;
use rustls::{Connection, ServerConfig, ServerConnection};
use std::cell::RefCell;
use std::io::{self, BufRead as _, ErrorKind, IoSlice, Write};
use std::sync::Arc;

/// Bytes that are encrypted at once: a system call sends them together.
const UNSENT_BYTES_MAX: usize = 128 << 10;
/// Maximum bytes received at once.
const RECEIVED_BYTES_MAX: usize = 64 << 10;
/// The first byte of a client that speaks TLS: the type of the record with its ClientHello.
const HANDSHAKE_RECORD_TYPE: u8 = 0x16;

thread_local! {
    /// Per-thread buffer for received ciphertext. A connection keeps only what it has no output
    /// space for yet.
    static RECEIVED: RefCell<Vec<u8>> = RefCell::new(vec![0; RECEIVED_BYTES_MAX]);
}

/// Whether a session is undecided, encrypted, plaintext or failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TlsPhase {
    /// A server session that has received nothing yet.
    Undecided,
    Tls,
    /// The client began without TLS.
    Plain,
    Failed,
}

/// Encrypts and decrypts the bytes of one connection. The caller provides the socket.
#[derive(Debug)]
pub struct TlsSession {
    inner: Connection,
    phase: TlsPhase,
    /// Received bytes that wait for space in the caller's buffer.
    pending_ciphertext: BytesMut,
    /// Unsent bytes for a client without TLS.
    unsent_plaintext: Vec<u8>,
    /// Number of bytes that were encrypted since everything was sent.
    unsent_encrypted_bytes: usize,
    peer_has_closed: bool,
}

impl TlsSession {
    /// Creates a client session.
    pub(crate) fn new(inner: Connection) -> TlsSession {
        TlsSession::with_phase(inner, TlsPhase::Tls)
    }

    /// Begins a session on a connection that a server accepted.
    pub fn accept(config: Arc<ServerConfig>) -> Result<TlsSession, rustls::Error> {
        Ok(TlsSession::with_phase(ServerConnection::new(config)?.into(), TlsPhase::Undecided))
    }

    fn with_phase(mut inner: Connection, phase: TlsPhase) -> TlsSession {
        inner.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        TlsSession {
            inner,
            phase,
            pending_ciphertext: BytesMut::new(),
            unsent_plaintext: Vec::new(),
            unsent_encrypted_bytes: 0,
            peer_has_closed: false,
        }
    }

    /// Whether the handshake is still in progress.
    pub fn is_handshaking(&self) -> bool {
        matches!(self.phase, TlsPhase::Undecided | TlsPhase::Tls) && self.inner.is_handshaking()
    }

    /// Whether the client started without TLS on a TLS-only port.
    pub fn is_plaintext(&self) -> bool {
        self.phase == TlsPhase::Plain
    }

    /// Returns the peer's verified certificate.
    pub fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.inner.peer_certificates()?.first()
    }

    /// Reads like a non-blocking socket, as `receive` must too: 0 means end of stream, and
    /// `WouldBlock` that there is no plaintext yet. Calls `receive` at most once, so that a peer
    /// cannot keep a server busy with bytes that yield no plaintext. There may be something to
    /// [flush](TlsSession::try_flush) after each call, even a failed one.
    pub fn read(
        &mut self,
        mut receive: impl FnMut(&mut [u8]) -> io::Result<usize>,
        into: &mut impl BufMut,
    ) -> io::Result<usize> {
        match self.read_once(&mut receive, into)? {
            Some(0) => Err(ErrorKind::WouldBlock.into()),
            count => Ok(count.unwrap_or(0)),
        }
    }

    /// Delivers buffered bytes, or else receives once. Returns `None` if the connection has ended.
    pub(crate) fn read_once(
        &mut self,
        receive: &mut impl FnMut(&mut [u8]) -> io::Result<usize>,
        into: &mut impl BufMut,
    ) -> io::Result<Option<usize>> {
        match self.decrypt(&[], into)? {
            0 if self.peer_has_closed || !into.has_remaining_mut() => Ok(None),
            0 => self.receive(receive, into),
            count => Ok(Some(count)),
        }
    }

    /// Receives once, and decrypts as much as fits. Returns the number of plaintext bytes, or
    /// `None` if the connection has ended.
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

    /// Decrypts these bytes, after the buffered ones. Stops when `into` is full.
    fn decrypt(&mut self, mut received: &[u8], into: &mut impl BufMut) -> io::Result<usize> {
        if self.pending_ciphertext.is_empty() {
            let count = self.decrypt_what_fits(&mut received, into)?;
            self.pending_ciphertext.extend_from_slice(received);
            return Ok(count);
        }
        let mut all = std::mem::take(&mut self.pending_ciphertext);
        all.extend_from_slice(received);
        let mut left = &all[..];
        let count = self.decrypt_what_fits(&mut left, into)?;
        // Advance in place: otherwise each short read would copy the remainder again.
        if !left.is_empty() {
            let taken = all.len() - left.len();
            all.advance(taken);
            self.pending_ciphertext = all;
        }
        Ok(count)
    }

    /// Decrypts `received`, and leaves in it what has to wait for space in `into`.
    fn decrypt_what_fits(
        &mut self,
        received: &mut &[u8],
        into: &mut impl BufMut,
    ) -> io::Result<usize> {
        if let (TlsPhase::Undecided, Some(first)) = (self.phase, received.first()) {
            self.phase =
                if *first == HANDSHAKE_RECORD_TYPE { TlsPhase::Tls } else { TlsPhase::Plain };
        }
        match self.phase {
            TlsPhase::Undecided | TlsPhase::Tls => {}
            TlsPhase::Plain => {
                let (now, later) = received.split_at(received.len().min(into.remaining_mut()));
                into.put_slice(now);
                *received = later;
                return Ok(now.len());
            }
            TlsPhase::Failed => {
                *received = &[];
                return Ok(0);
            }
        }
        let mut count = self.drain_plaintext(into);
        while !received.is_empty() && (into.has_remaining_mut() || self.inner.is_handshaking()) {
            if self.inner.read_tls(received)? == 0 {
                // The peer has sent `close_notify`.
                *received = &[];
                return Ok(count);
            }
            match self.inner.process_new_packets() {
                Ok(state) => self.peer_has_closed = state.peer_has_closed(),
                Err(error) => {
                    self.phase = TlsPhase::Failed;
                    return Err(io::Error::new(ErrorKind::InvalidData, error));
                }
            }
            count += self.drain_plaintext(into);
        }
        Ok(count)
    }

    fn drain_plaintext(&mut self, into: &mut impl BufMut) -> usize {
        let mut reader = self.inner.reader();
        let mut count = 0;
        while into.has_remaining_mut() {
            // An error means that no plaintext is buffered.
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

    /// Encrypts as many bytes as fit into the send buffer, and returns their number.
    pub fn encrypt(&mut self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        match self.phase {
            TlsPhase::Undecided | TlsPhase::Tls => {}
            TlsPhase::Plain => return self.unsent_plaintext.write_vectored(bytes),
            TlsPhase::Failed => return Err(ErrorKind::BrokenPipe.into()),
        }
        let taken = match bytes {
            [one] => self.inner.writer().write(one)?,
            all => self.inner.writer().write_vectored(all)?,
        };
        self.unsent_encrypted_bytes += taken;
        Ok(taken)
    }

    /// Writes buffered output until the socket would block. Returns whether everything was written.
    pub fn try_flush(&mut self, socket: &mut impl Write) -> io::Result<bool> {
        loop {
            let sent = match self.phase {
                TlsPhase::Plain if self.unsent_plaintext.is_empty() => return Ok(true),
                TlsPhase::Plain => socket
                    .write(&self.unsent_plaintext)
                    .inspect(|sent| drop(self.unsent_plaintext.drain(..*sent))),
                _ if !self.inner.wants_write() => {
                    self.unsent_encrypted_bytes = 0;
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

    /// Returns an estimate of the bytes that wait for [`TlsSession::try_flush`]; 0: none.
    pub fn unsent_bytes(&self) -> usize {
        match self.phase {
            TlsPhase::Plain => self.unsent_plaintext.len(),
            _ if self.inner.wants_write() => self.unsent_encrypted_bytes.max(1),
            _ => 0,
        }
    }

    /// Queues `close_notify`. [`TlsSession::try_flush`] sends it.
    pub fn queue_close_notify(&mut self) {
        if matches!(self.phase, TlsPhase::Undecided | TlsPhase::Tls) {
            self.inner.send_close_notify();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::build_root_store;
    use crate::{TlsConnector, VERSIONS, crypto_provider};
    use std::path::Path;

    /// A client session and a server session whose certificate the client trusts.
    fn session_pair() -> (TlsSession, TlsSession) {
        let generated = rcgen::generate_simple_self_signed(["here".to_owned()]).unwrap();
        let certificates = vec![generated.cert.der().clone()];
        let key = generated.signing_key.serialize_der().try_into().unwrap();
        let builder = ServerConfig::builder_with_provider(crypto_provider());
        let builder = builder.with_protocol_versions(VERSIONS).unwrap().with_no_client_auth();
        let config = builder.with_single_cert(certificates.clone(), key).unwrap();
        let connector =
            TlsConnector::new(build_root_store(Path::new("here"), certificates).unwrap(), None);
        let client = connector.unwrap().new_session("here:1").unwrap();
        (client, TlsSession::accept(Arc::new(config)).unwrap())
    }

    /// Transfers what one side has to send to the other, in chunks of this length.
    fn transfer(from: &mut TlsSession, to: &mut TlsSession, chunk_bytes: usize) -> Vec<u8> {
        let mut wire = Vec::new();
        let mut plain = Vec::new();
        assert!(from.try_flush(&mut wire).unwrap());
        let mut parts = wire.chunks(chunk_bytes);
        loop {
            let receive = |into: &mut [u8]| {
                let part = parts.next().ok_or(ErrorKind::WouldBlock)?;
                into[..part.len()].copy_from_slice(part);
                Ok(part.len())
            };
            // A small output buffer, so that some input stays buffered each time.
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
    fn bytes_round_trip_with_any_chunk_size() {
        for step in [1, 100, 5000, RECEIVED_BYTES_MAX] {
            let (mut client, mut server) = session_pair();
            // Data is buffered until the handshake is done.
            assert_eq!(client.encrypt(&[IoSlice::new(b"early")]).unwrap(), 5);
            let mut first = Vec::new();
            for _ in 0..2 {
                first.extend(transfer(&mut client, &mut server, step));
                transfer(&mut server, &mut client, step);
            }
            assert!(first == b"early" && !client.is_handshaking() && !server.is_handshaking());
            let sent: Vec<u8> = (0..300_000u32).map(|i| (i / 7) as u8).collect();
            let mut at = 0;
            let mut got = Vec::new();
            while at < sent.len() {
                let (a, b) = sent[at..].split_at((sent.len() - at) / 2);
                at += server.encrypt(&[IoSlice::new(a), IoSlice::new(b)]).unwrap();
                assert!(server.unsent_bytes() > 0 && server.unsent_bytes() <= UNSENT_BYTES_MAX);
                got.extend(transfer(&mut server, &mut client, step));
                assert_eq!(server.unsent_bytes(), 0);
            }
            assert!(got == sent, "step {step}");
            server.queue_close_notify();
            transfer(&mut server, &mut client, step);
            assert!(client.peer_has_closed);
        }
    }

    #[test]
    fn plaintext_passes_through_in_both_directions() {
        let (_, mut server) = session_pair();
        let mut plain = Vec::new();
        let mut parts = [&b"RMQ1"[..], b"more"].into_iter();
        let mut receive = |into: &mut [u8]| {
            let part = parts.next().ok_or(ErrorKind::WouldBlock)?;
            into[..part.len()].copy_from_slice(part);
            Ok(part.len())
        };
        while server.read(&mut receive, &mut (&mut plain).limit(3)).is_ok() {}
        assert!(server.is_plaintext() && plain == b"RMQ1more");
        server.encrypt(&[IoSlice::new(b"no")]).unwrap();
        let mut wire = Vec::new();
        assert!(
            server.unsent_bytes() == 2 && server.try_flush(&mut wire).unwrap() && wire == b"no"
        );
    }

    #[test]
    fn a_failure_is_reported_once_and_the_peer_gets_an_alert() {
        let (_, mut server) = session_pair();
        let mut receive = |into: &mut [u8]| {
            into[..100].copy_from_slice(&[HANDSHAKE_RECORD_TYPE; 100]);
            Ok(100)
        };
        let mut plain = Vec::new();
        assert!(server.read(&mut receive, &mut plain).is_err());
        let mut wire = Vec::new();
        assert!(server.try_flush(&mut wire).unwrap() && !wire.is_empty());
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
