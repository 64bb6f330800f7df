//! Enforces users' byte rate quotas ([`crate::quotas`] counts them).
//!
//! Invariants:
//! - only requests that send or receive messages are counted and rejected. Group members can
//!   report, commit and acknowledge even while their user is over quota;
//! - one-way requests are never dropped: their connection is not read until the user is within its
//!   quota again.

use super::access::Rejection;
use super::executor::Executor;
use crate::net::connection::Connection;
use ringmq_access::SERVER_USER;
use ringmq_access::quotas::UserUsage;
use ringmq_schema::connection::{Ping, PingArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{ANY_SHARD, FLAG_ONE_WAY, FrameHeader};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::zerocopy::FromBytes as _;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// While a connection is not read, its client gets a heartbeat this often. Clients try another
/// connection when they receive nothing for a second.
const HEARTBEAT_INTERVAL_MS: u32 = 300;

fn sends_messages(opcode: Opcode) -> bool {
    matches!(opcode, Opcode::Produce | Opcode::Reply)
}

fn receives_messages(opcode: Opcode) -> bool {
    matches!(opcode, Opcode::Fetch | Opcode::Pop | Opcode::GetMessage | Opcode::FindMessages)
}

impl Executor {
    /// Returns the quota usage of a user who sends requests on this connection, directly or through
    /// a server.
    fn quota_usage(&self, connection: &Connection, user: &Arc<str>) -> Option<Arc<UserUsage>> {
        let identity = &connection.identity;
        if let Some(seat) = &*identity.quota_slot.borrow() {
            return Some(seat.usage());
        }
        if user.is_empty() || **user == *SERVER_USER {
            return None;
        }
        let mut usages = identity.impersonated_quota_usages.borrow_mut();
        if let Some(usage) = usages.get(user) {
            return Some(Arc::clone(usage));
        }
        let (_, quotas) = self.find_user(connection, user)?;
        let usage = self.state.usages.for_user(user, quotas);
        usages.insert(Arc::clone(user), Arc::clone(&usage));
        Some(usage)
    }

    /// Charges a request to its user's quota, or rejects it if the user is over quota.
    pub(super) fn check_quota(
        &self,
        connection: &Connection,
        user: &Arc<str>,
        opcode: Opcode,
        header: &FrameHeader,
        bytes: usize,
        now_us: u64,
    ) -> Result<(), Rejection> {
        if !sends_messages(opcode) && !receives_messages(opcode) {
            return Ok(());
        }
        let Some(usage) = self.quota_usage(connection, user) else { return Ok(()) };
        let (flow, verb, option) = if sends_messages(opcode) {
            (&usage.bytes_in_limiter, "sent", "--max-bytes-in")
        } else {
            (&usage.bytes_out_limiter, "received", "--max-bytes-out")
        };
        if let (Some(throttled_ms), Some(limit)) = (flow.throttled_ms(now_us), flow.limit()) {
            if !header.is_one_way() {
                self.state.control.over_quota.fetch_add(1, Ordering::Relaxed);
                let text = format!(
                    "user {user} has {verb} more than its quota of {limit} bytes a second at this \
                     broker (`ringmq user alter {user} {option}`)"
                );
                return Err((Status::Busy, text, throttled_ms));
            }
            // A server's connection has messages of other users, too, so it is not throttled.
            connection.identity.is_throttled.set(header.acting_user() == 0);
        }
        if sends_messages(opcode) {
            flow.consume(bytes, now_us);
        }
        Ok(())
    }

    /// Charges a response with messages to its user's quota: complete frames, or a frame's head and
    /// the length of its records. Call this before auditing, which forgets on whose behalf the
    /// request was sent.
    pub(super) fn charge_response(
        &self,
        connection: &Connection,
        head: &[u8],
        record_bytes: usize,
    ) {
        let Ok((header, _)) = FrameHeader::ref_from_prefix(head) else { return };
        if !header.opcode().is_some_and(receives_messages) {
            return;
        }
        let identity = &connection.identity;
        let usage = match &*identity.quota_slot.borrow() {
            Some(seat) => Some(seat.usage()),
            None => {
                let delegated = identity.impersonated_by_correlation.borrow();
                let caller = delegated.get(&header.correlation.get());
                caller.and_then(|caller| {
                    identity.impersonated_quota_usages.borrow().get(&caller.user).cloned()
                })
            }
        };
        if let Some(usage) = usage {
            usage.bytes_out_limiter.consume(head.len() + record_bytes, self.state.now().mono_us);
        }
    }

    /// Pauses reading while the connection's one-way messages exceed its user's quota.
    pub(super) async fn throttle_one_way(self: &Rc<Self>, connection: &Rc<Connection>) {
        if !connection.identity.is_throttled.take() {
            return;
        }
        loop {
            let now_us = self.state.now().mono_us;
            let pause_ms = {
                let seat = connection.identity.quota_slot.borrow();
                seat.as_ref().and_then(|seat| seat.usage().bytes_in_limiter.backoff_ms(now_us))
            };
            let Some(pause_ms) = pause_ms.filter(|_| !connection.is_dead()) else { return };
            let pause_ms = pause_ms.min(HEARTBEAT_INTERVAL_MS);
            self.runtime.sleep(Duration::from_millis(u64::from(pause_ms))).await;
            self.send_heartbeat(connection);
        }
    }

    fn send_heartbeat(self: &Rc<Self>, connection: &Rc<Connection>) {
        connection.touch();
        let mut out = self.scratch.borrow_mut();
        out.clear();
        let ping = Opcode::Ping;
        let args = PingArgs { sent_ms: 0 };
        self.frames.borrow_mut().request_without_records(
            &mut out,
            ping,
            FLAG_ONE_WAY,
            ANY_SHARD,
            0,
            0,
            |fbb| Ping::create(fbb, &args),
        );
        connection.push(&out, &[]);
        self.schedule_flush(Rc::clone(connection));
    }
}
