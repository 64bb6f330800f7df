//! Common part of push and pull consumers: holding queues, fetching and committing.
//!
//! Invariants:
//! - nothing is committed for a queue after it was fenced;
//! - a queue is released only after it was drained and committed. The wait for an orderly call has
//!   no timeout;
//! - a member's heartbeats, commits and shutdown wait for nothing on the application's runtime.
//!   Fetches run there, so that records do not change threads.

use super::consume_from::ConsumeFrom;
use super::feed::{FetchBuffer, OffsetCommit};
use super::group_start::GroupStartTracker;
use super::growth_gate::GrowthGate;
use super::lease::SessionTimeout;
use super::local_offsets::LocalOffsetStore;
use super::offsets::CommitOutcome;
use super::polls::PollTracker;
use super::queue_assignment::{AssignmentId, BrokerShardKey, QueueAssignment};
use super::queue_buffer::ConsumePosition;
use super::running_calls::RunningListenerCalls;
use super::slave_hints::SlaveReadHints;
use super::suspect_calls::SuspectCalls;
use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::connection::RequestHeader;
use crate::deadline;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::queues::BrokerShard;
use crate::registration::ProducerOrConsumerRegistration;
use crate::registration::display_name;
use crate::retry::RetryDeadline;
use crate::route::{BrokerRoute, RouteCache};
use crate::rpc::BrokerRpc;
use crate::trace::MessageTracer;
use crate::types::Queue;
use ringmq_schema::admin::MessageType;
use ringmq_schema::consume::{GroupLeave, GroupLeaveArgs, LeaveReason, MemberId};
use ringmq_schema::error::Status;
use ringmq_schema::limits::{ATTEMPTS_MAX_DEFAULT, AttemptLimit, RETRY_DELAYS_MS};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement;
use std::collections::{HashMap, HashSet};
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

/// How long a revoked queue waits by default for concurrent calls, or for the user's next poll or commit.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a revoked orderly queue starts calls for message groups that are behind others.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// A topic that the consumer subscribes to.
pub(super) struct TopicSubscription {
    pub(super) topic: Arc<str>,
    pub(super) filter: Arc<Filter>,
}

/// Settings of a running consumer.
pub(super) struct QueueConsumerSettings {
    pub(super) group: String,
    pub(super) subscriptions: Vec<TopicSubscription>,
    /// `None`: at the group's recorded start, or else at the first message.
    pub(super) from: Option<ConsumeFrom>,
    /// How often offsets are committed, besides on release and close; `None`: only by the user.
    pub(super) commit_interval: Option<Duration>,
    /// A queue is released only after the user has committed its position, or after
    /// `release_timeout`.
    pub(super) commit_before_release: bool,
    pub(super) release_timeout: Duration,
    pub(super) requires_same_subscriptions: bool,
    pub(super) session_timeout: SessionTimeout,
    /// A member leaves its group while the user does not poll for this long.
    pub(super) poll_interval_max: Duration,
    /// Maximum number of concurrent listener calls; 0 for a pull consumer.
    pub(super) concurrency: usize,
    /// The listener is orderly in all topics.
    pub(super) orderly: bool,
    /// Topic of the messages that members of the group sent back. It is one of the subscriptions.
    pub(super) retry_topic: Option<Arc<str>>,
    /// Offsets of a broadcasting consumer, which reads every queue; `None` for others.
    pub(super) local_offsets: Option<Arc<LocalOffsetStore>>,
}

impl QueueConsumerSettings {
    /// Whether a topic's queues on this broker are orderly. In a FIFO topic, every listener is.
    pub(super) fn is_orderly(&self, broker: &BrokerRoute) -> bool {
        self.orderly || self.concurrency > 0 && broker.message_type == MessageType::Fifo.0
    }
}

