//! The faults of each round, drawn from a seed. Plain data.
//!
//! Invariants:
//! - a round damages at most one replica;
//! - each server that a round kills or pauses returns in that round, once;
//! - the first rounds of a seed do not depend on how many follow.

use crate::random::Random;
use crate::replica_set::Server;
use std::fmt;

/// Longer than the controller waits for absent replicas.
const LONG_PAUSE_MS: u64 = 4_500;

/// Which faults meet in a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mix {
    /// One replica is damaged, and any servers crash.
    DamageAndCrash,
    /// Any two different kinds of [`Fault`].
    Pairs,
}

/// What happens to the directory of a killed replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// A bit is flipped.
    Flip {
        /// Chooses the file and the bit.
        seed: u64,
    },
    /// A segment is cut off, or removed.
    Shorten {
        /// Chooses the segment and its new length.
        seed: u64,
    },
    /// An older copy takes its place.
    RollBack {
        /// Index of the round at whose beginning the copy is made.
        copied_in: usize,
    },
    /// It is removed.
    Wipe,
}

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// A replica is killed, and its directory damaged.
    Damage(usize, Damage),
    /// kill -9 of these servers.
    Crash(Vec<Server>),
    /// SIGSTOP.
    Pause(Server),
    /// All name servers are killed, and lose their directories.
    WipeNameServers,
    /// This name server is killed, and gets the directory that it had when its quorum was new.
    RollBackNameServer(Server),
    /// An operator asks for another master.
    FailOver {
        /// This replica, or the next if it is the master already.
        to: usize,
        /// So long before the other fault. `None`: when the set has healed from that.
        lead_ms: Option<u64>,
    },
}

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Round {
    /// Two faults of different kinds.
    pub faults: [Fault; 2],
    /// The order in which servers return, each after a pause in milliseconds.
    pub returns: Vec<(Server, u64)>,
}

/// The first `count` rounds of a seed.
pub fn rounds(mix: Mix, seed: u64, count: u64) -> Vec<Round> {
    let mut random = Random::new(seed);
    (0..count as usize).map(|index| Round::draw(mix, index, &mut random)).collect()
}

impl Round {
    fn draw(mix: Mix, index: usize, random: &mut Random) -> Round {
        let mut kinds = [0, 1, 2, 3, 4, 5];
        if mix == Mix::Pairs {
            shuffle(&mut kinds, random);
        }
        let victim = random.index(3);
        // The worst case would be too rare by chance: everything crashes, and the damaged replica is
        // alone with the name servers for long.
        let is_worst = random.once_in(4);
        let faults = [kinds[0], kinds[1]].map(|kind| match kind {
            0 => Fault::Damage(victim, Damage::draw(index, random)),
            1 => {
                let percent = if is_worst || random.once_in(5) { 100 } else { 50 };
                Fault::Crash(Server::ALL.into_iter().filter(|_| random.percent(percent)).collect())
            }
            2 => Fault::Pause(*random.pick(&Server::ALL)),
            3 => Fault::WipeNameServers,
            4 => Fault::RollBackNameServer(Server::NAMES[victim]),
            _ => {
                let lead_ms = random.percent(50).then(|| random.below(300));
                Fault::FailOver { to: victim, lead_ms }
            }
        });
        let mut round = Round { faults, returns: Vec::new() };
        let is_paused = |server: &Server| round.faults.contains(&Fault::Pause(*server));
        let killed = round.killed();
        let mut away: Vec<Server> =
            Server::ALL.into_iter().filter(|it| killed.contains(it) || is_paused(it)).collect();
        shuffle(&mut away, random);
        let is_late = |server: &Server| matches!(server, Server::Replica(n) if *n != victim);
        if is_worst {
            away.sort_by_key(is_late);
        }
        let first_late = away.iter().position(is_late).filter(|_| is_worst);
        let pause_ms = |(at, server): (usize, &Server)| match first_late {
            Some(late) if late == at => LONG_PAUSE_MS,
            // A shorter pause would go unnoticed.
            _ if is_paused(server) => random.between(500, 3_000),
            _ => random.skewed(0, 3_000),
        };
        let pauses: Vec<u64> = away.iter().enumerate().map(pause_ms).collect();
        round.returns = away.into_iter().zip(pauses).collect();
        round
    }

    /// The replica that is damaged, and how.
    pub fn damage(&self) -> Option<(Server, Damage)> {
        self.faults.iter().find_map(|fault| match fault {
            Fault::Damage(number, how) => Some((Server::Replica(*number), *how)),
            _ => None,
        })
    }

    /// The servers that are killed, in the order of [`Server::ALL`].
    pub fn killed(&self) -> Vec<Server> {
        let kills = |fault: &Fault, server: &Server| match fault {
            Fault::Damage(number, _) => *server == Server::Replica(*number),
            Fault::Crash(servers) => servers.contains(server),
            Fault::WipeNameServers => Server::NAMES.contains(server),
            Fault::RollBackNameServer(it) => it == server,
            Fault::Pause(_) | Fault::FailOver { .. } => false,
        };
        let is_killed = |server: &Server| self.faults.iter().any(|fault| kills(fault, server));
        Server::ALL.into_iter().filter(is_killed).collect()
    }
}

impl Damage {
    fn draw(index: usize, random: &mut Random) -> Damage {
        match random.below(4) {
            0 => Damage::Flip { seed: random.number() },
            1 => Damage::Shorten { seed: random.number() },
            2 => Damage::RollBack { copied_in: random.index(index + 1) },
            _ => Damage::Wipe,
        }
    }
}

fn shuffle<T>(items: &mut [T], random: &mut Random) {
    for last in (1..items.len()).rev() {
        items.swap(last, random.index(last + 1));
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Damage(n, Damage::Flip { .. }) => write!(f, "flip a bit of replica-{n}"),
            Fault::Damage(n, Damage::Shorten { .. }) => write!(f, "shorten replica-{n}"),
            Fault::Damage(n, Damage::RollBack { copied_in }) => {
                write!(f, "roll replica-{n} back to round {}", copied_in + 1)
            }
            Fault::Damage(n, Damage::Wipe) => write!(f, "wipe replica-{n}"),
            Fault::Crash(servers) => {
                let names: Vec<String> = servers.iter().map(Server::to_string).collect();
                write!(f, "crash [{}]", names.join(" "))
            }
            Fault::Pause(server) => write!(f, "pause {server}"),
            Fault::WipeNameServers => write!(f, "wipe the name servers"),
            Fault::RollBackNameServer(server) => write!(f, "roll {server} back"),
            Fault::FailOver { to, lead_ms: None } => {
                write!(f, "fail over to replica-{to} afterwards")
            }
            Fault::FailOver { to, lead_ms: Some(ms) } => {
                write!(f, "fail over to replica-{to} {ms} ms before")
            }
        }
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}; return:", self.faults[0], self.faults[1])?;
        self.returns.iter().try_for_each(|(server, ms)| write!(f, " +{ms}ms {server}"))
    }
}
