//! Lending connections to the transfer threads, which send from file to socket.
//!
//! Invariant: what a disk does not send in time is given up. Its connections are closed, and until
//! the loan is back the executor itself reads for that shard, with deadlines and clear answers.

use super::executor::Executor;
use super::loans::Ended;
use crate::net::connection::{Connection, Lent};
use crate::net::output::FileRange;
use crate::net::transfer::{LOAN_BYTES_MAX, Loan, Returned};
use ringmq_core::Input;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Executor {
    /// Lends the range at the front of the connection's output, now or when there is room.
    pub(super) fn lend(self: &Rc<Self>, connection: Rc<Connection>) {
        if !self.loans.has_room(self.transfer_bytes()) {
            return self.loans.wait(connection);
        }
        let Some((head, range)) = connection.next_file(self.loan_bytes_max()) else { return };
        if self.loans.is_stuck(range.slot) {
            return connection.kill();
        }
        self.lend_out(&connection, head, &range);
    }

    /// Lends one more range to the thread that sends for the connection already, so that it
    /// continues without asking: to wake the executor and to be woken by it took 0.14 ms of the 4
    /// ms in which an answer is read from the disk (measured).
    pub(super) fn lend_behind(self: &Rc<Self>, connection: &Rc<Connection>) {
        let lent = connection.lent.get();
        let has_stopped = connection.is_dead() || connection.has_stopped.load(Ordering::Relaxed);
        // Connections that wait for room go first.
        let is_next = self.loans.waiting() == 0 && self.loans.has_room(self.transfer_bytes());
        if lent.loans != 1 || has_stopped || !is_next {
            return;
        }
        let next = connection.next_file(self.loan_bytes_max());
        if let Some((head, range)) = next.filter(|(_, range)| range.slot == lent.slot) {
            self.lend_out(connection, head, &range);
        }
    }

    fn transfer_bytes(&self) -> usize {
        self.state.config.transfer_bytes.as_usize()
    }

    /// Most bytes of a file in one loan.
    fn loan_bytes_max(&self) -> usize {
        LOAN_BYTES_MAX.min(self.transfer_bytes())
    }

    fn lend_out(&self, connection: &Rc<Connection>, head: Vec<u8>, range: &FileRange) {
        let socket = match connection.lent_socket() {
            Ok(socket) => socket,
            Err(error) => {
                tracing::warn!(
                    connection = connection.id,
                    "closed: its socket cannot be given to a transfer thread: {error}"
                );
                return connection.kill();
            }
        };
        let lent = connection.lent.get();
        let behind = (lent.loans > 0).then_some(lent.thread);
        let more = head.len() + range.bytes;
        let loan = Loan {
            executor: self.id,
            connection: connection.id,
            number: self.loans.begin(connection.id, range),
            socket,
            head,
            file: range.segment.buffered(),
            at: range.position - range.segment.base,
            bytes: range.bytes,
            has_stopped: Arc::clone(&connection.has_stopped),
        };
        let shard = self.slots[range.slot].number;
        let thread = self.state.threads.transfers.lend(shard, loan, behind);
        let (loans, bytes, slot) = (lent.loans + 1, lent.bytes + more, range.slot);
        connection.lent.set(Lent { loans, bytes, thread, slot });
    }

    /// A loan came back: its connection continues, and those that wait may have room.
    pub(super) fn loan_returned(self: &Rc<Self>, back: Returned) {
        let Some(Ended { slot, frees_disk }) = self.loans.end(back.number) else { return };
        if frees_disk {
            self.drive(slot, self.state.now(), Input::CanTransfer(true));
        }
        self.state.control.transferred.fetch_add(back.sent_of_file as u64, Ordering::Relaxed);
        if let Some(connection) = self.connections.find(back.connection) {
            if let Err(error) = &back.result {
                tracing::info!(connection = connection.id, "closed: a transfer failed: {error}");
            }
            let next = connection.came_back(&back);
            self.go_on(connection, next);
        }
        self.lend_to_waiting();
        self.slots[slot].disk.close_surplus();
    }

    fn lend_to_waiting(self: &Rc<Self>) {
        for _ in 0..self.loans.waiting() {
            match self.loans.next_waiting() {
                Some(connection) if !connection.is_dead() => self.lend(connection),
                _ => {}
            }
        }
    }

    /// Gives up loans that a disk does not let come back.
    pub(super) fn give_up_overdue_loans(self: &Rc<Self>) {
        let config = &self.state.config;
        // A socket that takes nothing comes back in time.
        let late = self.loans.give_up(config.disk_timeout + config.send_timeout);
        if late.is_empty() {
            return;
        }
        for (slot, connection) in late {
            let shard = self.slots[slot].number;
            tracing::error!(shard, connection, "closed: a transfer timed out on the disk");
            self.drive(slot, self.state.now(), Input::CanTransfer(false));
            if let Some(connection) = self.connections.find(connection) {
                connection.kill();
            }
        }
        self.lend_to_waiting();
    }
}
