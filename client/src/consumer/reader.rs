//! Common part of push and pull consumers: holding queues, fetching and committing.
//!
//! Invariants:
//! - nothing is committed for a queue after it was fenced;
//! - a queue is released only after it was drained and committed. The wait for an orderly call has
//!   no limit;
//! - a member's heartbeats, commits and end wait for nothing on the application's runtime. Fetches
//!   run there, so that records do not change threads.

use super::ConsumeFrom;
use super::begin::Beginnings;
use super::ending::Phase;
use super::feed::{Commit, Feed, HeldId, Holding, ShardKey};
use super::fetch;
use super::held::Position;
use super::lease::SessionTimeout;
use super::local::LocalOffsets;
use super::polls::Polls;
use super::running::Running;
use super::slaves::Slaves;
use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::connection::Request;
use crate::deadline;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::queues::BrokerShard;
use crate::registration::Role;
use crate::registration::name_in_lists;
use crate::retry::RetryDeadline;
use crate::route::Routes;
use crate::rpc::Asker;
use crate::trace::Trace;
use ringmq_schema::consume::{GroupLeave, GroupLeaveArgs, LeaveReason, MemberId};
use ringmq_schema::error::Status;
use ringmq_schema::limits::ATTEMPTS_MAX_DEFAULT;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement;
use std::collections::HashMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

/// How long a revoked queue waits for concurrent calls, or for the user's next poll or commit.
const RELEASE_LIMIT: Duration = Duration::from_secs(8);
/// How long a revoked orderly queue starts calls for message groups that are behind others. A
/// failing message uses up its default attempts in half of this.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(30);

/// A topic that the consumer subscribes to.
pub(super) struct Subscription {
    pub(super) topic: Arc<str>,
    pub(super) filter: Arc<Filter>,
}

/// Settings of a running consumer.
pub(super) struct ReaderSettings {
    pub(super) group: String,
    pub(super) subscriptions: Vec<Subscription>,
    pub(super) from: ConsumeFrom,
    /// How often offsets are committed, besides on release and close; `None`: only by the user.
    pub(super) commit_interval: Option<Duration>,
    /// A queue is given back only after the user has committed its position, or after
    /// [`RELEASE_LIMIT`].
    pub(super) release_committed: bool,
    pub(super) requires_same_subscriptions: bool,
    pub(super) session_timeout: SessionTimeout,
    /// A member leaves its group while the user does not poll for this long.
    pub(super) poll_interval_max: Duration,
    /// Most listener calls at the same time.
    pub(super) listeners: usize,
    /// Topic of the messages that members of the group sent back. It is one of the subscriptions.
    pub(super) retry_topic: Option<Arc<str>>,
    /// Offsets of a broadcasting consumer, which reads every queue; `None` for others.
    pub(super) local: Option<Arc<LocalOffsets>>,
}

/// See the module.
pub(crate) struct Reader {
    pub(super) settings: ReaderSettings,
    pub(super) feed: Feed,
    pub(super) routes: Arc<Routes>,
    /// The runtime on which the consumer was built, and the connections that it drives.
    pub(super) application: Handle,
    pub(super) asker: Asker,
    /// The same of the client's background thread, if the consumer is a member of a group.
    pub(super) background: Handle,
    pub(super) background_asker: Asker,
    pub(super) beginnings: Beginnings,
    pub(super) client_name: String,
    pub(super) trace: Option<Arc<Trace>>,
    pub(super) member: MemberId,
    pub(super) phase: watch::Sender<Phase>,
    /// The records of listener calls that are closing this consumer.
    pub(super) closing_records: AtomicUsize,
    pub(super) polls: Polls,
    /// When whole topics were assigned. A queue that is taken over later is read from this moment
    /// on.
    pub(super) began: OnceLock<Instant>,
    pub(super) running: Running,
    pub(super) slaves: Slaves,
    /// Lets operators see the consumer.
    role: Mutex<Option<Role>>,
    /// It could not start, or its end took too long.
    has_failed: AtomicBool,
    /// The group's most attempts for a message, as a broker last said.
    max_attempts: AtomicU32,
    /// Sessions of the member, by broker.
    sessions: Mutex<HashMap<Arc<str>, Session>>,
    /// Wake the fetch loops, by shard.
    fetchers: Mutex<HashMap<ShardKey, Arc<Notify>>>,
    /// `None` when the consumer has ended.
    tasks: Mutex<Option<JoinSet<()>>>,
}

