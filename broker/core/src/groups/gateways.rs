//! `ShareGroup`: gateways report their consumers that use client-side rebalancing, and long-poll
//! for the group's members.

use crate::context::ShardContext;
use crate::groups::client_rebalance::{ClientRebalance, GatewayConsumers};
use crate::groups::heartbeat::GroupCoordinator;
use crate::groups::long_poll::PendingHeartbeat;
use crate::groups::subscriptions::{TopicSubscription, read_subscription};
use crate::id_base;
use crate::interface::{ConnectionId, Outbox};
use crate::peer::{QueueId, decode_member_id};
use crate::request::{
    ReplyTo, RequestError, RequestResult, check_queue_count, parse_table, request_error,
};
use ringmq_schema::consume::{ShareGroup, ShareGroupAnswer, ShareGroupAnswerArgs};
use ringmq_schema::error::Status;
use ringmq_schema::limits::{CLIENT_ID_BYTES_MAX, LONG_POLL_MS_MAX};
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeSet;

impl GroupCoordinator {
    /// Serves `ShareGroup`.
    pub(crate) fn handle_share_group(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<ShareGroup<'_>>(table)?;
        let name = request.group();
        names::check_group(name).map_err(|e| request_error(Status::BadName, e.to_string()))?;
        cx.check_group_shard(name)?;
        let id = decode_member_id(request.gateway());
        if id == 0 {
            return Err(request_error(Status::BadRequest, "the request names no gateway"));
        }
        let consumers = self.read_consumers(cx, &request)?;
        let connection = reply_to.connection;
        let correlation = reply_to.correlation;
        let wait_us = u64::from(request.wait_ms().min(LONG_POLL_MS_MAX)) * 1000;
        let due_us = cx.now.mono_us + wait_us;
        let is_leaving = consumers.is_empty();
        let gateway = GatewayConsumers {
            consumers,
            subscriptions: read_subscriptions(cx, &request),
            locked_queues: read_kept_queues(cx, &request)?,
            known_version: request.known_version(),
            pending_poll: Some(PendingHeartbeat { connection, correlation, due_us }),
            connection,
            closed_us: None,
            seen_us: cx.now.mono_us,
        };
        let first_version =
            id_base::first_receipt_and_version(cx.log.epoch(), cx.opened_at.wall_ms);
        let first_version = first_version.max(self.last_gateway_version);
        let rebalance = self.client_rebalances.entry(name.to_owned());
        let rebalance = rebalance.or_insert_with(|| ClientRebalance::new(first_version));
        let (has_changed, earlier) = rebalance.update_gateway(id, gateway);
        let leaving = is_leaving.then_some(PendingHeartbeat { connection, correlation, due_us });
        for poll in earlier.into_iter().chain(leaving) {
            respond_to_gateway(cx, rebalance, poll, out);
        }
        self.schedule_rebalance_by_name(cx, name, has_changed);
        self.respond_to_gateways(cx, name, out);
        Ok(())
    }

    fn read_consumers(
        &self,
        cx: &ShardContext,
        request: &ShareGroup<'_>,
    ) -> Result<BTreeSet<String>, RequestError> {
        let named = request.consumers().unwrap_or_default();
        let is_valid = |id: &str| (1..=CLIENT_ID_BYTES_MAX).contains(&id.len());
        if let Some(bad) = named.iter().find(|id| !is_valid(id)) {
            let text = format!(
                "the id of a consumer has {} bytes; 1 to {CLIENT_ID_BYTES_MAX} are allowed",
                bad.len()
            );
            return Err(request_error(Status::BadRequest, text));
        }
        let consumers: BTreeSet<String> = named.iter().map(str::to_owned).collect();
        let id = decode_member_id(request.gateway());
        let max = cx.config.members;
        let of_group = self.client_rebalances.get(request.group());
        let exceeds = match of_group {
            Some(rebalance) => rebalance.would_exceed_consumer_limit(id, &consumers, max),
            None => consumers.len() > max,
        };
        // A gateway may always leave.
        if exceeds && !consumers.is_empty() {
            let text = format!(
                "the group would have more than {max} consumers at gateways, the most allowed (max_members)"
            );
            return Err(request_error(Status::TooMany, text));
        }
        if of_group.is_none() && self.client_rebalances.len() >= cx.config.groups {
            let max = cx.config.groups;
            let text =
                format!("{max} groups have consumers at gateways, the most allowed (max_groups)");
            return Err(request_error(Status::TooMany, text));
        }
        Ok(consumers)
    }

