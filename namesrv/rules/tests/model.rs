//! Model check of a small replica set, without clocks: three replicas, elections, changes of the
//! in-sync set, delayed and lost messages. The controller is the real state machine.
//!
//! No acknowledged message may be missing from the log of a master that the controller knows. If
//! one of the seven rules that guarantee this is left out, the search must find a loss.

#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.
#![allow(clippy::disallowed_types, clippy::disallowed_methods)] // They are for the rules, not for their test.

use ringmq_rules::replica_set::{
    ControllerCommand, ElectionPromise, InSyncMember, ReplicaRegistration, ReplicaSetState,
};
use ringmq_test_support::extent::is_long_run;
use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};

const REPLICAS: usize = 3;
/// Maximum number of entries in a log.
const LOG_ENTRIES_MAX: usize = 5;
/// Marks the first write unit of an epoch. Entries are `epoch << 4 | mark | index`.
const EPOCH_START: u8 = 8;

/// The safety rule that a search leaves out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DisabledSafetyRule {
    Nothing,
    /// Only members of the in-sync set can be elected.
    OnlyMembers,
    /// A replica keeps its promise.
    Promise,
    /// The in-sync set grows at the master first.
    GrowsAtMaster,
    /// The in-sync set shrinks at the controller first.
    ShrinksAtController,
    /// A new member has the first unit of the epoch.
    FirstUnit,
    /// A change whose response was lost may still be applied.
    LostAnswer,
    /// A stale response does not confirm a new change.
    OldAnswer,
    /// A replica whose disk was replaced does not count. (Not one of the seven.)
    OtherDisk,
}

/// Limits on the explored state space.
struct SearchBounds {
    messages: u8,
    epochs: u32,
    changes: u64,
    in_flight: usize,
    /// Restarts per replica. It may lose its disk each time.
    restarts: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct ModelReplica {
    log: [u8; LOG_ENTRIES_MAX],
    len: u8,
    promised: u8,
    /// The epoch in which the replica is master; 0: it is a slave.
    master_epoch: u8,
    /// Bit set of the members whose acknowledgements the master waits for.
    in_sync_mask: u8,
    /// The requested change of the in-sync set that has no response yet: the replica, and whether
    /// it is added.
    pending_change: Option<(u8, bool)>,
    version: u8,
    acks: [u8; REPLICAS],
    restarts: u8,
    lost_disks: u8,
}

impl ModelReplica {
    fn log(&self) -> &[u8] {
        &self.log[..self.len as usize]
    }

    fn append(&mut self, entry: u8) {
        self.log[self.len as usize] = entry | self.len;
        self.len += 1;
    }

    fn become_slave(&mut self, promised: u8) {
        let ModelReplica { log, len, restarts, lost_disks: lost, .. } = *self;
        *self = ModelReplica {
            log,
            len,
            promised,
            restarts,
            lost_disks: lost,
            ..ModelReplica::default()
        };
    }

