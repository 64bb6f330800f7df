//! The leader's heartbeats to one follower, whose responses may take longer than its lease.
//!
//! The Raft library appends commands only within `election_timeout` after it *sent* the last heartbeat
//! that a majority has acknowledged, and that time is fixed. So a follower that was slow to respond
//! is presumed to acknowledge heartbeats until its next response is overdue.
//!
//! Invariants:
//! - a presumption only extends the leader's lease. It commits nothing, because the library takes
//!   no position in the log from a successful heartbeat. No read may rely on that lease;
//! - nothing is presumed before a first success, after any other result, or of a quick follower.

use super::encoding::messages::{EncodedAppendResponse, PeerRaftError};
use super::link::PendingPeerResponse;
use super::peers::decode_response;
use super::types::{LogId, Types};
use openraft::raft::{AppendError, AppendResult};
use std::io;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// The next response is overdue after this many times the last round trip.
const PRESUMED_ROUND_TRIPS: u32 = 2;

/// The heartbeats of one leader, in one term, to one follower. At most one is in flight.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    in_flight: Option<SentHeartbeat>,
    presumed_until: Option<Instant>,
}

#[derive(Debug)]
struct SentHeartbeat {
    at: Instant,
    previous: Option<LogId>,
    response: PendingPeerResponse,
}

impl Heartbeats {
    /// Returns the result of a heartbeat that expects the entry `previous` at the follower. `send`
    /// is called unless an earlier one is in flight. A presumption is returned after `interval`.
    pub(super) async fn exchange(
        &mut self,
        previous: Option<LogId>,
        interval: Duration,
        send: impl FnOnce() -> io::Result<PendingPeerResponse>,
    ) -> io::Result<AppendResult<Types>> {
        let presumed_until = self.presumed_until.take();
        let mut sent = match self.in_flight.take() {
            Some(sent) => sent,
            None => SentHeartbeat { at: Instant::now(), previous, response: send()? },
        };
        let in_time = timeout(interval, sent.response.wait()).await;
        let body = match in_time {
            Ok(body) => body?,
            Err(_) if presumed_until.is_some_and(|until| Instant::now() < until) => {
                (self.in_flight, self.presumed_until) = (Some(sent), presumed_until);
                return Ok(Ok(previous));
            }
            Err(_) => sent.response.wait().await?,
        };
        let response: Result<EncodedAppendResponse, PeerRaftError> = decode_response(&body)?;
        match response.map_err(io::Error::other)?.into_result(sent.previous, sent.previous)? {
            Ok(_) => {
                let round_trip = sent.at.elapsed();
                self.presumed_until = Some(Instant::now() + round_trip * PRESUMED_ROUND_TRIPS);
                Ok(Ok(previous))
            }
            // The library would take it for a conflict at `previous`.
            Err(AppendError::Conflict { .. }) if sent.previous != previous => {
                Err(io::Error::other("it lacked the entry of an earlier heartbeat"))
            }
            Err(rejection) => Ok(Err(rejection)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::peers::encode_response;
    use super::super::types::{LeaderId, Vote};
    use super::*;
    use tokio::sync::oneshot;

    const INTERVAL: Duration = Duration::from_millis(1);

    fn entry(index: u64) -> Option<LogId> {
        Some(LogId::new(LeaderId { term: 1, node_id: 1 }, index))
    }

    /// Returns heartbeats of which one for entry 1 is in flight, and has been presumed successful,
    /// and then gets this response.
    async fn after_late_response(response: EncodedAppendResponse) -> Heartbeats {
        let presumed_until = Some(Instant::now() + Duration::from_secs(3_600));
        let mut heartbeats = Heartbeats { in_flight: None, presumed_until };
        let (responder, receiver) = oneshot::channel();
        let first = heartbeats.exchange(entry(1), INTERVAL, || Ok(PendingPeerResponse(receiver)));
        assert!(first.await.unwrap().is_ok());
        assert!(next_result(&mut heartbeats, 1).await.unwrap().is_ok());
        let response = Ok::<_, PeerRaftError>(response);
        responder.send(Ok(encode_response(Ok(&response)).into_bytes())).unwrap();
        heartbeats
    }

    async fn next_result(
        heartbeats: &mut Heartbeats,
        index: u64,
    ) -> io::Result<AppendResult<Types>> {
        heartbeats.exchange(entry(index), INTERVAL, || panic!("one is in flight")).await
    }

    #[tokio::test]
    async fn a_late_success_renews_the_presumption() {
        let mut heartbeats = after_late_response(EncodedAppendResponse::Success).await;
        assert!(next_result(&mut heartbeats, 2).await.unwrap().is_ok());
        assert!(heartbeats.in_flight.is_none() && heartbeats.presumed_until.is_some());
    }

    #[tokio::test]
    async fn a_late_higher_vote_is_reported_and_ends_the_presumption() {
        let higher = EncodedAppendResponse::HigherVote(Vote::new(2, 2).into());
        let mut heartbeats = after_late_response(higher).await;
        let result = next_result(&mut heartbeats, 2).await;
        assert!(matches!(result, Ok(Err(AppendError::HigherVote(_)))));
        let (_responder, receiver) = oneshot::channel();
        let next = heartbeats.exchange(entry(2), INTERVAL, || Ok(PendingPeerResponse(receiver)));
        assert!(timeout(10 * INTERVAL, next).await.is_err(), "it waits for the follower");
    }

    #[tokio::test]
    async fn a_late_conflict_is_reported_only_for_its_own_entry() {
        let mut heartbeats = after_late_response(EncodedAppendResponse::Conflict).await;
        let result = next_result(&mut heartbeats, 1).await;
        assert!(matches!(result, Ok(Err(AppendError::Conflict { .. }))));
        let mut heartbeats = after_late_response(EncodedAppendResponse::Conflict).await;
        assert!(next_result(&mut heartbeats, 2).await.is_err());
    }
}
