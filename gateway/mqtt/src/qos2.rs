//! Messages with quality of service 2 that are not finished, as each record of their session says.
//!
//! Each message of a client gets an id that follows from its packet id, so that it is found again whichever
//! gateway looks for it. A packet id is used for other messages later, so the number of a record of the session
//! is part of the id, too: of the newest one that was begun when the message came.
//!
//! Invariants, with a crash at any point:
//! - a message that came before record N was begun, and is not finished, is in record N;
//! - one that came later has N or a higher number. A packet id whose message is finished in record N had a
//!   lower one. So nothing else has the ids that [`Once::candidates`] returns;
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

/// Records that may have been begun after the newest one that is found: each connection ends when one fails.
const BEGUN_MAX: u64 = 3;

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Once {
    /// Number of the newest record that was begun.
    record: u64,
    /// Number of the record that this connection found.
    found: u64,
    /// While the client may send messages of earlier connections again: the lowest number that they have.
    since: Option<u64>,
    /// By packet id, a higher lower bound: a message was finished since then, or look-ups found none.
    settled: BTreeMap<u16, u64>,
    /// By packet id, messages of the client: the number in their ids.
    incoming: BTreeMap<u16, u64>,
    /// Packet ids of messages that the client has, and may not have forgotten.
    releasing: BTreeSet<u16>,
    /// Those that it has forgotten since the last record.
    #[serde(skip)]
    completed: BTreeSet<u16>,
    /// Packet ids of the new messages of this connection, while the client may send others again.
    #[serde(skip)]
    fresh: BTreeSet<u16>,
}

impl Once {
    /// Continues after the connection that wrote this.
    pub(crate) fn resume(mut self) -> Once {
        self.since.get_or_insert(self.record);
        self.fresh.clear();
        self.found = self.record;
        self.record += BEGUN_MAX + 1;
        self
    }

    /// Begins a record. It is made of what is returned.
    pub(crate) fn begin(&mut self) -> Once {
        self.record += 1;
        let mut written = self.clone();
        written.releasing.retain(|id| !self.completed.contains(id));
        written
    }

    /// A record that was made of this is durable.
    pub(crate) fn written(&mut self, written: &Once) {
        let gone = self.completed.iter().filter(|id| !written.releasing.contains(id));
        for id in gone.copied().collect::<Vec<_>>() {
            self.completed.remove(&id);
            self.releasing.remove(&id);
        }
    }

    /// A message has come, for the first time or again. Returns the number for its id.
    pub(crate) fn take(&mut self, id: u16, is_repeat: bool) -> u64 {
        if !is_repeat {
            self.fresh.extend(self.since.map(|_| id));
            self.incoming.insert(id, self.record);
        }
        *self.incoming.entry(id).or_insert(self.record)
    }

    /// The numbers that the id of a message may have which the client sends again.
    pub(crate) fn candidates(&self, id: u16) -> Vec<u64> {
        let since = self.settled.get(&id).copied().or(self.since);
        // The recorded message may have been refused, and its packet id used again.
        let recorded = self.incoming.get(&id).copied();
        let later = since.unwrap_or(self.found)..=self.found + BEGUN_MAX;
        recorded.into_iter().chain(later.filter(|number| Some(*number) != recorded)).collect()
    }

    /// A message that came on an earlier connection was found with this number.
    pub(crate) fn found(&mut self, id: u16, number: u64) {
        self.incoming.insert(id, number);
    }

    /// No message has this one of the candidates, nor one that comes before it.
    pub(crate) fn missed(&mut self, id: u16, number: u64) {
        // The recorded number comes first, and says nothing about lower ones.
        if self.since.is_some() && self.incoming.get(&id) != Some(&number) {
            self.settled.insert(id, number + 1);
        }
    }

    /// A message of the client is finished.
    pub(crate) fn finish(&mut self, id: u16) {
        self.incoming.remove(&id);
        if self.fresh.contains(&id) {
            (self.since, self.settled, self.fresh) = Default::default();
        } else if self.since.is_some() {
            self.settled.insert(id, self.record + 1);
        }
    }

    /// The client has a message.
    pub(crate) fn receive(&mut self, id: u16) {
        self.releasing.insert(id);
        self.completed.remove(&id);
    }

    /// The client has forgotten its packet id.
    pub(crate) fn complete(&mut self, id: u16) {
        self.completed.insert(id);
    }

    /// Whether a packet id must not be used for the next message: the client would be told to forget it.
    pub(crate) fn is_taken(&self, id: u16) -> bool {
        self.releasing.contains(&id)
    }

    /// Packet ids of messages of the client, and of those that it has.
    pub(crate) fn ids(&self) -> (Vec<u16>, Vec<u16>) {
        (self.incoming.keys().copied().collect(), self.releasing.iter().copied().collect())
    }
}

/// The id of a client's message.
pub(crate) fn message_id(session: &str, id: u16, number: u64) -> MessageId {
    let digest = digest(&SHA256, format!("{session} {id} {number}").as_bytes());
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest.as_ref()[..16]);
    MessageId(bytes)
}

