//! A connection as its users see it: each request is sent for the client itself, or for a user for
//! whom this program acts. Gateways do so, which are servers of the cluster.
//!
//! Invariants:
//! - nobody gets the socket without the user for whom it is used, so no request is sent by mistake with
//!   the rights of a server;
//! - the server hears of a user before the first request with its number, on the same socket.

use super::{Answer, Done, Opening, Request, Socket, State, Tables};
use crate::clock::ServerClock;
use crate::error::{Error, ErrorKind, Result};
use bytes::Bytes;
use ringmq_access::exchange::Credentials;
use ringmq_schema::connection::{ActFor, ActForArgs};
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::frame::{ANY_SHARD, FEATURE_ACCESS, FEATURE_ACT_FOR, FLAG_ONE_WAY};
use ringmq_schema::limits::ACTORS_MAX;
use ringmq_schema::opcode::Opcode;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A user for whom requests are sent, and the address of its client.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Actor {
    pub(crate) user: Arc<str>,
    pub(crate) address: IpAddr,
    /// Its messages were judged by the ACL rules for MQTT topics.
    pub(crate) is_mqtt: bool,
}

/// See the module.
#[derive(Clone)]
pub(crate) struct Connection {
    socket: Arc<Socket>,
    acts_for: Option<Arc<Actor>>,
}

impl Connection {
    /// Connects, and exchanges greetings.
    pub(crate) async fn open(address: Arc<str>, opening: Opening) -> Result<Arc<Connection>> {
        let acts_for = opening.acts_for.clone();
        let socket = Socket::open(address, opening).await?;
        Ok(Arc::new(Connection { socket, acts_for }))
    }

    /// The same connection, for requests of this user.
    pub(crate) fn acting(self: &Arc<Connection>, acts_for: Option<&Arc<Actor>>) -> Arc<Connection> {
        match acts_for {
            None => Arc::clone(self),
            Some(_) => Arc::new(Connection {
                socket: Arc::clone(&self.socket),
                acts_for: acts_for.cloned(),
            }),
        }
    }

    /// Sends a request and waits for its answer for at most `limit`.
    pub(crate) async fn call<T>(
        &self,
        request: Request,
        limit: Duration,
        build: impl FnOnce(&mut Tables) -> WIPOffset<T>,
    ) -> Result<Answer> {
        self.call_with_run(request, limit, &Bytes::new(), build).await
    }

    /// Like [`Connection::call`], with records after the table.
    pub(crate) async fn call_with_run<T>(
        &self,
        request: Request,
        limit: Duration,
        run: &Bytes,
        build: impl FnOnce(&mut Tables) -> WIPOffset<T>,
    ) -> Result<Answer> {
        self.socket.call_with_run((request, self.acts_for.as_ref()), limit, run, build).await
    }

    /// Sends a request. `done` is called with its answer, unless this function fails. With
    /// `corked`, the bytes wait for [`Connection::uncork`].
    pub(crate) fn start<T>(
        &self,
        request: Request,
        build: impl FnOnce(&mut Tables) -> WIPOffset<T>,
        run: &Bytes,
        done: Option<Done>,
        corked: bool,
    ) -> Result<u64> {
        self.socket.start(request, self.acts_for.as_ref(), build, run, done, corked)
    }

    /// Writes the bytes of corked requests.
    pub(crate) fn uncork(&self) {
        self.socket.uncork();
    }

    /// Number of bytes that wait to be written.
    pub(crate) fn unwritten_bytes(&self) -> usize {
        self.socket.unwritten_bytes()
    }

    /// See [`Socket::queued_range`].
    pub(crate) fn queued_range(&self) -> std::ops::Range<u64> {
        self.socket.queued_range()
    }

    /// Stops waiting for an answer.
    pub(crate) fn forget(&self, correlation: u64) {
        self.socket.forget(correlation);
    }

    /// The address that it was opened with.
    pub(crate) fn address(&self) -> Arc<str> {
        self.socket.address()
    }

    /// The resolved address.
    pub(crate) fn peer(&self) -> SocketAddr {
        self.socket.peer()
    }

    /// The server's wall clock.
    pub(crate) fn clock(&self) -> ServerClock {
        self.socket.clock()
    }

    /// Identifies the start of the server: it is different after a restart.
    pub(crate) fn instance(&self) -> u64 {
        self.socket.instance()
    }

    /// Whether the broker wants producers to create topics that no broker has.
    pub(crate) fn wants_topics(&self) -> bool {
        self.socket.wants_topics()
    }

    /// Whether the broker ends long polls for single messages when it is asked to.
    pub(crate) fn ends_pops(&self) -> bool {
        self.socket.ends_pops()
    }

