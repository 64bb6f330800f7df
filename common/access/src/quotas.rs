//! Per-user connection and bandwidth quotas of a broker or gateway.
//!
//! Invariants:
//! - nothing on the message path takes a lock: all connections of a user share relaxed counters;
//! - consumed quota is never refunded. A request that begins within the limit is served completely,
//!   and later ones wait until its debt is paid off;
//! - an idle user may burst one second's worth of its limit.

use crate::user::UserQuotas;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

/// The burst that an idle user is allowed, as a duration at the limit's rate.
const BURST_NS: u64 = 1_000_000_000;
/// The longest backoff that a client is given. The limit may be raised meanwhile.
pub const BACKOFF_MS_MAX: u32 = 5_000;
/// With this many tracked users, those whose counters are not in use are evicted.
const EVICTION_THRESHOLD: usize = 1_000;

/// A lock-free rate limiter, for bytes in one direction or for messages.
#[derive(Debug, Default)]
pub struct RateLimiter {
    /// Maximum bytes or messages per second. 0: no limit.
    limit_per_second: AtomicU64,
    /// Time at which everything consumed so far is paid off, in ns of the server's clock.
    debt_paid_at_ns: AtomicU64,
}

impl RateLimiter {
    pub(crate) fn set_limit(&self, limit: u64) {
        if self.limit_per_second.swap(limit, Relaxed) != limit {
            // The debt was computed at the old rate, so it is cleared.
            self.debt_paid_at_ns.store(0, Relaxed);
        }
    }

    /// Maximum bytes or messages per second, if there is a limit.
    pub fn limit(&self) -> Option<u64> {
        Some(self.limit_per_second.load(Relaxed)).filter(|limit| *limit > 0)
    }

    /// Charges bytes or messages against the limit.
    pub fn consume(&self, amount: usize, now_us: u64) {
        let Some(limit) = self.limit() else { return };
        let cost_ns = (amount as u64).saturating_mul(1_000_000_000) / limit;
        let pay = |paid: u64| Some(paid.max(now_us * 1000).saturating_add(cost_ns));
        // Cannot fail: the closure always returns a value.
        let _ = self.debt_paid_at_ns.try_update(Relaxed, Relaxed, pay);
    }

    /// How much may be consumed without going into debt. `Err`: none before this time, µs.
    pub(crate) fn available_or_retry_at_us(&self, now_us: u64) -> Result<u32, u64> {
        let Some(limit) = self.limit() else { return Ok(u32::MAX) };
        let now_ns = now_us * 1000;
        let cost_ns = (1_000_000_000 / limit).max(1);
        let paid_ns = self.debt_paid_at_ns.load(Relaxed).max(now_ns);
        match (now_ns + BURST_NS).saturating_sub(paid_ns) / cost_ns {
            0 => Err((paid_ns.saturating_add(cost_ns) - BURST_NS).div_ceil(1000)),
            count => Ok(u32::try_from(count).unwrap_or(u32::MAX)),
        }
    }

    /// Whether the full burst is available, as in a new limiter.
    pub(crate) fn is_idle(&self, now_us: u64) -> bool {
        self.debt_paid_at_ns.load(Relaxed) <= now_us * 1000
    }

    /// Returns how long the next request has to wait at the current limit, if it does.
    pub fn throttled_ms(&self, now_us: u64) -> Option<u32> {
        self.limit()?;
        let debt_ns = self.debt_paid_at_ns.load(Relaxed).saturating_sub(now_us * 1000 + BURST_NS);
        (debt_ns > 0).then(|| u32::try_from(debt_ns.div_ceil(1_000_000)).unwrap_or(u32::MAX))
    }

    /// Returns when the next request may be tried, if it has to wait.
    pub fn backoff_ms(&self, now_us: u64) -> Option<u32> {
        self.throttled_ms(now_us).map(|throttled_ms| throttled_ms.min(BACKOFF_MS_MAX))
    }
}

/// One user's connection count and bandwidth limiters.
#[derive(Debug, Default)]
pub struct UserUsage {
    connections: AtomicU32,
    /// Limits the bytes of requests that carry messages.
    pub bytes_in_limiter: RateLimiter,
    /// Limits the bytes of responses that carry messages.
    pub bytes_out_limiter: RateLimiter,
}

