//! The user table that the broker sends to the name servers.
//!
//! Invariant: changes are numbered as they come, so that each link sends those that it has not sent yet.

use ringmq_core::route::UserChange;
use ringmq_schema::access::{ShareUsers, ShareUsersArgs, UserChangeArgs};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use std::collections::BTreeMap;

/// Maximum number of users in one request.
const PAGE_USERS_MAX: usize = 100;
/// A request ends before its entries have this many bytes.
const PAGE_ENTRIES_BYTES: usize = 2 * ringmq_schema::entries::ENTRIES_BYTES_MAX;

/// The latest change of each user, numbered so that links can send them incrementally.
#[derive(Debug, Default)]
pub(super) struct UserChangeLog {
    /// By user name: the last change and its sequence number.
    latest_by_user: BTreeMap<String, (u64, UserChange)>,
    /// Number of the newest change.
    last_sequence: u64,
}

impl UserChangeLog {
    pub(super) fn apply(&mut self, change: UserChange) {
        self.last_sequence += 1;
        self.latest_by_user.insert(change.name.clone(), (self.last_sequence, change));
    }

    /// Number of the newest change.
    pub(super) fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    /// Returns the next page of changes after `last_sent`, in order, and the sequence number of the
    /// last of them.
    pub(super) fn changes_after(&self, last_sent: u64) -> (Vec<&UserChange>, u64) {
        let mut unsent: Vec<_> =
            self.latest_by_user.values().filter(|(sequence, _)| *sequence > last_sent).collect();
        unsent.sort_unstable_by_key(|(sequence, _)| *sequence);
        let mut bytes = 0;
        let fitting = unsent.iter().take(PAGE_USERS_MAX).take_while(|(_, change)| {
            bytes += change.entries.to_bytes().len();
            bytes < PAGE_ENTRIES_BYTES
        });
        unsent.truncate(fitting.count().max(1));
        let last = unsent.last().map_or(self.last_sequence, |(sequence, _)| *sequence);
        (unsent.into_iter().map(|(_, change)| change).collect(), last)
    }
}

/// Encodes a `ShareUsers` request with these changes.
pub(super) fn encode_share_users(
    fbb: &mut FlatBufferBuilder<'static>,
    changes: &[&UserChange],
    complete: bool,
) -> WIPOffset<ShareUsers<'static>> {
    let mut users = Vec::with_capacity(changes.len());
    for change in changes {
        let user = change.user.as_ref().map(|user| user.write(fbb, true));
        let deleted = change.user.is_none().then(|| fbb.create_string(&change.name));
        let entries = change.entries.write(fbb);
        let args = UserChangeArgs { user, deleted, changed: change.changed_stamp, entries };
        users.push(ringmq_schema::access::UserChange::create(fbb, &args));
    }
    let users = Some(fbb.create_vector(&users));
    ShareUsers::create(fbb, &ShareUsersArgs { users, complete })
}
