//! The broker's users for the name servers.
//!
//! Invariant: changes are numbered as they come, so that each link sends those that it has not sent yet.

use ringmq_core::route::UserChange;
use ringmq_schema::access::{ShareUsers, ShareUsersArgs, UserChangeArgs};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use std::collections::BTreeMap;

/// Most users in one request.
const PAGE: usize = 100;
/// A request ends before its entries have this many bytes.
const PAGE_ENTRIES_BYTES: usize = 2 * ringmq_schema::entries::ENTRIES_BYTES_MAX;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Users {
    /// By name, with the number of its last change.
    all: BTreeMap<String, (u64, UserChange)>,
    /// Number of the newest change.
    last: u64,
}

impl Users {
    pub(super) fn apply(&mut self, change: UserChange) {
        self.last += 1;
        self.all.insert(change.name.clone(), (self.last, change));
    }

    /// Number of the newest change.
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// The next changes after number `told`, in order, and the number of the last of them.
    pub(super) fn after(&self, told: u64) -> (Vec<&UserChange>, u64) {
        let mut news: Vec<_> = self.all.values().filter(|(number, _)| *number > told).collect();
        news.sort_unstable_by_key(|(number, _)| *number);
        let mut bytes = 0;
        let fitting = news.iter().take(PAGE).take_while(|(_, change)| {
            bytes += change.entries.to_bytes().len();
            bytes < PAGE_ENTRIES_BYTES
        });
        news.truncate(fitting.count().max(1));
        let last = news.last().map_or(self.last, |(number, _)| *number);
        (news.into_iter().map(|(_, change)| change).collect(), last)
    }
}

/// Writes the request that tells a name server of them.
pub(super) fn write(
    fbb: &mut FlatBufferBuilder<'static>,
    changes: &[&UserChange],
    complete: bool,
) -> WIPOffset<ShareUsers<'static>> {
    let mut users = Vec::with_capacity(changes.len());
    for change in changes {
        let user = change.user.as_ref().map(|user| user.write(fbb, true));
        let deleted = change.user.is_none().then(|| fbb.create_string(&change.name));
        let entries = change.entries.write(fbb);
        let args = UserChangeArgs { user, deleted, changed: change.changed, entries };
        users.push(ringmq_schema::access::UserChange::create(fbb, &args));
    }
    let users = Some(fbb.create_vector(&users));
    ShareUsers::create(fbb, &ShareUsersArgs { users, complete })
}
