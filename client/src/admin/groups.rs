//! Administration of consumer groups: settings, members and offset resets.

use super::canary_types::{Canary, read_split};
use super::fan_out::{FanOutRequest, new_change_id};
use super::types::{
    Departure, GroupDescription, GroupMember, LeftMember, OwnedQueue, ResetTo, RunningMessage,
    Throttled,
};
use super::{Admin, GroupSettings, GroupSpec};
use crate::boxed::BoxFuture;
use crate::connection::RequestHeader;
use crate::consumer::OPEN_CHILD_LEASE;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::queues::may_be_moving;
use crate::types::{BrokerStatus, Queue};
use ringmq_schema::admin as wire;
use ringmq_schema::consume as offsets;
use ringmq_schema::consume::FilterKind;
use ringmq_schema::error::Status;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement;
use ringmq_schema::split::GroupSplit;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// A consumer group as one broker describes it.
pub(super) struct GroupOnBroker {
    pub(super) broker: BrokerStatus,
    pub(super) group_id: u32,
    pub(super) settings: GroupSettings,
    /// The split of which it is the stable or the canary group.
    pub(super) split: Option<GroupSplit>,
    /// The last split of which it was the stable group, even if that is removed.
    pub(super) own_split: Option<GroupSplit>,
    pub(super) members: Vec<MemberOnBroker>,
    last_departed_member: Option<LeftMember>,
    throttled: Option<Throttled>,
}

/// A group member as one broker knows it.
pub(super) struct MemberOnBroker {
    pub(super) id: (u64, u64),
    client: String,
    pub(super) subscriptions: Vec<(String, Filter)>,
    /// Topic id, queue, generation.
    owned_queues: Vec<(u32, u32, u32)>,
    idle: Duration,
    /// The message that has been in processing longest: topic, queue, offset and duration.
    longest_running_message: Option<(String, u32, u64, Duration)>,
    blocked_bytes: u64,
}

fn broker_names(found: &[GroupOnBroker]) -> Vec<&str> {
    found.iter().map(|on| &*on.broker.broker).collect()
}

impl Admin {
    /// Returns the names of all groups that start with `prefix`, sorted.
    pub async fn groups(&self, prefix: &str) -> Result<Vec<String>> {
        Ok(self.group_settings(prefix).await?.into_keys().collect())
    }

    /// Returns the settings of all groups that start with `prefix`, as the first broker that has the
    /// group reports them.
    pub async fn group_settings(&self, prefix: &str) -> Result<BTreeMap<String, GroupSettings>> {
        let mut all = BTreeMap::new();
        for broker in self.masters("list groups").await? {
            for (name, settings) in self.groups_on(&broker.broker, prefix).await?.0 {
                all.entry(name).or_insert(settings);
            }
        }
        Ok(all)
    }

    /// The settings of the groups with this prefix on one master, and whether it stores
    /// [`GroupSettings::limits_ordered`].
    pub(super) async fn groups_on(
        &self,
        broker: &str,
        prefix: &str,
    ) -> Result<(BTreeMap<String, GroupSettings>, bool)> {
        let operation = "list groups";
        let request = RequestHeader::new(Opcode::ListGroups, operation);
        let response = self.call_broker(broker, request, |fbb| {
            let prefix = Some(fbb.create_string(prefix));
            wire::ListGroups::create(fbb, &wire::ListGroupsArgs { prefix, with_split: false })
        });
        let response = response.await.map_err(|error| error.on(broker))?;
        let table = response.read::<wire::ListGroupsAnswer<'_>>(operation)?;
        let groups = table.groups().into_iter().flatten();
        let groups = groups.map(|it| (it.name().to_owned(), GroupSettings::read(it.settings())));
        Ok((groups.collect(), table.stores_limits_ordered()))
    }

