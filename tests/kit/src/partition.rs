//! Partitions a broker from other brokers, without root. Clients still reach the broker, and the
//! broker still reaches the name servers.

use crate::process::lock;
use ringmq_schema::frame::{self, Frame};
use std::fmt;
use std::sync::Mutex;
use tokio::sync::watch;

type FramePredicate = Box<dyn Fn(&Frame<'_>) -> bool + Send>;

/// While it lasts, the connections of brokers through a proxy stay open and forward nothing, as if
/// packets were dropped.
#[derive(Default)]
pub struct BrokerPartition {
    is_active: watch::Sender<bool>,
    trigger: Mutex<Option<FramePredicate>>,
    triggered_by: Mutex<Option<String>>,
}

impl BrokerPartition {
    /// Starts or ends the partition.
    pub fn set(&self, is_active: bool) {
        *lock(&self.triggered_by) = None;
        self.is_active.send_replace(is_active);
    }

    /// Starts the partition right before the next request of a broker that matches `condition`.
    pub fn start_before_request(&self, condition: impl Fn(&Frame<'_>) -> bool + Send + 'static) {
        *lock(&self.trigger) = Some(Box::new(condition));
    }

    /// The broker whose request has started the partition.
    pub fn triggered_by(&self) -> Option<String> {
        lock(&self.triggered_by).clone()
    }

    /// Waits until these bytes of a broker's connection may pass. Brokers wait for each response,
    /// so a read begins with a request.
    pub(crate) async fn pass(&self, broker: &str, bytes: &[u8]) {
        if let Ok(Some(frame)) = frame::parse(bytes, u32::MAX)
            && !frame.header.is_response()
            && lock(&self.trigger).take_if(|holds| holds(&frame)).is_some()
        {
            *lock(&self.triggered_by) = Some(broker.to_owned());
            self.is_active.send_replace(true);
        }
        let mut is_active = self.is_active.subscribe();
        is_active.wait_for(|is_active| !is_active).await.expect("it has the sender");
    }
}

impl fmt::Debug for BrokerPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BrokerPartition({})", *self.is_active.borrow())
    }
}
