//! The families of seeds. Each has its own plans, its own regression seeds, and its own number of
//! seeds in a default run.

use crate::plan::{AppKind, AppPlan, SubscriptionRollout};
use ringmq_test_support::extent::seeds_or;
use ringmq_test_support::settings::SeedSettings;

/// The families that need no other compiler.
const DEFAULT_FAMILIES: &str = "pair,sender,group,http,canary";

struct SeedFamily {
    name: &'static str,
    shape: PlanShape,
    short_run: u64,
    /// Seeds that have found bugs. To keep their plans, add new choices after the last draw.
    regression_seeds: &'static [u64],
}

enum PlanShape {
    Pair,
    Sender,
    /// With these kinds beside those of the Rust client.
    Deployment(&'static [AppKind]),
    /// With these kinds, each after its weight.
    CanaryRelease(&'static [(usize, AppKind)]),
}

const FAMILIES: [SeedFamily; 10] = [
    SeedFamily {
        name: "pair",
        shape: PlanShape::Pair,
        short_run: 74,
        regression_seeds: &[
            1765, 1440, 1347, 905, 836, 602, 486, 291, 288, 274, 255, 222, 193, 189, 165, 128, 125,
            123, 112, 100, 92,
        ],
    },
    SeedFamily {
        name: "sender",
        shape: PlanShape::Sender,
        short_run: 2,
        regression_seeds: &[
            11,  // A master without its slave stores the sends that it fails.
            28,  // A new broker changes the queues of message groups.
            50,  // A message group continues after a failed send.
            128, // A retry is stored twice.
        ],
    },
    SeedFamily {
        name: "group",
        shape: PlanShape::Deployment(&[]),
        short_run: 30,
        regression_seeds: &[15, 35, 60, 92, 105, 189, 215, 230, 238, 344, 364, 411, 582, 754, 867],
    },
    SeedFamily {
        name: "http",
        shape: PlanShape::Deployment(&[AppKind::Http]),
        short_run: 6,
        regression_seeds: &[],
    },
    SeedFamily {
        name: "java",
        shape: PlanShape::Deployment(&[
            AppKind::JavaConcurrent,
            AppKind::JavaConcurrent,
            AppKind::JavaOrderly,
        ]),
        short_run: 3,
        regression_seeds: &[],
    },
    SeedFamily {
        name: "grpc",
        shape: PlanShape::Deployment(&[AppKind::GrpcPush, AppKind::GrpcPush, AppKind::GrpcSimple]),
        short_run: 3,
        regression_seeds: &[46, 193, 285],
    },
    SeedFamily {
        name: "go",
        shape: PlanShape::Deployment(&[AppKind::GoConcurrent]),
        short_run: 6,
        regression_seeds: &[71, 150],
    },
    SeedFamily {
        name: "canary",
        shape: PlanShape::CanaryRelease(&[
            (4, AppKind::Concurrent),
            (2, AppKind::Orderly),
            (1, AppKind::PullCommit),
            (1, AppKind::PullAutoCommit),
            (2, AppKind::SimpleReceive),
            (1, AppKind::SimpleStream),
            (1, AppKind::Http),
        ]),
        short_run: 6,
        regression_seeds: &[],
    },
    SeedFamily {
        name: "canary-java",
        shape: PlanShape::CanaryRelease(&[(1, AppKind::JavaConcurrent)]),
        short_run: 1,
        // The first seed whose `stop` waits for the canary.
        regression_seeds: &[3],
    },
    SeedFamily {
        name: "canary-mixed",
        shape: PlanShape::CanaryRelease(&[
            (2, AppKind::GrpcPush),
            (1, AppKind::GrpcSimple),
            (2, AppKind::GoConcurrent),
            (1, AppKind::JavaConcurrent),
            (1, AppKind::JavaOrderly),
            (1, AppKind::Concurrent),
            (1, AppKind::SimpleReceive),
        ]),
        short_run: 1,
        regression_seeds: &[],
    },
];

/// The plans that the environment asks for, each with a name.
pub(crate) fn selected_plans() -> Vec<(String, AppPlan)> {
    if let Ok(json) = std::env::var("RINGMQ_APP_PLAN") {
        let plan: AppPlan = serde_json::from_str(&json).expect("RINGMQ_APP_PLAN is a plan");
        return vec![("plan".to_owned(), plan.normalized())];
    }
    let names = std::env::var("RINGMQ_APP_FAMILY").unwrap_or(DEFAULT_FAMILIES.to_owned());
    let mut plans = Vec::new();
    for name in names.split(',') {
        let family = FAMILIES.iter().find(|it| it.name == name).unwrap_or_else(|| {
            panic!("RINGMQ_APP_FAMILY has {name}, and not one of {:?}", FAMILIES.map(|it| it.name))
        });
        plans.extend(family.selected_seeds().into_iter().flat_map(|seed| family.plans(seed)));
    }
    plans
}

impl SeedFamily {
    fn selected_seeds(&self) -> Vec<u64> {
        let short = 1..=self.short_run;
        let others = self.regression_seeds.iter().copied().filter(|it| !short.contains(it));
        seeds_or(others.chain(short.clone()))
    }

    /// A regression seed of a pair runs with both settings.
    fn plans(&self, seed: u64) -> Vec<(String, AppPlan)> {
        let name = format!("seed {seed} of {}", self.name);
        let plan = match self.shape {
            PlanShape::Deployment(guests) => Some(AppPlan::deployment_from_seed(seed, guests)),
            PlanShape::CanaryRelease(kinds) => Some(AppPlan::canary_from_seed(seed, kinds)),
            PlanShape::Sender => Some(AppPlan::sender_from_seed(seed)),
            PlanShape::Pair if self.regression_seeds.contains(&seed) => None,
            PlanShape::Pair => Some(AppPlan::from_seed(seed)),
        };
        if let Some(plan) = plan {
            return vec![(name, plan)];
        }
        let with = |settings| {
            let plan = AppPlan::with_settings(seed, settings);
            let name = format!("{name}{}", if plan.has_defaults { " with defaults" } else { "" });
            (name, AppPlan { rollout: SubscriptionRollout::None, ..plan })
        };
        SeedSettings::ALL.map(with).to_vec()
    }
}
