//! Whether a broker may take over queues of another. A client's plan and the source's mover both
//! call [`objections`], with what the brokers' shards report at that moment.
//!
//! Invariants:
//! - terms are only relaxed, and only by what a [`MoveObjection`] named. A risk that arises later stops
//!   the move again;
//! - a broker that cannot report is a risk itself.

use crate::flatbuffers::{FlatBufferBuilder, WIPOffset};
use crate::moves::{MoveTerms, QueryProfile, QueryProfileAnswer, QueryProfileArgs};
use crate::produce::Flush;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of topics in one `QueryProfile`.
pub const PROFILE_TOPICS_MAX: usize = 256;

/// What an operator can accept for a move, with its bit in [`MoveTerms::accepted`]. Stored terms
/// can also have the bit 2, which accepts nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveRisk {
    /// Corrupt messages are left behind.
    Loss = 1,
    /// The target waits for fewer replicas before it acknowledges.
    Replication = 4,
    /// The target acknowledges before it flushes.
    Flush = 8,
    /// The target keeps messages for less time.
    Retention = 16,
    /// The topic exceeds its `retention_bytes` on the target.
    Size = 32,
    /// A user reaches a limit on the target.
    Quota = 64,
    /// The topic is compacted on only one of the two brokers.
    Compaction = 128,
}

/// How a broker stores some topics, summed over its shards.
#[derive(Debug, Clone, Default)]
pub struct BrokerStorageProfile {
    /// The broker's name.
    pub broker: String,
    /// In-sync replicas of the shard that has the fewest. `None`: no shard has reported.
    pub in_sync_replicas: Option<u32>,
    /// Replicas that must have a message before it is acknowledged.
    pub min_in_sync: u32,
    defaults: StoragePolicy,
    /// The default retention time spares unread messages.
    keeps_unread: bool,
    topics: BTreeMap<String, TopicStorageProfile>,
    users: BTreeMap<String, UserStorageQuota>,
}

#[derive(Debug, Clone, Copy, Default)]
struct StoragePolicy {
    retention_ms: u64,
    retention_bytes: u64,
    flush: Flush,
}

#[derive(Debug, Clone, Copy, Default)]
struct TopicStorageProfile {
    policy: StoragePolicy,
    is_compacted: bool,
    stored_bytes: u64,
}

#[derive(Debug, Clone, Default)]
struct UserStorageQuota {
    topics: BTreeSet<String>,
    limit: MessageVolume,
    usage_by_shard: BTreeMap<u16, MessageVolume>,
}

/// An amount of stored messages.
#[derive(Debug, Clone, Copy, Default)]
pub struct MessageVolume {
    /// Bytes in queues.
    pub bytes: u64,
    /// Pending delayed messages.
    pub delayed_messages: u64,
}

/// A risk that blocks a queue move until it is removed or the operator accepts it.
#[derive(Debug, Clone)]
pub struct MoveObjection {
    /// Explanation for the operator.
    pub reason: String,
    /// The move terms that would accept this risk.
    pub required_terms: MoveTerms,
}

impl Eq for MoveTerms {}

impl MoveTerms {
    /// Terms that relax others by this risk only.
    pub fn accepting(risk: MoveRisk) -> MoveTerms {
        MoveTerms::new(u32::MAX, risk as u32)
    }

    /// Terms that accept what either of the two accepts.
    pub fn relaxed_by(self, other: MoveTerms) -> MoveTerms {
        MoveTerms::new(self.replicas().min(other.replicas()), self.accepted() | other.accepted())
    }

    /// Whether these terms accept every risk that `required` accepts.
    pub fn covers(self, required: MoveTerms) -> bool {
        self.relaxed_by(required) == self
    }

    /// Whether these terms accept this risk.
    pub fn accepts(self, risk: MoveRisk) -> bool {
        self.accepted() & risk as u32 != 0
    }
}

impl MessageVolume {
    /// The saturating sum of both volumes.
    pub fn plus(self, other: MessageVolume) -> MessageVolume {
        MessageVolume {
            bytes: self.bytes.saturating_add(other.bytes),
            delayed_messages: self.delayed_messages.saturating_add(other.delayed_messages),
        }
    }
}

impl BrokerStorageProfile {
    /// Creates an empty profile, to which the shards' reports are added.
    pub fn new(broker: &str) -> BrokerStorageProfile {
        BrokerStorageProfile { broker: broker.to_owned(), ..BrokerStorageProfile::default() }
    }

