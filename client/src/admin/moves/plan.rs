//! Surveys the cluster and plans queue moves from the result. Nothing here changes the cluster.

use super::QueueMove;
use super::balance::{MovableQueue, QueueBalancer};
use super::terms::PlanTerms;
use crate::admin::cluster::is_master;
use crate::admin::metrics::MetricsScrape;
use crate::admin::{Admin, QueueStats, TopicDescription, TrashEntry};
use crate::boxed::BoxFuture;
use crate::error::{Error, ErrorKind, Result};
use crate::types::{BrokerStatus, Queue};
use ringmq_schema::limits::MOVED_QUEUES_MAX;
use ringmq_schema::names;
use ringmq_units::{DisplayPrecision, format_bytes};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const PLAN: &str = "plan moves";

/// Which queues are to move. [`Admin::begin_moves`] executes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MovePlan {
    /// The moves, sorted by queue. Queues that are moving already are left out.
    pub moves: Vec<PlannedMove>,
    /// Topics that become [fixed](Admin::fix_topic), which cannot be undone.
    pub fixes: Vec<String>,
    /// The brokers that are online.
    pub brokers: Vec<String>,
    /// Why the plan is rejected. Remove those that you accept.
    pub obstacles: Vec<Obstacle>,
    /// Set it to let the moves skip corrupt messages, also those of this plan's broker or topics that
    /// have begun. Otherwise a move waits at such a message.
    pub accepts_loss: bool,
    /// The trash of a broker that is retired, without the queues that have moved. It stays in the
    /// broker's data directory.
    pub trash: Vec<TrashEntry>,
    /// What its replicas have saved before they truncated their logs. That stays there too.
    pub truncated: Vec<TruncatedFiles>,
    pub(super) terms: PlanTerms,
    pub(super) retiring_broker: Option<String>,
}

/// One queue of a [`MovePlan`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlannedMove {
    /// The queue.
    pub queue: Queue,
    /// The source broker.
    pub from: String,
    /// The target broker.
    pub to: String,
    /// The queue's size in bytes.
    pub bytes: u64,
}

/// The files in which a replica has saved messages before it truncated its log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TruncatedFiles {
    /// The address of the replica.
    pub replica: String,
    /// The number of files. `None`: the replica does not respond.
    pub files: Option<u64>,
}

/// A reason to reject a [`MovePlan`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Obstacle {
    /// What is wrong, and how to fix it.
    pub reason: String,
    /// The moves would succeed, at the cost that `reason` names.
    pub can_be_forced: bool,
    /// The moves would succeed, but lose messages. `can_be_forced` is not set then.
    pub is_loss: bool,
}

/// What the planner knows about an online master.
pub(super) struct SurveyedBroker {
    pub(super) status: BrokerStatus,
    is_drained: bool,
    has_failed_shard: bool,
    /// See `BrokerReport::format_obstacle`.
    format_obstacle: Option<String>,
    /// Number of replicas including offline ones, and number of in-sync replicas.
    pub(super) total_and_in_sync_replicas: (usize, usize),
    /// Usable free space of the master.
    free_bytes: Option<u64>,
    online_slaves: Vec<BrokerStatus>,
    topics: BTreeMap<String, TopicDescription>,
    /// Topics with messages, also delayed and half ones.
    nonempty_topics: BTreeSet<String>,
    /// By topic, the delayed and half messages of an average queue.
    pub(super) delayed_and_half_per_queue: BTreeMap<String, u64>,
}

struct ClusterSurvey {
    online_masters: Vec<SurveyedBroker>,
    offline_brokers: Vec<String>,
    running_moves: Vec<QueueMove>,
    /// Obstacles found so far.
    obstacles: BTreeSet<Obstacle>,
}

