//! What a seed of a deployment stands for: a consumer group of three or four instances, which a
//! deploy replaces while messages arrive and things go wrong.
//!
//! Invariants, which keep each plan within what the manual promises:
//! - the new version's filter covers all others, so that in the end every message is wanted;
//! - a group in which messages fail does not end with pull consumers alone, which read no retries;
//! - push and pull consumers never run together;
//! - with the default attempts, which last for hours, the new version has no poison message;
//! - faults cannot use up all attempts of a message that has done nothing wrong.

use crate::plan::{
    AMPLE_BUDGET_BYTES, AMPLE_CLOSE_TIMEOUT_MS, AppKind, AppPlan, AppThreadingModel,
    DEFAULT_SESSION_MS, ExitMode, HandlerFault, HandlerSendMode, InstanceFault, NetworkProfile,
    SubscriptionRollout, pick_weighted,
};
use ringmq_test_support::settings::SeedSettings;
use ringmq_tests::random::SeededRng;
use serde::{Deserialize, Serialize};
use std::ops::Range;

const MAX_SLOTS: usize = 4;
pub(crate) const DEFAULT_ATTEMPTS: u16 = 16;
/// The close timeout beside a call that hangs. The client keeps a second of it for the commit.
const HANGING_CLOSE_TIMEOUT_MS: u64 = 5000;
/// The messages of one `receive` take this long at most, which is well within their invisible time.
const MAX_RECEIVE_WORK_MS: u64 = 1600;
/// The sender's pause between two messages, so that it still sends when the fault strikes.
const SENDER_WORK_MS: u64 = 60;
const RUST_KINDS: [(usize, AppKind); 6] = [
    (4, AppKind::Concurrent),
    (3, AppKind::Orderly),
    (1, AppKind::PullCommit),
    (1, AppKind::PullAutoCommit),
    (3, AppKind::SimpleReceive),
    (1, AppKind::SimpleStream),
];

/// The part of a plan that only deployments have. A *slot* is the place of one instance, in which
/// a supervisor restarts it. Messages are sent in *waves*: one before the deploy, and one in each
/// slot's turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Deployment {
    pub(crate) slots: usize,
    pub(crate) old_kinds: [AppKind; MAX_SLOTS],
    pub(crate) new_kinds: [AppKind; MAX_SLOTS],
    pub(crate) is_old_narrow: [bool; MAX_SLOTS],
    pub(crate) wide_filter: TagFilter,
    pub(crate) strategy: DeployStrategy,
    /// The first wave is sent before any instance starts.
    pub(crate) has_backlog: bool,
    pub(crate) receive_max: usize,
    /// The group's `--max-attempts`.
    pub(crate) attempts: u16,
    pub(crate) poison: Option<Poison>,
    /// The new version processes the poison message.
    pub(crate) is_poison_fixed: bool,
    /// For how long every call fails, as in an outage of the application's database.
    pub(crate) outage_ms: u64,
    pub(crate) outage_wave: usize,
    pub(crate) fault_wave: usize,
    /// An operator runs `ringmq group pop` before this wave, and acknowledges nothing.
    pub(crate) stray_pop_wave: Option<usize>,
    pub(crate) dlq_retry: Option<DlqRetry>,
}

/// What distinguishes the instances of a deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) kind: AppKind,
    pub(crate) filter: TagFilter,
    pub(crate) poison: Option<Poison>,
    /// Maximum number of messages in one `receive`.
    pub(crate) receive_max: usize,
    pub(crate) is_canary: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TagFilter {
    Narrow,
    Wide,
    All,
}

/// A message that no call processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Poison {
    pub(crate) number: u64,
    pub(crate) effect: PoisonEffect,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PoisonEffect {
    Fails,
    /// Until its instance ends. The new version gives up on it, and fails.
    Hangs,
    Kills,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DeployStrategy {
    /// Each new instance starts before its predecessor stops.
    StartFirst,
    StopFirst,
    /// All old instances stop before a new one starts.
    Recreate,
}

/// When an operator runs `ringmq dlq retry --all`, after the deploy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DlqRetry {
    WhileRunning,
    WhileStopped,
}