/// The member's session at a broker. `beat` makes it send a heartbeat at once.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) beat: Arc<Notify>,
    pub(super) shards: u16,
}

impl Reader {
    pub(super) fn new(
        client: &Client,
        settings: ReaderSettings,
        feed: Feed,
    ) -> Result<Arc<Reader>> {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        let asker = Asker { pool: client.inner.pool(), limit: client.inner.request_timeout() };
        let mut background = Handle::current();
        let mut background_asker = asker.clone();
        if !settings.subscriptions.is_empty() {
            let thread = asker.pool.background()?;
            background = thread.runtime;
            background_asker.pool = thread.pool;
        }
        let reader = Arc::new(Reader {
            beginnings: Beginnings::new(&settings.group, settings.from, background_asker.clone()),
            running: Running::new(settings.listeners),
            slaves: Slaves::default(),
            role: Mutex::default(),
            has_failed: AtomicBool::new(false),
            settings,
            feed,
            routes: client.inner.routes(),
            application: Handle::current(),
            asker,
            background,
            background_asker,
            trace: client.inner.trace().cloned(),
            client_name: name_in_lists(client.inner.name()),
            member: MemberId::new(high, low),
            phase: watch::Sender::new(Phase::Running),
            closing_records: AtomicUsize::new(0),
            polls: Polls::default(),
            began: OnceLock::new(),
            max_attempts: AtomicU32::new(u32::from(ATTEMPTS_MAX_DEFAULT)),
            sessions: Mutex::default(),
            fetchers: Mutex::default(),
            tasks: Mutex::new(Some(JoinSet::new())),
        });
        client.inner.register(&reader);
        let subscriptions = reader.settings.subscriptions.iter();
        let subscriptions = subscriptions.filter(|s| !reader.is_retry_topic(&s.topic));
        reader.show(subscriptions.map(|s| (&*s.topic, &*s.filter)));
        Ok(reader)
    }

