//! Creates, starts, stops and removes canary groups, by steps of their splits (`ringmq_schema::split`).
//!
//! Invariants (promise: canary):
//! - a step is taken only when every broker has confirmed the one before. Each operation first repeats
//!   the last step, so it continues one that was interrupted;
//! - the stable group's window begins after every message that the canary may have skipped, and the
//!   canary's ends after every message that the stable group may have skipped. Both follow from the
//!   newest store time after the step before, so a wrong clock can only duplicate messages;
//! - the canary group is deleted only if it has nothing left after the stable group has ceased to skip.

use super::canary_types::{Canary, CanarySelector, CanarySpec, read_split};
use super::fan_out::new_change_id;
use super::{Admin, GroupSettings, GroupSpec, ResetTo};
use crate::boxed::BoxFuture;
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::retry::RetryDeadline;
use crate::types::{BrokerStatus, from_unix_ms};
use futures_util::future::{join_all, try_join_all};
use ringmq_schema::admin::{self as wire, SplitStage};
use ringmq_schema::field_ids::FieldSet;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::split::{GroupSplit, NEVER_MS, SplitSelector, WindowPhase};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::Instant;

/// A window opens or closes at least this far ahead. If its steps take longer, both groups get some
/// messages.
const LEAD_MS_MIN: i64 = 5_000;
const LEAD_MS_MAX: i64 = 20_000;
/// The steps take about twice as long as the requests before them, which are of the same kind.
const LEAD_FACTOR: u32 = 4;
/// Maximum wait for the slowest broker's clock to reach a bound.
const CLOCK_WAIT_MS_MAX: i64 = 60_000;
/// Interval of the queries with which an operation waits.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a removal waits for the groups to commit, and for the canary's consumers to leave.
const SETTLE_TIME: Duration = Duration::from_secs(10);

impl Admin {
    /// Returns the canaries that the online brokers know, sorted by their stable groups.
    pub async fn canaries(&self) -> Result<Vec<Canary>> {
        let operation = "list canaries";
        let mut newest: BTreeMap<String, GroupSplit> = BTreeMap::new();
        for master in self.masters(operation).await? {
            let request = RequestHeader::new(Opcode::ListGroups, operation);
            let response = self.call_broker(&master.broker, request, |fbb| {
                wire::ListGroups::create(
                    fbb,
                    &wire::ListGroupsArgs { prefix: None, with_split: true },
                )
            });
            let response = response.await.map_err(|error| error.on(master.broker))?;
            let groups = response.read::<wire::ListGroupsAnswer<'_>>(operation)?.groups();
            for group in groups.into_iter().flatten() {
                if let Some(split) = read_split(operation, group.split())?
                    && newest.get(group.name()).is_none_or(|known| known.rank() < split.rank())
                {
                    newest.insert(group.name().to_owned(), split);
                }
            }
        }
        Ok(newest.into_values().filter(|it| !it.is_removed()).map(Canary::from_split).collect())
    }

    /// Creates a canary group, with the settings of its stable group unless it exists. It gets no
    /// messages until [`Admin::start_canary`]. Succeeds if the same canary exists.
    ///
    /// Like all changes of a canary, this needs every broker to be online, and can be
    /// repeated after a failure. Orderly groups, FIFO topics and compacted topics are refused.
    ///
    /// ```no_run
    /// # use ringmq::{Admin, CanarySelector, CanarySpec};
    /// # async fn example(admin: Admin) -> ringmq::Result<()> {
    /// let spec = CanarySpec::new("billing", "billing-canary", CanarySelector::Percent(5));
    /// admin.create_canary(spec.topic("orders")).await?;
    /// // Deploy the consumers of billing-canary here.
    /// admin.start_canary("billing").await?;
    /// # Ok(()) }
    /// ```
    pub async fn create_canary(&self, spec: CanarySpec) -> Result<()> {
        let steps = SplitSteps { admin: self, operation: "create canary", group: &spec.group };
        steps.create(&spec).await
    }

