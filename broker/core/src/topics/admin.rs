//! Administrative requests: topics, queue statistics, and draining the broker.

use crate::context::ShardContext;
use crate::context::checks::unknown_topic;
use crate::definition::DefinitionUpdate;
use crate::interface::Outbox;
use crate::peer::{DefinitionOrigin, RegistryOp, TopicSettings};
use crate::request::{
    ReplyTo, RequestError, RequestResult, check_names_fields, parse_table, request_error,
};
use crate::state::registry::{RegisteredGroup, RegisteredTopic};
use crate::topics::changes::RegistryCoordinator;
use crate::topics::deletions::DeletionRequest;
use crate::topics::fields::merged_fields;
use ringmq_access::AclResource;
use ringmq_schema::admin::{
    self, AlterTopic, CreateTopic, DeleteTopic, DescribeTopic, DrainBroker, ListTopics,
    ListTopicsAnswer, ListTopicsAnswerArgs, QueryQueues, QueryQueuesAnswer, QueryQueuesAnswerArgs,
    QueueJump, QueueStat, TopicAnswer, TopicAnswerArgs, TopicArgs,
};
use ringmq_schema::entries::EntryScope;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::layout::{LayoutError, TopicLayout};
use ringmq_schema::ordering_layout::OrderingLayout;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::{limits, names};

type TableBuilder = FlatBufferBuilder<'static>;

pub(crate) fn write_group(
    fbb: &mut TableBuilder,
    group: &RegisteredGroup,
) -> WIPOffset<admin::Group<'static>> {
    let name = Some(fbb.create_string(&group.name));
    let settings = Some(group.settings.encode(fbb));
    let split = group.settings.split.as_ref().map(|split| split.write(fbb));
    let args = admin::GroupArgs { name, id: group.id, version: group.version, settings, split };
    admin::Group::create(fbb, &args)
}

pub(super) fn write_topic(
    fbb: &mut TableBuilder,
    id: u32,
    version: u64,
    settings: &TopicSettings,
) -> WIPOffset<admin::Topic<'static>> {
    let name = Some(fbb.create_string(&settings.name));
    let layout = settings.layout.as_ref().map(|layout| fbb.create_vector(&layout.to_bytes()));
    let growths = settings.layout.as_ref().and_then(TopicLayout::growths_to_bytes);
    let args = TopicArgs {
        name,
        layout,
        growths: growths.map(|bytes| fbb.create_vector(&bytes)),
        ordering_layout: settings
            .ordering_layout
            .as_ref()
            .map(|it| fbb.create_vector(&it.to_bytes())),
        places: settings.places().write(fbb),
        id,
        version,
        read_queues: settings.read_queues,
        write_queues: settings.write_queues,
        permission: settings.permission,
        message_type: admin::MessageType(settings.message_type),
        retention_ms: settings.retention_ms,
        retention_bytes: settings.retention_bytes,
        flush: settings.flush,
        closes_from: settings.first_closing_queue,
        latest_per_key: settings.latest_per_key,
        max_send_rate: Some(settings.send_rate).filter(|rate| *rate > 0),
        max_consume_rate: Some(settings.consume_rate).filter(|rate| *rate > 0),
        ..TopicArgs::default()
    };
    admin::Topic::create(fbb, &args)
}