impl Admin {
    /// Plans to spread these topics over the brokers of their cluster that are not drained, in proportion
    /// to their shards. Without names: all fixed topics, except those of the gateways.
    pub async fn plan_rebalance(&self, topics: &[&str]) -> Result<MovePlan> {
        let mut survey = self.survey_cluster().await?;
        let mut names: BTreeSet<&str> = topics.iter().copied().collect();
        if topics.is_empty() {
            let all = survey.online_masters.iter().flat_map(|host| host.topics.values());
            names.extend(
                all.filter(|it| it.fixed && !names::is_reserved(&it.name)).map(|it| &*it.name),
            );
        }
        check_movable(&names)?;
        let all = self.queues_of(&survey, names).await?;
        // Fails if every broker is drained.
        survey.build_balancer(&all, |_| true)?;
        let all = self.split_by_message_groups(all).await?;
        let mut queues = Vec::new();
        let mut chosen = Vec::new();
        let serving = survey.online_masters.iter().filter(|it| !it.is_drained);
        for cluster in BTreeSet::from_iter(serving.map(|it| &it.status.cluster)) {
            let is_member = |host: &SurveyedBroker| host.status.cluster == *cluster;
            let is_within = |it: &QueueStats| {
                survey
                    .broker_index(it.queue.host())
                    .is_ok_and(|at| is_member(&survey.online_masters[at]))
            };
            let mut within = all.clone();
            within.iter_mut().for_each(|topic| topic.retain(is_within));
            let mut balancer = survey.build_balancer(&within, is_member)?;
            balancer.even_out();
            queues.extend(within.chunks(2).map(|parts| parts.concat()));
            chosen.extend(balancer.queues_by_topic.chunks(2).map(|parts| parts.concat()));
        }
        survey.add_offline_broker_obstacles();
        let plan = survey.build_plan(self, &queues, &chosen).await;
        let is_selected = |it: &QueueMove| topics.is_empty() || topics.contains(&&*it.queue.topic);
        self.check_targets_and_set_terms(
            plan.with_running_move_obstacles(&survey.running_moves, is_selected),
            &survey.online_masters,
        )
        .await
    }

    /// Makes two lists of each topic's queues: those with message groups, and the others. Each is spread by
    /// itself, because a new broker already has its share of all queues, but no message group.
    async fn split_by_message_groups(
        &self,
        topics: Vec<Vec<QueueStats>>,
    ) -> Result<Vec<Vec<QueueStats>>> {
        let mut parts = Vec::new();
        for queues in topics {
            let layout = match queues.first() {
                Some(first) => self.route(&first.queue.topic).await?.message_group_layout(),
                None => None,
            };
            let (with, without): (Vec<_>, Vec<_>) = queues.into_iter().partition(|stats| {
                let Queue { broker, id, .. } = &stats.queue;
                layout.iter().all(|it| *id < it.queue_count_on(broker) && !it.is_vacated(broker))
            });
            parts.extend([with, without]);
        }
        Ok(parts)
    }

