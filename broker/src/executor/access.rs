//! Who sends the requests of a connection: names and passwords are checked here, and what each may do
//! by the shard that serves the request.
//!
//! Invariants:
//! - a connection has one user for as long as it is open;
//! - it ends within a second after that user is deleted or gets another password, and a connection
//!   without a user ends after `handshake_timeout`;
//! - without access control, every client is served, whatever name it gives.

use super::executor::Executor;
use crate::net::connection::Connection;
use ringmq_access::acting::nobody;
use ringmq_access::certificates::no_user;
use ringmq_access::guard::{claimed, names_server};
use ringmq_access::scram::Keys;
use ringmq_access::{Caller, Quotas, SERVER};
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

/// Pause before a client that came too early tries again.
const RETRY_AFTER_MS: u32 = 200;

/// Pause before a client tries again whose user has too many connections.
const FULL_RETRY_AFTER_MS: u32 = 1000;

/// A refusal: status, message, and the pause before another try in ms.
pub(super) type Refusal = (Status, String, u32);

/// Returns who sends the requests of a connection.
pub(super) fn caller_of(connection: &Connection) -> Arc<Caller> {
    connection.visitor.caller(|| address_of(connection))
}

/// Returns who sends a request: the user of the connection, or the one for whom a server acts on it.
pub(super) fn sender_of(
    connection: &Connection,
    header: &FrameHeader,
) -> Result<Arc<Caller>, Refusal> {
    match header.acts_for() {
        0 => Ok(caller_of(connection)),
        number => {
            let actors = connection.visitor.actors.borrow();
            actors.get(number).cloned().ok_or_else(|| (Status::Denied, nobody(number), 0))
        }
    }
}

fn address_of(connection: &Connection) -> IpAddr {
    let peer = connection.peer().parse::<SocketAddr>();
    // The address of a broken connection is not known, and gives no rights.
    peer.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |peer| peer.ip())
}

impl Executor {
    /// Takes a message of an authentication, and sends the answer.
    pub(super) fn authenticate(
        self: &Rc<Self>,
        connection: &Rc<Connection>,
        frame: Frame<'_>,
    ) -> Result<(), Refusal> {
        let (visitor, state) = (&connection.visitor, &self.state);
        let mut login = visitor.login.borrow_mut();
        if !login.has_begun() {
            visitor.claimed.replace(claimed(frame.table));
            if !names_server(frame.table) {
                self.check_knows_users()?;
            }
        }
        let known = visitor.caller.borrow().as_ref().is_some_and(|caller| !caller.user.is_empty());
        if known {
            let text = "this connection has a user already: open another one";
            return Err((Status::BadRequest, text.to_owned(), 0));
        }
        let address = address_of(connection);
        let now_ms = state.now().mono_us / 1000;
        let keys_of = |name: &str| self.find_user(connection, name).map(|(keys, _)| keys);
        let step = state.guard.step(&mut login, frame.table, (address, now_ms), keys_of);
        let (message, user) = step.map_err(|error| {
            let (status, retry_after_ms) = error.status();
            tracing::info!(%address, %error, "authentication failed");
            (status, error.to_string(), retry_after_ms)
        })?;
        drop(login);
        if let Some(user) = user {
            let (keys, quotas) = self.find_user(connection, &user).unzip();
            if let Some(quotas) = quotas.filter(|_| state.checks_access()) {
                self.seat(connection, &user, quotas)?;
            }
            self.name_user(connection, &user);
            visitor.keys.replace(keys);
            tracing::debug!(connection = connection.id, user = &*user, "authenticated");
            visitor.caller.replace(Some(Arc::new(Caller::new(user, address))));
        }
        let mut out = self.scratch.borrow_mut();
        out.clear();
        let (opcode, correlation) = (frame.header.opcode.get(), frame.header.correlation.get());
        self.frames.borrow_mut().answer(&mut out, opcode, correlation, 0, |fbb| {
            let message = Some(fbb.create_vector(message.as_bytes()));
            AuthenticateAnswer::create(fbb, &AuthenticateAnswerArgs { message })
        });
        connection.push(&out, &[]);
        self.to_flush(Rc::clone(connection));
        Ok(())
    }

    /// Notes for whom a server of the cluster acts.
    pub(super) fn act_for(
        &self,
        connection: &Connection,
        frame: &Frame<'_>,
    ) -> Result<(), Refusal> {
        if self.state.checks_access() {
            self.check_caller(connection, frame)?;
        }
        let noted = connection.visitor.actors.borrow_mut().take(frame.table);
        noted.map_err(|error| (Status::BadRequest, error.to_string(), 0))
    }

    /// Encrypts the secret of an access key. The answer goes to the administrator who stores it.
    pub(super) fn seal_secret(
        self: &Rc<Self>,
        connection: &Rc<Connection>,
        frame: &Frame<'_>,
    ) -> Result<(), Refusal> {
        if self.state.checks_access() {
            self.check_caller(connection, frame)?;
        }
        let refused = |text: String| (Status::BadRequest, text, 0);
        let request = frame::read_table::<SealSecret<'_>>(frame.table)
            .map_err(|_| refused("malformed SealSecret request".to_owned()))?;
        let sealer = self.state.guard.sealer().ok_or_else(|| {
            let text = "access keys need a cluster key: give all servers the same cluster_key_file";
            refused(text.to_owned())
        })?;
        let sealed = sealer.seal(request.user(), request.access_key(), request.secret());
        let sealed = sealed.map_err(|error| refused(error.to_string()))?;
        let mut out = self.scratch.borrow_mut();
        out.clear();
        let (opcode, correlation) = (frame.header.opcode.get(), frame.header.correlation.get());
        self.frames.borrow_mut().answer(&mut out, opcode, correlation, 0, |fbb| {
            let secret = Some(fbb.create_vector(&sealed));
            SealSecretAnswer::create(fbb, &SealSecretAnswerArgs { secret })
        });
        self.audit_answers(connection, &out);
        connection.push(&out, &[]);
        self.to_flush(Rc::clone(connection));
        Ok(())
    }

