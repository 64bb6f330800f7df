//! Notifies systemd that a server is ready, alive or stopping. Does nothing without systemd.

use sd_notify::NotifyState;
use std::time::{Duration, Instant};

/// Watchdog timeout while the server restarts in another role and sends no heartbeats.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Sends state notifications and watchdog heartbeats to systemd.
#[derive(Debug)]
pub struct SystemdNotifier {
    /// Without a heartbeat for this long, systemd restarts the server.
    watchdog_timeout: Option<Duration>,
    next_heartbeat: Instant,
}

impl SystemdNotifier {
    /// Notifies systemd that the server is ready, and returns the notifier.
    pub fn notify_ready() -> SystemdNotifier {
        notify(NotifyState::Ready);
        SystemdNotifier {
            watchdog_timeout: sd_notify::watchdog_enabled(),
            next_heartbeat: Instant::now(),
        }
    }

    /// Sends a watchdog heartbeat if one is due and `is_alive` returns true. Must be called often.
    pub fn heartbeat_if_due(&mut self, is_alive: impl FnOnce() -> bool) {
        let Some(watchdog) = self.watchdog_timeout else { return };
        let now = Instant::now();
        if now >= self.next_heartbeat && is_alive() {
            notify(NotifyState::Watchdog);
            self.next_heartbeat = now + watchdog / 3;
        }
    }

    /// Runs `work` with a longer watchdog timeout, because no heartbeats are sent meanwhile.
    pub fn with_extended_watchdog<T>(&self, work: impl FnOnce() -> T) -> T {
        self.set_watchdog_timeout(RESTART_TIMEOUT);
        let result = work();
        if let Some(watchdog) = self.watchdog_timeout {
            self.set_watchdog_timeout(watchdog);
        }
        result
    }

    /// Notifies systemd that the server is stopping.
    pub fn notify_stopping(&self) {
        notify(NotifyState::Stopping);
    }

    fn set_watchdog_timeout(&self, timeout: Duration) {
        if self.watchdog_timeout.is_some() {
            notify(NotifyState::WatchdogUsec(
                u32::try_from(timeout.as_micros()).unwrap_or(u32::MAX),
            ));
        }
    }
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!("cannot reach systemd, which started this server: {error}");
    }
}