    /// Plans to move everything off a broker: to these brokers or, without names, to all of its cluster
    /// that are not drained. An empty topic that other brokers have too needs no move.
    pub async fn plan_retirement(&self, broker: &str, to: &[&str]) -> Result<MovePlan> {
        let mut survey = self.survey_cluster().await?;
        let at = survey.broker_index(broker)?;
        to.iter().try_for_each(|name| survey.broker_index(name).map(drop))?;
        let hosts = &survey.online_masters;
        let source = &survey.online_masters[at];
        let is_needed = |topic: &&TopicDescription| {
            let name = &topic.name;
            let stays = |host: &SurveyedBroker| {
                host.name() != broker
                    && !host.is_drained
                    && host.status.cluster == source.status.cluster
                    && host.topics.contains_key(name)
            };
            match names::has_one_queue_per_shard(name) {
                true => source.nonempty_topics.contains(name),
                false if topic.fixed || topic.latest_per_key || names::is_server_topic(name) => {
                    topic.read_queues > 0
                }
                false => {
                    hosts.iter().any(|host| host.nonempty_topics.contains(name))
                        || !hosts.iter().any(stays)
                }
            }
        };
        let names = source.topics.values().filter(is_needed).map(|it| &*it.name).collect();
        let queues = self.queues_of(&survey, names).await?;
        let is_named = |host: &SurveyedBroker| {
            let is_default = to.is_empty() && host.status.cluster == source.status.cluster;
            host.name() != broker && (is_default || to.contains(&host.name()))
        };
        let is_fit = |host: &SurveyedBroker| {
            is_named(host)
                && host.total_and_in_sync_replicas.1 >= source.total_and_in_sync_replicas.0
                && !host.has_failed_shard
        };
        let mut balancer = survey
            .build_balancer(&queues, is_fit)
            .or_else(|_| survey.build_balancer(&queues, is_named))?;
        balancer.evacuate(at, |topic| {
            queues[topic].iter().any(|it| names::is_server_topic(&it.queue.topic))
        });
        // An empty directory has nothing to move, but the broker's own may have.
        if let Some(reason) = source.unconfirmed_obstacle() {
            survey.add_obstacle(reason, false);
        }
        if survey.running_moves.iter().any(|it| it.to == broker) {
            survey.add_obstacle(
                format!("queues are moving to {broker}: wait for them, or cancel their moves"),
                false,
            );
        }
        let plan = MovePlan {
            retiring_broker: Some(broker.to_owned()),
            ..survey.build_plan(self, &queues, &balancer.queues_by_topic).await
        };
        let mut plan =
            plan.with_running_move_obstacles(&survey.running_moves, |it| it.from == broker);
        self.add_what_stays(&mut plan, &survey.online_masters[at]).await?;
        self.check_targets_and_set_terms(plan, &survey.online_masters).await
    }

    /// Adds the messages that no move takes off a retired broker.
    async fn add_what_stays(&self, plan: &mut MovePlan, broker: &SurveyedBroker) -> Result<()> {
        plan.trash = self.trash(&broker.status, None).await?.entries;
        plan.trash.retain(|it| !["moved", "lost"].contains(&&*it.reason));
        let mut conflicts: BTreeMap<&str, u64> = BTreeMap::new();
        for entry in plan.trash.iter().filter(|it| it.reason == "conflict" && it.messages > 0) {
            *conflicts.entry(&entry.name).or_default() += entry.messages;
        }
        for (topic, messages) in conflicts {
            let reason = format!(
                "the trash of {} has {messages} messages of {topic} that may exist nowhere else: \
                 export them, restore their topic if it was deleted, or free them with \
                 `ringmq trash rm`",
                broker.name()
            );
            plan.obstacles.push(Obstacle { reason, can_be_forced: false, is_loss: true });
        }
        for replica in [&broker.status].into_iter().chain(&broker.online_slaves) {
            let report = self.broker_report(replica).await.ok();
            let metrics = report.map(|it| MetricsScrape::parse(&it.metrics));
            let files = metrics.map(|it| it.sum("ringmq_truncated_files") as u64);
            if files != Some(0) {
                plan.truncated.push(TruncatedFiles { replica: replica.address.clone(), files });
            }
        }
        Ok(())
    }

    /// Plans to move these queues to a broker.
    pub async fn plan_moves(&self, queues: &[Queue], to: &str) -> Result<MovePlan> {
        let mut survey = self.survey_cluster().await?;
        let host = survey.broker_index(to)?;
        let names = queues.iter().map(|it| &*it.topic).collect();
        check_movable(&names)?;
        let all = self.queues_of(&survey, names).await?;
        let mut balancer = survey.build_balancer(&all, |it| it.name() == to)?;
        for queue in queues {
            let mut items = all.iter().flatten().zip(balancer.queues_by_topic.iter_mut().flatten());
            let text = "the topic has no such queue on a connected broker";
            let missing = || Error::new(ErrorKind::NotFound, PLAN, text).on(queue.to_string());
            items.find(|(it, _)| it.queue == *queue).ok_or_else(missing)?.1.broker_index = host;
        }
        let plan = survey.build_plan(self, &all, &balancer.queues_by_topic).await;
        let plan = plan
            .with_running_move_obstacles(&survey.running_moves, |it| queues.contains(&it.queue));
        self.check_targets_and_set_terms(plan, &survey.online_masters).await
    }

