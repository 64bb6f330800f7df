//! Waiting for a condition, in threads and in tasks.
//!
//! Every wait has a timeout, and sleeps between two checks: the servers need the CPU.

use std::fmt::Display;
use std::time::{Duration, Instant};

pub use ringmq_test_support::WAIT_TIMEOUT;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The deadline of a polling loop.
///
/// A loop uses it directly if it has a timeout of its own, or if it runs in a spawned task: the
/// compiler cannot prove that the future of an async closure that borrows is `Send`.
#[derive(Debug)]
pub struct WaitDeadline<'a> {
    what: &'a str,
    started: Instant,
    timeout: Duration,
}

impl WaitDeadline<'_> {
    /// `what` must happen within `timeout` from now.
    pub fn after(timeout: Duration, what: &str) -> WaitDeadline<'_> {
        WaitDeadline { what, started: Instant::now(), timeout }
    }

    /// Sleeps until the next check. Panics with `reason` when the deadline has passed.
    pub fn back_off(&self, reason: &dyn Display) -> tokio::time::Sleep {
        tokio::time::sleep(self.next_interval(reason))
    }

    fn next_interval(&self, reason: &dyn Display) -> Duration {
        let waited = self.started.elapsed();
        assert!(waited < self.timeout, "{}: not within {:?} {reason}", self.what, self.timeout);
        // The longer the wait, the less often the condition is checked.
        (waited / 50).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
    }
}

/// Waits until `condition` holds; panics when that takes longer than [`WAIT_TIMEOUT`].
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    poll_blocking(WAIT_TIMEOUT, what, &mut || {
        if condition() { Ok(()) } else { Err(String::new()) }
    });
}

/// Returns the first `Ok` of `attempt`; panics with its last error when that takes longer than
/// [`WAIT_TIMEOUT`].
pub fn eventually_ok<T>(what: &str, attempt: impl FnMut() -> Result<T, String>) -> T {
    eventually_within(WAIT_TIMEOUT, what, attempt)
}

/// Like [`eventually_ok`], with another timeout.
pub fn eventually_within<T>(
    timeout: Duration,
    what: &str,
    mut attempt: impl FnMut() -> Result<T, String>,
) -> T {
    let mut done = None;
    poll_blocking(timeout, what, &mut || attempt().map(|value| done = Some(value)));
    done.expect("the last attempt succeeded")
}

fn poll_blocking(timeout: Duration, what: &str, condition: &mut dyn FnMut() -> Result<(), String>) {
    let deadline = WaitDeadline::after(timeout, what);
    while let Err(reason) = condition() {
        std::thread::park_timeout(deadline.next_interval(&reason));
    }
}

/// Sends SIGSTOP, and waits until it has taken effect: a server's threads go on responding until
/// they notice the signal.
#[cfg(unix)]
pub fn freeze(child: &std::process::Child) {
    use rustix::process::{Pid, Signal, kill_process};
    kill_process(Pid::from_child(child), Signal::STOP).expect("it runs");
    // A thread that waits for a disk stops before it does anything else.
    let is_running = |task: std::fs::DirEntry| {
        let stat = std::fs::read_to_string(task.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['R', 'S']))
    };
    eventually("it is frozen", || {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", child.id()));
        !tasks.into_iter().flatten().flatten().any(is_running)
    });
}

/// [`eventually`] in async code.
pub async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = WaitDeadline::after(WAIT_TIMEOUT, what);
    while !condition().await {
        deadline.back_off(&"").await;
    }
}

/// [`eventually_ok`] in async code.
pub async fn until_ok<T, E: Display>(
    what: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let deadline = WaitDeadline::after(WAIT_TIMEOUT, what);
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(reason) => deadline.back_off(&reason).await,
        }
    }
}
