//! What the brokers' trash has of a topic. A deletion or a purge of the topic frees that too.

use futures_util::future::join_all;
use ringmq::{Admin, Trash, TrashEntry};

/// The trash of each master that is online.
pub async fn query_trash(
    admin: &Admin,
    name: Option<&str>,
) -> ringmq::Result<Vec<(String, ringmq::Result<Trash>)>> {
    let masters = admin.brokers().await?.into_iter().filter(|broker| broker.broker_id == 0);
    Ok(join_all(masters.map(async |it| (it.broker.clone(), admin.trash(&it, name).await))).await)
}

/// Trash entries that a change is about to free.
#[derive(Debug, Default)]
pub struct TrashEntriesToFree {
    /// The entries.
    pub entries: Vec<TrashEntry>,
    /// A note for each broker whose trash is unknown.
    pub notes: Vec<String>,
}

impl TrashEntriesToFree {
    /// A topic's trash entries. The query includes brokers from which all queues have moved, so one
    /// that does not respond does not stop a deletion.
    pub async fn for_topic(topic: &str, admin: &Admin) -> ringmq::Result<TrashEntriesToFree> {
        let mut found = TrashEntriesToFree::default();
        for (broker, trash) in query_trash(admin, Some(topic)).await? {
            match trash {
                Ok(trash) => {
                    found.entries.extend(trash.entries.into_iter().filter(|it| !it.is_group))
                }
                Err(error) => {
                    found.notes.push(format!("{topic} may stay in the trash of {broker}: {error}"))
                }
            }
        }
        Ok(found)
    }

    /// The number of their messages.
    pub fn messages(&self) -> u64 {
        self.entries.iter().filter(|entry| entry.reason != "lost").map(|it| it.messages).sum()
    }

    /// Frees the entries, and returns their number of messages.
    pub async fn free(&self, admin: &Admin) -> ringmq::Result<u64> {
        let mut messages = 0;
        for entry in &self.entries {
            messages += admin.empty_trash(entry).await?;
        }
        Ok(messages)
    }
}
