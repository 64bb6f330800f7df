//! Holds users to their limits of bytes a second ([`crate::quotas`] counts them).
//!
//! Invariants:
//! - only requests for or with messages are counted and refused. Members of groups report, commit and
//!   acknowledge also while their user is over its limit;
//! - nothing that was sent one-way is dropped: its connection is not read until it has paid for itself.

use super::access::Refusal;
use super::executor::Executor;
use crate::net::connection::Connection;
use ringmq_access::SERVER;
use ringmq_access::quotas::Usage;
use ringmq_schema::connection::{Ping, PingArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{ANY_SHARD, FLAG_ONE_WAY, FrameHeader};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::zerocopy::FromBytes as _;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// While a connection is not read, its client gets a sign of life this often. Clients look for another
/// connection when they hear nothing for a second.
const SIGN_OF_LIFE_MS: u32 = 300;

fn brings_messages(opcode: Opcode) -> bool {
    matches!(opcode, Opcode::Produce | Opcode::Reply)
}

fn gets_messages(opcode: Opcode) -> bool {
    matches!(opcode, Opcode::Fetch | Opcode::Pop | Opcode::GetMessage | Opcode::FindMessages)
}

impl Executor {
    /// What a user takes who sends requests on this connection, itself or by a server.
    fn usage_of(&self, connection: &Connection, user: &Arc<str>) -> Option<Arc<Usage>> {
        let visitor = &connection.visitor;
        if let Some(seat) = &*visitor.seat.borrow() {
            return Some(seat.usage());
        }
        if user.is_empty() || **user == *SERVER {
            return None;
        }
        let mut usages = visitor.usages.borrow_mut();
        if let Some(usage) = usages.get(user) {
            return Some(Arc::clone(usage));
        }
        let (_, quotas) = self.find_user(connection, user)?;
        let usage = self.state.usages.of(user, quotas);
        usages.insert(Arc::clone(user), Arc::clone(&usage));
        Some(usage)
    }

    /// Counts a request, or refuses it because its user is over a limit.
    pub(super) fn check_quota(
        &self,
        (connection, user): (&Connection, &Arc<str>),
        (opcode, header): (Opcode, &FrameHeader),
        bytes: usize,
        now_us: u64,
    ) -> Result<(), Refusal> {
        if !brings_messages(opcode) && !gets_messages(opcode) {
            return Ok(());
        }
        let Some(usage) = self.usage_of(connection, user) else { return Ok(()) };
        let (flow, done, option) = if brings_messages(opcode) {
            (&usage.sent, "sent", "--max-bytes-in")
        } else {
            (&usage.received, "received", "--max-bytes-out")
        };
        if let (Some(pause_ms), Some(limit)) = (flow.pause_ms(now_us), flow.limit()) {
            if !header.is_one_way() {
                self.state.control.over_quota.fetch_add(1, Ordering::Relaxed);
                let text = format!(
                    "user {user} has {done} more than its quota of {limit} bytes a second at this \
                     broker (`ringmq user alter {user} {option}`)"
                );
                return Err((Status::Busy, text, pause_ms));
            }
            // A server's connection has messages of other users, too, and is read.
            connection.visitor.is_held.set(header.acts_for() == 0);
        }
        if brings_messages(opcode) {
            flow.take(bytes, now_us);
        }
        Ok(())
    }

    /// Counts an answer that has messages: whole frames, or the head of one and the length of the
    /// records after it. The audit forgets for whom the request was, so this comes before it.
    pub(super) fn count_answer(&self, connection: &Connection, head: &[u8], run: usize) {
        let Ok((header, _)) = FrameHeader::ref_from_prefix(head) else { return };
        if !header.opcode().is_some_and(gets_messages) {
            return;
        }
        let visitor = &connection.visitor;
        let usage = match &*visitor.seat.borrow() {
            Some(seat) => Some(seat.usage()),
            None => {
                let acted = visitor.acted.borrow();
                let caller = acted.get(&header.correlation.get());
                caller.and_then(|caller| visitor.usages.borrow().get(&caller.user).cloned())
            }
        };
        if let Some(usage) = usage {
            usage.received.take(head.len() + run, self.state.now().mono_us);
        }
    }

    /// Waits while one-way messages of a connection are more than its user may send.
    pub(super) async fn hold_back(self: &Rc<Self>, connection: &Rc<Connection>) {
        if !connection.visitor.is_held.take() {
            return;
        }
        loop {
            let now_us = self.state.now().mono_us;
            let pause_ms = {
                let seat = connection.visitor.seat.borrow();
                seat.as_ref().and_then(|seat| seat.usage().sent.pause_ms(now_us))
            };
            let Some(pause_ms) = pause_ms.filter(|_| !connection.is_dead()) else { return };
            let pause_ms = pause_ms.min(SIGN_OF_LIFE_MS);
            self.runtime.sleep(Duration::from_millis(u64::from(pause_ms))).await;
            self.show_life(connection);
        }
    }

    fn show_life(self: &Rc<Self>, connection: &Rc<Connection>) {
        connection.touch();
        let mut out = self.scratch.borrow_mut();
        out.clear();
        let (ping, build) = (Opcode::Ping, PingArgs { sent_ms: 0 });
        self.frames.borrow_mut().request_head(
            &mut out,
            ping,
            FLAG_ONE_WAY,
            ANY_SHARD,
            0,
            0,
            |fbb| Ping::create(fbb, &build),
        );
        connection.push(&out, &[]);
        self.to_flush(Rc::clone(connection));
    }
}
