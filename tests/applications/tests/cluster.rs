//! The servers that applications share: a name server and two brokers, each behind a proxy.
//!
//! A probe sends to every shard through the proxies. If it is slow, the machine has stalled, which
//! is a fault that no plan has asked for.

use crate::instance::{message_number, numbered_message, output_topic, second_topic};
use crate::oracle::InputPosition;
use crate::plan::{AppKind, AppPlan, HandlerSendMode, SubscriptionRollout};
use ringmq::{Client, Filter, GroupSpec, Message, MessageType, Producer, Queue, TopicSpec};
use ringmq_tests::proxy::{BrokerProxy, SimulatedNetworkLink};
use ringmq_tests::runtime::TestRuntime;
use ringmq_tests::test_cluster::{TestCluster, send_all};
use ringmq_tests::wait::{WAIT_TIMEOUT, until_ok};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A delay that counts as a stall. Every timeout of a plan leaves time for several shorter ones.
pub(crate) const STALL_THRESHOLD: Duration = Duration::from_millis(600);
const PROBE_INTERVAL: Duration = Duration::from_millis(150);
const BROKERS: [&str; 2] = ["a", "b"];

pub(crate) struct ProxiedCluster {
    client: Client,
    producer: Producer,
    /// The proxies of the brokers, then that of the name server.
    proxies: [BrokerProxy; 3],
    probe: Arc<Mutex<LatencyProbe>>,
    runtime: TestRuntime,
    servers: Mutex<TestCluster>,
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

impl ProxiedCluster {
    pub(crate) fn start(brokers: usize) -> ProxiedCluster {
        let directory = tempfile::tempdir().unwrap();
        let mut servers =
            TestCluster::without_brokers(directory.path(), &["names"]).with_temp_dir(directory);
        let runtime = TestRuntime::new();
        let proxies = [(); 3].map(|()| BrokerProxy::without_target(&runtime));
        proxies[2].set_target(Some(servers.namesrv_addresses[0]));
        for (index, name) in BROKERS[..brokers].iter().enumerate() {
            let advertise = format!("--advertise={}", proxies[index].address);
            servers.add_broker(servers.broker_options(name, &[&advertise, "--busy-poll-us=0"]));
            proxies[index].set_target(Some(servers.broker_at(index).address()));
        }
        let client = runtime.block_on(servers.client());
        let producer = client.producer("test").timeout(WAIT_TIMEOUT).idempotent(true);
        let producer = runtime.block_on(producer.build()).unwrap();
        let probe = Arc::new(Mutex::new(LatencyProbe {
            responded_at: Instant::now(),
            stalled_at: None,
            decaying_peak_latency: Duration::ZERO,
        }));
        ProxiedCluster { client, producer, proxies, probe, runtime, servers: Mutex::new(servers) }
    }

    /// Starts the cluster that plans share, with both brokers and the latency probe.
    pub(crate) fn start_shared() -> ProxiedCluster {
        let cluster = ProxiedCluster::start(BROKERS.len());
        let queues = cluster.runtime.block_on(cluster.create_topic("probe", BROKERS.len(), 2));
        let producer = cluster.producer.clone();
        let probe = Arc::clone(&cluster.probe);
        cluster.runtime.spawn(async move {
            loop {
                let messages = queues.iter().map(|it| Message::new("probe", "?").queue(it.clone()));
                send_all(&producer, messages.collect::<Vec<_>>()).await;
                probe.lock().unwrap().record_response();
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        });
        cluster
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
        self.proxies.iter().for_each(|proxy| proxy.attach_link(client, link));
        self.proxies[2].address.to_string()
    }

    pub(crate) fn kill_broker(&self) {
        self.proxies[0].set_target(None);
        self.servers.lock().unwrap().kill_broker(0);
    }

    pub(crate) fn restart_broker(&self) {
        let mut servers = self.servers.lock().unwrap();
        servers.restart(0);
        self.proxies[0].set_target(Some(servers.broker().address()));
    }

    /// Creates an application's consumer group, and its input topics with the first messages.
    pub(crate) fn create_group_and_input_topics(&self, name: &str, plan: &AppPlan) -> InputTopics {
        if plan.kind == AppKind::Sender {
            return InputTopics::default();
        }
        self.runtime.block_on(async {
            let second = Duration::from_secs(1);
            let group = GroupSpec::new(name);
            let group = if plan.has_defaults {
                group
            } else {
                group.retry_pauses([second]).shortest_invisible(second)
            };
            until_ok(name, async || self.client.admin().create_group(group.clone()).await).await;
            let mut queues = self.create_topic(name, plan.brokers, plan.queues).await;
            let count = queues.len();
            if matches!(
                plan.rollout,
                SubscriptionRollout::AddTopic | SubscriptionRollout::DropTopic
            ) {
                queues.extend(
                    self.create_topic(&second_topic(name), plan.brokers, plan.queues).await,
                );
            }
            let mut input = InputTopics { queues, ..InputTopics::default() };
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
        self.runtime.block_on(self.send_input(input, count));
    }

    async fn send_input(&self, input: &mut InputTopics, count: usize) {
        let first = input.positions.len() - input.unsent_for_second_instance.len();
        let receipts =
            send_all(&self.producer, input.unsent_for_second_instance.drain(..count)).await;
        for (position, receipt) in input.positions[first..].iter_mut().zip(receipts) {
            position.offset = receipt.offset;
        }
    }

    pub(crate) fn create_output_topic(&self, name: &str, plan: &AppPlan) -> Vec<Queue> {
        if plan.output == HandlerSendMode::None {
            return Vec::new();
        }
        self.runtime.block_on(self.create_topic(&output_topic(name), plan.brokers, plan.queues))
    }

    async fn create_topic(&self, name: &str, brokers: usize, queues: u32) -> Vec<Queue> {
        let spec = TopicSpec::new(name).queues(queues).message_type(MessageType::Unspecified);
        let spec = if brokers == 1 { spec.on_broker(BROKERS[0]) } else { spec };
        until_ok(name, async || self.client.admin().create_topic(spec.clone()).await).await;
        until_ok(name, async || match self.producer.queues(name).await {
            Ok(found) if found.len() == brokers * queues as usize => Ok(found),
            other => Err(format!("{other:?}")),
        })
        .await
    }

    /// The committed offset of each queue.
    pub(crate) fn committed_offsets(&self, group: &str, queues: &[Queue]) -> Vec<u64> {
        let query = until_ok(group, async || self.client.admin().lag(group).await);
        let lags = self.runtime.block_on(query);
        let committed = |queue| lags.iter().find(|it| &it.queue == queue)?.committed;
        queues.iter().map(|queue| committed(queue).unwrap_or(0)).collect()
    }

    /// The numbers of the messages in each queue.
    pub(crate) fn stored_numbers(&self, queues: &[Queue]) -> Vec<Vec<u64>> {
        let read = async |queue: &Queue| {
            let reader = self.client.group_access("test");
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
        let stored = |queue| self.runtime.block_on(until_ok("output", async || read(queue).await));
        queues.iter().map(stored).collect()
    }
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
