//! What a gateway stores for a user in its own topics. Users have no permissions there, so brokers
//! see only the gateway, which has to apply the user's quota and limit itself.
//!
//! Invariants:
//! - such a message passes [`AccountCache::charge_message_to_user`] or [`AccountCache::check_stored_bytes_limit`], and names its owner;
//! - it is discarded only after a deletion that a broker has reported ([`AccountCache::is_owner_deleted`],
//!   [`AccountCache::was_topic_deleted`]). An unknown user or topic is not a deleted one.

use super::accounts::AccountCache;
use super::login::now_us;
use ringmq::{Message, Record};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The property that names the owner of a message, as `USER/STAMP`.
pub const OWNER_PROPERTY: &str = "RMQ_SYS_OWNER";
/// Longest wait for a user's quota.
const QUOTA_WAIT: Duration = Duration::from_secs(30);

/// A user, as distinct from later users of the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageOwner {
    pub user: Arc<str>,
    /// The stamp of some change of the user, so two owners with different stamps may be the same user.
    pub user_change_stamp: u64,
}

impl StorageOwner {
    /// Makes a message count towards this owner's stored bytes.
    pub fn add_owner_property(&self, message: Message) -> Message {
        message.property(OWNER_PROPERTY, format!("{}/{}", self.user, self.user_change_stamp))
    }

    /// The owner that was charged for a record.
    pub fn from_record(record: &Record) -> Option<StorageOwner> {
        let (user, stamp) = record.property(OWNER_PROPERTY)?.split_once('/')?;
        Some(StorageOwner { user: user.into(), user_change_stamp: stamp.parse().ok()? })
    }
}

/// A user has reached its limit on stored bytes, or its rate quota.
#[derive(Debug, thiserror::Error)]
#[error(
    "user {user} has reached its limit of {limit} in topic {topic}. An administrator can raise it: \
     `ringmq user alter {user} {option} SIZE`"
)]
pub struct UserLimitError {
    user: String,
    limit: String,
    topic: String,
    option: &'static str,
}

impl UserLimitError {
    fn new(user: &str, limit: String, topic: &str, option: &'static str) -> UserLimitError {
        UserLimitError { user: user.to_owned(), limit, topic: topic.to_owned(), option }
    }
}

impl AccountCache {
    /// Fails if a user who has `stored_bytes` in a topic may store no more.
    pub fn check_stored_bytes_limit(
        &self,
        user: &str,
        stored_bytes: u64,
        topic: &str,
    ) -> Result<(), UserLimitError> {
        let max_bytes = self.user(user).map_or(0, |user| user.limits.stored_bytes);
        if max_bytes > 0 && stored_bytes >= max_bytes {
            return Err(UserLimitError::new(
                user,
                format!("{max_bytes} stored bytes"),
                topic,
                "--max-stored-bytes",
            ));
        }
        Ok(())
    }

    /// Charges a message to a user who has `stored_bytes` in its topic, and names the user as its owner.
    /// Waits for the user's quota. A message that begins within the limit is accepted whole.
    pub async fn charge_message_to_user(
        &self,
        user: &str,
        stored_bytes: u64,
        message: Message,
    ) -> Result<Message, UserLimitError> {
        let Some(owner) = self.storage_owner(user) else { return Ok(message) };
        let started_at = Instant::now();
        // The user's limits may change during the wait.
        while let Some(current) = self.user(user) {
            self.check_stored_bytes_limit(user, stored_bytes, message.topic())?;
            let usage = self.usages.for_user(&owner.user, current.quotas);
            let Some(pause_ms) = usage.bytes_in_limiter.backoff_ms(now_us()) else {
                usage
                    .bytes_in_limiter
                    .consume(ringmq::gateway::estimated_bytes(&message), now_us());
                break;
            };
            if started_at.elapsed() >= QUOTA_WAIT {
                let limit = format!("{} bytes a second", current.quotas.bytes_in);
                return Err(UserLimitError::new(user, limit, message.topic(), "--max-bytes-in"));
            }
            tokio::time::sleep(Duration::from_millis(pause_ms.into())).await;
        }
        Ok(owner.add_owner_property(message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use ringmq_access::User;
    use ringmq_access::scram::ScramKeys;

    fn test_user_ann(created: u64) -> User {
        User {
            creation_stamp: created,
            ..User::new("ann", ScramKeys::decoy_for_unknown_user(b"", "ann"))
        }
    }

    #[test]
    fn an_owner_ends_only_with_the_deletion_of_its_user() {
        let has_ended = |stamp, user: Option<User>| {
            let accounts = AccountCache::new(None);
            let owner = StorageOwner { user: "ann".into(), user_change_stamp: 20 };
            assert!(!accounts.is_owner_deleted(&owner), "unknown is not deleted");
            accounts.apply_user_change("ann".to_owned(), stamp, user.map(Arc::new));
            accounts.is_owner_deleted(&owner)
        };
        assert!(has_ended(30, None) && has_ended(40, Some(test_user_ann(40))));
        assert!(!has_ended(30, Some(test_user_ann(20))), "it was altered");
        assert!(!has_ended(30, Some(test_user_ann(0))), "its creation is not recorded");
        assert!(!has_ended(10, None), "its predecessor was deleted");
    }

    #[tokio::test]
    async fn a_user_is_held_to_its_limit_and_its_quota() {
        let accounts = AccountCache::new(None);
        let mut user = test_user_ann(1);
        user.limits.stored_bytes = 100;
        user.quotas.bytes_in = 1;
        accounts.apply_user_change("ann".to_owned(), 1, Some(Arc::new(user)));
        let charge = |user, stored| {
            accounts
                .charge_message_to_user(user, stored, Message::new("t", vec![0; 1_000]))
                .now_or_never()
        };
        assert!(charge("ann", 100).unwrap().unwrap_err().to_string().contains("100 stored bytes"));
        let record = Record::from_message(charge("ann", 99).unwrap().unwrap()).unwrap();
        assert_eq!(StorageOwner::from_record(&record), accounts.storage_owner("ann"));
        assert!(charge("ann", 0).is_none(), "it waits for its quota");
        assert!(charge("", u64::MAX).unwrap().is_ok());
    }
}
