//! Every course of a small set, without clocks: three replicas, elections, changes of the in-sync
//! set, late and lost messages. The controller's part is played by the real decisions.
//!
//! No acknowledged message may be missing from the log of a master that the controller knows. If
//! one of the seven rules that keep it so is left out, the search must find a loss.

#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.
#![allow(clippy::disallowed_types, clippy::disallowed_methods)] // They are for the rules, not for their test.

use ringmq_rules::set::{BrokerSet, Command, Member, Promise, Registration};
use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};

const REPLICAS: usize = 3;
/// Entries of the longest log.
const LOG: usize = 5;
/// Marks the first unit of an epoch. Entries are `epoch << 4 | mark | place`.
const FIRST: u8 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Broken {
    Nothing,
    /// Only members of the in-sync set can be elected.
    OnlyMembers,
    /// A replica keeps its promise.
    Promise,
    /// The set grows at the master first.
    GrowsAtMaster,
    /// The set shrinks at the controller first.
    ShrinksAtController,
    /// A new member has the first unit of the epoch.
    FirstUnit,
    /// A change whose answer was lost may still be carried out.
    LostAnswer,
    /// An old answer does not count for a new change.
    OldAnswer,
    /// A replica whose disk was replaced does not count. (Not one of the seven.)
    OtherDisk,
}

/// How far the search goes.
struct Bounds {
    messages: u8,
    epochs: u32,
    changes: u64,
    in_flight: usize,
    /// Of each replica. It may lose its disk each time.
    restarts: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Replica {
    log: [u8; LOG],
    len: u8,
    promised: u8,
    /// The epoch in which it leads; 0: it follows.
    leads: u8,
    /// The members whose acknowledgements it waits for.
    waits_for: u8,
    /// The change that it asked for and has no answer to.
    asked: Option<(u8, bool)>,
    version: u8,
    acks: [u8; REPLICAS],
    restarts: u8,
    /// How many of its disks were lost.
    lost: u8,
}

impl Replica {
    fn log(&self) -> &[u8] {
        &self.log[..self.len as usize]
    }

    fn append(&mut self, entry: u8) {
        self.log[self.len as usize] = entry | self.len;
        self.len += 1;
    }

    fn follow(&mut self, promised: u8) {
        let Replica { log, len, restarts, lost, .. } = *self;
        *self = Replica { log, len, promised, restarts, lost, ..Replica::default() };
    }

    fn log_epoch(&self) -> u32 {
        self.log().last().map_or(u32::from(self.lost == 0), |entry| u32::from(entry >> 4))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Message {
    Acknowledge { from: u8, to: u8, epoch: u8, len: u8 },
    Change { from: u8, replica: u8, id: u8, epoch: u8, version: u8, add: bool },
    Yes { to: u8, replica: u8, epoch: u8, version: u8, add: bool },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    replicas: [Replica; REPLICAS],
    /// Index in [`Search::sets`].
    set: u16,
    network: [Option<Message>; 3],
    /// One bit for each message that a producer was told is stored.
    acknowledged: u32,
}

fn bit(entry: u8) -> u32 {
    1 << ((entry >> 4) * 8 + (entry & 7))
}

fn bits(log: &[u8]) -> u32 {
    log.iter().fold(0, |all, entry| all | bit(*entry))
}

impl State {
    fn send(mut self, message: Message, most: usize) -> Option<State> {
        let used = self.network.iter().flatten().count();
        if used >= most || self.network.contains(&Some(message)) {
            return None;
        }
        *self.network.iter_mut().find(|place| place.is_none())? = Some(message);
        self.network.sort_unstable();
        Some(self)
    }

    fn without(mut self, place: usize) -> State {
        self.network[place] = None;
        self.network.sort_unstable();
        self
    }
}

/// Much faster than the standard one without optimisation.
#[derive(Default)]
struct Multiply(u64);

impl Multiply {
    fn take(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95);
    }
}

impl Hasher for Multiply {
    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 32)
    }
    fn write(&mut self, bytes: &[u8]) {
        self.take(bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)));
    }
    fn write_u8(&mut self, value: u8) {
        self.take(value.into());
    }
    fn write_u16(&mut self, value: u16) {
        self.take(value.into());
    }
    fn write_u32(&mut self, value: u32) {
        self.take(value.into());
    }
    fn write_usize(&mut self, value: usize) {
        self.take(value as u64);
    }
    fn write_isize(&mut self, value: isize) {
        self.take(value as u64);
    }
}

