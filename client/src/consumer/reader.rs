//! Common part of push and pull consumers: holding queues, fetching, committing, ending.
//!
//! Invariants:
//! - nothing is committed for a queue after it was fenced;
//! - a queue is given back only after its listener calls have ended, or the limit is over, and its
//!   position was committed.

use super::ConsumeFrom;
use super::begin::Beginnings;
use super::feed::{BrokerShard, Commit, Feed, HeldId, Holding, ShardKey};
use super::fetch;
use super::held::Position;
use super::local::LocalOffsets;
use super::offsets::Asker;
use super::running::Running;
use super::slaves::Slaves;
use crate::boxed::BoxFuture;
use crate::client::{Client, Closing, name_in_lists};
use crate::connection::Request;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::registration::Role;
use crate::retry::RetryDeadline;
use crate::route::Routes;
use crate::trace::Trace;
use ringmq_schema::consume::{GroupLeave, GroupLeaveArgs, LeaveReason, MemberId};
use ringmq_schema::error::Status;
use ringmq_schema::limits::ATTEMPTS_MAX_DEFAULT;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement;
use std::collections::{BTreeSet, HashMap};
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

/// Limit for the listener calls of a revoked queue, and for the user's commit of such a queue.
const RELEASE_LIMIT: Duration = Duration::from_secs(8);
/// Pause before a commit is repeated.
const COMMIT_PAUSE: Duration = Duration::from_millis(50);
/// Limit for the end of a dropped consumer.
pub(super) const DROP_LIMIT: Duration = Duration::from_secs(5);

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
    /// How often offsets are committed; `None`: only when the user asks for it.
    pub(super) commit_interval: Option<Duration>,
    pub(super) commit_on_close: bool,
    /// A queue is given back only after the user has committed its position, or after
    /// [`RELEASE_LIMIT`].
    pub(super) release_committed: bool,
    pub(super) session_timeout: Duration,
    /// Most listener calls at the same time.
    pub(super) listeners: usize,
    /// Topic of the messages that members of the group sent back. It is one of the subscriptions.
    pub(super) retry_topic: Option<Arc<str>>,
    /// Offsets of a broadcasting consumer, which reads every queue; `None` for others.
    pub(super) local: Option<Arc<LocalOffsets>>,
}

/// Phases of a consumer.
#[derive(Debug, Clone)]
pub(super) enum Phase {
    Running,
    /// It is ending, within this limit.
    Stopping(Ending),
    /// It has ended, with this result.
    Stopped(Result<()>),
}

/// Limit for a consumer's end, and the moment when it is over.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ending {
    limit: Duration,
    until: Instant,
}

impl Ending {
    fn within(limit: Duration) -> Ending {
        Ending { limit, until: Instant::now() + limit }
    }

    /// Until when listener calls may run. The last part of the time is for the commit.
    fn idle_until(&self) -> Instant {
        self.until - (self.limit / 5).min(Duration::from_secs(1))
    }
}

/// See the module.
pub(crate) struct Reader {
    pub(super) settings: ReaderSettings,
    pub(super) feed: Feed,
    pub(super) routes: Arc<Routes>,
    pub(super) asker: Asker,
    pub(super) beginnings: Beginnings,
    pub(super) client_name: String,
    pub(super) trace: Option<Arc<Trace>>,
    pub(super) member: MemberId,
    pub(super) phase: watch::Sender<Phase>,
    /// Locked while positions are checked with a broker that has restarted; see `runs`.
    pub(super) meeting: tokio::sync::Mutex<()>,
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
    pub(super) sessions: Mutex<HashMap<Arc<str>, Session>>,
    /// Wake the fetch loops, by shard.
    fetchers: Mutex<HashMap<ShardKey, Arc<Notify>>>,
    tasks: Mutex<JoinSet<()>>,
}

/// The member's session at a broker. `beat` makes it send a heartbeat at once.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) beat: Arc<Notify>,
    pub(super) shards: u16,
}

impl Reader {
    pub(super) fn new(client: &Client, settings: ReaderSettings, feed: Feed) -> Arc<Reader> {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        let asker = Asker { pool: client.inner.pool(), limit: client.inner.request_timeout() };
        let reader = Arc::new(Reader {
            beginnings: Beginnings::new(&settings.group, settings.from, asker.clone()),
            running: Running::new(settings.listeners),
            slaves: Slaves::default(),
            role: Mutex::default(),
            has_failed: AtomicBool::new(false),
            settings,
            feed,
            routes: client.inner.routes(),
            asker,
            trace: client.inner.trace().cloned(),
            client_name: name_in_lists(client.inner.name()),
            member: MemberId::new(high, low),
            phase: watch::Sender::new(Phase::Running),
            meeting: tokio::sync::Mutex::default(),
            began: OnceLock::new(),
            max_attempts: AtomicU32::new(u32::from(ATTEMPTS_MAX_DEFAULT)),
            sessions: Mutex::default(),
            fetchers: Mutex::default(),
            tasks: Mutex::default(),
        });
        client.inner.register(&reader);
        let subscriptions = reader.settings.subscriptions.iter();
        let subscriptions = subscriptions.filter(|s| !reader.is_retry_topic(&s.topic));
        reader.show(subscriptions.map(|s| (&*s.topic, &*s.filter)));
        reader
    }

