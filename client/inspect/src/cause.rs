//! Why a group is lagging or failing, in one sentence. Dashboard and `ringmq group describe` say the same.
//!
//! The causes are checked in the order of `find_cause`, and the first match wins.

use crate::cluster::unread;
use crate::cluster::{GroupQueueRow, GroupRow, GroupTracker, add_clients};
use crate::text;
use ringmq::{
    Admin, ErrorKind, Filter, Function, GroupDescription, LeftMember, Queue, QueueProgress,
};
use std::time::{Duration, Instant, SystemTime};

/// Above this share of failed attempts, failures are the cause.
const FAILED_SHARE: f64 = 0.1;
/// An ordered message with this many attempts is the cause. Fewer can come from a restart or a rebalance.
const STUCK_ATTEMPTS_MIN: u16 = 5;
/// This many queue reassignments within five minutes indicate constant rebalancing.
const REASSIGNMENT_THRESHOLD: u32 = 5;
/// A queue that gets this many times its fair share of messages is the cause.
const HOT_QUEUE_FACTOR: f64 = 3.0;
/// Interval between the two samples from which rates are computed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_PREFIX: &str = "%RETRY%";
/// Longest error in a sentence, in characters.
const ERROR_CHARACTERS: usize = 200;

/// Why a consumer group is lagging or failing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LagCause {
    /// What is wrong, without a full stop.
    pub title: String,
    /// The cause, phrased to follow the group's name: `is stuck on one message from orders`.
    pub summary: String,
    /// Details, such as since when and what to do.
    pub detail: String,
    /// Whether `detail` has a command between backticks. It then has no free text of users.
    pub has_command: bool,
    /// The message that holds up its queue: the queue and the offset.
    pub message: Option<(Queue, u64)>,
    /// Link to the dashboard page that helps.
    pub remedy: Option<RemedyLink>,
}

/// A link to the dashboard page for investigating or fixing a cause of lag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemedyLink {
    /// Text of the link.
    pub text: &'static str,
    /// Path relative to the dashboard's root.
    pub path: String,
    /// Whether the page requires permission to make changes.
    pub needs_write_access: bool,
}

/// The facts from which a group's lag is diagnosed.
struct LagEvidence<'a> {
    group: &'a GroupRow,
    lag_threshold: Duration,
    consume_enabled: bool,
    /// The rate limit that throttles the group, and its topic unless it is the group's own limit.
    rate_limit_and_topic: Option<(u32, Option<String>)>,
    /// The group's members. `None` if a broker did not respond.
    members: Option<Vec<MemberActivity>>,
    /// Brokers that are offline, and since when.
    offline_brokers: &'a [(String, SystemTime)],
    last_error: Option<String>,
    last_left: Option<LeftMember>,
    /// The functions that the group's filters call, by name; `None` for one that is not deployed.
    functions: Vec<(String, Option<Function>)>,
    now: SystemTime,
}

/// A member of the group.
#[derive(Default)]
struct MemberActivity {
    name: String,
    queues: usize,
    /// Queue, offset and processing time of the member's longest-running message.
    longest_running_message: Option<(Queue, u64, Duration)>,
    blocked_bytes: u64,
}

impl LagCause {
    fn new(title: String, summary: impl Into<String>, detail: impl Into<String>) -> LagCause {
        let summary = summary.into();
        let detail = detail.into();
        LagCause { title, summary, detail, has_command: false, message: None, remedy: None }
    }

    fn mark_has_command(self) -> LagCause {
        LagCause { has_command: true, ..self }
    }

    /// Adds a link to a page for further investigation.
    fn with_link(mut self, text: &'static str, path: impl Into<String>) -> LagCause {
        self.remedy = Some(RemedyLink { text, path: path.into(), needs_write_access: false });
        self
    }

    /// Adds a link to the page that applies the fix.
    fn with_fix_link(mut self, text: &'static str, path: impl Into<String>) -> LagCause {
        self.remedy = Some(RemedyLink { text, path: path.into(), needs_write_access: true });
        self
    }
}

impl std::fmt::Display for LagCause {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}. {}", self.title, self.detail)
    }
}

