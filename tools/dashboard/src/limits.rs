//! The work that one search for messages may cause in the cluster.

use anyhow::ensure;
use std::time::Duration;

/// No browser or proxy waits longer for a page.
const TIME_MAX: Duration = Duration::from_secs(3600);

/// Limits of the message browser, and of a search without a topic. A page that reaches one says so.
#[derive(Debug, Clone, Copy)]
pub struct SearchLimits {
    /// Messages that a page reads beyond the first of each queue.
    pub browse_messages: usize,
    /// Limit on the total size of the messages that `browse_messages` counts.
    pub browse_bytes: u64,
    /// Time limit for reading one page of messages.
    pub browse_time: Duration,
    /// Queues that a page merges. Its links have an offset for each, and proxies commonly reject
    /// URLs of more than 8 KiB.
    pub browse_queues: usize,
    /// Topics in which a key is looked up: those that got messages last.
    pub search_topics: usize,
    /// The time for looking up a key or an id in all topics.
    pub search_time: Duration,
}

impl Default for SearchLimits {
    fn default() -> SearchLimits {
        SearchLimits {
            browse_messages: 20_000,
            browse_bytes: 64 << 20,
            browse_time: Duration::from_secs(3),
            browse_queues: 512,
            search_topics: 100,
            search_time: Duration::from_secs(5),
        }
    }
}

impl SearchLimits {
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        for (flag, is_zero) in [
            ("browse-messages", self.browse_messages == 0),
            ("browse-bytes", self.browse_bytes == 0),
            ("browse-queues", self.browse_queues == 0),
            ("search-topics", self.search_topics == 0),
        ] {
            ensure!(!is_zero, "--{flag} must be at least 1");
        }
        for (flag, time) in [("browse-time", self.browse_time), ("search-time", self.search_time)] {
            ensure!(!time.is_zero() && time <= TIME_MAX, "--{flag} must be between 1ms and 1h");
        }
        Ok(())
    }
}