    fn log_epoch(&self) -> u32 {
        self.log().last().map_or(u32::from(self.lost_disks == 0), |entry| u32::from(entry >> 4))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum ModelMessage {
    Acknowledge { from: u8, to: u8, epoch: u8, len: u8 },
    Change { from: u8, replica: u8, id: u8, epoch: u8, version: u8, add: bool },
    Yes { to: u8, replica: u8, epoch: u8, version: u8, add: bool },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ModelState {
    replicas: [ModelReplica; REPLICAS],
    /// Index in [`ModelChecker::controller_states`].
    controller_state_index: u16,
    network: [Option<ModelMessage>; 3],
    /// One bit for each message that was acknowledged to a producer.
    acknowledged_mask: u32,
}

fn entry_bit(entry: u8) -> u32 {
    1 << ((entry >> 4) * 8 + (entry & 7))
}

fn log_bits(log: &[u8]) -> u32 {
    log.iter().fold(0, |all, entry| all | entry_bit(*entry))
}

impl ModelState {
    fn send(mut self, message: ModelMessage, max: usize) -> Option<ModelState> {
        let used = self.network.iter().flatten().count();
        if used >= max || self.network.contains(&Some(message)) {
            return None;
        }
        *self.network.iter_mut().find(|slot| slot.is_none())? = Some(message);
        self.network.sort_unstable();
        Some(self)
    }

    fn without_message(mut self, slot: usize) -> ModelState {
        self.network[slot] = None;
        self.network.sort_unstable();
        self
    }
}

/// A hasher that is much faster than the standard one in unoptimised builds.
#[derive(Default)]
struct MultiplyHasher(u64);

impl MultiplyHasher {
    fn mix(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95);
    }
}

impl Hasher for MultiplyHasher {
    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 32)
    }
    fn write(&mut self, bytes: &[u8]) {
        self.mix(bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)));
    }
    fn write_u8(&mut self, value: u8) {
        self.mix(value.into());
    }
    fn write_u16(&mut self, value: u16) {
        self.mix(value.into());
    }
    fn write_u32(&mut self, value: u32) {
        self.mix(value.into());
    }
    fn write_usize(&mut self, value: usize) {
        self.mix(value as u64);
    }
    fn write_isize(&mut self, value: isize) {
        self.mix(value as u64);
    }
}

type FastHashMap<K, V> = HashMap<K, V, BuildHasherDefault<MultiplyHasher>>;

struct ModelChecker {
    broken: DisabledSafetyRule,
    bounds: SearchBounds,
    /// Every state of the controller that was reached. Transitions are computed once for each.
    controller_states: Vec<ReplicaSetState>,
    indexes: HashMap<ReplicaSetState, u16>,
    transitions: HashMap<(u16, ControllerCommand), Option<u16>>,
    successors: Vec<ModelState>,
}

impl ModelChecker {
    fn intern(&mut self, set: ReplicaSetState) -> u16 {
        let ModelChecker { controller_states: sets, indexes, .. } = self;
        *indexes.entry(set).or_insert_with_key(|set| {
            sets.push(set.clone());
            u16::try_from(sets.len() - 1).unwrap()
        })
    }

    /// Returns the id of a replica's disk, as the controller sees it.
    fn disk_id(&self, replica: &ModelReplica) -> u64 {
        if self.broken == DisabledSafetyRule::OtherDisk {
            1
        } else {
            1 + u64::from(replica.lost_disks)
        }
    }

    /// Returns the controller's state after a command, or `None` if it is rejected.
    fn apply_command(&mut self, at: u16, command: ControllerCommand) -> Option<u16> {
        if let Some(known) = self.transitions.get(&(at, command.clone())) {
            return *known;
        }
        let mut set = self.controller_states[at as usize].clone();
        let mut after = set.apply(&command).is_ok().then_some(set);
        if let (Some(set), ControllerCommand::Call { .. }, DisabledSafetyRule::OnlyMembers) =
            (&mut after, &command, self.broken)
        {
            set.in_sync =
                (0..REPLICAS as u32).map(|n| (n, InSyncMember { id: 1, epoch: 0 })).collect();
        }
        if let (Some(set), DisabledSafetyRule::FirstUnit | DisabledSafetyRule::OtherDisk) =
            (&mut after, self.broken)
        {
            // The controller would notice that the member lacks the epoch.
            set.in_sync.values_mut().for_each(|member| member.epoch = 0);
        }
        let after = after.map(|set| self.intern(set));
        self.transitions.insert((at, command), after);
        after
    }