    /// Finds the user of a connection by its certificate, unless it has one already. Without a user,
    /// requests are refused later.
    pub(super) fn recognize(
        self: &Rc<Self>,
        connection: &Connection,
        opcode: Opcode,
    ) -> Result<(), Refusal> {
        let (visitor, state) = (&connection.visitor, &self.state);
        if !state.certificates.count() || visitor.caller.borrow().is_some() {
            return Ok(());
        }
        let Some(name) = connection.certificate_name() else { return Ok(()) };
        let Some(user) = state.certificates.user_of(&name) else { return Ok(()) };
        let user: Arc<str> = user.into();
        if *user != *SERVER {
            self.check_knows_users()?;
            let Some((keys, quotas)) = self.find_user(connection, &user) else {
                // Nobody is a user yet when the first one is created.
                let is_first = opcode == Opcode::ChangeAccess;
                let refused = (Status::Unauthenticated, no_user(&user), 0);
                return if is_first { Ok(()) } else { Err(refused) };
            };
            self.seat(connection, &user, quotas)?;
            visitor.keys.replace(Some(keys));
        }
        self.name_user(connection, &user);
        tracing::debug!(connection = connection.id, user = &*user, "known by its certificate");
        let address = address_of(connection);
        visitor.caller.replace(Some(Arc::new(Caller::new(user, address))));
        Ok(())
    }

    /// Tells the shard of a connection who it belongs to, for lists of clients.
    fn name_user(self: &Rc<Self>, connection: &Connection, user: &str) {
        if let Some(at) = connection.shard.get().and_then(|shard| self.slot_of(shard)) {
            let connection = connection.id;
            self.drive(at, self.state.now(), Input::Authenticated { connection, user });
        }
    }

    /// Returns keys and limits of a user.
    pub(super) fn find_user(&self, connection: &Connection, name: &str) -> Option<(Keys, Quotas)> {
        let own = connection.shard.get().and_then(|shard| self.slot_of(shard));
        let shard = self.slots.get(own?)?.shard.borrow();
        shard.user(name).ok().flatten().map(|user| (user.keys.clone(), user.quotas))
    }

    /// Counts a connection of this user, or refuses it.
    fn seat(
        &self,
        connection: &Connection,
        user: &Arc<str>,
        quotas: Quotas,
    ) -> Result<(), Refusal> {
        let state = &self.state;
        let seat = state.usages.seat(user, quotas, "broker").map_err(|text| {
            state.control.over_quota.fetch_add(1, Ordering::Relaxed);
            (Status::TooManyConnections, text, FULL_RETRY_AFTER_MS)
        })?;
        connection.visitor.seat.replace(Some(seat));
        Ok(())
    }

    /// Refuses while users may have been deleted elsewhere without this broker knowing.
    pub(super) fn check_knows_users(&self) -> Result<(), Refusal> {
        let shard = self.slots.first().map(|slot| slot.shard.borrow());
        let unknown = shard.and_then(|shard| shard.user("").err());
        let why = match unknown {
            Some(why) => why,
            None if self.state.checks_access() && !self.state.control.is_settled() => {
                "the broker has just started and is synchronizing users with the other brokers"
                    .to_owned()
            }
            None => return Ok(()),
        };
        Err((Status::NotReady, why, RETRY_AFTER_MS))
    }

    /// Checks a request that the executor itself serves.
    pub(super) fn check_caller(
        &self,
        connection: &Connection,
        frame: &Frame<'_>,
    ) -> Result<(), Refusal> {
        let caller = sender_of(connection, frame.header)?;
        let own = connection.shard.get().and_then(|shard| self.slot_of(shard));
        let Some(slot) = own.and_then(|at| self.slots.get(at)) else { return Ok(()) };
        let checked = slot.shard.borrow().check_caller(&caller, frame);
        checked.map_err(|(status, message)| (status, message, 0))
    }

    /// Closes connections whose user was deleted or has another password. Those of other users get the
    /// limits that these have now.
    pub(super) fn dismiss(&self) {
        if !self.state.checks_access() {
            return;
        }
        self.connections.each(|connection| {
            let visitor = &connection.visitor;
            let caller = visitor.caller.borrow();
            let Some(caller) = caller.as_ref().filter(|caller| !caller.user.is_empty()) else {
                if connection.is_older_than(self.state.config.handshake_timeout) {
                    tracing::debug!(connection = connection.id, "closed: it has not authenticated");
                    connection.kill();
                }
                return;
            };
            let own = connection.shard.get().and_then(|shard| self.slot_of(shard));
            let Some(slot) = own.and_then(|at| self.slots.get(at)) else { return };
            let shard = slot.shard.borrow();
            let user = shard.user(&caller.user);
            if let (Ok(Some(user)), Some(seat)) = (&user, &*visitor.seat.borrow()) {
                seat.usage().set(user.quotas);
            }
            visitor.usages.borrow_mut().retain(|name, usage| match shard.user(name) {
                Ok(Some(user)) => {
                    usage.set(user.quotas);
                    true
                }
                _ => false,
            });
            let keys = user.map(|user| user.map(|user| &user.keys));
            let is_known = *caller.user == *SERVER
                || keys.map_or(true, |keys| keys == visitor.keys.borrow().as_ref());
            if !is_known {
                tracing::info!(
                    user = &*caller.user,
                    "closed: the user has no such password any more"
                );
                connection.kill();
            }
        });
    }
}
