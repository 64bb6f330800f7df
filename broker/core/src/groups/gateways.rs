//! `ShareGroup`: gateways say which consumers share out the queues of a group by themselves, and hear
//! of its members.

use crate::context::Context;
use crate::groups::heartbeat::Groups;
use crate::groups::members::Parked;
use crate::groups::sharing::{Gateway, Sharing};
use crate::peer::{QueueId, member_of};
use crate::request::{Handled, Refuse, ReplyTo, check_count, read, refuse};
use crate::run;
use crate::seam::{ConnectionId, Memory, Outbox};
use ringmq_schema::consume::{ShareGroup, ShareGroupAnswer, ShareGroupAnswerArgs};
use ringmq_schema::error::Status;
use ringmq_schema::limits::{CLIENT_ID_BYTES_MAX, LONG_POLL_MS_MAX};
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeSet;

impl Groups {
    /// Serves `ShareGroup`.
    pub(crate) fn share<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<ShareGroup<'_>>(table)?;
        let name = request.group();
        names::check_group(name).map_err(|e| refuse(Status::BadName, e.to_string()))?;
        cx.check_group_shard(name)?;
        let id = member_of(request.gateway());
        if id == 0 {
            return Err(refuse(Status::BadRequest, "the request names no gateway"));
        }
        let consumers = self.read_consumers(cx, &request)?;
        let (connection, correlation) = (asker.connection, asker.correlation);
        let wait_us = u64::from(request.wait_ms().min(LONG_POLL_MS_MAX)) * 1000;
        let due_us = cx.now.mono_us + wait_us;
        let is_leaving = consumers.is_empty();
        let gateway = Gateway {
            consumers,
            kept: read_kept(cx, &request)?,
            known_version: request.known_version(),
            parked: Some(Parked { connection, correlation, due_us }),
            connection,
            closed_us: None,
            seen_us: cx.now.mono_us,
        };
        let first_version = run::numbers_from(cx.log.epoch(), cx.opened.wall_ms);
        let first_version = first_version.max(self.shared_version);
        let sharing = self.sharing.entry(name.to_owned());
        let sharing = sharing.or_insert_with(|| Sharing::new(first_version));
        let (has_changed, earlier) = sharing.take(id, gateway);
        let leaving = is_leaving.then_some(Parked { connection, correlation, due_us });
        for parked in earlier.into_iter().chain(leaving) {
            answer(cx, sharing, parked, out);
        }
        self.look_again_at(cx, name, has_changed);
        self.answer_gateways(cx, name, out);
        Ok(())
    }

    fn read_consumers<M: Memory>(
        &self,
        cx: &Context<M>,
        request: &ShareGroup<'_>,
    ) -> Result<BTreeSet<String>, Refuse> {
        let named = request.consumers().unwrap_or_default();
        let is_good = |id: &str| (1..=CLIENT_ID_BYTES_MAX).contains(&id.len());
        if let Some(bad) = named.iter().find(|id| !is_good(id)) {
            let text = format!(
                "the id of a consumer has {} bytes; 1 to {CLIENT_ID_BYTES_MAX} are allowed",
                bad.len()
            );
            return Err(refuse(Status::BadRequest, text));
        }
        let consumers: BTreeSet<String> = named.iter().map(str::to_owned).collect();
        let (id, most) = (member_of(request.gateway()), cx.config.members);
        let of_group = self.sharing.get(request.group());
        let exceeds = match of_group {
            Some(sharing) => sharing.would_exceed(id, &consumers, most),
            None => consumers.len() > most,
        };
        // A gateway may always take leave.
        if exceeds && !consumers.is_empty() {
            let text = format!(
                "the group would have more than {most} consumers at gateways, the most allowed (max_members)"
            );
            return Err(refuse(Status::TooMany, text));
        }
        if of_group.is_none() && self.sharing.len() >= cx.config.groups {
            let most = cx.config.groups;
            let text =
                format!("{most} groups have consumers at gateways, the most allowed (max_groups)");
            return Err(refuse(Status::TooMany, text));
        }
        Ok(consumers)
    }

    /// Has the queues of a group examined, if it has members.
    fn look_again_at<M: Memory>(&mut self, cx: &Context<M>, name: &str, retarget: bool) {
        if let Some(group) = cx.state.registry.group_named(name) {
            let id = group.id;
            self.look_again(id, retarget);
        }
    }

    /// Answers waiting gateways if something is new to them, or their time is over.
    pub(super) fn answer_gateways<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        name: &str,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(sharing) = self.sharing.get_mut(name) else { return };
        for parked in sharing.answerable(cx.now.mono_us) {
            answer(cx, sharing, parked, out);
        }
        if sharing.is_over() {
            self.shared_version = self.shared_version.max(sharing.version);
            self.sharing.remove(name);
        }
    }

    /// A connection was closed: the gateway may come back soon.
    pub(crate) fn gateway_closed(&mut self, connection: ConnectionId, now_us: u64) {
        let all = self.sharing.values_mut();
        all.for_each(|sharing| sharing.connection_closed(connection, now_us));
    }

    /// Checks deadlines: silent gateways, and requests to answer.
    pub(super) fn tick_gateways<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let (now_us, grace_us) = (cx.now.mono_us, cx.config.reconnect_ms * 1000);
        let names: Vec<String> = self.sharing.keys().cloned().collect();
        for name in names {
            let group = cx.state.registry.group_named(&name).map(|group| group.id);
            let has_state = group.is_some_and(|id| self.groups.contains_key(&id));
            let Some(sharing) = self.sharing.get_mut(&name) else { continue };
            if !has_state {
                // Its last member left long ago, or the group was deleted.
                sharing.meet(BTreeSet::new());
            }
            if sharing.expire(now_us, grace_us) {
                self.look_again_at(cx, &name, true);
            }
            self.answer_gateways(cx, &name, out);
        }
    }

    /// The shard stops: gateways ask again.
    pub(super) fn end_gateways<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        refused: &Refuse,
        out: &mut Outbox<M::Block>,
    ) {
        for mut sharing in std::mem::take(&mut self.sharing).into_values() {
            for parked in sharing.take_parked() {
                cx.refuse(asker_of(parked), refused, out);
            }
        }
    }
}

