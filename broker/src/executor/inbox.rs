//! Receives mesh messages from other executors and from background threads.

use super::executor::{Executor, RequestArrival};
use super::mesh::MeshMessage;
use super::serve;
use crate::sys::runtime::file::AsyncSocket;
use ringmq_core::Input;
use ringmq_schema::frame;
use ringmq_schema::placement::HOME_SHARD;
use rustix::event::PollFlags;
use rustix::net::RecvFlags;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::rc::Rc;

/// Handles messages from the executor's inbox until the executor has finished.
pub(crate) async fn receive(executor: Rc<Executor>, wake_socket: UnixStream) {
    let wake_socket = Rc::new(AsyncSocket::from(wake_socket));
    let mut wake_ups = [0; 64];
    while !executor.has_finished() {
        let readable = executor.runtime.ready(&wake_socket, PollFlags::IN).await;
        // This wake-up may already have been read with the previous one.
        let received = rustix::net::recv(&*wake_socket, &mut wake_ups, RecvFlags::DONTWAIT);
        match readable.and_then(|_| Ok(received?.0)) {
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
        for mesh_message in executor.state.mesh.take_messages(executor.id) {
            executor.handle_mesh_message(mesh_message);
        }
        executor.apply_controller_directives();
        executor.refresh_settings();
    }
}

impl Executor {
    pub(crate) fn handle_mesh_message(self: &Rc<Self>, mesh_message: MeshMessage) {
        let now = self.state.now();
        match mesh_message {
            MeshMessage::AdoptConnection { fd, tls, already_received: head } => {
                serve::adopt_connection(self, fd, tls, head)
            }
            MeshMessage::Request { shard, connection, caller, frame: bytes } => {
                // The other executor has parsed the frame, so it is complete and within the limits.
                if let Ok(Some(frame)) = frame::parse(&bytes, u32::MAX) {
                    self.submit_request(
                        RequestArrival { now, waited_us: 0 },
                        shard,
                        connection,
                        caller.as_ref(),
                        frame,
                        &bytes,
                    );
                }
            }
            MeshMessage::Response { connection, frame } => {
                let Some(connection) = self.connections.find(connection) else { return };
                if connection.identity.has_pending_audits.get() || self.state.is_access_control_on()
                {
                    self.charge_response(&connection, &frame, 0);
                    self.audit_responses(&connection, &frame);
                }
                connection.track_responses(&frame);
                connection.push(&frame, &[]);
                self.schedule_flush(connection);
            }
            MeshMessage::Settings(change) => {
                if let Some(slot_index) = self.slot_of(HOME_SHARD) {
                    self.pass_completion_to_shard(slot_index, Input::ChangeSettings(change));
                }
            }
            MeshMessage::ConnectionClosed { connection } => self.notify_closed(now, connection),
            MeshMessage::Disconnect { connection } => {
                if let Some(connection) = self.connections.find(connection) {
                    connection.kill();
                }
            }
            MeshMessage::FileJobDone { shard, done } => self.handle_job_result(shard, done),
            MeshMessage::TransferDone(completion) => self.finish_transfer(completion),
            MeshMessage::ShardToShard { from, to, message } => {
                if let Some(slot_index) = self.slot_of(to) {
                    self.drive_shard(slot_index, now, Input::Peer { from, message });
                    self.end_of_turn_signal.set();
                }
            }
        }
    }
}
