//! What needs attention soon, the most urgent first.

use super::Context;
use crate::cluster::{BrokerRow, Snapshot, State, clocks};
use crate::text;
use std::time::{Duration, SystemTime};

/// Most notes on the first page.
const NOTES_MAX: usize = 5;
/// A replica that lacks something for longer than this is named.
const REPLICA_LIMIT: Duration = Duration::from_secs(60);
/// A disk is named when it is this close to its limit, in percent.
const DISK_NEAR: u64 = 10;
/// A disk is named too when it will be full within this time.
pub(super) const DISK_SOON: Duration = Duration::from_secs(72 * 3600);

/// A certificate is named this long before it expires.
const CERTIFICATE_SOON: Duration = Duration::from_secs(14 * 86_400);
/// Nobody has to be told of older dead letters.
const LETTERS_NEW: Duration = Duration::from_secs(86_400);

pub(super) struct Note {
    pub(super) title: String,
    pub(super) detail: String,
    pub(super) link: String,
}

/// How full a broker's disk is, and from where on it refuses messages, in percent.
pub(super) fn disk(broker: &BrokerRow) -> Option<(u64, u64, u64)> {
    let status = &broker.shards.first()?.status;
    let all = status.disk_bytes;
    let percent = |free: u64| all.saturating_sub(free).saturating_mul(100) / all.max(1);
    // Some file systems have no size.
    (all > 0).then(|| (percent(status.disk_free_bytes), percent(status.disk_reserve_bytes), all))
}

pub(super) fn notes(context: &Context<'_>) -> Vec<Note> {
    let cluster: &Snapshot = &context.cluster;
    let root = &context.ask.root;
    let mut notes = Vec::new();
    let mut note = |rank: u8, place: &str, title: String, detail: String| {
        notes.push((rank, Note { title, detail, link: format!("{root}{place}") }));
    };
    for broker in &cluster.brokers {
        let name = &broker.name;
        if let Some(since) = broker.silent_since {
            let title = format!("{name} has not responded since {}", text::time(since));
            note(0, "brokers", title, "Its queues are unavailable.".to_owned());
            continue;
        }
        let statuses = || broker.shards.iter().map(|shard| &shard.status);
        let disk = disk(broker);
        if let Some(reason) = statuses().find_map(|status| status.failed.as_ref()) {
            note(1, "brokers", format!("{name} stopped storing messages"), format!("{reason}."));
        } else if let Some(reason) = statuses().find_map(|status| status.refuses.as_ref()) {
            let reason = format!("{reason}. Reading still works.");
            note(1, "brokers", format!("{name} rejects new messages"), reason);
        } else if let Some(left) = broker.full_in.filter(|left| *left < DISK_SOON) {
            let title = format!("{name}'s disk is full in {}", text::about(left));
            note(3, "brokers", title, "Then it rejects new messages.".to_owned());
        } else if let Some((full, limit, _)) =
            disk.filter(|(full, limit, _)| full + DISK_NEAR >= *limit)
        {
            let detail = format!("At {limit}% it rejects new messages.");
            note(3, "brokers", format!("{name}'s disk is {full}% full"), detail);
        }
        let damaged: u64 = statuses().map(|status| status.damaged_bytes).sum();
        if damaged > 0 {
            let detail =
                format!("{}. `ringmq log verify` lists the messages.", text::bytes(damaged));
            note(2, "brokers", format!("Part of {name}'s log is unreadable"), detail);
        }
        if let Some(ends) = broker.upkeep.certificate_ends {
            let left = ends.duration_since(SystemTime::now()).unwrap_or_default();
            let title = match left.is_zero() {
                true => format!("{name}'s certificate has expired"),
                false => format!("{name}'s certificate expires in {}", text::about(left)),
            };
            if left < CERTIFICATE_SOON {
                note(2, "brokers", title, "After that, clients cannot connect.".to_owned());
            }
        }
        let slaves = statuses().flat_map(|status| &status.slaves);
        if let Some(slave) =
            slaves.max_by_key(|slave| slave.behind).filter(|s| s.behind > REPLICA_LIMIT)
        {
            let title =
                format!("Replica {} of {name} is {} behind", slave.number, text::age(slave.behind));
            let detail = format!("If {name} fails now, {} are lost.", text::bytes(slave.lacks));
            note(2, "brokers", title, detail);
        }
    }
    for (name, number, since) in &cluster.lost_copies {
        let title =
            format!("Replica {number} of {name} has been offline since {}", text::time(*since));
        note(2, "brokers", title, format!("{name} has one replica fewer."));
    }
    let answering = cluster.brokers.iter().filter(|broker| broker.silent_since.is_none());
    if let Some((ahead, behind, by)) = clocks(answering.map(|b| (b.name.as_str(), b.upkeep))) {
        let title = format!("The clocks of {behind} and {ahead} differ by {}", text::age(by));
        note(3, "brokers", title, "Delayed messages may arrive late.".to_owned());
    }
    let used = cluster.groups.iter().filter(|group| group.state != State::Forgotten);
    let losing = used.filter_map(|group| Some((&group.name, group.expiry.as_ref()?)));
    if let Some((name, expiry)) = losing.min_by_key(|(_, expiry)| expiry.left) {
        let title = match expiry.left.is_zero() {
            true => format!("{name} loses unread messages"),
            false => format!("{name} loses unread messages in {}", text::about(expiry.left)),
        };
        let (kept, oldest) = (text::span(expiry.kept), text::age(expiry.oldest));
        let detail =
            format!("{} keeps {kept}; the oldest unread message is {oldest} old.", expiry.topic);
        note(1, &format!("groups/{}", text::encoded(name)), title, detail);
    }
    if let Some((broker, shard, busy, others)) = cluster.unusual_shard() {
        let title = format!("Shard {shard} of {broker} is {:.0}% busy", busy * 100.0);
        note(3, "brokers", title, format!("Its neighbours are near {:.0}%.", others * 100.0));
    }
    let last = cluster.groups.iter().filter_map(|group| group.last_dead_letter).max();
    let is_new = |at: &SystemTime| at.elapsed().unwrap_or_default() < LETTERS_NEW;
    if let Some(last) = last.filter(is_new) {
        let most = cluster.groups.iter().max_by_key(|group| group.dead_letters);
        let detail = most.map_or_else(String::new, |group| match group.dead_letters {
            1 if cluster.dead_letters == 1 => format!("In {}.", group.name),
            all if all == cluster.dead_letters => format!("All in {}.", group.name),
            some => format!("{} of them in {}.", text::count(some), group.name),
        });
        let detail = match cluster.dead_letters {
            1 => detail,
            _ => format!("{detail} The last one at {}.", text::time(last)),
        };
        let title =
            format!("{} became dead letters", text::counted(cluster.dead_letters, "message"));
        note(4, "dead-letters", title, detail);
    }
    notes.sort_by_key(|(rank, _)| *rank);
    notes.into_iter().map(|(_, note)| note).take(NOTES_MAX).collect()
}
