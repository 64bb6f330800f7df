//! Requests of administrators: topics, figures of queues, and draining the broker.

use crate::context::Context;
use crate::context::checks::unknown_topic;
use crate::definition::Alteration;
use crate::format::Format;
use crate::peer::{Change, Origin, TopicSettings};
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{Memory, Outbox};
use crate::state::registry::{Group, Topic};
use crate::topics::changes::Changes;
use crate::topics::deletions::DeletionRequest;
use crate::topics::fields::merged_fields;
use ringmq_access::Resource;
use ringmq_schema::admin::{
    self, AlterTopic, CreateTopic, DeleteTopic, DescribeTopic, DrainBroker, ListTopics,
    ListTopicsAnswer, ListTopicsAnswerArgs, QueryQueues, QueryQueuesAnswer, QueryQueuesAnswerArgs,
    QueueStat, TopicAnswer, TopicAnswerArgs, TopicArgs,
};
use ringmq_schema::entries::Scope;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::latest::{read_permission, write_permission};
use ringmq_schema::layout::{Layout, PERMISSION_FIXED};
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::{limits, names};

type Fbb = FlatBufferBuilder<'static>;

pub(crate) fn write_group(fbb: &mut Fbb, group: &Group) -> WIPOffset<admin::Group<'static>> {
    let name = Some(fbb.create_string(&group.name));
    let settings = Some(group.settings.write(fbb));
    let args = admin::GroupArgs { name, id: group.id, version: group.version, settings };
    admin::Group::create(fbb, &args)
}

pub(super) fn write_topic(
    fbb: &mut Fbb,
    id: u32,
    version: u64,
    settings: &TopicSettings,
) -> WIPOffset<admin::Topic<'static>> {
    let name = Some(fbb.create_string(&settings.name));
    let layout = settings.layout.as_ref().map(|layout| fbb.create_vector(&layout.to_bytes()));
    let fixed = if layout.is_some() { PERMISSION_FIXED } else { 0 };
    let args = TopicArgs {
        name,
        layout,
        places: settings.places().write(fbb),
        id,
        version,
        read_queues: settings.read_queues,
        write_queues: settings.write_queues,
        permission: write_permission(settings.permission, settings.latest_per_key) | fixed,
        message_type: admin::MessageType(settings.message_type),
        retention_ms: settings.retention_ms,
        retention_bytes: settings.retention_bytes,
        flush: settings.flush,
        closes_from: settings.closes_from,
        latest_per_key: settings.latest_per_key,
        max_send_rate: Some(settings.send_rate).filter(|rate| *rate > 0),
        max_consume_rate: Some(settings.consume_rate).filter(|rate| *rate > 0),
        ..TopicArgs::default()
    };
    admin::Topic::create(fbb, &args)
}

/// Reads the settings of a topic. The caller checks the name.
pub(super) fn read_topic(topic: &admin::Topic<'_>) -> Result<TopicSettings, Refuse> {
    let name = topic.name();
    let most = limits::QUEUES_PER_TOPIC_MAX;
    let (read_queues, write_queues) = (topic.read_queues(), topic.write_queues());
    let layout = topic.layout().map(|bytes| Layout::from_bytes(bytes.bytes())).transpose();
    let layout =
        layout.map_err(|error| refuse(Status::BadRequest, format!("topic {name}: {error}")))?;
    // A broker outside the layout has no queues.
    let allowed = u32::from(layout.is_none())..=most;
    if !allowed.contains(&read_queues) || !allowed.contains(&write_queues) {
        let text = format!(
            "topic {name}: {read_queues} read and {write_queues} write queues; 1 to {most} are allowed"
        );
        return Err(refuse(Status::BadRequest, text));
    }
    let closes_from = topic.closes_from();
    if closes_from > 0 && !(write_queues..read_queues).contains(&closes_from) {
        let text = format!(
            "topic {name}: queues from {closes_from} on cannot be closed, it has {write_queues} write and {read_queues} read queues"
        );
        return Err(refuse(Status::BadRequest, text));
    }
    let (message_type, flush) = (topic.message_type().0, topic.flush());
    let permission = read_permission(topic);
    if message_type > admin::MessageType::ENUM_MAX || permission & !6 != 0 || flush > 2 {
        let text = format!("topic {name}: unknown permission, message type or flush mode");
        return Err(refuse(Status::BadRequest, text));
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
        closes_from,
        latest_per_key: topic.latest_per_key(),
        layout,
        moves: None,
        send_rate: topic.max_send_rate().unwrap_or(0),
        consume_rate: topic.max_consume_rate().unwrap_or(0),
    })
}

