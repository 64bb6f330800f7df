//! The faults of each round, drawn from a seed. Plain data.
//!
//! Invariants:
//! - a round corrupts at most one replica;
//! - each server that a round kills or pauses is restarted or resumed in that round, once;
//! - the first rounds of a seed do not depend on how many follow.

use crate::random::SeededRng;
use std::fmt;

/// A downtime longer than the controller waits for offline replicas.
const LONG_DOWNTIME_MS: u64 = 4_500;

/// A server that a plan names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChaosServer {
    /// A name server, from 0 to 2.
    NameServer(usize),
    /// A broker, by its `broker_id` from 0 to 2.
    Replica(usize),
}

impl ChaosServer {
    /// The name servers.
    pub const NAME_SERVERS: [ChaosServer; 3] = [Self::ALL[0], Self::ALL[1], Self::ALL[2]];
    /// Name servers come first: once they are killed, no replica leaves the in-sync replicas.
    pub const ALL: [ChaosServer; 6] = [
        ChaosServer::NameServer(0),
        ChaosServer::NameServer(1),
        ChaosServer::NameServer(2),
        ChaosServer::Replica(0),
        ChaosServer::Replica(1),
        ChaosServer::Replica(2),
    ];
}

/// Which faults are combined in a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultMix {
    /// One replica is corrupted, and any servers crash.
    CorruptionAndCrash,
    /// Any two different kinds of [`ChaosFault`].
    AnyTwoKinds,
}

/// What happens to the directory of a killed replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectoryCorruption {
    /// A bit is flipped.
    FlipBit {
        /// Chooses the file and the bit.
        seed: u64,
    },
    /// A segment is truncated or removed.
    Truncate {
        /// Chooses the segment and its new length.
        seed: u64,
    },
    /// The directory is replaced with an older copy.
    RollBack {
        /// Index of the round at whose beginning the copy is made.
        copied_in_round: usize,
    },
    /// The directory is removed.
    Wipe,
}

/// A fault that a chaos round injects into the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChaosFault {
    /// A replica is killed, and its directory corrupted.
    Corrupt(usize, DirectoryCorruption),
    /// kill -9 of these servers.
    Crash(Vec<ChaosServer>),
    /// SIGSTOP of this server.
    Pause(ChaosServer),
    /// All name servers are killed, and lose their directories.
    WipeNameServers,
    /// This name server is killed, and gets the directory that it had when its quorum was new.
    RollBackNameServer(ChaosServer),
    /// Before the other fault, both slaves stall and the master is killed. It returns after the failover.
    LoseMasterOfSlowSlaves {
        /// How long the slaves have stalled at the kill.
        stall_ms: u64,
    },
    /// An operator requests a failover.
    FailOver {
        /// This replica, or the next if it is the master already.
        to: usize,
        /// How long before the other fault it happens. `None`: after the replica set has recovered
        /// from that fault.
        ms_before_other_fault: Option<u64>,
    },
}

/// One round of a chaos test: its faults, and how the servers come back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChaosRound {
    /// Two faults of different kinds.
    pub faults: [ChaosFault; 2],
    /// The order in which servers are restarted or resumed, each after a delay in milliseconds.
    pub restart_delays_ms: Vec<(ChaosServer, u64)>,
}

/// The first `count` rounds of a seed.
pub fn plan_rounds(mix: FaultMix, seed: u64, count: u64) -> Vec<ChaosRound> {
    let mut random = SeededRng::new(seed);
    (0..count as usize).map(|index| ChaosRound::generate(mix, index, &mut random)).collect()
}

impl ChaosRound {
    fn generate(mix: FaultMix, index: usize, random: &mut SeededRng) -> ChaosRound {
        let mut kinds = [0, 1, 2, 3, 4, 5, 6];
        if mix == FaultMix::AnyTwoKinds {
            shuffle(&mut kinds, random);
        }
        let victim = random.index(3);
        // The worst case would be too rare by chance: everything crashes, and the corrupted replica
        // is alone with the name servers for long.
        let is_worst = random.once_in(4);
        let faults = [kinds[0], kinds[1]].map(|kind| match kind {
            0 => ChaosFault::Corrupt(victim, DirectoryCorruption::generate(index, random)),
            1 => {
                let percent = if is_worst || random.once_in(5) { 100 } else { 50 };
                ChaosFault::Crash(
                    ChaosServer::ALL.into_iter().filter(|_| random.percent(percent)).collect(),
                )
            }
            2 => ChaosFault::Pause(*random.pick(&ChaosServer::ALL)),
            3 => ChaosFault::WipeNameServers,
            4 => ChaosFault::RollBackNameServer(ChaosServer::NAME_SERVERS[victim]),
            5 => ChaosFault::LoseMasterOfSlowSlaves { stall_ms: random.between(200, 800) },
            _ => {
                let lead_ms = random.percent(50).then(|| random.below(300));
                ChaosFault::FailOver { to: victim, ms_before_other_fault: lead_ms }
            }
        });
        let mut round = ChaosRound { faults, restart_delays_ms: Vec::new() };
        let is_paused = |server: &ChaosServer| round.faults.contains(&ChaosFault::Pause(*server));
        let killed = round.killed_servers();
        let mut offline: Vec<ChaosServer> = ChaosServer::ALL
            .into_iter()
            .filter(|it| killed.contains(it) || is_paused(it))
            .collect();
        shuffle(&mut offline, random);
        let is_late =
            |server: &ChaosServer| matches!(server, ChaosServer::Replica(n) if *n != victim);
        if is_worst {
            offline.sort_by_key(is_late);
        }
        let first_late = offline.iter().position(is_late).filter(|_| is_worst);
        let delay_ms = |(at, server): (usize, &ChaosServer)| match first_late {
            Some(late) if late == at => LONG_DOWNTIME_MS,
            // A shorter pause would go unnoticed.
            _ if is_paused(server) => random.between(500, 3_000),
            _ => random.between_skewed_low(0, 3_000),
        };
        let delays: Vec<u64> = offline.iter().enumerate().map(delay_ms).collect();
        round.restart_delays_ms = offline.into_iter().zip(delays).collect();
        round
    }

