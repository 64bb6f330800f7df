//! The findings of `ringmq-inspect` as notes on the overview page, the most urgent first.

use super::PageContext;
use crate::cluster::BrokerRow;
use crate::rich_text::RichText;
use ringmq_inspect::cluster::shard_with_fullest_disk;
use ringmq_inspect::findings::{self, Finding, FindingKind, Urgency};

/// Maximum number of findings on the overview page.
const NOTES_MAX: usize = 5;

pub(super) struct FindingNote {
    pub(super) title: String,
    pub(super) detail: RichText,
    pub(super) link: String,
}

/// For a broker's fullest disk: the percentage used, the percentage at which writes are rejected,
/// and its size in bytes.
pub(super) fn disk_usage(broker: &BrokerRow) -> Option<(u64, u64, u64)> {
    let status = shard_with_fullest_disk(broker.shards.iter().map(|shard| &shard.status))?;
    let total = status.disk_bytes;
    let percent = |free: u64| total.saturating_sub(free).saturating_mul(100) / total.max(1);
    // Some file systems have no size.
    (total > 0)
        .then(|| (percent(status.disk_free_bytes), percent(status.disk_reserve_bytes), total))
}

pub(super) fn finding_notes(context: &PageContext<'_>) -> Vec<FindingNote> {
    let mut found = findings::check_cluster(&context.cluster);
    found.retain(|finding| match finding.kind {
        // The overview already lists lagging groups at its top.
        FindingKind::GroupLag => false,
        FindingKind::DeadLetters => finding.urgency != Urgency::Note,
        _ => true,
    });
    let mut notes: Vec<FindingNote> =
        found.iter().take(NOTES_MAX).map(|it| finding_note(context, it)).collect();
    if let Some(next) = found.get(NOTES_MAX) {
        notes.push(FindingNote {
            title: format!("and {} more", found.len() - NOTES_MAX),
            detail: RichText::with_commands("`ringmq doctor` lists all findings"),
            ..finding_note(context, next)
        });
    }
    notes
}

fn finding_note(context: &PageContext<'_>, finding: &Finding) -> FindingNote {
    let root = &context.request.root;
    let is_group = |name: &str| context.cluster.groups.iter().any(|it| *it.name == *name);
    let link = match finding.kind {
        FindingKind::UnreadExpire if !is_group(&finding.subject) => {
            context.link("topics", &finding.subject)
        }
        FindingKind::UnreadExpire
        | FindingKind::GroupFailing
        | FindingKind::GroupBlocked
        | FindingKind::CanaryWithoutConsumers
        | FindingKind::CanaryUnfinished => context.link("groups", &finding.subject),
        FindingKind::DeadLetters => format!("{root}dead-letters"),
        _ => format!("{root}brokers"),
    };
    let title = format!("{}: {}", finding.subject, finding.found);
    FindingNote { title, detail: RichText::with_commands(&finding.advice), link }
}
