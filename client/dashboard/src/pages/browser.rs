//! The message browser: pages of a topic's messages, and its live tail.

use super::browse::{Batch, Cursor, Direction, Queues, Scan, Selection};
use super::messages::Page;
use super::records::{self, Summary};
use super::search::{Search, place};
use super::{Context, Pager, Result, Shown, shown};
use crate::table::{Moment, ROWS};
use crate::text;
use jiff::Timestamp;
use ringmq::{Queue, SeekTo};

/// Most messages that a live tail gets with one request.
const TAIL_ROWS: usize = 100;

/// What stands around the messages of a topic.
pub(super) struct Paging {
    pub(super) order: &'static str,
    /// Texts and links, in the order of the rows.
    pub(super) links: Vec<(&'static str, String)>,
    /// The link that starts or stops the live tail.
    pub(super) toggle: (&'static str, String),
    pub(super) tail: Option<Tail>,
    /// The page ended early, at a message of this time.
    pub(super) stopped: Option<Moment>,
    /// Which queues are shown, if the topic has too many.
    pub(super) part: Pager,
}

/// A live tail.
pub(super) struct Tail {
    /// The page with the messages that follow.
    pub(super) next: String,
    /// How many messages it has not examined yet, if any, and the link that skips them.
    pub(super) behind: Option<(String, String)>,
}

/// A search that makes sense.
struct Plan {
    from: Option<SeekTo>,
    until: Option<SeekTo>,
    selection: Selection,
    cursor: Cursor,
    direction: Direction,
    is_tail: bool,
}

impl Plan {
    fn of(context: &Context<'_>, search: &Search) -> std::result::Result<Plan, String> {
        let ask = context.ask;
        let cursor = |text: &str| {
            Cursor::parse(text)
                .ok_or("This link to a page is incomplete. Press Find to start again")
        };
        let (cursor, direction) = match (ask.get("after"), ask.get("before")) {
            ("", "") if search.from.is_empty() => (Cursor::new(), Direction::Older),
            ("", "") => (Cursor::new(), Direction::Newer),
            (after, "") => (cursor(after)?, Direction::Newer),
            ("", before) => (cursor(before)?, Direction::Older),
            _ => return Err("A page is after a place or before one, not both".to_owned()),
        };
        let begun = Timestamp::try_from(cursor.begun()).unwrap_or_else(|_| Timestamp::now());
        let (from, until) = search.range(begun)?;
        let selection = Selection::parse(&search.tag, &search.key, &search.sql)?;
        let is_tail = !ask.get("tail").is_empty();
        Ok(Plan { from, until, selection, cursor, direction, is_tail })
    }

    fn is_oldest_first(&self) -> bool {
        self.from.is_some() && !self.is_tail
    }
}

/// Shows messages of the topic that `search.q` names.
pub(super) async fn show(context: &Context<'_>, search: Search) -> Result<Shown> {
    let plan = match Plan::of(context, &search) {
        Ok(plan) => plan,
        Err(why) => return Page::refused(context, search, why),
    };
    let admin = context.admin()?;
    let known = Queues::of(&admin, &search.q).await?;
    let mut chosen: Vec<Queue> =
        known.all.iter().filter(|queue| search.reads(queue)).cloned().collect();
    if chosen.is_empty() && !search.queue.is_empty() && known.unheard.is_empty() {
        let (topic, queue) = (&search.q, &search.queue);
        let why =
            format!("{topic} has no queue {queue}. Name a broker, or a queue as in broker-a/5");
        return Page::refused(context, search, why);
    }
    let (part, number) = part(context, &search, &mut chosen);
    let (queues, mut gaps) = known.online(&chosen);
    let scan = Scan {
        admin: &admin,
        queues: &queues,
        from: plan.from,
        until: plan.until,
        cursor: &plan.cursor,
        direction: plan.direction,
        selection: &plan.selection,
        most: if plan.is_tail && !plan.cursor.is_new() { TAIL_ROWS } else { ROWS },
        limits: context.app.config.limits,
        keep: Summary::of,
    };
    let mut batch = scan.read().await?;
    gaps.append(&mut batch.gaps);
    // A link to one message: it is shown at once.
    let found = if plan.is_oldest_first() { batch.messages.first() } else { batch.messages.last() };
    if let Some(message) = found.filter(|_| !context.ask.get("open").is_empty()) {
        return Ok(Shown::Redirect(context.message(&message.id)));
    }
    let paging = paging(&search, &plan, &batch, part, &number);
    let empty = empty(context, &search, &plan, batch.is_cut_short, !gaps.is_empty());
    if !plan.is_oldest_first() {
        batch.messages.reverse();
    }
    let mut table = records::table(context, batch.messages);
    table.empty = empty;
    // Other pages do not change, or cost too much to be read every few seconds.
    table.grows =
        plan.cursor.is_new() && plan.from.or(plan.until).is_none() && plan.selection.is_all();
    let mut f = context.frame("Messages", &command(&search, &plan));
    f.is_live = table.grows || plan.is_tail;
    shown(&Page { found: Some(table), gaps, paging: Some(paging), ..Page::new(f, search) })
}

/// Cuts the queues to those that one page can merge. Returns the number of that part as a parameter.
fn part(context: &Context<'_>, search: &Search, queues: &mut Vec<Queue>) -> (Pager, String) {
    let most = context.app.config.limits.browse_queues;
    let parts = queues.len().div_ceil(most);
    let number = context.ask.page("queues").min(parts);
    let mut pager = Pager::cut_by(context, "queues", most, queues);
    if parts <= 1 {
        return (pager, String::new());
    }
    // A cursor is one for the queues of its part.
    let link = |number: usize| search.link(&[("queues", &number.to_string())]);
    pager.before = pager.before.map(|_| link(number - 1));
    pager.after = pager.after.map(|_| link(number + 1));
    pager.text = format!("Only queues {} are shown", pager.text);
    (pager, number.to_string())
}

fn paging(
    search: &Search,
    plan: &Plan,
    batch: &Batch<Summary>,
    part: Pager,
    number: &str,
) -> Paging {
    let (before, after) = (batch.older.cursor.to_string(), batch.newer.cursor.to_string());
    let link = |name: &str, value: &str| search.link(&[("queues", number), (name, value)]);
    let mut links = Vec::new();
    if batch.newer.beyond > 0 && !plan.is_tail {
        links.push(("Newer", link("after", &after)));
    }
    if batch.older.beyond > 0 && !plan.is_tail {
        links.push(("Older", link("before", &before)));
    }
    if plan.is_oldest_first() {
        links.reverse();
    }
    let open = Search { from: String::new(), until: String::new(), ..search.clone() };
    let newest = open.link(&[("queues", number), ("tail", "1")]);
    let tail = plan.is_tail.then(|| Tail {
        next: search.link(&[("queues", number), ("tail", "1"), ("after", &after)]),
        behind: (batch.newer.beyond > 0)
            .then(|| (text::counted(batch.newer.beyond, "message"), newest.clone())),
    });
    let is_stopped = batch.is_cut_short && (!plan.is_tail || plan.cursor.is_new());
    Paging {
        order: if plan.is_oldest_first() { "Oldest first" } else { "Newest first" },
        links,
        toggle: if plan.is_tail { ("Stop the tail", link("", "")) } else { ("Live tail", newest) },
        tail,
        stopped: batch.reached.filter(|_| is_stopped).map(Moment::of),
        part,
    }
}

/// What to say if the page has no messages. It says that there are none only if that is known.
fn empty(
    context: &Context<'_>,
    search: &Search,
    plan: &Plan,
    is_cut_short: bool,
    has_gaps: bool,
) -> String {
    let topic = &search.q;
    let retention = context.cluster.topic(topic).and_then(|topic| topic.retention);
    let kept = retention
        .map_or_else(String::new, |kept| format!(" It keeps messages for {}.", text::span(kept)));
    match () {
        () if plan.is_tail => "Waiting for messages.".to_owned(),
        () if is_cut_short => "No match so far.".to_owned(),
        () if has_gaps => "No match among the messages that could be read.".to_owned(),
        () if !plan.cursor.is_new() => "No more messages.".to_owned(),
        () if search.has_filters() => format!("No message in {topic} matches.{kept}"),
        () => format!("No messages in {topic}.{kept}"),
    }
}

/// The command that comes closest to the search.
fn command(search: &Search, plan: &Plan) -> String {
    let topic = text::quoted(&search.q);
    let time = |bound: Option<SeekTo>| match bound {
        Some(SeekTo::Time(at)) => Timestamp::try_from(at).ok().map(|at| format!("{at:.3}")),
        _ => None,
    };
    if let (Some(key), false) = (plan.selection.key(), plan.is_tail) {
        let mut command = format!("message find --topic {topic} --key {}", text::quoted(key));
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
    let filter = plan.selection.option();
    let filter = filter.map(|(option, value)| format!(" {option} {}", text::quoted(&value)));
    let filter = filter.unwrap_or_default();
    let count = match (plan.from, plan.until) {
        (Some(SeekTo::Offset(from)), Some(SeekTo::Offset(until))) => {
            (until - from).clamp(1, ROWS as u64)
        }
        _ => ROWS as u64,
    };
    match place(&search.queue) {
        _ if plan.is_tail => format!("topic consume {topic} --follow{filter}"),
        Some((broker, id)) => {
            let place = format!("--topic {topic} --broker {} --queue {id}", text::quoted(broker));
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
                    format!("topic consume {topic} --from {from}{until} --count {ROWS}{filter}")
                }
                None => format!("topic consume {topic} --last {ROWS}{until}{filter}"),
            }
        }
    }
}