/// Path of the group's page, relative to the dashboard's root.
fn group_path(evidence: &LagEvidence<'_>) -> String {
    format!("groups/{}", text::url_encode(&evidence.group.name))
}

fn members_path(evidence: &LagEvidence<'_>) -> String {
    format!("{}#members", group_path(evidence))
}

/// The first cause that fits.
fn find_cause(evidence: &LagEvidence<'_>) -> LagCause {
    if evidence.group.oldest <= evidence.lag_threshold {
        let failing = || check_failure_rate(evidence).filter(|_| evidence.group.is_failing());
        if let Some(cause) = check_unread_retries(evidence.group).or_else(failing) {
            return cause;
        }
    }
    check_unmatched_backlog(evidence.group)
        .or_else(|| check_no_consumer(evidence))
        .or_else(|| check_consumption_disabled(evidence))
        .or_else(|| check_broker_offline(evidence))
        .or_else(|| check_unsubscribed(evidence))
        .or_else(|| check_function_missing(evidence))
        .or_else(|| check_rate_limit(evidence))
        .or_else(|| check_buffer_full(evidence))
        .or_else(|| check_stuck_message_group(evidence))
        .or_else(|| check_stuck_message(evidence))
        .or_else(|| check_failure_rate(evidence))
        .or_else(|| check_function_throttled(evidence))
        .or_else(|| check_filter_mismatch(evidence))
        .or_else(|| check_frequent_rebalance(evidence))
        .or_else(|| check_hot_queue(evidence))
        .or_else(|| check_idle_consumers(evidence))
        .or_else(|| check_consume_rate(evidence))
        .unwrap_or_else(|| {
            LagCause::new(
                "The cause is not visible from here".to_owned(),
                "is lagging, and the cause is not visible from here",
                "Check the consumers' logs.",
            )
            .with_link("See consumers", members_path(evidence))
        })
}

/// Detects a group blocked by messages that match no filter. Checked first, because consumers that
/// select one reply each are connected only briefly.
pub(crate) fn check_unmatched_backlog(group: &GroupRow) -> Option<LagCause> {
    let topic = group.blocked_topic.as_ref()?;
    let title = format!("Too many messages of {topic} match no consumer's filter");
    let detail =
        "Consumers with filters get no later ones. Consume these, or raise max_pop_unwanted.";
    Some(LagCause::new(
        title,
        format!("is blocked by messages of {topic} that match no filter"),
        detail,
    ))
}

/// Detects retries that wait while the group's consumers read only its topics.
fn check_unread_retries(group: &GroupRow) -> Option<LagCause> {
    group.has_unread_retries().then(|| {
        let title = format!("No consumer reads {RETRY_PREFIX}{}", group.name);
        let detail = format!(
            "It has {} due. Pull consumers do not read retries: also run a push or simple consumer \
             until none is left.",
            text::pluralize(group.overdue_retries, "message")
        );
        LagCause::new(title, "has retries that no consumer reads", detail)
    })
}

fn check_no_consumer(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    if !evidence.members.as_ref()?.is_empty() || !evidence.group.consumers.is_empty() {
        return None;
    }
    let last = evidence.group.last_commit.map(text::time);
    let (title, detail) = match (&evidence.last_left, last) {
        (Some(left), _) => {
            let at = text::time(evidence.now.checked_sub(left.ago).unwrap_or(evidence.now));
            let who = format!("The last one, {}, {}.", left.client, left.how);
            (format!("No consumer since {at}"), who)
        }
        (None, Some(at)) => (
            "No consumer is connected".to_owned(),
            format!("The last one to finish a message did so at {at}. Its offsets are kept."),
        ),
        // Brokers do not record when a message that was popped is acknowledged.
        (None, None) if evidence.group.queues.iter().any(|queue| queue.committed > 0) => {
            ("No consumer is connected".to_owned(), "Its offsets are kept.".to_owned())
        }
        (None, None) => {
            ("No consumer is connected".to_owned(), "It has never finished a message.".to_owned())
        }
    };
    Some(LagCause::new(title, "has no consumer", detail))
}