type Map<K, V> = HashMap<K, V, BuildHasherDefault<Multiply>>;

struct Search {
    broken: Broken,
    bounds: Bounds,
    /// Every state of the controller that was reached. Decisions are made once for each.
    sets: Vec<BrokerSet>,
    numbers: HashMap<BrokerSet, u16>,
    decided: HashMap<(u16, Command), Option<u16>>,
    next: Vec<State>,
}

impl Search {
    fn number(&mut self, set: BrokerSet) -> u16 {
        let Search { sets, numbers, .. } = self;
        *numbers.entry(set).or_insert_with_key(|set| {
            sets.push(set.clone());
            u16::try_from(sets.len() - 1).unwrap()
        })
    }

    /// Returns the id of a replica's disk, as the controller hears it.
    fn id(&self, replica: &Replica) -> u64 {
        if self.broken == Broken::OtherDisk { 1 } else { 1 + u64::from(replica.lost) }
    }

    /// Returns the controller's state after a command, or `None` if it is refused.
    fn decide(&mut self, at: u16, command: Command) -> Option<u16> {
        if let Some(known) = self.decided.get(&(at, command.clone())) {
            return *known;
        }
        let mut set = self.sets[at as usize].clone();
        let mut after = set.apply(&command).is_ok().then_some(set);
        if let (Some(set), Command::Call { .. }, Broken::OnlyMembers) =
            (&mut after, &command, self.broken)
        {
            set.in_sync = (0..REPLICAS as u32).map(|n| (n, Member { id: 1, epoch: 0 })).collect();
        }
        if let (Some(set), Broken::FirstUnit | Broken::OtherDisk) = (&mut after, self.broken) {
            // The controller would notice that the member lacks the epoch.
            set.in_sync.values_mut().for_each(|member| member.epoch = 0);
        }
        let after = after.map(|set| self.number(set));
        self.decided.insert((at, command), after);
        after
    }

    fn lead(&mut self, state: State, m: usize) {
        let master = state.replicas[m];
        let epoch = master.leads;
        let written = master.log().iter().filter(|entry| **entry & FIRST == 0).count();
        if written < self.bounds.messages as usize && (master.len as usize) < LOG {
            let mut then = state;
            then.replicas[m].append(epoch << 4);
            self.next.push(then);
        }
        for f in (0..REPLICAS).filter(|f| *f != m) {
            self.copy(state, m, f);
        }
        let others = (0..REPLICAS).filter(|f| *f != m && master.waits_for >> f & 1 == 1);
        let complete = others.map(|f| master.acks[f]).fold(master.len, u8::min);
        let mut then = state;
        then.acknowledged |= bits(&master.log()[..complete as usize]);
        self.next.push(then);

        let first =
            master.log().iter().position(|entry| entry >> 4 == epoch).map_or(0, |i| i as u8 + 1);
        let first = if self.broken == Broken::FirstUnit { 0 } else { first };
        let most = self.bounds.in_flight;
        let ids = state.replicas.map(|replica| self.id(&replica) as u8);
        let ask = |replica: u8, add| {
            let (id, version) = (ids[replica as usize], master.version);
            Message::Change { from: m as u8, replica, id, epoch, version, add }
        };
        let Some((replica, add)) = master.asked else {
            for f in (0..REPLICAS).filter(|f| *f != m) {
                let add = master.waits_for >> f & 1 == 0;
                if add && master.acks[f] < complete.max(first) {
                    continue;
                }
                let mut then = state;
                let waits_for = &mut then.replicas[m].waits_for;
                if add && self.broken != Broken::GrowsAtMaster {
                    *waits_for |= 1 << f;
                }
                if !add && self.broken == Broken::ShrinksAtController {
                    *waits_for &= !(1 << f);
                }
                then.replicas[m].asked = Some((f as u8, add));
                self.next.extend(then.send(ask(f as u8, add), most));
            }
            return;
        };
        let set = &self.sets[state.set as usize];
        if set.election.is_some() || set.epoch != u32::from(epoch) {
            return;
        }
        let mut then = state;
        if set.version > u64::from(master.version) {
            // It reads the entry.
            let leader = &mut then.replicas[m];
            leader.waits_for = set.in_sync.keys().fold(0, |all, n| all | 1 << n);
            (leader.asked, leader.version) = (None, set.version as u8);
            self.next.push(then);
            return;
        }
        if self.broken == Broken::LostAnswer && add {
            then.replicas[m].waits_for &= !(1 << replica);
            then.replicas[m].asked = None;
            self.next.push(then);
        }
        self.next.extend(state.send(ask(replica, add), most));
    }

