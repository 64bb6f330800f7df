//! Counts what a broker of the source holds in places from which the mirror cannot copy.
//!
//! Invariant: an internal topic that a broker does not list cannot be pulled, but it is not therefore empty.
//! Its offsets can be queried.

use super::super::MirrorOptions;
use super::super::cluster::SourceBroker;
use super::super::pending::PendingMessages;
use super::super::records::{REAL_TOPIC, SourceMessage};
use super::super::source::SourceConnection;
use super::super::system::{
    self, DELAY_LEVELS_TOPIC, DISCARDED_TOPIC, HALF_TOPIC, OP_HALF_TOPIC, REVIVE_TOPIC,
    TIMER_TOPIC, TRANSACTION_GROUP,
};
use super::places::{self, SourcePlace};
use super::report::{ClusterComparison, NO_STEPS};
use ringmq::Queue;
use ringmq_gateway_base::DelayLevels;
use ringmq_schema::limits::DELAY_LEVELS_MS;
use ringmq_schema::names::{
    ABANDONED_TRANSACTIONS_TOPIC, DEAD_LETTER_PREFIX, TRACE_TOPIC, check_group, owning_group,
    retry_topic,
};
use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

/// Settings with which a broker uses a store that its protocol does not list.
const HIDING_SETTINGS: [(&str, SourcePlace, &str); 5] = [
    ("popConsumerKVServiceEnable", places::POPPED, "popped messages"),
    ("timerRocksDBEnable", places::TIMERS, "delayed messages"),
    ("transRocksDBEnable", places::OPEN_TRANSACTIONS, "half messages"),
    ("enableLmq", places::LIGHT_QUEUES, "light message queues"),
    ("messageStorePlugIn", places::STORE_PLUGINS, "old messages"),
];
/// The places that cannot be inspected if the source is a RingMQ gateway.
const HIDDEN_BY_GATEWAY: [(SourcePlace, &str); 7] = [
    (places::HIDDEN_QUEUES, "queues that were removed from a topic"),
    (places::DELAY_LEVELS, "messages with a delay level"),
    (places::TIMERS, "messages with a delivery time"),
    (places::RETRIES, "waiting retries"),
    (places::POPPED, "popped messages"),
    (places::OPEN_TRANSACTIONS, "open transactions"),
    (places::BROADCAST_OFFSETS, "who has broadcast"),
];
/// The default of `transactionCheckInterval` in 4.x.
const CHECK_BACK_INTERVAL_MS: u64 = 60_000;
/// Addresses that a finding names for one producer group.
const ADDRESSES_MAX: usize = 5;

/// Inspects one source broker, in one round of a check, for what the mirror cannot copy.
pub(super) struct UncopyableDataInspector<'a> {
    pub(super) options: &'a MirrorOptions,
    pub(super) mirrored_topics: &'a BTreeSet<&'a str>,
    /// The groups that are copied.
    pub(super) mirrored_groups: &'a BTreeSet<&'a str>,
    pub(super) broker: &'a SourceBroker,
    pub(super) connection: &'a SourceConnection,
    pub(super) pending: &'a PendingMessages,
}