fn check_unsubscribed(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let topic = &*slowest_queue(evidence)?.queue.topic;
    if evidence.group.consumer_filters_by_topic.is_empty()
        || evidence.group.consumer_filters_by_topic.contains_key(topic)
    {
        return None;
    }
    let detail = format!(
        "If the group no longer needs it, run `ringmq group offset-delete {} --topic {}`.",
        text::shell_quote(&evidence.group.name),
        text::shell_quote(topic)
    );
    let title = format!("No member subscribes to {topic}");
    let cause =
        LagCause::new(title, format!("has no consumer of {topic}"), detail).mark_has_command();
    Some(cause.with_link("See consumers", members_path(evidence)))
}

fn check_filter_mismatch(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let slowest = slowest_queue(evidence)?;
    let topic = &*slowest.queue.topic;
    let filters =
        evidence.group.consumer_filters_by_topic.get(topic).filter(|filters| filters.len() > 1)?;
    let detail = match evidence.members.as_ref()?.as_slice() {
        [] if slowest.consume_rate > 0.0 => return None,
        [] => "Messages that match none stay in their queue, and block it at max_pop_unwanted.",
        _ => {
            "Only a filter that covers all others gets its queues. Finish or roll back the deploy."
        }
    };
    let title = format!("The consumers of {topic} have {} different filters", filters.len());
    let cause = LagCause::new(title, format!("has different filters for {topic}"), detail);
    Some(cause.with_link("See consumers", members_path(evidence)))
}

fn check_consumption_disabled(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let name = text::shell_quote(&evidence.group.name);
    let on = format!("`ringmq group alter {name} --consume on` enables it.");
    let off = "Consumption is disabled".to_owned();
    (!evidence.consume_enabled).then(|| {
        let path = format!("{}/consuming", group_path(evidence));
        LagCause::new(off, "has consumption disabled", on)
            .mark_has_command()
            .with_fix_link("Enable consumption…", path)
    })
}

fn check_rate_limit(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let (rate, topic) = evidence.rate_limit_and_topic.as_ref()?;
    let (kind, name) =
        topic.as_deref().map_or(("group", &*evidence.group.name), |name| ("topic", name));
    let rate = text::pluralize((*rate).into(), "message");
    let title = format!("The rate limit of {kind} {name} holds messages back");
    let detail = format!(
        "Each broker delivers at most {rate} a second. `ringmq {kind} alter {} --max-consume-rate` \
         changes that.",
        text::shell_quote(name)
    );
    Some(LagCause::new(title, "is throttled by a rate limit", detail).mark_has_command())
}

fn check_broker_offline(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let waits_for = |name: &str| {
        let queues = evidence.group.queues.iter();
        queues
            .filter(|queue| {
                **queue.queue.host() == *name
                    && queue.oldest_unconsumed_age > evidence.lag_threshold
            })
            .count()
    };
    let (broker, since) = evidence.offline_brokers.iter().find(|(name, _)| waits_for(name) > 0)?;
    let title = format!("{broker} has not responded since {}", text::time(*since));
    let queues = evidence.group.queues.len();
    let detail = format!("{} of {queues} queues wait for it.", waits_for(broker));
    Some(
        LagCause::new(title, format!("waits for {broker}"), detail)
            .with_link("Open broker", "brokers"),
    )
}

fn check_function_missing(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    evidence.functions.iter().find_map(|(name, function)| {
        let title = match function {
            None => format!("The function {name} is not deployed"),
            Some(it) => format!("The function {name} does not run on {}", it.missing_on.first()?),
        };
        let detail = "The group's filter calls it. Its messages wait, and none is skipped.";
        Some(
            LagCause::new(title, format!("waits for the function {name}"), detail)
                .with_link("See functions", "functions"),
        )
    })
}

fn check_function_throttled(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let mut deployed = evidence.functions.iter().filter_map(|(_, function)| function.as_ref());
    let (name, broker) = deployed.find_map(|it| Some((&it.name, it.throttled_on.first()?)))?;
    let title = format!("Filter functions are throttled on {broker}");
    let detail = format!("The group calls {name}. Select by tag first, or raise function_share.");
    Some(
        LagCause::new(title, "waits for filter functions", detail)
            .with_link("See functions", "functions"),
    )
}

