//! `mirror check`: compares both clusters.

use std::time::{Duration, SystemTime};

use ringmq_args::{GlobalOptions, MirrorStep};
use ringmq_commands::connect;
use ringmq_gateway_mirror::{
    ClusterComparison, GroupComparison, MigrationFinding, MigrationStep, MirrorOptions,
    PlaceVerdict, SourcePlace, TopicComparison,
};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, ListColumn, OutputFormat};
use serde_json::{Value, json};

const TOPIC_COLUMNS: &[ListColumn<TopicComparison>] = &[
    ListColumn::text("TOPIC", |row: &TopicComparison| row.topic.clone()),
    ListColumn::number("QUEUES", |row: &TopicComparison| row.queues.to_string()),
    ListColumn::number("IN SOURCE", |row: &TopicComparison| row.messages.to_string()),
    ListColumn::number("EQUAL", |row: &TopicComparison| row.identical_copies.to_string()),
    ListColumn::number("STILL TO COPY", |row: &TopicComparison| row.uncopied_messages.to_string()),
    ListColumn::number("DELAYED COPIED", |row: &TopicComparison| {
        format!("{} of {}", row.delayed_copied, row.delayed)
    }),
    ListColumn::number("NEWEST", |row: &TopicComparison| {
        let now_ms = output::epoch_ms(SystemTime::now());
        output::age_or_dash(
            row.newest_ms.map(|ms| Duration::from_millis(now_ms.saturating_sub(ms))),
        )
    }),
];

const PLACE_COLUMNS: &[ListColumn<(SourcePlace, PlaceVerdict)>] = &[
    ListColumn::text("PLACE", |row: &(SourcePlace, PlaceVerdict)| row.0.name.to_owned()),
    ListColumn::text("VERDICT", |row: &(SourcePlace, PlaceVerdict)| {
        verdict_value(row.1).replace('_', " ")
    }),
];

const GROUP_COLUMNS: &[ListColumn<GroupComparison>] = &[
    ListColumn::text("GROUP", |row: &GroupComparison| row.group.clone()),
    ListColumn::text("CONSUMERS", |row: &GroupComparison| {
        let place = match (row.has_source_consumers, row.has_target_consumers) {
            (true, true) => "both",
            (true, false) => "source",
            (false, true) => "here",
            (false, false) => "none",
        };
        place.to_owned()
    }),
    ListColumn::number("OFFSETS CURRENT", |row: &GroupComparison| {
        format!("{} of {}", row.queues_with_synced_offset, row.queues)
    }),
    ListColumn::number("RETRIES PENDING", |row: &GroupComparison| row.retries_pending.to_string()),
    ListColumn::number("DEAD LETTERS PENDING", |row: &GroupComparison| {
        row.dead_letters_pending.to_string()
    }),
];

