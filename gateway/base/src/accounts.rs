//! A cache of the cluster's users and deleted topics for all protocols. It polls one broker at a
//! time for changes.
//!
//! Invariants:
//! - while a broker responds, the cache is at most `POLL_INTERVAL` old, and `FAILOVER_TIMEOUT` more
//!   when one stops responding;
//! - nobody is rejected on stale data: a rejection waits for a refresh, or reports that none is
//!   available;
//! - the newest change of a user wins, as at brokers and name servers. So a broker that has missed
//!   a deletion does not undo it.

use super::owners::StorageOwner;
use ringmq::Admin;
use ringmq_access::User;
use ringmq_access::quotas::UsageByUser;
use ringmq_access::signing::{SecretSealer, SigningKey};
use std::collections::HashMap;
use std::sync::{Arc, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// Interval between two requests for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Interval between requests while clients wait for a refresh.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// If a broker takes longer to respond, the cache switches to another one, if there is any.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The brokers are listed again after this time.
const BROKER_LIST_INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait for a refresh.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);
/// A login waits for a refresh if the cache is older than this.
const LOGIN_AGE_MAX: Duration = Duration::from_secs(1);

/// Watches a user. The value is `None` once the user is deleted.
pub(crate) type UserWatch = watch::Receiver<Option<Arc<User>>>;

/// No broker responded in time to a refresh of the users.
#[derive(Debug, thiserror::Error)]
#[error("users cannot be checked: no broker has responded within {REFRESH_TIMEOUT:?}")]
pub struct UsersUnavailable;

#[derive(Default)]
struct CachedUsers {
    by_name: HashMap<String, watch::Sender<Option<Arc<User>>>>,
    by_access_key: HashMap<String, (Arc<User>, SigningKey)>,
    /// The stamp of the last change of each user name, including deletions.
    last_change_stamp_by_user: HashMap<String, u64>,
    /// When each topic name was last deleted.
    deleted_topics: HashMap<String, SystemTime>,
}

/// The gateway's cache of all users, and their quota usage.
pub struct AccountCache {
    users: RwLock<CachedUsers>,
    sealer: Option<SecretSealer>,
    /// Start time of the last request that fetched all changes.
    synced_at: watch::Sender<Option<Instant>>,
    refresh_requested: Notify,
    user_or_topic_deleted: watch::Sender<()>,
    /// Each user's quota usage at this gateway.
    pub usages: UsageByUser,
}

/// The broker incarnation that is polled, and the version up to which its changes are known.
struct PolledBroker {
    name_and_incarnation: (String, u64),
    known_version: u64,
}

impl AccountCache {
    pub fn new(cluster_key: Option<&str>) -> AccountCache {
        let (users, refresh_requested, usages) = Default::default();
        AccountCache {
            users,
            sealer: cluster_key.map(SecretSealer::new),
            synced_at: watch::Sender::new(None),
            refresh_requested,
            user_or_topic_deleted: watch::Sender::new(()),
            usages,
        }
    }