    fn survey_cluster(&self) -> BoxFuture<'_, Result<ClusterSurvey>> {
        Box::pin(async move {
            let (online, away) = self.brokers_once_master_online(PLAN).await?;
            let mut masters = online.clone();
            masters.retain(is_master);
            let offline =
                away.iter().filter(|it| it.broker_id == 0).map(|it| it.broker.clone()).collect();
            let mut survey = ClusterSurvey {
                online_masters: Vec::new(),
                offline_brokers: offline,
                running_moves: self.moves().await?,
                obstacles: BTreeSet::new(),
            };
            for status in masters {
                let lost = away.iter().filter(|it| it.broker == status.broker).count();
                let mut surveyed = self.survey_broker(status, &online, lost).await?;
                if let Some(reason) = surveyed.format_obstacle.take() {
                    survey.add_obstacle(reason, false);
                }
                survey.online_masters.push(surveyed);
            }
            let is_restored = |it: &mut QueueMove| it.stage == super::MoveStage::Restoring;
            let restored =
                survey.running_moves.extract_if(.., is_restored).map(|it| it.queue.topic);
            for topic in BTreeSet::from_iter(restored) {
                let reason = format!("topic {topic} is being restored: see `ringmq cluster moves`");
                survey.add_obstacle(reason, false);
            }
            Ok(survey)
        })
    }

    async fn survey_broker(
        &self,
        status: BrokerStatus,
        online: &[BrokerStatus],
        offline_replicas: usize,
    ) -> Result<SurveyedBroker> {
        let shards = self.shards(&status.broker).await?;
        let report = self.broker_report(&status).await?;
        let mut online_slaves = online.to_vec();
        online_slaves.retain(|it| it.broker == status.broker && it.broker_id > 0);
        let slaves = shards.iter().map(|it| it.slaves.len()).max().unwrap_or(0);
        let in_sync =
            shards.iter().map(|it| it.slaves.iter().filter(|slave| slave.is_in_sync).count()).min();
        let used = self
            .topic_figures(&status)
            .await?
            .into_iter()
            .filter(|it| it.messages > it.handled || it.pending > 0);
        Ok(SurveyedBroker {
            is_drained: shards.iter().any(|it| it.drained),
            has_failed_shard: shards.iter().any(|it| it.failed.is_some()),
            total_and_in_sync_replicas: (
                1 + slaves.max(in_sync.unwrap_or(0) + offline_replicas),
                1 + in_sync.unwrap_or(0),
            ),
            format_obstacle: report.format_obstacle(&status.broker),
            free_bytes: report.free_bytes,
            online_slaves,
            delayed_and_half_per_queue: used
                .clone()
                .map(|it| (it.topic, it.pending.div_ceil(it.queues.max(1).into())))
                .collect(),
            nonempty_topics: used.map(|it| it.topic).collect(),
            topics: self
                .topics_of(&status.broker)
                .await?
                .into_iter()
                .map(|it| (it.name.clone(), it))
                .collect(),
            status,
        })
    }

    /// The queues of each topic, by number.
    fn queues_of<'a>(
        &'a self,
        survey: &'a ClusterSurvey,
        topics: BTreeSet<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<Vec<QueueStats>>>> {
        Box::pin(async move {
            let mut all = Vec::new();
            for topic in topics {
                let mut queues = self.topic_stats(topic).await?;
                queues.retain(|it| survey.broker_index(it.queue.host()).is_ok());
                queues.sort_by_key(|it| it.queue.number_on_host());
                all.push(queues);
            }
            Ok(all)
        })
    }
}

fn check_movable(topics: &BTreeSet<&str>) -> Result<()> {
    let text = "retries and dead letters move only when their broker is retired";
    topics
        .iter()
        .find(|it| names::has_one_queue_per_shard(it))
        .map_or(Ok(()), |it| Err(Error::invalid(PLAN, text).on(*it)))
}

impl SurveyedBroker {
    pub(super) fn name(&self) -> &str {
        &self.status.broker
    }

