//! Waiting for a condition, in threads and in tasks.
//!
//! Every wait has a limit, and pauses between two checks: the servers need the CPU.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// How long a condition may take before a test gives up: long, because machines are noisy.
pub const PATIENCE: Duration = Duration::from_secs(60);

const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// The limit of one wait.
///
/// A loop uses it directly if it has a limit of its own, or if it runs in a spawned task: the
/// compiler cannot prove that the future of an async closure that borrows is `Send`.
#[derive(Debug)]
pub struct Deadline<'a> {
    what: &'a str,
    begun: Instant,
    limit: Duration,
}

impl Deadline<'_> {
    /// `what` must happen within `limit` from now.
    pub fn after(limit: Duration, what: &str) -> Deadline<'_> {
        Deadline { what, begun: Instant::now(), limit }
    }

    /// The pause before the next check. Panics with `why` when the limit has passed.
    pub fn pause(&self, why: &dyn Display) -> tokio::time::Sleep {
        tokio::time::sleep(self.next_pause(why))
    }

    fn next_pause(&self, why: &dyn Display) -> Duration {
        let waited = self.begun.elapsed();
        assert!(waited < self.limit, "{}: not within {:?} {why}", self.what, self.limit);
        // What takes seconds is checked less often.
        (waited / 50).clamp(PAUSE_MIN, PAUSE_MAX)
    }
}

/// Waits until `condition` holds; panics when that takes longer than [`PATIENCE`].
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    block(PATIENCE, what, &mut || if condition() { Ok(()) } else { Err(String::new()) });
}

/// Returns the first `Ok` of `attempt`; panics with its last error when that takes longer than
/// [`PATIENCE`].
pub fn eventually_ok<T>(what: &str, attempt: impl FnMut() -> Result<T, String>) -> T {
    within(PATIENCE, what, attempt)
}

/// Like [`eventually_ok`], with another limit.
pub fn within<T>(limit: Duration, what: &str, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let mut done = None;
    block(limit, what, &mut || attempt().map(|value| done = Some(value)));
    done.expect("the last attempt succeeded")
}

fn block(limit: Duration, what: &str, condition: &mut dyn FnMut() -> Result<(), String>) {
    let deadline = Deadline::after(limit, what);
    while let Err(why) = condition() {
        std::thread::park_timeout(deadline.next_pause(&why));
    }
}

/// Sends SIGSTOP, and waits until it has taken effect: a server's threads go on responding until
/// they notice the signal.
#[cfg(unix)]
pub fn freeze(child: &std::process::Child) {
    use rustix::process::{Pid, Signal, kill_process};
    kill_process(Pid::from_child(child), Signal::STOP).expect("it runs");
    // A thread that waits for a disk stops before it does anything else.
    let runs = |task: std::fs::DirEntry| {
        let stat = std::fs::read_to_string(task.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['R', 'S']))
    };
    eventually("it is frozen", || {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", child.id()));
        !tasks.into_iter().flatten().flatten().any(runs)
    });
}

/// [`eventually`] in async code.
pub async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Deadline::after(PATIENCE, what);
    while !condition().await {
        deadline.pause(&"").await;
    }
}

/// [`eventually_ok`] in async code.
pub async fn until_ok<T, E: Display>(
    what: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let deadline = Deadline::after(PATIENCE, what);
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(why) => deadline.pause(&why).await,
        }
    }
}
