//! What a seed of a canary release stands for: a stable consumer group, a canary group beside it,
//! and an operator who runs `ringmq canary` while messages arrive and things go wrong.
//!
//! The deployment's old version is the stable group, and its new version the canary.
//!
//! Invariants, which keep each plan within what the manual promises:
//! - all instances of one group have one kind and one filter, and only a command tries a narrower one;
//! - no message is returned to pull consumers, for which the command is refused;
//! - a canary that cannot finish its messages is stopped with `--return`.

use crate::deployment::{Deployment, Poison, PoisonEffect};
use crate::plan::{AppKind, AppPlan, AppThreadingModel, InstanceFault, pick_weighted};
use ringmq_test_support::settings::SeedSettings;
use ringmq_tests::random::SeededRng;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The instances that use a gateway read a message's number from one byte of text.
const MESSAGES: u64 = 120;
const KEYS: u64 = 4;
/// Each selects the messages with the lane `canary`. For a message without a lane, it is NULL.
const CONDITIONS: [&str; 3] =
    ["lane = 'canary'", "lane IN ('canary', 'beta')", "NOT (lane = 'stable')"];

/// The part of a plan that only canary releases have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CanaryRelease {
    /// Decides what each message is like.
    pub(crate) traffic_seed: u64,
    pub(crate) selection: CanarySelection,
    /// Whether the split names a second topic, to which both groups subscribe.
    pub(crate) second_topic: Option<bool>,
    /// See [`CanaryRelease::has_stable_filter`].
    pub(crate) copies_filter: bool,
    pub(crate) has_delayed_messages: bool,
    /// The stable group has no instance from before `start` until after `stop`, or until a return.
    pub(crate) is_stable_down: bool,
    pub(crate) trouble: CanaryTrouble,
    pub(crate) returns: bool,
    /// The canary's instances are closed only after `stop --return`.
    pub(crate) runs_during_return: bool,
    pub(crate) start: CommandMishap,
    pub(crate) stop: CommandMishap,
    pub(crate) removal: CommandMishap,
    /// The operator answers an interrupted `start` with `stop`.
    pub(crate) abandons_start: bool,
    pub(crate) second_round: Option<SecondRound>,
    /// When the plan's fault is due.
    pub(crate) fault_at: Moment,
    pub(crate) clock_jump_s: i64,
    /// When a queue begins to move to the other broker.
    pub(crate) move_at: Option<Moment>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CanarySelection {
    /// The index of a condition.
    Match(usize),
    Percent(u8),
}

/// The subcommands of `ringmq canary` that change something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CanaryCommand {
    Create,
    Start,
    Stop,
    /// `stop --return`.
    Return,
    Remove,
}

/// What happens to the canary's instances after `start`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CanaryTrouble {
    None,
    /// Every call fails, for as long as the instances run.
    Broken,
    /// They are killed. Without `--return`, new ones start during `stop`.
    Killed,
    /// The same with a graceful close.
    Closed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CommandMishap {
    None,
    /// It is killed after this many milliseconds.
    Interrupted(u64),
    /// It runs again after it has succeeded.
    Repeated,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SecondRound {
    /// `start` follows `stop`.
    Restart,
    /// `create` follows `rm`, with the same names.
    Recreate,
}

/// A time after the beginning of the first `start` or `stop`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Moment {
    pub(crate) is_in_stop: bool,
    pub(crate) after_ms: u64,
}

/// What the producer has put into a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CanaryMessage {
    pub(crate) lane: Option<&'static str>,
    pub(crate) key: Option<u64>,
    /// Narrow filters reject it.
    pub(crate) is_tagged_new: bool,
    pub(crate) is_in_second_topic: bool,
    pub(crate) delay: Option<Duration>,
}

pub(crate) fn canary_group(application: &str) -> String {
    format!("{application}-canary")
}

impl AppPlan {
    /// A canary release in which each group has one of these weighted kinds.
    pub(crate) fn canary_from_seed(seed: u64, kinds: &[(usize, AppKind)]) -> AppPlan {
        // Other draws than those of the pair and of the deployment with this seed.
        let random = &mut SeededRng::new(seed).fork().fork();
        let has_defaults = SeedSettings::of(seed).is_default();
        let [stable, canary] = [(); 2].map(|()| pick_weighted(random, kinds));
        let plain = AppPlan::replacement(stable, canary);
        let poison = Poison { number: random.between(20, 60), effect: PoisonEffect::Fails };
        let deployment = Deployment {
            slots: *random.pick(&[1, 1, 1, 2]),
            is_old_narrow: [random.percent(20); _],
            receive_max: *random.pick(&[1, 8, 32]),
            poison: random.percent(30).then_some(poison),
            outage_ms: if random.percent(30) { 2000 } else { 0 },
            ..plain.deployment.unwrap()
        };
        let replaces_master =
            if has_defaults { InstanceFault::Handover } else { InstanceFault::Failover };
        let faults = [
            (9, InstanceFault::None),
            (1, InstanceFault::Disconnect),
            (1, InstanceFault::LostResponse),
            (2, InstanceFault::Restart),
            (2, InstanceFault::GatewayRestart),
            (4, replaces_master),
            (3, InstanceFault::ClockJump),
        ];
        AppPlan {
            has_defaults,
            api: *random.pick(&[AppThreadingModel::TwoThreads, AppThreadingModel::CurrentThread]),
            brokers: 2,
            queues: *random.pick(&[1, 2]),
            messages: MESSAGES,
            concurrency: *random.pick(&[1, 4, 20]),
            work_ms: *random.pick(&[0, 0, 50]),
            fault: pick_weighted(random, &faults),
            fault_ms: *random.pick(&[1000, 5000]),
            deployment: Some(deployment),
            canary: Some(CanaryRelease::draw(random)),
            ..plain
        }
        .normalized()
    }
}

