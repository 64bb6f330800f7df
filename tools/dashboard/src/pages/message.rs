//! The page of one message: its trace, its properties and its body.

use super::body::{self, BodyFormat, BodySpan};
use super::{
    PageContext, PageError, PageLayout, PageResponse, Pager, Result, page_response, records, render,
};
use crate::cluster::GroupRow;
use crate::rich_text::RichText;
use crate::table::{TimeElement, ellipsize};
use crate::text;
use askama::Template;
use ringmq::{Admin, ErrorKind, MessageRef, Record, TraceReport, TraceResult};

const TRACE_TOPIC: &str = "RMQ_SYS_TRACE_TOPIC";
/// Groups per page. Each may need a lookup in its dead-letter topic.
const GROUPS_MAX: usize = 10;
/// Maximum number of traced deliveries shown, and of characters in the detail of each.
const REPORTS_MAX: usize = 50;
const DETAIL_CHARACTERS: usize = 400;

#[derive(Template)]
#[template(path = "message.html")]
struct MessagePage {
    f: PageLayout,
    name: String,
    topic: String,
    search: String,
    summary: String,
    trace: Vec<TraceStep>,
    pager: Pager,
    /// Link that browses the message's queue from this message on.
    onwards: String,
    facts: Vec<(String, String)>,
    forms: Vec<(&'static str, String, bool)>,
    pieces: Vec<BodySpan>,
    note: String,
    download: String,
    resend: String,
}

/// An event in a message's trace.
#[derive(Default)]
struct TraceStep {
    time: Option<TimeElement>,
    /// CSS class: `done`, `held`, or empty.
    class: &'static str,
    title: String,
    detail: String,
    hint: RichText,
    took: String,
}

async fn find_message(context: &PageContext<'_>) -> Result<(Admin, Record)> {
    let admin = context.admin()?;
    let id: MessageRef = context.request.param("id").parse()?;
    match admin.message(None, id).await {
        Ok(record) => Ok((admin, record)),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(PageError::not_found(
            "This message has expired, or never existed",
            "A topic keeps messages for its retention time. The page of the topic shows it.",
        )),
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn show(context: &PageContext<'_>) -> Result<PageResponse> {
    let (admin, record) = find_message(context).await?;
    let id = record.stored_id().to_string();
    let (trace, summary, pager) = build_trace(context, &admin, &record).await;
    let body_format = BodyFormat::select(context.request.param("as"), record.body());
    let link = |name: &str| context.request.link_with_param("as", name);
    let topic = record.topic();
    let queue = record.queue();
    let place = text::url_encode(&format!("{}/{}", queue.broker, queue.id));
    let onwards =
        format!("q={}&queue={place}&from={}", text::url_encode(&queue.topic), record.offset());
    let mut page = MessagePage {
        f: context.layout(
            &records::display_name(&record),
            &format!("message get {}", text::shell_quote(&id)),
        ),
        name: records::display_name(&record),
        topic: topic.to_owned(),
        search: format!("{}messages?q={}", context.request.root, text::url_encode(topic)),
        summary,
        trace,
        pager,
        onwards: format!("{}messages?{onwards}", context.request.root),
        facts: message_properties(&record),
        forms: BodyFormat::ALL
            .map(|(one, name, shown)| (shown, link(name), one == body_format))
            .to_vec(),
        pieces: Vec::new(),
        note: String::new(),
        resend: format!("{}message/resend?id={}", context.request.root, text::url_encode(&id)),
        download: format!("{}message/body?id={}", context.request.root, text::url_encode(&id)),
    };
    (page.pieces, page.note) = body::format_to_fit(body_format, record.body(), render(&page).len());
    page_response(&page)
}

pub(super) async fn download(context: &PageContext<'_>) -> Result<PageResponse> {
    let (_, record) = find_message(context).await?;
    // The id of a message has only letters, digits and hyphens.
    let name = format!("{}.bin", record.message_id());
    let body = record.body().to_vec().into();
    Ok(PageResponse::Download { name, content_type: "application/octet-stream", body })
}

pub(super) fn message_properties(record: &Record) -> Vec<(String, String)> {
    let mut facts = Vec::new();
    let mut fact = |name: &str, value: String| facts.push((name.to_owned(), value));
    record.keys().into_iter().for_each(|key| fact("Key", key.to_owned()));
    record.tag().into_iter().for_each(|tag| fact("Tag", tag.to_owned()));
    record.group().into_iter().for_each(|group| fact("Message group", group.to_owned()));
    if let Some(error) = record.last_error() {
        fact("Last error", error.to_owned());
    }
    record.properties().into_iter().for_each(|(name, value)| fact(name, value.to_owned()));
    fact("Size", text::bytes(record.body().len() as u64));
    fact("Id", record.id());
    fact("Stored id", record.stored_id().to_string());
    facts
}

/// Builds a message's trace: its steps, a summary of the groups' progress, and the pager of those
/// groups.
async fn build_trace(
    context: &PageContext<'_>,
    admin: &Admin,
    record: &Record,
) -> (Vec<TraceStep>, String, Pager) {
    let born = record.born_at();
    let stored = record.stored_at();
    let place = format!("{}/{}", record.queue().broker, record.queue().id);
    let mut steps = vec![
        TraceStep {
            time: Some(TimeElement::new(born)),
            class: "done",
            title: "Sent".to_owned(),
            detail: record.born_host().map(|host| format!("from {host}")).unwrap_or_default(),
            ..TraceStep::default()
        },
        TraceStep {
            time: Some(TimeElement::new(stored)),
            class: "done",
            title: format!("Stored on {}", record.broker()),
            detail: format!("queue {place}, offset {}", record.offset()),
            hint: RichText::default(),
            took: stored.duration_since(born).map(text::age).unwrap_or_default(),
        },
    ];
    if let Some(origin) = record.origin() {
        steps[1].detail += &format!("; it was in {} before", origin.queue);
    }
    let reports = match context.cluster.topic(TRACE_TOPIC) {
        Some(_) => admin.message_trace(record.message_id()).await.map(|trace| trace.reports),
        None => Ok(Vec::new()),
    };
    let reports = reports.unwrap_or_default();
    let mut deliveries: Vec<TraceStep> = reports.iter().filter_map(step_from_report).collect();
    if deliveries.len() > REPORTS_MAX {
        let title = format!("{} more deliveries", deliveries.len() - REPORTS_MAX);
        deliveries.truncate(REPORTS_MAX);
        let hint = RichText::with_commands("`ringmq message trace` lists all.");
        deliveries.push(TraceStep { title, hint, ..TraceStep::default() });
    }
    steps.append(&mut deliveries);
    let mut finished = 0_u64;
    let mut waiting = 0_u64;
    let readers =
        context.cluster.groups.iter().filter(|group| group.topics.contains_key(record.topic()));
    let mut readers: Vec<&GroupRow> = readers.collect();
    let mut pager = Pager::paginate_ranked(context, GROUPS_MAX, &mut readers, |group| &group.name);
    for group in readers {
        // A client's trace report is more precise than the group's offsets.
        let of_group = reports.iter().filter(|report| report.name == *group.name);
        if let Some(is_finished) = any_delivery_succeeded(of_group.map(|report| report.result)) {
            if is_finished {
                finished += 1;
            } else {
                waiting += 1;
            }
            continue;
        }
        let Some(step) = step_from_offsets(admin, record, group).await else { continue };
        if step.class == "done" {
            finished += 1
        } else {
            waiting += 1
        }
        steps.push(step);
    }
    let summary = match (finished, waiting) {
        (0, 0) => "No group reads it.".to_owned(),
        (0, 1) => "1 group has not finished it.".to_owned(),
        (0, waiting) => format!("{} have not finished it.", format_group_count(waiting)),
        (finished, 0) => format!("{} finished it.", format_group_count(finished)),
        (finished, 1) => format!("{} finished it, 1 has not.", format_group_count(finished)),
        (finished, waiting) => {
            format!("{} finished it, {waiting} have not.", format_group_count(finished))
        }
    };
    if pager.text.is_empty() {
        return (steps, summary, pager);
    }
    pager.text = format!("Groups {}", pager.text);
    (steps, format!("{}: {summary}", pager.text), pager)
}

fn format_group_count(count: u64) -> String {
    text::pluralize(count, "group")
}

/// Whether one of a group's reported deliveries succeeded; `None` if it reported none.
fn any_delivery_succeeded(results: impl Iterator<Item = TraceResult>) -> Option<bool> {
    results.filter_map(delivery_class_and_text).map(|(class, _)| class == "done").max()
}

/// The CSS class and the text for the result of a delivery; `None` for that of a send.
fn delivery_class_and_text(result: TraceResult) -> Option<(&'static str, &'static str)> {
    match result {
        TraceResult::Stored | TraceResult::OneWay | TraceResult::NotSent => None,
        TraceResult::Consumed => Some(("done", "finished it")),
        TraceResult::HandedOut => Some(("done", "received it")),
        TraceResult::DeadLetter | TraceResult::LeftOut => Some(("held", "gave it up")),
        _ => Some(("", "failed, and gets it again")),
    }
}

/// The trace step for a delivery that a client reported.
fn step_from_report(report: &TraceReport) -> Option<TraceStep> {
    let (class, outcome) = delivery_class_and_text(report.result)?;
    let mut detail = report.client.clone();
    if report.attempt > 1 {
        detail += &format!(", attempt {}", report.attempt);
    }
    if let Some(error) = &report.error {
        detail += &format!(": “{error}”");
    }
    Some(TraceStep {
        time: Some(TimeElement::new(report.begun_at)),
        class,
        title: format!("{} {outcome}", report.name),
        detail: ellipsize(&detail, DETAIL_CHARACTERS),
        hint: RichText::default(),
        took: text::age(report.took),
    })
}

/// The trace step that shows whether a group has consumed the message, inferred from its offsets.
async fn step_from_offsets(admin: &Admin, record: &Record, group: &GroupRow) -> Option<TraceStep> {
    let offset = record.offset();
    let queue = group.queues.iter().find(|queue| queue.queue == *record.queue())?;
    let step = |class, title: String, detail: String| {
        Some(TraceStep { class, title, detail, ..TraceStep::default() })
    };
    let name = &group.name;
    let blocking = group.cause.as_ref().and_then(|cause| cause.message.as_ref());
    if blocking.is_some_and(|(queue, at)| *queue == *record.queue() && *at == offset) {
        let detail = group.cause.as_ref().map(|cause| cause.detail.clone()).unwrap_or_default();
        return step("held", format!("{name} is processing it"), detail);
    }
    if offset >= queue.committed {
        let jumps = admin.offset_jumps(record.queue(), offset).await.ok()?;
        let before = jumps.count(queue.committed..offset);
        let detail = match before {
            0 => "It is the next one of its queue.".to_owned(),
            _ => format!("{} before it.", text::pluralize(before, "message")),
        };
        return step("", format!("{name} has not finished it"), detail);
    }
    // The committed offset also passes failed messages, so check the dead-letter topic.
    if group.dead_letters > 0 {
        let dlq_topic = format!("%DLQ%{name}");
        if let Ok(dead_letter) = admin.message(Some(&dlq_topic), record.message_id()).await {
            let error = dead_letter.last_error().unwrap_or("no error was given").to_owned();
            let title = format!("{name} moved it to the dead-letter topic");
            return step("held", title, format!("“{error}”"));
        }
    }
    let detail = match group.topics.get(record.topic()).and_then(Option::as_ref) {
        Some(filter) => format!("or skipped it: its filter is {filter}"),
        None if group.retrying > 0 => "or tries it again: some messages failed".to_owned(),
        None => String::new(),
    };
    step("done", format!("{name} finished it"), detail)
}

#[cfg(test)]
mod tests {
    use super::any_delivery_succeeded;
    use ringmq::TraceResult::{Consumed, DeadLetter, RetriedLater, Stored};

    #[test]
    fn only_a_successful_delivery_finishes_a_message() {
        assert_eq!(any_delivery_succeeded([RetriedLater, Consumed].into_iter()), Some(true));
        assert_eq!(any_delivery_succeeded([RetriedLater, DeadLetter].into_iter()), Some(false));
        // A producer may have the name of a consumer group.
        assert_eq!(any_delivery_succeeded([Stored].into_iter()), None);
    }
}