    /// Builds the `QueryProfile` request for a shard.
    pub fn build_query<'a>(
        fbb: &mut FlatBufferBuilder<'a>,
        topics: &[&str],
    ) -> WIPOffset<QueryProfile<'a>> {
        let names: Vec<_> = topics.iter().map(|name| fbb.create_string(name)).collect();
        let topics = Some(fbb.create_vector(&names));
        QueryProfile::create(fbb, &QueryProfileArgs { topics })
    }

    /// Adds a shard's report. Each shard reports a topic once.
    pub fn add_report(&mut self, shard: u16, report: &QueryProfileAnswer<'_>) {
        self.in_sync_replicas =
            Some(report.in_sync().min(self.in_sync_replicas.unwrap_or(u32::MAX)));
        self.min_in_sync = report.min_in_sync();
        self.keeps_unread = report.keeps_unread();
        self.defaults = StoragePolicy {
            retention_ms: report.retention_ms(),
            retention_bytes: report.retention_bytes(),
            flush: if report.is_sync_flush() { Flush::Sync } else { Flush::Async },
        };
        let topics: Vec<_> = report.topics().into_iter().flatten().collect();
        for topic in topics.iter().filter(|it| it.exists()) {
            let known = self.topics.entry(topic.name().to_owned()).or_default();
            known.stored_bytes = known.stored_bytes.saturating_add(topic.bytes());
            known.is_compacted = topic.latest_per_key();
            known.policy = StoragePolicy {
                retention_ms: topic.retention_ms(),
                retention_bytes: topic.retention_bytes(),
                flush: Flush(topic.flush()),
            };
        }
        for user in report.users().into_iter().flatten() {
            let known = self.users.entry(user.name().to_owned()).or_default();
            let own = user.topics().into_iter().flatten().filter_map(|at| topics.get(at as usize));
            known.topics.extend(own.map(|it| it.name().to_owned()));
            known.limit =
                MessageVolume { bytes: user.bytes_max(), delayed_messages: user.delayed_max() };
            known.usage_by_shard.insert(
                shard,
                MessageVolume { bytes: user.bytes(), delayed_messages: user.delayed() },
            );
        }
    }

    /// Bytes of a topic that the broker stores.
    pub fn topic_bytes(&self, topic: &str) -> u64 {
        self.topics.get(topic).map_or(0, |it| it.stored_bytes)
    }

    /// Returns an objection if the broker has fewer in-sync replicas than the terms require.
    pub fn replica_objection(&self, terms: MoveTerms) -> Option<MoveObjection> {
        let in_sync = self.in_sync_replicas.filter(|it| *it < terms.replicas())?;
        let reason = format!(
            "broker {} has fewer replicas in sync ({in_sync}) than the move requires ({})",
            self.broker,
            terms.replicas()
        );
        Some(MoveObjection { reason, required_terms: MoveTerms::new(in_sync, 0) })
    }

    /// Whether a topic with these settings keeps its unread messages, however old they are.
    fn holds_unread(&self, own: StoragePolicy) -> bool {
        own.retention_ms == 0 && (self.keeps_unread || self.defaults.retention_ms == 0)
    }

    /// Fills in a topic's unset values with the broker's defaults. Unlimited becomes `u64::MAX`.
    fn effective_policy(&self, own: StoragePolicy) -> StoragePolicy {
        let limit = |all: [u64; 2]| all.into_iter().find(|it| *it > 0).unwrap_or(u64::MAX);
        StoragePolicy {
            retention_ms: limit([own.retention_ms, self.defaults.retention_ms]),
            retention_bytes: limit([own.retention_bytes, self.defaults.retention_bytes]),
            flush: if own.flush == Flush::default() { self.defaults.flush } else { own.flush },
        }
    }
}

/// What would be worse for a topic's queues on the target, beyond what the terms accept. `arriving`
/// has, by topic, all that the target is to get and does not have yet.
pub fn objections(
    source: &BrokerStorageProfile,
    target: &BrokerStorageProfile,
    topic: &str,
    arriving: &BTreeMap<&str, MessageVolume>,
    terms: MoveTerms,
) -> Vec<MoveObjection> {
    let mut found = Vec::from_iter(target.replica_objection(terms));
    let mut object = |risk: MoveRisk, broker: &BrokerStorageProfile, text: &str| {
        if !terms.accepts(risk) {
            let reason = format!("broker {} {text}", broker.broker);
            found.push(MoveObjection { reason, required_terms: MoveTerms::accepting(risk) });
        }
    };
    let from = &source.broker;
    if target.min_in_sync < source.min_in_sync {
        let text = format!(
            "waits for fewer replicas before it acknowledges ({}) than {from} ({}): see its role \
             and min_in_sync",
            target.min_in_sync, source.min_in_sync
        );
        object(MoveRisk::Replication, target, &text);
    }
    // A target without the topic gets the source's settings.
    let before = source.topics.get(topic);
    let inherited = TopicStorageProfile { stored_bytes: 0, ..before.copied().unwrap_or_default() };
    let after = target.topics.get(topic).unwrap_or(&inherited);
    let policy = target.effective_policy(after.policy);
    if let Some(own) = before.map(|it| it.policy) {
        let before = source.effective_policy(own);
        if before.flush == Flush::Sync && policy.flush != Flush::Sync {
            let text = format!("flushes {topic} asynchronously, and {from} synchronously");
            object(MoveRisk::Flush, target, &text);
        }
        if policy.retention_ms < before.retention_ms {
            let text = format!("has a shorter retention for {topic} than {from}");
            object(MoveRisk::Retention, target, &text);
        } else if source.holds_unread(own) && !target.holds_unread(after.policy) {
            let text = format!(
                "deletes unread messages of {topic} by their age, and {from} keeps them: give both \
                 the same retention and release"
            );
            object(MoveRisk::Retention, target, &text);
        }
    }
    if before.is_some_and(|it| it.is_compacted != after.is_compacted) {
        let text = format!(
            "and {from} differ in whether {topic} is compacted, so its messages or keys would be \
             lost: the topic was created twice"
        );
        object(MoveRisk::Compaction, target, &text);
    }
    let bytes = after.stored_bytes.saturating_add(arriving.get(topic).map_or(0, |it| it.bytes));
    if bytes > policy.retention_bytes && !after.is_compacted {
        let text = format!(
            "would have more than {} bytes of {topic}, and delete the oldest messages: raise the \
             topic's retention_bytes",
            policy.retention_bytes
        );
        object(MoveRisk::Size, target, &text);
    }
    for (name, user) in target.users.iter().filter(|(_, it)| it.topics.contains(topic)) {
        for option in user.reached_limits(arriving) {
            let text = format!("would refuse the sends of user {name}: raise its {option}");
            object(MoveRisk::Quota, target, &text);
        }
    }
    found
}