/// What the test does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeployStep {
    StartOld(usize),
    StartNew(usize),
    StopOld(usize),
    /// Waits until all instances have subscribed.
    Ready,
    Wave(usize),
    /// Lets the old version work for a while.
    Work,
}

impl TagFilter {
    pub(crate) fn tags(self) -> &'static str {
        match self {
            TagFilter::Narrow => "both",
            TagFilter::Wide => "both||new",
            TagFilter::All => "*",
        }
    }
}

impl Member {
    /// An instance of a pair, or the sender of a deployment.
    pub(crate) fn plain(kind: AppKind) -> Member {
        Member { kind, filter: TagFilter::All, poison: None, receive_max: 1, is_canary: false }
    }
}

impl AppPlan {
    /// A deployment of the Rust client. If there are `guests`, one of these kinds runs in it too.
    pub(crate) fn deployment_from_seed(seed: u64, guests: &[AppKind]) -> AppPlan {
        // Other draws than those of the pair with this seed.
        let random = &mut SeededRng::new(seed).fork();
        let has_defaults = SeedSettings::of(seed).is_default();
        let fault = pick_weighted(
            random,
            &[
                (10, InstanceFault::None),
                (3, InstanceFault::Restart),
                (2 * guests.len().min(1), InstanceFault::GatewayRestart),
                (1, if has_defaults { InstanceFault::Handover } else { InstanceFault::Failover }),
                (2, InstanceFault::LateConnection),
                (3, InstanceFault::LostResponse),
            ],
        );
        let mut deployment = Deployment::draw(random, has_defaults, guests);
        let fault_ms = match fault {
            // Longer than a long poll of gRPC.
            InstanceFault::LateConnection if deployment.kinds().any(AppKind::is_grpc) => 35_000,
            InstanceFault::LateConnection => 6000,
            _ => *random.pick(&[1000, 5000]),
        };
        let mut plan = AppPlan {
            api: *random.pick(&[AppThreadingModel::TwoThreads, AppThreadingModel::CurrentThread]),
            brokers: *random.pick(&[1, 2]),
            queues: *random.pick(&[1, 2]),
            messages: *random.pick(&[30, 60]),
            message_groups: *random.pick(&[0, 0, 5]),
            concurrency: *random.pick(&[1, 4, 20]),
            work_ms: *random.pick(&[0, 50, 200]),
            fault,
            fault_ms,
            ending: pick_weighted(
                random,
                &[(3, ExitMode::Close), (1, ExitMode::Shutdown), (1, ExitMode::Kill)],
            ),
            ..AppPlan::plain_deployment(has_defaults, deployment)
        };
        // Two coincidences that independent draws would seldom give.
        if fault.hits_server() && random.percent(50) {
            // Calls are failing when the server goes.
            deployment.outage_ms = 4000;
            deployment.outage_wave = deployment.fault_wave.max(deployment.has_backlog.into());
            (plan.work_ms, plan.fault_ms) = (200, 5000);
        }
        if deployment.dlq_retry.is_some() && !has_defaults && random.percent(30) {
            // There are dead letters to retry in a group that has once popped.
            deployment.outage_ms = 4000;
            deployment.stray_pop_wave = Some(0);
        }
        deployment.normalize(plan)
    }

    /// The deployment with nothing else going on.
    fn plain_deployment(has_defaults: bool, deployment: Deployment) -> AppPlan {
        AppPlan {
            has_defaults,
            api: AppThreadingModel::CurrentThread,
            kind: deployment.old_kinds[0],
            brokers: 1,
            queues: 1,
            messages: 10,
            message_groups: 0,
            concurrency: 1,
            batch: 1,
            budget_bytes: AMPLE_BUDGET_BYTES,
            session_ms: DEFAULT_SESSION_MS,
            work_ms: 0,
            blocks: false,
            mishap: HandlerFault::None,
            output: HandlerSendMode::None,
            output_bytes: 8,
            pauses: false,
            cancel_at: None,
            network: NetworkProfile::Fast,
            joins: false,
            rollout: SubscriptionRollout::None,
            fault: InstanceFault::None,
            fault_ms: 0,
            calls_before_fault: 0,
            ending: ExitMode::Close,
            ends_at_percent: 100,
            limit_ms: AMPLE_CLOSE_TIMEOUT_MS,
            planted: None,
            deployment: Some(deployment),
            canary: None,
        }
    }