    /// A follower copies one unit of its master's log, or acknowledges what it has.
    fn copy(&mut self, state: State, m: usize, f: usize) {
        let (master, follower) = (state.replicas[m], state.replicas[f]);
        let epoch = master.leads;
        let breaks = self.broken == Broken::Promise;
        if follower.promised > epoch && !breaks {
            return;
        }
        let same = follower.log().iter().zip(master.log()).take_while(|(a, b)| a == b).count();
        let mut then = state;
        let copy = &mut then.replicas[f];
        copy.follow(follower.promised.max(epoch));
        copy.len = (same as u8 + 1).min(master.len);
        copy.log = [0; LOG];
        copy.log[..copy.len as usize].copy_from_slice(&master.log()[..copy.len as usize]);
        self.next.push(then);
        let has_all = same == follower.len as usize && follower.len > master.acks[f];
        if follower.leads == 0 && has_all && (follower.promised == epoch || breaks) {
            let (from, to) = (f as u8, m as u8);
            let message = Message::Acknowledge { from, to, epoch, len: follower.len };
            self.next.extend(state.send(message, self.bounds.in_flight));
        }
    }

    fn arrive(&mut self, state: State, place: usize, message: Message) {
        let rest = state.without(place);
        self.next.push(rest); // It may be lost.
        match message {
            Message::Acknowledge { from, to, epoch, len } => {
                let master = state.replicas[to as usize];
                if master.leads == epoch && len > master.acks[from as usize] {
                    let mut then = rest;
                    then.replicas[to as usize].acks[from as usize] = len;
                    self.next.push(then);
                }
            }
            Message::Change { from, replica, id, epoch, version, add } => {
                if self.sets[state.set as usize].version >= self.bounds.changes {
                    return;
                }
                let (number, id) = (u32::from(replica), u64::from(id));
                let (old, at) = (u32::from(epoch), u64::from(version));
                let command = Command::Change { epoch: old, version: at, number, id, add };
                if let Some(set) = self.decide(state.set, command) {
                    let then = State { set, ..rest };
                    self.next.push(then);
                    let version = version + 1;
                    let yes = Message::Yes { to: from, replica, epoch, version, add };
                    self.next.extend(then.send(yes, 3));
                }
            }
            Message::Yes { to, replica, epoch, version, add } => {
                let master = state.replicas[to as usize];
                let is_next = version == master.version + 1 || self.broken == Broken::OldAnswer;
                if master.leads == epoch && master.asked == Some((replica, add)) && is_next {
                    let mut then = rest;
                    let master = &mut then.replicas[to as usize];
                    let bit = 1 << replica;
                    master.waits_for =
                        if add { master.waits_for | bit } else { master.waits_for & !bit };
                    (master.asked, master.version) = (None, version);
                    self.next.push(then);
                }
            }
        }
    }

