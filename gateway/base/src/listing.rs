//! Shows clients of MQTT and JMS to operators, in `ringmq cluster clients` and the dashboard.
//!
//! Invariant: at most `listed_max` clients are shown. Every gateway reads the list of all others, so
//! it must not grow with the number of devices.

use super::users::AuthenticatedClient;
use ringmq::{Client, ClientInfo, RegisteredClient};
use ringmq_schema::limits::CLIENT_ID_BYTES_MAX;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Registers a limited number of MQTT and AMQP clients in the cluster's client list.
pub struct ClientListing {
    client: Client,
    permits: Arc<Semaphore>,
}

/// A client that is shown until this is dropped.
pub struct ListedClient {
    client: Client,
    info: ClientInfo,
    registered: Option<RegisteredClient>,
    _permit: OwnedSemaphorePermit,
}

impl ClientListing {
    pub fn new(client: Client, max_clients: usize) -> ClientListing {
        ClientListing {
            client,
            permits: Arc::new(Semaphore::new(max_clients.min(Semaphore::MAX_PERMITS))),
        }
    }

    /// Lists a client, unless the limit is reached.
    pub fn add(
        &self,
        id: &str,
        AuthenticatedClient { user, address, .. }: &AuthenticatedClient,
        protocol: &str,
        version: &str,
    ) -> Option<Box<ListedClient>> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        // Brokers know only the address of the gateway.
        let suffix = format!("@{address}");
        let id = &id[..id.floor_char_boundary(CLIENT_ID_BYTES_MAX - suffix.len())];
        let info = ClientInfo::new(format!("{id}{suffix}"))
            .language(protocol)
            .version(version)
            .user(&**user);
        let client = self.client.clone();
        let mut listed = Box::new(ListedClient { client, info, registered: None, _permit: permit });
        listed.update(|info| info);
        Some(listed)
    }
}

impl ListedClient {
    /// Registers the client again, with the subscriptions that `with` adds.
    pub fn update(&mut self, with: impl FnOnce(ClientInfo) -> ClientInfo) {
        self.registered = self.client.register(with(self.info.clone())).ok();
    }
}