fn bad_name(error: names::NameError) -> Refuse {
    refuse(Status::BadName, error.to_string())
}

/// Checks a change of a group's own topic. The broker relies on its settings, so only the retention
/// may change.
fn check_own_topic(present: &TopicSettings, wanted: &TopicSettings) -> Handled {
    let name = &present.name;
    let allowed = TopicSettings {
        retention_ms: wanted.retention_ms,
        retention_bytes: wanted.retention_bytes,
        ..present.clone()
    };
    if names::group_of(name).is_none() || allowed == *wanted {
        return Ok(());
    }
    let text = format!("topic {name} belongs to its group: only its retention can be changed");
    Err(refuse(Status::BadRequest, text))
}

/// Names the settings of a topic that are not as wanted, as in `write queues 16 (not 8)`.
fn differences(found: &TopicSettings, wanted: &TopicSettings) -> String {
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
    let keeps = |settings: &TopicSettings| if settings.latest_per_key { "on" } else { "off" };
    let all = [
        ("read queues", found.open_queues().to_string(), wanted.open_queues().to_string()),
        ("write queues", found.write_queues.to_string(), wanted.write_queues.to_string()),
        ("message type", type_name(found), type_name(wanted)),
        ("permission", permission(found).to_owned(), permission(wanted).to_owned()),
        ("latest per key", keeps(found).to_owned(), keeps(wanted).to_owned()),
        ("max send rate", found.send_rate.to_string(), wanted.send_rate.to_string()),
        ("max consume rate", found.consume_rate.to_string(), wanted.consume_rate.to_string()),
    ];
    let different = all.iter().filter(|(_, found, wanted)| found != wanted);
    let named: Vec<String> =
        different.map(|(what, found, wanted)| format!("{what} {found} (not {wanted})")).collect();
    if named.is_empty() { "another retention or flush mode".to_owned() } else { named.join(", ") }
}