    /// Gives the selected messages to the canary of `group`. It returns after about 5 s, when that holds
    /// for every message that is stored from then on. Fails unless the canary has a consumer of each topic,
    /// whose filter selects all that the stable group's does.
    ///
    /// Returns for how long both groups may have got the selected messages. That is zero, unless an
    /// earlier call was interrupted, the brokers became slow during this one, or a clock was ahead.
    pub async fn start_canary(&self, group: &str) -> Result<Duration> {
        SplitSteps { admin: self, operation: "start canary", group }.start().await
    }

    /// Gives all messages to `group` again. It returns after about 5 s, when that holds for every message
    /// that is stored from then on. The canary keeps its [backlog](Admin::canary_backlog).
    /// Returns the overlap, as [`Admin::start_canary`] does.
    pub async fn stop_canary(&self, group: &str) -> Result<Duration> {
        SplitSteps { admin: self, operation: "stop canary", group }.stop().await
    }

    /// Removes the canary of `group`, and deletes the canary group except for its dead letters. Fails
    /// while the canary runs or has a backlog or consumers, and until `group` has passed its messages.
    pub async fn delete_canary(&self, group: &str) -> Result<()> {
        SplitSteps { admin: self, operation: "delete canary", group }.remove().await
    }
}

/// One operation on the split of a stable group.
pub(super) struct SplitSteps<'a> {
    pub(super) admin: &'a Admin,
    pub(super) operation: &'static str,
    pub(super) group: &'a str,
}

