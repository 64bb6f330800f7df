//! A connection that has logged in as a user, and counts against its quotas.
//!
//! Invariants:
//! - a login is revoked when the user is deleted, or the password that it used is changed;
//! - messages that no broker has authorized for the user wait while the gateway may have missed a
//!   change.

use super::accounts::{AccountCache, UserWatch};
use ringmq_access::User;
use ringmq_access::quotas::{UserConnectionPermit, UserUsage};
use ringmq_access::scram::ScramKeys;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Access ends this long after a change at the latest.
const REVOCATION_DELAY_MAX: Duration = Duration::from_secs(2);
/// How long messages wait before the next check while the cached users are stale.
const STALE_BACKOFF: Duration = Duration::from_millis(100);

/// The user of an open connection.
pub struct UserLogin {
    user_watch: UserWatch,
    cache_synced_at: watch::Receiver<Option<Instant>>,
    /// The keys derived from the password, if the client logged in with one.
    keys: Option<ScramKeys>,
    usage: Arc<UserUsage>,
    _connection_slot: UserConnectionPermit,
}

impl UserLogin {
    /// Fails if the user has too many connections.
    pub fn new(
        accounts: &AccountCache,
        user: &User,
        has_password: bool,
    ) -> Result<UserLogin, String> {
        let seat = accounts.usages.acquire_connection(
            &user.name.as_str().into(),
            user.quotas,
            "gateway",
        )?;
        let mut changes = accounts.watch_user(&user.name);
        // The user may have changed since it was looked up.
        changes.mark_changed();
        let keys = has_password.then(|| user.keys.clone());
        Ok(UserLogin {
            user_watch: changes,
            cache_synced_at: accounts.watch_synced_at(),
            keys,
            usage: seat.usage(),
            _connection_slot: seat,
        })
    }

    /// Waits until the user has changed. Returns at once after its deletion.
    pub async fn changed(&mut self) {
        // An error means that the user is deleted.
        let _ = self.user_watch.changed().await;
    }

    /// The current user, or why the connection has to end.
    pub fn user(&self) -> Result<Arc<User>, &'static str> {
        let user = self.user_watch.borrow().clone().ok_or("the user was deleted")?;
        match &self.keys {
            Some(keys) if *keys != user.keys => Err("the user has another password"),
            _ => Ok(user),
        }
    }

    /// Counts bytes that the gateway has read for the client, and no broker has counted for its user.
    pub fn charge_delivered_bytes(&self, bytes: usize) {
        if self.usage.bytes_out_limiter.limit().is_some() {
            self.usage.bytes_out_limiter.consume(bytes, now_us());
        }
    }

    /// How long further messages have to wait, if the user may have changed or is over its quota.
    pub fn delivery_delay(&self) -> Option<Duration> {
        // In this order, because the time is set after the changes.
        let is_current =
            self.cache_synced_at.borrow().is_some_and(|at| at.elapsed() < REVOCATION_DELAY_MAX);
        if !is_current || self.user_watch.has_changed().unwrap_or(true) {
            return Some(STALE_BACKOFF);
        }
        self.usage.bytes_out_limiter.limit()?;
        self.usage.bytes_out_limiter.backoff_ms(now_us()).map(|ms| Duration::from_millis(ms.into()))
    }
}

pub(crate) fn now_us() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_micros() as u64
}