impl UserUsage {
    /// Applies the user's current bandwidth quotas.
    pub fn set_quotas(&self, quotas: UserQuotas) {
        self.bytes_in_limiter.set_limit(quotas.bytes_in);
        self.bytes_out_limiter.set_limit(quotas.bytes_out);
    }
}

/// Counts one connection against a user's quota until it is dropped.
#[derive(Debug)]
pub struct UserConnectionPermit(Arc<UserUsage>);

impl UserConnectionPermit {
    /// The user's shared quota counters.
    pub fn usage(&self) -> Arc<UserUsage> {
        Arc::clone(&self.0)
    }
}

impl Drop for UserConnectionPermit {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Relaxed);
    }
}

/// The quota counters of all users that have, or had, connections.
#[derive(Debug, Default)]
pub struct UsageByUser(Mutex<BTreeMap<Arc<str>, Arc<UserUsage>>>);

impl UsageByUser {
    /// Returns a user's counters, creating them if needed, and applies these quotas.
    pub fn for_user(&self, user: &Arc<str>, quotas: UserQuotas) -> Arc<UserUsage> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= EVICTION_THRESHOLD && !all.contains_key(user) {
            all.retain(|_, usage| Arc::strong_count(usage) > 1);
        }
        let usage = Arc::clone(all.entry(Arc::clone(user)).or_default());
        usage.set_quotas(quotas);
        usage
    }

    /// Counts one more connection of a user, or returns an error message if its quota is reached.
    /// `server` names the kind of server in that message.
    pub fn acquire_connection(
        &self,
        user: &Arc<str>,
        quotas: UserQuotas,
        server: &str,
    ) -> Result<UserConnectionPermit, String> {
        let usage = self.for_user(user, quotas);
        let before = usage.connections.fetch_add(1, Relaxed);
        let seat = UserConnectionPermit(usage);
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
        let limiter = RateLimiter::default();
        limiter.consume(1 << 30, 0);
        assert_eq!((limiter.limit(), limiter.backoff_ms(0)), (None, None), "there is no limit");
        limiter.set_limit(1_000);
        let now_us = 5_000_000;
        limiter.consume(1_000, now_us);
        assert_eq!(limiter.backoff_ms(now_us), None);
        limiter.consume(500, now_us);
        assert_eq!(limiter.backoff_ms(now_us), Some(500));
        assert_eq!(limiter.backoff_ms(now_us + 499_500), Some(1));
        assert_eq!(limiter.backoff_ms(now_us + 500_000), None);
        limiter.consume(1 << 30, now_us);
        assert_eq!(limiter.backoff_ms(now_us), Some(5_000), "clients ask again now and then");
        assert!(limiter.throttled_ms(now_us) > Some(5_000));
        limiter.set_limit(2_000);
        assert_eq!(limiter.backoff_ms(now_us), None, "a new limit begins anew");
    }

    #[test]
    fn over_a_long_time_the_limit_holds() {
        let limiter = RateLimiter::default();
        let mut taken = 0;
        limiter.set_limit(1_000_000);
        for now_us in (0..10_000_000).step_by(100) {
            if limiter.backoff_ms(now_us).is_none() {
                limiter.consume(777, now_us);
                taken += 777;
            }
        }
        assert!((10_900_000..11_100_000).contains(&taken), "ten seconds and the first: {taken}");
    }

    #[test]
    fn connections_are_counted_while_they_are_open() {
        let usages = UsageByUser::default();
        let user = Arc::from("ann");
        let quotas = UserQuotas { connections: 2, ..UserQuotas::default() };
        let first = usages.acquire_connection(&user, quotas, "broker").unwrap();
        let _second = usages.acquire_connection(&user, quotas, "broker").unwrap();
        let error = usages.acquire_connection(&user, quotas, "broker").unwrap_err();
        assert!(error.contains("has 2 connections") && error.contains("--max-connections 4"));
        assert!(
            usages.acquire_connection(&Arc::from("bob"), quotas, "broker").is_ok(),
            "each user has its own"
        );
        drop(first);
        assert!(usages.acquire_connection(&user, quotas, "broker").is_ok());
        assert!(
            usages.acquire_connection(&user, UserQuotas::default(), "broker").is_ok(),
            "there is no limit any more"
        );
    }
}