    /// Lets operators see what the consumer reads.
    pub(super) fn show<'a>(&self, topics: impl Iterator<Item = (&'a str, &'a Filter)>) {
        let role = self.asker.pool.registrations.consumes(&self.settings.group, topics);
        *self.role.lock().expect("nothing panics with it locked") = Some(role);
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

    /// Runs a task that ends with the consumer.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock().expect("nothing panics with it locked");
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    pub(super) fn is_running(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Running)
    }

    pub(super) async fn wait_stopping(&self) {
        let mut phase = self.phase.subscribe();
        // The sender lives as long as `self`.
        let _ = phase.wait_for(|phase| !matches!(phase, Phase::Running)).await;
    }

    /// Starts holding a queue: finds the group's position or its start, and then fetches from
    /// there.
    pub(super) fn take_over(self: &Arc<Self>, holding: Holding) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let broker = Arc::clone(&holding.place.broker);
            let connection = self.asker.control(&broker).await?;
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
                let statuses = self.asker.commit(&connection, self.member, &[commit]).await?;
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
            self.spawn(fetch::keep_fetching(reader, broker, shard, Arc::clone(&wake)));
            wake
        };
        Arc::clone(fetchers.entry(key.clone()).or_insert_with(begin))
    }

    /// Gives back a revoked queue: waits for its listener calls, commits, and forgets the queue.
    pub(super) async fn release(&self, id: HeldId) {
        self.feed.revoke(id);
        let wants_commit = self.settings.release_committed;
        let is_done = |feed: &Feed| feed.is_idle(id) && (!wants_commit || feed.is_committed(id));
        self.wait_idle(is_done, Instant::now() + RELEASE_LIMIT).await;
        if self.settings.commit_on_close
            && let Err(error) = self.commit(Some(id)).await
        {
            tracing::warn!(%error, "cannot commit the offset of a revoked queue");
        }
        self.feed.drop_held(id);
    }

    async fn wait_idle(&self, idle: impl Fn(&Feed) -> bool, until: Instant) -> bool {
        loop {
            let ended = self.feed.ended.notified();
            tokio::pin!(ended);
            ended.as_mut().enable();
            if idle(&self.feed) {
                return true;
            }
            if tokio::time::timeout_at(until.into(), ended).await.is_err() {
                return false;
            }
        }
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
                commits.iter().for_each(|commit| self.feed.committed(commit.id, commit.at));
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
        let connection = self.asker.control(&broker).await?;
        self.meet(&broker, &connection).await?;
        let run = connection.instance();
        // If the broker has lost messages of a queue, the queue is held again, with another
        // position.
        commits.retain(|commit| commit.run == run || self.feed.is_held(commit.id));
        self.asker.commit(&connection, self.member, commits).await
    }

    fn take_commit_result(&self, commit: &Commit, status: Status) -> Result<()> {
        let queue = &commit.holding.queue;
        match status {
            Status::Ok => {
                self.feed.committed(commit.id, commit.at);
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
        self.feed.drop_held(id);
        self.beat(&place.broker);
    }

    pub(super) fn beat(&self, broker: &str) {
        let sessions = self.sessions.lock().expect("nothing panics with it locked");
        if let Some(session) = sessions.get(broker) {
            session.beat.notify_one();
        }
    }

    /// Commits at intervals until the consumer is asked to stop. Then ends it.
    pub(super) async fn supervise(self: Arc<Self>, mut workers: JoinSet<()>) {
        self.spawn(Arc::clone(&self).follow_moves());
        let period = self.settings.commit_interval.unwrap_or(Duration::from_secs(3600));
        let mut commit = tokio::time::interval(period.max(Duration::from_millis(1)));
        commit.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.wait_stopping() => break,
                _ = commit.tick() => {
                    if self.settings.commit_interval.is_none() {
                        continue;
                    }
                    tokio::select! {
                        // The end of the consumer commits the same positions, within its limit.
                        () = self.wait_stopping() => break,
                        committed = self.commit(None) => if let Err(error) = committed {
                            tracing::warn!(%error, "cannot commit offsets");
                        }
                    }
                }
            }
        }
        let ending = match *self.phase.borrow() {
            Phase::Stopping(ending) => ending,
            _ => Ending::within(DROP_LIMIT),
        };
        let ended = self.end(ending, &mut workers).await;
        self.role.lock().expect("nothing panics with it locked").take();
        self.phase.send_replace(Phase::Stopped(ended));
    }

    /// Waits for listener calls, commits, and leaves the group.
    async fn end(&self, ending: Ending, workers: &mut JoinSet<()>) -> Result<()> {
        let Ending { limit, until } = ending;
        self.feed.stop();
        self.feed.drop_delayed();
        let idle = self.wait_idle(Feed::is_all_idle, ending.idle_until()).await;
        if !idle {
            self.fail();
        }
        workers.shutdown().await;
        // Heartbeats continue until here, so that this member keeps the queues that it still
        // processes.
        let mut tasks = {
            let mut tasks = self.tasks.lock().expect("nothing panics with it locked");
            std::mem::take(&mut *tasks)
        };
        tasks.shutdown().await;
        // A missing answer must not keep the consumer from ending, either.
        let ended = tokio::time::timeout_at(until.into(), self.commit_and_leave(until)).await;
        if let Some(local) = &self.settings.local {
            local.close();
        }
        let group = self.settings.group.as_str();
        match ended {
            Ok(committed) if idle => committed,
            Ok(_) => {
                let text = format!("listener calls did not end within {limit:?}");
                Err(Error::new(ErrorKind::Timeout, "close consumer", text).on(group))
            }
            Err(cause) => {
                let text = format!("offsets could not be committed within {limit:?}");
                Err(Error::new(ErrorKind::Timeout, "close consumer", text).on(group).because(cause))
            }
        }
    }

    /// Commits, then leaves the group. This happens at each broker independently, so that a broker
    /// that is away delays only its own queues.
    async fn commit_and_leave(&self, until: Instant) -> Result<()> {
        if self.settings.local.is_some() && self.settings.commit_on_close {
            self.commit(None).await?;
        }
        let sessions = {
            let mut sessions = self.sessions.lock().expect("nothing panics with it locked");
            std::mem::take(&mut *sessions)
        };
        // Queues that the user named are held without a session.
        let mut brokers: BTreeSet<Arc<str>> = sessions.keys().map(Arc::clone).collect();
        let holding = self.feed.to_commit(None).into_iter();
        brokers.extend(holding.map(|commit| commit.holding.place.broker));
        let ending = brokers.iter().map(async |broker| {
            let committed = if self.settings.commit_on_close {
                self.commit_until_done(broker, until).await
            } else {
                Ok(())
            };
            if let Some(session) = sessions.get(broker) {
                self.leave(broker, session).await;
            }
            committed
        });
        futures_util::future::join_all(ending).await.into_iter().collect()
    }

    /// Commits, and repeats the commit if that can help: a connection may have ended, or a broker
    /// may be restarting.
    async fn commit_until_done(&self, broker: &str, until: Instant) -> Result<()> {
        loop {
            let mut commits = self.feed.to_commit(None);
            commits.retain(|commit| &*commit.holding.place.broker == broker);
            let Err(error) = self.commit_these(commits).await else { return Ok(()) };
            let pause = error.retry_after().unwrap_or(COMMIT_PAUSE);
            if !error.is_retryable() || Instant::now() + pause >= until {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn leave(&self, broker: &Arc<str>, session: &Session) {
        let group = self.settings.group.as_str();
        let shard = placement::shard_of_group(group, session.shards);
        let request = Request::new(Opcode::GroupLeave, "leave group").shard(shard);
        let left = async {
            let connection = self.asker.control(broker).await?;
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

    /// Ends the consumer, and waits for this for at most `limit`.
    pub(super) fn close(&self, limit: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.stop(limit);
            let mut phase = self.phase.subscribe();
            let stopped = phase.wait_for(|phase| matches!(phase, Phase::Stopped(_)));
            // It keeps the limit itself, unless a listener call blocks the thread.
            match tokio::time::timeout(limit + COMMIT_PAUSE, stopped).await {
                Ok(Ok(stopped)) => match &*stopped {
                    Phase::Stopped(result) => result.clone(),
                    _ => Err(Error::closed("close consumer")),
                },
                Ok(Err(_)) => Err(Error::closed("close consumer")),
                Err(cause) => {
                    let text =
                        format!("it did not end within {limit:?}: does a listener call block?");
                    let error = Error::new(ErrorKind::Timeout, "close consumer", text);
                    Err(error.on(self.settings.group.as_str()).because(cause))
                }
            }
        })
    }

    pub(super) fn stop(&self, limit: Duration) {
        self.phase.send_if_modified(|phase| {
            let running = matches!(phase, Phase::Running);
            if running {
                *phase = Phase::Stopping(Ending::within(limit));
            }
            running
        });
    }
}

impl Closing for Reader {
    fn close_within(
        self: Arc<Self>,
        limit: Duration,
    ) -> Pin<Box<dyn Future<Output = Result<()>> + Send>> {
        Box::pin(async move { self.close(limit).await })
    }
}
