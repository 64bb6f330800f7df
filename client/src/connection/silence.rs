//! Finds dead connections: a firewall or a load balancer has forgotten them, and told neither side.
//!
//! A connection is pinged if an answer is late. If none is due, it is pinged every few seconds, so
//! that the next request does not find it dead, and less often once the program has stopped using
//! it.
//!
//! A frozen or busy server is equally silent. A new connection tells them apart: the old one is
//! closed only if the server answers on the new one while the old one stays silent. So a frozen
//! server gets at most one more connection for each that it has, and no request twice.

use super::{Opening, Socket};
use crate::error::{Error, ErrorKind, Result};
use ringmq_schema::opcode::Opcode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// If an answer is due and nothing arrived on the connection for this long, it is pinged.
const QUIET: Duration = Duration::from_millis(500);
/// Time for the answer to the ping. After that, a new connection is tried.
const ANSWER: Duration = Duration::from_secs(1);
/// The same if many bytes are unanswered: the server may read no further until its disk has taken
/// them.
const ANSWER_MUCH: Duration = Duration::from_secs(10);
/// This many bytes are many: half of a broker's `max_in_flight_bytes`.
const MUCH_BYTES: usize = 16 << 20;
/// Last chance for the old connection, after the new one was answered.
const GRACE: Duration = Duration::from_millis(500);
/// Limit for the new connection and its answer. A frozen server gets at most one new connection in
/// this time.
const TRY: Duration = Duration::from_secs(15);
/// Pause after a failed attempt.
const AGAIN: Duration = Duration::from_secs(2);

/// How often a connection is pinged on which no answer is due.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PingInterval(Duration);

impl PingInterval {
    /// A dead connection is then found within 5 s.
    pub(crate) const DEFAULT: Duration = Duration::from_secs(3);
    /// More pings would only cost time.
    const MIN: Duration = Duration::from_millis(100);
    /// Also the interval of connections that the program no longer uses. Servers close connections
    /// that are silent for 120 s, and many firewalls forget them sooner.
    const MAX: Duration = Duration::from_secs(20);
    /// A connection is in use for this long after a request.
    const USE: Duration = Duration::from_secs(5 * 60);

    pub(crate) fn new(interval: Duration) -> Result<PingInterval> {
        let (min, max) = (PingInterval::MIN, PingInterval::MAX);
        if !(min..=max).contains(&interval) {
            let text = format!("the ping interval is {interval:?}; {min:?} to {max:?} are allowed");
            return Err(Error::invalid("connect", text));
        }
        Ok(PingInterval(interval))
    }

    /// The interval for a connection whose last request was this long ago.
    fn after(self, unused: Duration) -> Duration {
        if unused < PingInterval::USE { self.0 } else { PingInterval::MAX }
    }
}

const _: () = {
    let found = PingInterval::DEFAULT.as_millis() + ANSWER.as_millis() + GRACE.as_millis();
    assert!(found < 5_000);
};

/// Whether the answer to such a request is due at once. Long polls wait for news, and pings are
/// waited for by the watcher itself.
pub(super) fn is_due(opcode: Opcode) -> bool {
    use Opcode as O;
    let waits =
        matches!(opcode, O::Fetch | O::Pop | O::GroupHeartbeat | O::AwaitReplies | O::CheckBack);
    !waits && opcode != O::Ping
}

impl Socket {
    /// Closes the connection if it is found to be dead.
    pub(super) async fn watch(self: Arc<Self>, opening: Opening) {
        let opening = Opening { pushes: None, limit: TRY, ..opening };
        let mut closed = self.closed.subscribe();
        let error = tokio::select! {
            _ = closed.wait_for(|closed| *closed) => return,
            error = self.find_lost(&opening) => error,
        };
        tracing::info!(address = %self.address, "a connection is dead and is replaced");
        self.close(error);
    }

    async fn find_lost(&self, opening: &Opening) -> Error {
        loop {
            let heard = self.wait_silent(opening.ping).await;
            match timeout(TRY, self.try_anew(opening)).await {
                Ok(Ok(())) => {
                    sleep(GRACE).await;
                    if self.heard.load(Ordering::Relaxed) == heard {
                        let text = "the connection is dead: the server responds only on a new one";
                        return Error::new(ErrorKind::Unknown, "read", text).on(&*self.address);
                    }
                }
                Ok(Err(error)) => {
                    tracing::debug!(%error, "an unresponsive server does not respond on a new \
                                             connection either");
                    sleep(AGAIN).await;
                }
                Err(_) => {}
            }
        }
    }

    /// Waits until a ping is unanswered. Returns the number of reads until then.
    async fn wait_silent(&self, interval: PingInterval) -> u64 {
        let mut used = Instant::now();
        loop {
            let before = self.heard.load(Ordering::Relaxed);
            let (is_due, is_used) = {
                let mut state = self.lock();
                (state.note_watched(), std::mem::take(&mut state.is_used))
            };
            if is_used {
                used = Instant::now();
            }
            if is_due {
                sleep(QUIET).await;
                if self.heard.load(Ordering::Relaxed) != before {
                    continue;
                }
            } else if timeout(interval.after(used.elapsed()), self.asked.notified()).await.is_ok() {
                continue;
            }
            let is_much = self.lock().unanswered_bytes() >= MUCH_BYTES;
            let heard = self.heard.load(Ordering::Relaxed);
            let answered = self.ping(if is_much { ANSWER_MUCH } else { ANSWER }).await;
            // Something else may arrive first: a long answer, for example.
            let is_silent = self.heard.load(Ordering::Relaxed) == heard;
            if answered.is_err() && is_silent && !self.is_closed() {
                return heard;
            }
        }
    }

    /// Whether the server answers a ping on a new connection to the same shard. Its greeting is not
    /// enough: it greets even when it reads no more requests.
    pub(crate) async fn try_anew(&self, opening: &Opening) -> Result<()> {
        let other = Socket::open_any(&self.address, opening).await?;
        let answered = other.ping(TRY).await;
        other.close(Error::closed("ping"));
        answered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_that_are_not_used_are_pinged_less_often() {
        let interval = PingInterval::new(PingInterval::DEFAULT).unwrap();
        assert_eq!(interval.after(Duration::from_secs(60)), PingInterval::DEFAULT);
        assert_eq!(interval.after(PingInterval::USE), PingInterval::MAX);
    }

    #[test]
    fn an_interval_out_of_range_is_refused_with_the_range() {
        for refused in [Duration::ZERO, Duration::from_secs(21)] {
            let error = PingInterval::new(refused).unwrap_err().to_string();
            assert!(error.contains(&format!("{refused:?}; 100ms to 20s are allowed")), "{error}");
        }
    }
}