    /// One instance of a kind is replaced by one of another, and nothing goes wrong.
    pub(crate) fn replacement(old: AppKind, new: AppKind) -> AppPlan {
        let deployment = Deployment {
            slots: 1,
            old_kinds: [old; MAX_SLOTS],
            new_kinds: [new; MAX_SLOTS],
            is_old_narrow: [false; MAX_SLOTS],
            wide_filter: TagFilter::Wide,
            strategy: DeployStrategy::StopFirst,
            has_backlog: true,
            receive_max: 1,
            attempts: 3,
            poison: None,
            is_poison_fixed: false,
            outage_ms: 0,
            outage_wave: 0,
            fault_wave: 0,
            stray_pop_wave: None,
            dlq_retry: None,
        };
        AppPlan::plain_deployment(false, deployment)
    }

    /// The plan as one instance of a deployment runs it. Only the sender has output.
    pub(crate) fn for_member(self, member: Member) -> AppPlan {
        let plan = AppPlan { kind: member.kind, ..self };
        if member.kind == AppKind::Sender {
            let limit_ms = AMPLE_CLOSE_TIMEOUT_MS;
            return AppPlan { work_ms: SENDER_WORK_MS, ending: ExitMode::Close, limit_ms, ..plan };
        }
        // An instance that is not killed after all closes.
        let ending = if self.ending == ExitMode::Kill { ExitMode::Close } else { self.ending };
        AppPlan { output: HandlerSendMode::None, ending, ..plan }
    }
}

impl Deployment {
    fn draw(random: &mut SeededRng, has_defaults: bool, guests: &[AppKind]) -> Deployment {
        let slots = if guests.is_empty() { *random.pick(&[3, 3, 4]) } else { 3 };
        let [old_kinds, new_kinds] = draw_kinds(random, guests);
        let filters_differ = random.percent(40);
        let effect = *random.pick(&[PoisonEffect::Fails, PoisonEffect::Hangs, PoisonEffect::Kills]);
        let poison = Poison { number: random.below(10), effect };
        let outage_wave = random.index(slots + 1);
        // Enough for all attempts of a tuned group, or for 16 attempts that are a second apart.
        let outage_ms = if has_defaults { *random.pick(&[1000, 24_000]) } else { 4000 };
        Deployment {
            slots,
            old_kinds,
            new_kinds,
            is_old_narrow: [(); MAX_SLOTS].map(|()| random.percent(60) && filters_differ),
            wide_filter: *random.pick(&[TagFilter::Wide, TagFilter::All]),
            strategy: *random.pick(&[
                DeployStrategy::StartFirst,
                DeployStrategy::StopFirst,
                DeployStrategy::Recreate,
            ]),
            has_backlog: random.percent(50),
            receive_max: *random.pick(&[1, 8, 32]),
            attempts: *random.pick(&[2, 3]),
            poison: random.percent(45).then_some(poison),
            is_poison_fixed: random.percent(30),
            outage_ms: if random.percent(30) { outage_ms } else { 0 },
            outage_wave,
            fault_wave: if random.percent(50) { outage_wave } else { random.index(slots + 1) },
            stray_pop_wave: random.percent(25).then(|| random.index(2) * random.index(slots + 1)),
            dlq_retry: *random.pick(&[
                None,
                Some(DlqRetry::WhileRunning),
                Some(DlqRetry::WhileStopped),
            ]),
        }
    }

