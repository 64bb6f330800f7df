//! Executes a shard's disk reads, and its responses with a range of the log.
//!
//! Invariant: the deadline of a read begins when it goes to the disk. A queued read times out only
//! behind one that hangs.

use super::deadline::DiskOperation;
use super::executor::{EXECUTOR_SHIFT, Executor};
use super::mesh::MeshMessage;
use crate::disk::names::disk_error;
use ringmq_core::{BLOCK_BYTES, BlockSlice, ConnectionId, DiskError, Input, LogBlock};
use std::ops::Range;
use std::rc::Rc;
use std::time::Instant;

impl Executor {
    pub(super) fn start_read(
        self: &Rc<Self>,
        slot_index: usize,
        read: u64,
        position: u64,
        bytes: u32,
    ) {
        let executor = Rc::clone(self);
        self.tasks.spawn_low_priority(async move {
            let reading = executor.slots[slot_index].disk.read(position, bytes as usize);
            let operation = DiskOperation::Read(read);
            if let Some(result) = executor.run_read(slot_index, operation, reading).await {
                let result = result.map(Rc::new);
                executor.pass_completion_to_shard(slot_index, Input::Read { read, result });
            }
        });
    }

    pub(super) fn read_index(
        self: &Rc<Self>,
        slot_index: usize,
        read: u64,
        base: u64,
        from: u64,
        bytes: u32,
    ) {
        let executor = Rc::clone(self);
        self.tasks.spawn_low_priority(async move {
            let reading = executor.slots[slot_index].disk.read_index(base, from, bytes as usize);
            let operation = DiskOperation::IndexRead(read);
            if let Some(result) = executor.run_read(slot_index, operation, reading).await {
                let result = result.map(Rc::new);
                executor.pass_completion_to_shard(slot_index, Input::IndexRead { read, result });
            }
        });
    }

    /// Runs a read in its turn. `None`: its timeout was already reported.
    async fn run_read(
        &self,
        slot_index: usize,
        operation: DiskOperation,
        read: impl Future<Output = Result<LogBlock, DiskError>>,
    ) -> Option<Result<LogBlock, DiskError>> {
        let slot = &self.slots[slot_index];
        let owner = operation.read_owner().expect("the operation is a read");
        let is_index = matches!(operation, DiskOperation::IndexRead(_));
        let timed = async {
            let ticket = slot.disk_timeouts.begin(Instant::now(), operation);
            let result = read.await;
            slot.disk_timeouts.end(ticket).then_some(result)
        };
        slot.disk.queue_read(owner, is_index, timed).await.unwrap_or_else(|| {
            Some(Err(disk_error("a read".to_owned(), "the disk does not respond to earlier reads")))
        })
    }

    /// Responds with a range of the log, from file to socket if this executor has the connection.
    pub(super) fn respond_from_file(
        self: &Rc<Self>,
        slot_index: usize,
        connection: ConnectionId,
        head: &[u8],
        position: u64,
        bytes: u32,
    ) {
        let slot = &self.slots[slot_index];
        if (connection >> EXECUTOR_SHIFT) as usize != self.id
            || self.state.threads.transfers.is_empty()
        {
            return self.read_range_and_respond(
                slot_index,
                connection,
                head.to_vec(),
                position,
                bytes,
            );
        }
        let Some(connection) = self.connections.find(connection) else { return };
        if !connection.can_sendfile() {
            return self.read_range_and_respond(
                slot_index,
                connection.id,
                head.to_vec(),
                position,
                bytes,
            );
        }
        self.charge_response(&connection, head, bytes as usize);
        if !connection.identity.impersonated_by_correlation.borrow().is_empty() {
            self.audit_responses(&connection, head);
        }
        if let Some(elapsed) = connection.track_responses(head) {
            slot.latency.borrow_mut().append_to_ack.saturating_record(elapsed);
        }
        let Some(segment) = slot.disk.pin_segment(position, u64::from(bytes)) else {
            tracing::error!(
                shard = slot.number,
                position,
                bytes,
                "closed: no segment holds the range to be sent"
            );
            return connection.kill();
        };
        connection.push_file(head, segment, position, bytes as usize, slot_index);
        self.schedule_flush(connection);
    }

    /// Reads a range of the log into memory and responds with it, when it cannot go from file to
    /// socket.
    fn read_range_and_respond(
        self: &Rc<Self>,
        slot_index: usize,
        connection: ConnectionId,
        head: Vec<u8>,
        position: u64,
        bytes: u32,
    ) {
        let executor = Rc::clone(self);
        self.tasks.spawn_low_priority(async move {
            let slot = &executor.slots[slot_index];
            let (from, length, range) = enclosing_blocks(position, bytes);
            let read = slot.disk.read(from, length);
            let operation = DiskOperation::Response(connection);
            let Some(read) = executor.run_read(slot_index, operation, read).await else { return };
            match read {
                Ok(block) => {
                    let block = Rc::new(block);
                    let range = range.start as u32..range.end as u32;
                    executor.send_response(slot, connection, &head, &[BlockSlice { block, range }]);
                }
                Err(error) => {
                    tracing::warn!(
                        connection,
                        "closed: the data for its response cannot be read: {error}"
                    );
                    executor.send_to_connection_executor(
                        connection,
                        MeshMessage::Disconnect { connection },
                    );
                }
            }
        });
    }

