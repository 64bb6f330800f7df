//! Resets a group's offsets. The page previews the effect on each queue, and the form submits the
//! previewed totals: if the result would differ by more than 1 %, nothing is changed.

use super::groups::group_path;
use super::invalid_input;
use crate::pages::{
    PageContext, PageLayout, PageResponse, Pager, Result, messages, page_response, render,
};
use crate::table::{HtmlCell, HtmlTable};
use crate::text;
use askama::Template;
use axum::http::StatusCode;
use jiff::Timestamp;
use ringmq::{Queue, QueueReset, ResetTo};

/// Number of queues that the page shows at first.
const INITIAL_QUEUES_SHOWN: usize = 8;
/// Maximum number of topics in the selection list. With more, the user types the topic.
const CHOICES_MAX: usize = 200;

#[derive(Template)]
#[template(path = "reset.html")]
struct OffsetResetPage {
    f: PageLayout,
    name: String,
    back: String,
    title: String,
    /// The editable target; `None` if it is predetermined.
    choice: Option<ResetTargetForm>,
    /// Hidden fields with the chosen target, for the form that applies the reset.
    hidden: Vec<(&'static str, String)>,
    about: String,
    table: HtmlTable,
    more: usize,
    all: String,
    effect: String,
    detail: String,
    button: String,
    error: String,
}

/// The target of an offset reset, as the user typed it.
pub(super) struct ResetTargetForm {
    topics: Vec<String>,
    topic: String,
    /// `time`, `first`, `last` or `offset`.
    to: String,
    time: String,
    /// `time` as an absolute timestamp, even if it was given as `-10m`.
    absolute_time: Option<String>,
    queue: String,
    offset: String,
}

/// What a reset will do.
pub(super) struct ResetPreview {
    pub(super) queues: Vec<QueueReset>,
    redelivered_messages: u64,
    skipped_messages: u64,
}

impl ResetPreview {
    pub(super) fn new(mut queues: Vec<QueueReset>) -> ResetPreview {
        let again = queues.iter().map(QueueReset::again).sum();
        let skipped = queues.iter().map(QueueReset::skipped).sum();
        queues.sort_by(|a, b| a.queue.cmp(&b.queue));
        ResetPreview { queues, redelivered_messages: again, skipped_messages: skipped }
    }

    /// The totals of the preview, encoded for the confirmation form.
    fn fingerprint(&self) -> String {
        format!("{}-{}-{}", self.queues.len(), self.redelivered_messages, self.skipped_messages)
    }

    /// Whether this preview is within 1 % of the one whose fingerprint the form submitted.
    pub(super) fn matches_fingerprint(&self, fingerprint: &str) -> bool {
        let numbers: Vec<u64> =
            fingerprint.split('-').filter_map(|part| part.parse().ok()).collect();
        let is_near = |now: u64, then: u64| now.abs_diff(then) <= then / 100;
        match numbers.as_slice() {
            [queues, again, skipped] => {
                *queues == self.queues.len() as u64
                    && is_near(self.redelivered_messages, *again)
                    && is_near(self.skipped_messages, *skipped)
            }
            _ => false,
        }
    }
}

impl ResetTargetForm {
    /// Reads the target from the query string or from the submitted form.
    fn from_params(topics: Vec<String>, get: impl Fn(&str) -> String) -> ResetTargetForm {
        let or = |name: &str, default: &str| match get(name) {
            text if text.is_empty() => default.to_owned(),
            text => text,
        };
        ResetTargetForm {
            topic: get("topic"),
            topics,
            to: or("to", "time"),
            time: or("time", "-10m"),
            absolute_time: None,
            queue: get("queue"),
            offset: get("offset"),
        }
    }

