//! Where the queues of a topic end, and whether they were read up to there.
//!
//! Invariants:
//! - a queue is done when the consumer's position has reached its end, when a broker says that
//!   nothing is left before the end, or when it says that a living member of the group owns the
//!   queue. Silence of a broker proves nothing;
//! - the command waits at most `--timeout` for a broker that does not answer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ringmq::{Admin, Error, ErrorKind, PullConsumer, Queue, SeekTo};
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::{age, count};

/// A group gives a dead member's queues to others after its session timeout, 10 s by default. So
/// the command waits at least this long for queues of a broker that answers.
const STANDSTILL_MIN: Duration = Duration::from_secs(15);
/// An error names at most this many queues.
const NAMED_MAX: usize = 3;

/// The queues that are left to read, with their ends.
pub(super) struct Ends {
    admin: Admin,
    group: Option<String>,
    timeout: Duration,
    /// Queues that are not done, with their ends.
    left: BTreeMap<Queue, u64>,
    /// Queues that other members owned when the group was last looked at.
    elsewhere: BTreeSet<Queue>,
    positions: BTreeMap<Queue, u64>,
    /// When a message last arrived, or a position last moved.
    moved: Instant,
    /// When the brokers last answered.
    answered: Instant,
    /// When other members were first looked for. Those that sent a heartbeat since then are alive.
    looked: Option<Instant>,
}

impl Ends {
    pub(super) fn new(
        admin: Admin,
        group: Option<String>,
        timeout: Duration,
        ends: impl IntoIterator<Item = (Queue, u64)>,
    ) -> Ends {
        let (left, now) = (ends.into_iter().collect(), Instant::now());
        let (positions, elsewhere) = (BTreeMap::new(), BTreeSet::new());
        let (moved, answered, looked) = (now, now, None);
        Ends { admin, group, timeout, left, elsewhere, positions, moved, answered, looked }
    }

    /// Whether a message was sent after the command began.
    pub(super) fn is_later(&self, queue: &Queue, offset: u64) -> bool {
        self.left.get(queue).is_none_or(|end| offset >= *end)
    }

    /// Whether every queue is done.
    pub(super) fn are_reached(&mut self, consumer: &PullConsumer) -> bool {
        let positions: BTreeMap<Queue, u64> = consumer.positions().into_iter().collect();
        if positions != self.positions {
            self.moved = Instant::now();
            self.positions = positions;
        }
        let (positions, elsewhere) = (&self.positions, &self.elsewhere);
        self.left.retain(|queue, end| positions.get(queue).is_none_or(|at| at < end));
        let is_elsewhere = |queue| elsewhere.contains(queue) && !positions.contains_key(queue);
        self.left.keys().all(is_elsewhere)
    }

    /// Number of queues that were left to other members.
    pub(super) fn elsewhere(&self) -> usize {
        self.left.len()
    }

    /// Asks the brokers what is left, after a poll without messages. Fails if they are away for too
    /// long.
    pub(super) async fn look(
        &mut self,
        consumer: &mut PullConsumer,
        printed: u64,
    ) -> Result<(), Failure> {
        match self.ask(consumer).await {
            Ok(()) => self.answered = Instant::now(),
            Err(error) if !error.is_retryable() => return Err(error.into()),
            Err(error) if self.answered.max(self.moved).elapsed() >= self.timeout => {
                return Err(self.failure(printed, &error.to_string()));
            }
            Err(error) => tracing::info!(%error, "still waiting for the brokers"),
        }
        let standstill = (self.timeout * 3).max(STANDSTILL_MIN);
        if self.moved.elapsed() >= standstill {
            let text = format!("no message arrived for {}", age(standstill));
            return Err(self.failure(printed, &text));
        }
        Ok(())
    }

    async fn ask(&mut self, consumer: &mut PullConsumer) -> Result<(), Error> {
        for (queue, at) in consumer.positions() {
            if self.left.get(&queue).is_some_and(|end| at < *end) {
                self.look_ahead(consumer, queue, at).await?;
            }
        }
        let held = &self.positions;
        if self.left.keys().any(|queue| !held.contains_key(queue)) {
            self.look_around(consumer).await?;
        }
        Ok(())
    }

    /// Moves on over messages that a filter leaves out: the position only moves when a message
    /// matches.
    async fn look_ahead(
        &mut self,
        consumer: &mut PullConsumer,
        queue: Queue,
        at: u64,
    ) -> Result<(), Error> {
        let pulled = match consumer.pull(&queue, at, 1).await {
            // The consumer skips damaged messages by itself and reports them.
            Err(error) if error.kind() == ErrorKind::Corrupt => return Ok(()),
            pulled => pulled?,
        };
        if !pulled.records.is_empty() || at < pulled.min_offset {
            return Ok(());
        }
        if pulled.next_offset > at {
            match consumer.seek(&queue, SeekTo::Offset(pulled.next_offset)).await {
                // The queue went to another member meanwhile.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                sought => sought?,
            }
        } else if self.admin.find_offset(&queue, SeekTo::Last).await? <= at {
            // The topic was deleted and created again, or the broker has older data.
            self.left.remove(&queue);
        }
        Ok(())
    }

    /// Finds the queues that other living members own.
    async fn look_around(&mut self, consumer: &PullConsumer) -> Result<(), Error> {
        let Some(group) = &self.group else { return Ok(()) };
        let since = self.looked.get_or_insert_with(Instant::now).elapsed();
        let me = consumer.member_id();
        let described = self.admin.describe_group(group).await?;
        let members = described.members.into_iter();
        let alive = members.filter(|member| member.id != me && member.idle < since);
        self.elsewhere = alive.flat_map(|member| member.queues).map(|owned| owned.queue).collect();
        Ok(())
    }

    fn failure(&self, printed: u64, why: &str) -> Failure {
        let at = |queue: &Queue| match self.positions.get(queue) {
            Some(at) => format!("is read up to {at}"),
            None => "is not read".to_owned(),
        };
        let named = self.left.iter().take(NAMED_MAX);
        let mut left: Vec<String> =
            named.map(|(queue, end)| format!("{queue} {} of {end}", at(queue))).collect();
        if self.left.len() > NAMED_MAX {
            left.push(format!("and {} more", count((self.left.len() - NAMED_MAX) as u64, "queue")));
        }
        Failure {
            exit: Exit::Unreachable,
            message: format!("after {}: {why}; {}", count(printed, "message"), left.join(", ")),
            advice: "`ringmq cluster status` shows which brokers are reachable; a longer \
                     --timeout waits longer"
                .to_owned(),
        }
    }
}
