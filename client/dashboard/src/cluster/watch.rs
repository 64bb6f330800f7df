//! The task that looks at the cluster, and its last result.

use super::history::{History, Series, Shard, figures};
use crate::cause;
use crate::server::{Config, Login};
use ringmq::{Client, Status};
use ringmq_inspect::cluster::{Looker, Purpose, Snapshot};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Notify, watch};

/// How often the task looks while somebody reads pages, and while nobody does.
const LOOK: Duration = Duration::from_secs(2);
const LOOK_IDLE: Duration = Duration::from_secs(10);
/// How often it tries again after it was refused.
const LOOK_REFUSED: Duration = Duration::from_secs(30);
/// Somebody reads pages until this time after the last request.
const READS_FOR: Duration = Duration::from_secs(30);
/// The cause is found for this many late groups, those with the longest delays.
const CAUSES_MAX: usize = 5;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the first pages wait for the first result.
const FIRST_LIMIT: Duration = Duration::from_secs(5);

/// See the module.
pub(crate) struct Watch {
    last: watch::Sender<Seen>,
    history: Mutex<History>,
    read_at: Mutex<Instant>,
    /// Somebody reads again after a while, or changed something.
    returned: Notify,
    client: Mutex<Option<Client>>,
    /// As whom the client connects.
    login: Option<Login>,
    /// The password with which it did so last.
    password: Mutex<String>,
}