/// Reads the settings of a topic. The caller checks the name.
pub(super) fn read_topic(topic: &admin::Topic<'_>) -> Result<TopicSettings, RequestError> {
    let name = topic.name();
    let max = limits::QUEUES_PER_TOPIC_MAX;
    let read_queues = topic.read_queues();
    let write_queues = topic.write_queues();
    let invalid =
        |error: LayoutError| request_error(Status::BadRequest, format!("topic {name}: {error}"));
    let layout = topic.layout().map(|bytes| TopicLayout::from_bytes(bytes.bytes()));
    let layout = layout.transpose().map_err(invalid)?;
    let ordering = topic.ordering_layout().map(|bytes| OrderingLayout::from_bytes(bytes.bytes()));
    // A broker outside the layout has no queues.
    let allowed = u32::from(layout.is_none())..=max;
    if !allowed.contains(&read_queues) || !allowed.contains(&write_queues) {
        let text = format!(
            "topic {name}: {read_queues} read and {write_queues} write queues; 1 to {max} are allowed"
        );
        return Err(request_error(Status::BadRequest, text));
    }
    let closes_from = topic.closes_from();
    if closes_from > 0 && !(write_queues..read_queues).contains(&closes_from) {
        let text = format!(
            "topic {name}: queues from {closes_from} on cannot be closed, it has {write_queues} write and {read_queues} read queues"
        );
        return Err(request_error(Status::BadRequest, text));
    }
    let message_type = topic.message_type().0;
    let flush = topic.flush();
    // Peers of 0.5.0 also mark compacted and fixed topics in the permission.
    let marks = u8::from(topic.latest_per_key()) | u8::from(topic.layout().is_some()) << 3;
    let permission = topic.permission() & !marks;
    if message_type > admin::MessageType::ENUM_MAX || permission & !6 != 0 || flush > 2 {
        let text = format!("topic {name}: unknown permission, message type or flush mode");
        return Err(request_error(Status::BadRequest, text));
    }
    Ok(TopicSettings {
        name: name.to_owned(),
        read_queues,
        write_queues,
        permission,
        message_type,
        retention_ms: topic.retention_ms(),
        retention_bytes: topic.retention_bytes(),
        flush,
        first_closing_queue: closes_from,
        latest_per_key: topic.latest_per_key(),
        layout,
        ordering_layout: ordering.transpose().map_err(invalid)?,
        moves: None,
        send_rate: topic.max_send_rate().unwrap_or(0),
        consume_rate: topic.max_consume_rate().unwrap_or(0),
    })
}

fn bad_name_error(error: names::NameError) -> RequestError {
    request_error(Status::BadName, error.to_string())
}

/// Checks a change of a topic that belongs to a consumer group. The broker relies on its settings,
/// so only the retention may change.
fn check_group_topic_change(current: &TopicSettings, requested: &TopicSettings) -> RequestResult {
    let name = &current.name;
    let allowed = TopicSettings {
        retention_ms: requested.retention_ms,
        retention_bytes: requested.retention_bytes,
        ..current.clone()
    };
    if names::owning_group(name).is_none() || allowed == *requested {
        return Ok(());
    }
    let text = format!("topic {name} belongs to its group: only its retention can be changed");
    Err(request_error(Status::BadRequest, text))
}

/// Describes the topic settings that differ from the requested ones, as in `write queues 16 (not
/// 8)`.
fn describe_differences(found: &TopicSettings, requested: &TopicSettings) -> String {
    let type_name = |settings: &TopicSettings| {
        let name = admin::MessageType(settings.message_type).variant_name();
        name.unwrap_or("?").to_ascii_lowercase()
    };
    let permission = |settings: &TopicSettings| match settings.permission {
        6 => "read and write",
        4 => "read only",
        2 => "write only",
        _ => "none",
    };
    let compaction = |settings: &TopicSettings| if settings.latest_per_key { "on" } else { "off" };
    let all = [
        (
            "read queues",
            found.non_closing_queue_count().to_string(),
            requested.non_closing_queue_count().to_string(),
        ),
        ("write queues", found.write_queues.to_string(), requested.write_queues.to_string()),
        ("message type", type_name(found), type_name(requested)),
        ("permission", permission(found).to_owned(), permission(requested).to_owned()),
        ("latest per key", compaction(found).to_owned(), compaction(requested).to_owned()),
        ("max send rate", found.send_rate.to_string(), requested.send_rate.to_string()),
        ("max consume rate", found.consume_rate.to_string(), requested.consume_rate.to_string()),
    ];
    let different = all.iter().filter(|(_, found, requested)| found != requested);
    let named: Vec<String> = different
        .map(|(setting, found, requested)| format!("{setting} {found} (not {requested})"))
        .collect();
    if named.is_empty() { "another retention or flush mode".to_owned() } else { named.join(", ") }
}

