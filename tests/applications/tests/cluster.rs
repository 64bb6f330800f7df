//! The servers of applications: a name server and two brokers, each behind a proxy, and a gateway
//! once one is needed. Plans share them, unless their fault hits a server.
//!
//! A probe sends to every shard through the proxies. If it is slow, the machine has stalled, which
//! is a fault that no plan has asked for.

mod canary;

use crate::instance::{message_number, numbered_message, output_topic, second_topic};
use crate::oracle::InputPosition;
use crate::plan::{AppKind, AppPlan, HandlerSendMode, InstanceFault, SubscriptionRollout};
use canary::Neighbours;
use ringmq::{
    Admin, ErrorKind, Filter, GroupSpec, Message, MessageType, Producer, Queue, TopicSpec,
};
use ringmq_test_kit::link::SimulatedNetworkLink;
use ringmq_test_kit::messages::{pull_queue, send_all};
use ringmq_test_kit::proxy::TcpProxy;
use ringmq_test_kit::{CliCommand, Cluster, TestServer, WAIT_TIMEOUT, until_ok};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

pub(crate) use canary::CanaryClusters;

/// A delay that counts as a stall. Every timeout of a plan leaves time for several shorter ones.
pub(crate) const STALL_THRESHOLD: Duration = Duration::from_millis(600);
const PROBE_INTERVAL: Duration = Duration::from_millis(150);
const BROKERS: [&str; 2] = ["a", "b"];
/// A property of each input message of a deployment, by which a link knows a response with one.
pub(crate) const INPUT_MARKER: &str = "generated-input";

pub(crate) struct ProxiedCluster {
    /// The number of brokers at the start, without slaves.
    brokers: usize,
    producer: Producer,
    namesrv_proxy: TcpProxy,
    /// The gateway's addresses for remoting, gRPC and HTTP, which it keeps when it is restarted.
    gateway_addresses: OnceLock<[SocketAddr; 3]>,
    probe: Arc<Mutex<LatencyProbe>>,
    neighbours: Neighbours,
    servers: Cluster,
}

struct LatencyProbe {
    responded_at: Instant,
    stalled_at: Option<Instant>,
    /// The highest recent latency; it decays with each response.
    decaying_peak_latency: Duration,
}

/// The input topics of an application.
#[derive(Default)]
pub(crate) struct InputTopics {
    pub(crate) queues: Vec<Queue>,
    /// The queue and offset of each message, by its number.
    pub(crate) positions: Vec<InputPosition>,
    /// The messages that only the second instance subscribes to, until they are sent.
    pub(crate) unsent_for_second_instance: Vec<Message>,
}

/// How far a group has consumed its input.
pub(crate) struct GroupProgress {
    /// The committed offset of each queue.
    pub(crate) offsets: Vec<u64>,
    /// Its lag and its retries together. `None`: a queue was not reported.
    pub(crate) lag: Option<u64>,
}

impl ProxiedCluster {
    /// Starts the servers that a plan with this fault needs.
    pub(crate) fn start(brokers: usize, fault: InstanceFault) -> ProxiedCluster {
        let servers = start_servers(brokers, fault);
        let namesrv_proxy = TcpProxy::start(servers.runtime(), servers.name_servers()[0].address());
        let producer = servers.client().producer("test").timeout(WAIT_TIMEOUT).idempotent(true);
        let producer = servers.block_on(producer.build()).unwrap();
        let probe = Arc::new(Mutex::new(LatencyProbe {
            responded_at: Instant::now(),
            stalled_at: None,
            decaying_peak_latency: Duration::ZERO,
        }));
        ProxiedCluster {
            brokers,
            producer,
            namesrv_proxy,
            gateway_addresses: OnceLock::new(),
            probe,
            neighbours: Neighbours::default(),
            servers,
        }
    }