    /// Whether the broker holds the locks and resets of gateways' consumers.
    pub(crate) fn has_gateway_state(&self) -> bool {
        self.socket.has_gateway_state()
    }

    /// Whether the broker can leave messages to other filters of a group.
    pub(crate) fn keeps_unwanted(&self) -> bool {
        self.socket.keeps_unwanted()
    }

    pub(crate) fn has_compacted_topics(&self) -> bool {
        self.socket.has_compacted_topics()
    }

    /// Whether the name server passes on the features of brokers.
    pub(crate) fn reports_features(&self) -> bool {
        self.socket.reports_features()
    }

    /// Whether the server serves only users that it knows.
    pub(crate) fn asks_for_users(&self) -> bool {
        self.socket.asks_for_users()
    }

    /// Whether requests can no longer be sent.
    pub(crate) fn is_closed(&self) -> bool {
        self.socket.is_closed()
    }

    /// Waits until either side has closed the connection.
    pub(crate) async fn wait_closed(&self) {
        self.socket.wait_closed().await;
    }

    /// Closes the connection for everybody. All waiting requests fail with this error.
    pub(crate) fn close(&self, error: Error) {
        self.socket.close(error);
    }

    /// Whether the server knows a user with this password. For a connection that has no user yet.
    pub(crate) async fn knows(&self, credentials: &Credentials, limit: Duration) -> Result<bool> {
        self.socket.knows(credentials, limit).await
    }

    /// Whether the server answers a ping on a new connection to the same shard.
    pub(crate) async fn try_anew(&self, opening: &Opening) -> Result<()> {
        self.socket.try_anew(opening).await
    }
}

/// The numbers that users have on a socket.
#[derive(Default)]
pub(super) struct Numbers {
    /// With the turn of each user's last request.
    known: HashMap<Arc<Actor>, (u16, u64)>,
    turn: u64,
}

impl Numbers {
    /// Returns the number of a user, and whether it is new to the server. If all are taken, the user
    /// who sent nothing for longest loses its number.
    fn of(&mut self, actor: &Arc<Actor>) -> (u16, bool) {
        self.turn += 1;
        if let Some((number, used)) = self.known.get_mut(actor) {
            *used = self.turn;
            return (*number, false);
        }
        let mut number = self.known.len() as u16 + 1;
        if self.known.len() >= ACTORS_MAX {
            let oldest = self.known.iter().min_by_key(|(_, (_, used))| *used);
            let oldest = oldest.map(|(actor, (number, _))| (Arc::clone(actor), *number));
            let (actor, freed) = oldest.expect("the limit is above 0");
            self.known.remove(&actor);
            number = freed;
        }
        self.known.insert(Arc::clone(actor), (number, self.turn));
        (number, true)
    }
}

impl Socket {
    /// Returns the number for requests of this user. If the server does not know it, the request that
    /// says so is put first. Returns 0 where everybody is served.
    pub(super) fn introduce(
        &self,
        state: &mut State,
        actor: &Arc<Actor>,
        operation: &'static str,
    ) -> Result<u16> {
        let features = self.features.load(Ordering::Relaxed);
        if features & FEATURE_ACT_FOR == 0 {
            if features & FEATURE_ACCESS == 0 {
                return Ok(0);
            }
            let text = "the server is too old to act for users: upgrade it to 0.2.0 or later";
            return Err(Error::new(ErrorKind::Unsupported, operation, text).on(&*self.address));
        }
        let (number, is_new) = state.actors.of(actor);
        if is_new {
            let (head, opcode) = (&mut state.head, Opcode::ActFor);
            state.frames.request_head(head, opcode, FLAG_ONE_WAY, ANY_SHARD, 0, 0, |fbb| {
                let user = Some(fbb.create_string(&actor.user));
                let address = Some(fbb.create_string(&actor.address.to_string()));
                ActFor::create(fbb, &ActForArgs { number, user, address, mqtt: actor.is_mqtt })
            });
        }
        Ok(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_who_was_silent_for_longest_gives_up_its_number() {
        let actor = |user: usize| {
            Arc::new(Actor {
                user: user.to_string().into(),
                address: IpAddr::from([127, 0, 0, 1]),
                is_mqtt: false,
            })
        };
        let mut numbers = Numbers::default();
        for user in 0..ACTORS_MAX {
            assert_eq!(numbers.of(&actor(user)), (user as u16 + 1, true));
        }
        assert_eq!(numbers.of(&actor(0)), (1, false));
        assert_eq!(numbers.of(&actor(ACTORS_MAX)), (2, true), "user 1 was silent for longest");
        assert_eq!(numbers.of(&actor(1)), (3, true));
    }
}
