//! Who an MQTT, AMQP or HTTP client is. With access control, it sends the name and password of a user of the
//! cluster, or has a certificate. Everything else that the client does then has the rights of that user.
//!
//! Invariants:
//! - passwords are not kept: a right one is remembered as a hash that only this process can make;
//! - a wrong password takes the same work whether or not its user exists;
//! - a client with a wrong password does not keep other users at its address out.

use super::Base;
use super::accounts::Unavailable;
use super::login::Login;
use super::socket::Visitor;
use ring::{hmac, rand};
use ringmq_access::User;
use ringmq_access::certificates::no_user;
use ringmq_access::scram::Keys;
use ringmq_access::user::check_name;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Failures are counted for this long.
const WINDOW: Duration = Duration::from_secs(1);
/// Failures in this time that reach a broker's audit log. After 10, it would refuse the gateway itself.
const AUDITED_MAX: u32 = 3;
/// Most counters, and most right passwords, that are remembered.
const KNOWN_MAX: usize = 20_000;

/// Why a client is not let in.
#[derive(Debug, thiserror::Error)]
pub enum Rejected {
    #[error("the gateway serves only users of the cluster: send a name and a password")]
    Anonymous,
    #[error("wrong name or password")]
    Wrong,
    #[error("{0}")]
    NoUser(String),
    #[error("too many wrong passwords came from this address: wait for a second")]
    Throttled,
    #[error("{0}")]
    OverQuota(String),
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error(transparent)]
    Cluster(#[from] ringmq::Error),
}

/// Whose failures are counted.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Counted {
    User(IpAddr, String),
    Address(IpAddr),
    All,
}

/// Checks passwords, and counts the wrong ones.
pub struct Passwords {
    key: hmac::Key,
    /// By the hash of name and password: the keys that it is right for.
    right: Mutex<HashMap<Vec<u8>, Keys>>,
    failures: Mutex<HashMap<Counted, (Instant, u32)>>,
    /// Half of the CPUs may hash passwords.
    hashing: Semaphore,
}

impl Passwords {
    pub fn new() -> anyhow::Result<Passwords> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &rand::SystemRandom::new());
        let key = key.map_err(|_| anyhow::anyhow!("the host has no random numbers"))?;
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let hashing = Semaphore::new(cpus.div_ceil(2));
        Ok(Passwords { key, right: Mutex::default(), failures: Mutex::default(), hashing })
    }

    /// Finds out the user of a client, which is empty without access control. A password takes precedence over a certificate.
    pub async fn admit(
        &self,
        base: &Base,
        visitor: &Visitor,
        user: Option<&str>,
        password: Option<&[u8]>,
    ) -> Result<(String, Option<Box<Login>>), Rejected> {
        let (accounts, address) = (&base.accounts, visitor.address);
        if !base.config.access {
            return Ok((String::new(), None));
        }
        accounts.check_fresh().await?;
        let found = match (user, password, visitor.user(&base.config)) {
            (Some(user), Some(password), _) => self.check(base, address, user, password).await?,
            (named, None, Some(user))
                if named.is_none_or(|named| named == user && visitor.certified.is_some()) =>
            {
                let missing = || match visitor.certified {
                    Some(_) => Rejected::NoUser(no_user(user)),
                    None => Rejected::NoUser(format!("the anonymous_user {user} does not exist")),
                };
                accounts.find(|all| all.user(user)).await?.ok_or_else(missing)?
            }
            _ => return Err(Rejected::Anonymous),
        };
        let login =
            Login::new(accounts, &found, password.is_some()).map_err(Rejected::OverQuota)?;
        Ok((found.name.clone(), Some(Box::new(login))))
    }

    /// Fails unless this is the password of the user.
    async fn check(
        &self,
        base: &Base,
        address: IpAddr,
        name: &str,
        password: &[u8],
    ) -> Result<Arc<User>, Rejected> {
        let (Ok(()), Ok(password)) = (check_name(name), std::str::from_utf8(password)) else {
            return Err(Rejected::Wrong);
        };
        let limits = [
            (Counted::User(address, name.to_owned()), base.config.user_login_failures_max),
            (Counted::Address(address), base.config.address_login_failures_max),
        ];
        let check_limits = || match limits.iter().any(|(of, max)| self.count(of, 0) >= *max) {
            true => Err(Rejected::Throttled),
            false => Ok(()),
        };
        // A name has no NUL.
        let hash = hmac::sign(&self.key, format!("{name}\0{password}").as_bytes());
        let remembered = || {
            let user = base.accounts.user(name)?;
            (lock(&self.right).get(hash.as_ref()) == Some(&user.keys)).then_some(user)
        };
        check_limits()?;
        if let Some(user) = remembered() {
            return Ok(user);
        }
        base.accounts.refresh().await?;
        // The semaphore is never closed.
        let _turn = self.hashing.acquire().await;
        // Others were checked meanwhile: a fleet with one password, or guesses in parallel.
        check_limits()?;
        if let Some(user) = remembered() {
            return Ok(user);
        }
        let user = base.accounts.user(name);
        let keys = user.as_ref().map_or_else(|| Keys::of_nobody(&[], name), |it| it.keys.clone());
        let tried = password.to_owned();
        let is_right = tokio::task::spawn_blocking(move || keys.are_of(&tried)).await;
        if let (Some(user), Ok(true)) = (user, is_right) {
            let mut right = lock(&self.right);
            if right.len() >= KNOWN_MAX {
                right.clear();
            }
            right.insert(hash.as_ref().to_vec(), user.keys.clone());
            return Ok(user);
        }
        limits.iter().for_each(|(of, _)| _ = self.count(of, 1));
        if self.count(&Counted::All, 1) <= AUDITED_MAX {
            let (admin, name, password) =
                (base.admin.clone(), name.to_owned(), password.to_owned());
            tokio::spawn(async move { admin.has_password(&name, &password).await });
        }
        Err(Rejected::Wrong)
    }

    /// Adds failures, and returns those of the present window.
    fn count(&self, of: &Counted, more: u32) -> u32 {
        let mut all = lock(&self.failures);
        let known = all.get(of).copied().filter(|(since, _)| since.elapsed() < WINDOW);
        let (since, count) = known.unwrap_or((Instant::now(), 0));
        if more > 0 {
            if all.len() >= KNOWN_MAX {
                all.retain(|_, (since, _)| since.elapsed() < WINDOW);
            }
            all.insert(of.clone(), (since, count + more));
        }
        count + more
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("nothing panics with it locked")
}
