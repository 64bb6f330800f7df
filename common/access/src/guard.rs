//! An authentication as a server takes it, and its limit on failures.
//!
//! Invariants:
//! - an unknown name gets the same messages as a known one, after the same work, and its salt is
//!   always the same;
//! - one address fails at most [`FAILURES_MAX`] times a second: further tries are refused unread.

use crate::scram::{self, Asked, Keys, MECHANISM, ScramError};
use crate::signing::Sealer;
use crate::{SERVER, user};
use ringmq_schema::connection as wire;
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

/// Most failures of one address within a second.
pub const FAILURES_MAX: u32 = 10;
/// Most addresses whose failures are counted.
const ADDRESSES_MAX: usize = 10_000;

/// Why an authentication is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotKnown {
    /// A message breaks the rules.
    #[error("{0}")]
    Scram(#[from] ScramError),
    /// The client wants another mechanism.
    #[error("the mechanism {0:?} is unknown: this server has {MECHANISM}")]
    Mechanism(String),
    /// There were too many failures.
    #[error("{FAILURES_MAX} authentications from {0} failed within a second: retry in a second")]
    TooMany(IpAddr),
}

impl NotKnown {
    /// The status of the answer, and how long the client should wait, ms.
    pub fn status(&self) -> (Status, u32) {
        match self {
            NotKnown::TooMany(_) => (Status::Busy, 1000),
            NotKnown::Mechanism(_) => (Status::Unsupported, 0),
            NotKnown::Scram(ScramError::Malformed) => (Status::BadRequest, 0),
            NotKnown::Scram(_) => (Status::Unauthenticated, 0),
        }
    }
}

/// The authentication of one connection.
#[derive(Debug, Default)]
pub struct Login(Option<(Arc<str>, Asked)>);

impl Login {
    /// Whether the client's proof is to come next.
    pub fn has_begun(&self) -> bool {
        self.0.is_some()
    }
}

/// Whether this begins the authentication of a server of the cluster.
pub fn names_server(table: &[u8]) -> bool {
    let request = frame::read_table::<wire::Authenticate<'_>>(table);
    request.is_ok_and(|request| scram::name_in(request.message().bytes()) == Ok(SERVER))
}

/// The name with which an authentication begins, if users may have such a name.
pub fn claimed(table: &[u8]) -> Option<String> {
    let request = frame::read_table::<wire::Authenticate<'_>>(table).ok()?;
    let name = scram::name_in(request.message().bytes()).ok()?;
    (name == SERVER || user::check_name(name).is_ok()).then(|| name.to_owned())
}

/// See the module. One for each server.
#[derive(Debug)]
pub struct Guard {
    /// Salts of unknown names follow from it.
    secret: [u8; 32],
    /// Keys of [`SERVER`], if there is a cluster key.
    server: Option<Keys>,
    /// Encrypts the secrets of access keys, if there is a cluster key.
    sealer: Option<Sealer>,
    failures: Mutex<BTreeMap<IpAddr, (u64, u32)>>,
}

/// Without a cluster key.
impl Default for Guard {
    fn default() -> Guard {
        Guard::new(None)
    }
}

impl Guard {
    /// `key`: the cluster key.
    pub fn new(key: Option<&str>) -> Guard {
        // All servers with the same key give an unknown name the same salt.
        let salt = b"ringmq cluster key".to_vec();
        let server = key.map(|key| Keys::with_salt(key, salt));
        let secret = key.map_or_else(scram::random, scram::secret_of);
        Guard { secret, server, sealer: key.map(Sealer::new), failures: Mutex::default() }
    }

    /// Encrypts the secrets of access keys; `None` without a cluster key.
    pub fn sealer(&self) -> Option<&Sealer> {
        self.sealer.as_ref()
    }

    /// Takes the next message of a client. Returns the answer, and after the last one the name of
    /// the user. `keys_of` knows the users.
    pub fn step(
        &self,
        login: &mut Login,
        table: &[u8],
        (from, now_ms): (IpAddr, u64),
        keys_of: impl FnOnce(&str) -> Option<Keys>,
    ) -> Result<(String, Option<Arc<str>>), NotKnown> {
        let request = frame::read_table::<wire::Authenticate<'_>>(table);
        let request = request.map_err(|_| ScramError::Malformed)?;
        let message = request.message().bytes();
        let second = now_ms / 1000;
        if let Some((user, asked)) = login.0.take() {
            return match asked.finish(message) {
                Ok(last) => Ok((last, Some(user))),
                Err(error) => {
                    self.fail(from, second);
                    Err(error.into())
                }
            };
        }
        if let Some(other) = request.mechanism().filter(|name| *name != MECHANISM) {
            return Err(NotKnown::Mechanism(other.chars().take(64).collect()));
        }
        if self.failures(from, second) >= FAILURES_MAX {
            return Err(NotKnown::TooMany(from));
        }
        let name = scram::name_in(message)?;
        let nobody = Keys::of_nobody(&self.secret, name);
        let known = match name {
            SERVER => self.server.clone(),
            _ => user::check_name(name).ok().and_then(|()| keys_of(name)),
        };
        let (asked, first) = Asked::begin(message, known.unwrap_or(nobody))?;
        login.0 = Some((name.into(), asked));
        Ok((first, None))
    }

    fn failures(&self, from: IpAddr, second: u64) -> u32 {
        let failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.get(&from).filter(|(at, _)| *at == second).map_or(0, |(_, count)| *count)
    }

    fn fail(&self, from: IpAddr, second: u64) {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        if failures.len() >= ADDRESSES_MAX {
            failures.retain(|_, (at, _)| *at == second);
            if failures.len() >= ADDRESSES_MAX {
                return;
            }
        }
        let entry = failures.entry(from).or_default();
        *entry = (second, if entry.0 == second { entry.1 + 1 } else { 1 });
    }
}