    /// The replica that is corrupted, and how.
    pub fn corruption(&self) -> Option<(ChaosServer, DirectoryCorruption)> {
        self.faults.iter().find_map(|fault| match fault {
            ChaosFault::Corrupt(number, how) => Some((ChaosServer::Replica(*number), *how)),
            _ => None,
        })
    }

    /// The servers that are killed, in the order of [`ChaosServer::ALL`].
    pub fn killed_servers(&self) -> Vec<ChaosServer> {
        let kills = |fault: &ChaosFault, server: &ChaosServer| match fault {
            ChaosFault::Corrupt(number, _) => *server == ChaosServer::Replica(*number),
            ChaosFault::Crash(servers) => servers.contains(server),
            ChaosFault::WipeNameServers => ChaosServer::NAME_SERVERS.contains(server),
            ChaosFault::RollBackNameServer(it) => it == server,
            ChaosFault::Pause(_)
            | ChaosFault::LoseMasterOfSlowSlaves { .. }
            | ChaosFault::FailOver { .. } => false,
        };
        let is_killed = |server: &ChaosServer| self.faults.iter().any(|fault| kills(fault, server));
        ChaosServer::ALL.into_iter().filter(is_killed).collect()
    }
}

impl DirectoryCorruption {
    fn generate(index: usize, random: &mut SeededRng) -> DirectoryCorruption {
        match random.below(4) {
            0 => DirectoryCorruption::FlipBit { seed: random.next_u64() },
            1 => DirectoryCorruption::Truncate { seed: random.next_u64() },
            2 => DirectoryCorruption::RollBack { copied_in_round: random.index(index + 1) },
            _ => DirectoryCorruption::Wipe,
        }
    }
}

fn shuffle<T>(items: &mut [T], random: &mut SeededRng) {
    for last in (1..items.len()).rev() {
        items.swap(last, random.index(last + 1));
    }
}

impl fmt::Display for ChaosServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ChaosServer::NameServer(number) => write!(f, "names-{}", number + 1),
            ChaosServer::Replica(number) => write!(f, "replica-{number}"),
        }
    }
}

impl fmt::Display for ChaosFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ChaosFault::Corrupt(n, DirectoryCorruption::FlipBit { .. }) => {
                write!(f, "flip a bit of replica-{n}")
            }
            ChaosFault::Corrupt(n, DirectoryCorruption::Truncate { .. }) => {
                write!(f, "shorten replica-{n}")
            }
            ChaosFault::Corrupt(
                n,
                DirectoryCorruption::RollBack { copied_in_round: copied_in },
            ) => {
                write!(f, "roll replica-{n} back to round {}", copied_in + 1)
            }
            ChaosFault::Corrupt(n, DirectoryCorruption::Wipe) => write!(f, "wipe replica-{n}"),
            ChaosFault::Crash(servers) => {
                let names: Vec<String> = servers.iter().map(ChaosServer::to_string).collect();
                write!(f, "crash [{}]", names.join(" "))
            }
            ChaosFault::Pause(server) => write!(f, "pause {server}"),
            ChaosFault::WipeNameServers => write!(f, "wipe the name servers"),
            ChaosFault::RollBackNameServer(server) => write!(f, "roll {server} back"),
            ChaosFault::LoseMasterOfSlowSlaves { stall_ms } => {
                write!(f, "stall the slaves for {stall_ms} ms and kill the master")
            }
            ChaosFault::FailOver { to, ms_before_other_fault: None } => {
                write!(f, "fail over to replica-{to} afterwards")
            }
            ChaosFault::FailOver { to, ms_before_other_fault: Some(ms) } => {
                write!(f, "fail over to replica-{to} {ms} ms before")
            }
        }
    }
}

impl fmt::Display for ChaosRound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}; return:", self.faults[0], self.faults[1])?;
        self.restart_delays_ms.iter().try_for_each(|(server, ms)| write!(f, " +{ms}ms {server}"))
    }
}
