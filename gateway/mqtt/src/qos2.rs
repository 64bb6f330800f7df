//! Unfinished QoS 2 handshakes, as stored in each session record.
//!
//! The message id of a client's message derives from its packet id, so that any gateway can find it
//! again. Packet ids are reused, so the id also includes the number of the newest session record
//! that was begun when the message arrived.
//!
//! Invariants, with a crash at any point:
//! - a message that came before record N was begun, and is not finished, is in record N;
//! - one that came later has N or a higher number. A packet id whose message is finished in record N had a
//!   lower one. So nothing else has the ids that [`Qos2State::candidate_record_numbers`] returns;
//! - a client sends again what is not finished, before it finishes a new message: Paho sends new ones first. Until
//!   then, what came on several earlier connections may be missing in the records;
//! - earlier connections are fenced before a look-up, so what it does not find is never stored. Later
//!   connections do not repeat that look-up: each adds candidates, so a client that reconnects before the last
//!   one is looked up would never get further.

use ring::digest::{SHA256, digest};
use ringmq::MessageId;
use ringmq::gateway::Fence;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of records that may have been begun after the newest stored one: a connection
/// ends when a write fails.
const LOST_RECORDS_MAX: u64 = 3;

/// The unfinished QoS 2 handshakes of a session, in both directions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Qos2State {
    /// Number of the newest record that was begun.
    record: u64,
    /// Number of the record that this connection resumed from.
    found: u64,
    /// While the client may retransmit messages of earlier connections: the lowest record number in
    /// their ids.
    since: Option<u64>,
    /// By packet id, a lower bound above `since`: a message was finished since then, or lookups
    /// found none.
    settled: BTreeMap<u16, u64>,
    /// By packet id, the record number in the id of each unfinished message from the client.
    incoming: BTreeMap<u16, u64>,
    /// Packet ids for which the client has sent PUBREC, and whose PUBCOMP is not durable.
    releasing: BTreeSet<u16>,
    /// Packet ids for which the client has sent PUBCOMP since the last record.
    #[serde(skip)]
    completed: BTreeSet<u16>,
    /// Packet ids of the new messages of this connection, while the client may send others again.
    #[serde(skip)]
    fresh: BTreeSet<u16>,
}

impl Qos2State {
    /// Resumes the state that an earlier connection wrote.
    pub(crate) fn resume(mut self) -> Qos2State {
        self.since.get_or_insert(self.record);
        self.fresh.clear();
        self.found = self.record;
        self.record += LOST_RECORDS_MAX + 1;
        self
    }

    /// Advances the record number, and returns the snapshot to write.
    pub(crate) fn next_snapshot_to_persist(&mut self) -> Qos2State {
        self.record += 1;
        let mut snapshot = self.clone();
        snapshot.releasing.retain(|id| !self.completed.contains(id));
        snapshot
    }

    /// Frees the completed packet ids once the record with this snapshot is durable.
    pub(crate) fn mark_durable(&mut self, written: &Qos2State) {
        let gone = self.completed.iter().filter(|id| !written.releasing.contains(id));
        for id in gone.copied().collect::<Vec<_>>() {
            self.completed.remove(&id);
            self.releasing.remove(&id);
        }
    }

    /// Registers a new or retransmitted PUBLISH. Returns the record number for its message id.
    pub(crate) fn assign_record_number(&mut self, id: u16, is_duplicate: bool) -> u64 {
        if !is_duplicate {
            self.fresh.extend(self.since.map(|_| id));
            self.incoming.insert(id, self.record);
        }
        *self.incoming.entry(id).or_insert(self.record)
    }

    /// The record numbers that the id of a retransmitted message may have.
    pub(crate) fn candidate_record_numbers(&self, packet_id: u16) -> Vec<u64> {
        let since = self.settled.get(&packet_id).copied().or(self.since);
        // The recorded message may have been rejected, and its packet id used again.
        let recorded = self.incoming.get(&packet_id).copied();
        let later = since.unwrap_or(self.found)..=self.found + LOST_RECORDS_MAX;
        recorded.into_iter().chain(later.filter(|number| Some(*number) != recorded)).collect()
    }

