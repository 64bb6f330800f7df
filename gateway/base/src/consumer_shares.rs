//! Counts the connections to a broker that each user's consumers need. Each simple consumer has its
//! own, and a broker whose connections are used up refuses every user.

use crate::GatewayBase;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A user's consumers need all the connections that they may have.
#[derive(Debug, thiserror::Error)]
#[error(
    "the consumers of user {user} would need more than {max} broker connections, which is the \
     limit (user_consumer_connections_max): close some, or use fewer filters"
)]
pub struct ConsumerShareExceeded {
    user: Box<str>,
    max: usize,
}

/// The connections that each user has left.
#[derive(Default)]
pub struct ConsumerShares(Mutex<HashMap<Box<str>, Arc<Semaphore>>>);

/// Counts the connections of one consumer until it is dropped.
#[derive(Debug)]
pub struct ConsumerSlot {
    _permit: Option<OwnedSemaphorePermit>,
}

impl ConsumerShares {
    /// Forgets the users without a consumer.
    pub fn evict_idle(&self) {
        let mut all = self.0.lock().expect("nothing panics with it locked");
        all.retain(|_, share| Arc::strong_count(share) > 1);
    }
}

impl GatewayBase {
    /// Counts a new consumer of these topics. Closes idle shared consumers of the user to make space.
    pub async fn acquire_consumer_slot(
        &self,
        user: &str,
        topics: &[&str],
    ) -> Result<ConsumerSlot, ConsumerShareExceeded> {
        if user.is_empty() {
            return Ok(ConsumerSlot { _permit: None });
        }
        let mut needed = 0;
        for topic in topics {
            needed += ringmq::gateway::most_shards_on_one_broker(&self.client, topic).await;
        }
        let max = self.config.user_consumer_connections_max.min(Semaphore::MAX_PERMITS);
        let share = {
            let mut all = self.consumer_shares.0.lock().expect("nothing panics with it locked");
            Arc::clone(all.entry(user.into()).or_insert_with(|| Arc::new(Semaphore::new(max))))
        };
        loop {
            if let Ok(permit) = Arc::clone(&share).try_acquire_many_owned(needed as u32) {
                return Ok(ConsumerSlot { _permit: Some(permit) });
            }
            if !self.consumer_pool.close_least_recently_used(user) {
                return Err(ConsumerShareExceeded { user: user.into(), max });
            }
        }
    }
}