impl UncopyableDataInspector<'_> {
    pub(super) async fn report(&self, out: &mut ClusterComparison) -> anyhow::Result<()> {
        if self.connection.is_gateway.get() {
            for (place, what) in HIDDEN_BY_GATEWAY {
                let text = format!(
                    "broker {} is behind a gateway of RingMQ, which does not show {what}",
                    self.broker.name
                );
                out.add_unverifiable(place, "hidden", 1, text);
            }
        } else {
            self.report_open_transactions(out).await?;
            self.report_unreadable_delay_levels(out).await?;
            self.report_unreadable_timers(out).await?;
        }
        self.report_unlisted_stores(out);
        self.report_ambiguous_retries(out);
        self.report_unmirrored_topics(out).await?;
        self.report_untranslated_offsets(out);
        self.report_producers(out).await
    }

    fn queue(&self, topic: &str, id: u32) -> Queue {
        Queue::new(topic, &*self.broker.name, id)
    }

    /// The messages that a queue stores from an offset on.
    async fn count_messages(&self, queue: &Queue, from: u64) -> anyhow::Result<u64> {
        let bounds = self.connection.offset_range(queue).await?;
        Ok(bounds.end.saturating_sub(bounds.start.max(from)))
    }

    fn has_migrating_group(&self, topic: &str) -> bool {
        system::possible_owning_groups(topic).any(|group| self.mirrored_groups.contains(group))
    }

    /// Whether a topic belongs to this migration, and not to an application that stays in the source.
    fn is_in_scope(&self, topic: &str) -> bool {
        self.options.topics.is_empty()
            || self.mirrored_topics.contains(topic)
            || self.has_migrating_group(topic)
    }

    fn report_unlisted_stores(&self, out: &mut ClusterComparison) {
        let name = &self.broker.name;
        for (setting, place, what) in HIDING_SETTINGS {
            let text = format!(
                "broker {name} keeps {what} where its protocol does not show them ({setting})"
            );
            out.add_unverifiable(place, "hidden", self.pending.is_enabled(setting).into(), text);
        }
        let levels = &self.pending.delay_levels;
        if *levels != DelayLevels::default() {
            let text = format!(
                "broker {name} has its own delay levels: start the gateways with --delay-levels \"{levels}\", \
                 or new messages get other delays"
            );
            out.add_finding(NO_STEPS, "delay_levels", 1, text);
        }
        for &group in self.mirrored_groups {
            if let Some(Err(reason)) =
                self.broker.metadata.groups.get(group).map(|config| config.check())
            {
                out.add_finding(
                    NO_STEPS,
                    "group_settings",
                    1,
                    format!("a setting of group {group} on broker {name} is not copied: {reason}"),
                );
            }
        }
        for &topic in self.mirrored_topics {
            let Some(config) = self.broker.metadata.topics.get(topic) else { continue };
            if config.attributes.get("cleanup.policy").is_some_and(|it| it == "COMPACTION") {
                let text = format!(
                    "topic {topic} is compacted on broker {name}. Its copy is not, unless you have created it so"
                );
                out.add_finding(NO_STEPS, "compaction", 1, text);
            }
            if self.broker.metadata.static_topics.contains(topic) {
                let text = format!(
                    "topic {topic} is a static topic on broker {name}. The mirror does not follow its queue mappings"
                );
                out.add_unverifiable(places::STATIC_TOPICS, "hidden", 1, text);
            }
        }
    }

    /// Reports messages at unreadable delay levels. A broker lists 18 levels however many it has,
    /// and none up to 4.7.0.
    async fn report_unreadable_delay_levels(
        &self,
        out: &mut ClusterComparison,
    ) -> anyhow::Result<()> {
        let PendingMessages { delay_levels: levels, delivered_offsets_by_level: delivered, .. } =
            self.pending;
        let readable =
            self.broker.queues(DELAY_LEVELS_TOPIC).len().min(levels.delays().len()) as u32;
        let known = levels.delays().len().max(DELAY_LEVELS_MS.len()) as u32;
        // A level that was removed from the setting keeps its messages.
        let levels: BTreeSet<u32> = (1..=known).chain(delivered.keys().copied()).collect();
        for level in levels.into_iter().filter(|level| *level > readable) {
            let from = delivered.get(&level).copied().unwrap_or(0);
            let count =
                self.count_messages(&self.queue(DELAY_LEVELS_TOPIC, level - 1), from).await?;
            let text = format!(
                "{count} messages wait at delay level {level} on broker {}, which lets nobody read them. \
                 They are copied when it delivers them",
                self.broker.name
            );
            out.add_left_behind(places::DELAY_LEVELS, "hidden", count, text);
        }
        Ok(())
    }

    /// Reports retries that cannot be told apart. The messages of a batch can have one ID, and fail
    /// in the same millisecond.
    fn report_ambiguous_retries(&self, out: &mut ClusterComparison) {
        let retries =
            self.pending.delayed.iter().filter(|(due, _)| self.has_migrating_group(&due.topic));
        let count = retries.map(|(_, held)| held.body_checksums.len() as u64 - 1).sum();
        let text = format!(
            "{count} retries on broker {} have the ID and time of another. They are copied when they are due",
            self.broker.name
        );
        out.add_left_behind(places::RETRIES, "retries", count, text);
    }

    /// Reports unreadable timers: RocketMQ 5.0.0 to 5.3.0 do not list the topic of their timers.
    async fn report_unreadable_timers(&self, out: &mut ClusterComparison) -> anyhow::Result<()> {
        let name = &self.broker.name;
        if !self.broker.queues(TIMER_TOPIC).is_empty()
            || self.count_messages(&self.queue(TIMER_TOPIC, 0), 0).await? == 0
        {
            return Ok(());
        }
        if !self.pending.is_enabled("timerWheelEnable") {
            let text = format!(
                "broker {name} has stored timers, and does not deliver them (timerWheelEnable)"
            );
            out.add_unverifiable(places::TIMERS, "hidden", 1, text);
            return Ok(());
        }
        // The timer wheel's count is authoritative. The counts by topic are metrics, which a crash
        // or a failover leaves wrong.
        let mut unassigned = self.connection.timer_count().await?;
        if unassigned == 0 {
            return Ok(());
        }
        let mut by_topic = self.connection.timers_by_topic().await?;
        if by_topic.values().copied().fold(0, u64::saturating_add) > unassigned {
            // Counts that are too high do not prove that a timer belongs to another application.
            by_topic.retain(|topic, _| topic.starts_with(REVIVE_TOPIC) || self.is_in_scope(topic));
        }
        for (topic, count) in by_topic {
            unassigned = unassigned.saturating_sub(count);
            if topic.starts_with(REVIVE_TOPIC) {
                let text = format!(
                    "{count} checkpoints and acknowledgements of POP wait on broker {name}, which lets nobody \
                     read them. Unacknowledged messages are copied after their invisible time"
                );
                out.add_unverifiable(places::POPPED, "hidden", count, text);
            } else if self.is_in_scope(&topic) {
                let text = format!(
                    "{count} timers of topic {topic} wait on broker {name}, which lets nobody read them. \
                     They are copied when it delivers them"
                );
                out.add_left_behind(places::TIMERS, "hidden", count, text);
            }
        }
        for place in [places::TIMERS, places::POPPED] {
            let text = format!(
                "{unassigned} timers or checkpoints of POP of unknown topics wait on broker {name}"
            );
            out.add_unverifiable(place, "hidden", unassigned, text);
        }
        Ok(())
    }

    async fn report_open_transactions(&self, out: &mut ClusterComparison) -> anyhow::Result<()> {
        let name = &self.broker.name;
        let from = |queue: &Queue| {
            self.pending.committed_offsets.get(TRANSACTION_GROUP, queue).unwrap_or(0)
        };
        // RocketMQ uses only the first queue of both topics.
        let halves = self.queue(HALF_TOPIC, 0);
        let op_queue = self.queue(OP_HALF_TOPIC, 0);
        let mut open = HashSet::new();
        let count = if self.broker.queues(HALF_TOPIC).is_empty() {
            self.count_messages(&halves, from(&halves)).await?
        } else {
            let on_half = async |half: SourceMessage| {
                if half.property(REAL_TOPIC).is_some_and(|topic| self.is_in_scope(topic)) {
                    open.insert(half.offset);
                }
                Ok(())
            };
            self.connection.scan(&halves, from(&halves), on_half).await?;
            open.len() as u64
        };
        if count == 0 {
            return Ok(());
        }
        // 4.x does not list the commits and rollbacks. Its check-back round moves the offset past
        // their half messages.
        if open.is_empty() || self.broker.queues(OP_HALF_TOPIC).is_empty() {
            let setting = self.pending.broker_settings.get("transactionCheckInterval");
            let interval_ms =
                setting.and_then(|ms| ms.parse().ok()).unwrap_or(CHECK_BACK_INTERVAL_MS);
            let interval = Duration::from_millis(interval_ms);
            let text = format!(
                "{count} transactions on broker {name} may be open. Its next check-back round decides, \
                 within {} s (transactionCheckInterval)",
                interval.as_secs()
            );
            out.add_unverifiable(places::OPEN_TRANSACTIONS, "transactions", count, text);
            out.check_back_interval = out.check_back_interval.max(interval);
            return Ok(());
        }
        let on_resolution = async |record: SourceMessage| {
            let offsets = String::from_utf8_lossy(&record.body);
            offsets
                .split(',')
                .flat_map(str::parse::<u64>)
                .for_each(|offset| _ = open.remove(&offset));
            Ok(())
        };
        self.connection.scan(&op_queue, from(&op_queue), on_resolution).await?;
        let count = open.len() as u64;
        let text = format!(
            "{count} transactions are open on broker {name}: only their producers can end them, in the source"
        );
        out.add_left_behind(places::OPEN_TRANSACTIONS, "transactions", count, text);
        Ok(())
    }

    /// Counts the messages of every listed topic that no other part of the check reads.
    async fn report_unmirrored_topics(&self, out: &mut ClusterComparison) -> anyhow::Result<()> {
        let name = &self.broker.name;
        for (topic, config) in &self.broker.metadata.topics {
            let topic = topic.as_str();
            let is_migrating = self.has_migrating_group(topic);
            let (place, reason) = match topic {
                _ if self.mirrored_topics.contains(topic)
                    || system::is_internal(topic, &self.broker.cluster) =>
                {
                    continue;
                }
                DISCARDED_TOPIC | ABANDONED_TRANSACTIONS_TOPIC => {
                    (places::DISCARDED_TRANSACTIONS, "they were neither committed nor rolled back")
                }
                _ if !self.is_in_scope(topic) || is_migrating && config.is_readable() => continue,
                _ if is_migrating && topic.starts_with(DEAD_LETTER_PREFIX) => {
                    (places::DEAD_LETTERS, "set its `perm` to 6")
                }
                _ if is_migrating => (places::RETRIES, "set its `perm` to 6"),
                _ if owning_group(topic).is_some() => {
                    (places::SKIPPED_GROUPS, "its group is not copied")
                }
                TRACE_TOPIC => (places::TRACES, "they are message traces"),
                _ => (places::SYSTEM_TOPICS, "it has the name of a system topic"),
            };
            let mut count = 0_u64;
            if place == places::SYSTEM_TOPICS {
                count =
                    self.pending.delayed.keys().filter(|due| *due.topic == *topic).count() as u64;
            }
            // A built-in topic would be chosen if its queues had a message.
            if !self.broker.builtin_topics().contains(&topic) {
                for id in 0..config.read_queue_nums.max(config.write_queue_nums) {
                    count =
                        count.saturating_add(self.count_messages(&self.queue(topic, id), 0).await?);
                }
            }
            let text = format!("{count} messages of topic {topic} stay on broker {name}: {reason}");
            out.add_left_behind(
                place,
                if is_migrating { "unreadable" } else { "excluded" },
                count,
                text,
            );
        }
        Ok(())
    }

    /// Reports the groups and offsets that the mirror does not translate.
    fn report_untranslated_offsets(&self, out: &mut ClusterComparison) {
        let name = &self.broker.name;
        let mut skipped = BTreeSet::new();
        if self.options.topics.is_empty() {
            skipped.extend(self.broker.metadata.groups.keys().map(String::as_str));
        }
        for (group, topic, sum) in self.pending.committed_offsets.offset_sums_by_group_topic() {
            if self.mirrored_topics.contains(topic) {
                skipped.insert(group);
            } else if self.has_migrating_group(topic)
                && (topic.starts_with(DEAD_LETTER_PREFIX)
                    || !topic.starts_with(&retry_topic(group)))
                && group != self.options.source.group
            {
                let text = format!(
                    "group {group} has consumed {sum} messages of {topic} on broker {name}. That offset is \
                     not copied. Before its consumers start here, run `ringmq group reset {group} --topic {topic} \
                     --to first`: they may then repeat messages, but skip none"
                );
                // Also at offset 0: without an offset, a consumer may start after the copies.
                let count = sum.max(1).unsigned_abs();
                out.add_left_behind(places::DEAD_LETTER_OFFSETS, "repeats", count, text);
            }
        }
        for group in skipped.difference(self.mirrored_groups) {
            if *group == self.options.source.group || system::is_system_group(group) {
                continue;
            }
            let reason = check_group(group).err().map(|error| error.to_string());
            let reason = reason.as_deref().unwrap_or("it was deleted, and still has offsets");
            let text = format!("group {group} of broker {name} is not copied: {reason}");
            out.add_left_behind(places::SKIPPED_GROUPS, "excluded", 1, text);
        }
    }

    async fn report_producers(&self, out: &mut ClusterComparison) -> anyhow::Result<()> {
        let name = &self.broker.name;
        let Some(groups) = self.connection.producers().await? else {
            let text = format!(
                "broker {name} does not list its producers, as RocketMQ does from 4.9.4 on"
            );
            out.add_unverifiable(places::PRODUCERS, "producers", 1, text);
            return Ok(());
        };
        for (group, mut addresses) in groups {
            let count = addresses.len() as u64;
            addresses.truncate(ADDRESSES_MAX);
            let text = format!(
                "{count} producers of group {group} are connected to broker {name}, from {}",
                addresses.join(", ")
            );
            match self.options.topics.is_empty() {
                true => out.add_left_behind(places::PRODUCERS, "producers", count, text),
                false => out.add_unverifiable(
                    places::PRODUCERS,
                    "producers",
                    count,
                    text + ". Their topics are unknown",
                ),
            }
        }
        Ok(())
    }
}
