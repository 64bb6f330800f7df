//! Which members may read a topic while their subscriptions differ, as in a rolling deploy.
//!
//! A *variant* is a list of subscriptions that some members have. The owner of a queue commits past
//! the messages that its filter rejects, so not every variant may own one.
//!
//! Invariants:
//! - promise: at-least-once. A topic's readers have a filter that covers those of all its
//!   subscribers. Retries come from any topic, so their readers cover every subscription;
//! - the readers depend only on which variants count, not on who came first, so brokers agree;
//! - the newest variant counts for [`ABSENCE_US`] after its last member has left beside others: that
//!   member may only be restarting. An older variant that leaves ends a deploy, which must not pause.

use crate::context::ShardContext;
use crate::peer::GroupMemberId;
use crate::request::{RequestError, RequestResult, request_error};
use crate::selection::FilterSelection;
use ringmq_schema::consume::{FilterKind, Subscription};
use ringmq_schema::error::Status;
use ringmq_schema::names::{RETRY_PREFIX, check_topic};
use ringmq_schema::placement::PAUSED_OWNER;
use ringmq_schema::record::tag_hash;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of topics that a member subscribes to.
pub(super) const SUBSCRIPTIONS_MAX: usize = 1024;
/// Maximum number of subscription variants in a group. Each is compared with all others.
pub(super) const VARIANTS_MAX: usize = 4;

/// How long the newest variant counts without members.
const ABSENCE_US: u64 = 30_000_000;

/// A subscription of a member, as its heartbeat has it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TopicSubscription {
    pub(crate) topic: String,
    pub(crate) kind: u8,
    pub(crate) expression: String,
}

/// A group's members, by their list of subscriptions. Each list is sorted by topic.
#[derive(Debug, Default)]
pub(super) struct MembersBySubscriptions {
    variants: BTreeMap<Vec<TopicSubscription>, VariantMembers>,
    /// Older variants that have just ended. One that returns does not become the newest.
    ended: BTreeMap<Vec<TopicSubscription>, VariantMembers>,
}

#[derive(Debug, Default)]
struct VariantMembers {
    members: BTreeSet<GroupMemberId>,
    /// Higher for variants that joined later.
    join_order: u64,
    /// Without members, the variant counts until then.
    kept_until_us: u64,
}

/// For each variant of [`MembersBySubscriptions`], whether it may read a topic.
pub(super) type MayReadTopicByVariant = Vec<bool>;

impl MembersBySubscriptions {
    pub(super) fn is_within_variant_limit(&self, variant: &[TopicSubscription]) -> bool {
        let present = self.variants.values().filter(|it| !it.members.is_empty());
        present.count() < VARIANTS_MAX || self.variants.contains_key(variant)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.variants.is_empty()
    }

    pub(super) fn set(&mut self, member: GroupMemberId, variant: &[TopicSubscription]) {
        self.variants.retain(|_, it| !it.members.remove(&member) || !it.members.is_empty());
        if self.variants.len() == VARIANTS_MAX && !self.variants.contains_key(variant) {
            self.forget_absent(u64::MAX);
        }
        let known = self.variants.values().chain(self.ended.values());
        let join_order = known.map(|it| it.join_order + 1).max().unwrap_or(0);
        let new = || {
            let returning = self.ended.remove(variant);
            returning.unwrap_or(VariantMembers { join_order, ..VariantMembers::default() })
        };
        self.variants.entry(variant.to_vec()).or_insert_with(new).members.insert(member);
        assert!(self.variants.len() <= VARIANTS_MAX, "a further variant is refused");
    }

    pub(super) fn remove(&mut self, member: GroupMemberId, now_us: u64) {
        let newest = self.newest_join_order();
        let has_others =
            self.variants.values().any(|it| it.members.iter().any(|other| *other != member));
        let emptied = self.variants.extract_if(.., |_, it| {
            if !it.members.remove(&member) || !it.members.is_empty() {
                return false;
            }
            it.kept_until_us = now_us + ABSENCE_US;
            !has_others || it.join_order != newest
        });
        for (variant, state) in emptied {
            if has_others && self.ended.len() < VARIANTS_MAX {
                self.ended.insert(variant, state);
            }
        }
    }

    /// Forgets the variants whose members have not returned in time. Returns whether there were any.
    pub(super) fn forget_absent(&mut self, now_us: u64) -> bool {
        self.ended.retain(|_, it| now_us < it.kept_until_us);
        let before = self.variants.len();
        self.variants.retain(|_, it| !it.members.is_empty() || now_us < it.kept_until_us);
        self.variants.len() < before
    }

    fn newest_join_order(&self) -> u64 {
        self.variants.values().map(|it| it.join_order).max().unwrap_or(0)
    }

    pub(super) fn subscriptions_differ(&self) -> bool {
        self.variants.len() > 1
    }

    pub(super) fn topics(&self) -> BTreeSet<String> {
        self.variants.keys().flatten().map(|subscription| subscription.topic.clone()).collect()
    }

    /// The subscriptions that members have.
    pub(super) fn present(&self) -> impl Iterator<Item = &TopicSubscription> {
        self.variants
            .iter()
            .filter(|(_, it)| !it.members.is_empty())
            .flat_map(|(variant, _)| variant)
    }

    pub(super) fn has_topic(&self, topic: &str) -> bool {
        self.variants.keys().any(|variant| find_subscription(variant, topic).is_some())
    }

