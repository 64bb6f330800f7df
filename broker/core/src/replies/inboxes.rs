//! The inboxes of a shard and the replies in them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// A reply that is not confirmed.
#[derive(Debug)]
struct UnconfirmedReply {
    sequence: u64,
    /// The reply was sent in a response, which may have been lost.
    is_sent: bool,
    record: Box<[u8]>,
}

#[derive(Debug, Default)]
struct ReplyInbox {
    replies: VecDeque<UnconfirmedReply>,
    /// Number of the request that polls this inbox.
    polled_by: Option<u64>,
    /// When the inbox expires, if no request polls it.
    expires_us: u64,
}

/// The reply inboxes of a shard, by name.
#[derive(Debug, Default)]
pub(super) struct InboxTable {
    by_name: BTreeMap<Arc<str>, ReplyInbox>,
    /// Inboxes that no request polls, by expiry time.
    idle_by_expiry: BTreeSet<(u64, Arc<str>)>,
    replies: usize,
    bytes: usize,
}

impl InboxTable {
    pub(super) fn len(&self) -> usize {
        self.by_name.len()
    }

    pub(super) fn reply_count(&self) -> usize {
        self.replies
    }

    /// Total size of all pending replies.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    pub(super) fn next_expiry(&self) -> Option<u64> {
        self.idle_by_expiry.first().map(|(expires, _)| *expires)
    }

    /// Attaches a poll to the inbox, which is created if necessary, and confirms its replies up to
    /// `confirmed_sequence`. Returns the poll that it replaces.
    pub(super) fn attach_poll(
        &mut self,
        name: &str,
        poll_id: u64,
        confirmed_sequence: u64,
    ) -> (Arc<str>, Option<u64>) {
        let known = self.by_name.get_key_value(name).map(|(name, _)| Arc::clone(name));
        let name = known.unwrap_or_else(|| name.into());
        let inbox = self.by_name.entry(Arc::clone(&name)).or_default();
        let earlier = inbox.polled_by.replace(poll_id);
        if earlier.is_none() {
            self.idle_by_expiry.remove(&(inbox.expires_us, Arc::clone(&name)));
        }
        let replies = &mut self.replies;
        let bytes = &mut self.bytes;
        inbox.replies.retain(|reply| {
            let is_confirmed = reply.is_sent && reply.sequence <= confirmed_sequence;
            if is_confirmed {
                *replies -= 1;
                *bytes -= reply.record.len();
            }
            !is_confirmed
        });
        (name, earlier)
    }

    /// Marks these inboxes idle, except those that another request polls.
    pub(super) fn mark_idle(&mut self, names: &[Arc<str>], poll_id: u64, expires_us: u64) {
        for name in names {
            let Some(inbox) = self.by_name.get_mut(name) else { continue };
            if inbox.polled_by == Some(poll_id) {
                (inbox.polled_by, inbox.expires_us) = (None, expires_us);
                self.idle_by_expiry.insert((expires_us, Arc::clone(name)));
            }
        }
    }

    pub(super) fn have_replies(&self, names: &[Arc<str>]) -> bool {
        names.iter().any(|name| self.by_name.get(name).is_some_and(|i| !i.replies.is_empty()))
    }

    /// Puts a reply into an inbox that exists. Returns the request that waits for it.
    pub(super) fn push_reply(&mut self, name: &str, number: u64, record: Box<[u8]>) -> Option<u64> {
        let inbox = self.by_name.get_mut(name)?;
        self.replies += 1;
        self.bytes += record.len();
        inbox.replies.push_back(UnconfirmedReply { sequence: number, is_sent: false, record });
        inbox.polled_by
    }

    /// The oldest replies of these inboxes together, with their numbers: at least one if there is any, and at most this many
    /// bytes. They stay until they are confirmed.
    pub(super) fn next_batch(&mut self, names: &[Arc<str>], max_bytes: usize) -> Vec<(u64, &[u8])> {
        let mut found: Vec<(u64, &Arc<str>, usize, usize)> = Vec::new();
        for name in names {
            let Some(inbox) = self.by_name.get(name) else { continue };
            let replies = inbox.replies.iter().enumerate();
            found.extend(replies.map(|(at, reply)| (reply.sequence, name, at, reply.record.len())));
        }
        found.sort_unstable();
        let mut bytes = 0;
        let fitting = found.iter().take_while(|(.., length)| {
            let is_first = bytes == 0;
            bytes += length;
            is_first || bytes <= max_bytes
        });
        let fitting = fitting.count();
        found.truncate(fitting);
        for (_, name, at, _) in &found {
            if let Some(inbox) = self.by_name.get_mut(*name) {
                inbox.replies[*at].is_sent = true;
            }
        }
        let record = |(number, name, at, _): (u64, &Arc<str>, usize, usize)| {
            (number, &*self.by_name[name].replies[at].record)
        };
        found.into_iter().map(record).collect()
    }

    /// Removes expired inboxes. Returns how many of their replies were never sent.
    pub(super) fn expire_and_count_unsent(&mut self, now_us: u64) -> u64 {
        let mut dropped = 0;
        while self.next_expiry().is_some_and(|expires| expires <= now_us)
            && let Some((_, name)) = self.idle_by_expiry.pop_first()
        {
            let replies = self.by_name.remove(&name).map(|inbox| inbox.replies).unwrap_or_default();
            for reply in replies {
                self.replies -= 1;
                self.bytes -= reply.record.len();
                dropped += u64::from(!reply.is_sent);
            }
        }
        dropped
    }
}