fn check_buffer_full(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let member = evidence.members.as_ref()?.iter().find(|member| member.blocked_bytes > 0)?;
    let title = format!("A stuck message group has filled the buffer of consumer {}", member.name);
    let detail = format!(
        "With {} behind it, the other message groups of its queue wait too. Fix its first \
         message, or raise the consumer's max_waiting_bytes and memory_budget.",
        text::bytes(member.blocked_bytes)
    );
    let cause = LagCause::new(title, "has reached a consumer's memory limit", detail);
    let message = slowest_queue(evidence).map(|row| (row.queue.clone(), row.committed));
    Some(LagCause { message, ..cause.with_link("See the consumer", members_path(evidence)) })
}

fn check_stuck_message_group(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let row = slowest_queue(evidence).filter(|row| row.ordered_attempts >= STUCK_ATTEMPTS_MIN)?;
    let Queue { topic, broker, id, .. } = &row.queue;
    let title =
        format!("A failing message holds up its message group in queue {broker}/{id} of {topic}");
    let detail = format!(
        "The message at offset {} has had {} attempts. Fix the consumer, or let it become a dead letter \
         with `ringmq group alter {} --max-attempts {STUCK_ATTEMPTS_MIN}`.",
        row.committed,
        row.ordered_attempts,
        text::shell_quote(&evidence.group.name)
    );
    let cause = LagCause::new(title, format!("has a stuck message group in {topic}"), detail);
    Some(LagCause { message: Some((row.queue.clone(), row.committed)), ..cause.mark_has_command() })
}

fn check_stuck_message(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let slowest = slowest_queue(evidence)?;
    // The queue's oldest message is the one being processed, unless it waited long before it was
    // received.
    let holds_up = |member: &&MemberActivity| {
        let running = member.longest_running_message.as_ref();
        running.is_some_and(|(queue, _, elapsed)| {
            *queue == slowest.queue && *elapsed >= slowest.oldest_unconsumed_age / 2
        })
    };
    let member = evidence.members.as_ref()?.iter().find(holds_up)?;
    let (queue, offset, elapsed) = member.longest_running_message.clone()?;
    let title =
        format!("Queue {}/{} of {} is stuck on one message", queue.broker, queue.id, queue.topic);
    let received = text::time(evidence.now - elapsed);
    let mut detail =
        format!("Consumer {} received it at {received} and has not finished.", member.name);
    let behind = slowest.waiting.saturating_sub(1);
    if behind > 0 {
        // Only the consumer knows whether it has processed the later messages.
        let later = text::pluralize(behind, "later message");
        detail += &format!(" Until then, its offset cannot be committed past {later}.");
    }
    let summary = format!("is stuck on one message from {}", queue.topic);
    let cause =
        LagCause::new(title, summary, detail).with_link("See the consumer", members_path(evidence));
    Some(LagCause { message: Some((queue, offset)), ..cause })
}

fn check_failure_rate(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let failed = evidence.group.recent_failures as f64;
    let finished = evidence.group.recent_attempts as f64;
    let share = if finished > 0.0 { (failed / finished).min(1.0) } else { 0.0 };
    if share <= FAILED_SHARE {
        return None;
    }
    let title = format!("{:.0}% of attempts fail", share * 100.0);
    let detail = match &evidence.last_error {
        Some(error) => format!("Last error: “{error}”."),
        None => "The consumers' logs have the errors.".to_owned(),
    };
    let retried = text::url_encode(&format!("{RETRY_PREFIX}{}", evidence.group.name));
    let cause = LagCause::new(title, "fails to process many messages", detail);
    Some(match evidence.group.last_failed {
        Some(_) => cause.with_link("Open failed messages", format!("messages?q={retried}")),
        None => cause.with_link("See consumers", members_path(evidence)),
    })
}

