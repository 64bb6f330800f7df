//! Findings on CPUs and shards that get no work. They are notes, because that may be intended.

use super::{Finding, FindingKind, Urgency, broker_name, pluralize};
use crate::cluster::{BrokerProbe, ClusterHealth};
use ringmq_schema::limits::QUEUES_DEFAULT;

/// After fewer messages, a shard that has none of them says nothing about the topics.
const MESSAGES_MIN: u64 = 1000;

/// The findings on idle CPUs and shards. They last as long as a broker's layout, so only `ringmq
/// doctor` shows them.
pub fn check_idle_capacity(health: &ClusterHealth) -> Vec<Finding> {
    let of_broker = |probe: &BrokerProbe| {
        let name = broker_name(&probe.status.broker, probe.status.broker_id.checked_sub(1));
        let threads = probe.report.as_ref().ok().and_then(|report| report.cpus_and_shard_threads);
        let cpus =
            threads.and_then(|(cpus, threads)| idle_cpus(cpus, threads, probe.status.shards));
        let note = |kind, (text, advice)| Finding::new(kind, Urgency::Note, &name, text, advice);
        let cpus = cpus.map(|found| note(FindingKind::IdleCpus, found));
        [cpus, idle_shards(probe).map(|found| note(FindingKind::IdleShards, found))]
    };
    health.probes.iter().flat_map(of_broker).flatten().collect()
}

/// Returns the text and the advice. One CPU is spare on purpose.
fn idle_cpus(cpus: u64, threads: u64, shards: u16) -> Option<(String, String)> {
    let idle = cpus.checked_sub(threads).filter(|idle| *idle > 1)?;
    let text =
        format!("{idle} of its {cpus} CPUs run none of its {}", pluralize(shards.into(), "shard"));
    let advice = if threads < u64::from(shards) {
        "raise `ulimit -l`, which limits its shard threads"
    } else {
        "if its shards are busy in `ringmq top`, add a broker on its host, or move its queues to one \
         with more `shards`. Setting `cores` ends this note"
    };
    Some((text, advice.to_owned()))
}

/// Returns the text and the advice, for a broker with more shards than a default topic reaches.
fn idle_shards(probe: &BrokerProbe) -> Option<(String, String)> {
    let shards = probe.known_shards();
    let stored: u64 = shards.iter().map(|shard| shard.messages_in).sum();
    let idle = shards.iter().filter(|shard| shard.messages_in == 0);
    let idle: Vec<String> = idle.map(|shard| shard.shard.to_string()).collect();
    let count = shards.len();
    if count <= QUEUES_DEFAULT as usize || stored < MESSAGES_MIN || idle.is_empty() {
        return None;
    }
    let text = format!(
        "{} of its {count} shards have stored no message since its start: {}",
        idle.len(),
        idle.join(", ")
    );
    Some((text, format!("a queue uses one shard, so give busy topics {count} queues")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_beyond_the_spare_one_are_named_with_their_cause() {
        assert_eq!(
            [idle_cpus(8, 7, 7), idle_cpus(2, 2, 64), idle_cpus(0, 2, 2)],
            [None, None, None]
        );
        let (text, advice) = idle_cpus(32, 8, 8).unwrap();
        assert_eq!(text, "24 of its 32 CPUs run none of its 8 shards");
        assert!(advice.contains("add a broker"), "{advice}");
        assert!(idle_cpus(64, 21, 64).unwrap().1.contains("ulimit -l"));
    }
}