    /// A move would put this directory's queues in the place of those in the broker's own.
    fn unconfirmed_obstacle(&self) -> Option<String> {
        let name = self.name();
        self.status.is_unconfirmed.then(|| {
            format!(
                "broker {name} has a different data directory: start it with its own, or confirm \
                 this one with `ringmq cluster forget {name} --force`"
            )
        })
    }

    /// Why no queue can move from here to that broker.
    fn obstacles_to_target(&self, to: &SurveyedBroker) -> Vec<String> {
        let failed = [self, to].into_iter().filter(|it| it.has_failed_shard);
        let advice = "repair its disk and restart it, or stop it and run `ringmq log salvage`";
        let reason =
            |it: &SurveyedBroker| format!("a shard of broker {} has failed: {advice}", it.name());
        let mut found = Vec::from_iter(failed.map(reason));
        found.extend([self, to].into_iter().filter_map(SurveyedBroker::unconfirmed_obstacle));
        if to.status.cluster != self.status.cluster {
            found.push(format!(
                "broker {} is in cluster {}, and {} in {}: queues stay in their cluster",
                to.name(),
                to.status.cluster,
                self.name(),
                self.status.cluster
            ));
        }
        found
    }

    /// Why the broker's replicas may not have space for `needed_bytes` bytes, and whether that can be
    /// forced. Slaves are queried only here, so that a frozen one delays only plans that target it.
    async fn free_space_obstacles(&self, admin: &Admin, needed_bytes: u64) -> Vec<(String, bool)> {
        let mut free_bytes = vec![(0, self.free_bytes)];
        for slave in &self.online_slaves {
            let report = admin.broker_report(slave).await;
            free_bytes.push((slave.broker_id, report.ok().and_then(|it| it.free_bytes)));
        }
        let obstacles = free_bytes.into_iter().filter_map(|(id, free)| {
            let replica = match id {
                0 => format!("broker {}", self.name()),
                _ => format!("slave {} of broker {}", id - 1, self.name()),
            };
            let Some(free) = free else {
                return Some((format!("{replica} does not report its free space"), true));
            };
            let gets = format_size(needed_bytes);
            let has = format_size(free);
            let reason =
                format!("{replica} would get {gets}, and has {has} above its minimum free space");
            (needed_bytes >= free).then_some((reason, false))
        });
        obstacles.collect()
    }
}

impl ClusterSurvey {
    fn broker_index(&self, broker: &str) -> Result<usize> {
        self.online_masters.iter().position(|it| it.name() == broker).ok_or_else(|| {
            let (kind, text) = match self.offline_brokers.iter().any(|it| it == broker) {
                true => (ErrorKind::Unreachable, "the broker is offline"),
                false => (ErrorKind::NotFound, "the name servers know no broker with this name"),
            };
            Error::new(kind, PLAN, text).on(broker)
        })
    }

    fn add_obstacle(&mut self, reason: String, can_be_forced: bool) {
        self.obstacles.insert(Obstacle { reason, can_be_forced, is_loss: false });
    }

    fn add_offline_broker_obstacles(&mut self) {
        for broker in self.offline_brokers.clone() {
            self.add_obstacle(format!("broker {broker} is offline: start it, or remove it with `ringmq cluster forget`"), false);
        }
    }

    /// The move that takes a queue away from its host.
    fn running_move_of(&self, queue: &Queue) -> Option<&QueueMove> {
        let is_same_queue = |it: &&QueueMove| {
            it.queue == *queue
                || it.queue.topic == queue.topic && names::has_one_queue_per_shard(&queue.topic)
        };
        // A queue that has returned is not the one that its host still forwards for.
        let leaves = |it: &&QueueMove| {
            *it.from == **queue.host()
                && !(it.stage == super::MoveStage::Forwarding && queue.has_moved())
        };
        self.running_moves.iter().filter(leaves).find(is_same_queue)
    }

