//! Fixes the layout of topics, grows them, and moves their queues. A plan chooses its targets at
//! random.

use super::super::ShardAddress;
use super::OperatorSimulation;
use super::requests::{StepResult, fail};
use super::routes::{RoutedQueue, SimTopicRoute};
use ringmq_core::Shard;
use ringmq_operators::HistoryTopic;
use ringmq_schema::error::Status;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::{admin, moves};

/// How long an operator waits for moves, or for peers to drop a retired broker.
const WAIT_TIMEOUT_MS: u64 = 20_000;

impl OperatorSimulation {
    pub(super) fn set_fixed_layout(&mut self, topic: HistoryTopic) -> StepResult {
        let agrees = |world: &OperatorSimulation, route: SimTopicRoute| {
            let mut layouts = route
                .masters
                .iter()
                .map(|at| &world.nodes[*at].topics[&topic.to_string()].settings.layout);
            layouts.all(|it| it.is_some() == route.layout.is_some())
        };
        if !self.wait_until(WAIT_TIMEOUT_MS, |world| {
            world.route(topic).ok().is_none_or(|it| agrees(world, it))
        }) {
            return fail("it is fixed on only some brokers");
        }
        let route = self.route(topic)?;
        match route.layout {
            Some(_) => Ok(()),
            None if route.has_offline_brokers => fail("a broker of the topic is offline"),
            None if route.hosts().is_empty() => {
                self.set_fixed_layout_on(topic, &route.masters, &route.masters)
            }
            None => self.set_fixed_layout_on(topic, &route.hosts(), &route.masters),
        }
    }

    /// Gives `brokers` a layout of the queues that `hosts` have.
    pub(super) fn set_fixed_layout_on(
        &mut self,
        topic: HistoryTopic,
        hosts: &[usize],
        brokers: &[usize],
    ) -> StepResult {
        let counts = hosts.iter().map(|at| &self.nodes[*at]).filter_map(|node| {
            Some((node.name.clone(), node.topics.get(&topic.to_string())?.settings.write_queues))
        });
        let layout = TopicLayout::new(counts.collect()).or_else(|error| fail(error.to_string()))?;
        self.broadcast_change(brokers, Opcode::AlterTopic, Status::Ok, |fbb| {
            let args = admin::TopicArgs {
                name: Some(fbb.create_string(&topic.to_string())),
                layout: Some(fbb.create_vector(&layout.to_bytes())),
                ..Default::default()
            };
            let topic = Some(admin::Topic::create(fbb, &args));
            admin::AlterTopic::create(fbb, &admin::AlterTopicArgs { topic })
        })
    }

    pub(super) fn grow_topic(
        &mut self,
        topic: HistoryTopic,
    ) -> StepResult<ringmq_operators::StepStatus> {
        let route = self.route(topic)?;
        let online = route.queues.iter().filter(|it| it.is_writable).count() as u32;
        let is_online =
            |it: &&TopicLayout| it.brokers().iter().map(|it| it.1).sum::<u32>() == online;
        let Some(layout) =
            route.layout.as_ref().filter(is_online).filter(|_| topic != HistoryTopic::Fifo)
        else {
            return Ok(ringmq_operators::StepStatus::Skipped);
        };
        for opens in [false, true] {
            self.broadcast_change(&route.hosts(), Opcode::GrowTopic, Status::Ok, |fbb| {
                let topic = Some(fbb.create_string(&topic.to_string()));
                let layout = Some(fbb.create_vector(&layout.to_bytes()));
                moves::GrowTopic::create(
                    fbb,
                    &moves::GrowTopicArgs { topic, layout, factor: 2, opens, ends: None },
                )
            })?;
        }
        Ok(ringmq_operators::StepStatus::Done)
    }

    pub(super) fn drain(&mut self, at: usize, drained: bool, retired: bool) -> StepResult {
        let args = admin::DrainBrokerArgs { drained, retired };
        self.request(ShardAddress::home(at), Opcode::DrainBroker, |fbb| {
            admin::DrainBroker::create(fbb, &args)
        })
        .map(drop)
    }

    pub(super) fn rebalance(&mut self, topic: HistoryTopic, waits: bool) -> StepResult {
        self.check_all_online()?;
        let targets = self.move_targets(|_| true)?;
        self.set_fixed_layout(topic)?;
        for queue in self.route(topic)?.queues {
            self.begin_move(topic, &queue, &targets)?;
        }
        if waits { self.await_moves() } else { Ok(()) }
    }

    pub(super) fn retire_broker(
        &mut self,
        at: usize,
        to: Option<usize>,
        waits: bool,
    ) -> StepResult {
        let targets = self.move_targets(|it| it != at && to.is_none_or(|to| to == it))?;
        let topics = self.nodes.iter().flat_map(|it| it.topics.values());
        let name = self.nodes[at].name.clone();
        if topics
            .flat_map(|it| it.settings.moves())
            .any(|it| it.is_outgoing() && it.peer_broker == name)
        {
            return fail("queues are moving to it");
        }
        let leaving = self.queues_to_evacuate(at)?;
        if !leaving.is_empty() {
            self.check_all_online()?;
        }
        leaving.iter().try_for_each(|(topic, _)| self.set_fixed_layout(*topic))?;
        self.drain(at, true, false)?;
        leaving.iter().try_for_each(|(topic, queue)| self.begin_move(*topic, queue, &targets))?;
        if !waits {
            return Ok(());
        }
        self.await_moves()?;
        let is_emptied = |world: &OperatorSimulation| {
            world.nodes[at].is_online()
                && world.nodes[at].running_shards().all(Shard::is_drain_complete)
        };
        if !self.wait_until(WAIT_TIMEOUT_MS, is_emptied) || !self.queues_to_evacuate(at)?.is_empty()
        {
            return fail("it is not empty");
        }
        self.drain(at, true, true)?;
        let is_dropped = self.wait_until(WAIT_TIMEOUT_MS, |world| {
            let mut servers =
                world.nodes.iter().filter(|it| it.should_run).map(|it| &it.control_plane);
            servers.all(|it| it.as_ref().is_some_and(|it| !it.peers().names().contains(&*name)))
        });
        if is_dropped { Ok(()) } else { fail("a peer has not read its definitions") }
    }