/// The shared core of push and pull consumers: it acquires queues, fetches from them and commits
/// offsets.
pub(crate) struct QueueConsumer {
    pub(super) settings: QueueConsumerSettings,
    pub(super) buffer: FetchBuffer,
    pub(super) routes: Arc<RouteCache>,
    /// The runtime on which the consumer was built, and the connections that it drives.
    pub(super) application_runtime: Handle,
    pub(super) rpc: BrokerRpc,
    /// The runtime and connections of the client's background thread, if the consumer is a member
    /// of a group.
    pub(super) background_runtime: Handle,
    pub(super) background_rpc: BrokerRpc,
    pub(super) group_starts: GroupStartTracker,
    pub(super) client_name: String,
    pub(super) trace: Option<Arc<MessageTracer>>,
    pub(super) member: MemberId,
    pub(super) phase: watch::Sender<ConsumerPhase>,
    /// The records of listener calls that are closing this consumer.
    pub(super) records_of_closing_calls: AtomicUsize,
    pub(super) polls: PollTracker,
    /// When whole topics were assigned. A queue that is acquired later is read from this moment on.
    pub(super) topics_assigned_at: OnceLock<Instant>,
    /// The queues that the user has assigned one by one.
    pub(super) named_queues: OnceLock<HashSet<Queue>>,
    pub(super) growth_gate: GrowthGate,
    pub(super) running_calls: RunningListenerCalls,
    pub(super) suspect_calls: SuspectCalls,
    pub(super) slaves: SlaveReadHints,
    /// The registration that makes the consumer visible to operators.
    role_registration: Mutex<Option<ProducerOrConsumerRegistration>>,
    /// The consumer could not start, or its shutdown took too long.
    has_failed: AtomicBool,
    /// The group's maximum number of delivery attempts, as a broker last reported.
    max_attempts: AtomicU32,
    limits_ordered: AtomicBool,
    /// The group's backoff after each failure, ms, likewise. The last one repeats.
    backoff_ms: Mutex<Vec<u64>>,
    /// Sessions of the member, by broker.
    sessions: Mutex<HashMap<Arc<str>, MemberSession>>,
    /// Wake the fetch loops, by shard.
    pub(super) fetch_wakers: Mutex<HashMap<BrokerShardKey, Arc<Notify>>>,
    /// `None` when the consumer has ended.
    tasks: Mutex<Option<JoinSet<()>>>,
}

/// Lifecycle phase of a push or pull consumer.
#[derive(Debug, Clone)]
pub(super) enum ConsumerPhase {
    Running,
    /// The consumer drains until this time, and waits to be closed.
    DrainingUntil(Instant),
    Closing {
        drain_until: Instant,
        until: Instant,
        /// The deadlines are those of a drop, and a shutdown replaces them.
        is_provisional: bool,
    },
    Closed(Result<()>),
}

/// The member's session at a broker. `heartbeat_now` makes it send a heartbeat at once.
#[derive(Clone)]
pub(super) struct MemberSession {
    pub(super) heartbeat_now: Arc<Notify>,
    pub(super) broker_shard_count: u16,
}

impl QueueConsumer {
    pub(super) fn new(
        client: &Client,
        settings: QueueConsumerSettings,
        feed: FetchBuffer,
    ) -> Result<Arc<QueueConsumer>> {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        let rpc = BrokerRpc { pool: client.inner.pool(), timeout: client.inner.request_timeout() };
        let mut background = Handle::current();
        let mut background_rpc = rpc.clone();
        if !settings.subscriptions.is_empty() {
            let thread = rpc.pool.background_context()?;
            background = thread.runtime;
            background_rpc.pool = thread.pool;
        }
        let shares_queues = !settings.subscriptions.is_empty() && settings.local_offsets.is_none();
        let reader = Arc::new(QueueConsumer {
            growth_gate: GrowthGate::new(
                client.inner.routes(),
                background_rpc.clone(),
                if shares_queues { &settings.group } else { "" },
                settings.from,
            ),
            named_queues: OnceLock::new(),
            group_starts: GroupStartTracker::new(
                &settings.group,
                settings.from,
                background_rpc.clone(),
            ),
            running_calls: RunningListenerCalls::new(settings.concurrency),
            suspect_calls: SuspectCalls::default(),
            backoff_ms: Mutex::new(RETRY_DELAYS_MS.to_vec()),
            slaves: SlaveReadHints::default(),
            role_registration: Mutex::default(),
            has_failed: AtomicBool::new(false),
            settings,
            buffer: feed,
            routes: client.inner.routes(),
            application_runtime: Handle::current(),
            rpc,
            background_runtime: background,
            background_rpc,
            trace: client.inner.trace().cloned(),
            client_name: display_name(client.inner.name()),
            member: MemberId::new(high, low),
            phase: watch::Sender::new(ConsumerPhase::Running),
            records_of_closing_calls: AtomicUsize::new(0),
            polls: PollTracker::default(),
            topics_assigned_at: OnceLock::new(),
            max_attempts: AtomicU32::new(u32::from(ATTEMPTS_MAX_DEFAULT)),
            limits_ordered: AtomicBool::new(false),
            sessions: Mutex::default(),
            fetch_wakers: Mutex::default(),
            tasks: Mutex::new(Some(JoinSet::new())),
        });
        client.inner.close_on_shutdown(&reader);
        let subscriptions = reader.settings.subscriptions.iter();
        let subscriptions = subscriptions.filter(|s| !reader.is_retry_topic(&s.topic));
        reader.register_role(subscriptions.map(|s| (&*s.topic, &*s.filter)));
        Ok(reader)
    }

