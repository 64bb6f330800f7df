//! Requests to create, change, delete and show groups, and the topics that belong to a group.

use crate::context::ShardContext;
use crate::context::checks::PERM_READ;
use crate::definition::DefinitionUpdate;
use crate::groups::heartbeat::GroupCoordinator;
use crate::groups::settings::explicitly_set_fields;
use crate::interface::Outbox;
use crate::peer::{
    DefinitionOrigin, GroupSettings, PeerMessage, RegistryOp, TopicSettings, encode_member_id,
};
use crate::request::{
    ReplyTo, RequestError, RequestResult, check_names_fields, parse_table, push_response,
    request_error,
};
use crate::state::registry::RegisteredGroup;
use crate::state::tombstones::stamp_ms;
use crate::topics::admin::write_group;
use crate::topics::changes::RegistryCoordinator;
use crate::topics::deletions::DeletionRequest;
use ringmq_access::AclResource;
use ringmq_schema::admin::{
    self, AlterGroup, CreateGroup, DeleteGroup, DescribeGroup, DescribeGroupAnswer,
    DescribeGroupAnswerArgs, GroupAnswer, GroupAnswerArgs, GroupMember, GroupMemberArgs,
    LeftReason, ListGroups, ListGroupsAnswer, ListGroupsAnswerArgs, MemberQueue,
    MemberSubscription, MemberSubscriptionArgs,
};
use ringmq_schema::entries::EntryScope;
use ringmq_schema::error::Status;
use ringmq_schema::names;
use ringmq_schema::placement::HOME_SHARD;
use ringmq_schema::produce::Flush;

impl RegistryCoordinator {
    pub(crate) fn create_group(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<CreateGroup<'_>>(table)?;
        let name = request.name();
        names::check_group(name).map_err(|e| request_error(Status::BadName, e.to_string()))?;
        self.check_can_change(cx)?;
        cx.check_no_change_in_progress(name)?;
        let settings = read_settings(cx, name, request.settings())?;
        if let Some(group) = cx.state.registry.group_named(name) {
            // Applications repeat this at every start, and 0.5.0 has not recorded that they set the default.
            let settings =
                GroupSettings { limits_ordered: group.settings.limits_ordered, ..settings };
            if request.settings().is_some() && group.settings != settings {
                let text = format!("group {name} exists with other settings: alter it instead");
                return Err(request_error(Status::GroupExists, text));
            }
            self.check_confirmed_by_all_shards(name)?;
            cx.respond_with_group(reply_to, name, out);
            return Ok(());
        }
        cx.check_group_fits(name)?;
        cx.check_group_limit(name)?;
        let id = cx.state.registry.next_group_id();
        let mut stamp = request.settings().map_or(0, |table| table.change());
        if request.declares() && stamp_ms(stamp) > cx.now.wall_ms {
            // A client's clock that is ahead would make the group skip messages.
            stamp = 0;
        }
        let life = cx.new_creation_stamp(true, name, stamp);
        let origin = DefinitionOrigin {
            created_stamp: life,
            changed_stamp: life,
            is_cluster_wide: true,
            has_local_settings: false,
            is_declared: request.declares(),
        };
        let change = RegistryOp::Group { id, name: name.to_owned(), settings };
        cx.check_format_holds(&change)?;
        self.submit_change(cx, origin, change, Some(reply_to), out);
        Ok(())
    }

    pub(crate) fn alter_group(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<AlterGroup<'_>>(table)?;
        let name = request.name();
        self.check_can_change_on_full_disk(cx)?;
        cx.check_no_change_in_progress(name)?;
        if let Some(split) = request.split() {
            return self.step_split(cx, reply_to, name, split, out);
        }
        let group = find_group(cx, name)?;
        let id = group.id;
        let present = group.definition();
        let table = request.settings();
        check_names_fields(table.and_then(|table| table.named()))?;
        let update = DefinitionUpdate {
            settings: read_settings(cx, name, table)?,
            fields: explicitly_set_fields(table),
            scope: EntryScope::Cluster,
            stamp: cx.command_stamp(table.map_or(0, |table| table.change()), &present),
        };
        let mut altered = present.with_update(update, &cx.config);
        altered.origin.is_cluster_wide = true;
        self.define_group(cx, id, name, altered, Some(reply_to), out)
    }