    /// Returns the plan with this deployment, after both are made to keep the module's invariants.
    pub(crate) fn normalize(mut self, mut plan: AppPlan) -> AppPlan {
        if self.kinds().any(|it| it == AppKind::GoConcurrent) {
            plan.message_groups = 0;
        }
        let has_remoting = self.kinds().any(AppKind::is_remoting);
        let can_fail = self.poison.is_some() || self.outage_ms > 0;
        for kind in self.old_kinds.iter_mut().chain(&mut self.new_kinds) {
            // Beside remoting consumers, a pull consumer's share of the retries would wait.
            if has_remoting && kind.is_pull() {
                *kind = AppKind::Concurrent;
            }
            if plan.message_groups > 0 && kind.sends_back() {
                *kind = if kind.is_java() { AppKind::JavaOrderly } else { AppKind::Orderly };
            }
        }
        self.separate_push_and_pull();
        let ends_with_pull = self.new_kinds[..self.slots].iter().all(|it| it.is_pull());
        if ends_with_pull && can_fail && !self.kinds().all(AppKind::is_pull) {
            self.new_kinds[0] = AppKind::SimpleReceive;
        }
        self.poison.iter_mut().for_each(|it| it.number %= plan.messages);
        let effect = self.poison.map(|it| it.effect);
        let uses_attempts_of_others =
            effect.is_some_and(|it| it != PoisonEffect::Fails) && self.kinds().any(AppKind::pops);
        if plan.has_defaults {
            self.attempts = DEFAULT_ATTEMPTS;
            self.is_poison_fixed = true;
        } else if uses_attempts_of_others {
            plan.fault = InstanceFault::None;
            plan.ending = if plan.ending == ExitMode::Kill { ExitMode::Close } else { plan.ending };
            self.stray_pop_wave = self.stray_pop_wave.map(|_| 0);
        } else if plan.fault != InstanceFault::None || plan.ending == ExitMode::Kill {
            self.attempts = 3;
        }
        if plan.has_defaults || !can_fail || self.kinds().all(AppKind::is_pull) {
            self.dlq_retry = None;
        }
        if plan.fault == InstanceFault::GatewayRestart && !self.kinds().any(AppKind::uses_gateway) {
            plan.fault = InstanceFault::None;
        }
        self.outage_wave = self.outage_wave.min(self.slots);
        self.fault_wave = self.fault_wave.min(self.slots);
        self.stray_pop_wave = self.stray_pop_wave.map(|it| it.min(self.slots));
        self.receive_max =
            self.receive_max.min((MAX_RECEIVE_WORK_MS / plan.work_ms.max(1)) as usize);
        let hangs = effect == Some(PoisonEffect::Hangs);
        let has_sender = plan.message_groups > 0
            && !matches!(
                plan.fault,
                InstanceFault::None | InstanceFault::GatewayRestart | InstanceFault::LostResponse
            );
        AppPlan {
            kind: self.old_kinds[0],
            output: if has_sender { HandlerSendMode::Send } else { HandlerSendMode::None },
            fault_ms: if plan.fault == InstanceFault::None { 0 } else { plan.fault_ms },
            limit_ms: if hangs { HANGING_CLOSE_TIMEOUT_MS } else { AMPLE_CLOSE_TIMEOUT_MS },
            deployment: Some(self),
            ..plan
        }
    }

    /// The brokers refuse a push consumer beside a pull consumer, and the reverse.
    fn separate_push_and_pull(&mut self) {
        let is_member = |it: &AppKind| it.is_push() || it.is_pull();
        let [old, new] = [&mut self.old_kinds, &mut self.new_kinds].map(|kinds| {
            let kinds = &mut kinds[..self.slots];
            let first = kinds.iter().copied().find(is_member)?;
            let others =
                kinds.iter_mut().filter(|it| is_member(it) && it.is_pull() != first.is_pull());
            others.for_each(|it| *it = first);
            Some(first.is_pull())
        });
        if old.zip(new).is_some_and(|(old, new)| old != new) {
            self.strategy = DeployStrategy::Recreate;
        }
    }

    pub(crate) fn kinds(&self) -> impl Iterator<Item = AppKind> {
        self.old_kinds[..self.slots].iter().chain(&self.new_kinds[..self.slots]).copied()
    }