    /// Registers the consumer's topics and filters, so that operators can see them.
    pub(super) fn register_role<'a>(&self, topics: impl Iterator<Item = (&'a str, &'a Filter)>) {
        let role = self.rpc.pool.registrations.register_consumer(&self.settings.group, topics);
        *self.role_registration.lock().expect("nothing panics with it locked") = Some(role);
    }

    pub(super) fn unregister_role(&self) {
        self.role_registration.lock().expect("nothing panics with it locked").take();
    }

    pub(super) fn sessions(&self) -> MutexGuard<'_, HashMap<Arc<str>, MemberSession>> {
        self.sessions.lock().expect("nothing panics with it locked")
    }

    /// Marks the consumer as failed, which it reports as its reason for leaving the group.
    pub(super) fn mark_failed(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
    }

    /// After this many failed attempts, a message of the group becomes a dead letter.
    pub(super) fn max_attempts(&self, is_orderly: bool) -> u32 {
        let max_attempts = self.max_attempts.load(Ordering::Relaxed) as u16;
        let limits_ordered = self.limits_ordered.load(Ordering::Relaxed);
        AttemptLimit { max_attempts, limits_ordered }
            .for_delivery(is_orderly)
            .map_or(u32::MAX, u32::from)
    }

    pub(super) fn set_max_attempts(&self, attempts: u16, limits_ordered: bool) {
        self.limits_ordered.store(limits_ordered, Ordering::Relaxed);
        self.max_attempts.store(u32::from(attempts), Ordering::Relaxed);
    }

    pub(super) fn set_backoff(&self, backoff_ms: Vec<u64>) {
        if !backoff_ms.is_empty() {
            *self.backoff_ms.lock().expect("nothing panics with it locked") = backoff_ms;
        }
    }

    /// The pause before a local retry. It doubles from 1 s, up to the group's backoff: the first retries come
    /// soon, because later messages wait, and all together outlast an outage as a concurrent listener does.
    pub(super) fn doubling_pause(&self, attempt: u32) -> Duration {
        let backoff_ms = self.backoff_ms.lock().expect("nothing panics with it locked");
        let earlier = attempt.saturating_sub(1);
        let max_ms = backoff_ms[(earlier as usize).min(backoff_ms.len() - 1)];
        Duration::from_millis(2u64.saturating_pow(earlier).saturating_mul(1000).min(max_ms))
    }

    pub(super) fn is_retry_topic(&self, topic: &str) -> bool {
        self.settings.retry_topic.as_deref() == Some(topic)
    }

    /// Runs a background task that ends with the consumer.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(&self.background_runtime, task);
    }

    pub(super) fn spawn_on(
        &self,
        runtime: &Handle,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        if let Some(tasks) = &mut *self.tasks.lock().expect("nothing panics with it locked") {
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(task, runtime);
        }
    }

    pub(super) fn abort_tasks(&self) {
        let _tasks = self.tasks.lock().expect("nothing panics with it locked").take();
    }

    /// Acquires a queue: finds the group's committed offset or start offset, and fetches from
    /// there.
    pub(super) fn acquire_queue(
        self: &Arc<Self>,
        mut assignment: QueueAssignment,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let broker = Arc::clone(&assignment.place.broker);
            let connection = self.background_rpc.control_connection(&broker).await?;
            self.adjust_positions_after_restart(&broker, &connection).await?;
            let incarnation = connection.server_incarnation();
            if let Some(local) = &self.settings.local_offsets {
                let start = self.broadcast_start_position(local, &assignment).await?;
                return self.start_fetching(assignment, incarnation, start, Some(start));
            }
            let (start, mut committed) = self.start_and_committed_position(&mut assignment).await?;
            // Commits the start offset, so that it stays even if nothing is ever consumed. The user
            // of a pull consumer decides about commits.
            if committed.is_none() && self.settings.commit_interval.is_some() {
                let commit = OffsetCommit {
                    id: 0,
                    incarnation,
                    assignment: assignment.clone(),
                    position: start,
                    gaps: None,
                };
                let outcomes =
                    self.background_rpc.commit(&connection, self.member, &[commit]).await?;
                if let Some(failed) = outcomes.first().filter(|it| it.status != Status::Ok) {
                    return Err(Error::from_status("commit", failed.status)
                        .on(assignment.queue.to_string()));
                }
                committed = Some(start);
            }
            self.start_fetching(assignment, incarnation, start, committed)
        })
    }

    fn start_fetching(
        self: &Arc<Self>,
        assignment: QueueAssignment,
        incarnation: u64,
        start: ConsumePosition,
        committed: Option<ConsumePosition>,
    ) -> Result<()> {
        let queue = &assignment.queue;
        let generation = assignment.generation;
        tracing::debug!(%queue, start = start.offset, generation, "holding");
        let fetcher = self.fetch_waker(&assignment.place);
        let name = assignment.queue.to_string();
        if self.buffer.add_queue(assignment, incarnation, start, committed, fetcher) {
            return Ok(());
        }
        let text = "its broker has restarted";
        Err(Error::new(ErrorKind::Unreachable, "take over queue", text).on(name))
    }

    /// Releases a revoked queue: drains it, commits, and forgets it.
    pub(super) async fn release_queue(&self, id: AssignmentId) {
        let feed = &self.buffer;
        let mut until = deadline::after(self.settings.release_timeout);
        if feed.assignment(id).is_some_and(|assignment| assignment.is_orderly) {
            let last_call = deadline::after(CATCH_UP_TIMEOUT);
            feed.wait_until(last_call, || feed.is_drained(Some(id), 0, last_call)).await;
            feed.stop_delivering(Some(id));
            until = deadline::after(Duration::MAX);
        }
        if self.settings.commit_interval.is_none()
            && let Some(poll) = feed.uncommitted_poll_number(id)
        {
            feed.wait_until(until, || feed.uncommitted_poll_number(id) != Some(poll)).await;
        }
        let is_committed = || !self.settings.commit_before_release || feed.is_committed(id);
        feed.wait_until(until, || feed.has_no_record_in_process(Some(id)) && is_committed()).await;
        self.commit_and_drop(id).await;
    }

    pub(super) async fn commit_and_drop(&self, id: AssignmentId) {
        if self.settings.commit_interval.is_some()
            && let Err(error) = self.commit(Some(id)).await
        {
            tracing::warn!(%error, "cannot commit the offset of a revoked queue");
        }
        self.buffer.unassign(id);
    }

    /// Commits changed positions, of one queue or of all.
    pub(super) async fn commit(&self, only: Option<AssignmentId>) -> Result<()> {
        self.commit_positions(self.buffer.uncommitted_positions(only)).await
    }

    /// Commits all queues, and retries within the request timeout while a broker cannot accept the
    /// commit.
    pub(super) async fn commit_with_retry(&self) -> Result<()> {
        let mut retry = RetryDeadline::new(self.rpc.timeout);
        while let Err(error) = self.commit(None).await {
            retry.back_off(error).await?;
        }
        Ok(())
    }

    pub(super) fn commit_positions(&self, commits: Vec<OffsetCommit>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if let Some(local) = &self.settings.local_offsets {
                if !commits.is_empty() {
                    local.save(&commits).await?;
                }
                commits.iter().for_each(|commit| self.buffer.mark_committed(commit, false));
                return Ok(());
            }
            let mut by_shard: HashMap<BrokerShardKey, Vec<OffsetCommit>> = HashMap::new();
            for commit in commits {
                let BrokerShard { broker, shard, .. } = &commit.assignment.place;
                by_shard.entry((Arc::clone(broker), *shard)).or_default().push(commit);
            }
            let mut shards: Vec<Vec<OffsetCommit>> = by_shard.into_values().collect();
            let committing = shards.iter_mut().map(|commits| self.commit_shard(commits));
            let results = futures_util::future::join_all(committing).await;
            let mut failed = Ok(());
            for (commits, result) in shards.iter().zip(results) {
                match result {
                    Ok(outcomes) => {
                        for (commit, outcome) in commits.iter().zip(outcomes) {
                            if let Err(error) = self.handle_commit_outcome(commit, outcome) {
                                failed = Err(error);
                            }
                        }
                    }
                    Err(error) => {
                        let broker =
                            commits.first().map_or("", |commit| &commit.assignment.place.broker);
                        failed = Err(error.on(format!("{} at {broker}", self.settings.group)));
                    }
                }
            }
            failed
        })
    }

    /// Commits positions in queues of one shard, and returns the outcome of each. Removes those that
    /// a broker restart has invalidated.
    async fn commit_shard(&self, commits: &mut Vec<OffsetCommit>) -> Result<Vec<CommitOutcome>> {
        let Some(first) = commits.first() else { return Ok(Vec::new()) };
        let broker = Arc::clone(&first.assignment.place.broker);
        let connection = self.background_rpc.control_connection(&broker).await?;
        self.adjust_positions_after_restart(&broker, &connection).await?;
        let incarnation = connection.server_incarnation();
        // If the broker has lost messages of a queue, the queue is held again, with another
        // position.
        commits.retain(|commit| {
            commit.incarnation == incarnation || self.buffer.is_assigned(commit.id)
        });
        self.background_rpc.commit(&connection, self.member, commits).await
    }

    fn handle_commit_outcome(&self, commit: &OffsetCommit, outcome: CommitOutcome) -> Result<()> {
        let CommitOutcome { status, keeps_gaps } = outcome;
        let queue = &commit.assignment.queue;
        match status {
            Status::Ok => {
                self.buffer.mark_committed(commit, keeps_gaps);
                return Ok(());
            }
            Status::Fenced | Status::UnknownMember => {
                self.handle_fenced(commit.id, &commit.assignment.place)
            }
            _ => {}
        }
        Err(Error::from_status("commit", status).on(queue.to_string()))
    }

    /// Drops a queue that belongs to another member now.
    pub(super) fn handle_fenced(&self, id: AssignmentId, place: &BrokerShard) {
        tracing::info!(broker = %place.broker, "a queue belongs to another member now");
        self.buffer.drop_fenced(id);
        self.trigger_heartbeat(&place.broker);
    }

    pub(super) fn trigger_heartbeat(&self, broker: &str) {
        if let Some(session) = self.sessions().get(broker) {
            session.heartbeat_now.notify_one();
        }
    }

    pub(super) async fn run_auto_commit(self: Arc<Self>, interval: Duration) {
        loop {
            tokio::time::sleep(interval.max(Duration::from_millis(1))).await;
            if let Err(error) = self.commit(None).await {
                tracing::warn!(%error, "cannot commit offsets");
            }
        }
    }

    pub(super) async fn leave_group(&self, broker: &Arc<str>, shards: u16) {
        let group = self.settings.group.as_str();
        let shard = placement::shard_of_group(group, shards);
        let request = RequestHeader::new(Opcode::GroupLeave, "leave group").shard(shard);
        let left = async {
            let connection = self.background_rpc.control_connection(broker).await?;
            connection
                .call(request, self.rpc.timeout, |fbb| {
                    let group = Some(fbb.create_string(group));
                    let has_failed = self.has_failed.load(Ordering::Relaxed);
                    let reason = if has_failed { LeaveReason::Failed } else { LeaveReason::Closed };
                    let args = GroupLeaveArgs { group, member: Some(&self.member), reason };
                    GroupLeave::create(fbb, &args)
                })
                .await
        };
        if let Err(error) = left.await {
            // The broker then removes the member after its session timeout.
            tracing::debug!(%error, "cannot leave the group");
        }
    }
}
