//! What a seed stands for: an application, its network, and what happens to it.
//!
//! Invariants:
//! - every plan is a correct use of the client, however clumsy;
//! - durations lie well on either side of the client's timeouts: 3 s for a send, 5 s for a request,
//!   the session timeout and the invisible time.

use crate::canary::{CanaryRelease, CanaryTrouble, CommandMishap};
use crate::deployment::Deployment;
use crate::journal::FIRST_INSTANCE;
use ringmq_test_support::settings::SeedSettings;
use ringmq_tests::random::SeededRng;
use serde::{Deserialize, Serialize};

/// A close timeout in which all work of any plan fits.
pub(crate) const AMPLE_CLOSE_TIMEOUT_MS: u64 = 40_000;
/// The client's default session timeout.
pub(crate) const DEFAULT_SESSION_MS: u64 = 10_000;
pub(crate) const INVISIBLE_MS: u64 = 5000;
pub(crate) const LISTENER_TIMEOUT_MS: u64 = 2500;
pub(crate) const AMPLE_BUDGET_BYTES: usize = 128 << 20;
const MAX_WORK_MS: u64 = 500;

/// A generated test case: an application, its network, and its faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AppPlan {
    /// The application sets no start, timeout or interval, and its group has the default attempts
    /// and backoff. Otherwise the times are short, so that more of them pass in a run.
    pub(crate) has_defaults: bool,
    pub(crate) api: AppThreadingModel,
    pub(crate) kind: AppKind,
    pub(crate) brokers: usize,
    /// Number of queues on each broker.
    pub(crate) queues: u32,
    pub(crate) messages: u64,
    /// 0: messages have no message group.
    pub(crate) message_groups: u64,
    pub(crate) concurrency: u64,
    /// Maximum number of messages in a call; above 1, the listener is a batch listener.
    pub(crate) batch: usize,
    pub(crate) budget_bytes: usize,
    pub(crate) session_ms: u64,
    /// How long the handler takes for a message.
    pub(crate) work_ms: u64,
    /// The handler works without awaiting.
    pub(crate) blocks: bool,
    pub(crate) mishap: HandlerFault,
    pub(crate) output: HandlerSendMode,
    pub(crate) output_bytes: usize,
    /// A pull consumer pauses and resumes its queues.
    pub(crate) pauses: bool,
    /// The futures of `close`, and of every other `poll` or `receive`, are dropped after this many
    /// polls.
    pub(crate) cancel_at: Option<u64>,
    pub(crate) network: NetworkProfile,
    /// A second instance starts while the first one works.
    pub(crate) joins: bool,
    pub(crate) rollout: SubscriptionRollout,
    pub(crate) fault: InstanceFault,
    pub(crate) fault_ms: u64,
    /// In a pair, the fault strikes when the handler has been called more often than this.
    #[serde(default)]
    pub(crate) calls_before_fault: u64,
    pub(crate) ending: ExitMode,
    /// The first instance ends when this share of the messages is processed.
    pub(crate) ends_at_percent: u64,
    pub(crate) limit_ms: u64,
    pub(crate) planted: Option<PlantedLoss>,
    /// `None`: the application is a pair, that is one instance and perhaps a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) deployment: Option<Deployment>,
    /// The deployment's new version runs as a canary group beside the old one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) canary: Option<CanaryRelease>,
}

/// A bug that the application imitates, to prove that a run would notice it. No seed has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PlantedLoss {
    /// The first output is acknowledged, and not sent.
    Output,
    /// The first input counts as processed, and the handler never gets it.
    Input,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppThreadingModel {
    TwoThreads,
    CurrentThread,
    Blocking,
}

/// Where the handler's messages come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppKind {
    /// A loop, without a consumer.
    Sender,
    Concurrent,
    Orderly,
    PullCommit,
    PullAutoCommit,
    SimpleReceive,
    SimpleStream,

    // These use a gateway, and are only in deployments.
    Http,
    JavaConcurrent,
    JavaOrderly,
    GrpcPush,
    GrpcSimple,
    GoConcurrent,
}

/// What goes wrong in one call of the handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HandlerFault {
    None,
    Fails,
    Panics,
    /// The call outlasts the session timeout.
    Lingers,
    /// The call outlasts the listener timeout.
    TimesOut,
}

