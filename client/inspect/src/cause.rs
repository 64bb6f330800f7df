//! Why a group is lagging or failing, in one sentence. Dashboard and `ringmq group describe` say the same.
//!
//! The causes are checked in the order of `find`, and the first that fits is the answer.

use crate::cluster::unread;
use crate::cluster::{GroupRow, GroupRows, QueueRow, add_clients};
use crate::text;
use ringmq::{
    Admin, ErrorKind, Filter, Function, GroupDescription, LeftMember, Queue, QueueProgress,
};
use std::time::{Duration, Instant, SystemTime};

/// Above this share of failed attempts, failures are the cause.
const FAILED_SHARE: f64 = 0.1;
/// This many moves of queues within five minutes are too many.
const MOVES: u32 = 5;
/// A queue that gets this many times its share is the cause.
const SHARES: f64 = 3.0;
/// Rates are known after two looks at this distance.
const LOOK: Duration = Duration::from_secs(1);
const RETRY_PREFIX: &str = "%RETRY%";
/// Longest error in a sentence, in characters.
const ERROR_CHARACTERS: usize = 200;

/// Why a group is late.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cause {
    /// What is wrong, without a full stop.
    pub title: String,
    /// The same after the group's name: `is stuck on one message from orders`.
    pub summary: String,
    /// Since when, and what follows.
    pub detail: String,
    /// Whether `detail` has a command between backticks. It then has no free text of users.
    pub has_command: bool,
    /// The message that holds up its queue: the queue and the offset.
    pub message: Option<(Queue, u64)>,
    /// What helps.
    pub step: Option<Step>,
}

/// A page on which somebody looks further, or makes the change that helps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Text of the link.
    pub text: &'static str,
    /// From the first page.
    pub place: String,
    /// The page is for visitors who may make changes.
    pub changes: bool,
}

/// What is known of a late group.
struct Known<'a> {
    group: &'a GroupRow,
    limit: Duration,
    consume_enabled: bool,
    /// The rate of a limit that holds it back, and its topic unless it is the group's own.
    throttled: Option<(u32, Option<String>)>,
    /// `None`: a broker did not respond.
    members: Option<Vec<Member>>,
    /// Brokers that do not answer, and since when.
    away: &'a [(String, SystemTime)],
    last_error: Option<String>,
    last_left: Option<LeftMember>,
    /// The functions that its filters call. `None`: one is not deployed.
    functions: Vec<(String, Option<Function>)>,
    now: SystemTime,
}

/// A member of the group.
#[derive(Default)]
struct Member {
    name: String,
    queues: usize,
    /// The message that it has worked on for longest.
    running: Option<(Queue, u64, Duration)>,
    blocked_bytes: u64,
}

impl Cause {
    fn new(title: String, summary: impl Into<String>, detail: impl Into<String>) -> Cause {
        let (summary, detail) = (summary.into(), detail.into());
        Cause { title, summary, detail, has_command: false, message: None, step: None }
    }

    fn with_command(self) -> Cause {
        Cause { has_command: true, ..self }
    }

    /// Where to look further.
    fn look(mut self, text: &'static str, place: impl Into<String>) -> Cause {
        self.step = Some(Step { text, place: place.into(), changes: false });
        self
    }

    /// The change that helps.
    fn change(mut self, text: &'static str, place: impl Into<String>) -> Cause {
        self.step = Some(Step { text, place: place.into(), changes: true });
        self
    }
}

impl std::fmt::Display for Cause {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}. {}", self.title, self.detail)
    }
}

/// Page of the group, from the first one.
fn page(known: &Known<'_>) -> String {
    format!("groups/{}", text::encoded(&known.group.name))
}

fn consumers_of(known: &Known<'_>) -> String {
    format!("{}#members", page(known))
}

/// The first cause that fits.
fn find(known: &Known<'_>) -> Cause {
    if known.group.is_failing()
        && known.group.oldest <= known.limit
        && let Some(cause) = failing(known)
    {
        return cause;
    }
    blocked(known.group)
        .or_else(|| no_consumer(known))
        .or_else(|| switched_off(known))
        .or_else(|| broker_away(known))
        .or_else(|| unsubscribed(known))
        .or_else(|| function_missing(known))
        .or_else(|| throttled(known))
        .or_else(|| buffer_full(known))
        .or_else(|| stuck(known))
        .or_else(|| failing(known))
        .or_else(|| function_slow(known))
        .or_else(|| filters_differ(known))
        .or_else(|| moving(known))
        .or_else(|| one_queue(known))
        .or_else(|| idle(known))
        .or_else(|| too_slow(known))
        .unwrap_or_else(|| {
            Cause::new(
                "The cause is not visible from here".to_owned(),
                "is lagging, and the cause is not visible from here",
                "Check the consumers' logs.",
            )
            .look("See consumers", consumers_of(known))
        })
}

