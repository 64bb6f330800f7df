//! The learners in `cluster status`, as their masters see them.

use std::time::Duration;

use ringmq::ShardStatus;
use ringmq_inspect::cluster::LearnerSummary;
use ringmq_terminal::output::{age, bytes, milliseconds};
use serde::Serialize;

use super::{BrokerRow, BrokerStatusRow};

#[derive(Serialize)]
pub(super) struct LearnerRow {
    address: String,
    connected_shards: usize,
    behind_bytes: u64,
    behind_ms: u64,
}

pub(super) fn rows_of(shards: &[ShardStatus]) -> Vec<LearnerRow> {
    let row = |learner: LearnerSummary| LearnerRow {
        address: learner.address,
        connected_shards: learner.connected_shards,
        behind_bytes: learner.behind_bytes,
        behind_ms: milliseconds(learner.behind),
    };
    LearnerSummary::of_shards(shards).into_iter().map(row).collect()
}

/// The lines of the table: each replica set is followed by its learners. JSON has them only in their
/// master's entry, because scripts take each entry for a registered broker.
pub(super) fn with_learner_lines(mut rows: Vec<BrokerStatusRow>) -> Vec<BrokerStatusRow> {
    let lines = rows.iter().flat_map(|master| master.learners.iter().map(|it| line(master, it)));
    rows.extend(lines.collect::<Vec<_>>());
    rows.sort_by(|a, b| a.broker.broker.cmp(&b.broker.broker));
    rows
}

fn line(master: &BrokerStatusRow, learner: &LearnerRow) -> BrokerStatusRow {
    let shards = master.broker.shards;
    let behind = age(Duration::from_millis(learner.behind_ms));
    let state = match learner.behind_bytes {
        _ if learner.connected_shards < usize::from(shards) => {
            format!("replicates only {} of {shards} shards", learner.connected_shards)
        }
        0 => "caught up".to_owned(),
        lag_bytes => format!("behind by {}, {behind}", bytes(lag_bytes)),
    };
    let broker = BrokerRow {
        cluster: master.broker.cluster.clone(),
        broker: master.broker.broker.clone(),
        role: "learner",
        address: learner.address.clone(),
        shards,
        ..BrokerRow::default()
    };
    BrokerStatusRow { broker, state, ..BrokerStatusRow::default() }
}