    /// Creates a group that a shard needs, if it does not exist.
    pub(crate) fn ensure_group(&mut self, cx: &mut ShardContext, name: String, out: &mut Outbox) {
        if let Some(home) = self.home.as_mut().filter(|home| !home.are_shards_synced()) {
            home.defer_group_creation(name, cx.config.groups);
        } else {
            let life = cx.new_creation_stamp(true, &name, 0);
            self.create_group_unless_deleted(cx, name, life, out);
        }
    }

    /// Creates a group with default settings, unless it exists or this incarnation of it was
    /// deleted.
    pub(crate) fn create_group_unless_deleted(
        &mut self,
        cx: &mut ShardContext,
        name: String,
        incarnation: u64,
        out: &mut Outbox,
    ) {
        let registry = &cx.state.registry;
        if !registry.is_change_in_progress(&name)
            && registry.group_named(&name).is_none()
            && !registry.tombstones().is_deleted(true, &name, incarnation)
        {
            // Settings that somebody chose on another broker count as newer than these defaults.
            let origin =
                DefinitionOrigin { created_stamp: incarnation, ..DefinitionOrigin::default() };
            self.try_create_group(cx, name, GroupSettings::default(), origin, out);
        }
    }

    /// Creates a group's retry or dead-letter topic if it does not exist. If nothing happens here,
    /// the client that waits for it tries again.
    pub(crate) fn ensure_retry_or_dlq_topic(
        &mut self,
        cx: &mut ShardContext,
        group: u32,
        dead_letters: bool,
        out: &mut Outbox,
    ) {
        let Some(group) = cx.state.registry.group(group) else { return };
        let settings = cx.retry_or_dlq_topic_settings(&group.name, dead_letters);
        if !cx.state.registry.is_change_in_progress(&group.name) {
            self.ensure_topic(cx, settings, out);
        }
    }

    /// Creates the topic for abandoned transactions, when this broker first abandons one.
    pub(crate) fn ensure_abandoned_txn_topic(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let name = names::ABANDONED_TRANSACTIONS_TOPIC.to_owned();
        let settings = TopicSettings { name, ..cx.retry_or_dlq_topic_settings("", false) };
        self.ensure_topic(cx, settings, out);
    }

    pub(crate) fn ensure_topic(
        &mut self,
        cx: &mut ShardContext,
        settings: TopicSettings,
        out: &mut Outbox,
    ) {
        if cx.state.registry.is_change_in_progress(&settings.name)
            || cx.state.registry.topic_named(&settings.name).is_some()
            || cx.check_topic_fits(&settings).is_err()
            || self.check_can_change(cx).is_err()
        {
            return;
        }
        let id = cx.state.registry.next_topic_id();
        let life = cx.new_creation_stamp(false, &settings.name, 0);
        let origin = DefinitionOrigin { created_stamp: life, ..DefinitionOrigin::default() };
        self.submit_change(cx, origin, RegistryOp::Topic { id, settings }, None, out);
    }

    pub(crate) fn delete_group(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<DeleteGroup<'_>>(table)?;
        self.check_can_change_on_full_disk(cx)?;
        let name = request.name();
        let retry_topic = names::retry_topic(name);
        cx.check_no_change_in_progress(name)?;
        cx.check_no_change_in_progress(&retry_topic)?;
        cx.check_may_delete_group(name)?;
        let found = find_group(cx, name).map(drop);
        let deletion = DeletionRequest {
            is_group: true,
            name,
            no_trash: false,
            client_stamp: request.change(),
        };
        self.delete_on_user_request(cx, deletion, reply_to, out);
        found
    }
}

