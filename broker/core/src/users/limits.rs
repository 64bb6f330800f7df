//! Holds users to their limits on topics, groups, stored bytes and delayed messages.
//!
//! Invariants:
//! - nothing of this is stored: each shard measures the topics of one user after the other, and tells the other
//!   shards. Between two rounds, it adds what the user sends to it;
//! - only new topics, new groups and sends are refused. Retries, dead letters and commits never are.

use crate::context::Context;
use crate::peer::{PeerMessage, QueueId};
use crate::request::{Handled, Refuse, refuse};
use crate::seam::{Memory, Outbox};
use crate::state::holdings::Held;
use crate::state::registry::Topic;
use ringmq_access::{Action, Resource, Rule, Subject, User};
use ringmq_schema::error::Status;
use ringmq_schema::names;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Time between the beginnings of two rounds.
const ROUND_US: u64 = 1_000_000;
/// A step ends after a user with which it examined this many topics.
const TOPICS_A_STEP: usize = 2_000;
/// A user is near its limit of stored bytes from this share of it on.
const NEAR_LIMIT_PERCENT: u64 = 75;

/// Whether something of this user counts against its limits. Networks of rules do not matter here.
fn is_own(user: &User, actions: &[Action], resource: Resource<'_>) -> bool {
    let fits = |rule: &&Rule| rule.is_about(resource);
    let has = |action: &Action| {
        let rules = user.rules.iter().filter(fits).filter(|rule| rule.actions.has(*action));
        rules.clone().any(|rule| !rule.denies)
            && !rules.clone().any(|rule| rule.denies && rule.sources.is_empty())
    };
    user.is_administrator || actions.iter().any(has)
}

/// Whether the messages of a topic count against this user's limits.
fn stores_in(user: &User, topic: &str) -> bool {
    !names::is_reserved(topic) && is_own(user, &[Action::Publish], Resource::Topic(topic))
}

fn over(user: &User, what: &str, option: &str, broker: &str) -> String {
    let name = &user.name;
    format!(
        "user {name} has reached its limit of {what} on broker {broker}. An administrator can raise it: \
         `ringmq user alter {name} {option}`"
    )
}

impl<M: Memory> Context<M> {
    fn sender(&self) -> Option<&User> {
        self.user_of(self.reader.as_ref()?)
    }

    /// Checks that the sender of the request may have one more topic.
    pub(crate) fn check_topic_limit(&self, name: &str) -> Handled {
        let Some(user) = self.sender().filter(|user| user.limits.topics > 0) else { return Ok(()) };
        let counts = |name: &&str| {
            !names::is_reserved(name) && is_own(user, &[Action::Create], Resource::Topic(name))
        };
        let (most, registry) = (user.limits.topics, &self.state.registry);
        let all = registry.topics().map(|topic| topic.settings.name.as_str());
        if !counts(&name)
            || all.chain(registry.staged_topics()).filter(counts).count() < most as usize
        {
            return Ok(());
        }
        let what = format!("{most} topics");
        Err(refuse(Status::TooMany, over(user, &what, "--max-topics N", &self.config.broker)))
    }

    /// Checks that the sender of the request may have one more group.
    pub(crate) fn check_group_limit(&self, name: &str) -> Handled {
        let Some(user) = self.sender().filter(|user| user.limits.groups > 0) else { return Ok(()) };
        let counts = |name: &&str| {
            !names::is_reserved(name)
                && is_own(user, &[Action::Create, Action::Subscribe], Resource::Group(name))
        };
        let (most, registry) = (user.limits.groups, &self.state.registry);
        let all = registry.groups().map(|group| group.name.as_str());
        if all.chain(registry.staged_groups()).filter(|it| *it != name).filter(counts).count()
            < most as usize
        {
            return Ok(());
        }
        let what = format!("{most} consumer groups");
        Err(refuse(Status::TooMany, over(user, &what, "--max-groups N", &self.config.broker)))
    }

    /// Counts a batch of the request's sender, or refuses it. One that begins within the limit is taken whole.
    #[cold]
    #[inline(never)] // Sends of other users stay short.
    pub(crate) fn hold(&mut self, topic: u32, more: Held) -> Handled {
        let Some(name) = self.reader.as_ref().map(|caller| Arc::clone(&caller.user)) else {
            return Ok(());
        };
        let topic = self.state.registry.topic(topic);
        if topic.is_none_or(|topic| names::is_reserved(&topic.settings.name)) {
            return Ok(());
        }
        if !self.holdings.held.get(&name).is_some_and(|all| all.contains_key(&self.config.shard)) {
            self.measure(&name);
        }
        let Some(user) = self.sender() else { return Ok(()) };
        let all = self.holdings.held.get(&name).into_iter().flat_map(BTreeMap::values);
        let is_over = |most: u64, held: u64| most > 0 && held >= most;
        let (limits, broker) = (user.limits, &self.config.broker);
        let text = if is_over(limits.stored_bytes, all.clone().map(|held| held.bytes).sum()) {
            let what = format!("{} stored bytes", limits.stored_bytes);
            over(user, &what, "--max-stored-bytes SIZE", broker)
        } else if more.delayed > 0 && is_over(limits.delayed, all.map(|held| held.delayed).sum()) {
            let what = format!("{} pending delayed messages", limits.delayed);
            over(user, &what, "--max-delayed N", broker)
        } else {
            let here =
                self.holdings.held.entry(name).or_default().entry(self.config.shard).or_default();
            *here = Held { bytes: here.bytes + more.bytes, delayed: here.delayed + more.delayed };
            return Ok(());
        };
        Err(Refuse { retry_after_ms: 1000, ..refuse(Status::Busy, text) })
    }

