//! One message: its way, its properties and its body.

use super::body::{self, Form, Piece};
use super::{Context, Frame, Pager, Result, Shown, Trouble, records, render, shown};
use crate::cluster::GroupRow;
use crate::prose::Prose;
use crate::table::{Moment, clipped};
use crate::text;
use askama::Template;
use ringmq::{Admin, ErrorKind, MessageRef, Record, TraceReport, TraceResult};

const TRACE_TOPIC: &str = "RMQ_SYS_TRACE_TOPIC";
/// Groups on one page. For each, the page may ask whether the message failed.
const GROUPS_MAX: usize = 10;
/// Most reported deliveries that the page shows, and the characters of what each says.
const REPORTS_MAX: usize = 50;
const DETAIL_CHARACTERS: usize = 400;

#[derive(Template)]
#[template(path = "message.html")]
struct Page {
    f: Frame,
    name: String,
    topic: String,
    search: String,
    summary: String,
    way: Vec<Step>,
    pager: Pager,
    /// The message's queue from this message on.
    onwards: String,
    facts: Vec<(String, String)>,
    forms: Vec<(&'static str, String, bool)>,
    pieces: Vec<Piece>,
    note: String,
    download: String,
    resend: String,
}

/// Something that happened to the message.
#[derive(Default)]
struct Step {
    time: Option<Moment>,
    /// `done`, `held`, or nothing.
    class: &'static str,
    title: String,
    detail: String,
    hint: Prose,
    took: String,
}

async fn find(context: &Context<'_>) -> Result<(Admin, Record)> {
    let admin = context.admin()?;
    let id: MessageRef = context.ask.get("id").parse()?;
    match admin.message(None, id).await {
        Ok(record) => Ok((admin, record)),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(Trouble::missing(
            "This message has expired, or never existed",
            "A topic keeps messages for its retention time. The page of the topic shows it.",
        )),
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn show(context: &Context<'_>) -> Result<Shown> {
    let (admin, record) = find(context).await?;
    let id = record.stored_id().to_string();
    let (way, summary, pager) = way(context, &admin, &record).await;
    let form = Form::of(context.ask.get("as"), record.body());
    let link = |name: &str| context.ask.with("as", name);
    let topic = record.topic();
    let queue = record.queue();
    let place = text::encoded(&format!("{}/{}", queue.broker, queue.id));
    let onwards =
        format!("q={}&queue={place}&from={}", text::encoded(&queue.topic), record.offset());
    let mut page = Page {
        f: context.frame(&records::name(&record), &format!("message get {}", text::quoted(&id))),
        name: records::name(&record),
        topic: topic.to_owned(),
        search: format!("{}messages?q={}", context.ask.root, text::encoded(topic)),
        summary,
        way,
        pager,
        onwards: format!("{}messages?{onwards}", context.ask.root),
        facts: facts(&record),
        forms: Form::ALL.map(|(one, name, shown)| (shown, link(name), one == form)).to_vec(),
        pieces: Vec::new(),
        note: String::new(),
        resend: format!("{}message/resend?id={}", context.ask.root, text::encoded(&id)),
        download: format!("{}message/body?id={}", context.ask.root, text::encoded(&id)),
    };
    (page.pieces, page.note) = body::fitted(form, record.body(), render(&page).len());
    shown(&page)
}

pub(super) async fn download(context: &Context<'_>) -> Result<Shown> {
    let (_, record) = find(context).await?;
    // The id of a message has only letters, digits and hyphens.
    let name = format!("{}.bin", record.message_id());
    let body = record.body().to_vec().into();
    Ok(Shown::File { name, kind: "application/octet-stream", body })
}

pub(super) fn facts(record: &Record) -> Vec<(String, String)> {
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

/// The steps, one sentence about the groups, and which groups those are.
async fn way(context: &Context<'_>, admin: &Admin, record: &Record) -> (Vec<Step>, String, Pager) {
    let (born, stored) = (record.born_at(), record.stored_at());
    let place = format!("{}/{}", record.queue().broker, record.queue().id);
    let mut steps = vec![
        Step {
            time: Some(Moment::of(born)),
            class: "done",
            title: "Sent".to_owned(),
            detail: record.born_host().map(|host| format!("from {host}")).unwrap_or_default(),
            ..Step::default()
        },
        Step {
            time: Some(Moment::of(stored)),
            class: "done",
            title: format!("Stored on {}", record.broker()),
            detail: format!("queue {place}, offset {}", record.offset()),
            hint: Prose::default(),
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
    let mut deliveries: Vec<Step> = reports.iter().filter_map(reported).collect();
    if deliveries.len() > REPORTS_MAX {
        let title = format!("{} more deliveries", deliveries.len() - REPORTS_MAX);
        deliveries.truncate(REPORTS_MAX);
        let hint = Prose::advice("`ringmq message trace` lists all.");
        deliveries.push(Step { title, hint, ..Step::default() });
    }
    steps.append(&mut deliveries);
    let (mut finished, mut waiting) = (0_u64, 0_u64);
    let readers =
        context.cluster.groups.iter().filter(|group| group.topics.contains_key(record.topic()));
    let mut readers: Vec<&GroupRow> = readers.collect();
    let mut pager = Pager::cut_by(context, "page", GROUPS_MAX, &mut readers);
    for group in readers {
        // What a client reported is more exact.
        if reports.iter().any(|report| report.name == *group.name) {
            finished += 1;
            continue;
        }
        let Some(step) = standing(admin, record, group).await else { continue };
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
        (0, waiting) => format!("{} have not finished it.", groups(waiting)),
        (finished, 0) => format!("{} finished it.", groups(finished)),
        (finished, 1) => format!("{} finished it, 1 has not.", groups(finished)),
        (finished, waiting) => format!("{} finished it, {waiting} have not.", groups(finished)),
    };
    if pager.text.is_empty() {
        return (steps, summary, pager);
    }
    pager.text = format!("Groups {}", pager.text);
    (steps, format!("{}: {summary}", pager.text), pager)
}

fn groups(count: u64) -> String {
    text::counted(count, "group")
}

/// A delivery that a client reported.
fn reported(report: &TraceReport) -> Option<Step> {
    let (class, what) = match report.result {
        TraceResult::Stored | TraceResult::OneWay | TraceResult::NotSent => return None,
        TraceResult::Consumed => ("done", "finished it"),
        TraceResult::HandedOut => ("done", "received it"),
        TraceResult::DeadLetter | TraceResult::LeftOut => ("held", "gave it up"),
        _ => ("", "failed, and gets it again"),
    };
    let mut detail = report.client.clone();
    if report.attempt > 1 {
        detail += &format!(", attempt {}", report.attempt);
    }
    if let Some(error) = &report.error {
        detail += &format!(": “{error}”");
    }
    Some(Step {
        time: Some(Moment::of(report.begun_at)),
        class,
        title: format!("{} {what}", report.name),
        detail: clipped(&detail, DETAIL_CHARACTERS),
        hint: Prose::default(),
        took: text::age(report.took),
    })
}

/// Where a group stands with the message, as its offsets say.
async fn standing(admin: &Admin, record: &Record, group: &GroupRow) -> Option<Step> {
    let offset = record.offset();
    let queue = group.queues.iter().find(|queue| queue.queue == *record.queue())?;
    let step = |class, title: String, detail: String| {
        Some(Step { class, title, detail, ..Step::default() })
    };
    let name = &group.name;
    let held = group.cause.as_ref().and_then(|cause| cause.message.as_ref());
    if held.is_some_and(|(queue, at)| *queue == *record.queue() && *at == offset) {
        let detail = group.cause.as_ref().map(|cause| cause.detail.clone()).unwrap_or_default();
        return step("held", format!("{name} is processing it"), detail);
    }
    if offset >= queue.committed {
        let before = offset - queue.committed;
        let detail = match before {
            0 => "It is the next one of its queue.".to_owned(),
            _ => format!("{} before it.", text::counted(before, "message")),
        };
        return step("", format!("{name} has not finished it"), detail);
    }
    // A failed message leaves its queue too.
    if group.dead_letters > 0 {
        let letters = format!("%DLQ%{name}");
        if let Ok(letter) = admin.message(Some(&letters), record.message_id()).await {
            let error = letter.last_error().unwrap_or("no error was given").to_owned();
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
