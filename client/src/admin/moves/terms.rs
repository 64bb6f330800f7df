//! Runs the target broker's checks for an entire plan, and records the terms of its moves: the
//! required replicas and the accepted risks.
//!
//! Invariant: the terms accept exactly the risks that the plan lists as obstacles. A plan begins only
//! after its user has removed all of these.

use super::QueueMove;
use super::plan::{MovePlan, Obstacle, PLAN, SurveyedBroker};
use crate::admin::Admin;
use crate::boxed::BoxFuture;
use crate::connection::{RequestHeader, TableBuilder};
use crate::error::Result;
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::move_terms::{
    BrokerStorageProfile, MessageVolume, MoveObjection, MoveRisk, PROFILE_TOPICS_MAX, objections,
};
use ringmq_schema::moves::{self as wire, MoveTerms};
use ringmq_schema::opcode::Opcode;
use std::collections::{BTreeMap, BTreeSet};

/// The terms of a plan's moves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PlanTerms {
    /// By source and topic, then by target.
    by_source_topic_and_target: BTreeMap<(String, String), BTreeMap<String, MoveTerms>>,
    /// The moves that have begun, and that the plan is about.
    running_moves: Vec<QueueMove>,
}

impl MovePlan {
    /// Adds the objections that block running moves as obstacles, so that they can be accepted.
    pub(super) fn with_running_move_obstacles(
        mut self,
        all: &[QueueMove],
        is_selected: impl Fn(&QueueMove) -> bool,
    ) -> MovePlan {
        for running in all.iter().filter(|it| is_selected(it)) {
            let found = running.required_terms.zip(running.waits_for.clone());
            let found =
                found.map(|(needs, reason)| MoveObjection { reason, required_terms: needs });
            let terms = self.add_obstacles_and_relax_terms(MoveTerms::new(u32::MAX, 0), found);
            self.terms.relax(&running.from, &running.queue.topic, &running.to, terms);
            self.terms.running_moves.push(running.clone());
        }
        self
    }

    /// Lists objections as obstacles, and returns the terms that accept them.
    fn add_obstacles_and_relax_terms(
        &mut self,
        mut terms: MoveTerms,
        found: impl IntoIterator<Item = MoveObjection>,
    ) -> MoveTerms {
        for MoveObjection { reason, required_terms: needs } in found {
            let is_loss = needs.accepts(MoveRisk::Loss);
            self.obstacles.push(Obstacle { reason, can_be_forced: !is_loss, is_loss });
            terms = terms.relaxed_by(needs);
        }
        terms
    }

    /// The sources and topics of the running moves whose terms change.
    pub(super) fn sources_with_changed_terms(&self) -> impl Iterator<Item = (&str, &str)> {
        let changed = self
            .terms
            .running_moves
            .iter()
            .filter(|it| self.accepts_loss || it.required_terms.is_some());
        changed.map(|it| (&*it.from, &*it.queue.topic))
    }

    pub(super) fn write_terms(
        &self,
        fbb: &mut TableBuilder,
        source: &str,
        topic: &str,
    ) -> Vec<WIPOffset<wire::TargetTerms<'static>>> {
        let mut all = Vec::new();
        let by_target =
            self.terms.by_source_topic_and_target.get(&(source.to_owned(), topic.to_owned()));
        for (target, terms) in by_target.into_iter().flatten() {
            let lossy = terms.relaxed_by(MoveTerms::accepting(MoveRisk::Loss));
            let args = wire::TargetTermsArgs {
                target: Some(fbb.create_string(target)),
                terms: Some(if self.accepts_loss { &lossy } else { terms }),
            };
            all.push(wire::TargetTerms::create(fbb, &args));
        }
        all
    }
}

impl PlanTerms {
    fn relax(&mut self, source: &str, topic: &str, target: &str, terms: MoveTerms) {
        let by_target = self
            .by_source_topic_and_target
            .entry((source.to_owned(), topic.to_owned()))
            .or_default();
        let known = by_target.entry(target.to_owned()).or_insert(terms);
        *known = known.relaxed_by(terms);
    }
}

impl Admin {
    pub(super) fn check_targets_and_set_terms<'a>(
        &'a self,
        mut plan: MovePlan,
        hosts: &'a [SurveyedBroker],
    ) -> BoxFuture<'a, Result<MovePlan>> {
        Box::pin(async move {
            let moves = std::mem::take(&mut plan.moves);
            let mut brokers = BTreeMap::new();
            for host in hosts {
                let name = host.name();
                let own = moves.iter().filter(|it| it.from == name || it.to == name);
                let topics = Vec::from_iter(BTreeSet::from_iter(own.map(|it| &*it.queue.topic)));
                // For a source broker, only the settings matter.
                let shards =
                    if moves.iter().any(|it| it.to == name) { host.status.shards } else { 1 };
                brokers
                    .insert(name, (host, self.query_broker_profile(name, shards, &topics).await?));
            }
            for (to, (_, target)) in &brokers {
                let mut arriving: BTreeMap<&str, MessageVolume> = BTreeMap::new();
                let mut origins = BTreeSet::new();
                for planned in moves.iter().filter(|it| it.to == *to) {
                    let topic = &*planned.queue.topic;
                    let delayed = brokers[&*planned.from]
                        .0
                        .delayed_and_half_per_queue
                        .get(topic)
                        .copied()
                        .unwrap_or(0);
                    let sum = arriving.entry(topic).or_default();
                    *sum =
                        sum.plus(MessageVolume { bytes: planned.bytes, delayed_messages: delayed });
                    origins.insert((&*planned.from, topic));
                }
                for (from, topic) in origins {
                    let (host, source) = &brokers[from];
                    let strict = MoveTerms::new(
                        target.min_in_sync.max(host.total_and_in_sync_replicas.0 as u32),
                        0,
                    );
                    let terms = plan.add_obstacles_and_relax_terms(
                        strict,
                        objections(source, target, topic, &arriving, strict),
                    );
                    plan.terms.relax(from, topic, to, terms);
                }
            }
            plan.obstacles.sort();
            plan.obstacles.dedup();
            Ok(MovePlan { moves, ..plan })
        })
    }

    /// Queries a broker's profile for these topics.
    async fn query_broker_profile(
        &self,
        broker: &str,
        shards: u16,
        topics: &[&str],
    ) -> Result<BrokerStorageProfile> {
        let mut profile = BrokerStorageProfile::new(broker);
        for page in topics.chunks(PROFILE_TOPICS_MAX) {
            for shard in 0..shards {
                let request = RequestHeader::new(Opcode::QueryProfile, PLAN).shard(shard);
                let response = self.call_broker(broker, request, |fbb| {
                    BrokerStorageProfile::build_query(fbb, page)
                });
                let response = response.await.map_err(|error| error.on(broker))?;
                profile.add_report(shard, &response.read::<wire::QueryProfileAnswer<'_>>(PLAN)?);
            }
        }
        Ok(profile)
    }
}
