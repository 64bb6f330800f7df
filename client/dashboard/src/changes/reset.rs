//! Moves a group's offsets. The page shows for each queue what will happen, and the button carries what
//! it showed: if the result would differ by more than a hundredth, nothing is changed.

use super::groups::place;
use super::wrong;
use crate::form::Form;
use crate::pages::{Context, Frame, Pager, Result, Shown, messages, render, shown};
use crate::table::{Cell, Table};
use crate::text;
use askama::Template;
use axum::http::StatusCode;
use jiff::Timestamp;
use ringmq::{Queue, QueueReset, ResetTo};

/// Queues that the page shows at first.
const FEW: usize = 8;
/// Most topics to choose from. Among more, the topic is typed.
const CHOICES_MAX: usize = 200;

#[derive(Template)]
#[template(path = "reset.html")]
struct Page {
    f: Frame,
    name: String,
    back: String,
    title: String,
    /// `None`: where to is decided.
    choice: Option<Choice>,
    /// What was chosen, for the form that does it.
    hidden: Vec<(&'static str, String)>,
    about: String,
    table: Table,
    more: usize,
    all: String,
    effect: String,
    detail: String,
    button: String,
    trouble: String,
}

/// Where a group shall go on, as it was typed.
pub(super) struct Choice {
    topics: Vec<String>,
    topic: String,
    /// `time`, `first`, `last` or `offset`.
    to: String,
    time: String,
    /// The same time, also if it was given as `-10m`.
    exact: Option<String>,
    queue: String,
    offset: String,
}

/// What a reset will do.
pub(super) struct Preview {
    pub(super) queues: Vec<QueueReset>,
    again: u64,
    skipped: u64,
}

impl Preview {
    pub(super) fn new(mut queues: Vec<QueueReset>) -> Preview {
        let again = queues.iter().map(QueueReset::again).sum();
        let skipped = queues.iter().map(QueueReset::skipped).sum();
        queues.sort_by(|a, b| a.queue.cmp(&b.queue));
        Preview { queues, again, skipped }
    }

    /// What a button carries.
    fn seen(&self) -> String {
        format!("{}-{}-{}", self.queues.len(), self.again, self.skipped)
    }

    /// Whether a page that showed this showed the same, but for a hundredth.
    pub(super) fn is_like(&self, seen: &str) -> bool {
        let numbers: Vec<u64> = seen.split('-').filter_map(|part| part.parse().ok()).collect();
        let is_near = |now: u64, then: u64| now.abs_diff(then) <= then / 100;
        match numbers.as_slice() {
            [queues, again, skipped] => {
                *queues == self.queues.len() as u64
                    && is_near(self.again, *again)
                    && is_near(self.skipped, *skipped)
            }
            _ => false,
        }
    }
}

impl Choice {
    /// Reads what was chosen, from the address or from the form that repeats it.
    fn read(topics: Vec<String>, get: impl Fn(&str) -> String) -> Choice {
        let or = |name: &str, default: &str| match get(name) {
            text if text.is_empty() => default.to_owned(),
            text => text,
        };
        Choice {
            topic: get("topic"),
            topics,
            to: or("to", "time"),
            time: or("time", "-10m"),
            exact: None,
            queue: get("queue"),
            offset: get("offset"),
        }
    }

    /// The place in the client's terms, and the only queue if one is named.
    fn place(&self) -> Result<(ResetTo, Option<(String, u32)>)> {
        if !self.topic.is_empty() && !self.topics.contains(&self.topic) {
            return Err(wrong(format!("This group reads no topic {}", self.topic)));
        }
        Ok(match self.to.as_str() {
            "first" => (ResetTo::First, None),
            "last" => (ResetTo::Last, None),
            "offset" => {
                let offset = self.offset.parse().map_err(|_| wrong("An offset is a number"))?;
                let queue = self.queue.rsplit_once('/');
                let queue = queue.and_then(|(name, id)| Some((name.to_owned(), id.parse().ok()?)));
                let queue = queue.ok_or_else(|| wrong("A queue is named as in broker-a/5"))?;
                if self.topic.is_empty() && self.topics.len() != 1 {
                    return Err(wrong("Choose the topic of the queue"));
                }
                (ResetTo::Offset(offset), Some(queue))
            }
            _ => {
                let time = messages::time(&self.time, Timestamp::now()).ok_or_else(|| {
                    let text = "is not a valid time: write -10m, 14:02 or 2026-01-31T12:00:00Z";
                    wrong(format!("{} {text}", self.time))
                })?;
                (ResetTo::Time(time), None)
            }
        })
    }