    fn explore_master_steps(&mut self, state: ModelState, m: usize) {
        let master = state.replicas[m];
        let epoch = master.master_epoch;
        let written = master.log().iter().filter(|entry| **entry & EPOCH_START == 0).count();
        if written < self.bounds.messages as usize && (master.len as usize) < LOG_ENTRIES_MAX {
            let mut successor = state;
            successor.replicas[m].append(epoch << 4);
            self.successors.push(successor);
        }
        for f in (0..REPLICAS).filter(|f| *f != m) {
            self.explore_replication(state, m, f);
        }
        let others = (0..REPLICAS).filter(|f| *f != m && master.in_sync_mask >> f & 1 == 1);
        let complete = others.map(|f| master.acks[f]).fold(master.len, u8::min);
        let mut successor = state;
        successor.acknowledged_mask |= log_bits(&master.log()[..complete as usize]);
        self.successors.push(successor);

        let first =
            master.log().iter().position(|entry| entry >> 4 == epoch).map_or(0, |i| i as u8 + 1);
        let first = if self.broken == DisabledSafetyRule::FirstUnit { 0 } else { first };
        let max = self.bounds.in_flight;
        let ids = state.replicas.map(|replica| self.disk_id(&replica) as u8);
        let change_request = |replica: u8, add| {
            let id = ids[replica as usize];
            let version = master.version;
            ModelMessage::Change { from: m as u8, replica, id, epoch, version, add }
        };
        let Some((replica, add)) = master.pending_change else {
            for f in (0..REPLICAS).filter(|f| *f != m) {
                let add = master.in_sync_mask >> f & 1 == 0;
                if add && master.acks[f] < complete.max(first) {
                    continue;
                }
                let mut successor = state;
                let waits_for = &mut successor.replicas[m].in_sync_mask;
                if add && self.broken != DisabledSafetyRule::GrowsAtMaster {
                    *waits_for |= 1 << f;
                }
                if !add && self.broken == DisabledSafetyRule::ShrinksAtController {
                    *waits_for &= !(1 << f);
                }
                successor.replicas[m].pending_change = Some((f as u8, add));
                self.successors.extend(successor.send(change_request(f as u8, add), max));
            }
            return;
        };
        let set = &self.controller_states[state.controller_state_index as usize];
        if set.election.is_some() || set.epoch != u32::from(epoch) {
            return;
        }
        let mut successor = state;
        if set.version > u64::from(master.version) {
            // The master reads the controller's entry.
            let leader = &mut successor.replicas[m];
            leader.in_sync_mask = set.in_sync.keys().fold(0, |all, n| all | 1 << n);
            (leader.pending_change, leader.version) = (None, set.version as u8);
            self.successors.push(successor);
            return;
        }
        if self.broken == DisabledSafetyRule::LostAnswer && add {
            successor.replicas[m].in_sync_mask &= !(1 << replica);
            successor.replicas[m].pending_change = None;
            self.successors.push(successor);
        }
        self.successors.extend(state.send(change_request(replica, add), max));
    }

    /// A slave replicates one write unit of its master's log, or acknowledges its log end.
    fn explore_replication(&mut self, state: ModelState, m: usize, f: usize) {
        let master = state.replicas[m];
        let follower = state.replicas[f];
        let epoch = master.master_epoch;
        let breaks = self.broken == DisabledSafetyRule::Promise;
        if follower.promised > epoch && !breaks {
            return;
        }
        let same = follower.log().iter().zip(master.log()).take_while(|(a, b)| a == b).count();
        let mut successor = state;
        let slave = &mut successor.replicas[f];
        slave.become_slave(follower.promised.max(epoch));
        slave.len = (same as u8 + 1).min(master.len);
        slave.log = [0; LOG_ENTRIES_MAX];
        slave.log[..slave.len as usize].copy_from_slice(&master.log()[..slave.len as usize]);
        self.successors.push(successor);
        let has_all = same == follower.len as usize && follower.len > master.acks[f];
        if follower.master_epoch == 0 && has_all && (follower.promised == epoch || breaks) {
            let from = f as u8;
            let to = m as u8;
            let message = ModelMessage::Acknowledge { from, to, epoch, len: follower.len };
            self.successors.extend(state.send(message, self.bounds.in_flight));
        }
    }

