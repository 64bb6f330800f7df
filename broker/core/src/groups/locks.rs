//! `LockQueues`: orderly consumers of gateways own queues without being members.
//!
//! Invariants:
//! - promise: one-owner. A lock is granted when its ownership is durable, so it holds at every gateway,
//!   and after a restart or a failover;
//! - a request is answered within [`WAIT_US`], with what its holder has by then.

use crate::context::Context;
use crate::context::checks::{READ, check_open};
use crate::groups::heartbeat::Groups;
use crate::peer::{Member, QueueId, member_of};
use crate::request::{Handled, Refuse, ReplyTo, check_count, nothing, read, refuse};
use crate::seam::{Memory, Outbox};
use ringmq_schema::consume::{LockQueues, LockQueuesAnswer, LockQueuesAnswerArgs, QueueRef};
use ringmq_schema::error::Status;
use ringmq_schema::placement::is_holder;

/// Longest wait for new ownerships. RocketMQ's clients give up after a second.
const WAIT_US: u64 = 700_000;

/// A request that waits until its ownerships are durable.
#[derive(Debug)]
pub(super) struct Locking {
    asker: ReplyTo,
    holder: Member,
    /// Those for which the holder has a lease.
    queues: Vec<QueueId>,
    due_us: u64,
}

impl Groups {
    /// Serves `LockQueues`.
    pub(crate) fn lock<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<LockQueues<'_>>(table)?;
        let (name, holder, now_us) = (request.group(), member_of(request.holder()), cx.now.mono_us);
        let id = super::admin::find_group(cx, name)?.id;
        cx.check_group_shard(name)?;
        cx.check_relief()?;
        if !is_holder(holder) {
            return Err(refuse(Status::BadRequest, format!("{holder:032x} is no id of a holder")));
        }
        let named = request.queues().ok_or_else(nothing)?;
        check_count(named.len())?;
        for queue in named {
            // Its holder must not take a move for the loss of its lock.
            let topic = cx.state.registry.topic(queue.topic());
            topic.map_or(Ok(()), |topic| check_open(&topic.settings, queue.queue()))?;
        }
        let most = cx.config.members;
        if self.locking.get(&id).is_some_and(|waiting| waiting.len() >= most) {
            let text =
                format!("{most} requests for locks of group {name} wait already (max_members)");
            return Err(Refuse { retry_after_ms: 100, ..refuse(Status::Busy, text) });
        }
        let state = self.group_state(cx, id);
        let mut has_changed = state.leases.expire(now_us);
        let until_us = now_us + u64::from(request.lease_ms()) * 1000;
        let mut queues = Vec::new();
        for queue in named.iter().map(|it| QueueId { topic: it.topic(), queue: it.queue() }) {
            if request.release() {
                // It may have been held up in one gateway while its consumer locked again at another.
                let is_outdated = state.leases.is_renewed_after(queue, request.sequence());
                has_changed |= !is_outdated && state.leases.release(queue, holder);
            } else if is_readable(cx, queue) && state.may_lock(queue, holder) {
                state.leases.set(queue, holder, until_us, request.sequence());
                has_changed |= !state.has_locked(queue, holder);
                queues.push(queue);
            }
        }
        let locking = Locking { asker, holder, queues, due_us: now_us + WAIT_US };
        self.locking.entry(id).or_default().push(locking);
        if has_changed {
            self.look_again(id, false);
        }
        self.answer_locks(cx, id, out);
        Ok(())
    }

    /// Answers the requests of a group that have nothing more to wait for.
    pub(super) fn answer_locks<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        id: u32,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(waiting) = self.locking.remove(&id) else { return };
        let mut has_changed = false;
        for mut locking in waiting {
            let (holder, mut state) = (locking.holder, self.groups.get_mut(&id));
            // An owner from before the start may have turned up.
            locking.queues.retain(|queue| {
                state.as_ref().is_some_and(|state| state.leases.holder(*queue) == Some(holder))
            });
            let has =
                |queue: &QueueId| state.as_ref().is_some_and(|it| it.has_locked(*queue, holder));
            let (locked, missing): (Vec<_>, Vec<_>) = locking.queues.iter().copied().partition(has);
            if !missing.is_empty() && cx.now.mono_us < locking.due_us {
                self.locking.entry(id).or_default().push(locking);
                continue;
            }
            // The holder does not know of these, and would never release them.
            for queue in missing {
                has_changed |= state.as_mut().is_some_and(|it| it.leases.release(queue, holder));
            }
            let locked: Vec<_> =
                locked.iter().map(|it| QueueRef::new(it.topic, it.queue)).collect();
            cx.answer(locking.asker, out, |fbb| {
                let locked = Some(fbb.create_vector(&locked));
                LockQueuesAnswer::create(fbb, &LockQueuesAnswerArgs { locked })
            });
        }
        if has_changed {
            self.look_again(id, false);
        }
    }

    /// Refuses the waiting requests of a group, or of all.
    pub(super) fn end_locking<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        group: Option<u32>,
        refused: &Refuse,
        out: &mut Outbox<M::Block>,
    ) {
        let ended = self.locking.extract_if(.., |id, _| group.is_none_or(|group| group == *id));
        for locking in ended.flat_map(|(_, waiting)| waiting) {
            cx.refuse(locking.asker, refused, out);
        }
    }
}

fn is_readable<M: Memory>(cx: &Context<M>, id: QueueId) -> bool {
    let settings = cx.state.registry.topic(id.topic).map(|topic| &topic.settings);
    settings.is_some_and(|it| it.permission & READ != 0 && id.queue < it.read_queues)
}