impl RegistryCoordinator {
    pub(crate) fn create_topic(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<CreateTopic<'_>>(table)?.topic();
        names::check_new_topic(request.name()).map_err(bad_name_error)?;
        let mut settings = read_topic(&request)?;
        // Finalizing the upgrade gives it to the topic.
        settings.ordering_layout.take_if(|_| !cx.is_finalized());
        let stamp = request.change();
        let shared = request.shared();
        self.check_can_change(cx)?;
        cx.check_no_change_in_progress(&settings.name)?;
        if let Some(layout) = settings.layout {
            return self.set_fixed_layout(cx, reply_to, &settings.name, layout, out);
        }
        if let Some(topic) = cx.state.registry.topic_named(&settings.name) {
            let mut settings = topic.settings.with_request(&request, Status::TopicExists)?;
            // Without `named`, a create specifies compaction even when it is off.
            settings.latest_per_key &= request.named().is_some() || request.latest_per_key();
            if topic.settings != settings {
                let text = describe_differences(&topic.settings, &settings);
                let text = format!("topic {} exists with {text}: alter it instead", settings.name);
                return Err(request_error(Status::TopicExists, text));
            }
            let RegisteredTopic { id, version, .. } = *topic;
            if shared && !topic.origin.is_cluster_wide {
                // So far the topic was on some brokers only. From here on it belongs on all.
                let current = topic.definition();
                let stamp = cx.command_stamp(stamp, &current);
                let spread = current.to_cluster_wide(stamp, &cx.config);
                return self.define_topic(cx, id, spread, Some(reply_to), out);
            }
            self.check_confirmed_by_all_shards(&settings.name)?;
            cx.respond_with_topic(reply_to, id, version, &settings, out);
            return Ok(());
        }
        if cx.state.registry.is_drained() {
            let text =
                format!("broker {} is being drained: it accepts no new topics", cx.config.broker);
            return Err(request_error(Status::NotWritable, text));
        }
        cx.check_topic_fits(&settings)?;
        cx.check_topic_limit(&settings.name)?;
        let id = cx.state.registry.next_topic_id();
        let life = cx.new_creation_stamp(false, &settings.name, stamp);
        // Without a stamp, no setting takes part in a merge.
        let changed = if shared && request.provisional() { 0 } else { life };
        let origin = DefinitionOrigin {
            created_stamp: life,
            changed_stamp: changed,
            is_cluster_wide: shared,
            has_local_settings: !shared,
            is_declared: false,
        };
        self.submit_change(cx, origin, RegistryOp::Topic { id, settings }, Some(reply_to), out);
        Ok(())
    }

    pub(crate) fn alter_topic(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<AlterTopic<'_>>(table)?.topic();
        names::check_altered_topic(request.name()).map_err(bad_name_error)?;
        let settings = read_topic(&request)?;
        let stamp = request.change();
        let shared = request.shared();
        self.check_can_change_on_full_disk(cx)?;
        cx.check_no_change_in_progress(&settings.name)?;
        if let Some(layout) = settings.layout {
            return self.set_fixed_layout(cx, reply_to, &settings.name, layout, out);
        }
        let mut ordering_layout = settings.ordering_layout;
        // A request names the rates by having them, so `named` alone can be empty.
        let fields = merged_fields(&request)?;
        if let Some(layout) = ordering_layout.take_if(|_| fields.0 == 0) {
            return self.set_ordering_layout(cx, reply_to, &settings.name, layout, out);
        }
        check_names_fields(request.named())?;
        let topic = find_topic(cx, &settings.name)?;
        let mut settings = topic.settings.with_request(&request, Status::BadRequest)?;
        // Beside settings, a layout has the queues from before their change.
        if settings.layout.is_none() && settings.ordering_layout.is_none() && cx.is_finalized() {
            settings.ordering_layout = ordering_layout;
        }
        check_group_topic_change(&topic.settings, &settings)?;
        let is_fifo = |it: &TopicSettings| it.message_type == admin::MessageType::Fifo.0;
        if is_fifo(&settings) && !is_fifo(&topic.settings) {
            cx.check_may_be_fifo(&settings.name)?;
        }
        if settings.latest_per_key && !topic.settings.latest_per_key {
            let text = format!(
                "topic {} is not compacted: compaction can only be enabled when a topic is created",
                settings.name
            );
            return Err(request_error(Status::BadRequest, text));
        }
        let queues = |settings: &TopicSettings| (settings.read_queues, settings.write_queues);
        if settings.latest_per_key && queues(&settings) != queues(&topic.settings) {
            let text = format!(
                "topic {} is compacted, and each key is bound to its queue: the number of queues \
                 cannot change",
                settings.name
            );
            return Err(request_error(Status::BadRequest, text));
        }
        if settings.read_queues < settings.write_queues {
            let text = format!(
                "topic {}: {} write queues but only {} can be read; read queues are lowered last",
                settings.name, settings.write_queues, settings.read_queues
            );
            return Err(request_error(Status::BadRequest, text));
        }
        if queues(&settings) != queues(&topic.settings) {
            check_queue_limit(cx, &settings)?;
        }
        let id = topic.id;
        let current = topic.definition();
        let alteration = DefinitionUpdate {
            settings,
            fields,
            scope: if shared { EntryScope::Cluster } else { EntryScope::Broker },
            stamp: cx.command_stamp(stamp, &current),
        };
        let altered = current.with_update(alteration, &cx.config);
        self.define_topic(cx, id, altered, Some(reply_to), out)
    }

