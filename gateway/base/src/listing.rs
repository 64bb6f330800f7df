//! Shows clients of MQTT and JMS to operators, in `ringmq cluster clients` and the dashboard.
//!
//! Invariant: at most `listed_max` clients are shown. Every gateway reads the list of all others, so
//! it must not grow with the number of devices.

use super::users::Identity;
use ringmq::{Client, ClientInfo, RegisteredClient};
use ringmq_schema::limits::CLIENT_ID_BYTES_MAX;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// See the module.
pub struct Listing {
    client: Client,
    places: Arc<Semaphore>,
}

/// A client that is shown until this is dropped.
pub struct Listed {
    client: Client,
    info: ClientInfo,
    registered: Option<RegisteredClient>,
    _place: OwnedSemaphorePermit,
}

impl Listing {
    pub fn new(client: Client, most: usize) -> Listing {
        Listing { client, places: Arc::new(Semaphore::new(most.min(Semaphore::MAX_PERMITS))) }
    }

    /// Shows a client, if there is room.
    pub fn add(
        &self,
        id: &str,
        Identity { user, address, .. }: &Identity,
        (protocol, version): (&str, &str),
    ) -> Option<Box<Listed>> {
        let place = Arc::clone(&self.places).try_acquire_owned().ok()?;
        // Brokers know only the address of the gateway.
        let ending = format!("@{address}");
        let id = &id[..id.floor_char_boundary(CLIENT_ID_BYTES_MAX - ending.len())];
        let info = ClientInfo::new(format!("{id}{ending}"))
            .language(protocol)
            .version(version)
            .user(&**user);
        let client = self.client.clone();
        let mut listed = Box::new(Listed { client, info, registered: None, _place: place });
        listed.show(|info| info);
        Some(listed)
    }
}

impl Listed {
    /// Shows the client with what it consumes.
    pub fn show(&mut self, with: impl FnOnce(ClientInfo) -> ClientInfo) {
        self.registered = self.client.register(with(self.info.clone())).ok();
    }
}