    /// The only topic, if one is chosen.
    fn topic(&self) -> Option<&str> {
        match (self.topic.as_str(), self.topics.as_slice()) {
            ("", [one]) => Some(one),
            ("", _) => None,
            (topic, _) => Some(topic),
        }
    }

    /// The command that shows the same.
    fn command(&self, group: &str) -> String {
        let mut command = format!("group reset {}", text::quoted(group));
        if let Some(topic) = self.topic() {
            command += &format!(" --topic {}", text::quoted(topic));
        }
        let to = match self.to.as_str() {
            "offset" => {
                let (broker, id) = self.queue.rsplit_once('/').unwrap_or(("", &self.queue));
                let (broker, id) = (text::quoted(broker), text::quoted(id));
                command += &format!(" --broker {broker} --queue {id}");
                &self.offset
            }
            "time" => &self.time,
            other => other,
        };
        format!("{command} --to {} --dry-run", text::quoted_value(to))
    }
}

pub(super) async fn reset(context: &Context<'_>, name: &str, form: Option<&Form>) -> Result<Shown> {
    let admin = context.admin()?;
    // A group that nobody used yet has no topics.
    admin.describe_group(name).await?;
    let known = context.cluster.group(name);
    let topics: Vec<String> =
        known.map(|group| group.topics.keys().cloned().collect()).unwrap_or_default();
    let get = |key: &str| match form {
        Some(form) => form.get(key).to_owned(),
        None => context.ask.get(key).to_owned(),
    };
    let mut choice = Choice::read(topics, get);
    let (to, only) = match choice.place() {
        Ok(place) => place,
        Err(trouble) => {
            let mut page = page_of(context, name, "Reset offsets".to_owned(), Some(choice), None);
            page.trouble = trouble.title;
            return Ok(Shown::Refused(trouble.status, render(&page)));
        }
    };
    let mut queues = admin.preview_reset(name, choice.topic(), to).await?;
    if let Some((broker, id)) = &only {
        queues.retain(|reset| *reset.queue.broker == **broker && reset.queue.id == *id);
        if queues.is_empty() {
            return Err(wrong(format!("{name} reads no queue {broker}/{id} there")));
        }
    }
    let preview = Preview::new(queues);
    if !form.is_some_and(|form| preview.is_like(form.get("seen"))) {
        if let ResetTo::Time(time) = to {
            // What is confirmed later is this time, not ten minutes before that moment.
            choice.exact = Timestamp::try_from(time).ok().map(|at| format!("{at:.3}"));
        }
        let title = "Reset offsets".to_owned();
        return page(context, name, title, Some(choice), preview, form.is_some()).await;
    }
    let before = preview.queues.iter().map(|reset| (reset.queue.clone(), reset.from_offset));
    let before: Vec<(Queue, u64)> = before.collect();
    let moved = match (&only, choice.topic()) {
        (Some(_), _) => {
            let queues: Vec<Queue> = before.iter().map(|(queue, _)| queue.clone()).collect();
            admin.reset_queues(name, &queues, to).await
        }
        (None, Some(topic)) => admin.reset_offsets(name, topic, to).await,
        (None, None) => admin.reset_group(name, to).await,
    };
    // Also if only some brokers did it.
    context.app.undos.remember(name, context.visitor.user.clone(), before);
    moved?;
    Ok(Shown::Redirect(context.link("groups", name)))
}

/// The page before a reset. `has_changed`: it was confirmed, and would do something else by now.
pub(super) async fn page(
    context: &Context<'_>,
    name: &str,
    title: String,
    choice: Option<Choice>,
    preview: Preview,
    has_changed: bool,
) -> Result<Shown> {
    let mut page = page_of(context, name, title, choice, Some(preview));
    if !has_changed {
        return shown(&page);
    }
    page.trouble = "Nothing was changed: the numbers are more than 1% different by now.".to_owned();
    Ok(Shown::Refused(StatusCode::CONFLICT, render(&page)))
}

fn page_of(
    context: &Context<'_>,
    name: &str,
    title: String,
    choice: Option<Choice>,
    preview: Option<Preview>,
) -> Page {
    let is_known = preview.is_some();
    let preview = preview.unwrap_or_else(|| Preview::new(Vec::new()));
    let (again, skipped) = (text::count(preview.again), text::count(preview.skipped));
    let consumers = context.cluster.group(name).map_or(0, |group| group.consumers.len() as u64);
    let (effect, consequence, button) = match (preview.again, preview.skipped) {
        (0, 0) if !is_known => (String::new(), "", String::new()),
        (0, 0) => (format!("Nothing changes for {name}."), "", String::new()),
        (_, 0) => (
            format!("{name} will receive {} again.", text::counted(preview.again, "message")),
            "It processes them twice unless it recognises duplicates.",
            format!("Deliver {again} again"),
        ),
        (0, _) => (
            format!("{name} will never receive {}.", text::counted(preview.skipped, "message")),
            "They stay in their topics until they expire.",
            format!("Skip {}", text::counted(preview.skipped, "message")),
        ),
        _ => (
            format!("{name} will receive {again} messages again, and skip {skipped}."),
            "It processes some twice unless it recognises duplicates.",
            format!("Deliver {again} again, skip {skipped}"),
        ),
    };
    let running = match consumers {
        _ if !is_known => String::new(),
        0 => String::new(),
        1 => " Its consumer keeps running.".to_owned(),
        _ => format!(" Its {consumers} consumers keep running."),
    };
    let undo = if button.is_empty() { "" } else { " You can undo this for 24 hours." };
    let command = choice.as_ref().map(|choice| choice.command(name));
    let command = command.unwrap_or_else(|| format!("group describe {}", text::quoted(name)));
    let shows_all = !context.ask.get("all").is_empty();
    let count = preview.queues.len();
    let mut queues: Vec<&QueueReset> = preview.queues.iter().collect();
    let has_topics = queues.iter().any(|reset| reset.queue.topic != queues[0].queue.topic);
    let pager = match shows_all {
        true => Pager::cut(context, &mut queues),
        false => {
            queues.truncate(FEW);
            Pager::default()
        }
    };
    let mut hidden = vec![("seen", preview.seen())];
    if let Some(Choice { topic, to, time, exact, queue, offset, .. }) = &choice {
        let time = exact.as_ref().unwrap_or(time);
        let chosen =
            [("topic", topic), ("to", to), ("time", time), ("queue", queue), ("offset", offset)];
        hidden.extend(chosen.map(|(name, value)| (name, value.clone())));
    }
    Page {
        f: context.frame(&format!("{title} of {name}"), &command).still(),
        name: name.to_owned(),
        back: format!("{}{}", context.ask.root, place(name)),
        title,
        about: match choice.as_ref().and_then(Choice::topic) {
            Some(topic) => format!("{topic}, {}", text::counted(count as u64, "queue")),
            None => text::counted(count as u64, "queue"),
        },
        choice,
        hidden,
        table: match is_known {
            true => Table { pager, ..table(&queues, has_topics) },
            false => Table {
                empty: "Correct where to start from, then press Preview.".to_owned(),
                ..Table::default()
            },
        },
        more: if shows_all { 0 } else { count.saturating_sub(FEW) },
        all: context.ask.with("all", "1"),
        effect,
        detail: format!("{consequence}{running}{undo}"),
        button,
        trouble: String::new(),
    }
}

fn table(queues: &[&QueueReset], has_topics: bool) -> Table {
    let heads =
        [("Queue", ""), ("Now at", "n min"), ("Goes to", "n"), ("Again", "n"), ("Skipped", "n")];
    let mut table = Table::new("resets", &heads);
    for reset in queues {
        let Queue { topic, broker, id, .. } = &reset.queue;
        let place =
            if has_topics { format!("{topic}/{broker}/{id}") } else { format!("{broker}/{id}") };
        let cells = vec![
            Cell::from(&*place),
            reset.from_offset.to_string().into(),
            Cell::from(reset.to_offset.to_string()).tone("strong"),
            Cell::count(reset.again()),
            Cell::count(reset.skipped()),
        ];
        table.push(place, cells);
    }
    table.empty = "This group has read nothing yet, so it has no offsets.".to_owned();
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hundredth_more_or_less_is_the_same() {
        let preview = |again, skipped| Preview { queues: Vec::new(), again, skipped };
        let seen = preview(10_000, 0).seen();
        assert!(preview(10_100, 0).is_like(&seen) && preview(9_900, 0).is_like(&seen));
        assert!(!preview(10_101, 0).is_like(&seen) && !preview(10_000, 1).is_like(&seen));
        assert!(!preview(0, 0).is_like("") && !preview(0, 0).is_like("x-0-0"));
        assert!(!preview(4, 0).is_like("0-3-0"), "few messages differ by much");
    }
}