    pub(crate) fn old_member(&self, slot: usize) -> Member {
        let filter = if self.is_old_narrow[slot] { TagFilter::Narrow } else { self.wide_filter };
        self.member(self.old_kinds[slot], filter, self.poison)
    }

    pub(crate) fn new_member(&self, slot: usize) -> Member {
        let poison = self.poison.filter(|_| !self.is_poison_fixed).map(|it| match it.effect {
            PoisonEffect::Hangs => Poison { effect: PoisonEffect::Fails, ..it },
            _ => it,
        });
        self.member(self.new_kinds[slot], self.wide_filter, poison)
    }

    fn member(&self, kind: AppKind, filter: TagFilter, poison: Option<Poison>) -> Member {
        // A pull consumer has no dead letters, and nobody counts the crashes of a remoting consumer.
        let poison = poison.filter(|_| !kind.is_pull()).map(|it| match it.effect {
            PoisonEffect::Kills if kind.is_remoting() => {
                Poison { effect: PoisonEffect::Fails, ..it }
            }
            _ => it,
        });
        Member { kind, filter, poison, receive_max: self.receive_max, is_canary: false }
    }

    /// The numbers of a wave's messages. The first wave has two fifths of them.
    pub(crate) fn wave(&self, wave: usize, messages: u64) -> Range<u64> {
        let first = messages * 2 / 5;
        let end = |wave: usize| first + (messages - first) * wave as u64 / self.slots as u64;
        wave.checked_sub(1).map_or(0, end)..end(wave)
    }

    pub(crate) fn steps(&self) -> Vec<DeployStep> {
        use DeployStep::{Ready, StartNew, StartOld, StopOld, Wave, Work};
        let mut steps: Vec<_> = (0..self.slots).map(StartOld).chain([Ready]).collect();
        steps.insert(if self.has_backlog { 0 } else { steps.len() }, Wave(0));
        steps.push(Work);
        if self.strategy == DeployStrategy::Recreate {
            steps.extend((0..self.slots).map(StopOld));
        }
        for slot in 0..self.slots {
            let (start, stop, wave) = (StartNew(slot), StopOld(slot), Wave(slot + 1));
            steps.extend(match self.strategy {
                DeployStrategy::StartFirst => vec![start, Ready, wave, stop],
                DeployStrategy::StopFirst => vec![stop, wave, start, Ready],
                DeployStrategy::Recreate => vec![start, Ready, wave],
            });
        }
        steps
    }
}

/// The kinds of the old and of the new instances: all equal, one for each version, or any.
fn draw_kinds(random: &mut SeededRng, guests: &[AppKind]) -> [[AppKind; MAX_SLOTS]; 2] {
    let any = |random: &mut SeededRng| {
        if !guests.is_empty() && random.percent(40) {
            *random.pick(guests)
        } else {
            pick_weighted(random, &RUST_KINDS)
        }
    };
    let first = if guests.is_empty() { any(random) } else { *random.pick(guests) };
    let mut kinds = [[first; MAX_SLOTS]; 2];
    match random.below(3) {
        0 => {}
        1 => kinds[random.index(2)] = [any(random); MAX_SLOTS],
        _ => {
            kinds.as_flattened_mut().fill_with(|| any(random));
            kinds[random.index(2)][random.index(MAX_SLOTS - 1)] = first;
        }
    }
    kinds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_deployment_is_normalized_and_sends_each_message_once() {
        for seed in 1..2000 {
            for guests in [&[][..], &[AppKind::GoConcurrent], &[AppKind::GrpcPush]] {
                let plan = AppPlan::deployment_from_seed(seed, guests);
                assert_eq!(plan.normalized(), plan);
                assert!(guests.is_empty() || plan.has_kind(AppKind::is_foreign), "{plan:?}");
                let deployment = plan.deployment.unwrap();
                let sent = deployment.steps().into_iter().flat_map(|step| match step {
                    DeployStep::Wave(wave) => deployment.wave(wave, plan.messages),
                    _ => 0..0,
                });
                assert!(sent.eq(0..plan.messages), "{plan:?}");
            }
        }
    }
}