/// Queues of topics that are not here are left out.
fn read_kept<M: Memory>(
    cx: &Context<M>,
    request: &ShareGroup<'_>,
) -> Result<BTreeSet<QueueId>, Refuse> {
    let kept = request.kept().unwrap_or_default();
    check_count(kept.iter().map(|kept| kept.queues().map_or(0, |queues| queues.len())).sum())?;
    let registry = &cx.state.registry;
    let queues = kept.iter().filter_map(|kept| {
        let topic = registry.topic_named(kept.topic())?.id;
        let queues = kept.queues().into_iter().flatten();
        Some(queues.map(move |queue| QueueId { topic, queue }))
    });
    Ok(queues.flatten().collect())
}

fn answer<M: Memory>(
    cx: &mut Context<M>,
    sharing: &Sharing,
    parked: Parked,
    out: &mut Outbox<M::Block>,
) {
    let ids = sharing.ids();
    let (version, members, returned) =
        (sharing.version, sharing.members() as u32, sharing.returned);
    cx.answer(asker_of(parked), out, |fbb| {
        let ids: Vec<_> = ids.iter().map(|(id, _)| fbb.create_string(id)).collect();
        let consumers = Some(fbb.create_vector(&ids));
        let args = ShareGroupAnswerArgs { version, consumers, members, returned };
        ShareGroupAnswer::create(fbb, &args)
    });
}

fn asker_of(parked: Parked) -> ReplyTo {
    let Parked { connection, correlation, .. } = parked;
    ReplyTo { connection, correlation, opcode: Opcode::ShareGroup.code(), one_way: false }
}