/// The fence of the connection that has this generation of a session.
pub(crate) fn fence(session: &str, generation: u64) -> Fence {
    // An epoch has 32 bits and must never fall, so the other bits are part of the sender.
    let sender = u128::from_be_bytes(message_id(session, 0, generation >> 32).0);
    Fence::new(sender as u64, generation as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    /// A client, its gateways and the log, of which any may stop at each step. Numbers are drawn from a seed.
    struct World {
        random: u64,
        durable: Once,
        live: Once,
        /// Ids in the log, with the message of the client.
        log: BTreeMap<(u16, u64), u64>,
        copies: BTreeMap<u64, u32>,
        /// By packet id, the message that the client sends, and whether the gateway has said that it has it.
        sending: BTreeMap<u16, (u64, bool)>,
        next: u64,
    }

    impl World {
        fn below(&mut self, end: u64) -> u64 {
            self.random ^= self.random << 13;
            self.random ^= self.random >> 7;
            self.random ^= self.random << 17;
            self.random % end
        }

        fn store(&mut self, id: u16, number: u64, message: u64) {
            self.log.insert((id, number), message);
            *self.copies.entry(message).or_default() += 1;
        }

        /// The gateway gets a message, and may stop before or after it is stored. `false`: the client has
        /// not waited for the look-ups.
        fn publish(&mut self, id: u16, is_repeat: bool) -> bool {
            let message = self.sending[&id].0;
            if is_repeat {
                for number in self.live.candidates(id) {
                    if let Some(found) = self.log.get(&(id, number)) {
                        assert_eq!(*found, message, "another message has the id");
                        self.live.found(id, number);
                        self.sending.insert(id, (message, true));
                        return true;
                    }
                    self.live.missed(id, number);
                    if self.below(60) == 0 {
                        return false;
                    }
                }
            }
            let number = self.live.take(id, is_repeat);
            if self.below(8) > 0 {
                self.store(id, number, message);
                if self.below(8) > 0 {
                    self.sending.insert(id, (message, true));
                }
            }
            true
        }

        /// Writes a record. Returns whether the gateway knows that it is durable.
        fn write(&mut self) -> bool {
            let written = self.live.begin();
            let (is_durable, is_known) = (self.below(8) > 0, self.below(8) > 0);
            if is_durable {
                self.durable = written.clone();
                self.live.written(&written);
            }
            is_durable && is_known
        }

        fn restart(&mut self) {
            self.live = self.durable.clone().resume();
            // The new gateway says that it has the session, and may stop before the client sends anything.
            while !self.write() || self.below(4) == 0 {
                self.live = self.durable.clone().resume();
            }
            let (unfinished, new) =
                (Vec::from_iter(self.sending.keys().copied()), self.below(6) as u16);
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
            let once = Once::default();
            let mut world = World {
                random: seed,
                durable: once.clone(),
                live: once,
                log: BTreeMap::new(),
                copies: BTreeMap::new(),
                sending: BTreeMap::new(),
                next: 0,
            };
            for _ in 0..200 {
                let id = world.below(3) as u16;
                match world.sending.get(&id).copied() {
                    // It is refused, so its packet id is free at once.
                    None if world.below(6) == 0 => _ = world.live.take(id, false),
                    None => {
                        world.next += 1;
                        world.sending.insert(id, (world.next, false));
                        world.publish(id, false);
                    }
                    // Something went wrong: the client comes back.
                    Some((_, false)) => world.restart(),
                    Some((message, true)) => {
                        world.live.finish(id);
                        if world.write() {
                            world.sending.remove(&id);
                        } else {
                            // The client releases the id again.
                            world.restart();
                            world.sending.insert(id, (message, true));
                        }
                    }
                }
                if world.below(10) == 0 {
                    world.restart();
                }
            }
            assert!(world.copies.values().all(|copies| *copies == 1), "seed {seed}");
        }
    }

    #[test]
    fn a_client_that_reconnects_during_look_ups_gets_to_their_end() {
        let mut once = Once::default();
        // During an outage, nothing can be looked up.
        for _ in 0..100 {
            once = once.resume().begin();
        }
        let is_done = (0..100).any(|_| {
            once = once.clone().resume().begin();
            let candidates = once.candidates(7);
            candidates.iter().take(20).for_each(|number| once.missed(7, *number));
            once = once.begin();
            candidates.len() <= 20
        });
        assert!(is_done, "{} look-ups are left", once.candidates(7).len());
    }

    #[test]
    fn a_packet_id_is_free_when_a_record_says_that_the_client_has_forgotten_it() {
        let mut once = Once::default();
        once.receive(7);
        let earlier = once.begin();
        once.complete(7);
        once.written(&earlier);
        assert!(once.is_taken(7), "the record tells the client to forget it");
        let later = once.begin();
        once.written(&later);
        assert!(!once.is_taken(7) && later.ids().1.is_empty());
    }
}
