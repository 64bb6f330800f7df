//! Reports how this shard stores some topics, for the check in `ringmq_schema::move_terms`.
//!
//! Invariant: nothing is cached. A replica that a master counts has every acknowledged import.

use crate::config::FlushMode;
use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::replicate::MasterReplication;
use crate::request::{ReplyTo, RequestResult, parse_table, request_error};
use ringmq_schema::error::Status;
use ringmq_schema::move_terms::PROFILE_TOPICS_MAX;
use ringmq_schema::moves as wire;
use ringmq_schema::names;

pub(crate) fn query_profile(
    cx: &mut ShardContext,
    replicas: &MasterReplication,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let requested = parse_table::<wire::QueryProfile<'_>>(table)?.topics().unwrap_or_default();
    if requested.len() > PROFILE_TOPICS_MAX {
        let text =
            format!("{} topics; a profile has at most {PROFILE_TOPICS_MAX}", requested.len());
        return Err(request_error(Status::TooMany, text));
    }
    let requested: Vec<&str> = requested.iter().collect();
    for name in &requested {
        names::check_topic(name)
            .map_err(|error| request_error(Status::BadName, error.to_string()))?;
    }
    let profiles: Vec<_> = requested.iter().map(|name| profile_of(cx, name)).collect();
    let owners = cx.quota_users_of_topics(&requested);
    let args = wire::QueryProfileAnswerArgs {
        in_sync: 1 + replicas.slave_states(cx).iter().filter(|it| it.is_in_sync).count() as u32,
        min_in_sync: replicas.min_in_sync(&cx.config.replication),
        retention_ms: cx.config.retention_ms,
        retention_bytes: cx.config.retention_bytes,
        keeps_unread: cx.has_default_retention(),
        is_sync_flush: cx.config.flush == FlushMode::Sync,
        ..Default::default()
    };
    cx.respond(reply_to, out, |fbb| {
        let mut topics = Vec::with_capacity(requested.len());
        for (name, profile) in requested.iter().zip(profiles) {
            let args = wire::ProfiledTopicArgs { name: Some(fbb.create_string(name)), ..profile };
            topics.push(wire::ProfiledTopic::create(fbb, &args));
        }
        let mut users = Vec::with_capacity(owners.len());
        for (user, own, usage) in &owners {
            let args = wire::ProfiledUserArgs {
                name: Some(fbb.create_string(&user.name)),
                topics: Some(fbb.create_vector(own)),
                bytes: usage.stored_bytes,
                bytes_max: user.limits.stored_bytes,
                delayed: usage.delayed_messages,
                delayed_max: user.limits.delayed_messages,
            };
            users.push(wire::ProfiledUser::create(fbb, &args));
        }
        let topics = Some(fbb.create_vector(&topics));
        let users = Some(fbb.create_vector(&users));
        let args = wire::QueryProfileAnswerArgs { topics, users, ..args };
        wire::QueryProfileAnswer::create(fbb, &args)
    });
    Ok(())
}

fn profile_of(cx: &ShardContext, name: &str) -> wire::ProfiledTopicArgs<'static> {
    let Some(topic) = cx.state.registry.topic_named(name) else {
        // A move creates the topics of retries and dead letters with this broker's defaults.
        return wire::ProfiledTopicArgs {
            exists: names::has_one_queue_per_shard(name),
            ..Default::default()
        };
    };
    let settings = &topic.settings;
    let stays =
        |number| settings.moves.as_ref().is_none_or(|it| it.outgoing_stage(number).is_none());
    let queues = cx.state.queues.slots_of(topic.id).iter().map(|slot| cx.state.queues.at(*slot));
    wire::ProfiledTopicArgs {
        name: None,
        exists: true,
        retention_ms: settings.retention_ms,
        retention_bytes: settings.retention_bytes,
        flush: settings.flush,
        latest_per_key: settings.latest_per_key,
        bytes: queues.filter(|it| stays(it.id.queue)).map(|it| it.bytes).sum(),
    }
}
