//! What a seed stands for: an application, its network, and what happens to it.
//!
//! Invariants:
//! - every plan is a correct use of the client, however clumsy;
//! - durations lie well on either side of the client's timeouts: 3 s for a send, 5 s for a request,
//!   the session timeout and the invisible time.

use ringmq_tests::random::Random;
use serde::{Deserialize, Serialize};

/// A limit for closing in which all work of any plan fits.
pub(crate) const AMPLE_LIMIT_MS: u64 = 40_000;
pub(crate) const INVISIBLE_MS: u64 = 5000;
pub(crate) const LISTENER_TIMEOUT_MS: u64 = 2500;
const AMPLE_BUDGET_BYTES: usize = 128 << 20;
const WORK_MS_MAX: u64 = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Plan {
    pub(crate) api: Api,
    pub(crate) kind: Kind,
    pub(crate) brokers: usize,
    /// On each broker.
    pub(crate) queues: u32,
    pub(crate) messages: u64,
    /// 0: messages have no message group.
    pub(crate) message_groups: u64,
    pub(crate) concurrency: u64,
    /// Most messages in a call; above 1, the listener is a batch listener.
    pub(crate) batch: usize,
    pub(crate) budget_bytes: usize,
    pub(crate) session_ms: u64,
    /// How long the handler takes for a message.
    pub(crate) work_ms: u64,
    /// The handler works without awaiting.
    pub(crate) blocks: bool,
    pub(crate) mishap: Mishap,
    pub(crate) output: Output,
    pub(crate) output_bytes: usize,
    /// A pull consumer pauses and resumes its queues.
    pub(crate) pauses: bool,
    /// The futures of `close`, and of every other `poll` or `receive`, are dropped after this many
    /// polls.
    pub(crate) cancel_at: Option<u64>,
    pub(crate) network: Network,
    /// A second instance starts while the first one works.
    pub(crate) joins: bool,
    pub(crate) rollout: Rollout,
    pub(crate) fault: Fault,
    pub(crate) fault_ms: u64,
    pub(crate) ending: Ending,
    /// The first instance ends when this share of the messages is processed.
    pub(crate) ends_at_percent: u64,
    pub(crate) limit_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Api {
    TwoThreads,
    CurrentThread,
    Blocking,
}

/// Where the handler's messages come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// A loop, without a consumer.
    Sender,
    Concurrent,
    Orderly,
    PullCommit,
    PullAutoCommit,
    SimpleReceive,
    SimpleStream,
}

/// What happens in one call of the handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Mishap {
    None,
    Fails,
    Panics,
    /// It outlasts the session timeout.
    Lingers,
    /// It outlasts the listener timeout.
    TimesOut,
}

/// What the handler sends for each message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Output {
    None,
    Send,
    /// Looks at the deliveries only after closing.
    Enqueue,
    /// Enqueues, and drops the delivery.
    Forget,
    /// Sends a delayed message, and recalls it.
    Recall,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Network {
    Fast,
    /// 10 Mbit/s.
    Slow,
    /// 100 ms of round trip.
    Distant,
}

/// How the subscription of the instance that joins differs from that of the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Rollout {
    None,
    AddTopic,
    DropTopic,
    AddTag,
    DropTag,
    /// Neither filter covers the other.
    ReplaceTag,
}

/// What happens to the first instance once it works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Fault {
    None,
    /// Its packets are dropped.
    Partition,
    /// Its connections are closed.
    Disconnect,
    /// SIGSTOP.
    Freeze,
    /// A broker is killed, and started again.
    Restart,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Ending {
    /// Closes the consumer, the producer and the client in turn.
    Close,
    /// Only `Client::shutdown`.
    Shutdown,
    /// Returns from `main`.
    Drop,
    /// SIGKILL.
    Kill,
}

