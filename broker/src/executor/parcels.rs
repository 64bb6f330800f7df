//! Receives parcels, from other executors and from the threads beside them.

use super::executor::Executor;
use super::mesh::Parcel;
use super::serve;
use crate::sys::runtime::file::Socket;
use ringmq_core::Input;
use ringmq_schema::frame;
use ringmq_schema::placement::HOME_SHARD;
use rustix::event::PollFlags;
use rustix::net::RecvFlags;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::rc::Rc;

/// Takes parcels from the executor's inbox until the executor has finished.
pub(crate) async fn receive(executor: Rc<Executor>, ear: UnixStream) {
    let ear = Rc::new(Socket::from(ear));
    let mut rings = [0; 64];
    while !executor.has_finished() {
        let heard = executor.runtime.ready(&ear, PollFlags::IN).await;
        // The ring may have been read with the one before it.
        let taken = rustix::net::recv(&*ear, &mut rings, RecvFlags::DONTWAIT);
        match heard.and_then(|_| Ok(taken?.0)) {
            Ok(0) => return,
            Ok(_) => {}
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => {
                tracing::error!(
                    executor = executor.id,
                    "cannot receive from other executors any more: {error}"
                );
                return;
            }
        }
        for parcel in executor.state.mesh.take(executor.id) {
            executor.take_parcel(parcel);
        }
        executor.take_orders();
        executor.take_settings();
    }
}

impl Executor {
    /// Does what a parcel asks for.
    pub(crate) fn take_parcel(self: &Rc<Self>, parcel: Parcel) {
        let now = self.state.now();
        match parcel {
            Parcel::Connection { fd, tls, head } => serve::adopt(self, fd, tls, head),
            Parcel::Request { shard, connection, caller, frame: bytes } => {
                // The other executor has parsed it, so it is whole and within the limits.
                if let Ok(Some(frame)) = frame::parse(&bytes, u32::MAX) {
                    self.request((now, 0), shard, (connection, caller.as_ref()), frame, &bytes);
                }
            }
            Parcel::Answer { connection, frame } => {
                let Some(connection) = self.connections.find(connection) else { return };
                if connection.visitor.is_audited.get() || self.state.checks_access() {
                    self.count_answer(&connection, &frame, 0);
                    self.audit_answers(&connection, &frame);
                }
                connection.answered(&frame);
                connection.push(&frame, &[]);
                self.to_flush(connection);
            }
            Parcel::Settings(change) => {
                if let Some(at) = self.slot_of(HOME_SHARD) {
                    self.complete(at, Input::ChangeSettings(change));
                }
            }
            Parcel::Closed { connection } => self.closed(now, connection),
            Parcel::Cut { connection } => {
                if let Some(connection) = self.connections.find(connection) {
                    connection.kill();
                }
            }
            Parcel::Beside { shard, done } => self.beside_done(shard, done),
            Parcel::Returned(back) => self.loan_returned(back),
            Parcel::Peer { from, to, message } => {
                if let Some(at) = self.slot_of(to) {
                    self.drive(at, now, Input::Peer { from, message });
                    self.turn.set();
                }
            }
        }
    }
}
