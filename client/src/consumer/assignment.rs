//! The member's session at every broker that has a subscribed topic. Heartbeats keep the session,
//! and assign and revoke queues.
//!
//! Invariants:
//! - a lease starts no later than the broker sent the response that grants it;
//! - `held` of a heartbeat names every queue of this broker that was not released yet;
//! - one task for each session acquires and releases queues, so the two never overlap.

use super::lease::{QueueLease, SessionTimeout};
use super::queue_assignment::{AssignmentId, QueueAssignment};
use super::reader::{MemberSession, QueueConsumer};
use crate::boxed::BoxFuture;
use crate::connection::{Connection, RequestHeader};
use crate::error::{ErrorKind, Result};
use crate::queues::BrokerShard;
use crate::race::{HEAD_START, join_with_grace};
use crate::route::BrokerRoute;
use ringmq_schema::consume as wire;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// Backoff after a failed heartbeat, and between two whose responses contain no change.
const HEARTBEAT_BACKOFF: Duration = Duration::from_millis(200);

/// A broker's heartbeat response: the group's id there, a version, and the queues that the member
/// owns.
struct MemberAssignment {
    group_id: u32,
    version: u64,
    generation_by_owned_queue: HashMap<(u32, u32), u32>,
    lease: QueueLease,
    timeout: SessionTimeout,
    connection: Arc<Connection>,
    /// A member with another filter may still skip messages.
    awaits_other_filter_revocation: bool,
    filters_differ: bool,
}