/// It comes first, because consumers that select one reply each are connected only briefly.
pub(crate) fn blocked(group: &GroupRow) -> Option<Cause> {
    let topic = group.blocked_in.as_ref()?;
    let title = format!("Too many messages of {topic} match no consumer's filter");
    let detail =
        "Consumers with filters get no later ones. Consume these, or raise max_pop_unwanted.";
    Some(Cause::new(
        title,
        format!("is blocked by messages of {topic} that match no filter"),
        detail,
    ))
}

fn no_consumer(known: &Known<'_>) -> Option<Cause> {
    if !known.members.as_ref()?.is_empty() || !known.group.consumers.is_empty() {
        return None;
    }
    let last = known.group.last_commit.map(text::time);
    let (title, detail) = match (&known.last_left, last) {
        (Some(left), _) => {
            let at = text::time(known.now.checked_sub(left.ago).unwrap_or(known.now));
            let who = format!("The last one, {}, {}.", left.client, left.how);
            (format!("No consumer since {at}"), who)
        }
        (None, Some(at)) => (
            "No consumer is connected".to_owned(),
            format!("The last one to finish a message did so at {at}. Its offsets are kept."),
        ),
        // Brokers do not note when a message that was popped is acknowledged.
        (None, None) if known.group.queues.iter().any(|queue| queue.committed > 0) => {
            ("No consumer is connected".to_owned(), "Its offsets are kept.".to_owned())
        }
        (None, None) => {
            ("No consumer is connected".to_owned(), "It has never finished a message.".to_owned())
        }
    };
    Some(Cause::new(title, "has no consumer", detail))
}

fn unsubscribed(known: &Known<'_>) -> Option<Cause> {
    let topic = &*slowest(known)?.queue.topic;
    if known.group.subscribed.is_empty() || known.group.subscribed.contains_key(topic) {
        return None;
    }
    let detail = format!(
        "If the group no longer needs it, run `ringmq group offset-delete {} --topic {}`.",
        text::quoted(&known.group.name),
        text::quoted(topic)
    );
    let title = format!("No member subscribes to {topic}");
    let cause = Cause::new(title, format!("has no consumer of {topic}"), detail).with_command();
    Some(cause.look("See consumers", consumers_of(known)))
}

fn filters_differ(known: &Known<'_>) -> Option<Cause> {
    let slowest = slowest(known)?;
    let topic = &*slowest.queue.topic;
    let filters = known.group.subscribed.get(topic).filter(|filters| filters.len() > 1)?;
    let detail = match known.members.as_ref()?.as_slice() {
        [] if slowest.finished > 0.0 => return None,
        [] => "Messages that match none stay in their queue, and block it at max_pop_unwanted.",
        _ => {
            "Only a filter that covers all others gets its queues. Finish or roll back the deploy."
        }
    };
    let title = format!("The consumers of {topic} have {} different filters", filters.len());
    let cause = Cause::new(title, format!("has different filters for {topic}"), detail);
    Some(cause.look("See consumers", consumers_of(known)))
}

fn switched_off(known: &Known<'_>) -> Option<Cause> {
    let name = text::quoted(&known.group.name);
    let on = format!("`ringmq group alter {name} --consume on` enables it.");
    let off = "Consumption is disabled".to_owned();
    (!known.consume_enabled).then(|| {
        let place = format!("{}/consuming", page(known));
        Cause::new(off, "has consumption disabled", on)
            .with_command()
            .change("Enable consumption…", place)
    })
}

fn throttled(known: &Known<'_>) -> Option<Cause> {
    let (rate, topic) = known.throttled.as_ref()?;
    let (kind, name) =
        topic.as_deref().map_or(("group", &*known.group.name), |name| ("topic", name));
    let rate = text::counted((*rate).into(), "message");
    let title = format!("The rate limit of {kind} {name} holds messages back");
    let detail = format!(
        "Each broker delivers at most {rate} a second. `ringmq {kind} alter {} --max-consume-rate` \
         changes that.",
        text::quoted(name)
    );
    Some(Cause::new(title, "is throttled by a rate limit", detail).with_command())
}

