//! A name server that the client follows. It pushes the changes of all queried topics on one
//! connection, which is opened again whenever it ends.

use super::cache::OnBehalfOf;
use crate::connection::{BuildTableFn, ConnectOptions, Connection, RequestHeader, ResponseFrame};
use crate::error::{Error, ErrorKind, Result};
use crate::retry::BACKOFF;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

/// How often the name of a connected name server is looked up again.
const DNS_LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The name counts as moved after this many look-ups in a row without the connected address,
/// because some name services return only a part of the addresses each time. Brokers wait for more
/// look-ups, so that they leave a name server after the clients.
const MISSES_BEFORE_MOVE: u32 = 2;

/// Timeout for a connection to another address of the name, and for the response there.
const OTHER_ADDRESS_TIMEOUT: Duration = Duration::from_millis(500);

/// The client's connection to one name server, and that server's health.
pub(super) struct NameServerLink {
    pub(super) address: Arc<str>,
    /// The server's number in the route table. It may be reused after the server is removed.
    pub(super) route_table_index: usize,
    connection: watch::Sender<Option<Arc<Connection>>>,
    /// Why there is no connection.
    failure: Mutex<Option<Error>>,
    /// This server responded much later than the others. Queries do not wait for it until it
    /// responds in time again.
    is_slow: AtomicBool,
    /// The server is no longer one of the client's name servers.
    removed: watch::Sender<bool>,
}

impl NameServerLink {
    pub(super) fn new(address: Arc<str>, number: usize) -> NameServerLink {
        let connection = watch::Sender::new(None);
        let failure = Mutex::default();
        let is_slow = AtomicBool::new(false);
        let removed = watch::Sender::new(false);
        NameServerLink { address, route_table_index: number, connection, failure, is_slow, removed }
    }

    /// Marks the name server as removed: it gets no more requests.
    pub(super) fn mark_removed(&self) {
        self.removed.send_replace(true);
        // Wakes those who wait for a connection.
        self.connection.send_replace(None);
    }

    pub(super) fn is_removed(&self) -> bool {
        *self.removed.borrow()
    }

    pub(super) async fn wait_removed(&self) {
        // The sender lives as long as `self`.
        let _ = self.removed.subscribe().wait_for(|left| *left).await;
    }

    /// Whether the name server will probably respond soon.
    pub(super) fn is_responsive(&self) -> bool {
        let is_connected = self.connection.borrow().as_ref().is_some_and(|c| !c.is_closed());
        is_connected && !self.is_slow.load(Ordering::Relaxed)
    }

    pub(super) fn set_slow(&self, is_slow: bool) {
        self.is_slow.store(is_slow, Ordering::Relaxed);
    }

    pub(super) fn set_connection(&self, connection: Result<Arc<Connection>>) {
        let (connection, failure) = match connection {
            Ok(connection) => (Some(connection), None),
            Err(error) => (None, Some(error)),
        };
        *self.failure.lock().expect("nothing panics with it locked") = failure;
        self.connection.send_replace(connection);
    }

    /// Returns when the name resolves to another address, and a name server responds there.
    pub(super) async fn wait_dns_change(&self, connection: &Connection, options: &ConnectOptions) {
        if self.address.parse::<SocketAddr>().is_ok() {
            return std::future::pending().await;
        }
        let mut missing = 0;
        loop {
            tokio::time::sleep(DNS_LOOKUP_INTERVAL).await;
            let found = tokio::net::lookup_host(&*self.address).await;
            missing =
                consecutive_dns_misses(missing, connection.peer(), found.map(Iterator::collect));
            if missing >= MISSES_BEFORE_MOVE
                && connection.probe_new_connection(options).await.is_ok()
            {
                return;
            }
        }
    }

    /// Sends a request to the other addresses that its name resolves to. Returns the responses that
    /// arrive in time.
    pub(super) async fn call_other_dns_addresses(
        &self,
        options: &ConnectOptions,
        request: RequestHeader,
        build: BuildTableFn<'_>,
    ) -> Vec<ResponseFrame> {
        if self.address.parse::<SocketAddr>().is_ok() {
            return Vec::new();
        }
        let here = self.connection.borrow().as_ref().map(|connection| connection.peer());
        let found = tokio::net::lookup_host(&*self.address).await.map(Iterator::collect);
        let mut others: Vec<SocketAddr> = found.unwrap_or_default();
        others.retain(|at| Some(*at) != here);
        let options =
            ConnectOptions { tls_name: Some(Arc::clone(&self.address)), ..options.clone() };
        let calls = others.into_iter().map(|at| call_at(at, &options, request, build));
        futures_util::future::join_all(calls).await.into_iter().flatten().collect()
    }

    /// The reason why the name server does not respond.
    pub(super) fn failure(&self) -> Error {
        let failure = self.failure.lock().expect("nothing panics with it locked").clone();
        failure.unwrap_or_else(|| {
            Error::new(ErrorKind::Unreachable, "connect", "it is not responding").on(&*self.address)
        })
    }

    /// Waits for a connection to the name server. Fails if that rejects connections permanently, or
    /// was removed.
    pub(super) async fn connection(&self) -> Result<Arc<Connection>> {
        let mut connection = self.connection.subscribe();
        loop {
            if self.is_removed() {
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

    /// Retries a request until the name server responds or rejects it permanently.
    pub(super) async fn call_with_retry(
        &self,
        acts_for: OnBehalfOf<'_>,
        request: RequestHeader,
        timeout: Duration,
        build: BuildTableFn<'_>,
    ) -> Result<ResponseFrame> {
        let mut tries = 0;
        loop {
            let connection = self.connection().await?.on_behalf_of(acts_for);
            match connection.call(request, timeout, build).await {
                Err(error) if error.is_retryable() => tracing::debug!(%error, "asking again"),
                ended => return ended,
            }
            tries += 1;
            tokio::time::sleep(BACKOFF.delay_after(tries)).await;
        }
    }
}

async fn call_at(
    at: SocketAddr,
    options: &ConnectOptions,
    request: RequestHeader,
    build: BuildTableFn<'_>,
) -> Result<ResponseFrame> {
    let options = ConnectOptions { timeout: OTHER_ADDRESS_TIMEOUT, ..options.clone() };
    let connection = Connection::open(at.to_string().into(), options).await?;
    let response = connection.call(request, OTHER_ADDRESS_TIMEOUT, build).await;
    connection.close(Error::closed(request.operation));
    response
}

/// Counts the look-ups in a row without an address, including this one.
fn consecutive_dns_misses(
    previous_misses: u32,
    connected_address: SocketAddr,
    resolved: io::Result<Vec<SocketAddr>>,
) -> u32 {
    match resolved {
        Ok(resolved) if resolved.contains(&connected_address) => 0,
        Ok(resolved) if !resolved.is_empty() => previous_misses + 1,
        // A failed or empty look-up says nothing.
        _ => previous_misses,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_missing_when_its_name_repeatedly_resolves_to_others() {
        let [old, new] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let missing = |lookups: Vec<io::Result<Vec<SocketAddr>>>| {
            lookups.into_iter().fold(0, |before, found| consecutive_dns_misses(before, old, found))
        };
        assert_eq!(missing(vec![Ok(vec![new]), Ok(vec![new, old]), Ok(vec![new])]), 1);
        let failed = Err(io::Error::other("no answer"));
        assert_eq!(missing(vec![Ok(vec![new]), failed, Ok(vec![]), Ok(vec![new])]), 2);
    }
}