impl CanaryRelease {
    /// A release by condition in which nothing goes wrong.
    pub(crate) const PLAIN: CanaryRelease = CanaryRelease {
        traffic_seed: 0,
        selection: CanarySelection::Match(0),
        second_topic: None,
        copies_filter: false,
        has_delayed_messages: false,
        is_stable_down: false,
        trouble: CanaryTrouble::None,
        returns: false,
        runs_during_return: false,
        start: CommandMishap::None,
        stop: CommandMishap::None,
        removal: CommandMishap::None,
        abandons_start: false,
        second_round: None,
        fault_at: Moment { is_in_stop: false, after_ms: 0 },
        clock_jump_s: 0,
        move_at: None,
    };

    fn draw(random: &mut SeededRng) -> CanaryRelease {
        // A command makes its changes in its first seconds, and then waits.
        let time = |random: &mut SeededRng| {
            let end = *random.pick(&[2000, 2000, 8000]);
            random.below(end)
        };
        let [start, stop, removal] = [(); 3].map(|()| {
            let interrupted = CommandMishap::Interrupted(time(random));
            let mishaps =
                [(6, CommandMishap::None), (3, interrupted), (1, CommandMishap::Repeated)];
            pick_weighted(random, &mishaps)
        });
        let [fault_at, move_at] =
            [(); 2].map(|()| Moment { is_in_stop: random.percent(50), after_ms: time(random) });
        let selection = if random.percent(65) {
            CanarySelection::Match(random.index(CONDITIONS.len()))
        } else {
            CanarySelection::Percent(*random.pick(&[10, 50, 90]))
        };
        let troubles = [
            (6, CanaryTrouble::None),
            (1, CanaryTrouble::Broken),
            (2, CanaryTrouble::Killed),
            (1, CanaryTrouble::Closed),
        ];
        let rounds = [(8, None), (1, Some(SecondRound::Restart)), (1, Some(SecondRound::Recreate))];
        CanaryRelease {
            traffic_seed: random.below(1 << 32),
            selection,
            second_topic: *random.pick(&[None, None, Some(true), Some(false)]),
            copies_filter: random.percent(20),
            has_delayed_messages: random.percent(40),
            is_stable_down: random.percent(15),
            trouble: pick_weighted(random, &troubles),
            returns: random.percent(40),
            runs_during_return: random.percent(30),
            start,
            stop,
            removal,
            abandons_start: random.percent(30),
            second_round: pick_weighted(random, &rounds),
            fault_at,
            clock_jump_s: *random.pick(&[-15, -3, 3, 15]),
            move_at: random.percent(25).then_some(move_at),
        }
    }

    /// Returns the plan with this release, after both are made to keep the module's invariants.
    pub(crate) fn normalize(mut self, mut plan: AppPlan) -> AppPlan {
        let mut deployment = plan.deployment.expect("a canary release has a deployment");
        self.returns |= self.trouble == CanaryTrouble::Broken;
        if self.returns && deployment.old_kinds[0].is_pull() {
            deployment.old_kinds.fill(AppKind::Concurrent);
        }
        if plan.has_kind(AppKind::uses_gateway) {
            self.second_topic = None;
        } else if plan.fault == InstanceFault::GatewayRestart {
            plan.fault = InstanceFault::None;
        }
        if plan.has_kind(AppKind::is_java) {
            deployment.slots = 1;
        }
        if plan.has_defaults {
            // The default attempts last for hours.
            deployment.poison = None;
            deployment.attempts = crate::deployment::DEFAULT_ATTEMPTS;
        }
        if plan.brokers == 1 {
            self.move_at = None;
        }
        self.abandons_start &= matches!(self.start, CommandMishap::Interrupted(_));
        AppPlan {
            kind: deployment.old_kinds[0],
            fault_ms: if plan.fault == InstanceFault::None { 0 } else { plan.fault_ms },
            deployment: Some(deployment),
            canary: Some(self),
            ..plan
        }
    }

    /// The flag of `canary create` that selects messages, and its value.
    pub(crate) fn selection_flag(&self) -> [String; 2] {
        match self.selection {
            CanarySelection::Match(index) => ["--match".to_owned(), CONDITIONS[index].to_owned()],
            CanarySelection::Percent(percent) => ["--percent".to_owned(), percent.to_string()],
        }
    }

    /// Whether the canary has the stable group's filter, instead of none. With a filter, it starts only
    /// while the stable group has a consumer.
    pub(crate) fn has_stable_filter(&self) -> bool {
        self.copies_filter && !self.is_stable_down
    }

    pub(crate) fn message(&self, number: u64) -> CanaryMessage {
        let random = &mut SeededRng::new(self.traffic_seed << 8 | number);
        let delay = Duration::from_millis(random.between(1000, 8000));
        let key = random.below(KEYS);
        CanaryMessage {
            lane: *random.pick(&[Some("canary"), Some("canary"), Some("stable"), None]),
            key: random.percent(50).then_some(key),
            is_tagged_new: random.percent(20),
            is_in_second_topic: random.percent(30) && self.second_topic.is_some(),
            delay: (random.percent(20) && self.has_delayed_messages).then_some(delay),
        }
    }

    /// Whether the split selects this message while it is started. `None`: a hash decides.
    pub(crate) fn selects(&self, message: &CanaryMessage) -> Option<bool> {
        match self.selection {
            _ if message.is_in_second_topic && self.second_topic == Some(false) => Some(false),
            CanarySelection::Match(_) => Some(message.lane == Some("canary")),
            CanarySelection::Percent(_) => None,
        }
    }
}