fn broker_away(known: &Known<'_>) -> Option<Cause> {
    let waits_for = |name: &str| {
        let queues = known.group.queues.iter();
        queues.filter(|queue| **queue.queue.host() == *name && queue.delay > known.limit).count()
    };
    let (broker, since) = known.away.iter().find(|(name, _)| waits_for(name) > 0)?;
    let title = format!("{broker} has not responded since {}", text::time(*since));
    let queues = known.group.queues.len();
    let detail = format!("{} of {queues} queues wait for it.", waits_for(broker));
    Some(Cause::new(title, format!("waits for {broker}"), detail).look("Open broker", "brokers"))
}

fn function_missing(known: &Known<'_>) -> Option<Cause> {
    known.functions.iter().find_map(|(name, function)| {
        let title = match function {
            None => format!("The function {name} is not deployed"),
            Some(it) => format!("The function {name} does not run on {}", it.missing_on.first()?),
        };
        let detail = "The group's filter calls it. Its messages wait, and none is skipped.";
        Some(
            Cause::new(title, format!("waits for the function {name}"), detail)
                .look("See functions", "functions"),
        )
    })
}

fn function_slow(known: &Known<'_>) -> Option<Cause> {
    let mut deployed = known.functions.iter().filter_map(|(_, function)| function.as_ref());
    let (name, broker) = deployed.find_map(|it| Some((&it.name, it.throttled_on.first()?)))?;
    let title = format!("Filter functions are throttled on {broker}");
    let detail = format!("The group calls {name}. Select by tag first, or raise function_share.");
    Some(Cause::new(title, "waits for filter functions", detail).look("See functions", "functions"))
}

fn buffer_full(known: &Known<'_>) -> Option<Cause> {
    let member = known.members.as_ref()?.iter().find(|member| member.blocked_bytes > 0)?;
    let title = format!("A stuck message group has filled the buffer of consumer {}", member.name);
    let detail = format!(
        "With {} behind it, the other message groups of its queue wait too. Fix its first \
         message, or raise the consumer's max_waiting_bytes and memory_budget.",
        text::bytes(member.blocked_bytes)
    );
    let cause = Cause::new(title, "has reached a consumer's memory limit", detail);
    let message = slowest(known).map(|row| (row.queue.clone(), row.committed));
    Some(Cause { message, ..cause.look("See the consumer", consumers_of(known)) })
}

fn stuck(known: &Known<'_>) -> Option<Cause> {
    let slowest = slowest(known)?;
    // The queue's oldest message is the one that runs, unless it waited long before it was received.
    let holds_up = |member: &&Member| {
        let running = member.running.as_ref();
        running
            .is_some_and(|(queue, _, lasts)| *queue == slowest.queue && *lasts >= slowest.delay / 2)
    };
    let member = known.members.as_ref()?.iter().find(holds_up)?;
    let (queue, offset, lasts) = member.running.clone()?;
    let title =
        format!("Queue {}/{} of {} is stuck on one message", queue.broker, queue.id, queue.topic);
    let received = text::time(known.now - lasts);
    let mut detail =
        format!("Consumer {} received it at {received} and has not finished.", member.name);
    let behind = slowest.waiting.saturating_sub(1);
    if behind > 0 {
        // Only the consumer knows whether it has processed them.
        let later = text::counted(behind, "later message");
        detail += &format!(" Until then, its offset cannot be committed past {later}.");
    }
    let summary = format!("is stuck on one message from {}", queue.topic);
    let cause = Cause::new(title, summary, detail).look("See the consumer", consumers_of(known));
    Some(Cause { message: Some((queue, offset)), ..cause })
}