fn check_frequent_rebalance(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let reassignments = evidence.group.reassignments;
    (reassignments >= REASSIGNMENT_THRESHOLD).then(|| {
        let detail = format!("Queues moved {reassignments} times in 5m.");
        LagCause::new(
            "Consumers keep joining and leaving".to_owned(),
            "keeps losing consumers",
            detail,
        )
        .with_link("See consumers", members_path(evidence))
    })
}

fn check_hot_queue(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let slowest = slowest_queue(evidence)?;
    let of_topic = evidence.group.queues.iter().filter(|q| q.queue.topic == slowest.queue.topic);
    let (count, all) = of_topic.fold((0.0, 0.0), |(n, sum), q| (n + 1.0, sum + q.in_rate));
    if all <= 0.0
        || slowest.in_rate * count < HOT_QUEUE_FACTOR * all
        || slowest.in_rate <= slowest.consume_rate
    {
        return None;
    }
    let Queue { topic, broker, id, .. } = &slowest.queue;
    let share = slowest.in_rate / all * 100.0;
    let title = format!("{share:.0}% of {topic} goes to queue {broker}/{id}");
    let detail = "Messages of one message group share a queue: look at their keys.";
    let path = format!("messages?q={}", text::url_encode(&format!("{topic} {broker}/{id}")));
    let summary = format!("gets most messages from one queue of {topic}");
    Some(LagCause::new(title, summary, detail).with_link("Open the queue", path))
}

fn check_idle_consumers(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let members = evidence.members.as_ref()?;
    let all = members.len();
    let idle = members.iter().filter(|m| m.queues == 0).count();
    if idle == 0 || idle == all {
        return None;
    }
    let queues = evidence.group.queues.len();
    let topics: Vec<&str> = evidence.group.topics.keys().map(String::as_str).collect();
    let title = format!("{idle} of {all} consumers are idle");
    let detail = match topics.as_slice() {
        [topic] => {
            format!("{topic} has only {}. Add queues.", text::pluralize(queues as u64, "queue"))
        }
        _ => format!("There are only {}. Add queues.", text::pluralize(queues as u64, "queue")),
    };
    let cause = LagCause::new(title, "has more consumers than queues", detail);
    Some(match topics.as_slice() {
        [topic] => cause
            .with_fix_link("Add queues…", format!("topics/{}/settings", text::url_encode(topic))),
        _ => cause.with_link("See consumers", members_path(evidence)),
    })
}

fn check_consume_rate(evidence: &LagEvidence<'_>) -> Option<LagCause> {
    let GroupRow { in_rate, consume_rate, waiting: backlog, .. } = *evidence.group;
    let consumers =
        evidence.members.as_ref().map_or(0, Vec::len).max(evidence.group.consumers.len()) as u64;
    if in_rate > consume_rate {
        let title = "More messages arrive than consumers finish".to_owned();
        let detail = format!(
            "{} a second arrive, {} {} {}. Add consumers.",
            text::rate(in_rate),
            text::pluralize(consumers, "consumer"),
            if consumers == 1 { "finishes" } else { "finish" },
            text::rate(consume_rate)
        );
        let cause = LagCause::new(title, "gets more messages than it finishes", detail);
        return Some(cause.with_link("See consumers", members_path(evidence)));
    }
    let gain = consume_rate - in_rate;
    (gain >= 0.1).then(|| {
        let left = text::age(Duration::from_secs_f64(backlog as f64 / gain));
        let detail = format!("At this rate it catches up in {left}.");
        LagCause::new("It works through a backlog".to_owned(), "works through a backlog", detail)
    })
}

/// The queue with the longest delay, if it is lagging.
fn slowest_queue<'a>(evidence: &LagEvidence<'a>) -> Option<&'a GroupQueueRow> {
    let queues = evidence
        .group
        .queues
        .iter()
        .filter(|queue| queue.oldest_unconsumed_age > evidence.lag_threshold);
    queues.max_by_key(|queue| queue.oldest_unconsumed_age)
}

