//! The member's session at every broker that has a subscribed topic. Heartbeats keep the session,
//! and assign and revoke queues.
//!
//! Invariants:
//! - a lease starts no later than the broker sent the response that grants it;
//! - `held` of a heartbeat names every queue of this broker that was not given back yet;
//! - one task for each session takes over queues and gives them back, so the two never overlap.

use super::feed::{HeldId, Holding};
use super::lease::{Lease, RECONNECT_LIMIT};
use super::reader::{Reader, Session};
use crate::boxed::BoxFuture;
use crate::connection::{Connection, Request};
use crate::error::{ErrorKind, Result};
use crate::queues::BrokerShard;
use crate::race::{HEAD_START, side_by_side};
use crate::route::BrokerRoute;
use ringmq_schema::consume as wire;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// Pause after a failed heartbeat, and between two whose answers say nothing new.
const PAUSE: Duration = Duration::from_millis(200);

/// Answer of a broker: the group's id there, a version, and the queues that the member owns.
struct Assigned {
    group_id: u32,
    version: u64,
    owned: HashMap<(u32, u32), u32>,
    lease: Lease,
    connection: Arc<Connection>,
    /// A member with another filter may still skip messages.
    awaits_revocation: bool,
}

impl Reader {
    /// Joins the group at every broker that has a subscribed topic, and keeps the sessions from
    /// then on. Fails if a topic is unknown, or a broker refuses the member permanently.
    pub(super) fn join(self: &Arc<Self>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for subscription in &self.settings.subscriptions {
                match self.routes.get(&subscription.topic).await {
                    // The brokers create the retry topic when a member subscribes to it.
                    Err(error)
                        if error.kind() == ErrorKind::NotFound
                            && self.is_retry_topic(&subscription.topic) => {}
                    route => drop(route.map_err(|error| error.during("subscribe"))?),
                }
            }
            self.begin().await?;
            let brokers = self.brokers();
            let mut joining = Vec::new();
            for broker in &brokers {
                joining
                    .push(async move { (broker, self.heartbeat(broker, 0, Duration::ZERO).await) });
            }
            let mut refused = None;
            let mut awaits_revocation = false;
            let joined = side_by_side(joining, HEAD_START, |(broker, assigned)| match assigned {
                Ok(assigned) if assigned.awaits_revocation => {
                    awaits_revocation = true;
                    true
                }
                // The session asks again with version 0, and takes over the queues.
                Ok(_) => {
                    self.begin_session(broker.clone());
                    true
                }
                // A refusal is also an answer: the group may not be created yet. The session asks again.
                Err(error) if error.is_retryable() => {
                    tracing::debug!(%error, "first heartbeat failed");
                    error.status().is_some()
                }
                Err(error) => {
                    refused.get_or_insert(error);
                    true
                }
            });
            joined.await;
            if let Some(error) = refused {
                return Err(error.during("subscribe").on(self.settings.group.as_str()));
            }
            if awaits_revocation {
                let waits = brokers.iter().map(|broker| self.await_revocation(broker));
                futures_util::future::join_all(waits).await;
            }
            brokers.into_iter().for_each(|broker| self.begin_session(broker));
            let reader = Arc::clone(self);
            self.spawn(async move {
                let mut changes = reader.routes.changes();
                while changes.changed().await.is_ok() {
                    for broker in reader.brokers() {
                        reader.begin_session(broker);
                    }
                }
            });
            Ok(())
        })
    }

    /// Begins the session once no other member can skip a message that this one wants. The broker
    /// waits for such a member no longer than its session timeout.
    async fn await_revocation(self: &Arc<Self>, broker: &BrokerRoute) {
        let has_session = self.sessions().contains_key(&broker.broker);
        while !has_session
            && self.heartbeat(broker, 0, Duration::ZERO).await.is_ok_and(|it| it.awaits_revocation)
        {
            tokio::time::sleep(PAUSE).await;
        }
        self.begin_session(broker.clone());
    }

    /// Returns the brokers that have a subscribed topic.
    pub(super) fn brokers(&self) -> Vec<BrokerRoute> {
        let mut brokers: Vec<BrokerRoute> = Vec::new();
        for subscription in &self.settings.subscriptions {
            let Some(route) = self.routes.known(&subscription.topic) else { continue };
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
        let beat = Arc::new(Notify::new());
        sessions.insert(Arc::clone(&name), Session { beat: Arc::clone(&beat), shards });
        self.spawn(keep_session(Arc::clone(self), name, beat));
    }

    async fn heartbeat(
        &self,
        broker: &BrokerRoute,
        known_version: u64,
        wait: Duration,
    ) -> Result<Assigned> {
        let group = self.settings.group.as_str();
        let shard = placement::shard_of_group(group, broker.shards);
        let request = Request::new(Opcode::GroupHeartbeat, "join group").shard(shard);
        let model = match self.settings.local {
            Some(_) => wire::Model::Broadcasting,
            None => wire::Model::Clustering,
        };
        let held = self.feed.held_of(&broker.broker);
        let longest = self.running.longest(|id| held.iter().find(|(held, ..)| *held == id));
        let longest = longest.map(|((_, held, _), offset, lasts)| {
            let running_ms = lasts.as_millis() as u64;
            wire::RunningMessage::new(held.topic_id, held.queue.number(), offset, running_ms)
        });
        let blocked_bytes = self.feed.blocked_bytes(&broker.broker);
        // A broadcasting member reads all queues, and gives none back.
        let given = if self.settings.local.is_some() { &[][..] } else { &held[..] };
        let listed: Vec<wire::OwnedQueue> = given
            .iter()
            .map(|(_, h, _)| wire::OwnedQueue::new(h.topic_id, h.queue.number(), h.generation, 0))
            .collect();
        let connection = self.background_asker.control(&broker.broker).await?;
        // The answer may revoke queues, and then it is forgotten how far they were read. So
        // messages that a broker with older data has lost are determined first.
        self.meet(&broker.broker, &connection).await?;
        let sent_at = Instant::now();
        let timeout = self.settings.session_timeout;
        let revoked = held.iter().filter(|(.., revoked)| *revoked).filter_map(|it| it.1.lease);
        let kept = revoked.filter(|lease| lease.is_valid(sent_at));
        let revoked_for = kept.map(|lease| sent_at - lease.confirmed_at).max();
        let answer = connection
            .call(request, wait + self.asker.limit, |fbb| {
                let subscriptions: Vec<_> = self
                    .settings
                    .subscriptions
                    .iter()
                    .map(|subscription| {
                        let topic = Some(fbb.create_string(&subscription.topic));
                        let expression = Some(fbb.create_string(&subscription.filter.expression()));
                        let kind = subscription.filter.kind();
                        let args = wire::SubscriptionArgs { topic, kind, expression };
                        wire::Subscription::create(fbb, &args)
                    })
                    .collect();
                let args = wire::GroupHeartbeatArgs {
                    group: Some(fbb.create_string(group)),
                    member: Some(&self.member),
                    client: Some(fbb.create_string(&self.client_name)),
                    model,
                    subscriptions: Some(fbb.create_vector(&subscriptions)),
                    session_timeout_ms: timeout.requested_ms(revoked_for),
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
        let table = answer.read::<wire::GroupHeartbeatAnswer<'_>>("join group")?;
        self.learn_max_attempts(table.max_attempts());
        let owned = table.queues().into_iter().flatten();
        let owned = match self.settings.local {
            Some(_) => self.all_queues(broker),
            None => owned.map(|o| ((o.topic(), o.queue()), o.generation())).collect(),
        };
        // A broker responds before the wait is over only with a new version.
        let waited = if table.version() == known_version { wait } else { Duration::ZERO };
        let lease = timeout.lease((sent_at + waited).min(Instant::now()));
        Ok(Assigned {
            group_id: table.group(),
            version: table.version(),
            owned,
            lease,
            connection,
            awaits_revocation: table.awaits_revocation(),
        })
    }

    /// Returns every queue of the subscribed topics on a broker. Broadcasting members do not own
    /// them.
    fn all_queues(&self, broker: &BrokerRoute) -> HashMap<(u32, u32), u32> {
        let topics = self.settings.subscriptions.iter();
        let routes = topics.filter_map(|subscription| self.routes.known(&subscription.topic));
        let mut all = HashMap::new();
        for route in routes {
            if let Some(master) = route.master(&broker.broker) {
                all.extend(
                    route.queues_on(master).map(|queue| ((master.topic_id, queue.number()), 0)),
                );
            }
        }
        all
    }

    /// Takes over and gives back queues, as the broker's answer says. Returns whether the member
    /// must ask again.
    async fn agree(
        self: &Arc<Self>,
        broker: &BrokerRoute,
        assigned: &Assigned,
        releases: &mut JoinSet<HeldId>,
    ) -> bool {
        let mut held: HashMap<(u32, u32), (HeldId, u32)> = HashMap::new();
        for (id, holding, revoked) in self.feed.held_of(&broker.broker) {
            let key = (holding.topic_id, holding.queue.number());
            match assigned.owned.get(&key) {
                // The group was deleted and created again: the earlier assignment no longer counts.
                _ if holding.group_id != assigned.group_id && !revoked => self.feed.drop_held(id),
                // The queue is being given back, and was assigned again. The release ends first.
                _ if revoked => {
                    held.insert(key, (id, holding.generation));
                    self.keep_revoked(id, &holding, assigned.lease);
                }
                Some(generation) if *generation == holding.generation => {
                    held.insert(key, (id, *generation));
                    self.feed.update_lease(id, |_| assigned.lease);
                }
                // Another member may have had the queue in between, so this holding no longer
                // counts.
                Some(_) => self.feed.drop_held(id),
                // It is taken to its new place, with its position.
                None if self.is_followed(&holding) => {}
                None => {
                    held.insert(key, (id, holding.generation));
                    let reader = Arc::clone(self);
                    self.feed.revoke(id);
                    releases.spawn(async move {
                        reader.release(id).await;
                        id
                    });
                }
            }
        }
        let new = assigned.owned.iter().filter(|(key, _)| !held.contains_key(key));
        let mut unknown = false;
        let mut openings = Vec::new();
        for ((topic_id, queue), generation) in new {
            match self.holding(broker, *topic_id, *queue, assigned, *generation) {
                Some(new)
                    if new.generation == 0
                        && new.queue.has_moved()
                        && self
                            .feed
                            .find(&new.queue)
                            .is_some_and(|(_, old)| self.is_followed(&old)) => {}
                Some(holding) => openings.push(self.take_over(holding)),
                None => unknown = true,
            }
        }
        for opened in futures_util::future::join_all(openings).await {
            if let Err(error) = opened {
                tracing::warn!(%error, "cannot take over a queue yet");
                unknown = true;
            }
        }
        unknown
    }

    /// Prolongs the lease of a draining queue. After it has expired, another member may be the
    /// owner.
    fn keep_revoked(&self, id: HeldId, holding: &Holding, session: Lease) {
        if holding.lease.is_none_or(|lease| lease.is_valid(Instant::now())) {
            self.feed
                .update_lease(id, |lease| self.settings.session_timeout.prolong(lease, session));
        } else {
            self.feed.stop_delivering(Some(id));
        }
    }

    fn holding(
        &self,
        broker: &BrokerRoute,
        topic_id: u32,
        queue: u32,
        assigned: &Assigned,
        generation: u32,
    ) -> Option<Holding> {
        self.settings.subscriptions.iter().find_map(|subscription| {
            let route = self.routes.known(&subscription.topic)?;
            let master = route.master(&broker.broker).filter(|m| m.topic_id == topic_id)?;
            Some(Holding {
                queue: Arc::new(route.queue_at(&broker.broker, queue)?),
                place: BrokerShard {
                    broker: Arc::clone(&broker.broker),
                    shard: master.shard_of(queue),
                },
                topic_id,
                group_id: assigned.group_id,
                lease: self.settings.local.is_none().then_some(assigned.lease),
                generation,
                filter: Arc::clone(&subscription.filter),
            })
        })
    }
}

/// Keeps the member's session at a broker until the consumer's tasks end.
async fn keep_session(reader: Arc<Reader>, name: Arc<str>, beat: Arc<Notify>) {
    let mut releases = JoinSet::new();
    // Requests to other servers, which must not delay heartbeats.
    let mut refreshing = JoinSet::new();
    let mut renewing = JoinSet::new();
    let mut connection: Option<Arc<Connection>> = None;
    let mut version = 0;
    // Leases have missed a renewal, so the broker must not hold the next heartbeat.
    let mut is_renewal_due = false;
    let mut master_failed = |connection: &mut Option<Arc<Connection>>| {
        if connection.take_if(|connection| connection.is_closed()).is_some() {
            let until = Instant::now() + RECONNECT_LIMIT;
            reader.feed.held_of(&name).iter().for_each(|it| reader.feed.shorten_lease(it.0, until));
        }
        if is_free(&mut renewing) {
            renewing.spawn(Arc::clone(&reader).renew_at_slaves(Arc::clone(&name)));
        }
    };
    loop {
        let Some(broker) = reader.brokers().into_iter().find(|broker| broker.broker == name) else {
            // The broker is not in the routes: it restarts, or its topics were deleted.
            master_failed(&mut connection);
            tokio::time::sleep(PAUSE).await;
            version = 0;
            continue;
        };
        if reader.is_poll_overdue() {
            reader.leave_until_polled(&broker).await;
            version = 0;
            continue;
        }
        let interval = reader.settings.session_timeout.heartbeat_interval();
        let wait = if version == 0 || is_renewal_due { Duration::ZERO } else { interval };
        let assigned = tokio::select! {
            assigned = reader.heartbeat(&broker, version, wait) => assigned,
            // A queue was fenced: ask again for the whole assignment.
            () = beat.notified() => {
                version = 0;
                continue;
            }
            // A queue was given back: report it at once.
            Some(_) = releases.join_next(), if !releases.is_empty() => {
                is_renewal_due = true;
                continue;
            }
        };
        match assigned {
            Ok(assigned) => {
                let unknown = reader.agree(&broker, &assigned, &mut releases).await;
                let same = assigned.version == version;
                version = assigned.version;
                // The response that revokes a queue does not renew its lease.
                is_renewal_due = !same && !releases.is_empty();
                connection = Some(assigned.connection);
                if unknown {
                    if is_free(&mut refreshing) {
                        refreshing
                            .spawn_on(Arc::clone(&reader).refresh_routes(), &reader.application);
                    }
                    version = 0;
                }
                if unknown || (same && version == 0) {
                    tokio::time::sleep(PAUSE).await;
                }
            }
            Err(error) => {
                if error.is_retryable() {
                    tracing::debug!(%error, broker = %name, "heartbeat failed");
                } else {
                    tracing::error!(%error, broker = %name, "the group refuses this member");
                }
                master_failed(&mut connection);
                version = 0;
                tokio::time::sleep(error.retry_after().unwrap_or(PAUSE)).await;
            }
        }
    }
}

fn is_free(tasks: &mut JoinSet<()>) -> bool {
    tasks.try_join_next();
    tasks.is_empty()
}

impl Reader {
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
        for (id, ..) in self.feed.held_of(&broker.broker) {
            self.feed.revoke(id);
            self.commit_and_drop(id).await;
        }
        self.leave(&broker.broker, broker.shards).await;
        while self.is_poll_overdue() {
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn is_followed(&self, holding: &Holding) -> bool {
        holding.generation == 0 && self.routes.moved_on(&holding.queue).is_some()
    }

    async fn refresh_routes(self: Arc<Self>) {
        for subscription in &self.settings.subscriptions {
            if let Err(error) = self.routes.refresh(&subscription.topic).await {
                tracing::debug!(%error, "cannot refresh the route");
            }
        }
    }
}
