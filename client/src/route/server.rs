//! A name server that the client follows. It pushes the changes of all queried topics on one
//! connection, which is opened again whenever it ends.

use super::cache::Sender;
use crate::connection::{Answer, Build, Connection, Opening, Request};
use crate::error::{Error, ErrorKind, Result};
use crate::retry::BACKOFF;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

/// How often the name of a connected name server is looked up again.
const LOOK_UP: Duration = Duration::from_secs(5);
/// The name counts as moved after this many look-ups in a row without the connected address,
/// because some name services return only a part of the addresses each time. Brokers wait for more
/// look-ups, so that they leave a name server after the clients.
const MISSING: u32 = 2;

/// Limit for a connection to another address of the name, and for the answer there.
const ELSEWHERE: Duration = Duration::from_millis(500);

/// See the module.
pub(super) struct NameServer {
    pub(super) address: Arc<str>,
    /// Its number in the table. Others may get it after this one has left.
    pub(super) number: usize,
    connection: watch::Sender<Option<Arc<Connection>>>,
    /// Why there is no connection.
    failure: Mutex<Option<Error>>,
    /// Others answered long before it. Queries do not wait for it until it answers in time again.
    is_late: AtomicBool,
    /// It is no longer one of the client's name servers.
    left: watch::Sender<bool>,
}

impl NameServer {
    pub(super) fn new(address: Arc<str>, number: usize) -> NameServer {
        let (connection, failure) = (watch::Sender::new(None), Mutex::default());
        let (is_late, left) = (AtomicBool::new(false), watch::Sender::new(false));
        NameServer { address, number, connection, failure, is_late, left }
    }

    /// It is asked nothing more.
    pub(super) fn leave(&self) {
        self.left.send_replace(true);
        // Wakes those who wait for a connection.
        self.connection.send_replace(None);
    }

    pub(super) fn has_left(&self) -> bool {
        *self.left.borrow()
    }

    /// Returns when it has left.
    pub(super) async fn until_left(&self) {
        // The sender lives as long as `self`.
        let _ = self.left.subscribe().wait_for(|left| *left).await;
    }

    /// Whether it will probably answer soon.
    pub(super) fn is_prompt(&self) -> bool {
        let is_connected = self.connection.borrow().as_ref().is_some_and(|c| !c.is_closed());
        is_connected && !self.is_late.load(Ordering::Relaxed)
    }

    /// Whether it is connected, and older than 0.3.0.
    pub(super) fn is_older(&self) -> bool {
        self.connection.borrow().as_ref().is_some_and(|it| !it.reports_features())
    }

    pub(super) fn was_late(&self, is_late: bool) {
        self.is_late.store(is_late, Ordering::Relaxed);
    }

    pub(super) fn connected(&self, connection: Result<Arc<Connection>>) {
        let (connection, failure) = match connection {
            Ok(connection) => (Some(connection), None),
            Err(error) => (None, Some(error)),
        };
        *self.failure.lock().expect("nothing panics with it locked") = failure;
        self.connection.send_replace(connection);
    }

    /// Returns when the name resolves to another address, and a name server answers there.
    pub(super) async fn moved(&self, connection: &Connection, opening: &Opening) {
        if self.address.parse::<SocketAddr>().is_ok() {
            return std::future::pending().await;
        }
        let mut missing = 0;
        loop {
            tokio::time::sleep(LOOK_UP).await;
            let found = tokio::net::lookup_host(&*self.address).await;
            missing = missing_after(missing, connection.peer(), found.map(Iterator::collect));
            if missing >= MISSING && connection.try_anew(opening).await.is_ok() {
                return;
            }
        }
    }

    /// Sends a request to the other addresses that its name resolves to. Returns the answers that
    /// come soon.
    pub(super) async fn ask_elsewhere(
        &self,
        opening: &Opening,
        request: Request,
        build: Build<'_>,
    ) -> Vec<Answer> {
        if self.address.parse::<SocketAddr>().is_ok() {
            return Vec::new();
        }
        let here = self.connection.borrow().as_ref().map(|connection| connection.peer());
        let found = tokio::net::lookup_host(&*self.address).await.map(Iterator::collect);
        let mut others: Vec<SocketAddr> = found.unwrap_or_default();
        others.retain(|at| Some(*at) != here);
        let opening = Opening { known_as: Some(Arc::clone(&self.address)), ..opening.clone() };
        let asking = others.into_iter().map(|at| ask_at(at, &opening, request, build));
        futures_util::future::join_all(asking).await.into_iter().flatten().collect()
    }

    /// Why it does not answer.
    pub(super) fn failure(&self) -> Error {
        let failure = self.failure.lock().expect("nothing panics with it locked").clone();
        failure.unwrap_or_else(|| {
            Error::new(ErrorKind::Unreachable, "connect", "it is not responding").on(&*self.address)
        })
    }

    /// Waits for a connection to it. Fails if it refuses one permanently, or has left.
    pub(super) async fn connection(&self) -> Result<Arc<Connection>> {
        let mut connection = self.connection.subscribe();
        loop {
            if self.has_left() {
                let text = "it is no longer a name server";
                return Err(Error::new(ErrorKind::Unreachable, "connect", text).on(&*self.address));
            }
            if let Some(open) = connection.borrow_and_update().clone().filter(|c| !c.is_closed()) {
                return Ok(open);
            }
            let failure = self.failure.lock().expect("nothing panics with it locked").clone();
            if let Some(error) = failure.filter(|error| !error.is_retryable()) {
                return Err(error);
            }
            // The sender lives as long as `self`.
            let _ = connection.changed().await;
        }
    }

    /// Repeats a request until it answers, or refuses permanently.
    pub(super) async fn ask(
        &self,
        acts_for: Sender<'_>,
        request: Request,
        limit: Duration,
        build: Build<'_>,
    ) -> Result<Answer> {
        let mut tries = 0;
        loop {
            let connection = self.connection().await?.acting(acts_for);
            match connection.call(request, limit, build).await {
                Err(error) if error.is_retryable() => tracing::debug!(%error, "asking again"),
                ended => return ended,
            }
            tries += 1;
            tokio::time::sleep(BACKOFF.after(tries)).await;
        }
    }
}

async fn ask_at(
    at: SocketAddr,
    opening: &Opening,
    request: Request,
    build: Build<'_>,
) -> Result<Answer> {
    let opening = Opening { limit: ELSEWHERE, ..opening.clone() };
    let connection = Connection::open(at.to_string().into(), opening).await?;
    let answer = connection.call(request, ELSEWHERE, build).await;
    connection.close(Error::closed(request.operation));
    answer
}

/// Counts the look-ups in a row without an address, including this one.
fn missing_after(before: u32, at: SocketAddr, found: io::Result<Vec<SocketAddr>>) -> u32 {
    match found {
        Ok(found) if found.contains(&at) => 0,
        Ok(found) if !found.is_empty() => before + 1,
        // A failed or empty look-up says nothing.
        _ => before,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_missing_when_its_name_repeatedly_resolves_to_others() {
        let [old, new] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let missing = |answers: Vec<io::Result<Vec<SocketAddr>>>| {
            answers.into_iter().fold(0, |before, found| missing_after(before, old, found))
        };
        assert_eq!(missing(vec![Ok(vec![new]), Ok(vec![new, old]), Ok(vec![new])]), 1);
        let failed = Err(io::Error::other("no answer"));
        assert_eq!(missing(vec![Ok(vec![new]), failed, Ok(vec![]), Ok(vec![new])]), 2);
    }
}