    fn explore_delivery(&mut self, state: ModelState, slot: usize, message: ModelMessage) {
        let rest = state.without_message(slot);
        self.successors.push(rest); // It may be lost.
        match message {
            ModelMessage::Acknowledge { from, to, epoch, len } => {
                let master = state.replicas[to as usize];
                if master.master_epoch == epoch && len > master.acks[from as usize] {
                    let mut successor = rest;
                    successor.replicas[to as usize].acks[from as usize] = len;
                    self.successors.push(successor);
                }
            }
            ModelMessage::Change { from, replica, id, epoch, version, add } => {
                if self.controller_states[state.controller_state_index as usize].version
                    >= self.bounds.changes
                {
                    return;
                }
                let number = u32::from(replica);
                let id = u64::from(id);
                let old = u32::from(epoch);
                let at = u64::from(version);
                let command =
                    ControllerCommand::Change { epoch: old, version: at, number, id, add };
                if let Some(set) = self.apply_command(state.controller_state_index, command) {
                    let successor = ModelState { controller_state_index: set, ..rest };
                    self.successors.push(successor);
                    let version = version + 1;
                    let yes = ModelMessage::Yes { to: from, replica, epoch, version, add };
                    self.successors.extend(successor.send(yes, 3));
                }
            }
            ModelMessage::Yes { to, replica, epoch, version, add } => {
                let master = state.replicas[to as usize];
                let is_next =
                    version == master.version + 1 || self.broken == DisabledSafetyRule::OldAnswer;
                if master.master_epoch == epoch
                    && master.pending_change == Some((replica, add))
                    && is_next
                {
                    let mut successor = rest;
                    let master = &mut successor.replicas[to as usize];
                    let bit = 1 << replica;
                    master.in_sync_mask =
                        if add { master.in_sync_mask | bit } else { master.in_sync_mask & !bit };
                    (master.pending_change, master.version) = (None, version);
                    self.successors.push(successor);
                }
            }
        }
    }

    fn explore_election(&mut self, state: ModelState) {
        let set = &self.controller_states[state.controller_state_index as usize];
        let epoch = set.epoch;
        let version = set.version;
        let Some(election) = set.election.clone() else {
            if epoch < self.bounds.epochs {
                let call = ControllerCommand::Call {
                    epoch,
                    version,
                    leaving: None,
                    is_cut_off: false,
                    forbids_loss: false,
                };
                if let Some(set) = self.apply_command(state.controller_state_index, call) {
                    self.successors.push(ModelState { controller_state_index: set, ..state });
                }
            }
            return;
        };
        let epoch = election.epoch;
        for (x, replica) in state.replicas.iter().enumerate() {
            if u32::from(replica.promised) < epoch {
                let id = self.disk_id(replica);
                let log_epoch = replica.log_epoch();
                let length = u64::from(replica.len);
                let promise =
                    ElectionPromise { id, log_epoch, length, ..ElectionPromise::default() };
                let command = ControllerCommand::Promise { epoch, number: x as u32, promise };
                if let Some(set) = self.apply_command(state.controller_state_index, command) {
                    let mut successor = ModelState { controller_state_index: set, ..state };
                    successor.replicas[x].become_slave(epoch as u8);
                    self.successors.push(successor);
                }
            }
        }
        // Any subset of the replicas that promised may still be connected.
        for subset in 1..1_u32 << REPLICAS {
            let present: BTreeSet<u32> =
                (0..REPLICAS as u32).filter(|n| subset >> n & 1 == 1).collect();
            if !present.iter().all(|number| election.promises.contains_key(number)) {
                continue;
            }
            let Some(set) = self.apply_command(
                state.controller_state_index,
                ControllerCommand::Choose { epoch, present },
            ) else {
                continue;
            };
            let mut successor = ModelState { controller_state_index: set, ..state };
            let entry = &self.controller_states[set as usize];
            let leader = &mut successor.replicas[entry.master.unwrap().number as usize];
            if (leader.len as usize) < LOG_ENTRIES_MAX {
                leader.append((epoch as u8) << 4 | EPOCH_START);
                leader.master_epoch = epoch as u8;
                leader.in_sync_mask = entry.in_sync.keys().fold(0, |all, n| all | 1 << n);
                leader.version = entry.version as u8;
                self.successors.push(successor);
            }
        }
    }

