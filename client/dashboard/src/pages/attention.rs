//! The findings of `ringmq-inspect` as notes on the first page, the most urgent first.

use super::Context;
use crate::cluster::BrokerRow;
use crate::prose::Prose;
use ringmq_inspect::cluster::fullest;
use ringmq_inspect::findings::{self, Finding, Kind, Urgency};

/// Most findings on the first page.
const NOTES_MAX: usize = 5;

pub(super) struct Note {
    pub(super) title: String,
    pub(super) detail: Prose,
    pub(super) link: String,
}

/// How full a broker's fullest disk is, and from where on it refuses messages, in percent.
pub(super) fn disk(broker: &BrokerRow) -> Option<(u64, u64, u64)> {
    let status = fullest(broker.shards.iter().map(|shard| &shard.status))?;
    let all = status.disk_bytes;
    let percent = |free: u64| all.saturating_sub(free).saturating_mul(100) / all.max(1);
    // Some file systems have no size.
    (all > 0).then(|| (percent(status.disk_free_bytes), percent(status.disk_reserve_bytes), all))
}

pub(super) fn notes(context: &Context<'_>) -> Vec<Note> {
    let mut found = findings::of_cluster(&context.cluster);
    found.retain(|finding| match finding.kind {
        // The page begins with lagging groups.
        Kind::GroupLag => false,
        Kind::DeadLetters => finding.urgency != Urgency::Note,
        _ => true,
    });
    let mut notes: Vec<Note> = found.iter().take(NOTES_MAX).map(|it| note(context, it)).collect();
    if let Some(next) = found.get(NOTES_MAX) {
        notes.push(Note {
            title: format!("and {} more", found.len() - NOTES_MAX),
            detail: Prose::advice("`ringmq doctor` lists all findings"),
            ..note(context, next)
        });
    }
    notes
}

fn note(context: &Context<'_>, finding: &Finding) -> Note {
    let root = &context.ask.root;
    let link = match finding.kind {
        Kind::UnreadExpire | Kind::GroupFailing | Kind::GroupBlocked => {
            context.link("groups", &finding.subject)
        }
        Kind::DeadLetters => format!("{root}dead-letters"),
        _ => format!("{root}brokers"),
    };
    let title = format!("{}: {}", finding.subject, finding.found);
    Note { title, detail: Prose::advice(&finding.advice), link }
}
