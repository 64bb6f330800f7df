//! Takes the place of `secured` in clients without the feature `tls`: there are no sessions.

use crate::error::Error;
use bytes::BytesMut;
use bytes::buf::Limit;
use std::convert::Infallible;
use std::io::{self, IoSlice};
use tokio::net::TcpStream;

pub(crate) type TlsConnector = Infallible;

pub(super) enum SharedTlsSession {}

impl SharedTlsSession {
    pub(super) async fn handshake(
        _: TcpStream,
        connector: &TlsConnector,
        _: &str,
    ) -> io::Result<(TcpStream, Option<SharedTlsSession>)> {
        match *connector {}
    }

    pub(super) async fn read(
        &self,
        _: &TcpStream,
        _: &mut Limit<&mut BytesMut>,
    ) -> io::Result<usize> {
        match *self {}
    }

    pub(super) fn write(&self, _: &TcpStream, _: &mut [IoSlice<'_>]) -> io::Result<(usize, bool)> {
        match *self {}
    }

    pub(super) fn has_unwritten(&self) -> bool {
        match *self {}
    }

    pub(super) fn close(&self, _: &TcpStream) {
        match *self {}
    }
}

pub(super) fn explain_tls_error(error: Error) -> Error {
    error
}
