//! Authenticates connections. The shard that serves a request authorizes it.
//!
//! Invariants:
//! - a connection has one user for as long as it is open;
//! - it is closed within a second after that user is deleted or gets another password, and a
//!   connection without a user is closed after `handshake_timeout`;
//! - without access control, every client is served, whatever name it gives.

use super::executor::Executor;
use crate::net::connection::Connection;
use ringmq_access::authenticator::{claimed_user, is_server_login_attempt};
use ringmq_access::certificates::unknown_user_message;
use ringmq_access::impersonation::unknown_number_message;
use ringmq_access::scram::ScramKeys;
use ringmq_access::{Caller, SERVER_USER, UserQuotas};
use ringmq_core::Input;
use ringmq_schema::access::{SealSecret, SealSecretAnswer, SealSecretAnswerArgs};
use ringmq_schema::connection::{AuthenticateAnswer, AuthenticateAnswerArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame, FrameHeader};
use ringmq_schema::opcode::Opcode;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Backoff for a client that connects before the broker knows its users.
const RETRY_AFTER_MS: u32 = 200;

/// Backoff for a client whose user has too many connections.
const FULL_RETRY_AFTER_MS: u32 = 1000;

/// An error response: status, message, and retry backoff in ms.
pub(super) type Rejection = (Status, String, u32);

/// Returns the user and address of a connection.
pub(super) fn connection_caller(connection: &Connection) -> Arc<Caller> {
    connection.identity.caller(|| peer_ip(connection))
}

/// Returns the caller of a request: the user of the connection, or the one for whom a server acts
/// on it.
pub(super) fn request_caller(
    connection: &Connection,
    header: &FrameHeader,
) -> Result<Arc<Caller>, Rejection> {
    match header.acting_user() {
        0 => Ok(connection_caller(connection)),
        actor => {
            let actors = connection.identity.impersonated_users.borrow();
            actors
                .get(actor)
                .cloned()
                .ok_or_else(|| (Status::Denied, unknown_number_message(actor), 0))
        }
    }
}

fn peer_ip(connection: &Connection) -> IpAddr {
    let peer = connection.peer_address().parse::<SocketAddr>();
    // The address of a broken connection is not known, and gives no rights.
    peer.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |peer| peer.ip())
}

impl Executor {
    /// Handles one step of an authentication exchange, and sends the response.
    pub(super) fn authenticate(
        self: &Rc<Self>,
        connection: &Rc<Connection>,
        frame: Frame<'_>,
    ) -> Result<(), Rejection> {
        let identity = &connection.identity;
        let state = &self.state;
        let mut login = identity.login.borrow_mut();
        if !login.awaits_proof() {
            identity.claimed_user.replace(claimed_user(frame.table));
            if !is_server_login_attempt(frame.table) {
                self.check_users_synced()?;
            }
        }
        let has_user =
            identity.caller.borrow().as_ref().is_some_and(|caller| !caller.user.is_empty());
        if has_user {
            let text = "this connection has a user already: open another one";
            return Err((Status::BadRequest, text.to_owned(), 0));
        }
        let address = peer_ip(connection);
        let now_ms = state.now().mono_us / 1000;
        let keys_of = |name: &str| self.find_user(connection, name).map(|(keys, _)| keys);
        let step = state.authenticator.handle_authenticate(
            &mut login,
            frame.table,
            address,
            now_ms,
            keys_of,
        );
        let (message, user) = step.map_err(|error| {
            let (status, retry_after_ms) = error.status_and_backoff_ms();
            tracing::info!(%address, %error, "authentication failed");
            (status, error.to_string(), retry_after_ms)
        })?;
        drop(login);
        if let Some(user) = user {
            let (keys, quotas) = self.find_user(connection, &user).unzip();
            if let Some(quotas) = quotas.filter(|_| state.is_access_control_on()) {
                self.admit_connection(connection, &user, quotas)?;
            }
            self.notify_authenticated(connection, &user);
            identity.keys.replace(keys);
            tracing::debug!(connection = connection.id, user = &*user, "authenticated");
            identity.caller.replace(Some(Arc::new(Caller::new(user, address))));
        }
        let mut out = self.scratch.borrow_mut();
        out.clear();
        let opcode = frame.header.opcode.get();
        let correlation = frame.header.correlation.get();
        self.frames.borrow_mut().response(&mut out, opcode, correlation, 0, |fbb| {
            let message = Some(fbb.create_vector(message.as_bytes()));
            AuthenticateAnswer::create(fbb, &AuthenticateAnswerArgs { message })
        });
        connection.push(&out, &[]);
        self.schedule_flush(Rc::clone(connection));
        Ok(())
    }