    /// Makes a topic fixed, with this queue layout. The origin stays: other brokers adopt a layout
    /// whatever the stamps of their settings are.
    fn set_fixed_layout(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        name: &str,
        layout: TopicLayout,
        out: &mut Outbox,
    ) -> RequestResult {
        let RegisteredTopic { id, version, origin, settings: current, .. } =
            find_topic(cx, name)?.clone();
        match &current.layout {
            Some(known) if known.has_same_queues(&layout) => {
                self.check_confirmed_by_all_shards(name)?;
                cx.respond_with_topic(reply_to, id, version, &current, out);
            }
            Some(known) => {
                let text = format!("topic {name} is already fixed, with other queues: {known}");
                return Err(request_error(Status::TopicExists, text));
            }
            None => {
                let settings = current.clone().with_layout(layout, &cx.config.broker);
                check_group_topic_change(&current, &settings)?;
                check_queue_limit(cx, &settings)?;
                self.submit_change(
                    cx,
                    origin,
                    RegistryOp::Topic { id, settings },
                    Some(reply_to),
                    out,
                );
            }
        }
        Ok(())
    }

    /// Gives a topic the layout of its message groups, unless it has a greater one, or is fixed without one.
    /// Before the upgrade is finalized, the broker cannot store it, and gets it from the others later.
    fn set_ordering_layout(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        name: &str,
        layout: OrderingLayout,
        out: &mut Outbox,
    ) -> RequestResult {
        let RegisteredTopic { id, version, origin, settings: current, .. } =
            find_topic(cx, name)?.clone();
        let known = current.ordering_layout.as_ref();
        let is_adopted = known.map_or(current.layout.is_none(), |known| layout > *known);
        if !is_adopted || !cx.is_finalized() {
            self.check_confirmed_by_all_shards(name)?;
            cx.respond_with_topic(reply_to, id, version, &current, out);
            return Ok(());
        }
        let settings = TopicSettings { ordering_layout: Some(layout), ..current.clone() };
        check_group_topic_change(&current, &settings)?;
        self.submit_change(cx, origin, RegistryOp::Topic { id, settings }, Some(reply_to), out);
        Ok(())
    }

    pub(crate) fn delete_topic(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<DeleteTopic<'_>>(table)?;
        self.check_can_change_on_full_disk(cx)?;
        cx.check_no_change_in_progress(request.name())?;
        let found = find_topic(cx, request.name()).map(drop);
        let deletion = DeletionRequest {
            is_group: false,
            name: request.name(),
            no_trash: request.no_trash(),
            client_stamp: request.change(),
        };
        self.delete_on_user_request(cx, deletion, reply_to, out);
        found
    }

    pub(crate) fn describe_topic(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<DescribeTopic<'_>>(table)?;
        self.check_shards_synced()?;
        let topic = find_topic(cx, request.name())?.clone();
        cx.respond_with_topic(reply_to, topic.id, topic.version, &topic.settings, out);
        Ok(())
    }

    pub(crate) fn list_topics(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<ListTopics<'_>>(table)?;
        self.check_shards_synced()?;
        let prefix = request.prefix().unwrap_or_default();
        let topics = cx.state.registry.topics_with_prefix(prefix);
        let shown =
            topics.filter(|topic| cx.may_list(AclResource::for_topic(&topic.settings.name)));
        let topics: Vec<_> = shown.cloned().collect();
        cx.respond(reply_to, out, |fbb| {
            let topics: Vec<_> =
                topics.iter().map(|t| write_topic(fbb, t.id, t.version, &t.settings)).collect();
            let topics = Some(fbb.create_vector(&topics));
            ListTopicsAnswer::create(fbb, &ListTopicsAnswerArgs { topics })
        });
        Ok(())
    }