    fn users(&self) -> RwLockReadGuard<'_, CachedUsers> {
        self.users.read().expect("nothing panics with it locked")
    }

    pub fn user(&self, name: &str) -> Option<Arc<User>> {
        self.users().by_name.get(name)?.borrow().clone()
    }

    /// Watches a user until it is deleted. A user that is created later under the same name is a
    /// different one.
    pub fn watch_user(&self, name: &str) -> UserWatch {
        let known = self.users().by_name.get(name).map(watch::Sender::subscribe);
        known.unwrap_or_else(|| watch::channel(None).1)
    }

    /// The owner of what is stored for a user from now on. `None`: the name is unknown.
    pub fn storage_owner(&self, name: &str) -> Option<StorageOwner> {
        let users = self.users();
        // What a deleted user's connection still stores gets an owner that already counts as
        // deleted.
        let is_deleted = !users.by_name.contains_key(name);
        let stamp = users.last_change_stamp_by_user.get(name)?.saturating_sub(is_deleted.into());
        Some(StorageOwner { user: name.into(), user_change_stamp: stamp })
    }

    /// Whether this owner is known to be deleted, even if another user has its name.
    pub fn is_owner_deleted(&self, owner: &StorageOwner) -> bool {
        let users = self.users();
        match users.by_name.get(&*owner.user) {
            Some(user) => user
                .borrow()
                .as_ref()
                .is_some_and(|user| user.creation_stamp > owner.user_change_stamp),
            None => users
                .last_change_stamp_by_user
                .get(&*owner.user)
                .is_some_and(|deleted| *deleted > owner.user_change_stamp),
        }
    }

    /// Whether any user is known to be deleted, and its name is unused.
    pub fn has_deleted_users(&self) -> bool {
        let users = self.users();
        users.last_change_stamp_by_user.len() > users.by_name.len()
    }

    /// Whether a topic is known to have been deleted after this time of a broker's clock.
    pub fn was_topic_deleted(&self, topic: &str, after: SystemTime) -> bool {
        self.users().deleted_topics.get(topic).is_some_and(|deleted| *deleted > after)
    }

    /// Changes when [`AccountCache::is_owner_deleted`] or [`AccountCache::was_topic_deleted`] may have a new result.
    pub fn watch_deletions(&self) -> watch::Receiver<()> {
        self.user_or_topic_deleted.subscribe()
    }

    /// Watches the time up to which the cache has every change.
    pub(crate) fn watch_synced_at(&self) -> watch::Receiver<Option<Instant>> {
        self.synced_at.subscribe()
    }

    /// The user who has an access key, and the key that verifies its signatures.
    pub fn user_and_signing_key(&self, access_key: &str) -> Option<(Arc<User>, SigningKey)> {
        self.users().by_access_key.get(access_key).cloned()
    }

    /// Waits until the cache has every change from before the call.
    pub async fn refresh(&self) -> Result<(), UsersUnavailable> {
        let called = Some(Instant::now());
        let mut synced_at = self.synced_at.subscribe();
        self.refresh_requested.notify_one();
        let waiting =
            async { synced_at.wait_for(|synced_at| *synced_at >= called).await.map(drop) };
        timeout(REFRESH_TIMEOUT, waiting).await.ok().and_then(Result::ok).ok_or(UsersUnavailable)
    }

    /// Waits for a refresh if the cache is stale.
    pub(crate) async fn ensure_fresh(&self) -> Result<(), UsersUnavailable> {
        let is_fresh =
            self.synced_at.borrow().is_some_and(|synced_at| synced_at.elapsed() < LOGIN_AGE_MAX);
        if is_fresh { Ok(()) } else { self.refresh().await }
    }

    /// Looks something up. If it is missing, refreshes the cache and tries again.
    pub async fn find_or_refresh<T>(
        &self,
        find: impl Fn(&AccountCache) -> Option<T>,
    ) -> Result<Option<T>, UsersUnavailable> {
        if let Some(found) = find(self) {
            return Ok(Some(found));
        }
        Box::pin(self.refresh()).await?;
        Ok(find(self))
    }

    /// Keeps the cache current for as long as it is polled.
    pub async fn keep_synced(&self, admin: &Admin) {
        let (list, masters) = watch::channel(Vec::new());
        tokio::join!(list_masters(admin, list), self.poll_masters(admin, masters));
    }

    async fn poll_masters(&self, admin: &Admin, mut masters: watch::Receiver<Vec<(String, u64)>>) {
        let mut source = None::<PolledBroker>;
        let mut next_index = 0;
        // The sender of the list outlives this loop.
        while let Ok(listed) = masters.wait_for(|all| !all.is_empty()).await.map(|all| all.clone())
        {
            source.take_if(|it| !listed.contains(&it.name_and_incarnation));
            let next = || PolledBroker {
                name_and_incarnation: listed[next_index % listed.len()].clone(),
                known_version: 0,
            };
            let from = source.get_or_insert_with(next);
            let synced_at = Instant::now();
            let max_wait = if listed.len() > 1 && from.known_version > 0 {
                FAILOVER_TIMEOUT
            } else {
                REFRESH_TIMEOUT
            };
            match self.fetch_changes(admin, from, max_wait).await {
                Ok(()) => _ = self.synced_at.send_replace(Some(synced_at)),
                Err(error) => {
                    tracing::debug!(broker = from.name_and_incarnation.0, %error, "its users cannot be read");
                    next_index =
                        listed.iter().position(|it| *it == from.name_and_incarnation).unwrap_or(0)
                            + 1;
                    source.take_if(|_| listed.len() > 1);
                    self.refresh_requested.notify_one();
                    sleep(POLL_INTERVAL / 4).await;
                }
            }
            sleep(POLL_INTERVAL_MIN).await;
            let _ = timeout(POLL_INTERVAL, self.refresh_requested.notified()).await;
        }
    }

    async fn fetch_changes(
        &self,
        admin: &Admin,
        source: &mut PolledBroker,
        max_wait: Duration,
    ) -> anyhow::Result<()> {
        loop {
            let page = ringmq::gateway::changed_users(
                admin,
                &source.name_and_incarnation.0,
                source.known_version,
            );
            let page = timeout(max_wait, page).await??;
            for (name, stamp, user) in page.users {
                self.apply_user_change(name, stamp, user.map(Arc::new));
            }
            for (topic, at) in page.deleted_topics {
                self.record_topic_deletion(topic, at);
            }
            source.known_version = page.version;
            if !page.has_more {
                return Ok(());
            }
        }
    }

    fn record_topic_deletion(&self, topic: String, at: SystemTime) {
        let mut users = self.users.write().expect("nothing panics with it locked");
        if users.deleted_topics.get(&topic).is_none_or(|known| *known < at) {
            users.deleted_topics.insert(topic, at);
            self.user_or_topic_deleted.send_replace(());
        }
    }

    pub(crate) fn apply_user_change(&self, name: String, stamp: u64, user: Option<Arc<User>>) {
        let earlier = self.user(&name);
        let mut users = self.users.write().expect("nothing panics with it locked");
        let known = users.last_change_stamp_by_user.entry(name.clone()).or_default();
        if stamp < *known {
            return;
        }
        *known = stamp;
        if earlier
            .as_ref()
            .zip(user.as_ref())
            .is_none_or(|(old, new)| old.creation_stamp != new.creation_stamp)
        {
            self.user_or_topic_deleted.send_replace(());
        }
        if earlier == user {
            return;
        }
        for key in earlier.iter().flat_map(|earlier| &earlier.access_keys) {
            // Another user may have the access key by now.
            if users.by_access_key.get(&key.name).is_some_and(|(owner, _)| owner.name == name) {
                users.by_access_key.remove(&key.name);
            }
        }
        let Some(user) = user else {
            return users
                .by_name
                .remove(&name)
                .into_iter()
                .for_each(|it| _ = it.send_replace(None));
        };
        for (key, sealer) in
            user.access_keys.iter().filter_map(|key| Some((key, self.sealer.as_ref()?)))
        {
            match sealer.open(&name, key) {
                Ok(opened) => {
                    _ = users.by_access_key.insert(key.name.clone(), (Arc::clone(&user), opened))
                }
                // The cluster key has changed since the access key was made.
                Err(error) => tracing::warn!(user = name, %error, "an access key cannot be used"),
            }
        }
        self.usages.for_user(&name.as_str().into(), user.quotas);
        users.by_name.entry(name).or_default().send_replace(Some(user));
    }
}

/// Lists the masters with their incarnations. The last list stays while no name server responds.
async fn list_masters(admin: &Admin, list: watch::Sender<Vec<(String, u64)>>) {
    loop {
        let brokers = admin.brokers().await.unwrap_or_default().into_iter();
        let masters = brokers.filter(|broker| broker.broker_id == 0 && broker.shards > 0);
        let masters: Vec<_> = masters.map(|master| (master.broker, master.instance)).collect();
        let interval = if masters.is_empty() { POLL_INTERVAL / 4 } else { BROKER_LIST_INTERVAL };
        if !masters.is_empty() {
            list.send_replace(masters);
        }
        sleep(interval).await;
    }
}