impl QueueConsumer {
    /// Joins the group at every broker that has a subscribed topic, and keeps the sessions from
    /// then on. Fails if a topic is unknown, or a broker rejects the member permanently.
    pub(super) fn join_group(self: &Arc<Self>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for subscription in &self.settings.subscriptions {
                let topic = &subscription.topic;
                // The brokers create the retry topic when a member subscribes to it. So its route is
                // only followed: name servers that have just started cannot yet say that it is new.
                let route = if self.is_retry_topic(topic) {
                    self.routes.get_until(topic, Instant::now() + self.rpc.timeout, |_| true).await
                } else {
                    self.routes.get(topic).await
                };
                route.map_err(|error| error.during("subscribe"))?;
            }
            self.record_group_start_offsets().await?;
            let brokers = self.subscribed_brokers();
            let mut joining = Vec::new();
            for broker in &brokers {
                joining.push(async move {
                    (broker, self.send_heartbeat(broker, 0, Duration::ZERO).await)
                });
            }
            let mut rejection = None;
            let mut awaits_all_brokers = false;
            let joined =
                join_with_grace(joining, HEAD_START, |(broker, assigned)| match assigned {
                    // A slow broker would let the other filter skip messages until it knows this one.
                    Ok(assigned)
                        if assigned.awaits_other_filter_revocation || assigned.filters_differ =>
                    {
                        awaits_all_brokers = true;
                        true
                    }
                    // The session sends another heartbeat with version 0, and acquires the queues.
                    Ok(_) => {
                        self.begin_session(broker.clone());
                        true
                    }
                    // A rejection counts as a response: the group may not be created yet. The session
                    // retries.
                    Err(error) if error.is_retryable() => {
                        tracing::debug!(%error, "first heartbeat failed");
                        error.status().is_some()
                    }
                    Err(error) => {
                        rejection.get_or_insert(error);
                        true
                    }
                });
            joined.await;
            if let Some(error) = rejection {
                return Err(error.during("subscribe").on(self.settings.group.as_str()));
            }
            if awaits_all_brokers {
                let waits =
                    brokers.iter().map(|broker| self.begin_session_after_revocation(broker));
                futures_util::future::join_all(waits).await;
            }
            brokers.into_iter().for_each(|broker| self.begin_session(broker));
            let reader = Arc::clone(self);
            self.spawn(async move {
                let mut changes = reader.routes.changes();
                while changes.changed().await.is_ok() {
                    for broker in reader.subscribed_brokers() {
                        reader.begin_session(broker);
                    }
                }
            });
            Ok(())
        })
    }

    /// Begins the session once no other member can skip a message that this one wants. The broker
    /// waits for such a member no longer than its session timeout.
    async fn begin_session_after_revocation(self: &Arc<Self>, broker: &BrokerRoute) {
        let has_session = self.sessions().contains_key(&broker.broker);
        while !has_session
            && self
                .send_heartbeat(broker, 0, Duration::ZERO)
                .await
                .is_ok_and(|it| it.awaits_other_filter_revocation)
        {
            tokio::time::sleep(HEARTBEAT_BACKOFF).await;
        }
        self.begin_session(broker.clone());
    }

    /// Returns the brokers that have a subscribed topic.
    pub(super) fn subscribed_brokers(&self) -> Vec<BrokerRoute> {
        let mut brokers: Vec<BrokerRoute> = Vec::new();
        for subscription in &self.settings.subscriptions {
            let Some(route) = self.routes.cached_if_online(&subscription.topic) else { continue };
            for master in route.masters() {
                if !brokers.iter().any(|known| known.broker == master.broker) {
                    brokers.push(master.clone());
                }
            }
        }
        brokers
    }

    fn begin_session(self: &Arc<Self>, broker: BrokerRoute) {
        let BrokerRoute { broker: name, shards, .. } = broker;
        let mut sessions = self.sessions();
        if sessions.contains_key(&name) {
            return;
        }
        let heartbeat_now = Arc::new(Notify::new());
        sessions.insert(
            Arc::clone(&name),
            MemberSession { heartbeat_now: Arc::clone(&heartbeat_now), broker_shard_count: shards },
        );
        self.spawn(run_session(Arc::clone(self), name, heartbeat_now));
    }

    async fn send_heartbeat(
        &self,
        broker: &BrokerRoute,
        known_version: u64,
        wait: Duration,
    ) -> Result<MemberAssignment> {
        let group = self.settings.group.as_str();
        let shard = placement::shard_of_group(group, broker.shards);
        let request = RequestHeader::new(Opcode::GroupHeartbeat, "join group").shard(shard);
        let model = match self.settings.local_offsets {
            Some(_) => wire::Model::Broadcasting,
            None => wire::Model::Clustering,
        };
        let held = self.buffer.assignments_with_revoked_flag(&broker.broker);
        let longest = self
            .running_calls
            .longest_running_call(|id| held.iter().find(|(held, ..)| *held == id));
        let longest = longest.map(|((_, held, _), offset, elapsed)| {
            let running_ms = elapsed.as_millis() as u64;
            wire::RunningMessage::new(
                held.topic_id,
                held.queue.number_on_host(),
                offset,
                running_ms,
            )
        });
        let blocked_bytes = self.buffer.bytes_of_stuck_full_queues(&broker.broker);
        // A broadcasting member reads all queues, and releases none.
        let reported = if self.settings.local_offsets.is_some() { &[][..] } else { &held[..] };
        let listed: Vec<wire::OwnedQueue> = reported
            .iter()
            .map(|(_, h, _)| {
                wire::OwnedQueue::new(h.topic_id, h.queue.number_on_host(), h.generation, 0)
            })
            .collect();
        let connection = self.background_rpc.control_connection(&broker.broker).await?;
        // The response may revoke queues, which discards their read positions. So first determine
        // which messages a broker that restarted with older data has lost.
        self.adjust_positions_after_restart(&broker.broker, &connection).await?;
        let sent_at = Instant::now();
        let timeout = self.settings.session_timeout;
        let revoked = held.iter().filter(|(.., revoked)| *revoked).filter_map(|it| it.1.lease);
        let kept = revoked.filter(|lease| lease.is_valid(sent_at));
        let revoked_for = kept.map(|lease| sent_at - lease.confirmed_at).max();
        let response = connection
            .call(request, wait + self.rpc.timeout, |fbb| {
                let subscriptions: Vec<_> = self
                    .settings
                    .subscriptions
                    .iter()
                    .map(|it| it.filter.write_subscription(fbb, &it.topic))
                    .collect();
                let args = wire::GroupHeartbeatArgs {
                    group: Some(fbb.create_string(group)),
                    member: Some(&self.member),
                    client: Some(fbb.create_string(&self.client_name)),
                    model,
                    subscriptions: Some(fbb.create_vector(&subscriptions)),
                    session_timeout_ms: timeout.timeout_to_request_ms(revoked_for),
                    known_version,
                    wait_ms: wait.as_millis() as u32,
                    held: Some(fbb.create_vector(&listed)),
                    longest: longest.as_ref(),
                    blocked_bytes,
                    requires_same_subscriptions: self.settings.requires_same_subscriptions,
                };
                wire::GroupHeartbeat::create(fbb, &args)
            })
            .await?;
        let table = response.read::<wire::GroupHeartbeatAnswer<'_>>("join group")?;
        self.set_max_attempts(table.max_attempts(), table.limits_ordered());
        self.set_backoff(table.backoff_ms().into_iter().flatten().collect());
        let timeout = timeout.at_broker(table.session_timeout_max_ms(), table.reconnect_ms());
        let owned = table.queues().into_iter().flatten();
        let owned = match self.settings.local_offsets {
            Some(_) => self.all_subscribed_queues(broker),
            None => owned.map(|o| ((o.topic(), o.queue()), o.generation())).collect(),
        };
        // A broker responds before the wait is over only with a new version.
        let waited = if table.version() == known_version { wait } else { Duration::ZERO };
        let lease = timeout.lease((sent_at + waited).min(Instant::now()));
        Ok(MemberAssignment {
            group_id: table.group(),
            version: table.version(),
            generation_by_owned_queue: owned,
            lease,
            timeout,
            connection,
            awaits_other_filter_revocation: table.awaits_revocation(),
            filters_differ: table.filters_differ(),
        })
    }

    /// Returns every queue of the subscribed topics on a broker. Broadcasting members do not own
    /// them.
    fn all_subscribed_queues(&self, broker: &BrokerRoute) -> HashMap<(u32, u32), u32> {
        let topics = self.settings.subscriptions.iter();
        let routes =
            topics.filter_map(|subscription| self.routes.cached_if_online(&subscription.topic));
        let mut all = HashMap::new();
        for route in routes {
            if let Some(master) = route.master(&broker.broker) {
                all.extend(
                    route
                        .queues_on(master)
                        .map(|queue| ((master.topic_id, queue.number_on_host()), 0)),
                );
            }
        }
        all
    }

    /// Acquires and releases queues to match the broker's assignment. Returns whether the member
    /// must request the assignment again.
    async fn apply_assignment_needs_retry(
        self: &Arc<Self>,
        broker: &BrokerRoute,
        assigned: &MemberAssignment,
        releases: &mut JoinSet<AssignmentId>,
    ) -> bool {
        let mut held: HashMap<(u32, u32), (AssignmentId, u32)> = HashMap::new();
        for (id, assignment, revoked) in self.buffer.assignments_with_revoked_flag(&broker.broker) {
            let key = (assignment.topic_id, assignment.queue.number_on_host());
            match assigned.generation_by_owned_queue.get(&key) {
                // The group was deleted and created again: the earlier assignment no longer counts.
                _ if assignment.group_id != assigned.group_id && !revoked => {
                    self.buffer.unassign(id)
                }
                // The queue is being released, and was assigned again. The release ends first.
                _ if revoked => {
                    held.insert(key, (id, assignment.generation));
                    self.extend_revoked_lease(id, &assignment, assigned);
                }
                Some(generation) if *generation == assignment.generation => {
                    held.insert(key, (id, *generation));
                    self.buffer.update_lease(id, |_| assigned.lease);
                }
                // Another member may have had the queue in between, so this assignment is stale.
                Some(_) => self.buffer.unassign(id),
                // The queue has moved: the consumer follows it to its new broker, and keeps its
                // position.
                None if self.is_moved_unowned_queue(&assignment) => {}
                None => {
                    held.insert(key, (id, assignment.generation));
                    let reader = Arc::clone(self);
                    self.buffer.begin_revoking_queue(id);
                    releases.spawn(async move {
                        reader.release_queue(id).await;
                        id
                    });
                }
            }
        }
        let new =
            assigned.generation_by_owned_queue.iter().filter(|(key, _)| !held.contains_key(key));
        let mut needs_retry = false;
        let mut openings = Vec::new();
        for ((topic_id, queue), generation) in new {
            match self.queue_assignment(broker, *topic_id, *queue, assigned, *generation) {
                Some(new)
                    if new.generation == 0
                        && new.queue.has_moved()
                        && self
                            .buffer
                            .find(&new.queue)
                            .is_some_and(|(_, old)| self.is_moved_unowned_queue(&old)) => {}
                Some(assignment) => openings.push(self.acquire_queue(assignment)),
                None => needs_retry = true,
            }
        }
        for opened in futures_util::future::join_all(openings).await {
            if let Err(error) = opened {
                match error.kind() {
                    ErrorKind::Busy => tracing::debug!(%error, "cannot take over a queue yet"),
                    _ => tracing::warn!(%error, "cannot take over a queue yet"),
                }
                needs_retry = true;
            }
        }
        needs_retry
    }

    /// Prolongs the lease of a draining queue. After it has expired, another member may be the
    /// owner.
    fn extend_revoked_lease(
        &self,
        id: AssignmentId,
        assignment: &QueueAssignment,
        assigned: &MemberAssignment,
    ) {
        if assignment.lease.is_none_or(|lease| lease.is_valid(Instant::now())) {
            self.buffer.update_lease(id, |lease| {
                assigned.timeout.prolong_revoked_lease(lease, assigned.lease)
            });
        } else {
            self.buffer.stop_delivering(Some(id));
        }
    }

    fn queue_assignment(
        &self,
        broker: &BrokerRoute,
        topic_id: u32,
        queue: u32,
        assigned: &MemberAssignment,
        generation: u32,
    ) -> Option<QueueAssignment> {
        self.settings.subscriptions.iter().find_map(|subscription| {
            let route = self.routes.cached_if_online(&subscription.topic)?;
            let master = route.master(&broker.broker).filter(|m| m.topic_id == topic_id)?;
            Some(QueueAssignment {
                queue: Arc::new(route.queue_by_host_number(&broker.broker, queue)?),
                place: BrokerShard {
                    broker: Arc::clone(&broker.broker),
                    shard: master.shard_of(queue),
                },
                topic_id,
                group_id: assigned.group_id,
                lease: self.settings.local_offsets.is_none().then_some(assigned.lease),
                is_orderly: self.settings.is_orderly(master),
                generation,
                filter: Arc::clone(&subscription.filter),
                inherited: Arc::default(),
            })
        })
    }
}

