//! The one way in which a running master gives up its role, for a failover, a demotion or a stop.
//!
//! 1. All shards reject writes ([`Input::Handover`](crate::Input::Handover)).
//! 2. The master waits until a slave is in sync, and every replica that may become master has the
//!    whole log. A slave that was behind catches up and joins the in-sync set meanwhile; one that
//!    stays behind leaves it.
//! 3. Only then does the master stop, and with a controller ask for an election.
//!
//! Invariant: until the last step nothing has changed, so the master can resume.

use crate::config::InSyncSet;
use crate::replicate::view::{HandoverView, ShardReplicationView};
use std::fmt;

/// A handover fails if the in-sync set stays as it is and no slave comes closer for this long: it is
/// frozen, or receives less than one response of 1 MiB in this time.
pub const HANDOVER_STALL_US: u64 = 4_000_000;

/// A master's wait for a successor. Plain data in and out.
#[derive(Debug, Clone)]
pub struct Handover {
    number: u64,
    successor: Option<u32>,
    deadline_us: u64,
    /// The bytes that the slaves were missing when they were last connected.
    missing_bytes: Option<u64>,
    in_sync_version: u64,
    /// When one of those two last changed.
    progressed_us: u64,
}

/// Why a master has found no successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandoverFailure {
    /// The log has never had a slave, so no other replica can become master.
    NeverReplicated,
    /// The named slave is not connected, or none is.
    NotConnected(Option<u32>),
    /// The named slave, or the closest one, and its lag in bytes.
    Behind(u32, u64),
    /// A slave has the whole log, but the in-sync set lacks it, or has a replica that is behind.
    InSyncSetUnchanged,
    /// A slave has the whole log, but the controller has not added it to the in-sync set, or may be
    /// about to remove it.
    ControllerUndecided,
    /// A shard has not begun the handover.
    ShardBlocked,
}

impl Handover {
    /// Begins the handover with this number: to `successor`, or to any slave.
    pub fn new(number: u64, successor: Option<u32>, timeout_us: u64, now_us: u64) -> Handover {
        let deadline_us = now_us.saturating_add(timeout_us);
        Handover {
            number,
            successor,
            deadline_us,
            missing_bytes: None,
            in_sync_version: 0,
            progressed_us: now_us,
        }
    }

    /// The number that the shards are given.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The result, given the `views` of all shards, and the slaves that the controller could elect,
    /// if there is one. `None`: the master keeps waiting.
    pub fn poll(
        &mut self,
        views: &[ShardReplicationView],
        electable: Option<&InSyncSet>,
        now_us: u64,
    ) -> Option<Result<(), HandoverFailure>> {
        let shards =
            views.iter().map(|it| it.handover.as_ref().filter(|it| it.number == self.number));
        let shards: Vec<&HandoverView> = shards.collect::<Option<_>>().unwrap_or_default();
        let Err(failure) = self.check(&shards, electable) else { return Some(Ok(())) };
        let missing = shards.iter().flat_map(|it| &it.missing_bytes).map(|(_, bytes)| *bytes);
        let version = electable.map_or(0, |set| set.version);
        let state = (missing.reduce(u64::saturating_add).or(self.missing_bytes), version);
        if state != (self.missing_bytes, self.in_sync_version) {
            (self.missing_bytes, self.in_sync_version) = state;
            self.progressed_us = now_us;
        }
        // An in-sync replica that is behind must first return, or leave the in-sync set.
        let is_futile =
            matches!(failure, HandoverFailure::NeverReplicated | HandoverFailure::NotConnected(_))
                && shards.iter().all(|shard| shard.is_replicated);
        // A slow controller shows no progress before it decides.
        let has_stalled = now_us >= self.progressed_us + HANDOVER_STALL_US
            && failure != HandoverFailure::ControllerUndecided;
        (is_futile || has_stalled || now_us >= self.deadline_us).then_some(Err(failure))
    }

    fn check(
        &self,
        shards: &[&HandoverView],
        electable: Option<&InSyncSet>,
    ) -> Result<(), HandoverFailure> {
        let Some(first) = shards.first() else { return Err(HandoverFailure::ShardBlocked) };
        if shards.iter().all(|shard| !shard.has_had_slaves) {
            return Err(HandoverFailure::NeverReplicated);
        }
        let missing_bytes = |replica: u32| {
            shards.iter().try_fold(0, |all: u64, shard| {
                let (_, bytes) = shard.missing_bytes.iter().find(|(it, _)| *it == replica)?;
                Some(all.saturating_add(*bytes))
            })
        };
        let connected = first.missing_bytes.iter().map(|(replica, _)| *replica);
        let candidates = connected.filter(|it| self.successor.is_none_or(|named| named == *it));
        let closest = candidates.clone().filter_map(|it| Some((missing_bytes(it)?, it))).min();
        let mut complete = candidates.filter(|replica| {
            shards.iter().all(|shard| shard.is_replicated && shard.in_sync.contains(replica))
        });
        let is_electable = |replica: u32| {
            electable.is_none_or(|set| set.members.iter().any(|it| it.replica_number == replica))
        };
        match closest {
            _ if complete.clone().any(is_electable) => Ok(()),
            _ if complete.next().is_some() => Err(HandoverFailure::ControllerUndecided),
            None => Err(HandoverFailure::NotConnected(self.successor)),
            Some((0, _)) => Err(HandoverFailure::InSyncSetUnchanged),
            Some((bytes, replica)) => Err(HandoverFailure::Behind(replica, bytes)),
        }
    }
}

