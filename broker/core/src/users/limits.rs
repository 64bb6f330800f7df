//! Enforces users' quotas on topics, groups, stored bytes and delayed messages.
//!
//! Invariants:
//! - usage is not stored: each shard measures the topics of one user after another, and reports what
//!   has changed to the other shards. Between two rounds, it adds what the user sends to it;
//! - only new topics, new groups and sends are rejected. Retries, dead letters and commits never
//!   are.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::{PeerMessage, QueueId};
use crate::request::{RequestResult, request_error};
use crate::state::quota_usage::StorageQuotaUsage;
use crate::state::registry::RegisteredTopic;
use ringmq_access::{AclResource, AclRule, Action, ResourcePattern, User};
use ringmq_schema::error::Status;
use ringmq_schema::names;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Time between the beginnings of two rounds.
const ROUND_INTERVAL_US: u64 = 1_000_000;
/// The same while a shard writes nothing. Its usage then changes only in rare cases, such as expiry
/// on a full disk.
const IDLE_ROUND_INTERVAL_US: u64 = 10_000_000;
/// A step ends with the user that brings the examined topics to this number.
const TOPICS_PER_STEP: usize = 2_000;
/// A user is near its limit of stored bytes from this share of it on.
const NEAR_LIMIT_PERCENT: u64 = 75;
/// From this share on, the losses that begin at [`NEAR_LIMIT_PERCENT`] are announced.
const WARNING_PERCENT: u64 = 60;

/// Whether a resource counts against a user's limits, because the user may perform one of these
/// actions on it. The source networks of ACL rules are ignored.
fn counts_against_user(user: &User, actions: &[Action], resource: AclResource<'_>) -> bool {
    let applies = |rule: &&AclRule| rule.matches_resource(resource);
    let is_granted = |action: &Action| {
        let rules = user.rules.iter().filter(applies).filter(|rule| rule.actions.has(*action));
        rules.clone().any(|rule| !rule.denies)
            && !rules.clone().any(|rule| rule.denies && rule.sources.is_empty())
    };
    user.is_administrator || actions.iter().any(is_granted)
}

/// Whether the messages of a topic count against this user's limits.
fn is_charged_for_topic(user: &User, topic: &str) -> bool {
    !names::is_reserved(topic)
        && counts_against_user(user, &[Action::Publish], AclResource::Topic(topic))
}

fn quota_exceeded_text(user: &User, limit: &str, option: &str, broker: &str) -> String {
    let name = &user.name;
    format!(
        "user {name} has reached its limit of {limit} on broker {broker}. An administrator can raise it: \
         `ringmq user alter {name} {option}`"
    )
}

impl ShardContext {
    fn calling_user(&self) -> Option<&User> {
        self.user_of(self.caller.as_ref()?)
    }

    /// Checks that the sender of the request may have one more topic.
    pub(crate) fn check_topic_limit(&self, name: &str) -> RequestResult {
        let Some(user) = self.calling_user().filter(|user| user.limits.topics > 0) else {
            return Ok(());
        };
        let counts = |name: &&str| {
            !names::is_reserved(name)
                && counts_against_user(user, &[Action::Create], AclResource::Topic(name))
        };
        let max = user.limits.topics;
        let registry = &self.state.registry;
        let all = registry.topics().map(|topic| topic.settings.name.as_str());
        if !counts(&name)
            || all.chain(registry.topics_being_created()).filter(counts).count() < max as usize
        {
            return Ok(());
        }
        let what = format!("{max} topics");
        Err(request_error(
            Status::TooMany,
            quota_exceeded_text(user, &what, "--max-topics N", &self.config.broker),
        ))
    }

    /// Checks that the sender of the request may have one more group.
    pub(crate) fn check_group_limit(&self, name: &str) -> RequestResult {
        let Some(user) = self.calling_user().filter(|user| user.limits.groups > 0) else {
            return Ok(());
        };
        let counts = |name: &&str| {
            !names::is_reserved(name)
                && counts_against_user(
                    user,
                    &[Action::Create, Action::Subscribe],
                    AclResource::Group(name),
                )
        };
        let max = user.limits.groups;
        let registry = &self.state.registry;
        let all = registry.groups().map(|group| group.name.as_str());
        if all
            .chain(registry.groups_being_created())
            .filter(|it| *it != name)
            .filter(counts)
            .count()
            < max as usize
        {
            return Ok(());
        }
        let what = format!("{max} consumer groups");
        Err(request_error(
            Status::TooMany,
            quota_exceeded_text(user, &what, "--max-groups N", &self.config.broker),
        ))
    }

