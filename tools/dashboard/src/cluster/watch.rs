//! The task that polls the cluster, and its last result.

use super::history::{MetricsHistory, ShardKey, TimeSeries, extract_metrics};
use crate::cause;
use crate::rankings::RecentRankings;
use crate::server::{DashboardConfig, LoginCredentials};
use ringmq::{Client, Status};
use ringmq_inspect::cluster::{ClusterInspector, ClusterSnapshot, InspectionMode};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Notify, watch};

/// Poll intervals while pages are being requested, and while the dashboard is idle.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Poll interval after an authentication failure.
const AUTH_RETRY_BACKOFF: Duration = Duration::from_secs(30);
/// The dashboard counts as idle this long after the last request.
const IDLE_AFTER: Duration = Duration::from_secs(30);
/// The cause of lag is diagnosed for this many groups, those with the longest delays.
const DIAGNOSED_GROUPS_MAX: usize = 5;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the first pages wait for the first result.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Polls the cluster as one user, and holds the last result and the metrics history.
pub(crate) struct ClusterPoller {
    last: watch::Sender<ClusterPollResult>,
    history: Mutex<MetricsHistory>,
    rankings: Mutex<RecentRankings>,
    last_page_request_at: Mutex<Instant>,
    /// Wakes the poll task after a change, or on the first request after an idle period.
    wake: Notify,
    client: Mutex<Option<Client>>,
    /// The credentials with which the client connects.
    login: Option<LoginCredentials>,
    /// The password used in the last connection attempt.
    last_tried_password: Mutex<String>,
}