/// What the handler sends for each message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HandlerSendMode {
    None,
    Send,
    /// Enqueues, and checks the deliveries only after closing.
    Enqueue,
    /// Enqueues, and drops the delivery.
    Forget,
    /// Sends a delayed message, and recalls it.
    Recall,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NetworkProfile {
    Fast,
    /// 10 Mbit/s.
    Slow,
    /// 100 ms of round trip.
    Distant,
}

/// How the subscription of the instance that joins differs from that of the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SubscriptionRollout {
    None,
    AddTopic,
    DropTopic,
    AddTag,
    DropTag,
    /// Neither filter covers the other.
    ReplaceTag,
}

/// What happens to the first instance of a pair once it works, or to all instances of a deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum InstanceFault {
    None,
    /// Its packets are dropped.
    Partition,
    /// Its connections are closed.
    Disconnect,
    /// SIGSTOP.
    Freeze,
    /// A broker is killed, and started again.
    Restart,
    /// The connections are closed while a response is in flight. In a deployment, it has a message.
    LostResponse,

    // These are only in the plans of a lone sender.
    /// The first broker's only slave is killed, and started again.
    SlaveOutage,
    /// A second broker joins the cluster, and stays.
    NewBroker,

    // These are only in deployments.
    /// The gateway is killed, and started again.
    GatewayRestart,
    /// `ringmq cluster failover`.
    Handover,
    /// A master is killed, and returns as a slave.
    Failover,
    /// Open connections deliver only when the fault ends, while new ones work.
    LateConnection,

    /// A broker's wall clock is set, and then set right again. Only in canary releases.
    ClockJump,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ExitMode {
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
pub(crate) const SIMPLIFICATIONS: [fn(&mut AppPlan); 37] = [
    |plan| plan.canary.iter_mut().for_each(|it| it.second_round = None),
    |plan| plan.canary.iter_mut().for_each(|it| it.second_topic = None),
    |plan| plan.canary.iter_mut().for_each(|it| it.move_at = None),
    |plan| plan.canary.iter_mut().for_each(|it| it.has_delayed_messages = false),
    |plan| plan.canary.iter_mut().for_each(|it| it.is_stable_down = false),
    |plan| plan.canary.iter_mut().for_each(|it| it.trouble = CanaryTrouble::None),
    |plan| plan.canary.iter_mut().for_each(|it| it.returns = false),
    |plan| plan.canary.iter_mut().for_each(|it| it.start = CommandMishap::None),
    |plan| plan.canary.iter_mut().for_each(|it| it.stop = CommandMishap::None),
    |plan| plan.canary.iter_mut().for_each(|it| it.removal = CommandMishap::None),
    |plan| plan.deployment.iter_mut().for_each(|it| it.poison = None),
    |plan| plan.deployment.iter_mut().for_each(|it| it.outage_ms = 0),
    |plan| plan.deployment.iter_mut().for_each(|it| it.stray_pop_wave = None),
    |plan| plan.deployment.iter_mut().for_each(|it| it.dlq_retry = None),
    |plan| plan.deployment.iter_mut().for_each(|it| it.is_old_narrow = Default::default()),
    |plan| plan.deployment.iter_mut().for_each(|it| it.new_kinds = it.old_kinds),
    |plan| plan.deployment.iter_mut().for_each(|it| it.slots = it.slots.div_ceil(2)),
    |plan| plan.fault = InstanceFault::None,
    |plan| plan.rollout = SubscriptionRollout::None,
    |plan| plan.joins = false,
    |plan| plan.network = NetworkProfile::Fast,
    |plan| plan.mishap = HandlerFault::None,
    |plan| plan.output = HandlerSendMode::None,
    |plan| plan.cancel_at = None,
    |plan| plan.batch = 1,
    |plan| plan.budget_bytes = AMPLE_BUDGET_BYTES,
    |plan| plan.pauses = false,
    |plan| plan.api = AppThreadingModel::TwoThreads,
    |plan| plan.blocks = false,
    |plan| plan.ending = ExitMode::Close,
    |plan| plan.limit_ms = AMPLE_CLOSE_TIMEOUT_MS,
    |plan| plan.brokers = 1,
    |plan| plan.queues = 1,
    |plan| plan.message_groups = 0,
    |plan| plan.concurrency = 1,
    |plan| plan.work_ms = 0,
    |plan| plan.messages = plan.messages.div_ceil(2),
];

impl AppKind {
    pub(crate) fn is_push(self) -> bool {
        matches!(self, AppKind::Concurrent | AppKind::Orderly)
    }

    pub(crate) fn is_pull(self) -> bool {
        matches!(self, AppKind::PullCommit | AppKind::PullAutoCommit)
    }

    pub(crate) fn pops(self) -> bool {
        matches!(self, AppKind::SimpleReceive | AppKind::SimpleStream | AppKind::Http)
            || self.is_grpc()
    }

    pub(crate) fn is_grpc(self) -> bool {
        matches!(self, AppKind::GrpcPush | AppKind::GrpcSimple)
    }

    pub(crate) fn is_remoting(self) -> bool {
        matches!(self, AppKind::JavaConcurrent | AppKind::JavaOrderly | AppKind::GoConcurrent)
    }

    pub(crate) fn is_java(self) -> bool {
        self.is_grpc() || matches!(self, AppKind::JavaConcurrent | AppKind::JavaOrderly)
    }

    /// Whether a client of RocketMQ runs it, in a program of its own.
    pub(crate) fn is_foreign(self) -> bool {
        self.is_grpc() || self.is_remoting()
    }

    pub(crate) fn uses_gateway(self) -> bool {
        self.is_foreign() || self == AppKind::Http
    }

    /// Whether it sends a failed message to the retry topic.
    pub(crate) fn sends_back(self) -> bool {
        matches!(self, AppKind::Concurrent | AppKind::JavaConcurrent | AppKind::GoConcurrent)
    }
}

impl InstanceFault {
    pub(crate) fn needs_controller(self) -> bool {
        matches!(self, InstanceFault::Handover | InstanceFault::Failover)
    }

    pub(crate) fn needs_replica_set(self) -> bool {
        self.needs_controller() || self == InstanceFault::SlaveOutage
    }

    /// Such a fault needs a cluster that only plans with the same fault use.
    pub(crate) fn hits_server(self) -> bool {
        matches!(self, InstanceFault::Restart | InstanceFault::GatewayRestart)
            || matches!(self, InstanceFault::ClockJump | InstanceFault::NewBroker)
            || self.needs_replica_set()
    }
}

impl AppPlan {
    pub(crate) fn from_seed(seed: u64) -> AppPlan {
        AppPlan::with_settings(seed, SeedSettings::of(seed))
    }

    /// A pair without a consumer, whose fault strikes in the middle of its sends and ends before them.
    /// Among all pairs, that would be too rare.
    pub(crate) fn sender_from_seed(seed: u64) -> AppPlan {
        use HandlerSendMode::{Enqueue, Forget, Send};
        use InstanceFault::{Disconnect, LostResponse, NewBroker, Partition, Restart, SlaveOutage};
        let random = &mut SeededRng::new(!seed);
        let faults = [Partition, Disconnect, Restart, LostResponse, SlaveOutage, NewBroker];
        AppPlan {
            kind: AppKind::Sender,
            fault: *random.pick(&faults),
            fault_ms: *random.pick(&[1000, 5000, 5000]),
            calls_before_fault: random.between(5, 10),
            output: *random.pick(&[Send, Send, Enqueue, Forget]),
            message_groups: *random.pick(&[0, 5]),
            messages: 50,
            work_ms: 150,
            blocks: false,
            output_bytes: 8,
            ..AppPlan::from_seed(seed)
        }
        .normalized()
    }

    pub(crate) fn with_settings(seed: u64, settings: SeedSettings) -> AppPlan {
        let random = &mut SeededRng::new(seed);
        let mut plan = AppPlan {
            has_defaults: settings.is_default(),
            calls_before_fault: 0,
            planted: None,
            deployment: None,
            canary: None,
            api: *random.pick(&[
                AppThreadingModel::TwoThreads,
                AppThreadingModel::CurrentThread,
                AppThreadingModel::Blocking,
            ]),
            kind: pick_weighted(
                random,
                &[
                    (4, AppKind::Sender),
                    (4, AppKind::Concurrent),
                    (5, AppKind::Orderly),
                    (2, AppKind::PullCommit),
                    (3, AppKind::PullAutoCommit),
                    (1, AppKind::SimpleReceive),
                    (2, AppKind::SimpleStream),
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
            mishap: pick_weighted(
                random,
                &[
                    (3, HandlerFault::None),
                    (1, HandlerFault::Fails),
                    (1, HandlerFault::Panics),
                    (2, HandlerFault::Lingers),
                    (1, HandlerFault::TimesOut),
                ],
            ),
            output: pick_weighted(
                random,
                &[
                    (3, HandlerSendMode::None),
                    (3, HandlerSendMode::Send),
                    (2, HandlerSendMode::Enqueue),
                    (2, HandlerSendMode::Forget),
                ],
            ),
            output_bytes: 8,
            pauses: random.percent(40),
            cancel_at: random.percent(25).then(|| random.between(1, 3)),
            network: *random.pick(&[
                NetworkProfile::Fast,
                NetworkProfile::Slow,
                NetworkProfile::Distant,
            ]),
            joins: random.percent(50),
            rollout: SubscriptionRollout::None,
            fault: pick_weighted(
                random,
                &[
                    (12, InstanceFault::None),
                    (4, InstanceFault::Partition),
                    (2, InstanceFault::Disconnect),
                    (2, InstanceFault::Freeze),
                    (1, InstanceFault::Restart),
                ],
            ),
            fault_ms: *random.pick(&[1000, 7000, 14_000]),
            ending: pick_weighted(
                random,
                &[
                    (2, ExitMode::Close),
                    (3, ExitMode::Shutdown),
                    (2, ExitMode::Drop),
                    (1, ExitMode::Kill),
                ],
            ),
            ends_at_percent: *random.pick(&[30, 100]),
            limit_ms: pick_weighted(random, &[(5, AMPLE_CLOSE_TIMEOUT_MS), (1, 500)]),
        }
        .normalized();
        let busy_ms = *random.pick(&[0, 2000, 8000, 16_000]);
        plan.work_ms = (busy_ms * plan.effective_parallel_calls() / plan.messages).min(MAX_WORK_MS);
        if plan.kind == AppKind::Sender {
            if plan.output == HandlerSendMode::Send && random.percent(50) {
                plan.output = HandlerSendMode::Recall;
            } else if plan.network == NetworkProfile::Slow && random.percent(60) {
                // A burst that occupies the link for twice the timeout of a send.
                plan = AppPlan { messages: 120, output_bytes: 64 << 10, work_ms: 0, ..plan };
            }
        }
        if (plan.kind.is_push() || plan.kind.is_pull()) && random.percent(15) {
            // About five messages.
            plan.budget_bytes = 1000;
        }
        if plan.kind.is_push() && random.percent(25) {
            plan.batch = 3;
        }
        plan.rollout = pick_weighted(
            random,
            &[
                (8, SubscriptionRollout::None),
                (2, SubscriptionRollout::AddTopic),
                (1, SubscriptionRollout::DropTopic),
                (2, SubscriptionRollout::AddTag),
                (1, SubscriptionRollout::DropTag),
                (2, SubscriptionRollout::ReplaceTag),
            ],
        );
        plan.normalized()
    }

    /// Resets what does not apply, so that equal applications have equal plans.
    pub(crate) fn normalized(mut self) -> AppPlan {
        if let Some(release) = self.canary {
            return release.normalize(self);
        }
        if let Some(deployment) = self.deployment {
            return deployment.normalize(self);
        }
        if self.api == AppThreadingModel::Blocking {
            self.blocks = true;
            self.cancel_at = None;
        }
        if self.has_defaults {
            self.session_ms = DEFAULT_SESSION_MS;
            // The default listener timeout outlasts a run.
            if self.mishap == HandlerFault::TimesOut && self.kind.is_push() {
                self.mishap = HandlerFault::Lingers;
            }
        }
        if !self.kind.is_push() {
            self.concurrency = 1;
            self.batch = 1;
            self.session_ms = DEFAULT_SESSION_MS;
            self.mishap = match self.mishap {
                HandlerFault::None | HandlerFault::Lingers => HandlerFault::None,
                _ => HandlerFault::Fails,
            };
        }
        if self.kind == AppKind::Sender {
            self.joins = false;
            self.mishap = HandlerFault::None;
            self.ends_at_percent = 100;
            if self.output == HandlerSendMode::None {
                self.output = HandlerSendMode::Enqueue;
            }
        } else if self.kind != AppKind::Orderly {
            self.message_groups = 0;
        }
        // A delivery of the blocking API is a handle that keeps the client open.
        if self.ending == ExitMode::Drop && self.output == HandlerSendMode::Enqueue {
            self.output = HandlerSendMode::Forget;
        }
        match self.fault {
            InstanceFault::None => (self.fault_ms, self.calls_before_fault) = (0, 0),
            InstanceFault::NewBroker => self.brokers = 1,
            _ => {}
        }
        self.calls_before_fault = self.calls_before_fault.min(self.messages / 2);
        // An offline broker cannot know of the new subscription.
        if !self.joins || self.fault == InstanceFault::Restart {
            self.rollout = SubscriptionRollout::None;
        }
        self.pauses &= self.kind.is_pull();
        self
    }

    /// The plan of the second instance: the same application without handler faults, on a fast
    /// network, and with a graceful close.
    pub(crate) fn for_second_instance(self) -> AppPlan {
        AppPlan {
            work_ms: if self.joins { self.work_ms.min(100) } else { 0 },
            mishap: HandlerFault::None,
            network: NetworkProfile::Fast,
            ending: ExitMode::Close,
            limit_ms: AMPLE_CLOSE_TIMEOUT_MS,
            ..self
        }
    }

    /// Only the second instance subscribes to the messages from this number on. They are sent when
    /// it has subscribed.
    pub(crate) fn first_second_instance_message(&self) -> u64 {
        match self.rollout {
            SubscriptionRollout::None
            | SubscriptionRollout::DropTopic
            | SubscriptionRollout::DropTag => self.messages,
            _ => self.messages - self.messages / 3,
        }
    }

    /// Whether the fault hits this instance. In a pair, only a broker's restart hits the second.
    pub(crate) fn has_fault(&self, instance: usize) -> bool {
        self.fault != InstanceFault::None
            && (instance == FIRST_INSTANCE || self.fault.hits_server() || self.deployment.is_some())
    }

    /// Whether a sender's messages have message groups.
    pub(crate) fn has_output_groups(&self) -> bool {
        (self.kind == AppKind::Sender || self.deployment.is_some())
            && self.message_groups > 0
            && self.output != HandlerSendMode::Recall
    }

    /// Whether any of its instances has such a kind.
    pub(crate) fn has_kind(&self, is_wanted: impl Fn(AppKind) -> bool) -> bool {
        self.deployment.map_or(is_wanted(self.kind), |it| it.kinds().any(&is_wanted))
    }

    /// Maximum number of handler calls that the client may run at once.
    pub(crate) fn max_concurrent_calls(&self) -> u64 {
        self.concurrency.min(match (self.kind, self.message_groups) {
            (AppKind::Orderly, 0) => self.brokers as u64 * u64::from(self.queues),
            (AppKind::Orderly, groups) => groups,
            _ => u64::MAX,
        })
    }

    fn effective_parallel_calls(&self) -> u64 {
        self.max_concurrent_calls().min(match self.api {
            AppThreadingModel::TwoThreads if self.blocks => 2,
            AppThreadingModel::CurrentThread if self.blocks => 1,
            _ => u64::MAX,
        })
    }

    /// Message group 0 has half of the messages, so the others run ahead of it.
    pub(crate) fn message_group(&self, number: u64) -> Option<u64> {
        (number / 2 * (number % 2)).checked_rem(self.message_groups)
    }
}

pub(crate) fn pick_weighted<T: Copy>(random: &mut SeededRng, choices: &[(usize, T)]) -> T {
    let lots = choices.iter().flat_map(|&(weight, choice)| std::iter::repeat_n(choice, weight));
    *random.pick(&lots.collect::<Vec<T>>())
}