impl Changes {
    pub(crate) fn create_topic<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<CreateTopic<'_>>(table)?.topic();
        names::check_new_topic(request.name()).map_err(bad_name)?;
        let settings = read_topic(&request)?;
        let (stamp, shared) = (request.change(), request.shared());
        self.check_home(cx)?;
        cx.check_unstaged(&settings.name)?;
        if let Some(layout) = settings.layout {
            return self.fix_topic(cx, asker, &settings.name, layout, out);
        }
        if let Some(topic) = cx.state.registry.topic_named(&settings.name) {
            let mut settings = topic.settings.with_request(&request, Status::TopicExists)?;
            // An older client names compaction also when it is off.
            settings.latest_per_key &= request.named().is_some() || request.latest_per_key();
            if topic.settings != settings {
                let text = differences(&topic.settings, &settings);
                let text = format!("topic {} exists with {text}: alter it instead", settings.name);
                return Err(refuse(Status::TopicExists, text));
            }
            let Topic { id, version, .. } = *topic;
            if shared && !topic.origin.everywhere {
                // So far the topic was on some brokers only. From here on it belongs on all.
                let present = topic.definition();
                let stamp = cx.command_stamp(stamp, &present);
                let spread = present.spread(stamp, &cx.config);
                return self.define_topic(cx, id, spread, Some(asker), out);
            }
            self.check_confirmed(&settings.name)?;
            cx.answer_topic(asker, id, version, &settings, out);
            return Ok(());
        }
        if cx.state.registry.is_drained() {
            let text =
                format!("broker {} is being drained: it accepts no new topics", cx.config.broker);
            return Err(refuse(Status::NotWritable, text));
        }
        cx.check_topic_fits(&settings)?;
        cx.check_topic_limit(&settings.name)?;
        let id = cx.state.registry.next_topic_id();
        let life = cx.new_life(false, &settings.name, stamp);
        // Without a stamp, no setting takes part in a merge.
        let changed = if shared && request.provisional() { 0 } else { life };
        let origin = Origin { life, changed, everywhere: shared, own: !shared };
        let change = Change::Topic { id, settings };
        cx.check_format(change.format())?;
        self.change(cx, origin, change, Some(asker), out);
        Ok(())
    }

    pub(crate) fn alter_topic<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<AlterTopic<'_>>(table)?.topic();
        names::check_altered_topic(request.name()).map_err(bad_name)?;
        let settings = read_topic(&request)?;
        let (stamp, shared) = (request.change(), request.shared());
        self.check_home_for_relief(cx)?;
        cx.check_unstaged(&settings.name)?;
        if let Some(layout) = settings.layout {
            return self.fix_topic(cx, asker, &settings.name, layout, out);
        }
        let topic = find_topic(cx, &settings.name)?;
        let settings = topic.settings.with_request(&request, Status::BadRequest)?;
        check_own_topic(&topic.settings, &settings)?;
        if settings.latest_per_key && !topic.settings.latest_per_key {
            let text = format!(
                "topic {} is not compacted: compaction can only be enabled when a topic is created",
                settings.name
            );
            return Err(refuse(Status::BadRequest, text));
        }
        let queues = |settings: &TopicSettings| (settings.read_queues, settings.write_queues);
        if settings.latest_per_key && queues(&settings) != queues(&topic.settings) {
            let text = format!(
                "topic {} is compacted, and each key is bound to its queue: the number of queues \
                 cannot change",
                settings.name
            );
            return Err(refuse(Status::BadRequest, text));
        }
        if settings.read_queues < settings.write_queues {
            let text = format!(
                "topic {}: {} write queues but only {} can be read; read queues are lowered last",
                settings.name, settings.write_queues, settings.read_queues
            );
            return Err(refuse(Status::BadRequest, text));
        }
        if queues(&settings) != queues(&topic.settings) {
            check_queues(cx, &settings)?;
        }
        let id = topic.id;
        let present = topic.definition();
        let alteration = Alteration {
            settings,
            fields: merged_fields(&request)?,
            is_whole: request.named().is_none(),
            scope: if shared { Scope::Cluster } else { Scope::Broker },
            stamp: cx.command_stamp(stamp, &present),
        };
        let mut altered = present.altered(alteration, &cx.config);
        if !cx.may_write(Format::METADATA) {
            // After a restart, the other brokers take this command for a change of all fields.
            altered.renew_overrides();
        }
        self.define_topic(cx, id, altered, Some(asker), out)
    }

    /// Gives a topic its layout. The origin stays: other brokers adopt a layout whatever the stamps
    /// of their settings are.
    fn fix_topic<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        name: &str,
        layout: Layout,
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let Topic { id, version, origin, settings: present, .. } = find_topic(cx, name)?.clone();
        match &present.layout {
            Some(known) if *known == layout => {
                self.check_confirmed(name)?;
                cx.answer_topic(asker, id, version, &present, out);
            }
            Some(known) => {
                let text = format!("topic {name} is already fixed, with other queues: {known}");
                return Err(refuse(Status::TopicExists, text));
            }
            None => {
                cx.check_format(Format::OF_0_3)?;
                let settings = present.clone().fixed(layout, &cx.config.broker);
                check_own_topic(&present, &settings)?;
                check_queues(cx, &settings)?;
                self.change(cx, origin, Change::Topic { id, settings }, Some(asker), out);
            }
        }
        Ok(())
    }

    pub(crate) fn delete_topic<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<DeleteTopic<'_>>(table)?;
        self.check_home_for_relief(cx)?;
        cx.check_unstaged(request.name())?;
        let found = find_topic(cx, request.name()).map(drop);
        let deletion = DeletionRequest {
            is_group: false,
            name: request.name(),
            no_trash: request.no_trash(),
            change: request.change(),
        };
        self.delete(cx, deletion, asker, out);
        found
    }

    pub(crate) fn describe_topic<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<DescribeTopic<'_>>(table)?;
        self.check_agreement()?;
        let topic = find_topic(cx, request.name())?.clone();
        cx.answer_topic(asker, topic.id, topic.version, &topic.settings, out);
        Ok(())
    }

    pub(crate) fn list_topics<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<ListTopics<'_>>(table)?;
        self.check_agreement()?;
        let prefix = request.prefix().unwrap_or_default();
        let topics = cx.state.registry.topics_by_name(prefix);
        let shown = topics.filter(|topic| cx.shows(Resource::of_topic(&topic.settings.name)));
        let topics: Vec<_> = shown.cloned().collect();
        cx.answer(asker, out, |fbb| {
            let topics: Vec<_> =
                topics.iter().map(|t| write_topic(fbb, t.id, t.version, &t.settings)).collect();
            let topics = Some(fbb.create_vector(&topics));
            ListTopicsAnswer::create(fbb, &ListTopicsAnswerArgs { topics })
        });
        Ok(())
    }

    pub(crate) fn drain_broker<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<DrainBroker<'_>>(table)?;
        let drained = request.drained();
        cx.catch_up.is_retired = drained && request.retired();
        self.check_home_for_relief(cx)?;
        if drained == cx.state.registry.is_drained() {
            cx.done(asker, out);
        } else {
            self.change(cx, Origin::default(), Change::Drained(drained), Some(asker), out);
        }
        Ok(())
    }
}