    /// The queues that a retirement moves. An empty topic that another broker has stays behind.
    fn queues_to_evacuate(&mut self, at: usize) -> StepResult<Vec<(HistoryTopic, RoutedQueue)>> {
        let mut leaving = Vec::new();
        for topic in HistoryTopic::ALL {
            let Ok(route) = self.route(topic) else { continue };
            let mut is_needed = route.layout.is_some()
                || route.hosts().iter().all(|host| *host == at)
                || !self.delayed_or_half_messages(topic)?.is_empty();
            for queue in &route.queues {
                is_needed |= !self.offset_range(queue)?.is_empty();
            }
            let queues = route.queues.into_iter().filter(|it| is_needed && it.shard.broker == at);
            leaving.extend(queues.map(|queue| (topic, queue)));
        }
        Ok(leaving)
    }

    fn check_all_online(&self) -> StepResult {
        match self.nodes.iter().find(|it| it.registered_topics.is_some() && !it.is_online()) {
            Some(node) => fail(format!("{} is offline", node.name)),
            None => Ok(()),
        }
    }

    fn move_targets(&self, is_named: impl Fn(usize) -> bool) -> StepResult<Vec<usize>> {
        let mut targets = self.online_masters();
        targets.retain(|at| is_named(*at) && !self.nodes[*at].is_drained());
        if targets.is_empty() { fail("no broker can take queues") } else { Ok(targets) }
    }

    fn begin_move(
        &mut self,
        topic: HistoryTopic,
        queue: &RoutedQueue,
        targets: &[usize],
    ) -> StepResult {
        let from = queue.shard.broker;
        let to = *self.random.pick(targets);
        let topic = topic.to_string();
        let settings = self.nodes[from].topics.get(&topic).map(|it| &it.settings);
        if from == to || settings.is_some_and(|it| it.moves().any(|it| it.name == queue.name)) {
            return Ok(());
        }
        let peer = self.nodes[to].name.clone();
        let begun = self.request(ShardAddress::home(from), Opcode::BeginMoves, |fbb| {
            let entry = moves::MoveArgs {
                broker: Some(fbb.create_string(&queue.name.0)),
                queue: queue.name.1,
                peer: Some(fbb.create_string(&peer)),
                ..Default::default()
            };
            let entry = moves::Move::create(fbb, &entry);
            let topic = Some(fbb.create_string(&topic));
            let moves = Some(fbb.create_vector(&[entry]));
            // These terms accept what is true when the move first runs.
            let terms = moves::MoveTerms::new(u32::MAX, 0);
            let terms = moves::TargetTermsArgs {
                target: Some(fbb.create_string(&peer)),
                terms: Some(&terms),
            };
            let terms = moves::TargetTerms::create(fbb, &terms);
            let terms = Some(fbb.create_vector(&[terms]));
            moves::BeginMoves::create(fbb, &moves::BeginMovesArgs { topic, moves, terms })
        });
        begun.map(drop)
    }

    fn await_moves(&mut self) -> StepResult {
        let have_ended = self.wait_until(WAIT_TIMEOUT_MS, |world| {
            world.nodes.iter().all(|node| {
                let mut moves = node.topics.values().flat_map(|it| it.settings.moves());
                node.should_run == node.is_online() && !moves.any(|it| it.is_outgoing())
            })
        });
        if have_ended { Ok(()) } else { fail(self.describe_unfinished_moves().join("; ")) }
    }

    pub(super) fn describe_unfinished_moves(&self) -> Vec<String> {
        let mut open = Vec::new();
        for (node, server) in
            self.nodes.iter().filter_map(|it| Some((it, it.control_plane.as_ref()?)))
        {
            let moves = node.topics.values().flat_map(|it| it.settings.moves());
            open.extend(moves.filter(|it| it.is_outgoing()).map(|it| {
                let from = &node.name;
                let reason = server.move_failure.borrow();
                format!(
                    "{:?} from {from} to {} is {:?}: {reason}",
                    it.name, it.peer_broker, it.stage
                )
            }));
        }
        open
    }

    pub(super) fn cancel_moves(&mut self) -> StepResult {
        for at in self.online_masters() {
            for topic in self.nodes[at].topics.clone().into_keys() {
                self.request(ShardAddress::home(at), Opcode::CancelMoves, |fbb| {
                    let topic = Some(fbb.create_string(&topic));
                    moves::CancelMoves::create(fbb, &moves::CancelMovesArgs { topic })
                })?;
            }
        }
        Ok(())
    }
}