/// Keeps the member's session at a broker until the consumer's tasks end.
async fn run_session(reader: Arc<QueueConsumer>, name: Arc<str>, heartbeat_now: Arc<Notify>) {
    let mut releases = JoinSet::new();
    // Requests to other servers, which must not delay heartbeats.
    let mut refreshing = JoinSet::new();
    let mut renewing = JoinSet::new();
    let mut connection: Option<Arc<Connection>> = None;
    let mut version = 0;
    // Leases have missed a renewal, so the broker must not hold the next heartbeat.
    let mut is_renewal_due = false;
    let mut timeout = reader.settings.session_timeout;
    let mut master_failed = |connection: &mut Option<Arc<Connection>>, timeout: SessionTimeout| {
        if connection.take_if(|connection| connection.is_closed()).is_some() {
            let until = Instant::now() + timeout.reconnect_grace();
            reader
                .buffer
                .assignments_with_revoked_flag(&name)
                .iter()
                .for_each(|it| reader.buffer.shorten_lease(it.0, until));
        }
        if has_no_running_task(&mut renewing) {
            renewing.spawn(Arc::clone(&reader).renew_leases_at_slaves(Arc::clone(&name)));
        }
    };
    loop {
        let Some(broker) =
            reader.subscribed_brokers().into_iter().find(|broker| broker.broker == name)
        else {
            // The broker is not in the routes: it restarts, or its topics were deleted.
            master_failed(&mut connection, timeout);
            tokio::time::sleep(HEARTBEAT_BACKOFF).await;
            version = 0;
            continue;
        };
        if reader.is_poll_overdue() {
            reader.leave_until_polled(&broker).await;
            version = 0;
            continue;
        }
        let interval = timeout.heartbeat_interval();
        let wait = if version == 0 || is_renewal_due { Duration::ZERO } else { interval };
        let assigned = tokio::select! {
            assigned = reader.send_heartbeat(&broker, version, wait) => assigned,
            // A queue was fenced: request the full assignment again.
            () = heartbeat_now.notified() => {
                version = 0;
                continue;
            }
            // A queue was released: report it at once.
            Some(_) = releases.join_next(), if !releases.is_empty() => {
                is_renewal_due = true;
                continue;
            }
        };
        match assigned {
            Ok(assigned) => {
                let needs_retry =
                    reader.apply_assignment_needs_retry(&broker, &assigned, &mut releases).await;
                let same = assigned.version == version;
                (version, timeout) = (assigned.version, assigned.timeout);
                // The response that revokes a queue does not renew its lease.
                is_renewal_due = !same && !releases.is_empty();
                connection = Some(assigned.connection);
                if needs_retry {
                    if has_no_running_task(&mut refreshing) {
                        refreshing.spawn_on(
                            Arc::clone(&reader).refresh_routes(),
                            &reader.application_runtime,
                        );
                    }
                    version = 0;
                }
                if needs_retry || (same && version == 0) {
                    tokio::time::sleep(HEARTBEAT_BACKOFF).await;
                }
            }
            Err(error) => {
                if error.is_retryable() {
                    tracing::debug!(%error, broker = %name, "heartbeat failed");
                } else {
                    tracing::error!(%error, broker = %name, "the group refuses this member");
                }
                master_failed(&mut connection, timeout);
                version = 0;
                tokio::time::sleep(error.retry_after().unwrap_or(HEARTBEAT_BACKOFF)).await;
            }
        }
    }
}