    /// Handles `ActFor`: registers a user on whose behalf a server of the cluster sends requests.
    pub(super) fn register_impersonated_user(
        &self,
        connection: &Connection,
        frame: &Frame<'_>,
    ) -> Result<(), Rejection> {
        if self.state.is_access_control_on() {
            self.authorize(connection, frame)?;
        }
        let result =
            connection.identity.impersonated_users.borrow_mut().handle_act_for(frame.table);
        result.map_err(|error| (Status::BadRequest, error.to_string(), 0))
    }

    /// Encrypts the secret of an access key. The response goes to the administrator who stores it.
    pub(super) fn encrypt_access_key_secret(
        self: &Rc<Self>,
        connection: &Rc<Connection>,
        frame: &Frame<'_>,
    ) -> Result<(), Rejection> {
        if self.state.is_access_control_on() {
            self.authorize(connection, frame)?;
        }
        let bad_request = |text: String| (Status::BadRequest, text, 0);
        let request = frame::read_table::<SealSecret<'_>>(frame.table)
            .map_err(|_| bad_request("malformed SealSecret request".to_owned()))?;
        let sealer = self.state.authenticator.sealer().ok_or_else(|| {
            let text = "access keys need a cluster key: give all servers the same cluster_key_file";
            bad_request(text.to_owned())
        })?;
        let sealed = sealer.seal(request.user(), request.access_key(), request.secret());
        let sealed = sealed.map_err(|error| bad_request(error.to_string()))?;
        let mut out = self.scratch.borrow_mut();
        out.clear();
        let opcode = frame.header.opcode.get();
        let correlation = frame.header.correlation.get();
        self.frames.borrow_mut().response(&mut out, opcode, correlation, 0, |fbb| {
            let secret = Some(fbb.create_vector(&sealed));
            SealSecretAnswer::create(fbb, &SealSecretAnswerArgs { secret })
        });
        self.audit_responses(connection, &out);
        connection.push(&out, &[]);
        self.schedule_flush(Rc::clone(connection));
        Ok(())
    }

    /// Authenticates a connection by its client certificate, unless it has a user already. Without
    /// a user, requests are rejected later.
    pub(super) fn identify_by_certificate(
        self: &Rc<Self>,
        connection: &Connection,
        opcode: Opcode,
    ) -> Result<(), Rejection> {
        let identity = &connection.identity;
        let state = &self.state;
        if !state.certificates.is_enabled() || identity.caller.borrow().is_some() {
            return Ok(());
        }
        let Some(name) = connection.certificate_name() else { return Ok(()) };
        let Some(user) = state.certificates.user_of(&name) else { return Ok(()) };
        let user: Arc<str> = user.into();
        if *user != *SERVER_USER {
            self.check_users_synced()?;
            let Some((keys, quotas)) = self.find_user(connection, &user) else {
                // The request that creates the first user cannot come from an existing one.
                let is_first = opcode == Opcode::ChangeAccess;
                let rejection = (Status::Unauthenticated, unknown_user_message(&user), 0);
                return if is_first { Ok(()) } else { Err(rejection) };
            };
            self.admit_connection(connection, &user, quotas)?;
            identity.keys.replace(Some(keys));
        }
        self.notify_authenticated(connection, &user);
        tracing::debug!(connection = connection.id, user = &*user, "known by its certificate");
        let address = peer_ip(connection);
        identity.caller.replace(Some(Arc::new(Caller::new(user, address))));
        Ok(())
    }

    /// Reports the connection's user to its shard, for client listings.
    fn notify_authenticated(self: &Rc<Self>, connection: &Connection, user: &str) {
        if let Some(slot_index) = connection.shard.get().and_then(|shard| self.slot_of(shard)) {
            let connection = connection.id;
            self.drive_shard(
                slot_index,
                self.state.now(),
                Input::Authenticated { connection, user },
            );
        }
    }

