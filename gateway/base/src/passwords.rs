//! Authenticates MQTT, AMQP and HTTP clients. With access control, a client sends the name and
//! password of a user of the cluster, or has a certificate. Everything else that the client does
//! then has the permissions of that user.
//!
//! Invariants:
//! - passwords are not kept: a correct one is cached as a hash that only this process can compute;
//! - a wrong password takes the same work whether or not its user exists;
//! - a client with a wrong password does not lock out other users at its address.

use super::GatewayBase;
use super::accounts::UsersUnavailable;
use super::login::UserLogin;
use super::socket::PeerIdentity;
use ring::{hmac, rand};
use ringmq_access::User;
use ringmq_access::certificates::unknown_user_message;
use ringmq_access::scram::ScramKeys;
use ringmq_access::user::check_name;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Failures are counted for this long.
const FAILURE_WINDOW: Duration = Duration::from_secs(1);
/// Failures per window that reach a broker's audit log. After 10, the broker would reject the
/// gateway itself.
const AUDITED_FAILURES_MAX: u32 = 3;
/// Maximum number of failure counters, and of cached correct passwords.
const CACHE_ENTRIES_MAX: usize = 20_000;

/// Why a client's login is rejected.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    #[error("the gateway serves only users of the cluster: send a name and a password")]
    Anonymous,
    #[error("wrong name or password")]
    BadCredentials,
    #[error("{0}")]
    NoUser(String),
    #[error("too many wrong passwords came from this address: wait for a second")]
    Throttled,
    #[error("{0}")]
    OverQuota(String),
    #[error(transparent)]
    Unavailable(#[from] UsersUnavailable),
    #[error(transparent)]
    Cluster(#[from] ringmq::Error),
}

/// What failed logins are counted by.
#[derive(Clone, PartialEq, Eq, Hash)]
enum LoginFailureScope {
    User(IpAddr, String),
    Address(IpAddr),
    All,
}

/// Checks passwords, and counts the wrong ones.
pub struct PasswordVerifier {
    cache_hmac_key: hmac::Key,
    /// Maps the hash of a name and password to the keys that it was verified against.
    verified: Mutex<HashMap<Vec<u8>, ScramKeys>>,
    failures: Mutex<HashMap<LoginFailureScope, (Instant, u32)>>,
    /// Half of the CPUs may hash passwords.
    hashing_permits: Semaphore,
}

impl PasswordVerifier {
    pub fn new() -> anyhow::Result<PasswordVerifier> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &rand::SystemRandom::new());
        let key = key.map_err(|_| anyhow::anyhow!("the host has no random numbers"))?;
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(PasswordVerifier {
            cache_hmac_key: key,
            verified: Mutex::default(),
            failures: Mutex::default(),
            hashing_permits: Semaphore::new(cpus.div_ceil(2)),
        })
    }

    /// Authenticates a client, and returns its user name, which is empty without access control. A
    /// password takes precedence over a certificate.
    pub async fn authenticate(
        &self,
        base: &GatewayBase,
        peer: &PeerIdentity,
        user: Option<&str>,
        password: Option<&[u8]>,
    ) -> Result<(String, Option<Box<UserLogin>>), LoginError> {
        let accounts = &base.accounts;
        let address = peer.address;
        if !base.config.access {
            return Ok((String::new(), None));
        }
        accounts.ensure_fresh().await?;
        let found = match (user, password, peer.implicit_user(&base.config)) {
            (Some(user), Some(password), _) => {
                self.verify_password(base, address, user, password).await?
            }
            (named, None, Some(user))
                if named.is_none_or(|named| named == user && peer.certificate_user.is_some()) =>
            {
                let missing = || match peer.certificate_user {
                    Some(_) => LoginError::NoUser(unknown_user_message(user)),
                    None => LoginError::NoUser(format!("the anonymous_user {user} does not exist")),
                };
                accounts.find_or_refresh(|all| all.user(user)).await?.ok_or_else(missing)?
            }
            _ => return Err(LoginError::Anonymous),
        };
        let login =
            UserLogin::new(accounts, &found, password.is_some()).map_err(LoginError::OverQuota)?;
        Ok((found.name.clone(), Some(Box::new(login))))
    }

    /// Fails unless this is the password of the user.
    async fn verify_password(
        &self,
        base: &GatewayBase,
        address: IpAddr,
        name: &str,
        password: &[u8],
    ) -> Result<Arc<User>, LoginError> {
        let (Ok(()), Ok(password)) = (check_name(name), std::str::from_utf8(password)) else {
            return Err(LoginError::BadCredentials);
        };
        let limits = [
            (
                LoginFailureScope::User(address, name.to_owned()),
                base.config.user_login_failures_max,
            ),
            (LoginFailureScope::Address(address), base.config.address_login_failures_max),
        ];
        let check_limits = || match limits
            .iter()
            .any(|(scope, max)| self.add_and_count_failures(scope, 0) >= *max)
        {
            true => Err(LoginError::Throttled),
            false => Ok(()),
        };
        // A name has no NUL.
        let hash = hmac::sign(&self.cache_hmac_key, format!("{name}\0{password}").as_bytes());
        let remembered = || {
            let user = base.accounts.user(name)?;
            (lock(&self.verified).get(hash.as_ref()) == Some(&user.keys)).then_some(user)
        };
        check_limits()?;
        if let Some(user) = remembered() {
            return Ok(user);
        }
        base.accounts.refresh().await?;
        // The semaphore is never closed.
        let _permit = self.hashing_permits.acquire().await;
        // Other logins may have been checked during the wait: a fleet with one password, or guesses
        // in parallel.
        check_limits()?;
        if let Some(user) = remembered() {
            return Ok(user);
        }
        let user = base.accounts.user(name);
        let keys = user
            .as_ref()
            .map_or_else(|| ScramKeys::decoy_for_unknown_user(&[], name), |it| it.keys.clone());
        let candidate = password.to_owned();
        let is_correct =
            tokio::task::spawn_blocking(move || keys.verify_password(&candidate)).await;
        if let (Some(user), Ok(true)) = (user, is_correct) {
            let mut verified = lock(&self.verified);
            if verified.len() >= CACHE_ENTRIES_MAX {
                verified.clear();
            }
            verified.insert(hash.as_ref().to_vec(), user.keys.clone());
            return Ok(user);
        }
        limits.iter().for_each(|(scope, _)| _ = self.add_and_count_failures(scope, 1));
        if self.add_and_count_failures(&LoginFailureScope::All, 1) <= AUDITED_FAILURES_MAX {
            let admin = base.admin.clone();
            let name = name.to_owned();
            let password = password.to_owned();
            tokio::spawn(async move { admin.has_password(&name, &password).await });
        }
        Err(LoginError::BadCredentials)
    }

    /// Adds failures, and returns those of the present window.
    fn add_and_count_failures(&self, scope: &LoginFailureScope, more: u32) -> u32 {
        let mut all = lock(&self.failures);
        let known = all.get(scope).copied().filter(|(since, _)| since.elapsed() < FAILURE_WINDOW);
        let (since, count) = known.unwrap_or((Instant::now(), 0));
        if more > 0 {
            if all.len() >= CACHE_ENTRIES_MAX {
                all.retain(|_, (since, _)| since.elapsed() < FAILURE_WINDOW);
            }
            all.insert(scope.clone(), (since, count + more));
        }
        count + more
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("nothing panics with it locked")
}