impl ShardContext {
    /// Checks that the broker may have one more group. Those that are being created count.
    pub(crate) fn check_group_fits(&self, name: &str) -> RequestResult {
        let max = self.config.groups;
        let registry = &self.state.registry;
        let staged = registry.groups_being_created().filter(|it| *it != name).count();
        if registry.groups().len() + staged >= max {
            let text = format!("there are {max} groups, the most allowed (max_groups)");
            return Err(request_error(Status::TooMany, text));
        }
        Ok(())
    }

    /// Settings of a group's retry topic or dead-letter topic: one queue on each shard, and only
    /// the broker writes to it.
    pub(crate) fn retry_or_dlq_topic_settings(
        &self,
        group: &str,
        dead_letters: bool,
    ) -> TopicSettings {
        TopicSettings {
            name: if dead_letters {
                names::dead_letter_topic(group)
            } else {
                names::retry_topic(group)
            },
            read_queues: u32::from(self.config.shards),
            write_queues: u32::from(self.config.shards),
            permission: PERM_READ,
            message_type: admin::MessageType::Unspecified.0,
            retention_ms: 0,
            retention_bytes: 0,
            // promise: at-least-once. The original message counts as consumed once this one is
            // stored.
            flush: Flush::Sync.0,
            first_closing_queue: 0,
            latest_per_key: false,
            layout: None,
            ordering_layout: None,
            moves: None,
            send_rate: 0,
            consume_rate: 0,
        }
    }

    /// Responds with a group, or without one if it was deleted meanwhile.
    pub(crate) fn respond_with_group(&mut self, reply_to: ReplyTo, name: &str, out: &mut Outbox) {
        let Some(group) = self.state.registry.group_named(name).cloned() else {
            self.respond(reply_to, out, |fbb| {
                GroupAnswer::create(fbb, &GroupAnswerArgs::default())
            });
            return;
        };
        self.respond(reply_to, out, |fbb| {
            let group = Some(write_group(fbb, &group));
            GroupAnswer::create(fbb, &GroupAnswerArgs { group })
        });
    }

    /// Asks the home shard to create a group.
    pub(super) fn request_group_creation(&mut self, name: &str, out: &mut Outbox) {
        let message = PeerMessage::EnsureGroup { name: name.to_owned() };
        self.send_to_shard(HOME_SHARD, message, out);
    }
}

/// The settings of a group, or the defaults, with the fields that a request names.
fn read_settings(
    cx: &ShardContext,
    name: &str,
    table: Option<admin::GroupSettings<'_>>,
) -> Result<GroupSettings, RequestError> {
    if table.and_then(|table| table.orderly()) == Some(true) {
        cx.check_may_be_orderly(name)?;
    }
    let present = cx.state.registry.group_named(name).map(|group| group.settings.clone());
    let mut settings = present
        .unwrap_or_default()
        .with_request(table, cx.config.delay_ms_max)
        .map_err(|reason| request_error(Status::BadRequest, format!("group {name}: {reason}")))?;
    // A deployment that names the default must keep working until the upgrade is finalized.
    settings.limits_ordered &= cx.is_finalized();
    Ok(settings)
}

pub(super) fn find_group<'a>(
    cx: &'a ShardContext,
    name: &str,
) -> Result<&'a RegisteredGroup, RequestError> {
    names::check_group(name).map_err(|e| request_error(Status::BadName, e.to_string()))?;
    cx.state.registry.group_named(name).ok_or_else(|| {
        let text = format!("there is no group {name} on broker {}", cx.config.broker);
        request_error(Status::UnknownGroup, text)
    })
}