    /// A message that came on an earlier connection was found with this number.
    pub(crate) fn record_lookup_hit(&mut self, id: u16, number: u64) {
        self.incoming.insert(id, number);
    }

    /// Records that no message is stored under this candidate number, or one before it.
    pub(crate) fn record_lookup_miss(&mut self, id: u16, number: u64) {
        // The recorded number comes first, and says nothing about lower ones.
        if self.since.is_some() && self.incoming.get(&id) != Some(&number) {
            self.settled.insert(id, number + 1);
        }
    }

    /// Finishes the handshake of a message from the client.
    pub(crate) fn handle_pubrel(&mut self, id: u16) {
        self.incoming.remove(&id);
        if self.fresh.contains(&id) {
            (self.since, self.settled, self.fresh) = Default::default();
        } else if self.since.is_some() {
            self.settled.insert(id, self.record + 1);
        }
    }

    /// Reserves the packet id of a message that the client has received.
    pub(crate) fn handle_pubrec(&mut self, id: u16) {
        self.releasing.insert(id);
        self.completed.remove(&id);
    }

    /// Marks a packet id to be freed by the next durable record.
    pub(crate) fn handle_pubcomp(&mut self, id: u16) {
        self.completed.insert(id);
    }

    /// Whether a packet id must not be used for the next message: a resumed session would send
    /// PUBREL for it.
    pub(crate) fn is_reserved(&self, id: u16) -> bool {
        self.releasing.contains(&id)
    }

    /// The packet ids that wait for the client's PUBREL, and those that wait for its PUBCOMP.
    pub(crate) fn ids_awaiting_pubrel_pubcomp(&self) -> (Vec<u16>, Vec<u16>) {
        (self.incoming.keys().copied().collect(), self.releasing.iter().copied().collect())
    }
}

/// The id of a client's message.
pub(crate) fn message_id(session: &str, packet_id: u16, record_number: u64) -> MessageId {
    let digest = digest(&SHA256, format!("{session} {packet_id} {record_number}").as_bytes());
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest.as_ref()[..16]);
    MessageId(bytes)
}