    /// Charges a batch to the sender's quota, or rejects it. A batch that starts within the limit
    /// is accepted in full.
    #[cold]
    #[inline(never)] // Keeps the send path of other users short.
    pub(crate) fn charge_storage_quota(
        &mut self,
        topic: u32,
        added: StorageQuotaUsage,
    ) -> RequestResult {
        let Some(name) = self.caller.as_ref().map(|caller| Arc::clone(&caller.user)) else {
            return Ok(());
        };
        let topic = self.state.registry.topic(topic);
        if topic.is_none_or(|topic| names::is_reserved(&topic.settings.name)) {
            return Ok(());
        }
        if !self
            .quota_usage
            .by_user_and_shard
            .get(&name)
            .is_some_and(|all| all.contains_key(&self.config.shard))
        {
            self.measure_usage(&name);
        }
        let Some(user) = self.calling_user() else { return Ok(()) };
        let all =
            self.quota_usage.by_user_and_shard.get(&name).into_iter().flat_map(BTreeMap::values);
        let is_over = |max: u64, usage: u64| max > 0 && usage >= max;
        let limits = user.limits;
        let broker = &self.config.broker;
        let text =
            if is_over(limits.stored_bytes, all.clone().map(|usage| usage.stored_bytes).sum()) {
                let what = format!("{} stored bytes", limits.stored_bytes);
                quota_exceeded_text(user, &what, "--max-stored-bytes SIZE", broker)
            } else if added.delayed_messages > 0
                && is_over(limits.delayed_messages, all.map(|usage| usage.delayed_messages).sum())
            {
                let what = format!("{} pending delayed messages", limits.delayed_messages);
                quota_exceeded_text(user, &what, "--max-delayed N", broker)
            } else {
                let here = self
                    .quota_usage
                    .by_user_and_shard
                    .entry(name)
                    .or_default()
                    .entry(self.config.shard)
                    .or_default();
                *here = StorageQuotaUsage {
                    stored_bytes: here.stored_bytes + added.stored_bytes,
                    delayed_messages: here.delayed_messages + added.delayed_messages,
                };
                self.quota_usage.scanned_state = None;
                return Ok(());
            };
        Err(request_error(Status::Busy, text).with_retry_after_ms(1000))
    }

    /// Whether a user whom this topic counts against is near its limit of stored bytes.
    pub(crate) fn is_near_stored_limit(&self, topic: u32) -> bool {
        self.has_used_stored_limit(topic, NEAR_LIMIT_PERCENT)
    }

    /// Whether [`ShardContext::is_near_stored_limit`] holds, or is not far away.
    pub(crate) fn may_soon_be_near_stored_limit(&self, topic: u32) -> bool {
        self.has_used_stored_limit(topic, WARNING_PERCENT)
    }

    fn has_used_stored_limit(&self, topic: u32, percent: u64) -> bool {
        let registry = &self.state.registry;
        let Some(topic) = registry.topic(topic) else { return false };
        self.quota_usage.by_user_and_shard.iter().any(|(name, shards)| {
            let user = registry.accounts().get(name).and_then(|it| it.user.as_deref());
            let Some(user) = user.filter(|user| user.limits.stored_bytes > 0) else { return false };
            let bytes: u64 = shards.values().map(|usage| usage.stored_bytes).sum();
            bytes >= user.limits.stored_bytes / 100 * percent
                && is_charged_for_topic(user, &topic.settings.name)
        })
    }

