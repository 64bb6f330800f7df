//! `mirror check`: compares both clusters.

use std::time::{Duration, SystemTime};

use ringmq_args::{Global, MirrorStep};
use ringmq_commands::connect;
use ringmq_gateway_mirror::{
    Comparison, Finding, GroupComparison, Mirror, SourcePlace, Step, TopicComparison, Verdict,
};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output::{self, Column, Form};
use serde_json::{Value, json};

const TOPIC_COLUMNS: &[Column<TopicComparison>] = &[
    Column::text("TOPIC", |row: &TopicComparison| row.topic.clone()),
    Column::number("QUEUES", |row: &TopicComparison| row.queues.to_string()),
    Column::number("IN SOURCE", |row: &TopicComparison| row.messages.to_string()),
    Column::number("EQUAL", |row: &TopicComparison| row.equal.to_string()),
    Column::number("STILL TO COPY", |row: &TopicComparison| row.behind.to_string()),
    Column::number("DELAYED COPIED", |row: &TopicComparison| {
        format!("{} of {}", row.delayed_copied, row.delayed)
    }),
    Column::number("NEWEST", |row: &TopicComparison| {
        let now_ms = output::epoch_ms(SystemTime::now());
        output::age_or_dash(
            row.newest_ms.map(|ms| Duration::from_millis(now_ms.saturating_sub(ms))),
        )
    }),
];

const PLACE_COLUMNS: &[Column<(SourcePlace, Verdict)>] = &[
    Column::text("PLACE", |row: &(SourcePlace, Verdict)| row.0.name.to_owned()),
    Column::text("VERDICT", |row: &(SourcePlace, Verdict)| verdict_value(row.1).replace('_', " ")),
];

const GROUP_COLUMNS: &[Column<GroupComparison>] = &[
    Column::text("GROUP", |row: &GroupComparison| row.group.clone()),
    Column::text("CONSUMERS", |row: &GroupComparison| {
        let place = match (row.is_in_source, row.is_here) {
            (true, true) => "both",
            (true, false) => "source",
            (false, true) => "here",
            (false, false) => "none",
        };
        place.to_owned()
    }),
    Column::number("OFFSETS CURRENT", |row: &GroupComparison| {
        format!("{} of {}", row.offsets_current, row.queues)
    }),
    Column::number("RETRIES PENDING", |row: &GroupComparison| row.retries_pending.to_string()),
    Column::number("DEAD LETTERS PENDING", |row: &GroupComparison| {
        row.dead_letters_pending.to_string()
    }),
];

pub(super) async fn run(
    mirror: &Mirror,
    before: MirrorStep,
    wait: Option<Duration>,
    accept: &[String],
    global: &Global,
) -> Result<(), Failure> {
    let (step, what) = match before {
        MirrorStep::Consumers => (Step::Consumers, "start the consumers here"),
        MirrorStep::Producers => (Step::Producers, "start the producers here"),
        MirrorStep::Stop => (Step::Stop, "stop the mirror"),
    };
    let accepted = accept.iter().map(|name| place(name)).collect::<Result<Vec<_>, _>>()?;
    let client = connect(global).await?;
    let found = mirror.check(&client, step, wait, &accepted).await;
    let found = found.map_err(|error| {
        Failure::new(format!("{error:#}"), "use the same source and options as for `ringmq mirror`")
    })?;
    if global.output == Form::Json {
        output::json("check", &as_json(&found, step))?;
    } else {
        let mut text = output::table(global.output, &found.topics, TOPIC_COLUMNS);
        if !found.groups.is_empty() {
            text += &format!("\n{}", output::table(global.output, &found.groups, GROUP_COLUMNS));
        }
        let places = Vec::from_iter(SourcePlace::ALL.iter().map(|it| (*it, found.verdict(*it))));
        text += &format!("\n{}\n", output::table(global.output, &places, PLACE_COLUMNS));
        for label in ["note", "later", "blocks"] {
            let findings =
                found.findings.iter().filter(|finding| label_of(finding, step) == Some(label));
            text.extend(findings.map(|finding| {
                let option = finding
                    .accept
                    .map(|place| format!(" (--accept {})", place.name))
                    .unwrap_or_default();
                format!("{label}: {}{option}\n", output::line(&finding.text, usize::MAX))
            }));
        }
        if found.is_safe(step) {
            text += &format!("It is safe to {what}.\n");
        }
        output::print(&text)?;
    }
    if found.is_safe(step) {
        return Ok(());
    }
    let advice = match step {
        Step::Stop => {
            "check again, or with a longer --wait. For the earlier steps, use --before consumers or --before producers"
        }
        _ => "check again, or with a longer --wait",
    };
    Err(Failure::new(format!("it is not safe to {what}"), advice))
}

fn place(name: &str) -> Result<SourcePlace, Failure> {
    SourcePlace::ALL.iter().copied().find(|place| place.name == name).ok_or_else(|| {
        let names = Vec::from_iter(SourcePlace::ALL.iter().map(|place| place.name)).join(", ");
        Failure::usage(
            format!("--accept: there is no place {name:?}"),
            format!("use one of: {names}"),
        )
    })
}

/// The released values of `verdict` in JSON.
fn verdict_value(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Empty => "empty",
        Verdict::Copied => "copied",
        Verdict::CannotTell => "cannot_tell",
        Verdict::LeftBehind => "left_behind",
    }
}

/// `None`: it concerns only a step that has been taken.
fn label_of(finding: &Finding, step: Step) -> Option<&'static str> {
    match finding.blocks {
        [] => Some("note"),
        blocks if blocks.contains(&step) => Some("blocks"),
        _ => (step != Step::Stop).then_some("later"),
    }
}

fn as_json(found: &Comparison, step: Step) -> Value {
    let topics = found.topics.iter().map(|row| {
        json!({
            "topic": row.topic, "queues": row.queues, "messages": row.messages, "equal": row.equal,
            "behind": row.behind, "delayed": row.delayed, "delayed_copied": row.delayed_copied,
            "newest_stored_ms": row.newest_ms,
        })
    });
    let groups = found.groups.iter().map(|row| {
        json!({
            "group": row.group, "consumers_in_source": row.is_in_source, "consumers_here": row.is_here,
            "queues": row.queues, "offsets_current": row.offsets_current,
            "retries_pending": row.retries_pending, "dead_letters_pending": row.dead_letters_pending,
        })
    });
    let findings = found.findings.iter().filter_map(|it| {
        Some(json!({
            "level": label_of(it, step)?, "kind": it.kind, "count": it.count, "text": it.text,
            "accept": it.accept.map(|place| place.name),
        }))
    });
    let places = SourcePlace::ALL
        .iter()
        .map(|it| json!({ "place": it.name, "verdict": verdict_value(found.verdict(*it)) }));
    json!({
        "safe": found.is_safe(step),
        "topics": Vec::from_iter(topics),
        "groups": Vec::from_iter(groups),
        "places": Vec::from_iter(places),
        "findings": Vec::from_iter(findings),
    })
}
