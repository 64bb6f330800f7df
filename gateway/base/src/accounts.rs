//! The users and deleted topics of the cluster: a copy for all protocols, which follows one broker at a time.
//!
//! Invariants:
//! - while a broker responds, the copy is at most `PAUSE` old, and `ANSWER` more when one falls silent;
//! - nobody is refused by an old copy: a refusal waits for a new one, or says that there is none;
//! - the newest change of a user counts, as at brokers and name servers. So a broker that has missed a
//!   deletion does not undo it.

use super::owners::Owner;
use ringmq::Admin;
use ringmq_access::User;
use ringmq_access::quotas::Usages;
use ringmq_access::signing::{Sealer, SigningKey};
use std::collections::HashMap;
use std::sync::{Arc, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// Pause between two requests for changes.
const PAUSE: Duration = Duration::from_millis(400);
/// The same while clients wait for a new copy.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// A broker that takes longer is left for another one, if there is any.
const ANSWER: Duration = Duration::from_secs(1);
/// The brokers are listed again after this time.
const LISTED: Duration = Duration::from_secs(1);
/// Longest wait for a new copy.
const WAIT: Duration = Duration::from_secs(5);
/// An older copy lets nobody log in.
const FRESH: Duration = Duration::from_secs(1);

/// The user of a name, or `None` once it is deleted.
pub(crate) type Changes = watch::Receiver<Option<Arc<User>>>;

/// No broker has said who the users are.
#[derive(Debug, thiserror::Error)]
#[error("users cannot be checked: no broker has responded within {WAIT:?}")]
pub struct Unavailable;

#[derive(Default)]
struct Users {
    by_name: HashMap<String, watch::Sender<Option<Arc<User>>>>,
    by_access_key: HashMap<String, (Arc<User>, SigningKey)>,
    /// Of the last change of each name, deletions too.
    stamps: HashMap<String, u64>,
    /// When each topic name was last deleted.
    deleted_topics: HashMap<String, SystemTime>,
}

/// The gateway's copy of all users, and what each takes of it.
pub struct Accounts {
    users: RwLock<Users>,
    sealer: Option<Sealer>,
    /// When the last request began that brought all changes.
    asked: watch::Sender<Option<Instant>>,
    wanted: Notify,
    endings: watch::Sender<()>,
    /// What each user takes of this gateway.
    pub usages: Usages,
}

/// A run of a broker, and the version up to which its changes are known.
struct Source {
    broker: (String, u64),
    after: u64,
}

impl Accounts {
    pub fn new(cluster_key: Option<&str>) -> Accounts {
        let (users, wanted, usages) = Default::default();
        let (sealer, asked) = (cluster_key.map(Sealer::new), watch::Sender::new(None));
        Accounts { users, sealer, asked, wanted, endings: watch::Sender::new(()), usages }
    }

    fn users(&self) -> RwLockReadGuard<'_, Users> {
        self.users.read().expect("nothing panics with it locked")
    }

    pub fn user(&self, name: &str) -> Option<Arc<User>> {
        self.users().by_name.get(name)?.borrow().clone()
    }

    /// Follows a user until it is deleted. One that is created later under its name is another.
    pub fn changes(&self, name: &str) -> Changes {
        let known = self.users().by_name.get(name).map(watch::Sender::subscribe);
        known.unwrap_or_else(|| watch::channel(None).1)
    }

    /// The owner of what is stored for a user from now on. `None`: the name is unknown.
    pub fn owner(&self, name: &str) -> Option<Owner> {
        let users = self.users();
        // What a deleted user's connection still stores has ended already.
        let is_deleted = !users.by_name.contains_key(name);
        let stamp = users.stamps.get(name)?.saturating_sub(is_deleted.into());
        Some(Owner { user: name.into(), stamp })
    }

    /// Whether this owner is known to be deleted, even if another user has its name.
    pub fn has_ended(&self, owner: &Owner) -> bool {
        let users = self.users();
        match users.by_name.get(&*owner.user) {
            Some(user) => user.borrow().as_ref().is_some_and(|user| user.created > owner.stamp),
            None => users.stamps.get(&*owner.user).is_some_and(|deleted| *deleted > owner.stamp),
        }
    }

    /// Whether a user is known to be deleted, and its name is unused.
    pub fn has_deleted_users(&self) -> bool {
        let users = self.users();
        users.stamps.len() > users.by_name.len()
    }

    /// Whether a topic is known to have been deleted after this time of a broker's clock.
    pub fn was_deleted(&self, topic: &str, after: SystemTime) -> bool {
        self.users().deleted_topics.get(topic).is_some_and(|deleted| *deleted > after)
    }

    /// Changes when [`Accounts::has_ended`] or [`Accounts::was_deleted`] may have a new result.
    pub fn endings(&self) -> watch::Receiver<()> {
        self.endings.subscribe()
    }

    /// Follows the time from before which the copy has every change.
    pub(crate) fn current_at(&self) -> watch::Receiver<Option<Instant>> {
        self.asked.subscribe()
    }

    /// The user who has an access key, and what checks its signatures.
    pub fn signer(&self, access_key: &str) -> Option<(Arc<User>, SigningKey)> {
        self.users().by_access_key.get(access_key).cloned()
    }

    /// Waits for a copy that has every change from before the call.
    pub async fn refresh(&self) -> Result<(), Unavailable> {
        let (called, mut asked) = (Some(Instant::now()), self.asked.subscribe());
        self.wanted.notify_one();
        let waiting = async { asked.wait_for(|asked| *asked >= called).await.map(drop) };
        timeout(WAIT, waiting).await.ok().and_then(Result::ok).ok_or(Unavailable)
    }

    /// Waits for a new copy if this one is old.
    pub(crate) async fn check_fresh(&self) -> Result<(), Unavailable> {
        let is_fresh = self.asked.borrow().is_some_and(|asked| asked.elapsed() < FRESH);
        if is_fresh { Ok(()) } else { self.refresh().await }
    }

    /// Looks something up, and again in a new copy if it is not there.
    pub async fn find<T>(
        &self,
        find: impl Fn(&Accounts) -> Option<T>,
    ) -> Result<Option<T>, Unavailable> {
        if let Some(found) = find(self) {
            return Ok(Some(found));
        }
        Box::pin(self.refresh()).await?;
        Ok(find(self))
    }

    /// Keeps the copy current for as long as it is polled.
    pub async fn follow(&self, admin: &Admin) {
        let (list, masters) = watch::channel(Vec::new());
        tokio::join!(list_masters(admin, list), self.follow_one_of(admin, masters));
    }

    async fn follow_one_of(&self, admin: &Admin, mut masters: watch::Receiver<Vec<(String, u64)>>) {
        let (mut source, mut turn) = (None::<Source>, 0);
        // The list is kept for as long as this runs.
        while let Ok(listed) = masters.wait_for(|all| !all.is_empty()).await.map(|all| all.clone())
        {
            source.take_if(|it| !listed.contains(&it.broker));
            let next = || Source { broker: listed[turn % listed.len()].clone(), after: 0 };
            let (from, asked) = (source.get_or_insert_with(next), Instant::now());
            let limit = if listed.len() > 1 && from.after > 0 { ANSWER } else { WAIT };
            match self.take_changes(admin, from, limit).await {
                Ok(()) => _ = self.asked.send_replace(Some(asked)),
                Err(error) => {
                    tracing::debug!(broker = from.broker.0, %error, "its users cannot be read");
                    turn = listed.iter().position(|it| *it == from.broker).unwrap_or(0) + 1;
                    source.take_if(|_| listed.len() > 1);
                    self.wanted.notify_one();
                    sleep(PAUSE / 4).await;
                }
            }
            sleep(PAUSE_MIN).await;
            let _ = timeout(PAUSE, self.wanted.notified()).await;
        }
    }

    async fn take_changes(
        &self,
        admin: &Admin,
        source: &mut Source,
        limit: Duration,
    ) -> anyhow::Result<()> {
        loop {
            let page = ringmq::gateway::changed_users(admin, &source.broker.0, source.after);
            let page = timeout(limit, page).await??;
            for (name, stamp, user) in page.users {
                self.put(name, stamp, user.map(Arc::new));
            }
            for (topic, at) in page.deleted_topics {
                self.put_deletion(topic, at);
            }
            source.after = page.version;
            if !page.has_more {
                return Ok(());
            }
        }
    }

    fn put_deletion(&self, topic: String, at: SystemTime) {
        let mut users = self.users.write().expect("nothing panics with it locked");
        if users.deleted_topics.get(&topic).is_none_or(|known| *known < at) {
            users.deleted_topics.insert(topic, at);
            self.endings.send_replace(());
        }
    }

    pub(crate) fn put(&self, name: String, stamp: u64, user: Option<Arc<User>>) {
        let earlier = self.user(&name);
        let mut users = self.users.write().expect("nothing panics with it locked");
        let known = users.stamps.entry(name.clone()).or_default();
        if stamp < *known {
            return;
        }
        *known = stamp;
        if earlier.as_ref().zip(user.as_ref()).is_none_or(|(old, new)| old.created != new.created) {
            self.endings.send_replace(());
        }
        if earlier == user {
            return;
        }
        for key in earlier.iter().flat_map(|earlier| &earlier.access_keys) {
            // Another user may have it by now.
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
        self.usages.of(&name.as_str().into(), user.quotas);
        users.by_name.entry(name).or_default().send_replace(Some(user));
    }
}

/// Lists the masters with their runs. The last list stays while no name server responds.
async fn list_masters(admin: &Admin, list: watch::Sender<Vec<(String, u64)>>) {
    loop {
        let brokers = admin.brokers().await.unwrap_or_default().into_iter();
        let masters = brokers.filter(|broker| broker.broker_id == 0 && broker.shards > 0);
        let masters: Vec<_> = masters.map(|master| (master.broker, master.instance)).collect();
        let pause = if masters.is_empty() { PAUSE / 4 } else { LISTED };
        if !masters.is_empty() {
            list.send_replace(masters);
        }
        sleep(pause).await;
    }
}