    /// Schedules a rebalance of the group with this name, if it has members.
    fn schedule_rebalance_by_name(&mut self, cx: &ShardContext, name: &str, retarget: bool) {
        if let Some(group) = cx.state.registry.group_named(name) {
            let id = group.id;
            self.filter_updates.outdated_groups.insert(id);
            self.schedule_rebalance(id, retarget);
        }
    }

    /// Completes the long polls of gateways that have an update or have timed out.
    pub(super) fn respond_to_gateways(
        &mut self,
        cx: &mut ShardContext,
        name: &str,
        out: &mut Outbox,
    ) {
        let Some(rebalance) = self.client_rebalances.get_mut(name) else { return };
        for poll in rebalance.take_due_polls(cx.now.mono_us) {
            respond_to_gateway(cx, rebalance, poll, out);
        }
        if rebalance.is_empty() {
            self.last_gateway_version = self.last_gateway_version.max(rebalance.version);
            self.client_rebalances.remove(name);
        }
    }

    /// Starts the reconnect grace period of the gateways on a closed connection.
    pub(crate) fn on_gateway_disconnected(&mut self, connection: ConnectionId, now_us: u64) {
        let all = self.client_rebalances.values_mut();
        all.for_each(|rebalance| rebalance.on_connection_closed(connection, now_us));
    }

    /// Checks deadlines: silent gateways, and long polls that are due.
    pub(super) fn tick_gateways(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now_us = cx.now.mono_us;
        let grace_us = cx.config.reconnect_ms * 1000;
        let names: Vec<String> = self.client_rebalances.keys().cloned().collect();
        for name in names {
            let group = cx.state.registry.group_named(&name).map(|group| group.id);
            let has_state = group.is_some_and(|id| self.groups.contains_key(&id));
            let Some(rebalance) = self.client_rebalances.get_mut(&name) else { continue };
            if !has_state {
                // Its last member left long ago, or the group was deleted.
                rebalance.set_members(BTreeSet::new());
            }
            if rebalance.remove_expired_gateways(now_us, grace_us) {
                self.schedule_rebalance_by_name(cx, &name, true);
            }
            self.respond_to_gateways(cx, &name, out);
        }
    }

    /// Rejects the long polls of all gateways because the shard stops; they retry.
    pub(super) fn abort_gateway_polls(
        &mut self,
        cx: &mut ShardContext,
        error: &RequestError,
        out: &mut Outbox,
    ) {
        for mut rebalance in std::mem::take(&mut self.client_rebalances).into_values() {
            for poll in rebalance.take_all_polls() {
                cx.reject(reply_to_of(poll), error, out);
            }
        }
    }
}

/// Decodes the subscriptions of a gateway's consumers. One with an invalid filter fetches nothing, and
/// must not keep the other consumers from their queues.
fn read_subscriptions(cx: &mut ShardContext, request: &ShareGroup<'_>) -> Vec<TopicSubscription> {
    let all = request.subscriptions().into_iter().flatten();
    all.filter_map(|it| read_subscription(cx, &it).ok()).collect()
}

/// Decodes the queues that a gateway's consumers keep, except those of topics that this broker does
/// not have.
fn read_kept_queues(
    cx: &ShardContext,
    request: &ShareGroup<'_>,
) -> Result<BTreeSet<QueueId>, RequestError> {
    let kept = request.kept().unwrap_or_default();
    check_queue_count(
        kept.iter().map(|kept| kept.queues().map_or(0, |queues| queues.len())).sum(),
    )?;
    let registry = &cx.state.registry;
    let queues = kept.iter().filter_map(|kept| {
        let topic = registry.topic_named(kept.topic())?.id;
        let queues = kept.queues().into_iter().flatten();
        Some(queues.map(move |queue| QueueId { topic, queue }))
    });
    Ok(queues.flatten().collect())
}

fn respond_to_gateway(
    cx: &mut ShardContext,
    rebalance: &ClientRebalance,
    poll: PendingHeartbeat,
    out: &mut Outbox,
) {
    let ids = rebalance.sorted_consumer_ids();
    let version = rebalance.version;
    let members = rebalance.member_count() as u32;
    let returned = rebalance.released_queue_count;
    cx.respond(reply_to_of(poll), out, |fbb| {
        let ids: Vec<_> = ids.iter().map(|(id, _)| fbb.create_string(id)).collect();
        let consumers = Some(fbb.create_vector(&ids));
        let args = ShareGroupAnswerArgs { version, consumers, members, returned };
        ShareGroupAnswer::create(fbb, &args)
    });
}

fn reply_to_of(poll: PendingHeartbeat) -> ReplyTo {
    let PendingHeartbeat { connection, correlation, .. } = poll;
    ReplyTo { connection, correlation, opcode: Opcode::ShareGroup.code(), one_way: false }
}