/// The steps of shrinking. Each moves towards the plainest application, so shrinking ends.
pub(crate) const SIMPLIFICATIONS: [fn(&mut Plan); 20] = [
    |plan| plan.fault = Fault::None,
    |plan| plan.rollout = Rollout::None,
    |plan| plan.joins = false,
    |plan| plan.network = Network::Fast,
    |plan| plan.mishap = Mishap::None,
    |plan| plan.output = Output::None,
    |plan| plan.cancel_at = None,
    |plan| plan.batch = 1,
    |plan| plan.budget_bytes = AMPLE_BUDGET_BYTES,
    |plan| plan.pauses = false,
    |plan| plan.api = Api::TwoThreads,
    |plan| plan.blocks = false,
    |plan| plan.ending = Ending::Close,
    |plan| plan.limit_ms = AMPLE_LIMIT_MS,
    |plan| plan.brokers = 1,
    |plan| plan.queues = 1,
    |plan| plan.message_groups = 0,
    |plan| plan.concurrency = 1,
    |plan| plan.work_ms = 0,
    |plan| plan.messages = plan.messages.div_ceil(2),
];

impl Kind {
    pub(crate) fn is_push(self) -> bool {
        matches!(self, Kind::Concurrent | Kind::Orderly)
    }

    pub(crate) fn is_pull(self) -> bool {
        matches!(self, Kind::PullCommit | Kind::PullAutoCommit)
    }
}

impl Plan {
    pub(crate) fn draw(seed: u64) -> Plan {
        let random = &mut Random::new(seed);
        let mut plan = Plan {
            api: *random.pick(&[Api::TwoThreads, Api::CurrentThread, Api::Blocking]),
            kind: weighted(
                random,
                &[
                    (4, Kind::Sender),
                    (4, Kind::Concurrent),
                    (5, Kind::Orderly),
                    (2, Kind::PullCommit),
                    (3, Kind::PullAutoCommit),
                    (1, Kind::SimpleReceive),
                    (2, Kind::SimpleStream),
                ],
            ),
            brokers: *random.pick(&[1, 1, 2]),
            queues: *random.pick(&[1, 2, 2]),
            messages: *random.pick(&[12, 40, 60]),
            message_groups: *random.pick(&[0, 1, 5]),
            concurrency: *random.pick(&[1, 4, 20]),
            session_ms: *random.pick(&[4000, 4000, 10_000]),
            batch: 1,
            budget_bytes: AMPLE_BUDGET_BYTES,
            work_ms: 0,
            blocks: random.percent(50),
            mishap: weighted(
                random,
                &[
                    (3, Mishap::None),
                    (1, Mishap::Fails),
                    (1, Mishap::Panics),
                    (2, Mishap::Lingers),
                    (1, Mishap::TimesOut),
                ],
            ),
            output: weighted(
                random,
                &[(3, Output::None), (3, Output::Send), (2, Output::Enqueue), (2, Output::Forget)],
            ),
            output_bytes: 8,
            pauses: random.percent(40),
            cancel_at: random.percent(25).then(|| random.between(1, 3)),
            network: *random.pick(&[Network::Fast, Network::Slow, Network::Distant]),
            joins: random.percent(50),
            rollout: Rollout::None,
            fault: weighted(
                random,
                &[
                    (12, Fault::None),
                    (4, Fault::Partition),
                    (2, Fault::Disconnect),
                    (2, Fault::Freeze),
                    (1, Fault::Restart),
                ],
            ),
            fault_ms: *random.pick(&[1000, 7000, 14_000]),
            ending: weighted(
                random,
                &[(2, Ending::Close), (3, Ending::Shutdown), (2, Ending::Drop), (1, Ending::Kill)],
            ),
            ends_at_percent: *random.pick(&[30, 100]),
            limit_ms: weighted(random, &[(5, AMPLE_LIMIT_MS), (1, 500)]),
        }
        .normalized();
        let busy_ms = *random.pick(&[0, 2000, 8000, 16_000]);
        plan.work_ms = (busy_ms * plan.parallel_calls() / plan.messages).min(WORK_MS_MAX);
        if plan.kind == Kind::Sender {
            if plan.output == Output::Send && random.percent(50) {
                plan.output = Output::Recall;
            } else if plan.network == Network::Slow && random.percent(60) {
                // A burst that occupies the link for twice the timeout of a send.
                plan = Plan { messages: 120, output_bytes: 64 << 10, work_ms: 0, ..plan };
            }
        }
        if (plan.kind.is_push() || plan.kind.is_pull()) && random.percent(15) {
            // About five messages.
            plan.budget_bytes = 1000;
        }
        if plan.kind.is_push() && random.percent(25) {
            plan.batch = 3;
        }
        plan.rollout = weighted(
            random,
            &[
                (8, Rollout::None),
                (2, Rollout::AddTopic),
                (1, Rollout::DropTopic),
                (2, Rollout::AddTag),
                (1, Rollout::DropTag),
                (2, Rollout::ReplaceTag),
            ],
        );
        plan.normalized()
    }