    /// Returns a group's settings and members.
    pub async fn describe_group(&self, group: &str) -> Result<GroupDescription> {
        let mut members: HashMap<(u64, u64), GroupMember> = HashMap::new();
        let mut settings = None;
        let mut last_left = None;
        let mut throttled = None;
        let mut splits = Vec::new();
        for on in self.group_on_brokers("describe group", group).await? {
            settings.get_or_insert(on.settings);
            splits.extend(on.split);
            throttled = throttled.or(on.throttled);
            let known = last_left.as_ref().map(|left: &LeftMember| left.ago);
            if on
                .last_departed_member
                .as_ref()
                .is_some_and(|left| known.is_none_or(|ago| left.ago < ago))
            {
                last_left = on.last_departed_member;
            }
            for member in on.members {
                let queues = self.owned_queues(&on.broker, &member).await;
                let MemberOnBroker {
                    id,
                    client,
                    subscriptions,
                    idle,
                    longest_running_message: running,
                    ..
                } = member;
                let known = members.entry(id).or_insert_with(|| GroupMember {
                    id: format_member_id(id.0, id.1),
                    client,
                    subscriptions: subscriptions
                        .into_iter()
                        .map(|(topic, filter)| (topic, filter.expression()))
                        .collect(),
                    queues: Vec::new(),
                    idle,
                    longest_running: None,
                    blocked_bytes: 0,
                });
                known.queues.extend(queues);
                known.blocked_bytes = known.blocked_bytes.saturating_add(member.blocked_bytes);
                known.idle = known.idle.min(idle);
                if let Some((topic, queue, offset, lasts)) = running
                    && known.longest_running.as_ref().is_none_or(|known| known.lasts < lasts)
                {
                    let route = self.routes().cached_if_online(&topic);
                    let named = route
                        .and_then(|route| route.queue_by_host_number(&on.broker.broker, queue));
                    let queue = named
                        .unwrap_or_else(|| Queue::new(topic, on.broker.broker.as_str(), queue));
                    known.longest_running = Some(RunningMessage { queue, offset, lasts });
                }
            }
        }
        let mut members: Vec<GroupMember> = members.into_values().collect();
        members.iter_mut().for_each(|member| member.queues.sort_by(|a, b| a.queue.cmp(&b.queue)));
        members.sort_by(|a, b| a.id.cmp(&b.id));
        let settings = settings.unwrap_or_default();
        let canary = splits.into_iter().max_by_key(GroupSplit::rank).map(Canary::from_split);
        let name = group.to_owned();
        Ok(GroupDescription { name, settings, members, last_left, throttled, canary })
    }

    /// Queues that a member owns on a broker.
    async fn owned_queues(
        &self,
        broker: &BrokerStatus,
        member: &MemberOnBroker,
    ) -> Vec<OwnedQueue> {
        let mut topics = HashMap::new();
        for (topic, _) in &member.subscriptions {
            // Queues of a deleted topic are left out.
            if let Ok(route) = self.routes().get(topic).await
                && let Some(master) = route.master(&broker.broker)
            {
                topics.insert(master.topic_id, Arc::clone(&route));
            }
        }
        let named = member.owned_queues.iter().filter_map(|(topic, queue, generation)| {
            let queue = topics.get(topic)?.queue_by_host_number(&broker.broker, *queue)?;
            Some(OwnedQueue { queue, generation: *generation })
        });
        named.collect()
    }