impl<M: Memory> Context<M> {
    /// Checks that the broker may have one more topic, with its queues. Those that are being created count.
    pub(crate) fn check_topic_fits(&self, settings: &TopicSettings) -> Handled {
        let (most, registry) = (self.config.topics, &self.state.registry);
        let staged = registry.staged_topics().filter(|it| *it != settings.name).count();
        if registry.topics().len() + staged >= most {
            let text = format!("there are {most} topics, the most allowed (max_topics)");
            return Err(refuse(Status::TooMany, text));
        }
        check_queues(self, settings)
    }

    pub(super) fn answer_topic(
        &mut self,
        asker: ReplyTo,
        id: u32,
        version: u64,
        settings: &TopicSettings,
        out: &mut Outbox<M::Block>,
    ) {
        self.answer(asker, out, |fbb| {
            let topic = Some(write_topic(fbb, id, version, settings));
            TopicAnswer::create(fbb, &TopicAnswerArgs { topic })
        });
    }
}

/// Checks that the broker may have this topic's queues in addition to all others.
pub(crate) fn check_queues<M: Memory>(cx: &Context<M>, settings: &TopicSettings) -> Handled {
    let total = cx.state.registry.queue_count_with(settings);
    if total <= cx.config.queues {
        return Ok(());
    }
    let text = format!("{total} queues on this broker; at most {} are allowed", cx.config.queues);
    Err(refuse(Status::TooMany, text))
}

pub(crate) fn find_topic<'a, M: Memory>(
    cx: &'a Context<M>,
    name: &str,
) -> Result<&'a Topic, Refuse> {
    names::check_topic(name).map_err(bad_name)?;
    cx.state.registry.topic_named(name).ok_or_else(|| {
        let text = format!("there is no topic {name} on broker {}", cx.config.broker);
        refuse(Status::UnknownTopic, text)
    })
}

pub(crate) fn query_queues<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let topic = read::<QueryQueues<'_>>(table)?.topic();
    let settings = &cx.state.registry.topic(topic).ok_or_else(|| unknown_topic(topic))?.settings;
    let shards = cx.config.shards;
    // A route can name a queue a moment before it opens here, and after it has left.
    let moving = settings.moves().map(|it| it.number + 1).max().unwrap_or(0);
    let stats: Vec<QueueStat> = (0..settings.read_queues.max(settings.write_queues).max(moving))
        .filter(|queue| shard_of_queue(topic, *queue, shards) == cx.config.shard)
        .map(|queue| match cx.state.queues.get(crate::peer::QueueId { topic, queue }) {
            Some(q) => QueueStat::new(queue, 0, q.min, q.visible, q.last_store_ms, q.bytes),
            None => QueueStat::new(queue, 0, 0, 0, 0, 0),
        })
        .collect();
    cx.answer(asker, out, |fbb| {
        let queues = Some(fbb.create_vector(&stats));
        QueryQueuesAnswer::create(fbb, &QueryQueuesAnswerArgs { queues })
    });
    Ok(())
}
