//! Tracks whether the queues of a topic have been read up to their end offsets.
//!
//! Invariants:
//! - a queue is done when the consumer's position has reached its end, when a broker reports that
//!   nothing is left before the end, or when it reports that a live member of the group owns the
//!   queue. A missing response proves nothing;
//! - the command waits at most `--timeout` for a broker that does not respond.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ringmq::{Admin, Error, ErrorKind, PullConsumer, Queue, SeekTo};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{age, count};

/// A group gives a dead member's queues to others after its session timeout, 10 s by default. So
/// the command waits at least this long for queues of a broker that responds.
const STALL_TIMEOUT_MIN: Duration = Duration::from_secs(15);
/// An error names at most this many queues.
const QUEUES_SHOWN_MAX: usize = 3;

/// The queues that are left to read, with their end offsets.
pub(super) struct EndOffsetTracker {
    admin: Admin,
    group: Option<String>,
    timeout: Duration,
    /// Queues that are not done, with their end offsets.
    unreached_end_offsets: BTreeMap<Queue, u64>,
    /// Queues that other members owned when the group was last queried.
    owned_by_others: BTreeSet<Queue>,
    positions: BTreeMap<Queue, u64>,
    /// When a message last arrived, or a position last moved.
    last_progress: Instant,
    last_response: Instant,
    /// When the group's members were first queried. Those that sent a heartbeat since then are
    /// alive.
    first_member_query: Option<Instant>,
}

impl EndOffsetTracker {
    pub(super) fn new(
        admin: Admin,
        group: Option<String>,
        timeout: Duration,
        ends: impl IntoIterator<Item = (Queue, u64)>,
    ) -> EndOffsetTracker {
        let now = Instant::now();
        EndOffsetTracker {
            admin,
            group,
            timeout,
            unreached_end_offsets: ends.into_iter().collect(),
            owned_by_others: BTreeSet::new(),
            positions: BTreeMap::new(),
            last_progress: now,
            last_response: now,
            first_member_query: None,
        }
    }

    /// Whether a message was sent after the command began.
    pub(super) fn is_past_end(&self, queue: &Queue, offset: u64) -> bool {
        self.unreached_end_offsets.get(queue).is_none_or(|end| offset >= *end)
    }

    /// Whether every queue is done.
    pub(super) fn are_reached(&mut self, consumer: &PullConsumer) -> bool {
        let positions: BTreeMap<Queue, u64> = consumer.positions().into_iter().collect();
        if positions != self.positions {
            self.last_progress = Instant::now();
            self.positions = positions;
        }
        let positions = &self.positions;
        let elsewhere = &self.owned_by_others;
        self.unreached_end_offsets
            .retain(|queue, end| positions.get(queue).is_none_or(|at| at < end));
        let is_elsewhere = |queue| elsewhere.contains(queue) && !positions.contains_key(queue);
        self.unreached_end_offsets.keys().all(is_elsewhere)
    }

    /// Number of queues that were left to other members.
    pub(super) fn unfinished_queue_count(&self) -> usize {
        self.unreached_end_offsets.len()
    }

    /// After an empty poll, queries the brokers for what is left. Fails if they are offline, or
    /// nothing progresses, for too long.
    pub(super) async fn check_progress(
        &mut self,
        consumer: &mut PullConsumer,
        printed: u64,
    ) -> Result<(), CommandError> {
        match self.query_remaining(consumer).await {
            Ok(()) => self.last_response = Instant::now(),
            Err(error) if !error.is_retryable() => return Err(error.into()),
            Err(error) if self.last_response.max(self.last_progress).elapsed() >= self.timeout => {
                return Err(self.incomplete_read_error(printed, &error.to_string()));
            }
            Err(error) => tracing::info!(%error, "still waiting for the brokers"),
        }
        let stall_timeout = (self.timeout * 3).max(STALL_TIMEOUT_MIN);
        if self.last_progress.elapsed() >= stall_timeout {
            let text = format!("no message arrived for {}", age(stall_timeout));
            return Err(self.incomplete_read_error(printed, &text));
        }
        Ok(())
    }

    async fn query_remaining(&mut self, consumer: &mut PullConsumer) -> Result<(), Error> {
        for (queue, position) in consumer.positions() {
            if self.unreached_end_offsets.get(&queue).is_some_and(|end| position < *end) {
                self.skip_filtered(consumer, queue, position).await?;
            }
        }
        let assigned = &self.positions;
        if self.unreached_end_offsets.keys().any(|queue| !assigned.contains_key(queue)) {
            self.refresh_other_owners(consumer).await?;
        }
        Ok(())
    }

    /// Seeks past messages that do not match the filter: the position only moves when a message
    /// matches.
    async fn skip_filtered(
        &mut self,
        consumer: &mut PullConsumer,
        queue: Queue,
        position: u64,
    ) -> Result<(), Error> {
        let pulled = match consumer.pull(&queue, position, 1).await {
            // The consumer skips corrupt messages by itself and reports them.
            Err(error) if error.kind() == ErrorKind::Corrupt => return Ok(()),
            pulled => pulled?,
        };
        if !pulled.records.is_empty() {
            return Ok(());
        }
        // The consumer reports expired messages too.
        if position < pulled.min_offset {
            let jumps = self.admin.offset_jumps(&queue, pulled.min_offset).await?;
            if jumps.count(position..pulled.min_offset) > 0 {
                return Ok(());
            }
        }
        if pulled.next_offset > position {
            match consumer.seek(&queue, SeekTo::Offset(pulled.next_offset)).await {
                // The queue went to another member meanwhile.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                sought => sought?,
            }
        } else if self.admin.find_offset(&queue, SeekTo::Last).await? <= position {
            // The topic was deleted and created again, or the broker has older data.
            self.unreached_end_offsets.remove(&queue);
        }
        Ok(())
    }

    /// Finds the queues that other live members own.
    async fn refresh_other_owners(&mut self, consumer: &PullConsumer) -> Result<(), Error> {
        let Some(group) = &self.group else { return Ok(()) };
        let since = self.first_member_query.get_or_insert_with(Instant::now).elapsed();
        let me = consumer.member_id();
        let described = self.admin.describe_group(group).await?;
        let members = described.members.into_iter();
        let alive = members.filter(|member| member.id != me && member.idle < since);
        self.owned_by_others =
            alive.flat_map(|member| member.queues).map(|owned| owned.queue).collect();
        Ok(())
    }

    fn incomplete_read_error(&self, printed: u64, reason: &str) -> CommandError {
        let at = |queue: &Queue| match self.positions.get(queue) {
            Some(at) => format!("is read up to {at}"),
            None => "is not read".to_owned(),
        };
        let named = self.unreached_end_offsets.iter().take(QUEUES_SHOWN_MAX);
        let mut left: Vec<String> =
            named.map(|(queue, end)| format!("{queue} {} of {end}", at(queue))).collect();
        if self.unreached_end_offsets.len() > QUEUES_SHOWN_MAX {
            left.push(format!(
                "and {} more",
                count((self.unreached_end_offsets.len() - QUEUES_SHOWN_MAX) as u64, "queue")
            ));
        }
        CommandError::unreachable(
            format!("after {}: {reason}; {}", count(printed, "message"), left.join(", ")),
            "`ringmq cluster status` shows which brokers are reachable; a longer \
             --timeout waits longer",
        )
    }
}
