//! The server side of authentication, and its rate limit on failures.
//!
//! Invariants:
//! - an unknown name gets the same messages as a known one, after the same work, and its salt is
//!   always the same;
//! - one address fails at most [`FAILURES_MAX`] times a second: further attempts are rejected
//!   without being checked.

use crate::scram::{self, MECHANISM, ScramError, ScramKeys, ScramServer};
use crate::signing::SecretSealer;
use crate::{SERVER_USER, user};
use ringmq_schema::connection as wire;
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

/// Maximum number of failed authentications per address and second.
pub const FAILURES_MAX: u32 = 10;
/// Maximum number of addresses whose failures are counted.
const ADDRESSES_MAX: usize = 10_000;

/// Why an authentication is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthenticationError {
    /// The SCRAM exchange failed.
    #[error("{0}")]
    Scram(#[from] ScramError),
    /// The client requested an unsupported mechanism.
    #[error("the mechanism {0:?} is unknown: this server has {MECHANISM}")]
    UnknownMechanism(String),
    /// Too many authentications from this address have failed.
    #[error("{FAILURES_MAX} authentications from {0} failed within a second: retry in a second")]
    TooManyFailures(IpAddr),
}

impl AuthenticationError {
    /// The status of the response, and how long the client should wait, ms.
    pub fn status_and_backoff_ms(&self) -> (Status, u32) {
        match self {
            AuthenticationError::TooManyFailures(_) => (Status::Busy, 1000),
            AuthenticationError::UnknownMechanism(_) => (Status::Unsupported, 0),
            AuthenticationError::Scram(ScramError::Malformed) => (Status::BadRequest, 0),
            AuthenticationError::Scram(_) => (Status::Unauthenticated, 0),
        }
    }
}

/// The server's state of one connection's authentication.
#[derive(Debug, Default)]
pub struct LoginState(Option<(Arc<str>, ScramServer)>);

impl LoginState {
    /// Whether the client's proof is to come next.
    pub fn awaits_proof(&self) -> bool {
        self.0.is_some()
    }
}

/// Whether this `Authenticate` request begins the authentication of a server of the cluster.
pub fn is_server_login_attempt(table: &[u8]) -> bool {
    let request = frame::read_table::<wire::Authenticate<'_>>(table);
    request
        .is_ok_and(|request| scram::parse_user_name(request.message().bytes()) == Ok(SERVER_USER))
}

/// The user name in a first `Authenticate` request, if it is a valid name.
pub fn claimed_user(table: &[u8]) -> Option<String> {
    let request = frame::read_table::<wire::Authenticate<'_>>(table).ok()?;
    let name = scram::parse_user_name(request.message().bytes()).ok()?;
    (name == SERVER_USER || user::check_name(name).is_ok()).then(|| name.to_owned())
}

/// Authenticates clients with SCRAM, and limits failures per address. One for each server.
#[derive(Debug)]
pub struct Authenticator {
    /// Secret from which the salts of unknown users are derived.
    decoy_salt_secret: [u8; 32],
    /// Keys of [`SERVER_USER`], if there is a cluster key.
    server_keys: Option<ScramKeys>,
    /// Encrypts the secrets of access keys, if there is a cluster key.
    sealer: Option<SecretSealer>,
    failures_by_address: Mutex<BTreeMap<IpAddr, (u64, u32)>>,
}

/// An authenticator without a cluster key.
impl Default for Authenticator {
    fn default() -> Authenticator {
        Authenticator::new(None)
    }
}

impl Authenticator {
    /// Creates an authenticator. `key` is the cluster key, if there is one.
    pub fn new(key: Option<&str>) -> Authenticator {
        // All servers with the same key give an unknown name the same salt.
        let salt = b"ringmq cluster key".to_vec();
        let server = key.map(|key| ScramKeys::with_salt(key, salt));
        Authenticator {
            decoy_salt_secret: key.map_or_else(scram::random, scram::decoy_secret),
            server_keys: server,
            sealer: key.map(SecretSealer::new),
            failures_by_address: Mutex::default(),
        }
    }

    /// Encrypts the secrets of access keys; `None` without a cluster key.
    pub fn sealer(&self) -> Option<&SecretSealer> {
        self.sealer.as_ref()
    }

    /// Handles a client's next SCRAM message. Returns the response, and after the last message the
    /// authenticated user's name. `keys_of` looks up a user's keys.
    pub fn handle_authenticate(
        &self,
        login: &mut LoginState,
        table: &[u8],
        from: IpAddr,
        now_ms: u64,
        keys_of: impl FnOnce(&str) -> Option<ScramKeys>,
    ) -> Result<(String, Option<Arc<str>>), AuthenticationError> {
        let request = frame::read_table::<wire::Authenticate<'_>>(table);
        let request = request.map_err(|_| ScramError::Malformed)?;
        let message = request.message().bytes();
        let second = now_ms / 1000;
        let begun = login.0.take();
        // Proofs are limited too: many logins can begin before the first one fails.
        if self.failure_count(from, second) >= FAILURES_MAX {
            return Err(AuthenticationError::TooManyFailures(from));
        }
        if let Some((user, challenge)) = begun {
            return match challenge.finish(message) {
                Ok(last) => Ok((last, Some(user))),
                Err(error) => {
                    self.record_failure(from, second);
                    Err(error.into())
                }
            };
        }
        if let Some(other) = request.mechanism().filter(|name| *name != MECHANISM) {
            return Err(AuthenticationError::UnknownMechanism(other.chars().take(64).collect()));
        }
        let name = scram::parse_user_name(message)?;
        let decoy_keys = ScramKeys::decoy_for_unknown_user(&self.decoy_salt_secret, name);
        let user_keys = match name {
            SERVER_USER => self.server_keys.clone(),
            _ => user::check_name(name).ok().and_then(|()| keys_of(name)),
        };
        let (challenge, first) = ScramServer::begin(message, user_keys.unwrap_or(decoy_keys))?;
        login.0 = Some((name.into(), challenge));
        Ok((first, None))
    }

    fn failure_count(&self, from: IpAddr, second: u64) -> u32 {
        let failures = self.failures_by_address.lock().unwrap_or_else(PoisonError::into_inner);
        failures.get(&from).filter(|(at, _)| *at == second).map_or(0, |(_, count)| *count)
    }

    fn record_failure(&self, from: IpAddr, second: u64) {
        let mut failures = self.failures_by_address.lock().unwrap_or_else(PoisonError::into_inner);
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