    /// Sends a mesh message to the executor that owns the connection.
    pub(super) fn send_to_connection_executor(
        self: &Rc<Self>,
        connection: ConnectionId,
        message: MeshMessage,
    ) {
        match (connection >> EXECUTOR_SHIFT) as usize {
            here if here == self.id => self.handle_mesh_message(message),
            there => self.state.mesh.send(there, message),
        }
    }
}

/// Returns the whole blocks around a range of the log, and where the range lies in them.
fn enclosing_blocks(position: u64, bytes: u32) -> (u64, usize, Range<usize>) {
    let from = position - position % BLOCK_BYTES as u64;
    let start = (position - from) as usize;
    let end = start + bytes as usize;
    (from, end.next_multiple_of(BLOCK_BYTES), start..end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::executor::fixture::{
        CONTENT_FROM, SEGMENT, connect_client, content, on_executor, wait_until,
    };
    use std::io::{Read, Write};
    use std::sync::atomic::Ordering;

    #[test]
    fn responses_from_files_keep_their_order_on_the_stream() {
        on_executor(async |executor, _jobs| {
            let mut readers = Vec::new();
            // Three connections, of which only one can have a transfer in flight at a time.
            for number in 0..3u64 {
                let (connection, mut client) = connect_client(&executor);
                let mut expected = Vec::new();
                for round in 0..3u64 {
                    let position = CONTENT_FROM + 8 * (number + round);
                    let bytes = (2 << 20) + 8 * round as usize;
                    let head = format!("head {number} {round}");
                    executor.respond_from_file(
                        0,
                        connection.id,
                        head.as_bytes(),
                        position,
                        bytes as u32,
                    );
                    expected.extend_from_slice(head.as_bytes());
                    expected.extend(content(position, bytes));
                    connection.push(b"later", &[]);
                    executor.schedule_flush(Rc::clone(&connection));
                    expected.extend_from_slice(b"later");
                }
                readers.push((
                    connection,
                    std::thread::spawn(move || {
                        let mut got = vec![0; expected.len()];
                        client.read_exact(&mut got).unwrap();
                        client.write_all(b"request").unwrap();
                        (got == expected, client)
                    }),
                ));
            }
            for (connection, reader) in readers {
                wait_until(&executor.runtime, || reader.is_finished()).await;
                let (is_equal, client) = reader.join().unwrap();
                assert!(is_equal, "connection {}", connection.id);
                // The executor still receives from the client.
                let mut request = [0; 16];
                let read = std::future::poll_fn(|cx| connection.poll_read(cx, &mut request));
                assert!(read.await.unwrap() == 7 && &request[..7] == b"request");
                drop(client);
            }
            let sent = executor.state.control.file_to_socket_bytes.load(Ordering::Relaxed);
            assert_eq!(sent, 3 * (3 * (2 << 20) + 24));
        });
    }

    #[test]
    fn a_connection_of_another_executor_gets_the_range_through_the_mesh() {
        on_executor(async |executor, _jobs| {
            let connection = (1 << EXECUTOR_SHIFT) + 5;
            executor.respond_from_file(0, connection, b"head", CONTENT_FROM + 8, 5000);
            executor.respond_from_file(0, connection, b"head", 9 * SEGMENT, 5000);
            wait_until(&executor.runtime, || executor.tasks.running() == 0).await;
            let messages = executor.state.mesh.take_messages(1);
            let mut responses = 0;
            for message in messages {
                match message {
                    MeshMessage::Response { connection: to, frame } if to == connection => {
                        assert_eq!(frame[..4], *b"head");
                        assert!(frame[4..] == content(CONTENT_FROM + 8, 5000));
                        responses += 1;
                    }
                    MeshMessage::Disconnect { connection: cut } => assert_eq!(cut, connection),
                    _ => {}
                }
            }
            assert_eq!(responses, 1);
        });
    }

    #[test]
    fn a_range_is_found_in_its_blocks() {
        assert_eq!(enclosing_blocks(8192, 4096), (8192, 4096, 0..4096));
        assert_eq!(enclosing_blocks(8200, 4096), (8192, 8192, 8..4104));
        assert_eq!(enclosing_blocks(4088, 8), (0, 4096, 4088..4096));
    }
}