    fn elect(&mut self, state: State) {
        let set = &self.sets[state.set as usize];
        let (epoch, version) = (set.epoch, set.version);
        let Some(election) = set.election.clone() else {
            if epoch < self.bounds.epochs {
                let call = Command::Call {
                    epoch,
                    version,
                    leaving: None,
                    is_cut_off: false,
                    forbids_loss: false,
                };
                if let Some(set) = self.decide(state.set, call) {
                    self.next.push(State { set, ..state });
                }
            }
            return;
        };
        let epoch = election.epoch;
        for (x, replica) in state.replicas.iter().enumerate() {
            if u32::from(replica.promised) < epoch {
                let (id, log_epoch, length) =
                    (self.id(replica), replica.log_epoch(), u64::from(replica.len));
                let promise = Promise { id, log_epoch, length, ..Promise::default() };
                let command = Command::Promise { epoch, number: x as u32, promise };
                if let Some(set) = self.decide(state.set, command) {
                    let mut then = State { set, ..state };
                    then.replicas[x].follow(epoch as u8);
                    self.next.push(then);
                }
            }
        }
        // Any part of those that promised may still be connected.
        for part in 1..1_u32 << REPLICAS {
            let present: BTreeSet<u32> =
                (0..REPLICAS as u32).filter(|n| part >> n & 1 == 1).collect();
            if !present.iter().all(|number| election.promises.contains_key(number)) {
                continue;
            }
            let Some(set) = self.decide(state.set, Command::Choose { epoch, present }) else {
                continue;
            };
            let mut then = State { set, ..state };
            let entry = &self.sets[set as usize];
            let leader = &mut then.replicas[entry.master.unwrap().number as usize];
            if (leader.len as usize) < LOG {
                leader.append((epoch as u8) << 4 | FIRST);
                leader.leads = epoch as u8;
                leader.waits_for = entry.in_sync.keys().fold(0, |all, n| all | 1 << n);
                leader.version = entry.version as u8;
                self.next.push(then);
            }
        }
    }

    /// A replica restarts, with its disk or with an empty one, and registers.
    fn restart(&mut self, state: State) {
        let most = self.bounds.restarts;
        let may = (0..REPLICAS).filter(|x| state.replicas[*x].restarts < most);
        for (x, loses) in may.flat_map(|x| [(x, false), (x, true)]) {
            let mut then = state;
            let replica = &mut then.replicas[x];
            replica.follow(replica.promised);
            replica.restarts += 1;
            if loses {
                (replica.log, replica.len, replica.promised) = ([0; LOG], 0, 0);
                replica.lost += 1;
                // Its connections are closed, and masters count its acknowledgements anew.
                then.replicas.iter_mut().for_each(|master| master.acks[x] = 0);
                let is_its = |message: &Message| matches!(message, Message::Acknowledge { from, .. } if *from as usize == x);
                for place in &mut then.network {
                    *place = place.filter(|message| !is_its(message));
                }
                then.network.sort_unstable();
            }
            let replica = then.replicas[x];
            let log_epoch = replica.log_epoch();
            let seen = log_epoch.max(replica.promised.into());
            let (number, id, run) = (x as u32, self.id(&replica), 1 + u64::from(replica.restarts));
            let known =
                Registration { number, id, run, log_epoch, seen, ..Registration::default() };
            let command = Command::Register(Registration { votes: true, ..known });
            let Some(set) = self.decide(state.set, command) else { continue };
            let election = self.sets[set as usize].election.as_ref();
            if election.is_none_or(|election| election.epoch <= self.bounds.epochs) {
                self.next.push(State { set, ..then });
            }
        }
    }

    fn loses(&self, state: &State) -> bool {
        let set = &self.sets[state.set as usize];
        let leads = |replica: &&Replica| u32::from(replica.leads) == set.epoch;
        let misses = |replica: &Replica| state.acknowledged & !bits(replica.log()) != 0;
        set.election.is_none() && state.replicas.iter().filter(leads).any(misses)
    }
}