/// Diagnoses why a group is lagging. Failed queries are ignored.
pub async fn diagnose(
    admin: &Admin,
    group: &GroupRow,
    offline: &[(String, SystemTime)],
    lag_threshold: Duration,
) -> LagCause {
    let description = admin.describe_group(&group.name).await.ok();
    let has_failures = group.failure_rate > 0.0 || group.recent_failures > 0;
    let last_error = match group.last_failed.as_ref().filter(|_| has_failures) {
        Some((queue, next)) => last_error(admin, queue, *next).await,
        None => None,
    };
    let consume_enabled = description.as_ref().is_none_or(|group| group.settings.consume_enabled);
    let last_left = description.as_ref().and_then(|group| group.last_left.clone());
    let throttled = description.as_ref().and_then(|group| group.throttled.clone());
    let throttled = throttled.map(|lag_threshold| (lag_threshold.rate, lag_threshold.topic));
    let members = description.map(member_activity);
    let now = SystemTime::now();
    let functions = called_functions(admin, group).await.unwrap_or_default();
    find_cause(&LagEvidence {
        group,
        lag_threshold,
        consume_enabled,
        rate_limit_and_topic: throttled,
        members,
        offline_brokers: offline,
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

fn member_activity(description: GroupDescription) -> Vec<MemberActivity> {
    let read = |member: ringmq::GroupMember| {
        // The processing time is as of the last heartbeat, so add the time since.
        let since = member.idle;
        let running = member.longest_running;
        MemberActivity {
            name: member.client,
            queues: member.queues.len(),
            blocked_bytes: member.blocked_bytes,
            longest_running_message: running
                .map(|running| (running.queue, running.offset, running.lasts + since)),
        }
    };
    description.members.into_iter().map(read).collect()
}

async fn last_error(admin: &Admin, queue: &Queue, next: u64) -> Option<String> {
    let pulled = admin.pull(queue, next.checked_sub(1)?, 1).await.ok()?;
    let error = pulled.records.first()?.last_error()?.to_owned();
    Some(error.chars().take(ERROR_CHARACTERS).collect())
}

/// Returns why a group needs attention: it is failing or blocked, or a message has waited for
/// longer than `lag_threshold`. For such a group it takes a second, because rates need two samples.
pub async fn explain_group_lag(
    admin: &Admin,
    group: &str,
    lag_threshold: Duration,
) -> ringmq::Result<Option<LagCause>> {
    let mut rows = GroupTracker::default();
    for is_last in [false, true] {
        let progress = fetch_progress(admin, group).await?;
        let mut found =
            rows.build_rows(&progress, [group.to_owned()], lag_threshold, Instant::now());
        if is_last {
            add_clients(&mut found, &admin.clients().await.unwrap_or_default());
        }
        let Some(row) = found.pop().filter(|row| {
            let has_overdue_retries =
                if is_last { row.has_unread_retries() } else { row.overdue_retries > 0 };
            row.oldest > lag_threshold
                || row.is_failing()
                || row.blocked_topic.is_some()
                || has_overdue_retries
        }) else {
            return Ok(None);
        };
        if is_last {
            let offline = admin.brokers_away().await?.into_iter().filter(|b| b.broker_id == 0);
            let offline: Vec<_> = offline.map(|b| (b.broker, SystemTime::now() - b.idle)).collect();
            return Ok(Some(diagnose(admin, &row, &offline, lag_threshold).await));
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
    Ok(None)
}

/// Fetches a group's progress in each queue from all masters.
async fn fetch_progress(admin: &Admin, group: &str) -> ringmq::Result<Vec<QueueProgress>> {
    let mut responses = Vec::new();
    for broker in admin.brokers().await? {
        if broker.broker_id > 0 || broker.shards == 0 {
            continue;
        }
        match admin.progress(&broker, Some(group)).await {
            // Not every broker has each group.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            progress => responses.push((broker, progress?)),
        }
    }
    let everywhere = unread::group_topic_pairs(responses.iter().flat_map(|(_, progress)| progress));
    let mut all = Vec::new();
    for (broker, progress) in responses {
        all.extend(
            unread::fetch_missing_progress(admin, &broker, &progress, everywhere.clone()).await?,
        );
        all.extend(progress);
    }
    Ok(all)
}

#[cfg(test)]
mod tests;