/// The last cluster snapshot, and why polling fails, if it does.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterPollResult {
    /// `None` before the first successful poll, and after an authentication failure.
    pub(crate) snapshot: Option<Arc<ClusterSnapshot>>,
    /// Since when no name server has responded, and why.
    pub(crate) namesrv_outage: Option<(SystemTime, String)>,
    /// Since when authentication has failed: the client's user is unknown, or it has none.
    pub(crate) auth_failed_since: Option<SystemTime>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Poisoning is harmless: the data is consistent after every statement.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ClusterPoller {
    /// Creates a poller that connects as `login`, or without a user. Uses
    /// `client` if one is already connected.
    pub(crate) fn new(login: Option<LoginCredentials>, client: Option<Client>) -> ClusterPoller {
        ClusterPoller {
            last: watch::Sender::new(ClusterPollResult::default()),
            history: Mutex::default(),
            rankings: Mutex::default(),
            last_page_request_at: Mutex::new(Instant::now()),
            wake: Notify::new(),
            client: Mutex::new(client),
            login,
            last_tried_password: Mutex::default(),
        }
    }

    /// The client's credentials, unless they come from the environment.
    pub(crate) fn login(&self) -> Option<&LoginCredentials> {
        self.login.as_ref()
    }

    /// Since when this client has failed authentication, if it does.
    pub(crate) fn auth_failed_since(&self) -> Option<SystemTime> {
        self.last.borrow().auth_failed_since
    }

    /// Whether this client fails authentication.
    pub(crate) fn has_auth_failed(&self) -> bool {
        self.auth_failed_since().is_some()
    }

    /// Triggers an immediate poll, after a change to the cluster.
    pub(crate) fn poll_now(&self) {
        self.wake.notify_one();
    }

    /// Returns the last result. Waits for the first one.
    pub(crate) async fn last_result(&self) -> ClusterPollResult {
        let before = std::mem::replace(&mut *lock(&self.last_page_request_at), Instant::now());
        if before.elapsed() >= IDLE_AFTER {
            self.wake.notify_one();
        }
        let mut last = self.last.subscribe();
        let first = last.wait_for(|seen| {
            seen.snapshot.is_some()
                || seen.namesrv_outage.is_some()
                || seen.auth_failed_since.is_some()
        });
        let first = tokio::time::timeout(FIRST_POLL_TIMEOUT, first).await;
        first.ok().and_then(Result::ok).map(|seen| seen.clone()).unwrap_or_default()
    }

    /// The client for a page's own requests; `None` until the cluster was reached.
    pub(crate) fn client(&self) -> Option<Client> {
        lock(&self.client).clone()
    }

    /// The orders in which this user has seen ranked lists.
    pub(crate) fn rankings(&self) -> MutexGuard<'_, RecentRankings> {
        lock(&self.rankings)
    }

    /// History of the messages per second produced and delivered to consumers.
    pub(crate) fn rates(&self) -> (Vec<u64>, Vec<f64>, Vec<f64>) {
        lock(&self.history).rates()
    }

    /// History of a topic's incoming messages per second.
    pub(crate) fn topic_in_rate_series(&self, name: &str) -> (Vec<u64>, Vec<f64>) {
        lock(&self.history).topic_in_rate_series(name)
    }

    /// History of each shard's utilization, in percent.
    pub(crate) fn shard_utilization(&self) -> (Vec<u64>, BTreeMap<ShardKey, Vec<f64>>) {
        lock(&self.history).shard_utilization()
    }

    /// History of the consumer delay in each of a group's queues.
    pub(crate) fn queue_lag_time_series(&self, group: &str) -> TimeSeries {
        lock(&self.history).queue_lag_time_series(group)
    }

    /// Polls the cluster until the future is dropped.
    pub(crate) async fn run(&self, config: &DashboardConfig) {
        let mut inspector = ClusterInspector::new(InspectionMode::Continuous);
        loop {
            let started = Instant::now();
            match self.poll_cluster(config, &mut inspector).await {
                Ok(snapshot) => {
                    let at = snapshot.at.unwrap_or_else(SystemTime::now);
                    lock(&self.history).push(at, extract_metrics(&snapshot));
                    self.last.send_replace(ClusterPollResult {
                        snapshot: Some(Arc::new(snapshot)),
                        ..ClusterPollResult::default()
                    });
                }
                Err(error) if is_unauthenticated(&error) => {
                    let since = self.auth_failed_since();
                    if let (None, Some(login)) = (since, &self.login) {
                        tracing::warn!(%error, user = login.name, "the cluster rejects this user");
                    }
                    // The next client may have another password.
                    *lock(&self.client) = None;
                    // Discard the snapshot that the rejected user saw before.
                    let rejected_since = since.or_else(|| Some(SystemTime::now()));
                    self.last.send_replace(ClusterPollResult {
                        auth_failed_since: rejected_since,
                        ..ClusterPollResult::default()
                    });
                }
                Err(error) => {
                    tracing::debug!(%error, "the cluster is unreachable");
                    self.last.send_modify(|last| {
                        let since = last
                            .namesrv_outage
                            .as_ref()
                            .map_or_else(SystemTime::now, |(at, _)| *at);
                        last.namesrv_outage = Some((since, error.to_string()));
                    });
                }
            }
            let took = started.elapsed();
            let is_active = lock(&self.last_page_request_at).elapsed() < IDLE_AFTER;
            let interval = match is_active {
                // Servers write each authentication failure into their audit logs.
                _ if self.has_auth_failed() => AUTH_RETRY_BACKOFF,
                true => POLL_INTERVAL,
                false => IDLE_POLL_INTERVAL,
            };
            // Polling a large cluster is slow: spend at most half of the time on it.
            let interval = tokio::time::sleep(interval.saturating_sub(took).max(took));
            tokio::select! {
                () = interval => {}
                () = self.wake.notified() => {}
                () = self.wait_for_new_password(), if self.has_auth_failed() => {}
            }
        }
    }

    /// Waits until the password file contains a different password.
    async fn wait_for_new_password(&self) {
        let login = self.login.as_ref().filter(|login| login.password_file.is_some());
        let Some(login) = login else { return std::future::pending().await };
        while login.reload_password().password == *lock(&self.last_tried_password) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll_cluster(
        &self,
        config: &DashboardConfig,
        inspector: &mut ClusterInspector,
    ) -> ringmq::Result<ClusterSnapshot> {
        let lag_threshold = config.lag_threshold;
        let client = match self.client() {
            Some(client) => client,
            None => {
                let login = self.login.as_ref().map(LoginCredentials::reload_password);
                if let Some(login) = &login {
                    lock(&self.last_tried_password).clone_from(&login.password);
                }
                let client = connect(config, login.as_ref()).await?;
                *lock(&self.client) = Some(client.clone());
                client
            }
        };
        let admin = client.admin();
        let has_user = client.user().is_some();
        let mut snapshot = inspector.snapshot(&admin, has_user, lag_threshold).await?;
        let offline = snapshot.offline_masters();
        let lagging = snapshot
            .groups
            .iter_mut()
            .filter(|group| group.is_lagging())
            .take(DIAGNOSED_GROUPS_MAX);
        let causes = lagging.map(async |group| {
            group.cause = Some(cause::diagnose(&admin, group, &offline, lag_threshold).await);
        });
        futures_util::future::join_all(causes).await;
        Ok(snapshot)
    }
}

/// Connects as `login`, or else without a user.
pub(crate) async fn connect(
    config: &DashboardConfig,
    login: Option<&LoginCredentials>,
) -> ringmq::Result<Client> {
    let mut builder = ringmq::gateway::without_env_user(Client::builder(config.namesrv.as_str()))
        .tls(config.tls.clone())
        .name(concat!("ringmq-dashboard/", env!("CARGO_PKG_VERSION")))
        .request_timeout(REQUEST_TIMEOUT);
    if let Some(name) = &config.cluster_name {
        builder = builder.cluster_name(name);
    }
    if let Some(LoginCredentials { name, password, .. }) = login {
        builder = builder.credentials(name.as_str(), password.as_str());
    }
    builder.connect().await
}

/// Whether a server rejected the credentials, or requires some.
pub(crate) fn is_unauthenticated(error: &ringmq::Error) -> bool {
    error.status() == Some(Status::Unauthenticated)
}