    /// The group on each master broker that has it.
    pub(super) fn group_on_brokers<'a>(
        &'a self,
        operation: &'static str,
        group: &'a str,
    ) -> BoxFuture<'a, Result<Vec<GroupOnBroker>>> {
        Box::pin(async move {
            names::check_group(group)
                .map_err(|error| Error::invalid(operation, error).on(group))?;
            let mut found = Vec::new();
            for broker in self.masters(operation).await? {
                let shard = placement::shard_of_group(group, broker.shards);
                let request = RequestHeader::new(Opcode::DescribeGroup, operation).shard(shard);
                let response = self.call_broker(&broker.broker, request, |fbb| {
                    let name = Some(fbb.create_string(group));
                    wire::DescribeGroup::create(fbb, &wire::DescribeGroupArgs { name })
                });
                let response = match response.await {
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    response => {
                        response.map_err(|e| e.on(format!("{group} on {}", broker.broker)))?
                    }
                };
                let table = response.read::<wire::DescribeGroupAnswer<'_>>(operation)?;
                let Some(group) = table.group() else { continue };
                let members =
                    table.members().into_iter().flatten().map(|m| read_member(&m)).collect();
                let settings = GroupSettings::read(group.settings());
                let last_left = table.left_client().map(|client| LeftMember {
                    client: client.to_owned(),
                    ago: Duration::from_millis(table.left_ms()),
                    how: Departure::from_code(table.left_reason().0),
                });
                let throttled = (table.throttled_rate() > 0).then(|| Throttled {
                    broker: broker.broker.clone(),
                    topic: table.throttled_topic().map(str::to_owned),
                    rate: table.throttled_rate(),
                });
                found.push(GroupOnBroker {
                    broker,
                    group_id: group.id(),
                    settings,
                    split: read_split(operation, table.split())?,
                    own_split: read_split(operation, group.split())?,
                    members,
                    last_departed_member: last_left,
                    throttled,
                });
            }
            if found.is_empty() {
                let mut error = Error::from_status(operation, Status::UnknownGroup).on(group);
                error.set_message("no broker knows a group with this name");
                return Err(error);
            }
            Ok(found)
        })
    }

    /// Creates a group on every broker. Consumers also create their group if it does not exist.
    /// Succeeds if the group already exists, unless a setting that you name has another value.
    /// For the consumers of a group that you create, [`ConsumeFrom::Last`](crate::ConsumeFrom::Last)
    /// means the end of each topic at this moment.
    ///
    /// ```no_run
    /// # use ringmq::{Client, GroupSpec};
    /// # use std::time::Duration;
    /// # async fn example(client: Client) -> ringmq::Result<()> {
    /// let pauses = [1, 5, 30].map(Duration::from_secs);
    /// client.admin().create_group(GroupSpec::new("billing").max_attempts(5).retry_pauses(pauses)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn create_group(&self, group: impl Into<GroupSpec>) -> Result<()> {
        self.create_group_on_all(group.into(), true).await
    }

    /// Creates a group. Unless this `declares` it, it starts with its first consumer.
    pub(crate) async fn create_group_on_all(&self, group: GroupSpec, declares: bool) -> Result<()> {
        let operation = "create group";
        let GroupSpec { name, settings, explicit_fields: named } = group;
        let name = name.as_str();
        let settings = settings.as_ref();
        names::check_group(name).map_err(|error| Error::invalid(operation, error).on(name))?;
        let masters = self.masters(operation).await?;
        let brokers: Vec<_> = masters.iter().map(|m| &*m.broker).collect();
        let stamp = new_change_id();
        let request = FanOutRequest::new(Opcode::CreateGroup, operation, name);
        self.fan_out(request, &brokers, |fbb| {
            let name = Some(fbb.create_string(name));
            let settings = settings.map(|settings| settings.write(fbb, named, stamp));
            wire::CreateGroup::create(fbb, &wire::CreateGroupArgs { name, settings, declares })
        })
        .await?;
        Ok(())
    }

    /// Like [`Admin::create_group`], but a group that exists stays as it is, whatever its settings.
    pub async fn ensure_group(&self, group: impl Into<GroupSpec>) -> Result<()> {
        match self.create_group(group).await {
            Err(error) if error.kind() == ErrorKind::Exists => Ok(()),
            created => created,
        }
    }

    /// Like [`Admin::update_group`], but replaces all settings: those that you do not name get their
    /// defaults, except for the rate limit.
    pub async fn alter_group(&self, group: impl Into<GroupSpec>) -> Result<()> {
        let GroupSpec { name, settings, .. } = group.into();
        self.update_group(GroupSpec::new(name).settings(settings.unwrap_or_default())).await
    }

    /// Changes the settings of a group that you name, and keeps all others. Brokers that are offline get
    /// the change when they return.
    pub async fn update_group(&self, group: impl Into<GroupSpec>) -> Result<()> {
        let operation = "alter group";
        let spec = group.into();
        let name = spec.name.as_str();
        let found = self.group_on_brokers(operation, name).await?;
        let settings = spec.settings.clone().unwrap_or_default();
        let stamp = new_change_id();
        let request = FanOutRequest::new(Opcode::AlterGroup, operation, name);
        self.fan_out(request, &broker_names(&found), |fbb| {
            let name = Some(fbb.create_string(name));
            let settings = Some(settings.write(fbb, spec.explicit_fields, stamp));
            wire::AlterGroup::create(fbb, &wire::AlterGroupArgs { name, settings, split: None })
        })
        .await?;
        Ok(())
    }

    /// Deletes a group on every broker, with its offsets and the messages that wait for another
    /// attempt. Its dead letters stay.
    pub async fn delete_group(&self, group: &str) -> Result<()> {
        let operation = "delete group";
        let found = self.group_on_brokers(operation, group).await?;
        let change = new_change_id();
        let request = FanOutRequest::new(Opcode::DeleteGroup, operation, group);
        self.fan_out(request, &broker_names(&found), |fbb| {
            let name = Some(fbb.create_string(group));
            wire::DeleteGroup::create(fbb, &wire::DeleteGroupArgs { name, change })
        })
        .await?;
        Ok(())
    }

    /// Moves a group's committed offsets in every topic that it consumes, as
    /// [`Admin::reset_offsets`] does in one. These are the topics that its members subscribe to,
    /// and those where it committed or popped.
    ///
    /// The group's retry topic keeps its offsets, as in RocketMQ: failed messages are redelivered,
    /// also after a reset to the last message. To skip those that the retry topic has so far, call
    /// [`Admin::reset_offsets`] with the topic `%RETRY%group`. Messages that wait for their next
    /// attempt are redelivered even then.
    pub async fn reset_group(&self, group: &str, to: ResetTo) -> Result<Vec<(Queue, u64)>> {
        let retry_topic = names::retry_topic(group);
        let mut topics = self.consumed_topics(group).await?;
        topics.remove(retry_topic.as_str());
        if let ResetTo::Offset(offset) = to {
            for topic in &topics {
                self.check_offset_exists(topic, offset, |_, _| true).await?;
            }
        }
        let mut reset = Vec::new();
        for topic in &topics {
            reset.extend(self.reset_offsets(group, topic, to).await?);
        }
        reset.sort();
        Ok(reset)
    }

    /// Moves a group's committed offsets in a topic, forwards or backwards. Members that own its
    /// queues continue from there at once, and their commits of earlier deliveries no longer count.
    /// An offset beyond the end of every queue is an error of kind [`ErrorKind::Invalid`]. Otherwise
    /// each queue gets the nearest offset that it has. Returns the new offset of each queue.
    pub async fn reset_offsets(
        &self,
        group: &str,
        topic: &str,
        to: ResetTo,
    ) -> Result<Vec<(Queue, u64)>> {
        self.reset_matching_queues(group, topic, to, |_, _| true).await
    }

    /// Like [`Admin::reset_offsets`], for some queues of one topic.
    pub async fn reset_queues(
        &self,
        group: &str,
        queues: &[Queue],
        to: ResetTo,
    ) -> Result<Vec<(Queue, u64)>> {
        let operation = "reset offsets";
        let Some(topic) = queues.first().map(|queue| Arc::clone(&queue.topic)) else {
            return Err(Error::invalid(operation, "no queue is given").on(group));
        };
        if let Some(other) = queues.iter().find(|queue| queue.topic != topic) {
            let text =
                format!("all queues must belong to one topic, not to {topic} and {}", other.topic);
            return Err(Error::invalid(operation, text).on(group));
        }
        let chosen = |broker: &str, id: u32| {
            queues.iter().any(|queue| &*queue.broker == broker && queue.id == id)
        };
        let reset = self.reset_matching_queues(group, &topic, to, chosen).await?;
        let missing = queues.iter().find(|queue| !reset.iter().any(|(done, _)| done == *queue));
        match missing {
            Some(queue) => {
                let text = "the topic has no such queue";
                Err(Error::new(ErrorKind::NotFound, operation, text).on(queue.to_string()))
            }
            None => Ok(reset),
        }
    }

    async fn reset_matching_queues(
        &self,
        group: &str,
        topic: &str,
        to: ResetTo,
        chosen: impl Fn(&str, u32) -> bool,
    ) -> Result<Vec<(Queue, u64)>> {
        let mut reset = BTreeMap::new();
        let mut deadline = None;
        let mut parents_max = 0;
        loop {
            let result = self
                .reset_remaining_queues(group, topic, to, &chosen, parents_max, &mut reset)
                .await;
            if let Ok(Some(parents)) = result {
                // Consumers must find a parent reset before they get its child's first messages.
                if !reset.is_empty() && !matches!(to, ResetTo::Last) {
                    tokio::time::sleep(OPEN_CHILD_LEASE).await;
                }
                parents_max = parents;
            } else if !may_be_moving(&result) || !self.rpc().back_off_for_move(&mut deadline).await
            {
                return result.map(|_| reset.into_iter().collect());
            }
        }
    }

    /// Fails if an offset is beyond the end of all chosen queues: such a reset would skip every message.
    async fn check_offset_exists(
        &self,
        topic: &str,
        offset: u64,
        chosen: impl Fn(&str, u32) -> bool,
    ) -> Result<()> {
        let queues = self.topic_stats(topic).await?;
        let queues = queues.iter().filter(|it| chosen(&it.queue.broker, it.queue.id));
        match queues.map(|it| it.max_offset).max() {
            Some(end) if offset > end => {
                let text = format!(
                    "offset {offset} is beyond the end, which is {end}: reset to the last message \
                     to skip all"
                );
                Err(Error::invalid("reset offsets", text).on(topic))
            }
            _ => Ok(()),
        }
    }

    /// Creates a group on one broker, and returns its id there.
    async fn create_group_on(&self, broker: &str, group: &str) -> Result<u32> {
        let operation = "create group";
        let response =
            self.call_broker(broker, RequestHeader::new(Opcode::CreateGroup, operation), |fbb| {
                let name = Some(fbb.create_string(group));
                wire::CreateGroup::create(
                    fbb,
                    &wire::CreateGroupArgs { name, settings: None, declares: false },
                )
            });
        let response = response.await.map_err(|error| error.on(group))?;
        let id = response.read::<wire::GroupAnswer<'_>>(operation)?.group().map(|it| it.id());
        id.ok_or_else(|| Error::protocol(operation, "the response names no group"))
    }

    /// Resets the chosen queues that are not in `reset` and have at most `parents_max` parents, and adds
    /// them. Returns the least number of parents among the rest. Fails if a queue is switching brokers.
    async fn reset_remaining_queues(
        &self,
        group: &str,
        topic: &str,
        to: ResetTo,
        chosen: impl Fn(&str, u32) -> bool,
        parents_max: usize,
        reset: &mut BTreeMap<Queue, u64>,
    ) -> Result<Option<usize>> {
        let operation = "reset offsets";
        let route = self.route_with_online_queues(operation, topic).await?;
        let on_brokers = self.group_on_brokers(operation, group).await?;
        let rpc = self.rpc();
        let closed =
            || Error::from_status(operation, Status::NotReady).on(format!("{group} on {topic}"));
        let is_closed = |status| status == Status::NotReady.code();
        for master in route.masters() {
            let on = on_brokers.iter().find(|on| on.broker.broker == *master.broker);
            let mut by_shard: HashMap<u16, Vec<u32>> = HashMap::new();
            let is_remaining = |it: &Queue| {
                chosen(&it.broker, it.id)
                    && !reset.contains_key(it)
                    && route.parents_of(it).len() <= parents_max
            };
            for queue in route.queues_on(master).filter(is_remaining).map(|it| it.number_on_host())
            {
                by_shard.entry(master.shard_of(queue)).or_default().push(queue);
            }
            for (shard, queues) in by_shard {
                let topic_id = master.topic_id;
                let group_id = match on {
                    Some(on) => on.group_id,
                    None => self.create_group_on(&master.broker, group).await?,
                };
                let offsets: Vec<(u32, u64)> = match to.offset_or_timestamp() {
                    Ok(offset) => {
                        let queue_ids: Vec<_> =
                            queues.iter().map(|queue| (topic_id, *queue)).collect();
                        let known =
                            rpc.query_offsets(&master.broker, shard, group_id, &queue_ids).await?;
                        if known.iter().any(|it| is_closed(it.status())) {
                            return Err(closed());
                        }
                        if known.iter().any(|it| offset > it.max_offset()) {
                            self.check_offset_exists(topic, offset, &chosen).await?;
                        }
                        let nearest = |known: &offsets::QueueOffsets| {
                            let min = known.min_offset();
                            let max = known.max_offset();
                            (known.queue(), offset.clamp(min, max.max(min)))
                        };
                        known.iter().map(nearest).collect()
                    }
                    Err(at_ms) => {
                        let at: Vec<_> =
                            queues.iter().map(|queue| (topic_id, *queue, at_ms)).collect();
                        let found = rpc.search_offsets(&master.broker, shard, &at).await?;
                        if found.iter().any(|it| is_closed(it.status())) {
                            return Err(closed());
                        }
                        found.iter().map(|found| (found.queue(), found.offset())).collect()
                    }
                };
                let entries: Vec<offsets::CommitEntry> = offsets
                    .iter()
                    .map(|(queue, to)| {
                        offsets::CommitEntry::new(master.topic_id, *queue, *to, 0, 0, 0)
                    })
                    .collect();
                self.reset_on_shard(&master.broker, shard, group_id, &entries)
                    .await
                    .map_err(|error| error.on(format!("{group} on {topic}/{}", master.broker)))?;
                let named = |(number, offset)| {
                    Some((route.queue_by_host_number(&master.broker, number)?, offset))
                };
                reset.extend(offsets.into_iter().filter_map(named));
            }
        }
        let rest = route.queues().into_iter().filter(|it| chosen(&it.broker, it.id));
        Ok(rest.map(|it| route.parents_of(&it).len()).filter(|it| *it > parents_max).min())
    }

    async fn reset_on_shard(
        &self,
        broker: &str,
        shard: u16,
        group: u32,
        entries: &[offsets::CommitEntry],
    ) -> Result<()> {
        let operation = "reset offsets";
        let request = RequestHeader::new(Opcode::ResetOffsets, operation).shard(shard);
        let response = self.call_broker(broker, request, |fbb| {
            let entries = Some(fbb.create_vector(entries));
            offsets::ResetOffsets::create(fbb, &offsets::ResetOffsetsArgs { group, entries })
        });
        let response = response.await?;
        let table = response.read::<offsets::CommitOffsetsAnswer<'_>>(operation)?;
        let mut statuses = table.entries().into_iter().flatten().map(|entry| entry.status());
        match statuses.find(|status| *status != 0) {
            Some(status) => Err(Error::from_status(operation, Status::from_code(status))),
            None => Ok(()),
        }
    }
}