    /// Builds a balancer for these queues. A queue that is moving counts for its target.
    fn build_balancer(
        &self,
        queues: &[Vec<QueueStats>],
        is_eligible: impl Fn(&SurveyedBroker) -> bool,
    ) -> Result<QueueBalancer> {
        let shards = |it: &SurveyedBroker| {
            if is_eligible(it) && !it.is_drained { it.status.shards.into() } else { 0 }
        };
        let shards: Vec<u64> = self.online_masters.iter().map(shards).collect();
        if shards.iter().all(|it| *it == 0) {
            let mut text = String::from(
                "no broker can take the queues: it must be another one of the same cluster, \
                 online and not drained",
            );
            if !self.offline_brokers.is_empty() {
                text += &format!(" (offline: {})", self.offline_brokers.join(", "));
            }
            return Err(Error::invalid(PLAN, text));
        }
        let item = |it: &QueueStats| {
            let host =
                self.running_move_of(&it.queue).map_or(&**it.queue.host(), |moving| &moving.to);
            Ok(MovableQueue { broker_index: self.broker_index(host)?, bytes: it.bytes })
        };
        let topics = queues.iter().map(|topic| topic.iter().map(item).collect());
        Ok(QueueBalancer::new(shards, topics.collect::<Result<_>>()?))
    }

    async fn build_plan(
        &mut self,
        admin: &Admin,
        queues: &[Vec<QueueStats>],
        chosen: &[Vec<MovableQueue>],
    ) -> MovePlan {
        let mut plan = MovePlan::default();
        let mut found = Vec::new();
        for (topic, items) in queues.iter().zip(chosen) {
            let mut moved = topic.iter().filter(|it| it.queue.has_moved()).count();
            for (QueueStats { queue, bytes, .. }, item) in topic.iter().zip(items) {
                let from =
                    self.broker_index(queue.host()).ok().filter(|from| *from != item.broker_index);
                let Some(from) = from.filter(|_| self.running_move_of(queue).is_none()) else {
                    continue;
                };
                let from = &self.online_masters[from];
                let to = &self.online_masters[item.broker_index];
                let Some(described) = from.topics.get(&*queue.topic) else { continue };
                found
                    .extend(from.obstacles_to_target(to).into_iter().map(|reason| (reason, false)));
                moved += usize::from(!queue.has_moved());
                if moved > MOVED_QUEUES_MAX {
                    found.push((
                        format!(
                            "at most {MOVED_QUEUES_MAX} queues of topic {} can move",
                            queue.topic
                        ),
                        false,
                    ));
                }
                if !described.fixed && !names::has_one_queue_per_shard(&queue.topic) {
                    plan.fixes.push(described.name.clone());
                }
                let from = from.name().to_owned();
                let to = to.name().to_owned();
                plan.moves.push(PlannedMove { queue: queue.clone(), from, to, bytes: *bytes });
            }
        }
        for host in &self.online_masters {
            if plan.moves.iter().all(|it| it.to != host.name()) {
                continue;
            }
            let needed = {
                let planned =
                    plan.moves.iter().filter(|it| it.to == host.name()).map(|it| it.bytes);
                let coming = self
                    .running_moves
                    .iter()
                    .filter(|it| it.to == host.name())
                    .map(|it| it.bytes_left);
                planned.chain(coming).fold(0, u64::saturating_add)
            };
            found.extend(host.free_space_obstacles(admin, needed).await);
        }
        found
            .into_iter()
            .for_each(|(reason, can_be_forced)| self.add_obstacle(reason, can_be_forced));
        plan.fixes.dedup();
        plan.brokers = self.online_masters.iter().map(|it| it.name().to_owned()).collect();
        if !plan.fixes.is_empty() {
            self.add_offline_broker_obstacles();
        }
        plan.moves.sort_by(|a, b| a.queue.cmp(&b.queue));
        plan.obstacles.extend(
            self.obstacles.iter().filter(|it| !it.can_be_forced || !plan.moves.is_empty()).cloned(),
        );
        plan
    }
}

fn format_size(bytes: u64) -> String {
    format_bytes(bytes, DisplayPrecision::Fixed)
}