    pub(super) fn eligible_variants(&self, topic: &str) -> MayReadTopicByVariant {
        let needed: Vec<&TopicSubscription> = if self.subscriptions_differ()
            && topic.starts_with(RETRY_PREFIX)
        {
            self.variants.keys().flatten().collect()
        } else {
            self.variants.keys().filter_map(|variant| find_subscription(variant, topic)).collect()
        };
        let covers_all = |variant: &Vec<TopicSubscription>| {
            needed
                .iter()
                .all(|it| find_subscription(variant, &it.topic).is_some_and(|own| own.covers(it)))
        };
        self.variants.keys().map(covers_all).collect()
    }

    /// The members of these variants, sorted; [`PAUSED_OWNER`] if there are none. Unlike a missing
    /// owner, that one keeps its queues after a restart until the members have had time to return.
    pub(super) fn eligible_members(&self, eligible: &MayReadTopicByVariant) -> Vec<GroupMemberId> {
        let variants = self.variants.values().zip(eligible).filter(|(_, reads)| **reads);
        let mut readers: Vec<GroupMemberId> =
            variants.flat_map(|(variant, _)| &variant.members).copied().collect();
        readers.sort_unstable();
        if readers.is_empty() { vec![PAUSED_OWNER] } else { readers }
    }
}

impl TopicSubscription {
    pub(super) fn selection(&self) -> FilterSelection {
        match self.tags() {
            None => FilterSelection::Sql(self.expression.as_str().into()),
            Some(tags) if tags.is_empty() => FilterSelection::All,
            Some(tags) => FilterSelection::of_tag_hashes(tags.into_iter().map(tag_hash)),
        }
    }

    fn covers(&self, other: &TopicSubscription) -> bool {
        if self == other {
            return true;
        }
        match self.tags().zip(other.tags()) {
            Some((wide, narrow)) => {
                wide.is_empty() || !narrow.is_empty() && narrow.is_subset(&wide)
            }
            None => ringmq_filter::covers(&self.to_sql(), &other.to_sql()),
        }
    }

    /// The subscribed tags: `None` for SQL; empty if all messages match.
    fn tags(&self) -> Option<BTreeSet<&str>> {
        let list = if self.expression.trim() == "*" { "" } else { &self.expression };
        let tags = list.split("||").map(str::trim).filter(|tag| !tag.is_empty());
        (self.kind == FilterKind::Tags.0).then(|| tags.collect())
    }

    fn to_sql(&self) -> String {
        let Some(tags) = self.tags() else { return self.expression.clone() };
        let escaped: Vec<String> = tags.iter().map(|tag| tag.replace('\'', "''")).collect();
        if tags.is_empty() {
            "TRUE".to_owned()
        } else {
            format!("TAGS IN ('{}')", escaped.join("','"))
        }
    }
}

/// Whether a variant is that of a push consumer.
pub(super) fn subscribes_to_retry_topic(variant: &[TopicSubscription], group: &str) -> bool {
    variant.iter().any(|it| it.topic.strip_prefix(RETRY_PREFIX) == Some(group))
}

fn find_subscription<'a>(
    variant: &'a [TopicSubscription],
    topic: &str,
) -> Option<&'a TopicSubscription> {
    let index = variant.partition_point(|it| it.topic.as_str() < topic);
    variant.get(index).filter(|it| it.topic == topic)
}

/// Checks that a member may subscribe to this many topics.
pub(super) fn check_subscription_limit(count: usize) -> RequestResult {
    if count <= SUBSCRIPTIONS_MAX {
        return Ok(());
    }
    let text = format!("{count} topics are named; at most {SUBSCRIPTIONS_MAX} are allowed");
    Err(request_error(Status::TooMany, text))
}

/// Decodes and checks a subscription of a request.
pub(super) fn read_subscription(
    cx: &mut ShardContext,
    subscription: &Subscription<'_>,
) -> Result<TopicSubscription, RequestError> {
    let topic = subscription.topic();
    check_topic(topic).map_err(|e| request_error(Status::BadName, e.to_string()))?;
    let expression = read_expression(cx, subscription)?;
    Ok(TopicSubscription { topic: topic.to_owned(), kind: subscription.kind().0, expression })
}

/// Returns the expression by which members are compared: for SQL its canonical text, so that
/// spelling does not matter.
fn read_expression(
    cx: &mut ShardContext,
    subscription: &Subscription<'_>,
) -> Result<String, RequestError> {
    let expression = subscription.expression();
    match subscription.kind() {
        FilterKind::Tags => {
            let tags = expression.unwrap_or("*");
            cx.check_filter_tag_limit(tags.split("||").count())
                .map_err(|error| with_topic_context(subscription.topic(), error))?;
            Ok(tags.to_owned())
        }
        FilterKind::Sql92 => {
            let filter = cx.sql_filter_cache.get_or_parse(expression.unwrap_or_default());
            let filter = filter.map_err(|error| with_topic_context(subscription.topic(), error))?;
            Ok(filter.text().to_owned())
        }
        other => {
            let text = format!("there is no kind of filter with the number {}", other.0);
            Err(request_error(Status::BadRequest, text))
        }
    }
}

/// Adds to an error the topic that the filter is for.
fn with_topic_context(topic: &str, error: RequestError) -> RequestError {
    RequestError { message: format!("the filter of topic {topic}: {}", error.message), ..error }
}