    /// A replica restarts, with its disk or with an empty one, and registers.
    fn explore_restarts(&mut self, state: ModelState) {
        let max = self.bounds.restarts;
        let restartable = (0..REPLICAS).filter(|x| state.replicas[*x].restarts < max);
        for (x, loses) in restartable.flat_map(|x| [(x, false), (x, true)]) {
            let mut successor = state;
            let replica = &mut successor.replicas[x];
            replica.become_slave(replica.promised);
            replica.restarts += 1;
            if loses {
                (replica.log, replica.len, replica.promised) = ([0; LOG_ENTRIES_MAX], 0, 0);
                replica.lost_disks += 1;
                // Its connections are closed, and masters count its acknowledgements anew.
                successor.replicas.iter_mut().for_each(|master| master.acks[x] = 0);
                let is_its = |message: &ModelMessage| matches!(message, ModelMessage::Acknowledge { from, .. } if *from as usize == x);
                for slot in &mut successor.network {
                    *slot = slot.filter(|message| !is_its(message));
                }
                successor.network.sort_unstable();
            }
            let replica = successor.replicas[x];
            let log_epoch = replica.log_epoch();
            let seen = log_epoch.max(replica.promised.into());
            let number = x as u32;
            let id = self.disk_id(&replica);
            let run = 1 + u64::from(replica.restarts);
            let known = ReplicaRegistration {
                number,
                id,
                run,
                log_epoch,
                seen,
                ..ReplicaRegistration::default()
            };
            let command = ControllerCommand::Register(ReplicaRegistration { votes: true, ..known });
            let Some(set) = self.apply_command(state.controller_state_index, command) else {
                continue;
            };
            let election = self.controller_states[set as usize].election.as_ref();
            if election.is_none_or(|election| election.epoch <= self.bounds.epochs) {
                self.successors.push(ModelState { controller_state_index: set, ..successor });
            }
        }
    }

    fn has_lost_message(&self, state: &ModelState) -> bool {
        let set = &self.controller_states[state.controller_state_index as usize];
        let is_master = |replica: &&ModelReplica| u32::from(replica.master_epoch) == set.epoch;
        let misses =
            |replica: &ModelReplica| state.acknowledged_mask & !log_bits(replica.log()) != 0;
        set.election.is_none() && state.replicas.iter().filter(is_master).any(misses)
    }
}