/// Walks through all states within the bounds. Returns their number, or the way to a loss.
fn search(broken: Broken, bounds: Bounds) -> Result<usize, Vec<State>> {
    let mut set = BrokerSet::default();
    for number in 0..REPLICAS as u32 {
        let leads = u32::from(number == 0);
        let broker =
            Registration { number, id: 1, run: 1, votes: true, leads, ..Registration::default() };
        set.apply(&Command::Register(broker)).unwrap();
    }
    set.apply(&Command::Change { epoch: 1, version: 1, number: 1, id: 1, add: true }).unwrap();
    let bounds = Bounds { changes: set.version + bounds.changes, ..bounds };
    let mut replicas = [Replica { promised: 1, ..Replica::default() }; REPLICAS];
    (replicas[0].leads, replicas[0].waits_for, replicas[0].version) = (1, 0b011, set.version as u8);
    let (numbers, decided) = (HashMap::new(), HashMap::new());
    let mut search = Search { broken, bounds, sets: vec![], numbers, decided, next: vec![] };
    let first = State { replicas, set: search.number(set), network: [None; 3], acknowledged: 0 };
    let mut all = vec![(first, 0)];
    let mut seen: Map<State, ()> = Map::default();
    seen.insert(first, ());
    let mut at = 0;
    while at < all.len() {
        let (state, _) = all[at];
        for m in (0..REPLICAS).filter(|m| state.replicas[*m].leads != 0) {
            search.lead(state, m);
        }
        for (place, message) in state.network.into_iter().enumerate() {
            if let Some(message) = message {
                search.arrive(state, place, message);
            }
        }
        search.elect(state);
        search.restart(state);
        for next in std::mem::take(&mut search.next) {
            if seen.insert(next, ()).is_some() {
                continue;
            }
            all.push((next, at));
            if search.loses(&next) {
                let mut way = vec![next];
                let mut from = at;
                while from != 0 {
                    way.push(all[from].0);
                    from = all[from].1;
                }
                way.reverse();
                return Err(way);
            }
        }
        at += 1;
    }
    Ok(all.len())
}

#[test]
fn no_course_of_a_set_loses_an_acknowledged_message() {
    // All of them have 3 million states.
    let all = std::env::var("TEST_ROUNDS").is_ok_and(|rounds| rounds == "all");
    let further = [(2, 2, 2, 1), (1, 3, 3, 1), (2, 2, 2, 2)];
    let further = further.into_iter().filter(|_| all);
    for (messages, epochs, changes, in_flight) in [(1, 2, 2, 2)].into_iter().chain(further) {
        let bounds = Bounds { messages, epochs, changes, in_flight, restarts: 0 };
        let states = search(Broken::Nothing, bounds)
            .unwrap_or_else(|way| panic!("a message is lost after {} steps: {way:#?}", way.len()));
        println!("no loss in {states} states");
        assert!(states > 40_000, "the search ended early, after {states} states");
    }
}

#[test]
fn each_of_the_seven_rules_is_needed() {
    for (broken, messages, epochs, changes, in_flight) in [
        (Broken::OnlyMembers, 1, 2, 2, 1),
        (Broken::Promise, 1, 3, 3, 1),
        (Broken::GrowsAtMaster, 1, 2, 2, 1),
        (Broken::ShrinksAtController, 1, 2, 2, 1),
        (Broken::FirstUnit, 1, 3, 3, 1),
        (Broken::LostAnswer, 1, 2, 2, 1),
        (Broken::OldAnswer, 1, 2, 2, 2),
    ] {
        let bounds = Bounds { messages, epochs, changes, in_flight, restarts: 0 };
        match search(broken, bounds) {
            Err(way) => println!("without {broken:?}: a loss after {} steps", way.len()),
            Ok(states) => panic!("without {broken:?} no message is lost in {states} states"),
        }
    }
}

#[test]
fn restarts_and_lost_disks_lose_no_acknowledged_message() {
    let all = std::env::var("TEST_ROUNDS").is_ok_and(|rounds| rounds == "all");
    let changes = u64::from(all);
    let bounds = |changes| Bounds { messages: 1, epochs: 2, changes, in_flight: 1, restarts: 1 };
    let states = search(Broken::Nothing, bounds(changes))
        .unwrap_or_else(|way| panic!("a message is lost after {} steps: {way:#?}", way.len()));
    println!("no loss in {states} states with restarts");
    let way = search(Broken::OtherDisk, bounds(changes));
    println!("if replaced disks counted: a loss after {} steps", way.unwrap_err().len());
}
