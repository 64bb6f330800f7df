//! The message browser: pages of a topic's messages, and its live tail.

use super::browse::{PageCursor, ScanDirection, ScannedPage, SearchFilter, TopicQueues, TopicScan};
use super::messages::MessageSearchPage;
use super::records::{self, MessageSummary};
use super::search::{SearchForm, parse_queue};
use super::{PageContext, PageResponse, Pager, Result, page_response};
use crate::table::{ROWS_PER_PAGE, TimeElement};
use crate::text;
use jiff::Timestamp;
use ringmq::{Queue, SeekTo};

/// Maximum number of messages that a live tail gets with one request.
const TAIL_ROWS: usize = 100;

/// The paging and live tail controls of the message browser.
pub(super) struct BrowserControls {
    pub(super) order: &'static str,
    /// Labels and URLs of the links to the adjacent pages, in the order of the rows.
    pub(super) links: Vec<(&'static str, String)>,
    /// The link that starts or stops the live tail.
    pub(super) toggle: (&'static str, String),
    pub(super) tail: Option<LiveTail>,
    /// The page ended early, at a message of this time.
    pub(super) stopped: Option<TimeElement>,
    /// Which queues are shown, if the topic has too many.
    pub(super) part: Pager,
}

/// The state of the message browser's live tail.
pub(super) struct LiveTail {
    /// URL of the page with the next messages.
    pub(super) next: String,
    /// How many messages the tail has not examined yet, if any, and the link that skips them.
    pub(super) behind: Option<(String, String)>,
}

/// A parsed and validated search in one topic.
struct SearchPlan {
    from: Option<SeekTo>,
    until: Option<SeekTo>,
    filter: SearchFilter,
    cursor: PageCursor,
    direction: ScanDirection,
    is_tail: bool,
}

impl SearchPlan {
    fn parse(
        context: &PageContext<'_>,
        search: &SearchForm,
    ) -> std::result::Result<SearchPlan, String> {
        let request = context.request;
        let cursor = |text: &str| {
            PageCursor::parse(text)
                .ok_or("This link to a page is incomplete. Press Find to start again")
        };
        let (cursor, direction) = match (request.param("after"), request.param("before")) {
            ("", "") if search.from.is_empty() => (PageCursor::new(), ScanDirection::Older),
            ("", "") => (PageCursor::new(), ScanDirection::Newer),
            (after, "") => (cursor(after)?, ScanDirection::Newer),
            ("", before) => (cursor(before)?, ScanDirection::Older),
            _ => return Err("A page is after a place or before one, not both".to_owned()),
        };
        let started =
            Timestamp::try_from(cursor.search_started_at()).unwrap_or_else(|_| Timestamp::now());
        let (from, until) = search.range(started)?;
        let filter = SearchFilter::parse(&search.tag, &search.key, &search.sql)?;
        let is_tail = !request.param("tail").is_empty();
        Ok(SearchPlan { from, until, filter, cursor, direction, is_tail })
    }

    fn is_oldest_first(&self) -> bool {
        self.from.is_some() && !self.is_tail
    }
}

/// Shows messages of the topic that `search.q` names.
pub(super) async fn show(context: &PageContext<'_>, search: SearchForm) -> Result<PageResponse> {
    let plan = match SearchPlan::parse(context, &search) {
        Ok(plan) => plan,
        Err(reason) => return MessageSearchPage::reject(context, search, reason),
    };
    let admin = context.admin()?;
    let topic_queues = TopicQueues::fetch(&admin, &search.q).await?;
    let mut chosen: Vec<Queue> =
        topic_queues.all.iter().filter(|queue| search.includes_queue(queue)).cloned().collect();
    if chosen.is_empty() && !search.queue.is_empty() && topic_queues.unregistered_sets.is_empty() {
        let topic = &search.q;
        let queue = &search.queue;
        let reason =
            format!("{topic} has no queue {queue}. Name a broker, or a queue as in broker-a/5");
        return MessageSearchPage::reject(context, search, reason);
    }
    let (part, number) = paginate_queues(context, &search, &mut chosen);
    let (queues, mut gaps) = topic_queues.online_queues_and_warnings(&chosen);
    let scan = TopicScan {
        admin: &admin,
        queues: &queues,
        from: plan.from,
        until: plan.until,
        cursor: &plan.cursor,
        direction: plan.direction,
        filter: &plan.filter,
        page_size: if plan.is_tail && !plan.cursor.is_first_page() {
            TAIL_ROWS
        } else {
            ROWS_PER_PAGE
        },
        limits: context.app.config.limits,
        extract: MessageSummary::from_record,
    };
    let mut batch = scan.read_page().await?;
    gaps.append(&mut batch.gaps);
    // With the `open` parameter, redirect straight to the message.
    let found = if plan.is_oldest_first() { batch.messages.first() } else { batch.messages.last() };
    if let Some(message) = found.filter(|_| !context.request.param("open").is_empty()) {
        return Ok(PageResponse::Redirect(context.message_link(&message.id)));
    }
    let paging = build_controls(&search, &plan, &batch, part, &number);
    let empty =
        no_results_text(context, &search, &plan, batch.is_budget_exhausted, !gaps.is_empty());
    if !plan.is_oldest_first() {
        batch.messages.reverse();
    }
    let mut table = records::message_table(context, batch.messages);
    table.empty = empty;
    // Other pages do not change, or cost too much to be read every few seconds.
    table.grows = plan.cursor.is_first_page()
        && plan.from.or(plan.until).is_none()
        && plan.filter.matches_all();
    let mut f = context.layout("Messages", &cli_command(&search, &plan));
    f.is_live = table.grows || plan.is_tail;
    page_response(&MessageSearchPage {
        found: Some(table),
        gaps,
        paging: Some(paging),
        ..MessageSearchPage::new(f, search)
    })
}

/// Limits the queues to as many as one page can merge. Returns their pager, and the value of the
/// `queues` parameter.
fn paginate_queues(
    context: &PageContext<'_>,
    search: &SearchForm,
    queues: &mut Vec<Queue>,
) -> (Pager, String) {
    let max_queues = context.app.config.limits.browse_queues;
    let parts = queues.len().div_ceil(max_queues);
    let number = context.request.page_number("queues").min(parts);
    let mut pager = Pager::paginate_by(context, "queues", max_queues, queues);
    if parts <= 1 {
        return (pager, String::new());
    }
    // The links omit the cursor, which is valid only for the current subset of queues.
    let link = |number: usize| search.link(&[("queues", &number.to_string())]);
    pager.before = pager.before.map(|_| link(number - 1));
    pager.after = pager.after.map(|_| link(number + 1));
    pager.text = format!("Only queues {} are shown", pager.text);
    (pager, number.to_string())
}

fn build_controls(
    search: &SearchForm,
    plan: &SearchPlan,
    batch: &ScannedPage<MessageSummary>,
    part: Pager,
    number: &str,
) -> BrowserControls {
    let before = batch.older.cursor.to_string();
    let after = batch.newer.cursor.to_string();
    let link = |name: &str, value: &str| search.link(&[("queues", number), (name, value)]);
    let mut links = Vec::new();
    if batch.newer.messages_beyond > 0 && !plan.is_tail {
        links.push(("Newer", link("after", &after)));
    }
    if batch.older.messages_beyond > 0 && !plan.is_tail {
        links.push(("Older", link("before", &before)));
    }
    if plan.is_oldest_first() {
        links.reverse();
    }
    let open = SearchForm { from: String::new(), until: String::new(), ..search.clone() };
    let newest = open.link(&[("queues", number), ("tail", "1")]);
    let tail = plan.is_tail.then(|| LiveTail {
        next: search.link(&[("queues", number), ("tail", "1"), ("after", &after)]),
        behind: (batch.newer.messages_beyond > 0)
            .then(|| (text::pluralize(batch.newer.messages_beyond, "message"), newest.clone())),
    });
    let is_stopped = batch.is_budget_exhausted && (!plan.is_tail || plan.cursor.is_first_page());
    BrowserControls {
        order: if plan.is_oldest_first() { "Oldest first" } else { "Newest first" },
        links,
        toggle: if plan.is_tail { ("Stop the tail", link("", "")) } else { ("Live tail", newest) },
        tail,
        stopped: batch.last_examined_store_time.filter(|_| is_stopped).map(TimeElement::new),
        part,
    }
}

/// The text for a page without messages. It claims that there are none only if that is certain.
fn no_results_text(
    context: &PageContext<'_>,
    search: &SearchForm,
    plan: &SearchPlan,
    is_cut_short: bool,
    has_gaps: bool,
) -> String {
    let topic = &search.q;
    let retention = context.cluster.topic(topic).and_then(|topic| topic.retention);
    let kept = retention.map_or_else(String::new, |kept| {
        format!(" It keeps messages for {}.", text::format_duration_setting(kept))
    });
    match () {
        () if plan.is_tail => "Waiting for messages.".to_owned(),
        () if is_cut_short => "No match so far.".to_owned(),
        () if has_gaps => "No match among the messages that could be read.".to_owned(),
        () if !plan.cursor.is_first_page() => "No more messages.".to_owned(),
        () if search.has_filters() => format!("No message in {topic} matches.{kept}"),
        () => format!("No messages in {topic}.{kept}"),
    }
}

/// The command that comes closest to the search.
fn cli_command(search: &SearchForm, plan: &SearchPlan) -> String {
    let topic = text::shell_quote(&search.q);
    let time = |bound: Option<SeekTo>| match bound {
        Some(SeekTo::Time(at)) => Timestamp::try_from(at).ok().map(|at| format!("{at:.3}")),
        _ => None,
    };
    if let (Some(key), false) = (plan.filter.key(), plan.is_tail) {
        let mut command = format!("message find --topic {topic} --key {}", text::shell_quote(key));
        for (option, at) in [("--from", time(plan.from)), ("--until", time(plan.until))] {
            command.extend(at.map(|at| format!(" {option} {at}")));
        }
        return command;
    }
    let from = match plan.from {
        Some(SeekTo::Offset(offset)) => offset.to_string(),
        Some(SeekTo::First) => "first".to_owned(),
        from => time(from).unwrap_or_else(|| "-10m".to_owned()),
    };
    let filter = plan.filter.cli_option();
    let filter = filter.map(|(option, value)| format!(" {option} {}", text::shell_quote(&value)));
    let filter = filter.unwrap_or_default();
    let count = match (plan.from, plan.until) {
        (Some(SeekTo::Offset(from)), Some(SeekTo::Offset(until))) => {
            (until - from).clamp(1, ROWS_PER_PAGE as u64)
        }
        _ => ROWS_PER_PAGE as u64,
    };
    match parse_queue(&search.queue) {
        _ if plan.is_tail => format!("topic consume {topic} --follow{filter}"),
        Some((broker, id)) => {
            let place =
                format!("--topic {topic} --broker {} --queue {id}", text::shell_quote(broker));
            format!("message print {place} --from {from} --count {count}")
        }
        None => {
            let until = match plan.until {
                Some(SeekTo::Offset(offset)) => Some(offset.to_string()),
                until => time(until),
            };
            let until = until.map(|until| format!(" --until {until}")).unwrap_or_default();
            match plan.from {
                Some(_) => {
                    format!(
                        "topic consume {topic} --from {from}{until} --count {ROWS_PER_PAGE}{filter}"
                    )
                }
                None => format!("topic consume {topic} --last {ROWS_PER_PAGE}{until}{filter}"),
            }
        }
    }
}