/// The last result.
#[derive(Debug, Clone, Default)]
pub(crate) struct Seen {
    /// `None`: there was none yet.
    pub(crate) snapshot: Option<Arc<Snapshot>>,
    /// Since when no name server has answered, and why.
    pub(crate) lost: Option<(SystemTime, String)>,
    /// Since when the cluster does not serve this client: its user is unknown, or it has none.
    pub(crate) refused_since: Option<SystemTime>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Locked data is complete after every statement.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Watch {
    /// Connects as this user, or as the one whom the environment names. With a client it is
    /// connected already.
    pub(crate) fn new(login: Option<Login>, client: Option<Client>) -> Watch {
        Watch {
            last: watch::Sender::new(Seen::default()),
            history: Mutex::default(),
            read_at: Mutex::new(Instant::now()),
            returned: Notify::new(),
            client: Mutex::new(client),
            login,
            password: Mutex::default(),
        }
    }

    /// As whom the client connects, if the dashboard named somebody.
    pub(crate) fn login(&self) -> Option<&Login> {
        self.login.as_ref()
    }

    /// Since when the cluster refuses this client, if it does.
    pub(crate) fn refused_since(&self) -> Option<SystemTime> {
        self.last.borrow().refused_since
    }

    /// Whether the cluster refuses this client.
    pub(crate) fn is_refused(&self) -> bool {
        self.refused_since().is_some()
    }

    /// Something was changed: the next look begins now.
    pub(crate) fn look_now(&self) {
        self.returned.notify_one();
    }

    /// Returns the last result. Waits for the first one.
    pub(crate) async fn seen(&self) -> Seen {
        let before = std::mem::replace(&mut *lock(&self.read_at), Instant::now());
        if before.elapsed() >= READS_FOR {
            self.returned.notify_one();
        }
        let mut last = self.last.subscribe();
        let first = last.wait_for(|seen| {
            seen.snapshot.is_some() || seen.lost.is_some() || seen.refused_since.is_some()
        });
        let first = tokio::time::timeout(FIRST_LIMIT, first).await;
        first.ok().and_then(Result::ok).map(|seen| seen.clone()).unwrap_or_default()
    }

    /// For requests of single pages; `None` until the cluster was reached.
    pub(crate) fn client(&self) -> Option<Client> {
        lock(&self.client).clone()
    }

    /// Messages a second that arrived and that consumers got.
    pub(crate) fn rates(&self) -> (Vec<u64>, Vec<f64>, Vec<f64>) {
        lock(&self.history).rates()
    }

    /// Messages a second that arrived in a topic.
    pub(crate) fn topic(&self, name: &str) -> (Vec<u64>, Vec<f64>) {
        lock(&self.history).topic(name)
    }

    /// Busy shares of all shards, in percent.
    pub(crate) fn busy(&self) -> (Vec<u64>, BTreeMap<Shard, Vec<f64>>) {
        lock(&self.history).busy()
    }

    /// Delays of a group's queues.
    pub(crate) fn delays(&self, group: &str) -> Series {
        lock(&self.history).delays(group)
    }

    /// Looks at the cluster until the future is dropped.
    pub(crate) async fn run(&self, config: &Config) {
        let mut looker = Looker::new(Purpose::Watch);
        loop {
            let begun = Instant::now();
            match self.look(config, &mut looker).await {
                Ok(snapshot) => {
                    let at = snapshot.at.unwrap_or_else(SystemTime::now);
                    lock(&self.history).push(at, figures(&snapshot));
                    let snapshot = Some(Arc::new(snapshot));
                    self.last.send_replace(Seen { snapshot, ..Seen::default() });
                }
                Err(error) if is_refusal(&error) => {
                    let since = self.refused_since();
                    if let (None, Some(login)) = (since, &self.login) {
                        tracing::warn!(%error, user = login.name, "the cluster rejects this user");
                    }
                    // The next client may have another password.
                    *lock(&self.client) = None;
                    // Nothing stays of what it saw before.
                    let refused_since = since.or_else(|| Some(SystemTime::now()));
                    self.last.send_replace(Seen { refused_since, ..Seen::default() });
                }
                Err(error) => {
                    tracing::debug!(%error, "the cluster is unreachable");
                    self.last.send_modify(|seen| {
                        let since = seen.lost.as_ref().map_or_else(SystemTime::now, |(at, _)| *at);
                        seen.lost = Some((since, error.to_string()));
                    });
                }
            }
            let took = begun.elapsed();
            let is_read = lock(&self.read_at).elapsed() < READS_FOR;
            let pause = match is_read {
                // Servers write each refusal into their audit logs.
                _ if self.is_refused() => LOOK_REFUSED,
                true => LOOK,
                false => LOOK_IDLE,
            };
            // A look at a large cluster takes time: at most half of all time.
            let pause = tokio::time::sleep(pause.saturating_sub(took).max(took));
            tokio::select! {
                () = pause => {}
                () = self.returned.notified() => {}
                () = self.new_password(), if self.is_refused() => {}
            }
        }
    }

    /// Waits until the file with the password has another one.
    async fn new_password(&self) {
        let login = self.login.as_ref().filter(|login| login.file.is_some());
        let Some(login) = login else { return std::future::pending().await };
        while login.renewed().password == *lock(&self.password) {
            tokio::time::sleep(LOOK).await;
        }
    }

    async fn look(&self, config: &Config, looker: &mut Looker) -> ringmq::Result<Snapshot> {
        let limit = config.late_after;
        let client = match self.client() {
            Some(client) => client,
            None => {
                let login = self.login.as_ref().map(Login::renewed);
                if let Some(login) = &login {
                    lock(&self.password).clone_from(&login.password);
                }
                let client = connect(config, login.as_ref()).await?;
                *lock(&self.client) = Some(client.clone());
                client
            }
        };
        let admin = client.admin();
        let has_user = client.user().is_some();
        let mut snapshot = looker.look(&admin, has_user, limit).await?;
        let away = snapshot.away();
        let late = snapshot.groups.iter_mut().filter(|group| group.is_late()).take(CAUSES_MAX);
        let causes = late.map(async |group| {
            group.cause = Some(cause::of(&admin, group, &away, limit).await);
        });
        futures_util::future::join_all(causes).await;
        Ok(snapshot)
    }
}

/// Connects as this user, or as the one whom the environment names, if any.
pub(crate) async fn connect(config: &Config, login: Option<&Login>) -> ringmq::Result<Client> {
    let mut builder = Client::builder(config.namesrv.as_str())
        .tls(config.tls.clone())
        .name(concat!("ringmq-dashboard/", env!("CARGO_PKG_VERSION")))
        .request_timeout(REQUEST_TIMEOUT);
    if let Some(name) = &config.cluster_name {
        builder = builder.cluster_name(name);
    }
    if let Some(Login { name, password, .. }) = login {
        builder = builder.credentials(name.as_str(), password.as_str());
    }
    builder.connect().await
}

/// Whether a server does not know the user, or wants one.
pub(crate) fn is_refusal(error: &ringmq::Error) -> bool {
    error.status() == Some(Status::Unauthenticated)
}