fn failing(known: &Known<'_>) -> Option<Cause> {
    let (failed, finished) = match known.group.recent_attempts {
        // For older brokers: each attempt ends as finished, and a failed one returns through the retry topic.
        0 => (known.group.failed, known.group.finished),
        attempts => (known.group.recent_failures as f64, attempts as f64),
    };
    let share = if finished > 0.0 { (failed / finished).min(1.0) } else { 0.0 };
    if share <= FAILED_SHARE {
        return None;
    }
    let title = format!("{:.0}% of attempts fail", share * 100.0);
    let detail = match &known.last_error {
        Some(error) => format!("Last error: “{error}”."),
        None => "The consumers' logs have the errors.".to_owned(),
    };
    let retried = text::encoded(&format!("{RETRY_PREFIX}{}", known.group.name));
    let cause = Cause::new(title, "fails to process many messages", detail);
    Some(match known.group.last_failed {
        Some(_) => cause.look("Open failed messages", format!("messages?q={retried}")),
        None => cause.look("See consumers", consumers_of(known)),
    })
}

fn moving(known: &Known<'_>) -> Option<Cause> {
    let moves = known.group.moves;
    (moves >= MOVES).then(|| {
        let detail = format!("Queues moved {moves} times in 5m.");
        Cause::new(
            "Consumers keep joining and leaving".to_owned(),
            "keeps losing consumers",
            detail,
        )
        .look("See consumers", consumers_of(known))
    })
}

fn one_queue(known: &Known<'_>) -> Option<Cause> {
    let slowest = slowest(known)?;
    let of_topic = known.group.queues.iter().filter(|q| q.queue.topic == slowest.queue.topic);
    let (count, all) = of_topic.fold((0.0, 0.0), |(n, sum), q| (n + 1.0, sum + q.arrived));
    if all <= 0.0 || slowest.arrived * count < SHARES * all || slowest.arrived <= slowest.finished {
        return None;
    }
    let Queue { topic, broker, id, .. } = &slowest.queue;
    let share = slowest.arrived / all * 100.0;
    let title = format!("{share:.0}% of {topic} goes to queue {broker}/{id}");
    let detail = "Messages of one message group share a queue: look at their keys.";
    let place = format!("messages?q={}", text::encoded(&format!("{topic} {broker}/{id}")));
    let summary = format!("gets most messages from one queue of {topic}");
    Some(Cause::new(title, summary, detail).look("Open the queue", place))
}

fn idle(known: &Known<'_>) -> Option<Cause> {
    let members = known.members.as_ref()?;
    let (all, idle) = (members.len(), members.iter().filter(|m| m.queues == 0).count());
    if idle == 0 || idle == all {
        return None;
    }
    let queues = known.group.queues.len();
    let topics: Vec<&str> = known.group.topics.keys().map(String::as_str).collect();
    let title = format!("{idle} of {all} consumers are idle");
    let detail = match topics.as_slice() {
        [topic] => {
            format!("{topic} has only {}. Add queues.", text::counted(queues as u64, "queue"))
        }
        _ => format!("There are only {}. Add queues.", text::counted(queues as u64, "queue")),
    };
    let cause = Cause::new(title, "has more consumers than queues", detail);
    Some(match topics.as_slice() {
        [topic] => cause.change("Add queues…", format!("topics/{}/settings", text::encoded(topic))),
        _ => cause.look("See consumers", consumers_of(known)),
    })
}

fn too_slow(known: &Known<'_>) -> Option<Cause> {
    let GroupRow { arrived, finished, waiting, .. } = *known.group;
    let consumers =
        known.members.as_ref().map_or(0, Vec::len).max(known.group.consumers.len()) as u64;
    if arrived > finished {
        let title = "More messages arrive than consumers finish".to_owned();
        let detail = format!(
            "{} a second arrive, {} {} {}. Add consumers.",
            text::rate(arrived),
            text::counted(consumers, "consumer"),
            if consumers == 1 { "finishes" } else { "finish" },
            text::rate(finished)
        );
        let cause = Cause::new(title, "gets more messages than it finishes", detail);
        return Some(cause.look("See consumers", consumers_of(known)));
    }
    let gain = finished - arrived;
    (gain >= 0.1).then(|| {
        let left = text::age(Duration::from_secs_f64(waiting as f64 / gain));
        let detail = format!("At this rate it catches up in {left}.");
        Cause::new("It works through a backlog".to_owned(), "works through a backlog", detail)
    })
}

/// The queue with the longest delay, if it is late.
fn slowest<'a>(known: &Known<'a>) -> Option<&'a QueueRow> {
    let queues = known.group.queues.iter().filter(|queue| queue.delay > known.limit);
    queues.max_by_key(|queue| queue.delay)
}

