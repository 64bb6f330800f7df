//! A connection that has logged in as a user, and counts against its quotas.
//!
//! Invariants:
//! - it is revoked when the user is deleted, or gets another password than it came with;
//! - messages that no broker has judged for the user wait while the gateway may have missed a change.

use super::accounts::{Accounts, Changes};
use ringmq_access::User;
use ringmq_access::quotas::{Seat, Usage};
use ringmq_access::scram::Keys;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Access ends this long after a change at the latest.
const REVOCATION: Duration = Duration::from_secs(2);
/// Messages that wait for current users are looked at again after this time.
const STALE_PAUSE: Duration = Duration::from_millis(100);

/// The user of an open connection.
pub struct Login {
    changes: Changes,
    current_at: watch::Receiver<Option<Instant>>,
    /// Of the password that it came with, if it did.
    keys: Option<Keys>,
    usage: Arc<Usage>,
    _seat: Seat,
}

impl Login {
    /// The error says that the user has too many connections.
    pub fn new(accounts: &Accounts, user: &User, has_password: bool) -> Result<Login, String> {
        let seat = accounts.usages.seat(&user.name.as_str().into(), user.quotas, "gateway")?;
        let mut changes = accounts.changes(&user.name);
        // The user may have changed since it was looked up.
        changes.mark_changed();
        let keys = has_password.then(|| user.keys.clone());
        Ok(Login {
            changes,
            current_at: accounts.current_at(),
            keys,
            usage: seat.usage(),
            _seat: seat,
        })
    }

    /// Waits until the user has changed. Returns at once after its deletion.
    pub async fn changed(&mut self) {
        // An error means that it is deleted.
        let _ = self.changes.changed().await;
    }

    /// The user as it is, or why the connection has to end.
    pub fn user(&self) -> Result<Arc<User>, &'static str> {
        let user = self.changes.borrow().clone().ok_or("the user was deleted")?;
        match &self.keys {
            Some(keys) if *keys != user.keys => Err("the user has another password"),
            _ => Ok(user),
        }
    }

    /// Counts bytes that the gateway has read for the client, and no broker has counted for its user.
    pub fn charge(&self, bytes: usize) {
        if self.usage.received.limit().is_some() {
            self.usage.received.take(bytes, now_us());
        }
    }

    /// How long further messages have to wait, if the user may have changed or is over its quota.
    pub fn pause(&self) -> Option<Duration> {
        // In this order, because the time is set after the changes.
        let is_current = self.current_at.borrow().is_some_and(|at| at.elapsed() < REVOCATION);
        if !is_current || self.changes.has_changed().unwrap_or(true) {
            return Some(STALE_PAUSE);
        }
        self.usage.received.limit()?;
        self.usage.received.pause_ms(now_us()).map(|ms| Duration::from_millis(ms.into()))
    }
}

pub(crate) fn now_us() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_micros() as u64
}