    /// Returns the keys and quotas of a user.
    pub(super) fn find_user(
        &self,
        connection: &Connection,
        name: &str,
    ) -> Option<(ScramKeys, UserQuotas)> {
        let own_slot = connection.shard.get().and_then(|shard| self.slot_of(shard));
        let shard = self.slots.get(own_slot?)?.shard.borrow();
        shard.user(name).ok().flatten().map(|user| (user.keys.clone(), user.quotas))
    }

    /// Counts the connection against the user's connection quota, or rejects it.
    fn admit_connection(
        &self,
        connection: &Connection,
        user: &Arc<str>,
        quotas: UserQuotas,
    ) -> Result<(), Rejection> {
        let state = &self.state;
        let seat = state.usages.acquire_connection(user, quotas, "broker").map_err(|text| {
            state.control.over_quota.fetch_add(1, Ordering::Relaxed);
            (Status::TooManyConnections, text, FULL_RETRY_AFTER_MS)
        })?;
        connection.identity.quota_slot.replace(Some(seat));
        Ok(())
    }

    /// Fails with `NotReady` while this broker may have missed the deletion of a user.
    pub(super) fn check_users_synced(&self) -> Result<(), Rejection> {
        let shard = self.slots.first().map(|slot| slot.shard.borrow());
        let unknown = shard.and_then(|shard| shard.user("").err());
        let reason = match unknown {
            Some(reason) => reason,
            None if self.state.is_access_control_on()
                && !self.state.control.is_metadata_synced() =>
            {
                "the broker has just started and is synchronizing users with the other brokers"
                    .to_owned()
            }
            None => return Ok(()),
        };
        Err((Status::NotReady, reason, RETRY_AFTER_MS))
    }

    /// Authorizes a request that the executor itself serves.
    pub(super) fn authorize(
        &self,
        connection: &Connection,
        frame: &Frame<'_>,
    ) -> Result<(), Rejection> {
        let caller = request_caller(connection, frame.header)?;
        let own_slot = connection.shard.get().and_then(|shard| self.slot_of(shard));
        let Some(slot) = own_slot.and_then(|slot_index| self.slots.get(slot_index)) else {
            return Ok(());
        };
        let checked = slot.shard.borrow().check_caller(&caller, frame);
        checked.map_err(|(status, message)| (status, message, 0))
    }

    /// Closes connections that did not authenticate in time, or whose user was deleted or has a new
    /// password. Refreshes the quotas of the others.
    pub(super) fn revalidate_connection_users(&self) {
        if !self.state.is_access_control_on() {
            return;
        }
        self.connections.for_each(|connection| {
            let identity = &connection.identity;
            let caller = identity.caller.borrow();
            let Some(caller) = caller.as_ref().filter(|caller| !caller.user.is_empty()) else {
                if connection.is_older_than(self.state.config.handshake_timeout) {
                    tracing::debug!(connection = connection.id, "closed: it has not authenticated");
                    connection.kill();
                }
                return;
            };
            let own_slot = connection.shard.get().and_then(|shard| self.slot_of(shard));
            let Some(slot) = own_slot.and_then(|slot_index| self.slots.get(slot_index)) else {
                return;
            };
            let shard = slot.shard.borrow();
            let user = shard.user(&caller.user);
            if let (Ok(Some(user)), Some(seat)) = (&user, &*identity.quota_slot.borrow()) {
                seat.usage().set_quotas(user.quotas);
            }
            identity.impersonated_quota_usages.borrow_mut().retain(|name, usage| {
                match shard.user(name) {
                    Ok(Some(user)) => {
                        usage.set_quotas(user.quotas);
                        true
                    }
                    _ => false,
                }
            });
            let keys = user.map(|user| user.map(|user| &user.keys));
            let is_valid = *caller.user == *SERVER_USER
                || keys.map_or(true, |keys| keys == identity.keys.borrow().as_ref());
            if !is_valid {
                tracing::info!(
                    user = &*caller.user,
                    "closed: the user has no such password any more"
                );
                connection.kill();
            }
        });
    }
}