impl fmt::Display for HandoverFailure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HandoverFailure::NeverReplicated | HandoverFailure::NotConnected(None) => {
                out.write_str("no slave is connected to the master")
            }
            HandoverFailure::NotConnected(Some(replica)) => {
                write!(out, "replica {replica} is not connected to the master")
            }
            HandoverFailure::Behind(replica, bytes) => {
                write!(out, "replica {replica} is still {bytes} bytes behind the master")
            }
            HandoverFailure::InSyncSetUnchanged => out.write_str(
                "a slave has the whole log, but it is not in sync, or another in-sync replica is \
                 behind",
            ),
            HandoverFailure::ControllerUndecided => out.write_str(
                "a slave has the whole log, but the controller has not confirmed that it is in sync",
            ),
            HandoverFailure::ShardBlocked => {
                out.write_str("a shard of the master is starting, or its disk is not responding")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT_US: u64 = 3 * HANDOVER_STALL_US;
    const NO_CONTROLLER: Option<&InSyncSet> = None;

    fn shard(missing: &[(u32, u64)], in_sync: &[u32], is_replicated: bool) -> ShardReplicationView {
        let handover = Some(HandoverView {
            number: 7,
            missing_bytes: missing.to_vec(),
            in_sync: in_sync.to_vec(),
            is_replicated,
            has_had_slaves: true,
        });
        ShardReplicationView { handover, ..ShardReplicationView::default() }
    }

    #[test]
    fn one_slave_must_have_all_shards_and_no_in_sync_replica_may_be_behind() {
        let poll = |successor, views: &[_]| {
            Handover::new(7, successor, 0, 0).poll(views, NO_CONTROLLER, 0)
        };
        let first_has_it = shard(&[(1, 0), (2, 9)], &[1], true);
        let second_has_it = shard(&[(1, 5), (2, 0)], &[2], true);
        let both = [first_has_it.clone(), second_has_it];
        assert_eq!(poll(None, &both[..1]), Some(Ok(())));
        assert_eq!(poll(Some(2), &both[..1]), Some(Err(HandoverFailure::Behind(2, 9))));
        assert_eq!(poll(None, &both), Some(Err(HandoverFailure::Behind(1, 5))));
        let member_lags = [shard(&[(1, 0), (2, 9)], &[1], false)];
        assert_eq!(poll(None, &member_lags), Some(Err(HandoverFailure::InSyncSetUnchanged)));
        let earlier = Handover::new(8, None, 0, 0).poll(&[first_has_it], NO_CONTROLLER, 0);
        assert_eq!(earlier, Some(Err(HandoverFailure::ShardBlocked)));
    }

    #[test]
    fn the_master_waits_while_a_slave_comes_closer_and_time_is_left() {
        let behind = |bytes| [shard(&[(1, bytes)], &[], true)];
        let mut handover = Handover::new(7, None, TIMEOUT_US, 0);
        for (bytes, now_us) in [(9, 0), (8, HANDOVER_STALL_US), (8, 2 * HANDOVER_STALL_US - 1)] {
            assert_eq!(handover.poll(&behind(bytes), NO_CONTROLLER, now_us), None);
        }
        let stalled = handover.clone().poll(&behind(8), NO_CONTROLLER, 2 * HANDOVER_STALL_US);
        assert_eq!(stalled, Some(Err(HandoverFailure::Behind(1, 8))));
        assert_eq!(handover.poll(&behind(7), NO_CONTROLLER, TIMEOUT_US - 1), None);
        assert_eq!(
            handover.poll(&behind(6), NO_CONTROLLER, TIMEOUT_US),
            Some(Err(HandoverFailure::Behind(1, 6)))
        );
    }

    #[test]
    fn the_master_waits_for_the_controller_until_its_timeout() {
        let complete = [shard(&[(1, 0)], &[1], true)];
        let mut handover = Handover::new(7, None, TIMEOUT_US, 0);
        let electable = InSyncSet { version: 1, members: Vec::new() };
        let mut poll = |now_us| handover.poll(&complete, Some(&electable), now_us);
        assert_eq!((poll(0), poll(TIMEOUT_US - 1)), (None, None));
        assert_eq!(poll(TIMEOUT_US), Some(Err(HandoverFailure::ControllerUndecided)));
    }

    #[test]
    fn the_master_waits_while_the_in_sync_set_changes() {
        let complete = [shard(&[(1, 0)], &[], true)];
        let mut handover = Handover::new(7, None, TIMEOUT_US, 0);
        let mut poll = |version, now_us| {
            handover.poll(&complete, Some(&InSyncSet { version, members: Vec::new() }), now_us)
        };
        assert_eq!((poll(1, 0), poll(2, HANDOVER_STALL_US)), (None, None));
        assert_eq!(poll(2, 2 * HANDOVER_STALL_US), Some(Err(HandoverFailure::InSyncSetUnchanged)));
    }

    #[test]
    fn without_a_slave_the_master_waits_only_for_an_in_sync_replica_that_is_behind() {
        let mut handover = Handover::new(7, None, TIMEOUT_US, 0);
        assert_eq!(handover.poll(&[shard(&[], &[], false)], NO_CONTROLLER, 1), None);
        let alone = handover.poll(&[shard(&[], &[], true)], NO_CONTROLLER, 2);
        assert_eq!(alone, Some(Err(HandoverFailure::NotConnected(None))));
    }
}
