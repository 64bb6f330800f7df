//! What systemd hears of a server that it started: that it is ready, alive, or stopping. Without
//! systemd, all of this does nothing.

use sd_notify::NotifyState;
use std::time::{Duration, Instant};

/// Longest time for a start in another role. No sign of life comes meanwhile.
const RESTART_MAX: Duration = Duration::from_secs(15 * 60);

/// The way to systemd.
#[derive(Debug)]
pub struct Supervisor {
    /// Without a sign of life for this long, systemd starts the server again.
    watchdog: Option<Duration>,
    next: Instant,
}

impl Supervisor {
    /// The server is ready.
    pub fn ready() -> Supervisor {
        tell(NotifyState::Ready);
        Supervisor { watchdog: sd_notify::watchdog_enabled(), next: Instant::now() }
    }

    /// To be called often. Gives a sign of life when one is due and `is_alive` holds.
    pub fn look(&mut self, is_alive: impl FnOnce() -> bool) {
        let Some(watchdog) = self.watchdog else { return };
        let now = Instant::now();
        if now >= self.next && is_alive() {
            tell(NotifyState::Watchdog);
            self.next = now + watchdog / 3;
        }
    }

    /// Does work during which the server gives no sign of life.
    pub fn pause<T>(&self, work: impl FnOnce() -> T) -> T {
        self.expect_within(RESTART_MAX);
        let done = work();
        if let Some(watchdog) = self.watchdog {
            self.expect_within(watchdog);
        }
        done
    }

    /// The server stops.
    pub fn stopping(&self) {
        tell(NotifyState::Stopping);
    }

    fn expect_within(&self, time: Duration) {
        if self.watchdog.is_some() {
            tell(NotifyState::WatchdogUsec(u32::try_from(time.as_micros()).unwrap_or(u32::MAX)));
        }
    }
}

fn tell(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!("cannot reach systemd, which started this server: {error}");
    }
}