    /// Lets operators see what the consumer reads.
    pub(super) fn show<'a>(&self, topics: impl Iterator<Item = (&'a str, &'a Filter)>) {
        let role = self.asker.pool.registrations.consumes(&self.settings.group, topics);
        *self.role.lock().expect("nothing panics with it locked") = Some(role);
    }

    pub(super) fn hide(&self) {
        self.role.lock().expect("nothing panics with it locked").take();
    }

    pub(super) fn sessions(&self) -> MutexGuard<'_, HashMap<Arc<str>, Session>> {
        self.sessions.lock().expect("nothing panics with it locked")
    }

    /// The consumer cannot start: its group is told so.
    pub(super) fn fail(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
    }

    /// After this many failed attempts, a message of the group becomes a dead letter.
    pub(super) fn max_attempts(&self) -> u32 {
        self.max_attempts.load(Ordering::Relaxed)
    }

    pub(super) fn learn_max_attempts(&self, attempts: u16) {
        // Older brokers send 0.
        if attempts > 0 {
            self.max_attempts.store(u32::from(attempts), Ordering::Relaxed);
        }
    }

    pub(super) fn is_retry_topic(&self, topic: &str) -> bool {
        self.settings.retry_topic.as_deref() == Some(topic)
    }

    /// Runs a background task that ends with the consumer.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(&self.background, task);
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

    /// Starts holding a queue: finds the group's position or its start, and then fetches from
    /// there.
    pub(super) fn take_over(self: &Arc<Self>, holding: Holding) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let broker = Arc::clone(&holding.place.broker);
            let connection = self.background_asker.control(&broker).await?;
            self.meet(&broker, &connection).await?;
            let run = connection.instance();
            if let Some(local) = &self.settings.local {
                let start = self.start_locally(local, &holding).await?;
                return self.hold(holding, run, start, Some(start));
            }
            let (start, mut committed) = self.start_in(&holding).await?;
            // Commits the start, so that it stays even if nothing is ever consumed. The user of a pull
            // consumer decides about commits.
            if committed.is_none() && self.settings.commit_interval.is_some() {
                let commit = Commit { id: 0, run, holding: holding.clone(), at: start };
                let statuses =
                    self.background_asker.commit(&connection, self.member, &[commit]).await?;
                if let Some(status) = statuses.first().filter(|status| **status != Status::Ok) {
                    return Err(Error::of_status("commit", *status).on(holding.queue.to_string()));
                }
                committed = Some(start);
            }
            self.hold(holding, run, start, committed)
        })
    }

    fn hold(
        self: &Arc<Self>,
        holding: Holding,
        run: u64,
        start: Position,
        committed: Option<Position>,
    ) -> Result<()> {
        let (queue, generation) = (&holding.queue, holding.generation);
        tracing::debug!(%queue, start = start.offset, generation, "holding");
        let fetcher = self.fetcher(&holding.place);
        let name = holding.queue.to_string();
        if self.feed.hold(holding, run, start, committed, fetcher) {
            return Ok(());
        }
        let text = "its broker has restarted";
        Err(Error::new(ErrorKind::Unreachable, "take over queue", text).on(name))
    }

    /// Returns what wakes the fetch loop of a shard. Starts the loop if necessary.
    pub(super) fn fetcher(self: &Arc<Self>, place: &BrokerShard) -> Arc<Notify> {
        let mut fetchers = self.fetchers.lock().expect("nothing panics with it locked");
        let key = (Arc::clone(&place.broker), place.shard);
        let begin = || {
            let wake = Arc::new(Notify::new());
            let reader = Arc::clone(self);
            let (broker, shard) = key.clone();
            let fetching = fetch::keep_fetching(reader, broker, shard, Arc::clone(&wake));
            self.spawn_on(&self.application, fetching);
            wake
        };
        Arc::clone(fetchers.entry(key.clone()).or_insert_with(begin))
    }

    /// Releases a revoked queue: drains it, commits, and forgets it.
    pub(super) async fn release(&self, id: HeldId) {
        let feed = &self.feed;
        let mut until = deadline::after(RELEASE_LIMIT);
        if feed.orderly {
            let last_call = deadline::after(CATCH_UP_LIMIT);
            feed.wait_until(last_call, || feed.is_drained(Some(id), 0, last_call)).await;
            feed.stop_delivering(Some(id));
            until = deadline::after(Duration::MAX);
        }
        if self.settings.commit_interval.is_none()
            && let Some(poll) = feed.uncommitted_poll(id)
        {
            feed.wait_until(until, || feed.uncommitted_poll(id) != Some(poll)).await;
        }
        let is_committed = || !self.settings.release_committed || feed.is_committed(id);
        feed.wait_until(until, || feed.is_idle(Some(id)) && is_committed()).await;
        self.commit_and_drop(id).await;
    }

    pub(super) async fn commit_and_drop(&self, id: HeldId) {
        if self.settings.commit_interval.is_some()
            && let Err(error) = self.commit(Some(id)).await
        {
            tracing::warn!(%error, "cannot commit the offset of a revoked queue");
        }
        self.feed.drop_held(id);
    }

    /// Commits changed positions, of one queue or of all.
    pub(super) async fn commit(&self, only: Option<HeldId>) -> Result<()> {
        self.commit_these(self.feed.to_commit(only)).await
    }

    /// Like `commit` for all queues, and repeats the commit within the limit of a request while a
    /// broker cannot take it.
    pub(super) async fn commit_patiently(&self) -> Result<()> {
        let mut retry = RetryDeadline::new(self.asker.limit);
        while let Err(error) = self.commit(None).await {
            retry.after(error).await?;
        }
        Ok(())
    }

    /// Commits these positions.
    pub(super) fn commit_these(&self, commits: Vec<Commit>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if let Some(local) = &self.settings.local {
                if !commits.is_empty() {
                    local.save(&commits).await?;
                }
                commits.iter().for_each(|commit| self.feed.committed(commit));
                return Ok(());
            }
            let mut by_shard: HashMap<ShardKey, Vec<Commit>> = HashMap::new();
            for commit in commits {
                let BrokerShard { broker, shard, .. } = &commit.holding.place;
                by_shard.entry((Arc::clone(broker), *shard)).or_default().push(commit);
            }
            let mut shards: Vec<Vec<Commit>> = by_shard.into_values().collect();
            let committing = shards.iter_mut().map(|commits| self.commit_shard(commits));
            let results = futures_util::future::join_all(committing).await;
            let mut failed = Ok(());
            for (commits, result) in shards.iter().zip(results) {
                match result {
                    Ok(statuses) => {
                        for (commit, status) in commits.iter().zip(statuses) {
                            if let Err(error) = self.take_commit_result(commit, status) {
                                failed = Err(error);
                            }
                        }
                    }
                    Err(error) => {
                        let broker =
                            commits.first().map_or("", |commit| &commit.holding.place.broker);
                        failed = Err(error.on(format!("{} at {broker}", self.settings.group)));
                    }
                }
            }
            failed
        })
    }

    /// Commits positions in queues of one shard, and returns the status of each. Removes those that
    /// no longer count.
    async fn commit_shard(&self, commits: &mut Vec<Commit>) -> Result<Vec<Status>> {
        let Some(first) = commits.first() else { return Ok(Vec::new()) };
        let broker = Arc::clone(&first.holding.place.broker);
        let connection = self.background_asker.control(&broker).await?;
        self.meet(&broker, &connection).await?;
        let run = connection.instance();
        // If the broker has lost messages of a queue, the queue is held again, with another
        // position.
        commits.retain(|commit| commit.run == run || self.feed.is_held(commit.id));
        self.background_asker.commit(&connection, self.member, commits).await
    }

    fn take_commit_result(&self, commit: &Commit, status: Status) -> Result<()> {
        let queue = &commit.holding.queue;
        match status {
            Status::Ok => {
                self.feed.committed(commit);
                return Ok(());
            }
            Status::Fenced | Status::UnknownMember => self.fenced(commit.id, &commit.holding.place),
            _ => {}
        }
        Err(Error::of_status("commit", status).on(queue.to_string()))
    }

    /// Drops a queue that belongs to another member now.
    pub(super) fn fenced(&self, id: HeldId, place: &BrokerShard) {
        tracing::info!(broker = %place.broker, "a queue belongs to another member now");
        self.feed.drop_fenced(id);
        self.beat(&place.broker);
    }

    pub(super) fn beat(&self, broker: &str) {
        if let Some(session) = self.sessions().get(broker) {
            session.beat.notify_one();
        }
    }

    pub(super) async fn keep_committing(self: Arc<Self>, interval: Duration) {
        loop {
            tokio::time::sleep(interval.max(Duration::from_millis(1))).await;
            if let Err(error) = self.commit(None).await {
                tracing::warn!(%error, "cannot commit offsets");
            }
        }
    }

    pub(super) async fn leave(&self, broker: &Arc<str>, shards: u16) {
        let group = self.settings.group.as_str();
        let shard = placement::shard_of_group(group, shards);
        let request = Request::new(Opcode::GroupLeave, "leave group").shard(shard);
        let left = async {
            let connection = self.background_asker.control(broker).await?;
            connection
                .call(request, self.asker.limit, |fbb| {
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