pub(crate) fn list_groups(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<ListGroups<'_>>(table)?;
    let prefix = request.prefix().unwrap_or_default();
    let is_listed = |group: &&RegisteredGroup| {
        let is_kv_config = group.name.starts_with(names::KV_CONFIG_PREFIX);
        group.name.starts_with(prefix)
            && (!request.with_split() || group.settings.split.is_some())
            && (!is_kv_config || prefix.starts_with(names::KV_CONFIG_PREFIX))
    };
    let groups = cx.state.registry.groups().filter(is_listed);
    let mut groups: Vec<_> =
        groups.filter(|g| cx.may_list(AclResource::Group(&g.name))).cloned().collect();
    groups.sort_by(|a, b| a.name.cmp(&b.name));
    let stores_limits_ordered = cx.is_finalized();
    cx.respond(reply_to, out, |fbb| {
        let list: Vec<_> = groups.iter().map(|group| write_group(fbb, group)).collect();
        let groups = Some(fbb.create_vector(&list));
        ListGroupsAnswer::create(fbb, &ListGroupsAnswerArgs { groups, stores_limits_ordered })
    });
    Ok(())
}

pub(crate) fn describe_group(
    cx: &mut ShardContext,
    groups: &mut GroupCoordinator,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let now = cx.now;
    let request = parse_table::<DescribeGroup<'_>>(table)?;
    let name = request.name();
    let id = find_group(cx, name)?.id;
    cx.check_group_shard(name)?;
    let group = cx.state.registry.group(id).cloned();
    let split = cx.split_of(id).cloned();
    let state = groups.groups.get(&id);
    let (throttled_rate, throttled_topic) = cx.throttling_rate_and_topic(id).unwrap_or_default();
    let start = out.response_heads.len();
    cx.frames.response(&mut out.response_heads, reply_to.opcode, reply_to.correlation, 0, |fbb| {
        let members: Vec<_> = state
            .into_iter()
            .flat_map(|state| &state.members)
            .map(|(member, state)| {
                let subscriptions: Vec<_> = state
                    .subscriptions
                    .iter()
                    .map(|s| {
                        let topic = Some(fbb.create_string(&s.topic));
                        let expression = Some(fbb.create_string(&s.expression));
                        let args = MemberSubscriptionArgs { topic, expression, kind: s.kind };
                        MemberSubscription::create(fbb, &args)
                    })
                    .collect();
                let queues: Vec<_> = state
                    .assigned_queues
                    .iter()
                    .map(|(q, generation)| MemberQueue::new(q.topic, q.queue, *generation, 0))
                    .collect();
                let id = encode_member_id(*member);
                let running = state.longest_running.unwrap_or_default();
                let running_topic = cx.state.registry.topic(running.topic());
                let args = GroupMemberArgs {
                    member_high: id.high(),
                    member_low: id.low(),
                    client: Some(fbb.create_string(&state.client)),
                    subscriptions: Some(fbb.create_vector(&subscriptions)),
                    queues: Some(fbb.create_vector(&queues)),
                    idle_ms: now.mono_us.saturating_sub(state.last_seen_us) / 1000,
                    running_ms: running_topic.map_or(0, |_| running.running_ms()),
                    running_topic: running_topic.map(|t| fbb.create_string(&t.settings.name)),
                    running_queue: running.queue(),
                    running_offset: running.offset(),
                    blocked_bytes: state.blocked_bytes,
                };
                GroupMember::create(fbb, &args)
            })
            .collect();
        let members = Some(fbb.create_vector(&members));
        let group = group.map(|group| write_group(fbb, &group));
        let departure = groups.departures.get(id);
        let args = DescribeGroupAnswerArgs {
            group,
            members,
            left_client: departure.map(|departure| fbb.create_string(&departure.client)),
            left_ms: departure
                .map_or(0, |departure| now.mono_us.saturating_sub(departure.mono_us) / 1000),
            left_reason: LeftReason(departure.map_or(0, |departure| departure.reason as u8)),
            throttled_rate,
            throttled_topic: throttled_topic.map(|name| fbb.create_string(&name)),
            split: split.map(|split| split.write(fbb)),
        };
        DescribeGroupAnswer::create(fbb, &args)
    });
    push_response(reply_to.connection, start, out);
    Ok(())
}