pub(super) async fn run(
    mirror: &MirrorOptions,
    before: MirrorStep,
    wait: Option<Duration>,
    accept: &[String],
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let (step, action) = match before {
        MirrorStep::Consumers => (MigrationStep::Consumers, "start the consumers here"),
        MirrorStep::Producers => (MigrationStep::Producers, "start the producers here"),
        MirrorStep::Stop => (MigrationStep::Stop, "stop the mirror"),
    };
    let accepted =
        accept.iter().map(|name| parse_source_place(name)).collect::<Result<Vec<_>, _>>()?;
    let client = connect(global).await?;
    let comparison = mirror.check_migration_step(&client, step, wait, &accepted).await;
    let comparison = comparison.map_err(|error| {
        CommandError::new(
            format!("{error:#}"),
            "use the same source and options as for `ringmq mirror`",
        )
    })?;
    if global.output == OutputFormat::Json {
        output::json("check", &as_json(&comparison, step))?;
    } else {
        let mut text = output::table(global.output, &comparison.topics, TOPIC_COLUMNS);
        if !comparison.groups.is_empty() {
            text +=
                &format!("\n{}", output::table(global.output, &comparison.groups, GROUP_COLUMNS));
        }
        let places =
            Vec::from_iter(SourcePlace::ALL.iter().map(|it| (*it, comparison.verdict(*it))));
        text += &format!("\n{}\n", output::table(global.output, &places, PLACE_COLUMNS));
        for label in ["note", "later", "blocks"] {
            let findings = comparison
                .findings
                .iter()
                .filter(|finding| finding_level(finding, step) == Some(label));
            text.extend(findings.map(|finding| {
                let option = finding
                    .waivable_as
                    .map(|place| format!(" (--accept {})", place.name))
                    .unwrap_or_default();
                format!("{label}: {}{option}\n", output::sanitize_line(&finding.text, usize::MAX))
            }));
        }
        if comparison.is_safe(step) {
            text += &format!("It is safe to {action}.\n");
        }
        output::print(&text)?;
    }
    if comparison.is_safe(step) {
        return Ok(());
    }
    let advice = match step {
        MigrationStep::Stop => {
            "check again, or with a longer --wait. For the earlier steps, use --before consumers or --before producers"
        }
        _ => "check again, or with a longer --wait",
    };
    Err(CommandError::new(format!("it is not safe to {action}"), advice))
}

fn parse_source_place(name: &str) -> Result<SourcePlace, CommandError> {
    SourcePlace::ALL.iter().copied().find(|place| place.name == name).ok_or_else(|| {
        let names = Vec::from_iter(SourcePlace::ALL.iter().map(|place| place.name)).join(", ");
        CommandError::usage(
            format!("--accept: there is no place {name:?}"),
            format!("use one of: {names}"),
        )
    })
}

/// The released values of `verdict` in JSON.
fn verdict_value(verdict: PlaceVerdict) -> &'static str {
    match verdict {
        PlaceVerdict::Empty => "empty",
        PlaceVerdict::Copied => "copied",
        PlaceVerdict::CannotTell => "cannot_tell",
        PlaceVerdict::LeftBehind => "left_behind",
    }
}

/// The level at which a finding is shown; `None` if it only concerns a completed step.
fn finding_level(finding: &MigrationFinding, step: MigrationStep) -> Option<&'static str> {
    match finding.blocked_steps {
        [] => Some("note"),
        blocks if blocks.contains(&step) => Some("blocks"),
        _ => (step != MigrationStep::Stop).then_some("later"),
    }
}

fn as_json(comparison: &ClusterComparison, step: MigrationStep) -> Value {
    let topics = comparison.topics.iter().map(|row| {
        json!({
            "topic": row.topic, "queues": row.queues, "messages": row.messages, "equal": row.identical_copies,
            "behind": row.uncopied_messages, "delayed": row.delayed, "delayed_copied": row.delayed_copied,
            "newest_stored_ms": row.newest_ms,
        })
    });
    let groups = comparison.groups.iter().map(|row| {
        json!({
            "group": row.group, "consumers_in_source": row.has_source_consumers, "consumers_here": row.has_target_consumers,
            "queues": row.queues, "offsets_current": row.queues_with_synced_offset,
            "retries_pending": row.retries_pending, "dead_letters_pending": row.dead_letters_pending,
        })
    });
    let findings = comparison.findings.iter().filter_map(|it| {
        Some(json!({
            "level": finding_level(it, step)?, "kind": it.kind, "count": it.count, "text": it.text,
            "accept": it.waivable_as.map(|place| place.name),
        }))
    });
    let places = SourcePlace::ALL
        .iter()
        .map(|it| json!({ "place": it.name, "verdict": verdict_value(comparison.verdict(*it)) }));
    json!({
        "safe": comparison.is_safe(step),
        "topics": Vec::from_iter(topics),
        "groups": Vec::from_iter(groups),
        "places": Vec::from_iter(places),
        "findings": Vec::from_iter(findings),
    })
}