impl SplitSteps<'_> {
    fn create<'a>(&'a self, spec: &'a CanarySpec) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let admin = self.admin;
            let mut split = self.split_of_spec(spec)?;
            // No window that opens later begins before this time.
            let began = from_unix_ms(*self.clocks_ms().await?.start());
            let found = admin.group_on_brokers(self.operation, self.group).await?;
            let last =
                found.iter().filter_map(|on| on.own_split.clone()).max_by_key(GroupSplit::rank);
            match last {
                Some(last) if !last.is_removed() => {
                    if !last.selects_like(&split) || last.stage != SplitStage::Active {
                        let text = format!(
                            "it has the canary {} already: `ringmq canary rm` removes that",
                            last.canary_group
                        );
                        return Err(
                            Error::new(ErrorKind::Exists, self.operation, text).on(self.group)
                        );
                    }
                    split = last;
                }
                last => {
                    split.id = new_change_id().max(last.map_or(0, |it| it.id.saturating_add(1)));
                    self.check_canary_is_unused(&split.canary_group).await?;
                }
            }
            for topic in &split.topics {
                admin.route_with_online_queues(self.operation, topic).await?;
            }
            if found.len() < self.masters().await?.len() {
                admin.create_group(self.group).await?;
            }
            // The split comes first, so that a consumer that is early gets nothing.
            self.write(&split).await?;
            let settings = GroupSettings {
                consume_enabled: true,
                note: String::new(),
                ..found[0].settings.clone()
            };
            admin.ensure_group(GroupSpec::new(&split.canary_group).settings(settings)).await?;
            // Without offsets, the canary would have to skip the whole topic.
            for topic in split.topics.iter().filter(|_| split.bounds_ms.is_empty()) {
                admin.reset_offsets(&split.canary_group, topic, ResetTo::Time(began)).await?;
            }
            Ok(())
        })
    }

    fn split_of_spec(&self, spec: &CanarySpec) -> Result<GroupSplit> {
        let selector = match &spec.selector {
            CanarySelector::Percent(percent) => SplitSelector::Percent(*percent),
            CanarySelector::Condition(text) => {
                let filter = Filter::sql(text);
                filter.check().map_err(|error| error.during(self.operation))?;
                if let Some(name) = filter.functions().first() {
                    return Err(self.refusal(format!("a condition cannot call a function: {name}")));
                }
                SplitSelector::Condition(filter.expression())
            }
        };
        let mut topics = spec.topics.clone();
        topics.sort();
        topics.dedup();
        let split = GroupSplit {
            id: 0,
            stage: SplitStage::Active,
            stable_group: spec.group.clone(),
            canary_group: spec.canary_group.clone(),
            topics,
            selector,
            bounds_ms: Vec::new(),
        };
        split.check().map(|()| split).map_err(|reason| self.refusal(reason))
    }

    /// A group that consumes already would skip all its messages as a canary.
    async fn check_canary_is_unused(&self, canary: &str) -> Result<()> {
        let topics = match self.admin.consumed_topics(canary).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            topics => topics.map_err(|error| error.during(self.operation))?,
        };
        let Some(topic) = topics.iter().find(|it| names::owning_group(it).is_none()) else {
            return Ok(());
        };
        Err(self.refusal(format!(
            "{canary} consumes {topic} already, and would skip its messages: name a new group"
        )))
    }

    fn start(&self) -> BoxFuture<'_, Result<Duration>> {
        Box::pin(async move {
            let mut split = self.current().await?;
            if split.stage != SplitStage::Active {
                return Err(self.refusal("its canary is being removed: repeat `ringmq canary rm`"));
            }
            if split.phase() != WindowPhase::Open {
                self.await_canary_consumers(&split).await?;
            }
            let (began, steps_before) = (Instant::now(), split.bounds_ms.len());
            self.write(&split).await?;
            loop {
                let last_ms = split.bounds_ms.last().copied().unwrap_or(0);
                let bound_ms = match split.phase() {
                    WindowPhase::Closed => {
                        let newest_ms = self.after_newest_ms(&split).await?;
                        let clocks = self.clocks_ms().await?;
                        let from_ms = newest_ms.max(*clocks.end()).saturating_add(lead_ms(began));
                        self.check_is_soon(from_ms, *clocks.start())?;
                        from_ms
                    }
                    WindowPhase::Opening | WindowPhase::Closing => {
                        self.after_newest_ms(&split).await?.max(last_ms)
                    }
                    // A stop has given up the start of this window, and was interrupted itself.
                    WindowPhase::Open if last_ms == NEVER_MS => *self.clocks_ms().await?.end(),
                    WindowPhase::Open => return self.finish(&split, steps_before, last_ms).await,
                };
                split = split.with_bound(bound_ms);
                self.write(&split).await?;
            }
        })
    }

    fn stop(&self) -> BoxFuture<'_, Result<Duration>> {
        Box::pin(async move {
            let mut split = self.current().await?;
            let (began, steps_before) = (Instant::now(), split.bounds_ms.len());
            self.write(&split).await?;
            loop {
                let Some([_, _, until_ms, canary_until_ms]) = split.last_window() else {
                    return Ok(Duration::ZERO);
                };
                let bound_ms = match split.phase() {
                    WindowPhase::Opening => NEVER_MS,
                    WindowPhase::Open => {
                        // A message with a time far ahead must not keep the canary from stopping.
                        let newest_ms = self.after_newest_ms(&split).await?;
                        let now_ms = *self.clocks_ms().await?.end();
                        let latest_ms = now_ms.saturating_add(CLOCK_WAIT_MS_MAX / 2);
                        newest_ms.clamp(now_ms, latest_ms).saturating_add(lead_ms(began))
                    }
                    WindowPhase::Closing => self.after_newest_ms(&split).await?.max(until_ms),
                    WindowPhase::Closed => {
                        // A message with a time ahead keeps the canary's window open for longer.
                        let wait_ms =
                            canary_until_ms.saturating_sub(*self.clocks_ms().await?.start());
                        let end_ms =
                            if wait_ms <= CLOCK_WAIT_MS_MAX { canary_until_ms } else { until_ms };
                        return self.finish(&split, steps_before, end_ms).await;
                    }
                };
                split = split.with_bound(bound_ms);
                self.write(&split).await?;
            }
        })
    }

    /// Waits for the bound from which a start or stop holds. Returns by how much its last step or
    /// that step's bound is after the bound before, unless all that was over before this operation.
    async fn finish(
        &self,
        split: &GroupSplit,
        steps_before: usize,
        bound_ms: i64,
    ) -> Result<Duration> {
        let now_ms = *self.clocks_ms().await?.end();
        let late_ms = match split.bounds_ms[..] {
            [.., first_ms, last_ms] if split.bounds_ms.len() > steps_before || last_ms > now_ms => {
                last_ms.max(now_ms).saturating_sub(first_ms)
            }
            _ => 0,
        };
        self.await_clocks(bound_ms).await?;
        Ok(Duration::from_millis(u64::try_from(late_ms).unwrap_or(0)))
    }

    fn remove(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut split = self.stopped().await?;
            self.write(&split).await?;
            if split.stage == SplitStage::Active {
                if let Some([_, _, until_ms, _]) = split.last_window() {
                    self.await_clocks(until_ms).await?;
                }
                let deadline = Instant::now() + SETTLE_TIME;
                while let Some(obstacle) = self.obstacle_to_removal(&split).await? {
                    if Instant::now() >= deadline {
                        return Err(self.refusal(obstacle));
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                split.stage = SplitStage::Removing;
                self.write(&split).await?;
            }
            let canary = match self.admin.describe_group(&split.canary_group).await {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                described => described?.canary,
            };
            // Two commands at once can name one canary for two groups, and only one gets it.
            if canary.is_some_and(|it| it.group == self.group) {
                // A clock that was set back can have put more messages into a window.
                if let Some(obstacle) = self.describe_backlog(&split).await? {
                    return Err(self.refusal(obstacle));
                }
                self.admin.delete_group(&split.canary_group).await?;
            }
            self.write(&GroupSplit { stage: SplitStage::Removed, ..split }).await
        })
    }

    async fn obstacle_to_removal(&self, split: &GroupSplit) -> Result<Option<String>> {
        let canary = &split.canary_group;
        if let Some(backlog) = self.describe_backlog(split).await? {
            return Ok(Some(backlog));
        }
        if let Some(queue) = self.queue_that_stable_has_not_passed(split).await? {
            return Ok(Some(format!(
                "the stable group has not passed the canary's messages in {queue}, and would get \
                 them too: repeat the command when its consumers have committed past them"
            )));
        }
        Ok(self.subscriptions_of(canary).await?.keys().next().map(|topic| {
            format!(
                "{canary} has a consumer of {topic}, which would get every message: stop it first"
            )
        }))
    }

    /// Consumers register in the background, so one that has just started may not be listed yet.
    async fn await_canary_consumers(&self, split: &GroupSplit) -> Result<()> {
        let retry = RetryDeadline::new(self.admin.request_timeout());
        while let Some(obstacle) = self.obstacle_to_start(split).await? {
            if retry.remaining() < POLL_INTERVAL {
                return Err(self.refusal(obstacle));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Why the canary's consumers might not process a message that the stable group would have.
    async fn obstacle_to_start(&self, split: &GroupSplit) -> Result<Option<String>> {
        let (stable, canary) = (self.group, &split.canary_group);
        let subscribed = self.subscriptions_of(canary).await?;
        let wanted = self.subscriptions_of(stable).await?;
        Ok(split.topics.iter().find_map(|topic| {
            let Some(filters) = subscribed.get(topic) else {
                return Some(format!(
                    "{canary} has no consumer of {topic}, so its messages would wait: start one first"
                ));
            };
            let is_covered = |wanted: &Filter| filters.iter().any(|it| it.covers(wanted));
            match wanted.get(topic) {
                None if !is_covered(&Filter::all()) => Some(format!(
                    "{canary} has a filter for {topic}, and that of {stable} is unknown: start a consumer of {stable} first"
                )),
                Some(wanted) if !wanted.iter().all(is_covered) => Some(format!(
                    "the filter of {canary} may reject messages of {topic} that {stable} selects, which would reach neither group: use the stable group's filter, or a wider one"
                )),
                _ => None,
            }
        }))
    }

    /// The filters of a group's connected consumers, by topic.
    pub(super) async fn subscriptions_of(
        &self,
        group: &str,
    ) -> Result<BTreeMap<String, Vec<Filter>>> {
        let mut by_topic: BTreeMap<String, Vec<Filter>> = BTreeMap::new();
        let all = self.admin.clients().await?.into_iter().flat_map(|client| client.subscriptions);
        for it in all.filter(|it| it.group.as_deref() == Some(group)) {
            let filter = if it.is_sql { Filter::sql(it.filter) } else { Filter::tags(it.filter) };
            let filters = by_topic.entry(it.topic).or_default();
            if !filters.contains(&filter) {
                filters.push(filter);
            }
        }
        Ok(by_topic)
    }

    /// The split that has come furthest on any broker.
    pub(super) async fn current(&self) -> Result<GroupSplit> {
        self.masters().await?;
        let found = self.admin.group_on_brokers(self.operation, self.group).await?;
        let own = found.iter().filter_map(|on| on.own_split.clone()).max_by_key(GroupSplit::rank);
        own.filter(|split| !split.is_removed()).ok_or_else(|| {
            let mut splits = found.iter().filter_map(|on| on.split.as_ref());
            let text = match splits.find(|split| split.canary_group == self.group) {
                Some(split) => {
                    format!("it is the canary of {}: name that group", split.stable_group)
                }
                None => "the group has no canary: `ringmq canary ls` lists them".to_owned(),
            };
            Error::new(ErrorKind::NotFound, self.operation, text).on(self.group)
        })
    }

    /// The current split, if its windows are closed.
    pub(super) async fn stopped(&self) -> Result<GroupSplit> {
        let split = self.current().await?;
        if split.phase() == WindowPhase::Closed {
            return Ok(split);
        }
        Err(self.refusal("its canary is not stopped: run `ringmq canary stop` first"))
    }

    /// Returns when every broker applies this split.
    async fn write(&self, split: &GroupSplit) -> Result<()> {
        split.check().map_err(|reason| self.refusal(reason))?;
        let masters = self.masters().await?;
        let steps = masters.iter().map(async |master| {
            let request = RequestHeader::new(Opcode::AlterGroup, self.operation);
            let response = self.admin.call_broker(&master.broker, request, |fbb| {
                let name = Some(fbb.create_string(self.group));
                let settings = Some(GroupSettings::default().write(fbb, FieldSet::default(), 0));
                let split = Some(split.write(fbb));
                wire::AlterGroup::create(fbb, &wire::AlterGroupArgs { name, settings, split })
            });
            let on = || format!("{} on {}", self.group, master.broker);
            let response = response.await.map_err(|error| error.on(on()))?;
            let group = response.read::<wire::GroupAnswer<'_>>(self.operation)?.group();
            if read_split(self.operation, group.and_then(|it| it.split()))?.as_ref() == Some(split)
            {
                return Ok(());
            }
            let text = "another command has changed the canary";
            Err(Error::new(ErrorKind::Busy, self.operation, text).on(on()))
        });
        join_all(steps).await.into_iter().collect()
    }

    /// The masters of all replica sets. Fails if one is offline.
    pub(super) async fn masters(&self) -> Result<Vec<BrokerStatus>> {
        self.admin.every_master(self.operation).await
    }

    /// From the time on the slowest broker's clock to that on the fastest.
    pub(super) async fn clocks_ms(&self) -> Result<RangeInclusive<i64>> {
        let (mut slowest_ms, mut fastest_ms) = (i64::MAX, i64::MIN);
        for master in self.masters().await? {
            let now_ms = self.admin.rpc().clock(&master.broker.as_str().into()).await?.now_ms();
            (slowest_ms, fastest_ms) = (slowest_ms.min(now_ms), fastest_ms.max(now_ms));
        }
        Ok(slowest_ms..=fastest_ms)
    }

    /// Returns when all brokers store their messages with this time or a later one.
    async fn await_clocks(&self, bound_ms: i64) -> Result<()> {
        let slowest_ms = *self.clocks_ms().await?.start();
        self.check_is_soon(bound_ms, slowest_ms)?;
        let wait_ms = u64::try_from(bound_ms.saturating_sub(slowest_ms) + 1).unwrap_or(0);
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
        Ok(())
    }

    fn check_is_soon(&self, bound_ms: i64, slowest_ms: i64) -> Result<()> {
        let wait_ms = bound_ms.saturating_sub(slowest_ms);
        if wait_ms <= CLOCK_WAIT_MS_MAX {
            return Ok(());
        }
        Err(self.refusal(format!(
            "a broker's clock is {} s behind another's or behind a stored message, and at most {} s \
             are allowed: `ringmq doctor` checks the clocks. Repeat the command later",
            wait_ms / 1000,
            CLOCK_WAIT_MS_MAX / 1000
        )))
    }

    /// A time after that of every message in the split's topics. It asks the brokers and no route, which
    /// may lack a queue that is new or moves.
    async fn after_newest_ms(&self, split: &GroupSplit) -> Result<i64> {
        let masters = self.masters().await?;
        let mut queries = Vec::new();
        for master in &masters {
            for topic in &split.topics {
                queries.push(self.newest_ms_on(master, topic));
            }
        }
        let newest_ms = try_join_all(queries).await?.into_iter().max().unwrap_or(0);
        Ok(newest_ms.saturating_add(1))
    }

    /// The newest store time of a topic on one broker; 0: it has no message there.
    async fn newest_ms_on(&self, master: &BrokerStatus, name: &str) -> Result<i64> {
        let request = RequestHeader::new(Opcode::DescribeTopic, self.operation);
        let described = self.admin.call_broker(&master.broker, request, |fbb| {
            let name = Some(fbb.create_string(name));
            wire::DescribeTopic::create(fbb, &wire::DescribeTopicArgs { name })
        });
        let described = match described.await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
            described => described.map_err(|error| error.on(name))?,
        };
        let topic = described.read::<wire::TopicAnswer<'_>>(self.operation)?.topic();
        let topic = topic.map_or(0, |it| it.id());
        let mut newest_ms = 0;
        for shard in 0..master.shards {
            let request = RequestHeader::new(Opcode::QueryQueues, self.operation).shard(shard);
            let response = self.admin.call_broker(&master.broker, request, |fbb| {
                wire::QueryQueues::create(fbb, &wire::QueryQueuesArgs { topic })
            });
            let response = response.await.map_err(|error| error.on(name))?;
            let queues = response.read::<wire::QueryQueuesAnswer<'_>>(self.operation)?.queues();
            let stored =
                queues.into_iter().flatten().filter(|it| it.max_offset() > it.min_offset());
            newest_ms = stored.map(|it| it.last_store_ms()).fold(newest_ms, i64::max);
        }
        Ok(newest_ms)
    }

    pub(super) fn refusal(&self, text: impl std::fmt::Display) -> Error {
        Error::new(ErrorKind::Invalid, self.operation, text.to_string()).on(self.group)
    }
}

/// How far ahead a window opens or closes, for an operation whose requests began at this time.
fn lead_ms(began: Instant) -> i64 {
    let lead = began.elapsed().saturating_mul(LEAD_FACTOR);
    i64::try_from(lead.as_millis()).unwrap_or(LEAD_MS_MAX).clamp(LEAD_MS_MIN, LEAD_MS_MAX)
}