    /// Measures the usage of the next users that have limits, and reports the changes.
    pub(crate) fn step_quota_scan(&mut self, out: &mut Outbox) {
        let own = self.config.shard;
        let mut changes = Vec::new();
        if self.quota_usage.last_scanned_user.is_none() {
            let state = Some((self.state.registry.version(), self.log.appended()));
            let is_idle = self.quota_usage.scanned_state == state;
            let interval_us = if is_idle { IDLE_ROUND_INTERVAL_US } else { ROUND_INTERVAL_US };
            if self.now.mono_us < self.quota_usage.scan_started_us + interval_us {
                return;
            }
            self.quota_usage.scan_started_us = self.now.mono_us;
            self.quota_usage.scanned_state = state;
            let has_quota = |user: &str| self.state.registry.accounts().has_storage_quota(user);
            changes = self.quota_usage.forget_users_without_quota(own, has_quota);
        }
        let mut examined = 0;
        while examined < TOPICS_PER_STEP {
            let last = self.quota_usage.last_scanned_user.take();
            let Some(user) = self.state.registry.accounts().next_user_with_quota(last.as_deref())
            else {
                break;
            };
            let (usage, topics) = self.measure_usage(&user);
            changes.extend(self.quota_usage.report_if_changed(&user, usage));
            examined += topics + 1;
            self.quota_usage.last_scanned_user = Some(user);
        }
        if !changes.is_empty() {
            let message = PeerMessage::QuotaUsage(changes.into());
            for shard in (0..self.config.shards).filter(|shard| *shard != own) {
                self.send_to_shard(shard, message.clone(), out);
            }
        }
    }

    /// The users with limits that are charged for any of these topics, each with the indexes of
    /// those topics and its usage on this shard.
    pub(crate) fn quota_users_of_topics(
        &mut self,
        topics: &[&str],
    ) -> Vec<(Arc<User>, Vec<u16>, StorageQuotaUsage)> {
        let accounts = self.state.registry.accounts();
        let mut owners = Vec::new();
        for user in accounts.users().filter(|it| accounts.has_storage_quota(&it.name)) {
            let own = (0..).zip(topics).filter(|(_, name)| is_charged_for_topic(user, name));
            owners.push((
                Arc::clone(user),
                Vec::from_iter(own.map(|(at, _)| at)),
                StorageQuotaUsage::default(),
            ));
        }
        owners.retain(|(_, own, _)| !own.is_empty());
        for (user, _, usage) in &mut owners {
            *usage = self.measure_usage(&user.name.as_str().into()).0;
        }
        owners
    }

    /// Measures and records a user's usage on this shard. Returns it with the number of topics that
    /// were examined.
    fn measure_usage(&mut self, name: &Arc<str>) -> (StorageQuotaUsage, usize) {
        let account = self.state.registry.accounts().get(name);
        let Some(user) = account.and_then(|it| it.user.as_deref()) else {
            return Default::default();
        };
        let mut usage = StorageQuotaUsage::default();
        let topics = self.topics_matching_acl(user);
        for topic in topics.values() {
            if !is_charged_for_topic(user, &topic.settings.name) {
                continue;
            }
            let queues = &self.state.queues;
            let first = QueueId { topic: topic.id, queue: 0 };
            usage.stored_bytes +=
                queues.slots_of(topic.id).iter().map(|slot| queues.at(*slot).bytes).sum::<u64>();
            let delayed = self
                .state
                .delayed
                .iter_from(first)
                .take_while(|(queue, _)| queue.topic == topic.id);
            usage.delayed_messages += delayed.map(|(_, count)| count).sum::<u64>();
        }
        let examined = topics.len();
        self.quota_usage.update(Arc::clone(name), self.config.shard, usage);
        (usage, examined)
    }

    /// The topics, by id, whose names match a prefix in this user's ACL rules.
    fn topics_matching_acl(&self, user: &User) -> BTreeMap<u32, &RegisteredTopic> {
        let prefixes = user.rules.iter().filter_map(|rule| match &rule.resource_pattern {
            ResourcePattern::Topic(name, _) if !rule.denies => Some(name.as_str()),
            _ => None,
        });
        let prefixes = prefixes.chain(user.is_administrator.then_some(""));
        let topics = prefixes.flat_map(|prefix| self.state.registry.topics_with_prefix(prefix));
        topics.map(|topic| (topic.id, topic)).collect()
    }
}