/// Finds the cause for a late group. What cannot be asked does not count.
pub async fn of(
    admin: &Admin,
    group: &GroupRow,
    away: &[(String, SystemTime)],
    limit: Duration,
) -> Cause {
    let described = admin.describe_group(&group.name).await.ok();
    let has_failures = group.failed > 0.0 || group.recent_failures > 0;
    let last_error = match group.last_failed.as_ref().filter(|_| has_failures) {
        Some((queue, next)) => last_error(admin, queue, *next).await,
        None => None,
    };
    let consume_enabled = described.as_ref().is_none_or(|group| group.settings.consume_enabled);
    let last_left = described.as_ref().and_then(|group| group.last_left.clone());
    let throttled = described.as_ref().and_then(|group| group.throttled.clone());
    let throttled = throttled.map(|limit| (limit.rate, limit.topic));
    let members = described.map(members);
    let now = SystemTime::now();
    let functions = called_functions(admin, group).await.unwrap_or_default();
    find(&Known {
        group,
        limit,
        consume_enabled,
        throttled,
        members,
        away,
        last_error,
        last_left,
        functions,
        now,
    })
}

async fn called_functions(
    admin: &Admin,
    group: &GroupRow,
) -> Option<Vec<(String, Option<Function>)>> {
    let called: Vec<String> =
        group.topics.values().flatten().flat_map(|it| Filter::sql(it).functions()).collect();
    called.first()?;
    let deployed = admin.functions().await.ok()?;
    let find = |name: &String| (name.clone(), deployed.iter().find(|it| it.name == *name).cloned());
    Some(called.iter().map(find).collect())
}

fn members(described: GroupDescription) -> Vec<Member> {
    let read = |member: ringmq::GroupMember| {
        // It was so long at the last heartbeat.
        let since = member.idle;
        let running = member.longest_running;
        Member {
            name: member.client,
            queues: member.queues.len(),
            blocked_bytes: member.blocked_bytes,
            running: running.map(|running| (running.queue, running.offset, running.lasts + since)),
        }
    };
    described.members.into_iter().map(read).collect()
}

async fn last_error(admin: &Admin, queue: &Queue, next: u64) -> Option<String> {
    let pulled = admin.pull(queue, next.checked_sub(1)?, 1).await.ok()?;
    let error = pulled.records.first()?.last_error()?.to_owned();
    Some(error.chars().take(ERROR_CHARACTERS).collect())
}

/// Returns why a group needs attention: it is failing or blocked, or a message has waited for longer than
/// `limit`. For such a group it takes a second, because rates need two looks.
pub async fn explain(admin: &Admin, group: &str, limit: Duration) -> ringmq::Result<Option<Cause>> {
    let mut rows = GroupRows::default();
    for is_last in [false, true] {
        let progress = progress(admin, group).await?;
        let mut found = rows.read(&progress, [group.to_owned()], limit, Instant::now());
        if is_last {
            add_clients(&mut found, &admin.clients().await.unwrap_or_default());
        }
        let Some(row) = found
            .pop()
            .filter(|row| row.oldest > limit || row.is_failing() || row.blocked_in.is_some())
        else {
            return Ok(None);
        };
        if is_last {
            let away = admin.brokers_away().await?.into_iter();
            let away: Vec<_> = away.map(|b| (b.broker, SystemTime::now() - b.idle)).collect();
            return Ok(Some(of(admin, &row, &away, limit).await));
        }
        tokio::time::sleep(LOOK).await;
    }
    Ok(None)
}

/// How a group stands on all brokers.
async fn progress(admin: &Admin, group: &str) -> ringmq::Result<Vec<QueueProgress>> {
    let mut told = Vec::new();
    for broker in admin.brokers().await? {
        if broker.broker_id > 0 || broker.shards == 0 {
            continue;
        }
        match admin.progress(&broker, Some(group)).await {
            // Brokers of older versions do not tell, and not every broker has each group.
            Err(error) if [ErrorKind::NotFound, ErrorKind::Unsupported].contains(&error.kind()) => {
            }
            progress => told.push((broker, progress?)),
        }
    }
    let everywhere = unread::consumed(told.iter().flat_map(|(_, progress)| progress));
    let mut all = Vec::new();
    for (broker, progress) in told {
        all.extend(unread::missing(admin, &broker, &progress, everywhere.clone()).await?);
        all.extend(progress);
    }
    Ok(all)
}

#[cfg(test)]
mod tests;