    /// Validates and returns the target in the client's terms, and the only queue if one is named.
    fn parse_target(&self) -> Result<(ResetTo, Option<(String, u32)>)> {
        if !self.topic.is_empty() && !self.topics.contains(&self.topic) {
            return Err(invalid_input(format!("This group reads no topic {}", self.topic)));
        }
        Ok(match self.to.as_str() {
            "first" => (ResetTo::First, None),
            "last" => (ResetTo::Last, None),
            "offset" => {
                let offset =
                    self.offset.parse().map_err(|_| invalid_input("An offset is a number"))?;
                let queue = self.queue.rsplit_once('/');
                let queue = queue.and_then(|(name, id)| Some((name.to_owned(), id.parse().ok()?)));
                let queue =
                    queue.ok_or_else(|| invalid_input("A queue is named as in broker-a/5"))?;
                if self.topic.is_empty() && self.topics.len() != 1 {
                    return Err(invalid_input("Choose the topic of the queue"));
                }
                (ResetTo::Offset(offset), Some(queue))
            }
            _ => {
                let time = messages::parse_time(&self.time, Timestamp::now()).ok_or_else(|| {
                    let text = "is not a valid time: write -10m, 14:02 or 2026-01-31T12:00:00Z";
                    invalid_input(format!("{} {text}", self.time))
                })?;
                if ringmq_inspect::risks::is_in_future(time) {
                    return Err(invalid_input(format!("{} is in the future", self.time)));
                }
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

    /// The CLI command that shows the same preview.
    fn command(&self, group: &str) -> String {
        let mut command = format!("group reset {}", text::shell_quote(group));
        if let Some(topic) = self.topic() {
            command += &format!(" --topic {}", text::shell_quote(topic));
        }
        let to = match self.to.as_str() {
            "offset" => {
                let (broker, id) = self.queue.rsplit_once('/').unwrap_or(("", &self.queue));
                let broker = text::shell_quote(broker);
                let id = text::shell_quote(id);
                command += &format!(" --broker {broker} --queue {id}");
                &self.offset
            }
            "time" => &self.time,
            other => other,
        };
        format!("{command} --to {} --dry-run", text::shell_quote(to))
    }
}

pub(super) async fn reset(context: &PageContext<'_>, name: &str) -> Result<PageResponse> {
    let admin = context.admin()?;
    // A group that nobody used yet has no topics.
    admin.describe_group(name).await?;
    let known = context.cluster.group(name);
    let topics: Vec<String> =
        known.map(|group| group.topics.keys().cloned().collect()).unwrap_or_default();
    let get = |key: &str| match context.form {
        Some(form) => form.get(key).to_owned(),
        None => context.request.param(key).to_owned(),
    };
    let mut choice = ResetTargetForm::from_params(topics, get);
    let (to, only_queue) = match choice.parse_target() {
        Ok(target) => target,
        Err(error) => {
            let mut page =
                build_page(context, name, "Reset offsets".to_owned(), Some(choice), None);
            page.error = error.title;
            return Ok(PageResponse::Rejected(error.status, render(&page)));
        }
    };
    let mut queues = admin.preview_reset(name, choice.topic(), to).await?;
    if let Some((broker, id)) = &only_queue {
        queues.retain(|reset| *reset.queue.broker == **broker && reset.queue.id == *id);
        if queues.is_empty() {
            return Err(invalid_input(format!("{name} reads no queue {broker}/{id} there")));
        }
        let end = queues.iter().map(|reset| reset.max_offset).max().unwrap_or(0);
        if matches!(to, ResetTo::Offset(offset) if offset > end) {
            return Err(invalid_input(format!("The queue {broker}/{id} ends at offset {end}")));
        }
    }
    let preview = ResetPreview::new(queues);
    if !context.form.is_some_and(|form| preview.matches_fingerprint(form.get("seen"))) {
        if let ResetTo::Time(time) = to {
            // Pins a relative time, so that the confirmation resets to the previewed time.
            choice.absolute_time = Timestamp::try_from(time).ok().map(|at| format!("{at:.3}"));
        }
        let title = "Reset offsets".to_owned();
        return show_preview(context, name, title, Some(choice), preview, context.form.is_some())
            .await;
    }
    let before = preview.queues.iter().map(|reset| (reset.queue.clone(), reset.from_offset));
    let before: Vec<(Queue, u64)> = before.collect();
    let moved = match (&only_queue, choice.topic()) {
        (Some(_), _) => {
            let queues: Vec<Queue> = before.iter().map(|(queue, _)| queue.clone()).collect();
            admin.reset_queues(name, &queues, to).await
        }
        (None, Some(topic)) => admin.reset_offsets(name, topic, to).await,
        (None, None) => admin.reset_group(name, to).await,
    };
    // Saves the old offsets for undo, even if the reset succeeded on only some brokers.
    context.app.undos.record_reset(name, context.viewer.user.clone(), before);
    moved?;
    Ok(PageResponse::Redirect(context.link("groups", name)))
}

/// The preview page of a reset. `has_changed`: the user confirmed, but the effect has changed
/// since.
pub(super) async fn show_preview(
    context: &PageContext<'_>,
    name: &str,
    title: String,
    choice: Option<ResetTargetForm>,
    preview: ResetPreview,
    has_changed: bool,
) -> Result<PageResponse> {
    let mut page = build_page(context, name, title, choice, Some(preview));
    if !has_changed {
        return page_response(&page);
    }
    page.error = "Nothing was changed: the numbers are more than 1% different by now.".to_owned();
    Ok(PageResponse::Rejected(StatusCode::CONFLICT, render(&page)))
}

fn build_page(
    context: &PageContext<'_>,
    name: &str,
    title: String,
    choice: Option<ResetTargetForm>,
    preview: Option<ResetPreview>,
) -> OffsetResetPage {
    let is_known = preview.is_some();
    let preview = preview.unwrap_or_else(|| ResetPreview::new(Vec::new()));
    let again = text::format_count(preview.redelivered_messages);
    let skipped = text::format_count(preview.skipped_messages);
    let consumers = context.cluster.group(name).map_or(0, |group| group.consumers.len() as u64);
    let (effect, consequence, button) =
        match (preview.redelivered_messages, preview.skipped_messages) {
            (0, 0) if !is_known => (String::new(), "", String::new()),
            (0, 0) => (format!("Nothing changes for {name}."), "", String::new()),
            (_, 0) => (
                format!(
                    "{name} will receive {} again.",
                    text::pluralize(preview.redelivered_messages, "message")
                ),
                "It processes them twice unless it recognises duplicates.",
                format!("Deliver {again} again"),
            ),
            (0, _) => (
                format!(
                    "{name} will never receive {}.",
                    text::pluralize(preview.skipped_messages, "message")
                ),
                "They stay in their topics until they expire.",
                format!("Skip {}", text::pluralize(preview.skipped_messages, "message")),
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
    let command = command.unwrap_or_else(|| format!("group describe {}", text::shell_quote(name)));
    let shows_all = !context.request.param("all").is_empty();
    let count = preview.queues.len();
    let mut queues: Vec<&QueueReset> = preview.queues.iter().collect();
    let has_topics = queues.iter().any(|reset| reset.queue.topic != queues[0].queue.topic);
    let pager = match shows_all {
        true => Pager::paginate(context, &mut queues),
        false => {
            queues.truncate(INITIAL_QUEUES_SHOWN);
            Pager::default()
        }
    };
    let mut hidden = vec![("seen", preview.fingerprint())];
    if let Some(ResetTargetForm { topic, to, time, absolute_time: exact, queue, offset, .. }) =
        &choice
    {
        let time = exact.as_ref().unwrap_or(time);
        let chosen =
            [("topic", topic), ("to", to), ("time", time), ("queue", queue), ("offset", offset)];
        hidden.extend(chosen.map(|(name, value)| (name, value.clone())));
    }
    OffsetResetPage {
        f: context.layout(&format!("{title} of {name}"), &command).without_refresh(),
        name: name.to_owned(),
        back: format!("{}{}", context.request.root, group_path(name)),
        title,
        about: match choice.as_ref().and_then(ResetTargetForm::topic) {
            Some(topic) => format!("{topic}, {}", text::pluralize(count as u64, "queue")),
            None => text::pluralize(count as u64, "queue"),
        },
        choice,
        hidden,
        table: match is_known {
            true => HtmlTable { pager, ..preview_table(&queues, has_topics) },
            false => HtmlTable {
                empty: "Correct where to start from, then press Preview.".to_owned(),
                ..HtmlTable::default()
            },
        },
        more: if shows_all { 0 } else { count.saturating_sub(INITIAL_QUEUES_SHOWN) },
        all: context.request.link_with_param("all", "1"),
        effect,
        detail: format!("{consequence}{running}{undo}"),
        button,
        error: String::new(),
    }
}

fn preview_table(queues: &[&QueueReset], has_topics: bool) -> HtmlTable {
    let heads =
        [("Queue", ""), ("Now at", "n min"), ("Goes to", "n"), ("Again", "n"), ("Skipped", "n")];
    let mut table = HtmlTable::new("resets", &heads);
    for reset in queues {
        let Queue { topic, broker, id, .. } = &reset.queue;
        let queue_name =
            if has_topics { format!("{topic}/{broker}/{id}") } else { format!("{broker}/{id}") };
        let cells = vec![
            HtmlCell::from(&*queue_name),
            reset.from_offset.to_string().into(),
            HtmlCell::from(reset.to_offset.to_string()).tone("strong"),
            HtmlCell::count(reset.again()),
            HtmlCell::count(reset.skipped()),
        ];
        table.push(queue_name, cells);
    }
    table.empty = "This group has read nothing yet, so it has no offsets.".to_owned();
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previews_within_one_percent_match() {
        let preview = |again, skipped| ResetPreview {
            queues: Vec::new(),
            redelivered_messages: again,
            skipped_messages: skipped,
        };
        let seen = preview(10_000, 0).fingerprint();
        assert!(
            preview(10_100, 0).matches_fingerprint(&seen)
                && preview(9_900, 0).matches_fingerprint(&seen)
        );
        assert!(
            !preview(10_101, 0).matches_fingerprint(&seen)
                && !preview(10_000, 1).matches_fingerprint(&seen)
        );
        assert!(
            !preview(0, 0).matches_fingerprint("") && !preview(0, 0).matches_fingerprint("x-0-0")
        );
        assert!(!preview(4, 0).matches_fingerprint("0-3-0"), "few messages differ by much");
    }
}
