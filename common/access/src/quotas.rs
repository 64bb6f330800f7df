//! What each user takes of a broker or gateway, and how much it may.
//!
//! Invariants:
//! - nothing on the way of a message takes a lock: all connections of a user share relaxed counters;
//! - what was taken is never given back. A request that begins within the limit is served whole, and
//!   the next ones wait until it has paid for itself;
//! - after a pause, a user may take at once what its limit allows in a second.

use crate::user::Quotas;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

/// What a user may take at once after a pause, as time in which its limit allows that.
const BURST_NS: u64 = 1_000_000_000;
/// The longest pause that a client is asked for. A limit may be raised meanwhile.
const PAUSE_MS_MAX: u64 = 5_000;
/// With this many users, those that nobody is here for are forgotten.
const IDLE_MAX: usize = 1_000;

/// Bytes in one direction, or messages.
#[derive(Debug, Default)]
pub struct Flow {
    /// Most bytes a second. 0: no limit.
    limit: AtomicU64,
    /// When everything that was taken has paid for itself, in ns of the server's clock.
    paid_ns: AtomicU64,
}

impl Flow {
    pub(crate) fn set(&self, limit: u64) {
        if self.limit.swap(limit, Relaxed) != limit {
            // Debts had the old price.
            self.paid_ns.store(0, Relaxed);
        }
    }

    /// Most bytes a second, if there is a limit.
    pub fn limit(&self) -> Option<u64> {
        Some(self.limit.load(Relaxed)).filter(|limit| *limit > 0)
    }

    /// Counts bytes.
    pub fn take(&self, bytes: usize, now_us: u64) {
        let Some(limit) = self.limit() else { return };
        let price = (bytes as u64).saturating_mul(1_000_000_000) / limit;
        let pay = |paid: u64| Some(paid.max(now_us * 1000).saturating_add(price));
        // It always has a new value.
        let _ = self.paid_ns.fetch_update(Relaxed, Relaxed, pay);
    }

    /// How many may be taken without a debt. `Err`: none before this time, µs.
    pub(crate) fn available(&self, now_us: u64) -> Result<u32, u64> {
        let Some(limit) = self.limit() else { return Ok(u32::MAX) };
        let (now_ns, price) = (now_us * 1000, (1_000_000_000 / limit).max(1));
        let paid_ns = self.paid_ns.load(Relaxed).max(now_ns);
        match (now_ns + BURST_NS).saturating_sub(paid_ns) / price {
            0 => Err((paid_ns.saturating_add(price) - BURST_NS).div_ceil(1000)),
            count => Ok(u32::try_from(count).unwrap_or(u32::MAX)),
        }
    }

    /// Whether it is as good as a new one.
    pub(crate) fn is_paid(&self, now_us: u64) -> bool {
        self.paid_ns.load(Relaxed) <= now_us * 1000
    }

    /// Returns how long the next request has to wait, if it does.
    pub fn pause_ms(&self, now_us: u64) -> Option<u32> {
        self.limit()?;
        let late = self.paid_ns.load(Relaxed).saturating_sub(now_us * 1000 + BURST_NS);
        let pause = late.div_ceil(1_000_000).min(PAUSE_MS_MAX);
        u32::try_from(pause).ok().filter(|pause| *pause > 0)
    }
}

/// What one user takes.
#[derive(Debug, Default)]
pub struct Usage {
    connections: AtomicU32,
    /// Requests with messages.
    pub sent: Flow,
    /// Answers with messages.
    pub received: Flow,
}

impl Usage {
    /// Takes over limits, which may have changed.
    pub fn set(&self, quotas: Quotas) {
        self.sent.set(quotas.bytes_in);
        self.received.set(quotas.bytes_out);
    }
}

/// A connection of a user, which counts for as long as this exists.
#[derive(Debug)]
pub struct Seat(Arc<Usage>);

impl Seat {
    /// What the user takes.
    pub fn usage(&self) -> Arc<Usage> {
        Arc::clone(&self.0)
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Relaxed);
    }
}

/// The users that have, or had, connections.
#[derive(Debug, Default)]
pub struct Usages(Mutex<BTreeMap<Arc<str>, Arc<Usage>>>);

impl Usages {
    /// How much a user with these limits takes.
    pub fn of(&self, user: &Arc<str>, quotas: Quotas) -> Arc<Usage> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= IDLE_MAX && !all.contains_key(user) {
            all.retain(|_, usage| Arc::strong_count(usage) > 1);
        }
        let usage = Arc::clone(all.entry(Arc::clone(user)).or_default());
        usage.set(quotas);
        usage
    }

    /// Counts one more connection of a user, or says why it may not have one to this kind of server.
    pub fn seat(&self, user: &Arc<str>, quotas: Quotas, server: &str) -> Result<Seat, String> {
        let usage = self.of(user, quotas);
        let before = usage.connections.fetch_add(1, Relaxed);
        let seat = Seat(usage);
        if quotas.connections > 0 && before >= quotas.connections {
            return Err(format!(
                "user {user} has {before} connections to this {server}; that is its limit. An administrator can raise \
                 it: `ringmq user alter {user} --max-connections {}`",
                u64::from(quotas.connections) * 2
            ));
        }
        Ok(seat)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_of_bytes_is_free_and_the_rest_waits() {
        let flow = Flow::default();
        flow.take(1 << 30, 0);
        assert_eq!((flow.limit(), flow.pause_ms(0)), (None, None), "there is no limit");
        flow.set(1_000);
        let now_us = 5_000_000;
        flow.take(1_000, now_us);
        assert_eq!(flow.pause_ms(now_us), None);
        flow.take(500, now_us);
        assert_eq!(flow.pause_ms(now_us), Some(500));
        assert_eq!(flow.pause_ms(now_us + 499_500), Some(1));
        assert_eq!(flow.pause_ms(now_us + 500_000), None);
        flow.take(1 << 30, now_us);
        assert_eq!(flow.pause_ms(now_us), Some(5_000), "clients ask again now and then");
        flow.set(2_000);
        assert_eq!(flow.pause_ms(now_us), None, "a new limit begins anew");
    }

    #[test]
    fn over_a_long_time_the_limit_holds() {
        let (flow, mut taken) = (Flow::default(), 0);
        flow.set(1_000_000);
        for now_us in (0..10_000_000).step_by(100) {
            if flow.pause_ms(now_us).is_none() {
                flow.take(777, now_us);
                taken += 777;
            }
        }
        assert!((10_900_000..11_100_000).contains(&taken), "ten seconds and the first: {taken}");
    }

    #[test]
    fn connections_are_counted_while_they_are_open() {
        let (usages, user) = (Usages::default(), Arc::from("ann"));
        let quotas = Quotas { connections: 2, ..Quotas::default() };
        let first = usages.seat(&user, quotas, "broker").unwrap();
        let _second = usages.seat(&user, quotas, "broker").unwrap();
        let refused = usages.seat(&user, quotas, "broker").unwrap_err();
        assert!(refused.contains("has 2 connections") && refused.contains("--max-connections 4"));
        assert!(usages.seat(&Arc::from("bob"), quotas, "broker").is_ok(), "each user has its own");
        drop(first);
        assert!(usages.seat(&user, quotas, "broker").is_ok());
        assert!(
            usages.seat(&user, Quotas::default(), "broker").is_ok(),
            "there is no limit any more"
        );
    }
}