    pub(crate) fn drain_broker(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<DrainBroker<'_>>(table)?;
        let drained = request.drained();
        cx.catch_up.is_retired = drained && request.retired();
        self.check_can_change_on_full_disk(cx)?;
        if drained == cx.state.registry.is_drained() {
            cx.respond_ok(reply_to, out);
        } else {
            self.submit_change(
                cx,
                DefinitionOrigin::default(),
                RegistryOp::BrokerDrained(drained),
                Some(reply_to),
                out,
            );
        }
        Ok(())
    }
}

impl ShardContext {
    /// Checks that the broker may have one more topic, with its queues. Those that are being created count.
    pub(crate) fn check_topic_fits(&self, settings: &TopicSettings) -> RequestResult {
        let max = self.config.topics;
        let registry = &self.state.registry;
        let staged = registry.topics_being_created().filter(|it| *it != settings.name).count();
        if registry.topics().len() + staged >= max {
            let text = format!("there are {max} topics, the most allowed (max_topics)");
            return Err(request_error(Status::TooMany, text));
        }
        check_queue_limit(self, settings)
    }

    pub(super) fn respond_with_topic(
        &mut self,
        reply_to: ReplyTo,
        id: u32,
        version: u64,
        settings: &TopicSettings,
        out: &mut Outbox,
    ) {
        self.respond(reply_to, out, |fbb| {
            let topic = Some(write_topic(fbb, id, version, settings));
            TopicAnswer::create(fbb, &TopicAnswerArgs { topic })
        });
    }
}

/// Checks that the broker may have this topic's queues in addition to all others.
pub(crate) fn check_queue_limit(cx: &ShardContext, settings: &TopicSettings) -> RequestResult {
    let total = cx.state.registry.queue_count_with(settings);
    if total <= cx.config.queues {
        return Ok(());
    }
    let text = format!("{total} queues on this broker; at most {} are allowed", cx.config.queues);
    Err(request_error(Status::TooMany, text))
}

pub(crate) fn find_topic<'a>(
    cx: &'a ShardContext,
    name: &str,
) -> Result<&'a RegisteredTopic, RequestError> {
    names::check_topic(name).map_err(bad_name_error)?;
    cx.state.registry.topic_named(name).ok_or_else(|| {
        let text = format!("there is no topic {name} on broker {}", cx.config.broker);
        request_error(Status::UnknownTopic, text)
    })
}

pub(crate) fn query_queues(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let topic = parse_table::<QueryQueues<'_>>(table)?.topic();
    let settings = &cx.state.registry.topic(topic).ok_or_else(|| unknown_topic(topic))?.settings;
    let shards = cx.config.shards;
    // A route can name a queue a moment before it opens here, and after it has left.
    let moving = settings.moves().map(|it| it.local_queue_number + 1).max().unwrap_or(0);
    let stats: Vec<QueueStat> = (0..settings.read_queues.max(settings.write_queues).max(moving))
        .filter(|queue| shard_of_queue(topic, *queue, shards) == cx.config.shard)
        .map(|queue| match cx.state.queues.get(crate::peer::QueueId { topic, queue }) {
            Some(q) => {
                QueueStat::new(queue, 0, q.min_offset, q.visible_end, q.last_store_ms, q.bytes)
            }
            None => QueueStat::new(queue, 0, 0, 0, 0, 0),
        })
        .collect();
    let ids = stats.iter().map(|it| crate::peer::QueueId { topic, queue: it.queue() });
    let jumps = cx.state.queues.jump_ranges(ids).into_iter();
    let jumps = Vec::from_iter(jumps.map(|it| QueueJump::new(it.queue(), 0, it.from(), it.to())));
    cx.respond(reply_to, out, |fbb| {
        let (queues, jumps) = (Some(fbb.create_vector(&stats)), Some(fbb.create_vector(&jumps)));
        QueryQueuesAnswer::create(fbb, &QueryQueuesAnswerArgs { queues, jumps })
    });
    Ok(())
}