/// Id of a member as text.
pub(super) fn format_member_id(high: u64, low: u64) -> String {
    uuid::Uuid::from_u64_pair(high, low).hyphenated().to_string()
}

fn read_filter(kind: u8, expression: Option<&str>) -> Filter {
    let expression = expression.unwrap_or("*");
    match FilterKind(kind) {
        FilterKind::Sql92 => Filter::sql(expression),
        _ => Filter::tags(expression),
    }
}

/// A filter expression for display.
pub(super) fn filter_text(kind: u8, expression: Option<&str>) -> String {
    read_filter(kind, expression).expression()
}

fn read_member(member: &wire::GroupMember<'_>) -> MemberOnBroker {
    let subscriptions = member.subscriptions().into_iter().flatten().map(|subscription| {
        let filter = read_filter(subscription.kind(), subscription.expression());
        (subscription.topic().unwrap_or_default().to_owned(), filter)
    });
    let queues = member.queues().into_iter().flatten();
    MemberOnBroker {
        id: (member.member_high(), member.member_low()),
        client: member.client().unwrap_or_default().to_owned(),
        subscriptions: subscriptions.collect(),
        owned_queues: queues
            .map(|queue| (queue.topic(), queue.queue(), queue.generation()))
            .collect(),
        idle: Duration::from_millis(member.idle_ms()),
        blocked_bytes: member.blocked_bytes(),
        longest_running_message: member.running_topic().filter(|_| member.running_ms() > 0).map(
            |topic| {
                let lasts = Duration::from_millis(member.running_ms());
                (topic.to_owned(), member.running_queue(), member.running_offset(), lasts)
            },
        ),
    }
}