/// Explores all states within the bounds. Returns their number, or the trace that loses a message.
fn check_model(broken: DisabledSafetyRule, bounds: SearchBounds) -> Result<usize, Vec<ModelState>> {
    let mut set = ReplicaSetState::default();
    for number in 0..REPLICAS as u32 {
        let leads = u32::from(number == 0);
        let broker = ReplicaRegistration {
            number,
            id: 1,
            run: 1,
            votes: true,
            leads,
            ..ReplicaRegistration::default()
        };
        set.apply(&ControllerCommand::Register(broker)).unwrap();
    }
    set.apply(&ControllerCommand::Change { epoch: 1, version: 1, number: 1, id: 1, add: true })
        .unwrap();
    let bounds = SearchBounds { changes: set.version + bounds.changes, ..bounds };
    let mut replicas = [ModelReplica { promised: 1, ..ModelReplica::default() }; REPLICAS];
    (replicas[0].master_epoch, replicas[0].in_sync_mask, replicas[0].version) =
        (1, 0b011, set.version as u8);
    let indexes = HashMap::new();
    let transitions = HashMap::new();
    let mut search = ModelChecker {
        broken,
        bounds,
        controller_states: vec![],
        indexes,
        transitions,
        successors: vec![],
    };
    let first = ModelState {
        replicas,
        controller_state_index: search.intern(set),
        network: [None; 3],
        acknowledged_mask: 0,
    };
    let mut all = vec![(first, 0)];
    let mut seen: FastHashMap<ModelState, ()> = FastHashMap::default();
    seen.insert(first, ());
    let mut at = 0;
    while at < all.len() {
        let (state, _) = all[at];
        for m in (0..REPLICAS).filter(|m| state.replicas[*m].master_epoch != 0) {
            search.explore_master_steps(state, m);
        }
        for (slot, message) in state.network.into_iter().enumerate() {
            if let Some(message) = message {
                search.explore_delivery(state, slot, message);
            }
        }
        search.explore_election(state);
        search.explore_restarts(state);
        for next in std::mem::take(&mut search.successors) {
            if seen.insert(next, ()).is_some() {
                continue;
            }
            all.push((next, at));
            if search.has_lost_message(&next) {
                let mut trace = vec![next];
                let mut from = at;
                while from != 0 {
                    trace.push(all[from].0);
                    from = all[from].1;
                }
                trace.reverse();
                return Err(trace);
            }
        }
        at += 1;
    }
    Ok(all.len())
}

#[test]
fn no_interleaving_loses_an_acknowledged_message() {
    // All bounds together have 3 million states.
    let further = [(2, 2, 2, 1), (1, 3, 3, 1), (2, 2, 2, 2)];
    let further = further.into_iter().filter(|_| is_long_run());
    for (messages, epochs, changes, in_flight) in [(1, 2, 2, 2)].into_iter().chain(further) {
        let bounds = SearchBounds { messages, epochs, changes, in_flight, restarts: 0 };
        let states = check_model(DisabledSafetyRule::Nothing, bounds).unwrap_or_else(|trace| {
            panic!("a message is lost after {} steps: {trace:#?}", trace.len())
        });
        println!("no loss in {states} states");
        assert!(states > 40_000, "the search ended early, after {states} states");
    }
}

#[test]
fn each_of_the_seven_rules_is_needed() {
    for (broken, messages, epochs, changes, in_flight) in [
        (DisabledSafetyRule::OnlyMembers, 1, 2, 2, 1),
        (DisabledSafetyRule::Promise, 1, 3, 3, 1),
        (DisabledSafetyRule::GrowsAtMaster, 1, 2, 2, 1),
        (DisabledSafetyRule::ShrinksAtController, 1, 2, 2, 1),
        (DisabledSafetyRule::FirstUnit, 1, 3, 3, 1),
        (DisabledSafetyRule::LostAnswer, 1, 2, 2, 1),
        (DisabledSafetyRule::OldAnswer, 1, 2, 2, 2),
    ] {
        let bounds = SearchBounds { messages, epochs, changes, in_flight, restarts: 0 };
        match check_model(broken, bounds) {
            Err(trace) => println!("without {broken:?}: a loss after {} steps", trace.len()),
            Ok(states) => panic!("without {broken:?} no message is lost in {states} states"),
        }
    }
}

#[test]
fn restarts_and_lost_disks_lose_no_acknowledged_message() {
    let changes = u64::from(is_long_run());
    let bounds =
        |changes| SearchBounds { messages: 1, epochs: 2, changes, in_flight: 1, restarts: 1 };
    let states =
        check_model(DisabledSafetyRule::Nothing, bounds(changes)).unwrap_or_else(|trace| {
            panic!("a message is lost after {} steps: {trace:#?}", trace.len())
        });
    println!("no loss in {states} states with restarts");
    let trace = check_model(DisabledSafetyRule::OtherDisk, bounds(changes));
    println!("if replaced disks counted: a loss after {} steps", trace.unwrap_err().len());
}