    /// Whether a user is near its limit of stored bytes: one whom this topic counts against, or any.
    pub(crate) fn is_near_stored_limit(&self, topic: Option<u32>) -> bool {
        let registry = &self.state.registry;
        let topic = topic.and_then(|id| registry.topic(id)).map(|it| it.settings.name.as_str());
        self.holdings.held.iter().any(|(name, shards)| {
            let user = registry.accounts().get(name).and_then(|it| it.user.as_deref());
            let Some(user) = user.filter(|user| user.limits.stored_bytes > 0) else { return false };
            let bytes: u64 = shards.values().map(|held| held.bytes).sum();
            bytes >= user.limits.stored_bytes / 100 * NEAR_LIMIT_PERCENT
                && topic.is_none_or(|topic| stores_in(user, topic))
        })
    }

    /// Continues the round over the users that have limits.
    pub(crate) fn step_holdings(&mut self, out: &mut Outbox<M::Block>) {
        let accounts = self.state.registry.accounts();
        if self.holdings.last.is_none() {
            if self.now.mono_us < self.holdings.begun_us + ROUND_US {
                return;
            }
            self.holdings.begun_us = self.now.mono_us;
            self.holdings.held.retain(|name, _| accounts.is_limited(name));
        }
        let mut examined = 0;
        while examined < TOPICS_A_STEP {
            let last = self.holdings.last.take();
            let Some(user) = self.state.registry.accounts().limited_after(last.as_deref()) else {
                return;
            };
            let (Held { bytes, delayed }, topics) = self.measure(&user);
            let own = self.config.shard;
            for shard in (0..self.config.shards).filter(|shard| *shard != own) {
                self.send(
                    shard,
                    PeerMessage::Held { user: Arc::clone(&user), bytes, delayed },
                    out,
                );
            }
            examined += topics + usize::from(self.config.shards);
            self.holdings.last = Some(user);
        }
    }

    /// The users with limits that any of these topics count for, with the indexes of those topics and
    /// what the user holds on this shard.
    pub(crate) fn limited_owners(&mut self, topics: &[&str]) -> Vec<(Arc<User>, Vec<u16>, Held)> {
        let accounts = self.state.registry.accounts();
        let mut owners = Vec::new();
        for user in accounts.users().filter(|it| accounts.is_limited(&it.name)) {
            let own = (0..).zip(topics).filter(|(_, name)| stores_in(user, name));
            owners.push((Arc::clone(user), Vec::from_iter(own.map(|(at, _)| at)), Held::default()));
        }
        owners.retain(|(_, own, _)| !own.is_empty());
        for (user, _, held) in &mut owners {
            *held = self.measure(&user.name.as_str().into()).0;
        }
        owners
    }

    /// Notes what a user holds on this shard. Returns it with the number of topics that were examined.
    fn measure(&mut self, name: &Arc<str>) -> (Held, usize) {
        let account = self.state.registry.accounts().get(name);
        let Some(user) = account.and_then(|it| it.user.as_deref()) else {
            return Default::default();
        };
        let (mut held, topics) = (Held::default(), self.topics_named_by(user));
        for topic in topics.values() {
            if !stores_in(user, &topic.settings.name) {
                continue;
            }
            let (queues, first) = (&self.state.queues, QueueId { topic: topic.id, queue: 0 });
            held.bytes +=
                queues.slots_of(topic.id).iter().map(|slot| queues.at(*slot).bytes).sum::<u64>();
            let delayed =
                self.state.delayed.from(first).take_while(|(queue, _)| queue.topic == topic.id);
            held.delayed += delayed.map(|(_, count)| count).sum::<u64>();
        }
        let examined = topics.len();
        self.holdings.learn(Arc::clone(name), self.config.shard, held);
        (held, examined)
    }

    /// By id, the topics whose names begin as in a rule of this user.
    fn topics_named_by(&self, user: &User) -> BTreeMap<u32, &Topic> {
        let prefixes = user.rules.iter().filter_map(|rule| match &rule.subject {
            Subject::Topic(name, _) if !rule.denies => Some(name.as_str()),
            _ => None,
        });
        let prefixes = prefixes.chain(user.is_administrator.then_some(""));
        let topics = prefixes.flat_map(|prefix| self.state.registry.topics_by_name(prefix));
        topics.map(|topic| (topic.id, topic)).collect()
    }
}