/// The fence of the connection that has this generation of a session.
pub(crate) fn session_producer_fence(session: &str, generation: u64) -> Fence {
    // An epoch has 32 bits and must never fall, so the other bits are part of the sender.
    let sender = u128::from_be_bytes(message_id(session, 0, generation >> 32).0);
    Fence::new(sender as u64, generation as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_test_support::random::SmallRng;
    use std::collections::BTreeMap;

    /// A client, its gateways and the log, of which any may stop at each step. Numbers are drawn from a seed.
    struct Qos2Model {
        random: SmallRng,
        durable: Qos2State,
        live: Qos2State,
        /// Ids in the log, with the message of the client.
        log: BTreeMap<(u16, u64), u64>,
        copies: BTreeMap<u64, u32>,
        /// By packet id, the message that the client sends, and whether the gateway has sent
        /// PUBREC.
        sending: BTreeMap<u16, (u64, bool)>,
        next: u64,
    }

    impl Qos2Model {
        fn store(&mut self, id: u16, number: u64, message: u64) {
            self.log.insert((id, number), message);
            *self.copies.entry(message).or_default() += 1;
        }

        /// The gateway gets a message, and may stop before or after it is stored. `false`: the client has
        /// not waited for the look-ups.
        fn publish(&mut self, id: u16, is_duplicate: bool) -> bool {
            let message = self.sending[&id].0;
            if is_duplicate {
                for number in self.live.candidate_record_numbers(id) {
                    if let Some(found) = self.log.get(&(id, number)) {
                        assert_eq!(*found, message, "another message has the id");
                        self.live.record_lookup_hit(id, number);
                        self.sending.insert(id, (message, true));
                        return true;
                    }
                    self.live.record_lookup_miss(id, number);
                    if self.random.below(60) == 0 {
                        return false;
                    }
                }
            }
            let number = self.live.assign_record_number(id, is_duplicate);
            if self.random.below(8) > 0 {
                self.store(id, number, message);
                if self.random.below(8) > 0 {
                    self.sending.insert(id, (message, true));
                }
            }
            true
        }

        /// Writes a record. Returns whether the gateway knows that it is durable.
        fn write(&mut self) -> bool {
            let written = self.live.next_snapshot_to_persist();
            let is_durable = self.random.below(8) > 0;
            let is_known = self.random.below(8) > 0;
            if is_durable {
                self.durable = written.clone();
                self.live.mark_durable(&written);
            }
            is_durable && is_known
        }

        fn restart(&mut self) {
            self.live = self.durable.clone().resume();
            // The new gateway claims the session, and may stop before the client sends anything.
            while !self.write() || self.random.below(4) == 0 {
                self.live = self.durable.clone().resume();
            }
            let unfinished = Vec::from_iter(self.sending.keys().copied());
            let new = self.random.below(6) as u16;
            if new < 3 && !unfinished.contains(&new) {
                self.next += 1;
                self.sending.insert(new, (self.next, false));
                self.publish(new, false);
            }
            for id in unfinished {
                if !self.sending[&id].1 && !self.publish(id, true) {
                    self.write();
                    return self.restart();
                }
            }
        }
    }

    #[test]
    fn each_message_is_stored_once_whenever_gateways_stop() {
        for seed in 1..2_000 {
            let state = Qos2State::default();
            let mut model = Qos2Model {
                random: SmallRng::xorshift(seed),
                durable: state.clone(),
                live: state,
                log: BTreeMap::new(),
                copies: BTreeMap::new(),
                sending: BTreeMap::new(),
                next: 0,
            };
            for _ in 0..200 {
                let id = model.random.below(3) as u16;
                match model.sending.get(&id).copied() {
                    // The message is rejected, so its packet id is free at once.
                    None if model.random.below(6) == 0 => {
                        _ = model.live.assign_record_number(id, false)
                    }
                    None => {
                        model.next += 1;
                        model.sending.insert(id, (model.next, false));
                        model.publish(id, false);
                    }
                    // Something went wrong: the client comes back.
                    Some((_, false)) => model.restart(),
                    Some((message, true)) => {
                        model.live.handle_pubrel(id);
                        if model.write() {
                            model.sending.remove(&id);
                        } else {
                            // The client releases the id again.
                            model.restart();
                            model.sending.insert(id, (message, true));
                        }
                    }
                }
                if model.random.below(10) == 0 {
                    model.restart();
                }
            }
            assert!(model.copies.values().all(|copies| *copies == 1), "seed {seed}");
        }
    }

    #[test]
    fn a_client_that_reconnects_during_look_ups_gets_to_their_end() {
        let mut state = Qos2State::default();
        // During an outage, nothing can be looked up.
        for _ in 0..100 {
            state = state.resume().next_snapshot_to_persist();
        }
        let is_done = (0..100).any(|_| {
            state = state.clone().resume().next_snapshot_to_persist();
            let candidates = state.candidate_record_numbers(7);
            candidates.iter().take(20).for_each(|number| state.record_lookup_miss(7, *number));
            state = state.next_snapshot_to_persist();
            candidates.len() <= 20
        });
        assert!(is_done, "{} look-ups are left", state.candidate_record_numbers(7).len());
    }

    #[test]
    fn a_packet_id_is_free_once_its_pubcomp_is_durable() {
        let mut state = Qos2State::default();
        state.handle_pubrec(7);
        let earlier = state.next_snapshot_to_persist();
        state.handle_pubcomp(7);
        state.mark_durable(&earlier);
        assert!(state.is_reserved(7), "the record tells the client to forget it");
        let later = state.next_snapshot_to_persist();
        state.mark_durable(&later);
        assert!(!state.is_reserved(7) && later.ids_awaiting_pubrel_pubcomp().1.is_empty());
    }
}