impl UserStorageQuota {
    fn reached_limits(&self, arriving: &BTreeMap<&str, MessageVolume>) -> Vec<&'static str> {
        let more = self.topics.iter().filter_map(|name| arriving.get(name.as_str()));
        let sum = more
            .chain(self.usage_by_shard.values())
            .copied()
            .fold(MessageVolume::default(), MessageVolume::plus);
        let bytes = (1..=sum.bytes).contains(&self.limit.bytes).then_some("--max-stored-bytes");
        let delayed = (1..=sum.delayed_messages)
            .contains(&self.limit.delayed_messages)
            .then_some("--max-delayed");
        bytes.into_iter().chain(delayed).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn profile() -> BrokerStorageProfile {
        let user = UserStorageQuota {
            topics: BTreeSet::from(["t".to_owned()]),
            limit: MessageVolume { bytes: 31, delayed_messages: 6 },
            usage_by_shard: BTreeMap::from([(0, MessageVolume { bytes: 10, delayed_messages: 0 })]),
        };
        BrokerStorageProfile {
            broker: "b".to_owned(),
            in_sync_replicas: Some(2),
            min_in_sync: 2,
            defaults: StoragePolicy { retention_ms: 0, retention_bytes: 30, flush: Flush::Sync },
            keeps_unread: false,
            topics: [(
                "t".to_owned(),
                TopicStorageProfile { stored_bytes: 10, ..Default::default() },
            )]
            .into(),
            users: [("u".to_owned(), user)].into(),
        }
    }

    #[test]
    fn a_target_must_keep_unread_messages_if_the_source_does() {
        let broker = |retention_ms, keeps_unread| {
            let mut broker = BrokerStorageProfile { keeps_unread, ..profile() };
            broker.defaults.retention_ms = retention_ms;
            broker
        };
        let (default, set, longer) = (broker(72, true), broker(72, false), broker(720, false));
        let unlimited = broker(0, false);
        let count = |source: &BrokerStorageProfile, target: &BrokerStorageProfile, terms| {
            objections(source, target, "t", &BTreeMap::new(), terms).len()
        };
        let strict = MoveTerms::new(2, 0);
        let targets = [&default, &set, &longer, &unlimited];
        assert_eq!(targets.map(|target| count(&default, target, strict)), [0, 1, 1, 0]);
        assert_eq!(targets.map(|target| count(&set, target, strict)), [0; 4]);
        let accepted = strict.relaxed_by(MoveTerms::accepting(MoveRisk::Retention));
        assert_eq!(count(&default, &set, accepted), 0);
    }

    #[test]
    fn accepting_one_risk_accepts_no_other() {
        let changes: [fn(&mut BrokerStorageProfile); 7] = [
            |it| it.topics.values_mut().for_each(|topic| topic.is_compacted = true),
            |it| it.in_sync_replicas = Some(1),
            |it| it.min_in_sync = 1,
            |it| it.defaults.flush = Flush::Async,
            |it| it.defaults.retention_ms = 1,
            |it| it.defaults.retention_bytes = 29,
            |it| it.users.values_mut().for_each(|user| user.limit.delayed_messages = 5),
        ];
        let arriving = BTreeMap::from([("t", MessageVolume { bytes: 20, delayed_messages: 5 })]);
        let check = |change: fn(&mut BrokerStorageProfile), terms| {
            let mut target = profile();
            change(&mut target);
            objections(&profile(), &target, "t", &arriving, terms)
        };
        let strict = MoveTerms::new(2, 0);
        assert!(check(|_| (), strict).is_empty());
        for (accepted, change) in changes.into_iter().enumerate() {
            let terms = strict.relaxed_by(check(change, strict)[0].required_terms);
            for (other, change) in changes.into_iter().enumerate() {
                assert_eq!(check(change, terms).len(), usize::from(other != accepted));
            }
        }
    }
}
