//! The TLS session of a connection. Its reader and all writers share it.
//!
//! Invariant: everything that the session wants to send is written with the session locked, so it
//! leaves in the right order.

use crate::error::{Error, ErrorKind};
use bytes::BufMut as _;
use bytes::BytesMut;
use bytes::buf::Limit;
use ringmq_tls::{NonBlockingWriter, TlsSession, explain_error};
use std::error::Error as _;
use std::io::{self, IoSlice};
use std::sync::{Mutex, MutexGuard};
use tokio::net::TcpStream;

pub(crate) use ringmq_tls::TlsConnector;

/// A connection's TLS session, shared by its reader and writers.
pub(super) struct SharedTlsSession(Mutex<TlsSession>);

impl SharedTlsSession {
    /// Performs the TLS handshake. The server's certificate must be for the host of `tls_name`.
    pub(super) async fn handshake(
        socket: TcpStream,
        connector: &TlsConnector,
        tls_name: &str,
    ) -> io::Result<(TcpStream, Option<SharedTlsSession>)> {
        let (socket, session) = connector.connect(tls_name, socket).await?.into_parts();
        Ok((socket, session.map(|session| SharedTlsSession(Mutex::new(session)))))
    }

    fn session(&self) -> MutexGuard<'_, TlsSession> {
        self.0.lock().expect("nothing panics with it locked")
    }

    /// Reads into the spare capacity of `into`. Returns 0 at the end of the stream.
    pub(super) async fn read(
        &self,
        socket: &TcpStream,
        into: &mut Limit<&mut BytesMut>,
    ) -> io::Result<usize> {
        loop {
            {
                let mut session = self.session();
                let space = into.chunk_mut().len();
                let read =
                    session.read(|into| socket.try_read(into), &mut (&mut *into).limit(space));
                // TLS data that the socket does not accept now is sent with the next request.
                let _ = session.try_flush(&mut NonBlockingWriter(socket));
                match read {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    read => return read,
                }
            }
            socket.readable().await?;
        }
    }

    /// Writes until the socket takes no more. Returns how many of these bytes were consumed, and
    /// whether the session has nothing left to write.
    pub(super) fn write(
        &self,
        socket: &TcpStream,
        mut bytes: &mut [IoSlice<'_>],
    ) -> io::Result<(usize, bool)> {
        let mut session = self.session();
        let mut taken = 0;
        loop {
            if !session.try_flush(&mut NonBlockingWriter(socket))? {
                return Ok((taken, false));
            }
            if bytes.iter().all(|part| part.is_empty()) {
                return Ok((taken, true));
            }
            let count = session.encrypt(bytes)?;
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            taken += count;
            IoSlice::advance_slices(&mut bytes, count);
        }
    }

    /// Whether encrypted data waits to be written.
    pub(super) fn has_unwritten(&self) -> bool {
        self.session().unsent_bytes() > 0
    }

    /// Notifies the peer that the TLS session is closing.
    pub(super) fn close(&self, socket: &TcpStream) {
        let mut session = self.session();
        session.queue_close_notify();
        let _ = session.try_flush(&mut NonBlockingWriter(socket));
    }
}

/// Turns a TLS failure that needs an operator into a `Denied` error with an explanation, so that it
/// is not retried.
pub(super) fn explain_tls_error(error: Error) -> Error {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    let Some(text) = cause.and_then(explain_error) else { return error };
    Error::new(ErrorKind::Denied, "connect", text).on(error.target()).caused_by(error)
}
