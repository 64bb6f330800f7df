//! Reports how this shard stores some topics, for the check in `ringmq_schema::move_terms`.
//!
//! Invariant: nothing is cached. A replica that a `sync_master` counts has every acknowledged import.

use crate::config::FlushMode;
use crate::context::Context;
use crate::replicate::Replicas;
use crate::request::{Handled, ReplyTo, read, refuse};
use crate::seam::{Memory, Outbox};
use ringmq_schema::error::Status;
use ringmq_schema::move_terms::PROFILE_TOPICS_MAX;
use ringmq_schema::moves as wire;
use ringmq_schema::names;

pub(crate) fn query_profile<M: Memory>(
    cx: &mut Context<M>,
    replicas: &Replicas,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let asked = read::<wire::QueryProfile<'_>>(table)?.topics().unwrap_or_default();
    if asked.len() > PROFILE_TOPICS_MAX {
        let text = format!("{} topics; a profile has at most {PROFILE_TOPICS_MAX}", asked.len());
        return Err(refuse(Status::TooMany, text));
    }
    let asked: Vec<&str> = asked.iter().collect();
    for name in &asked {
        names::check_topic(name).map_err(|error| refuse(Status::BadName, error.to_string()))?;
    }
    let profiles: Vec<_> = asked.iter().map(|name| profile_of(cx, name)).collect();
    let owners = cx.limited_owners(&asked);
    let replication = &cx.config.replication;
    let args = wire::QueryProfileAnswerArgs {
        in_sync: 1 + replicas.states(cx).iter().filter(|it| it.is_member).count() as u32,
        min_in_sync: if replication.waits { replication.min_in_sync } else { 1 },
        retention_ms: cx.config.retention_ms,
        retention_bytes: cx.config.retention_bytes,
        is_sync_flush: cx.config.flush == FlushMode::Sync,
        ..Default::default()
    };
    cx.answer(asker, out, |fbb| {
        let mut topics = Vec::with_capacity(asked.len());
        for (name, profile) in asked.iter().zip(profiles) {
            let args = wire::ProfiledTopicArgs { name: Some(fbb.create_string(name)), ..profile };
            topics.push(wire::ProfiledTopic::create(fbb, &args));
        }
        let mut users = Vec::with_capacity(owners.len());
        for (user, own, held) in &owners {
            let args = wire::ProfiledUserArgs {
                name: Some(fbb.create_string(&user.name)),
                topics: Some(fbb.create_vector(own)),
                bytes: held.bytes,
                bytes_max: user.limits.stored_bytes,
                delayed: held.delayed,
                delayed_max: user.limits.delayed,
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

fn profile_of<M: Memory>(cx: &Context<M>, name: &str) -> wire::ProfiledTopicArgs<'static> {
    let Some(topic) = cx.state.registry.topic_named(name) else {
        // A move creates the topics of retries and dead letters with this broker's defaults.
        return wire::ProfiledTopicArgs { exists: names::is_per_shard(name), ..Default::default() };
    };
    let settings = &topic.settings;
    let stays = |number| settings.moves.as_ref().is_none_or(|it| it.departure(number).is_none());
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
