//! `LockQueues`: orderly consumers of gateways own queues without being members.
//!
//! Invariants:
//! - promise: one-owner. A lock is granted when its ownership is durable, so it holds at every gateway,
//!   and after a restart or a failover;
//! - a request gets its response within [`LOCK_WAIT_US`], with what its holder has by then.

use crate::context::ShardContext;
use crate::context::checks::{PERM_READ, check_queue_open};
use crate::groups::heartbeat::GroupCoordinator;
use crate::groups::leases::PendingLockRequest;
use crate::interface::Outbox;
use crate::peer::{QueueId, decode_member_id};
use crate::request::{
    ReplyTo, RequestError, RequestResult, check_queue_count, no_queues_error, parse_table,
    request_error,
};
use ringmq_schema::consume::{LockQueues, LockQueuesAnswer, LockQueuesAnswerArgs, QueueRef};
use ringmq_schema::error::Status;
use ringmq_schema::placement::is_lock_holder;

/// Longest wait for new ownerships. RocketMQ's clients give up after a second.
const LOCK_WAIT_US: u64 = 700_000;

impl GroupCoordinator {
    /// Serves `LockQueues`.
    pub(crate) fn handle_lock_queues(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<LockQueues<'_>>(table)?;
        let name = request.group();
        let holder = decode_member_id(request.holder());
        let now_us = cx.now.mono_us;
        let id = super::admin::find_group(cx, name)?.id;
        cx.check_group_shard(name)?;
        cx.check_can_write_cleanup()?;
        if !is_lock_holder(holder) {
            return Err(request_error(
                Status::BadRequest,
                format!("{holder:032x} is no id of a holder"),
            ));
        }
        let named = request.queues().ok_or_else(no_queues_error)?;
        check_queue_count(named.len())?;
        for queue in named {
            // A holder must not mistake a queue's move for the loss of its lock.
            let topic = cx.state.registry.topic(queue.topic());
            topic.map_or(Ok(()), |topic| check_queue_open(&topic.settings, queue.queue()))?;
        }
        let max = cx.config.members;
        if self.pending_locks.get(&id).is_some_and(|waiting| waiting.len() >= max) {
            let text =
                format!("{max} requests for locks of group {name} wait already (max_members)");
            return Err(request_error(Status::Busy, text).with_retry_after_ms(100));
        }
        let state = self.group_state(cx, id);
        let mut has_changed = state.leases.expire(now_us);
        let until_us = now_us + u64::from(request.lease_ms()) * 1000;
        let mut queues = Vec::new();
        for queue in named.iter().map(|it| QueueId { topic: it.topic(), queue: it.queue() }) {
            if request.release() {
                // The release may have been delayed in one gateway while its consumer locked again
                // at another.
                let is_outdated = state.leases.is_renewed_after(queue, request.sequence());
                has_changed |= !is_outdated && state.leases.release(queue, holder);
            } else if is_readable(cx, queue) && state.may_lock(queue, holder) {
                state.leases.set(queue, holder, until_us, request.sequence());
                has_changed |= !state.has_locked(queue, holder);
                queues.push(queue);
            }
        }
        let pending =
            PendingLockRequest { reply_to, holder, queues, due_us: now_us + LOCK_WAIT_US };
        self.pending_locks.entry(id).or_default().push(pending);
        if has_changed {
            self.schedule_rebalance(id, false);
        }
        self.respond_to_locks(cx, id, out);
        Ok(())
    }

    /// Responds to the lock requests of a group that have nothing more to wait for.
    pub(super) fn respond_to_locks(&mut self, cx: &mut ShardContext, id: u32, out: &mut Outbox) {
        let Some(waiting) = self.pending_locks.remove(&id) else { return };
        let mut has_changed = false;
        for mut pending in waiting {
            let holder = pending.holder;
            let mut state = self.groups.get_mut(&id);
            // An owner from before the restart may have been restored meanwhile.
            pending.queues.retain(|queue| {
                state.as_ref().is_some_and(|state| state.leases.holder(*queue) == Some(holder))
            });
            let has =
                |queue: &QueueId| state.as_ref().is_some_and(|it| it.has_locked(*queue, holder));
            let (locked, missing): (Vec<_>, Vec<_>) = pending.queues.iter().copied().partition(has);
            if !missing.is_empty() && cx.now.mono_us < pending.due_us {
                self.pending_locks.entry(id).or_default().push(pending);
                continue;
            }
            // The holder does not know of these leases, and would never release them.
            for queue in missing {
                has_changed |= state.as_mut().is_some_and(|it| it.leases.release(queue, holder));
            }
            let locked: Vec<_> =
                locked.iter().map(|it| QueueRef::new(it.topic, it.queue)).collect();
            cx.respond(pending.reply_to, out, |fbb| {
                let locked = Some(fbb.create_vector(&locked));
                LockQueuesAnswer::create(fbb, &LockQueuesAnswerArgs { locked })
            });
        }
        if has_changed {
            self.schedule_rebalance(id, false);
        }
    }

    /// Rejects the pending lock requests of one group, or of all.
    pub(super) fn abort_lock_requests(
        &mut self,
        cx: &mut ShardContext,
        group: Option<u32>,
        error: &RequestError,
        out: &mut Outbox,
    ) {
        let ended =
            self.pending_locks.extract_if(.., |id, _| group.is_none_or(|group| group == *id));
        for pending in ended.flat_map(|(_, waiting)| waiting) {
            cx.reject(pending.reply_to, error, out);
        }
    }
}

fn is_readable(cx: &ShardContext, id: QueueId) -> bool {
    let settings = cx.state.registry.topic(id.topic).map(|topic| &topic.settings);
    settings.is_some_and(|it| it.permission & PERM_READ != 0 && id.queue < it.read_queues)
}