    /// Resets what does not apply, so that equal applications have equal plans.
    pub(crate) fn normalized(mut self) -> Plan {
        if self.api == Api::Blocking {
            self.blocks = true;
            self.cancel_at = None;
        }
        if !self.kind.is_push() {
            self.concurrency = 1;
            self.batch = 1;
            self.session_ms = 10_000;
            self.mishap = match self.mishap {
                Mishap::None | Mishap::Lingers => Mishap::None,
                _ => Mishap::Fails,
            };
        }
        if self.kind == Kind::Sender {
            self.joins = false;
            self.mishap = Mishap::None;
            self.ends_at_percent = 100;
            if self.output == Output::None {
                self.output = Output::Enqueue;
            }
        } else if self.kind != Kind::Orderly {
            self.message_groups = 0;
        }
        // A delivery of the blocking API is a handle that keeps the client open.
        if self.ending == Ending::Drop && self.output == Output::Enqueue {
            self.output = Output::Forget;
        }
        if self.fault == Fault::None {
            self.fault_ms = 0;
        }
        // An offline broker cannot know of the new subscription.
        if !self.joins || self.fault == Fault::Restart {
            self.rollout = Rollout::None;
        }
        self.pauses &= self.kind.is_pull();
        self
    }

    /// The second instance is the same application, with better luck.
    pub(crate) fn of_second_instance(self) -> Plan {
        Plan {
            work_ms: if self.joins { self.work_ms.min(100) } else { 0 },
            mishap: Mishap::None,
            network: Network::Fast,
            ending: Ending::Close,
            limit_ms: AMPLE_LIMIT_MS,
            ..self
        }
    }

    /// Only the second instance wants the messages from this number on. They are sent when it has
    /// subscribed.
    pub(crate) fn first_new_message(&self) -> u64 {
        match self.rollout {
            Rollout::None | Rollout::DropTopic | Rollout::DropTag => self.messages,
            _ => self.messages - self.messages / 3,
        }
    }

    /// Most calls that the client may run at once.
    pub(crate) fn calls_max(&self) -> u64 {
        self.concurrency.min(match (self.kind, self.message_groups) {
            (Kind::Orderly, 0) => self.brokers as u64 * u64::from(self.queues),
            (Kind::Orderly, groups) => groups,
            _ => u64::MAX,
        })
    }

    fn parallel_calls(&self) -> u64 {
        self.calls_max().min(match self.api {
            Api::TwoThreads if self.blocks => 2,
            Api::CurrentThread if self.blocks => 1,
            _ => u64::MAX,
        })
    }

    /// Message group 0 has half of the messages, so the others run ahead of it.
    pub(crate) fn message_group(&self, number: u64) -> Option<u64> {
        (number / 2 * (number % 2)).checked_rem(self.message_groups)
    }
}

fn weighted<T: Copy>(random: &mut Random, choices: &[(usize, T)]) -> T {
    let lots = choices.iter().flat_map(|&(weight, choice)| std::iter::repeat_n(choice, weight));
    *random.pick(&lots.collect::<Vec<T>>())
}
