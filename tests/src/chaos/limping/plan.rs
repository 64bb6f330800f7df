//! The servers, the backlog and the fault of a history, drawn from its seed. Plain data.

use crate::random::SeededRng;
use std::time::Duration;

/// A replica, by its role when the fault begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaRole {
    /// The master, or a single broker.
    Master,
    /// One of the two slaves.
    Slave,
}

/// A fault that lasts for a while, and then ends without a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimpingFault {
    /// The master's reads fail.
    ReadsFail,
    /// The master's reads hang.
    ReadsHang {
        /// They do so for longer than `disk_timeout`.
        times_out: bool,
    },
    /// The master's disk does 100 reads a second.
    SlowReads,
    /// Each write of a replica takes 300 ms.
    SlowWrites(ReplicaRole),
    /// All name servers sync slowly, and their leader is killed together with the master.
    SlowSyncs {
        /// The time of each sync.
        ms: u64,
    },
    /// Nothing reaches a name server, whose own connections work. Then a replica is killed.
    UnreachableNameServer {
        /// It is the controller's leader.
        is_leader: bool,
        /// The replica that is killed.
        killed: ReplicaRole,
    },
    /// Nothing reaches a replica, whose own connections work.
    UnreachableReplica(ReplicaRole),
    /// The clock of a replica is wrong.
    WrongClock {
        /// The replica.
        of: ReplicaRole,
        /// How far the clock is ahead.
        hours: i8,
    },
}

/// One history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimpingPlan {
    /// Its only fault.
    pub fault: LimpingFault,
    /// It has three replicas and the controller, instead of a single broker.
    pub is_replicated: bool,
    /// Delayed messages that become due during the fault, beside those of the traffic.
    pub delayed_messages: u64,
    /// Transactions whose producer has gone before the fault.
    pub open_transactions: u64,
}

impl LimpingPlan {
    /// The history of a seed.
    pub fn generate(seed: u64) -> LimpingPlan {
        let mut random = SeededRng::new(seed);
        let role = if random.percent(60) { ReplicaRole::Master } else { ReplicaRole::Slave };
        let fault = match random.below(8) {
            0 => LimpingFault::ReadsFail,
            1 => LimpingFault::ReadsHang { times_out: random.once_in(3) },
            2 => LimpingFault::SlowReads,
            3 => LimpingFault::SlowWrites(role),
            4 => LimpingFault::SlowSyncs { ms: *random.pick(&[200, 300, 400]) },
            5 => {
                LimpingFault::UnreachableNameServer { is_leader: random.percent(75), killed: role }
            }
            6 => LimpingFault::UnreachableReplica(role),
            _ => LimpingFault::WrongClock { of: role, hours: *random.pick(&[25, 25, -25]) },
        };
        // Transactions cost the most time, and their check-backs compete with consumers for reads.
        let transactions_percent = if fault == LimpingFault::SlowReads { 70 } else { 10 };
        LimpingPlan {
            fault,
            // The other faults are found by a comparison of servers. Other replicas could hide what
            // a broker does about its reads.
            is_replicated: !fault.affects_reads() || random.once_in(3),
            delayed_messages: if random.once_in(3) { 3_000 } else { 300 },
            open_transactions: if random.percent(transactions_percent) { 10_000 } else { 0 },
        }
    }
}

impl LimpingFault {
    /// Whether it is a fault of the master's reads.
    pub(super) fn affects_reads(self) -> bool {
        matches!(self, Self::ReadsFail | Self::ReadsHang { .. } | Self::SlowReads)
    }

    /// The fault lasts at least this long.
    pub(super) fn duration_min(self) -> Duration {
        Duration::from_secs(match self {
            // Beyond the delivery time of the backlog, or the first check-backs.
            Self::ReadsFail => 9,
            Self::ReadsHang { times_out: false } => 5,
            Self::SlowReads => 7,
            // Beyond `disk_timeout` and `delay_hold`.
            Self::ReadsHang { times_out: true } => 34,
            Self::WrongClock { of: ReplicaRole::Master, .. } => 12,
            Self::SlowWrites(_) | Self::UnreachableReplica(_) => 4,
            Self::WrongClock { .. } => 2,
            // These last until the replica set has overcome the kill.
            Self::SlowSyncs { .. } | Self::UnreachableNameServer { .. } => 0,
        })
    }

    /// The findings of which `ringmq doctor` must have one: each a kind, and a part of its text.
    /// A disk that responds within about 5 s, and that nothing is compared with, has none.
    pub(super) fn findings(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::ReadsFail | Self::ReadsHang { times_out: true } => &[("reads_failing", "")],
            Self::ReadsHang { times_out: false } | Self::SlowReads => &[],
            Self::SlowWrites(_) => &[("slow_disk", ""), ("slave_behind", "")],
            Self::SlowSyncs { .. } => &[("name_server", "its disk takes")],
            Self::UnreachableNameServer { .. } => &[("name_server", "")],
            Self::UnreachableReplica(_) => &[("broker_unresponsive", "")],
            Self::WrongClock { .. } => &[("clock_skew", "")],
        }
    }
}
