//! Connection handles. Each request is sent as the client itself, or on behalf of a user that the
//! application impersonates. Gateways impersonate users, since they authenticate as servers of the
//! cluster.
//!
//! Invariants:
//! - a socket is only handed out together with the user that it acts for, so no request is
//!   accidentally sent with a server's permissions;
//! - a user is announced to the server before the first request with that user's number, on the
//!   same socket.

use super::{
    ConnectOptions, PipelinedSocket, RequestHeader, ResponseCallback, ResponseFrame, SocketState,
    TableBuilder,
};
use crate::error::Result;
use bytes::Bytes;
use ringmq_schema::connection::{ActFor, ActForArgs};
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::frame::{ANY_SHARD, FLAG_ONE_WAY};
use ringmq_schema::limits::ACTING_USERS_MAX;
use ringmq_schema::opcode::Opcode;
use std::collections::HashMap;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

/// A user on whose behalf requests are sent, and the address of its client.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ImpersonatedUser {
    pub(crate) user: Arc<str>,
    pub(crate) address: IpAddr,
    /// The user's messages were authorized by the ACL rules for MQTT topics.
    pub(crate) is_mqtt: bool,
}

/// A handle to a shared socket, with the user on whose behalf it sends requests, if any.
#[derive(Clone)]
pub(crate) struct Connection {
    socket: Arc<PipelinedSocket>,
    impersonated_user: Option<Arc<ImpersonatedUser>>,
}

impl Connection {
    /// Connects and performs the handshake.
    pub(crate) async fn open(
        address: Arc<str>,
        options: ConnectOptions,
    ) -> Result<Arc<Connection>> {
        let acts_for = options.impersonated_user.clone();
        let socket = PipelinedSocket::open(address, options).await?;
        Ok(Arc::new(Connection { socket, impersonated_user: acts_for }))
    }

    /// Returns a handle to the same socket that sends requests on behalf of this user.
    pub(crate) fn on_behalf_of(
        self: &Arc<Connection>,
        acts_for: Option<&Arc<ImpersonatedUser>>,
    ) -> Arc<Connection> {
        match acts_for {
            None => Arc::clone(self),
            Some(_) => Arc::new(Connection {
                socket: Arc::clone(&self.socket),
                impersonated_user: acts_for.cloned(),
            }),
        }
    }

    /// Sends a request and waits up to `timeout` for its response.
    pub(crate) async fn call<T>(
        &self,
        request: RequestHeader,
        timeout: Duration,
        build: impl FnOnce(&mut TableBuilder) -> WIPOffset<T>,
    ) -> Result<ResponseFrame> {
        self.call_with_records(request, timeout, &Bytes::new(), build).await
    }

    /// Like [`Connection::call`], with records after the table.
    pub(crate) async fn call_with_records<T>(
        &self,
        request: RequestHeader,
        timeout: Duration,
        records: &Bytes,
        build: impl FnOnce(&mut TableBuilder) -> WIPOffset<T>,
    ) -> Result<ResponseFrame> {
        self.socket
            .call_with_records(request, self.impersonated_user.as_ref(), timeout, records, build)
            .await
    }

    /// Sends a request. `callback` is called with its response, unless this function fails. With
    /// `corked`, the bytes wait for [`PipelinedSocket::uncork`].
    pub(crate) fn send_request<T>(
        &self,
        request: RequestHeader,
        build: impl FnOnce(&mut TableBuilder) -> WIPOffset<T>,
        records: &Bytes,
        callback: Option<ResponseCallback>,
        corked: bool,
    ) -> Result<u64> {
        self.socket.send_request(
            request,
            self.impersonated_user.as_ref(),
            build,
            records,
            callback,
            corked,
        )
    }
}

/// What does not depend on the user is the socket's.
impl Deref for Connection {
    type Target = PipelinedSocket;

    fn deref(&self) -> &PipelinedSocket {
        &self.socket
    }
}

/// The numbers that identify impersonated users on a socket, with LRU eviction.
#[derive(Default)]
pub(super) struct ImpersonatedUserNumbers {
    /// Each user's number, and the value of `lru_clock` at that user's last request.
    number_and_last_use_by_user: HashMap<Arc<ImpersonatedUser>, (u16, u64)>,
    lru_clock: u64,
}

impl ImpersonatedUserNumbers {
    /// Returns the number of a user, and whether it is new to the server. If all are taken, the
    /// least recently active user loses its number.
    fn lookup_or_assign(&mut self, actor: &Arc<ImpersonatedUser>) -> (u16, bool) {
        self.lru_clock += 1;
        if let Some((number, used)) = self.number_and_last_use_by_user.get_mut(actor) {
            *used = self.lru_clock;
            return (*number, false);
        }
        let mut number = self.number_and_last_use_by_user.len() as u16 + 1;
        if self.number_and_last_use_by_user.len() >= ACTING_USERS_MAX {
            let oldest = self.number_and_last_use_by_user.iter().min_by_key(|(_, (_, used))| *used);
            let oldest = oldest.map(|(actor, (number, _))| (Arc::clone(actor), *number));
            let (actor, freed) = oldest.expect("the limit is above 0");
            self.number_and_last_use_by_user.remove(&actor);
            number = freed;
        }
        self.number_and_last_use_by_user.insert(Arc::clone(actor), (number, self.lru_clock));
        (number, true)
    }
}

impl PipelinedSocket {
    /// Returns this user's number, and prepends an `ActFor` request if the number is new to the
    /// server.
    pub(super) fn announce_user_number(
        &self,
        state: &mut SocketState,
        actor: &Arc<ImpersonatedUser>,
    ) -> u16 {
        let (number, is_new) = state.user_numbers.lookup_or_assign(actor);
        if is_new {
            let head = &mut state.frame_head;
            let opcode = Opcode::ActFor;
            state.frames.request_without_records(
                head,
                opcode,
                FLAG_ONE_WAY,
                ANY_SHARD,
                0,
                0,
                |fbb| {
                    let user = Some(fbb.create_string(&actor.user));
                    let address = Some(fbb.create_string(&actor.address.to_string()));
                    ActFor::create(fbb, &ActForArgs { number, user, address, mqtt: actor.is_mqtt })
                },
            );
        }
        number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_active_user_loses_its_number() {
        let actor = |user: usize| {
            Arc::new(ImpersonatedUser {
                user: user.to_string().into(),
                address: IpAddr::from([127, 0, 0, 1]),
                is_mqtt: false,
            })
        };
        let mut numbers = ImpersonatedUserNumbers::default();
        for user in 0..ACTING_USERS_MAX {
            assert_eq!(numbers.lookup_or_assign(&actor(user)), (user as u16 + 1, true));
        }
        assert_eq!(numbers.lookup_or_assign(&actor(0)), (1, false));
        assert_eq!(
            numbers.lookup_or_assign(&actor(ACTING_USERS_MAX)),
            (2, true),
            "user 1 was silent for longest"
        );
        assert_eq!(numbers.lookup_or_assign(&actor(1)), (3, true));
    }
}