fn has_no_running_task(tasks: &mut JoinSet<()>) -> bool {
    tasks.try_join_next();
    tasks.is_empty()
}

impl QueueConsumer {
    fn is_poll_overdue(&self) -> bool {
        self.polls.is_overdue(self.settings.poll_interval_max)
    }

    /// Lets other members have the queues while the application does not poll.
    async fn leave_until_polled(&self, broker: &BrokerRoute) {
        let group = &self.settings.group;
        let limit = self.settings.poll_interval_max;
        tracing::warn!(
            group,
            ?limit,
            "no poll within max_poll_interval: leaving until the next one"
        );
        for (id, ..) in self.buffer.assignments_with_revoked_flag(&broker.broker) {
            self.buffer.begin_revoking_queue(id);
            self.commit_and_drop(id).await;
        }
        self.leave_group(&broker.broker, broker.shards).await;
        while self.is_poll_overdue() {
            tokio::time::sleep(HEARTBEAT_BACKOFF).await;
        }
    }

    fn is_moved_unowned_queue(&self, assignment: &QueueAssignment) -> bool {
        assignment.generation == 0 && self.routes.moved_queue(&assignment.queue).is_some()
    }

    async fn refresh_routes(self: Arc<Self>) {
        for subscription in &self.settings.subscriptions {
            if let Err(error) = self.routes.refresh(&subscription.topic).await {
                tracing::debug!(%error, "cannot refresh the route");
            }
        }
    }
}
