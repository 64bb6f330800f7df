//! Sessions of signed-in dashboard users.
//!
//! Each user has a client that connects with their own credentials. So the brokers decide what the
//! user may see and change, and their audit log names the user. The dashboard needs no permissions
//! of its own, and has no ACLs that could differ from the brokers'.
//!
//! Invariants:
//! - names and passwords are only in memory, and leave it when the last session of the user ends;
//! - a session ends when its user signs out, opens no page for the idle time, or is rejected by the
//!   cluster;
//! - an unknown name and a wrong password get the same response, after the same work.

use crate::cluster::{ClusterPoller, connect, is_unauthenticated};
use crate::server::{DashboardState, LoginCredentials};
use ringmq::{ErrorKind, Status};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use uuid::Uuid;

/// Maximum number of concurrent sign-in attempts.
const CONCURRENT_SIGN_INS: usize = 4;
/// A failed attempt holds its permit for this long. That keeps failures below the ten per second at
/// which brokers throttle the dashboard's address.
const FAILURE_DELAY: Duration = Duration::from_millis(500);

/// The open sessions by id, and the limit on concurrent sign-ins.
pub(crate) struct SessionStore {
    open: Mutex<HashMap<String, BrowserSession>>,
    sign_in_permits: Semaphore,
}

/// The session of one signed-in browser.
#[derive(Clone)]
pub(crate) struct BrowserSession {
    pub(crate) account: Arc<SignedInUser>,
    /// CSRF token, required in forms that change something.
    pub(crate) token: Arc<str>,
    last_used: Instant,
}

/// The cluster poller that all sessions of a user share. Dropping it stops the poll task.
pub(crate) struct SignedInUser {
    pub(crate) poller: Arc<ClusterPoller>,
    poll_task: AbortHandle,
}

impl Drop for SignedInUser {
    fn drop(&mut self) {
        self.poll_task.abort();
    }
}

/// Why a sign-in failed.
#[derive(Debug)]
pub(crate) enum SignInError {
    /// The name or the password is wrong.
    InvalidCredentials,
    /// The cluster cannot verify the credentials at the moment.
    Unavailable(String),
}

/// A token with 244 random bits.
pub(crate) fn random_token() -> String {
    format!("{}{}", Uuid::new_v4().simple(), Uuid::new_v4().simple())
}

impl SessionStore {
    pub(crate) fn new() -> SessionStore {
        SessionStore {
            open: Mutex::default(),
            sign_in_permits: Semaphore::new(CONCURRENT_SIGN_INS),
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, BrowserSession>> {
        // Poisoning is harmless: the map is consistent after every statement.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks name and password with the cluster. Returns the id of the new session.
    pub(crate) async fn sign_in(
        &self,
        app: &DashboardState,
        login: LoginCredentials,
    ) -> Result<String, SignInError> {
        let _permit = self.sign_in_permits.acquire().await.expect("the semaphore is never closed");
        let attempt = async {
            let client = connect(&app.config, Some(&login)).await?;
            // Query a broker too, because name servers may not require authentication. No user is
            // named `~`.
            match client.admin().users("~").await {
                // The user is authenticated, but is not an administrator.
                Err(error) if error.status() == Some(Status::Denied) => {}
                attempt => drop(attempt?),
            }
            Ok::<_, ringmq::Error>(client)
        };
        let client = match attempt.await {
            Ok(client) => client,
            Err(error) if is_unauthenticated(&error) || error.kind() == ErrorKind::Invalid => {
                tokio::time::sleep(FAILURE_DELAY).await;
                return Err(SignInError::InvalidCredentials);
            }
            Err(error) => return Err(SignInError::Unavailable(error.to_string())),
        };
        let existing = self.lock().values().map(|session| &session.account).find_map(|account| {
            let is_same =
                account.poller.login() == Some(&login) && !account.poller.has_auth_failed();
            is_same.then(|| Arc::clone(account))
        });
        let account = existing.unwrap_or_else(|| {
            let poller = Arc::new(ClusterPoller::new(Some(login), Some(client)));
            let poll_task = tokio::spawn({
                let poller = Arc::clone(&poller);
                let config = app.config.clone();
                async move { poller.run(&config).await }
            });
            Arc::new(SignedInUser { poller, poll_task: poll_task.abort_handle() })
        });
        Ok(self.insert(account, app.config.sessions_max))
    }

    /// Adds a session and returns its id. Evicts the least recently used one if the store is full.
    fn insert(&self, account: Arc<SignedInUser>, max_sessions: usize) -> String {
        let id = random_token();
        let token = random_token().into();
        let mut open = self.lock();
        if open.len() >= max_sessions {
            let idle = open.iter().min_by_key(|(_, session)| session.last_used);
            if let Some(id) = idle.map(|(id, _)| id.clone()) {
                open.remove(&id);
            }
        }
        open.insert(id.clone(), BrowserSession { account, token, last_used: Instant::now() });
        id
    }

    /// Drops expired sessions, and returns the one with this id. Only user activity extends it, not
    /// a page's automatic refresh.
    pub(crate) fn find(
        &self,
        id: &str,
        idle_timeout: Duration,
        is_activity: bool,
    ) -> Option<BrowserSession> {
        let mut open = self.lock();
        open.retain(|_, session| {
            session.last_used.elapsed() < idle_timeout && !session.account.poller.has_auth_failed()
        });
        let session = open.get_mut(id)?;
        if is_activity {
            session.last_used = Instant::now();
        }
        Some(session.clone())
    }

    pub(crate) fn remove(&self, id: &str) {
        self.lock().remove(id);
    }

    /// Expires sessions periodically, even while no requests arrive.
    pub(crate) async fn expire_periodically(&self, idle_timeout: Duration) {
        loop {
            tokio::time::sleep(idle_timeout.clamp(Duration::from_secs(1), Duration::from_secs(60)))
                .await;
            self.find("", idle_timeout, false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sessions_end_when_they_are_idle_and_when_there_are_too_many() {
        let sessions = SessionStore::new();
        let account = Arc::new(SignedInUser {
            poller: Arc::new(ClusterPoller::new(None, None)),
            poll_task: tokio::spawn(async {}).abort_handle(),
        });
        let hour = Duration::from_secs(3600);
        let open = |_| sessions.insert(Arc::clone(&account), 3);
        let [first, second, third] = [0, 1, 2].map(open);
        assert!(
            sessions.find(&first, hour, true).is_some() && sessions.find("", hour, true).is_none()
        );
        let fourth = open(3);
        assert!(sessions.find(&second, hour, false).is_none(), "it was idle for longest");
        let kept = [&first, &third, &fourth].map(|id| sessions.find(id, hour, false).is_some());
        assert_eq!(kept, [true; 3]);
        sessions.remove(&third);
        assert!(sessions.find(&third, hour, false).is_none());
        assert!(sessions.find(&first, Duration::ZERO, true).is_none(), "its time is over");
        assert_eq!(Arc::strong_count(&account), 1);
    }
}
