//! Divides the limit of open files among shards, transfers and connections.
//!
//! A shard keeps many indexes open, because a lookup by key reads every index, and opening one
//! takes longer than reading its page.
//!
//! Invariants:
//! - the parts add up to no more than the limit;
//! - each part gets its minimum, or the broker does not start;
//! - beyond that, the log comes first, but grows to no more than two thirds of the limit.

use super::accept::max_accepted_only_to_reject;
use super::transfer_tracker::transfers_max;
use crate::config::BrokerConfig;
use crate::disk::open_files::ShardFileLimits;
use anyhow::bail;

/// Least and usual number of files for name servers, other brokers, metrics requests and the process
/// itself. An idle broker has 21 of them open.
const PROCESS_FILES: (usize, usize) = (32, 256);
/// The rings and wake-up descriptors of an executor, and its claim of a CPU.
const EXECUTOR_FILES: usize = 11;
/// Transfers that an executor may always have in flight. Each has a second descriptor of its socket.
const TRANSFERS_MIN: usize = 4;
/// Connections that a broker needs beside one for each shard, which a single client opens.
const SPARE_CONNECTIONS_MIN: usize = 8;
/// Of the files above the minimum, the process and the transfers each get one in this many.
const SMALL_PART_DIVISOR: usize = 8;

/// How many files each part of a broker may have open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileBudget {
    /// The highest `max_connections` that fits.
    pub(crate) connections: usize,
    pub(crate) transfers_per_executor: usize,
    pub(crate) each_shard: ShardFileLimits,
}

/// What the files of a broker depend on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FileDemand {
    shards: usize,
    executors: usize,
    connections: usize,
    transfers_per_executor: usize,
}

impl FileBudget {
    /// For benchmarks and tests, which open few files.
    pub(crate) const UNLIMITED: FileBudget = FileBudget {
        connections: usize::MAX,
        transfers_per_executor: usize::MAX,
        each_shard: ShardFileLimits::MAX,
    };
}

impl FileDemand {
    pub(crate) fn new(config: &BrokerConfig, shards: u16, executors: usize) -> FileDemand {
        let transfers_per_executor = match config.transfer_threads {
            0 => 0,
            _ => transfers_max(config.transfer_bytes.as_usize()),
        };
        let connections = config.max_connections;
        FileDemand { shards: shards.into(), executors, connections, transfers_per_executor }
    }

    /// The limit with which nothing is reduced.
    pub(crate) fn wanted(&self) -> usize {
        self.usual_reserve()
            + self.files_of_connections(self.connections)
            + self.executors * self.transfers_per_executor
    }

    /// The lowest limit with which the broker starts.
    fn minimum(&self) -> usize {
        let connections = self.connections.min(self.shards + SPARE_CONNECTIONS_MIN);
        self.least_reserve() + self.files_of_connections(connections)
    }

    /// Divides `limit` open files.
    pub(crate) fn divide(&self, limit: usize) -> anyhow::Result<FileBudget> {
        let FileDemand { shards, executors, .. } = *self;
        let minimum = self.minimum();
        if limit < minimum {
            let wanted = self.wanted();
            bail!(
                "only {limit} files may be open, and {shards} shards on {executors} executors need \
                 at least {minimum}: raise the limit with `ulimit -n {wanted}`, LimitNOFILE={wanted} \
                 in the service file, or --ulimit nofile={wanted} for a container"
            );
        }
        let above_least =
            self.usual_reserve().min(limit / 3 * 2).saturating_sub(self.least_reserve());
        let spare = above_least.min(limit - minimum);
        let rest = limit - self.least_reserve() - spare;
        let small_part = spare / SMALL_PART_DIVISOR;
        let for_process = small_part.min(PROCESS_FILES.1 - PROCESS_FILES.0);
        let share = ShardFileLimits::MIN.files() + (spare - for_process - small_part) / shards;
        let for_transfers =
            small_part + rest.saturating_sub(self.files_of_connections(self.connections));
        let sockets = rest - executors;
        Ok(FileBudget {
            connections: (sockets - max_accepted_only_to_reject(sockets)).max(1),
            transfers_per_executor: TRANSFERS_MIN + for_transfers / executors,
            each_shard: ShardFileLimits::within(share),
        })
    }

    /// A connection that moves to another executor has two descriptors for a moment.
    fn files_of_connections(&self, connections: usize) -> usize {
        connections + max_accepted_only_to_reject(connections) + self.executors
    }

    /// The files that are not for connections, at least.
    fn least_reserve(&self) -> usize {
        PROCESS_FILES.0
            + self.executors * (EXECUTOR_FILES + TRANSFERS_MIN)
            + self.shards * ShardFileLimits::MIN.files()
    }

    /// The same if each shard has all its files.
    fn usual_reserve(&self) -> usize {
        let growth = self.shards * (ShardFileLimits::MAX.files() - ShardFileLimits::MIN.files());
        let growth = growth + PROCESS_FILES.1 - PROCESS_FILES.0;
        self.least_reserve() + growth.div_ceil(SMALL_PART_DIVISOR - 1) * SMALL_PART_DIVISOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn demand(shards: u16, executors: usize) -> FileDemand {
        FileDemand::new(&BrokerConfig::default(), shards, executors)
    }

    #[test]
    fn the_parts_never_exceed_the_limit() {
        for (shards, executors) in
            [(1, 1), (2, 2), (16, 2), (16, 16), (64, 2), (64, 64), (192, 192)]
        {
            let demand = demand(shards, executors);
            for limit in (demand.minimum()..demand.wanted()).step_by(37) {
                let budget = demand.divide(limit).unwrap();
                let files = PROCESS_FILES.0
                    + demand.files_of_connections(budget.connections.min(demand.connections))
                    + executors * (EXECUTOR_FILES + budget.transfers_per_executor)
                    + usize::from(shards) * budget.each_shard.files();
                assert!(files <= limit, "{files} of {limit}: {demand:?}, {budget:?}");
                assert!(budget.connections > shards.into(), "{limit}: {demand:?}, {budget:?}");
            }
            let budget = demand.divide(demand.wanted()).unwrap();
            assert_eq!(budget.each_shard, ShardFileLimits::MAX, "{demand:?}");
            assert!(budget.connections >= demand.connections, "{demand:?}, {budget:?}");
            assert!(budget.transfers_per_executor >= demand.transfers_per_executor);
        }
    }

    #[test]
    fn ordinary_limits_suffice() {
        assert!((10_000..20_000).contains(&demand(2, 2).wanted()), "many systems allow that");
        for (limit, shards) in [(1024, 4), (1024, 30), (4096, 64), (4096, 126)] {
            demand(shards, shards.into()).divide(limit).unwrap();
        }
        assert_eq!(demand(2, 2).divide(4096).unwrap().each_shard, ShardFileLimits::MAX);
        assert!(demand(64, 64).divide(4096).unwrap().connections > 1200);
        demand(2, 2).divide(usize::MAX).unwrap();
    }

    #[test]
    fn a_limit_below_the_minimum_is_refused_with_the_limit_to_set() {
        let demand = demand(64, 64);
        let error = demand.divide(1024).unwrap_err().to_string();
        assert!(error.contains(&format!("at least {}", demand.minimum())), "{error}");
        assert!(error.contains(&format!("ulimit -n {}", demand.wanted())), "{error}");
        assert!(demand.divide(demand.minimum() - 1).is_err());
    }
}