    /// Starts the cluster that plans share, with both brokers and the latency probe.
    pub(crate) fn start_shared() -> ProxiedCluster {
        let cluster = ProxiedCluster::start(BROKERS.len(), InstanceFault::None);
        let queues =
            cluster.servers.block_on(cluster.create_topic("probe", BROKERS.len(), 2, false));
        let producer = cluster.producer.clone();
        let probe = Arc::clone(&cluster.probe);
        cluster.servers.runtime().spawn(async move {
            loop {
                let messages = queues.iter().map(|it| Message::new("probe", "?").queue(it.clone()));
                send_all(&producer, messages.collect::<Vec<_>>()).await;
                probe.lock().unwrap().record_response();
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        });
        cluster
    }

    fn admin(&self) -> Admin {
        self.servers.client().admin()
    }

    /// How long a send has recently taken.
    pub(crate) fn latency(&self) -> Duration {
        self.probe.lock().unwrap().decaying_peak_latency
    }

    pub(crate) fn has_stalled_since(&self, since: Instant) -> bool {
        let probe = self.probe.lock().unwrap();
        probe.responded_at.elapsed() > STALL_THRESHOLD
            || probe.stalled_at.is_some_and(|at| at >= since)
    }

    /// Gives a client its link, and returns the address of the name server.
    pub(crate) fn attach_link(&self, client: &str, link: &Arc<SimulatedNetworkLink>) -> String {
        let proxies = self.servers.brokers().map(TestServer::proxy).chain([&self.namesrv_proxy]);
        proxies.for_each(|proxy| proxy.attach_link(client, link));
        self.namesrv_proxy.address().to_string()
    }

    /// The gateway's address for this kind, and the link to it. Remoting clients are told the
    /// gateway's own ports, so they have no link.
    pub(crate) fn gateway_for(&self, kind: AppKind) -> (String, Option<Arc<SimulatedNetworkLink>>) {
        let [remoting, grpc, http] = self.start_gateway_once();
        if kind.is_remoting() {
            return (remoting.to_string(), None);
        }
        let proxy =
            TcpProxy::start(self.servers.runtime(), if kind.is_grpc() { grpc } else { http });
        (proxy.address().to_string(), Some(Arc::clone(proxy.link())))
    }

    fn start_gateway_once(&self) -> [SocketAddr; 3] {
        *self.gateway_addresses.get_or_init(|| {
            let gateway = self.servers.gateway();
            gateway.start();
            let [grpc, http] = ["grpc", "http_api"].map(|it| gateway.address_of(it));
            gateway.set_flag("--grpc-port", grpc.port());
            gateway.set_flag("--http-api-port", http.port());
            [gateway.address(), grpc, http]
        })
    }

    pub(crate) fn kill_gateway(&self) {
        self.start_gateway_once();
        self.servers.gateway().kill();
    }

    pub(crate) fn restart_gateway(&self) {
        self.servers.gateway().start();
    }

    /// A command of `ringmq`, whose arguments are separated by spaces.
    pub(crate) fn cli(&self, line: &str) -> CliCommand {
        self.servers.cli(line)
    }

    /// Waits until the first broker's replica set has a master, and a slave that has all of its log.
    pub(crate) fn wait_until_in_sync(&self) {
        self.servers.wait_until_in_sync(BROKERS[0]);
    }

    /// Kills the master of the first broker.
    pub(crate) fn kill_broker(&self) {
        match self.servers.replicas(BROKERS[0]) {
            [only] => only.kill(),
            _ => self.servers.master(BROKERS[0]).kill(),
        }
    }

    /// Kills the slave of the first broker, which has no controller.
    pub(crate) fn kill_slave(&self) {
        self.servers.replicas(BROKERS[0])[1].kill();
    }

    /// Starts the brokers that were killed, or are new.
    pub(crate) fn start_missing_brokers(&self) {
        self.servers.brokers().filter(|it| !it.is_started()).for_each(TestServer::start);
    }

    /// Creates an application's consumer group, and its input topics. Those of a pair get the
    /// first messages.
    pub(crate) fn create_group_and_input_topics(&self, name: &str, plan: &AppPlan) -> InputTopics {
        if plan.kind == AppKind::Sender {
            return InputTopics::default();
        }
        self.servers.block_on(async {
            let second = Duration::from_secs(1);
            let group = GroupSpec::new(name);
            let group = if plan.has_defaults {
                group
            } else {
                group.retry_pauses([second]).shortest_invisible(second)
            };
            let group = match plan.deployment.filter(|_| !plan.has_defaults) {
                Some(deployment) => group.max_attempts(deployment.attempts),
                None => group,
            };
            until_ok(name, async || self.admin().create_group(group.clone()).await).await;
            let is_fifo = plan.deployment.is_some() && plan.message_groups > 0;
            let mut queues = self.create_topic(name, plan.brokers, plan.queues, is_fifo).await;
            let count = queues.len();
            if plan.canary.is_some_and(|it| it.second_topic.is_some())
                || matches!(
                    plan.rollout,
                    SubscriptionRollout::AddTopic | SubscriptionRollout::DropTopic
                )
            {
                queues.extend(
                    self.create_topic(&second_topic(name), plan.brokers, plan.queues, false).await,
                );
            }
            let mut input = InputTopics { queues, ..InputTopics::default() };
            if plan.deployment.is_some() {
                return input;
            }
            for number in 0..plan.messages {
                let is_new = number >= plan.first_second_instance_message();
                let end = if is_new { input.queues.len() } else { count };
                // From the last queue on, which is the first to move to a new member.
                let index = end - 1 - plan.message_group(number).unwrap_or(number) as usize % count;
                let offset = input.positions.iter().filter(|it| it.queue == index).count() as u64;
                input.positions.push(InputPosition { queue: index, offset });
                let queue = input.queues[index].clone();
                let message = numbered_message(&queue.topic, number, 8, plan.message_group(number));
                input.unsent_for_second_instance.push(message.queue(queue).tag(if is_new {
                    "new"
                } else {
                    "both"
                }));
            }
            self.send_input(&mut input, plan.first_second_instance_message() as usize).await;
            input
        })
    }

    pub(crate) fn send_remaining_input(&self, input: &mut InputTopics) {
        let count = input.unsent_for_second_instance.len();
        self.servers.block_on(self.send_input(input, count));
    }

    /// Sends the next messages of a deployment, of which those in `new` have the tag `new`.
    pub(crate) fn send_wave(&self, input: &mut InputTopics, plan: &AppPlan, end: u64, new: &[u64]) {
        let messages = (input.positions.len() as u64..end).map(|number| {
            let queue = &input.queues[number as usize % input.queues.len()];
            let group = plan.message_group(number);
            let message = numbered_message(&queue.topic, number, 8, group)
                .tag(if new.contains(&number) { "new" } else { "both" })
                .property("origin", INPUT_MARKER);
            if group.is_some() { message } else { message.queue(queue.clone()) }
        });
        for receipt in self.servers.block_on(send_all(&self.producer, messages)) {
            let queue = input.queues.iter().position(|it| *it == *receipt.queue).unwrap();
            input.positions.push(InputPosition { queue, offset: receipt.offset });
        }
    }

    async fn send_input(&self, input: &mut InputTopics, count: usize) {
        let first = input.positions.len() - input.unsent_for_second_instance.len();
        let receipts =
            send_all(&self.producer, input.unsent_for_second_instance.drain(..count)).await;
        for (position, receipt) in input.positions[first..].iter_mut().zip(receipts) {
            position.offset = receipt.offset;
        }
    }

    pub(crate) fn create_output_topic(&self, name: &str, plan: &AppPlan) {
        if plan.output == HandlerSendMode::None {
            return;
        }
        // A FIFO topic gets no queues on a new broker.
        let is_fifo = plan.has_output_groups() && plan.fault != InstanceFault::NewBroker;
        let topic = output_topic(name);
        self.servers.block_on(self.create_topic(&topic, plan.brokers, plan.queues, is_fifo));
    }

    async fn create_topic(
        &self,
        name: &str,
        brokers: usize,
        queues: u32,
        is_fifo: bool,
    ) -> Vec<Queue> {
        let kind = if is_fifo { MessageType::Fifo } else { MessageType::Unspecified };
        let spec = TopicSpec::new(name).queues(queues).message_type(kind);
        let spec = if brokers < self.brokers { spec.on_broker(BROKERS[0]) } else { spec };
        until_ok(name, async || self.admin().create_topic(spec.clone()).await).await;
        self.wait_for_queues(name, brokers * queues as usize).await
    }

    async fn wait_for_queues(&self, topic: &str, count: usize) -> Vec<Queue> {
        until_ok(topic, async || match self.producer.queues(topic).await {
            Ok(found) if found.len() == count => Ok(found),
            other => Err(format!("{other:?}")),
        })
        .await
    }

    pub(crate) fn progress(&self, group: &str, queues: &[Queue]) -> GroupProgress {
        let query = until_ok(group, async || self.admin().lag(group).await);
        let lags = self.servers.block_on(query);
        let find = |queue: &Queue| lags.iter().find(|it| it.queue == *queue);
        let offsets =
            queues.iter().map(|queue| find(queue).and_then(|it| it.committed).unwrap_or(0));
        let is_complete = queues.iter().all(|queue| find(queue).is_some());
        let lag = is_complete.then(|| lags.iter().map(|it| it.messages + it.delayed).sum());
        GroupProgress { offsets: offsets.collect(), lag }
    }

    /// The numbers of the group's dead letters that are not handled.
    pub(crate) fn dead_letters(&self, group: &str) -> Vec<u64> {
        let admin = self.admin();
        self.servers.block_on(until_ok("dead letters", async || {
            let queues = match admin.dead_letters(group).await {
                Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
                queues => queues?,
            };
            let mut numbers = Vec::new();
            for letters in queues {
                let records = pull_queue(&admin, &letters.stats).await?;
                let unhandled = records.iter().filter(|it| letters.is_unhandled(it.offset()));
                numbers.extend(unhandled.map(message_number));
            }
            Ok::<_, ringmq::Error>(numbers)
        }))
    }

    /// The numbers of the messages in each queue of an application's output topic.
    pub(crate) fn stored_output(&self, name: &str, plan: &AppPlan) -> Vec<Vec<u64>> {
        if plan.output == HandlerSendMode::None {
            return Vec::new();
        }
        let brokers = match plan.fault {
            InstanceFault::NewBroker => self.servers.brokers().filter(|it| it.is_started()).count(),
            _ => plan.brokers,
        };
        let (topic, count) = (output_topic(name), brokers * plan.queues as usize);
        let queues = self.servers.block_on(self.wait_for_queues(&topic, count));
        let read = async |queue: &Queue| {
            let reader = self.servers.client().group_access("test");
            let mut numbers = Vec::new();
            loop {
                let offset = numbers.len() as u64;
                let pulled =
                    reader.pull(queue, &Filter::all(), offset, 1024, Duration::ZERO).await?;
                if pulled.records.is_empty() {
                    return Ok::<_, ringmq::Error>(numbers);
                }
                numbers.extend(pulled.records.iter().map(message_number));
            }
        };
        let stored = |queue| self.servers.block_on(until_ok("output", async || read(queue).await));
        queues.iter().map(stored).collect()
    }
}

/// Starts all servers but the gateway and a new broker. One name server is the whole controller.
fn start_servers(brokers: usize, fault: InstanceFault) -> Cluster {
    let mut builder = Cluster::builder().name_servers(1).proxies().brokers(&BROKERS[..brokers]);
    if fault.needs_controller() {
        // A stall must not cause a failover that the plan does not have.
        let silence = if fault == InstanceFault::Failover { "2s" } else { "1m" };
        builder = builder.controller().name_server_flags(&["--replica-silence", silence]);
    }
    let mut servers = builder.broker_flags(&["--busy-poll-us=0"]).build();
    if fault.needs_replica_set() {
        servers.define_replica(BROKERS[0], &[]);
    }
    if fault == InstanceFault::ClockJump {
        canary::install_clock(&servers);
    }
    servers.start_all();
    if fault == InstanceFault::NewBroker {
        servers.define_replica(BROKERS[1], &[]);
    }
    servers.define_gateway(&["--http-api-port=any"]);
    servers
}

impl LatencyProbe {
    fn record_response(&mut self) {
        let now = Instant::now();
        if now - self.responded_at > STALL_THRESHOLD {
            self.stalled_at = Some(now);
        }
        let latency = (now - self.responded_at).saturating_sub(PROBE_INTERVAL);
        self.decaying_peak_latency = latency.max(self.decaying_peak_latency * 7 / 8);
        self.responded_at = now;
    }
}
