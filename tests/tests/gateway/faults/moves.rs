//! The cluster grows from one replica set to three and shrinks to one, under the traffic of all protocols
//! and of Rust clients. In each step of a move, a master is killed or cut off from all other brokers.
//!
//! `TEST_SCALE=6` gives 18 faults, one of each kind in each step. With the default of
//! three, the cluster only shrinks, from two replica sets to one.

use super::session::{BROKERS, PASSWORD};
use super::{
    RECOVERY_TIMEOUT, cluster_with_gateways, required_messages, run_on_cluster, start_cluster,
};
use ringmq::{Filter, MoveStage, Queue, TopicSpec};
use ringmq_schema::frame::{Frame, read_table};
use ringmq_schema::moves::{AcceptMove, Import, ImportRun, Stage};
use ringmq_schema::opcode::Opcode;
use ringmq_test_kit::partition::BrokerPartition;
use ringmq_test_kit::{Cluster, TestServer, kill_together};
use ringmq_test_support::extent::scaled;
use ringmq_test_support::settings::SeedSettings;
use ringmq_tests::chaos::{self, ChaosTraffic};
use ringmq_tests::mqtt::{MqttTestClient, Version};
use ringmq_tests::{print_uncaptured, serialize_tests};
use std::collections::{BTreeMap, VecDeque};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The length of each fault: longer than a move's freeze and a master's lease.
const OUTAGE: Duration = Duration::from_secs(3);
/// The last one is the spare, which starts when the cluster grows.
const REPLICA_SETS: [&str; 3] = [BROKERS[0], BROKERS[1], "broker-c"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueMoveStep {
    Freeze,
    Open,
    Copy,
    Tail,
    Reserve,
    Release,
}

#[derive(Debug, Clone, Copy)]
enum MoveFault {
    KillSource,
    KillTarget,
    Partition,
}

impl QueueMoveStep {
    const ALL: [QueueMoveStep; 6] = [
        QueueMoveStep::Freeze,
        QueueMoveStep::Open,
        QueueMoveStep::Copy,
        QueueMoveStep::Tail,
        QueueMoveStep::Reserve,
        QueueMoveStep::Release,
    ];

    /// The step to which a request from the source broker belongs.
    fn from_frame(frame: &Frame<'_>) -> Option<QueueMoveStep> {
        match frame.header.opcode()? {
            Opcode::AcceptMove => {
                match read_table::<AcceptMove<'_>>(frame.table).ok()?.entry().stage() {
                    Stage::Copying => Some(QueueMoveStep::Reserve),
                    _ => Some(QueueMoveStep::Open),
                }
            }
            Opcode::ImportRun => match read_table::<ImportRun<'_>>(frame.table).ok()?.kind() {
                Import::Copy => Some(QueueMoveStep::Copy),
                Import::State => Some(QueueMoveStep::Freeze),
                Import::Tail | Import::Timers => Some(QueueMoveStep::Tail),
                _ => None,
            },
            _ => None,
        }
    }
}

struct QueueMoveFaultDriver<'a> {
    set: &'a Cluster,
    faults_to_inject: VecDeque<(QueueMoveStep, MoveFault)>,
    /// The offsets that the group `auditor` has committed.
    committed_offsets: BTreeMap<Queue, u64>,
    moves: usize,
    /// How many replica sets were started.
    started_replica_sets: usize,
}

impl<'a> QueueMoveFaultDriver<'a> {
    fn partitions(&self) -> impl Iterator<Item = &BrokerPartition> {
        self.set.brokers().map(|replica| replica.proxy().partition())
    }

    fn retry_admin<T>(
        &self,
        what: &str,
        work: impl AsyncFn(ringmq::Admin) -> ringmq::Result<T>,
    ) -> T {
        self.set.supervise_until(what, || {
            self.set.block_on(work(self.set.client().admin())).map_err(|it| it.to_string())
        })
    }

    /// Retires a broker in favour of another or, without names, rebalances.
    fn retire_or_rebalance(&mut self, retire_from_to: Option<(&str, &str)>) {
        loop {
            self.arm_next_fault();
            let planned = self.retry_admin("the plan is begun", async |admin| {
                let plan = match retire_from_to {
                    Some((broker, to)) => admin.plan_retirement(broker, &[to]).await?,
                    None => admin.plan_rebalance(&[]).await?,
                };
                admin.begin_moves(&plan).await.map(|()| plan.moves.len())
            });
            self.moves += planned;
            self.wait_for_moves();
            if planned == 0 || retire_from_to.is_none() {
                return;
            }
        }
    }

    fn arm_next_fault(&self) {
        let step = self.faults_to_inject.front().map(|(step, _)| *step);
        self.partitions().for_each(|it| {
            it.start_before_request(move |frame| {
                step.is_some() && QueueMoveStep::from_frame(frame) == step
            })
        });
    }

    fn wait_for_moves(&mut self) {
        let admin = self.set.client().admin();
        let mut started = Instant::now();
        loop {
            self.set.restart_exited_servers();
            let online = REPLICA_SETS.iter().take(self.started_replica_sets);
            let listed: Result<Vec<_>, _> =
                online.map(|it| self.set.block_on(admin.moves_of(it))).collect();
            let listed = listed.map(|all| all.concat());
            assert!(started.elapsed() < RECOVERY_TIMEOUT, "the moves do not end: {listed:?}");
            let is_next = |step| self.faults_to_inject.front().is_some_and(|it| it.0 == step);
            let mut releasing = listed
                .iter()
                .flatten()
                .filter(|it| it.stage == MoveStage::Switching && it.waits_for.is_some());
            let triggered = match releasing.next().filter(|_| is_next(QueueMoveStep::Release)) {
                Some(one) => self.master(&one.to).map(|target| (one.from.clone(), target)),
                None => self
                    .set
                    .brokers()
                    .find_map(|it| Some((it.proxy().partition().triggered_by()?, it))),
            };
            if let Some((source, target)) = triggered {
                self.inject_fault(&source, target);
                started = Instant::now();
            } else if listed.is_ok_and(|all| all.is_empty()) {
                return self.check_and_commit_offsets();
            }
            sleep(Duration::from_millis(50));
        }
    }

    fn master(&self, name: &str) -> Option<&'a TestServer> {
        let brokers = self.set.block_on(self.set.client().admin().brokers()).ok()?;
        let master = brokers.iter().find(|it| it.broker == name && it.broker_id == 0)?;
        self.set.brokers().find(|it| it.advertised_address().to_string() == master.address)
    }

    fn inject_fault(&mut self, source: &str, target: &TestServer) {
        let Some((source, (step, fault))) =
            self.master(source).zip(self.faults_to_inject.front().copied())
        else {
            return;
        };
        eprintln!("[test] {fault:?} in step {step:?}, from {} to {}", source.name(), target.name());
        self.faults_to_inject.pop_front();
        self.partitions().for_each(|it| it.start_before_request(|_| false));
        let victim = if matches!(fault, MoveFault::KillSource) { source } else { target };
        let is_partition = matches!(fault, MoveFault::Partition);
        if !is_partition {
            victim.kill();
        }
        for replica in self.set.brokers() {
            replica.proxy().partition().set(is_partition && replica.name() == target.name());
        }
        sleep(OUTAGE);
        target.proxy().partition().set(false);
        victim.spawn_or_thaw();
        self.check_and_commit_offsets();
        self.arm_next_fault();
    }

    /// Checks that no offset of a group has moved backwards, and commits the ends of the queues.
    fn check_and_commit_offsets(&mut self) {
        let group = self.set.client().group_access("auditor");
        for stats in self
            .retry_admin("the queues are listed", async |admin| admin.topic_stats("ordered").await)
        {
            let found = self
                .retry_admin("the offset is read", async |_| group.committed(&stats.queue).await);
            assert!(
                found >= self.committed_offsets.get(&stats.queue).copied(),
                "{} went back",
                stats.queue
            );
            self.retry_admin("it is committed", async |_| {
                group.commit(&stats.queue, stats.max_offset).await
            });
            self.committed_offsets.insert(stats.queue, stats.max_offset);
        }
    }

    fn connect_mqtt(&self, client: &str) -> MqttTestClient {
        let address = std::net::SocketAddr::new(self.set.gateway().address().ip(), 1883);
        self.set.supervise_until("a device connects", || {
            std::net::TcpStream::connect(address).map_err(|it| it.to_string())?;
            let mut device = MqttTestClient::open(address, Version::V5_0);
            let code = device.handshake_connack_code(client, Some(("root", PASSWORD)));
            (code == 0).then_some(device).ok_or(format!("code {code}"))
        })
    }
}

#[test]
fn a_cluster_grows_and_shrinks_through_faults_and_loses_nothing() {
    let _serial = serialize_tests();
    let [a, b, spare] = REPLICA_SETS;
    let builder = cluster_with_gateways(SeedSettings::Tuned, [3, 3]).proxies();
    let mut cluster = start_cluster(builder.broker_flags(&["--move-release=1s", "--max-moves=16"]));
    (0..3).for_each(|_| _ = cluster.define_replica(spare, &[]));
    let kinds = [MoveFault::KillSource, MoveFault::Partition, MoveFault::KillTarget];
    let count = scaled(3).min(18) as usize;
    let faults = (0..count).map(|n| (QueueMoveStep::ALL[n % 6], kinds[(n + n / 6) % 3])).collect();
    let verdict = run_on_cluster(&cluster, 1, None, RECOVERY_TIMEOUT, |set, _, _| {
        let traffic = ChaosTraffic::start(set);
        let started = Instant::now();
        // This consumer never finishes a message, so moves wait for it.
        let slow = set.client().push_consumer("slow").subscribe("plain", Filter::all());
        let _slow =
            set.block_on(slow.listen(|_| std::future::pending::<Result<(), String>>())).unwrap();
        let (committed, none) = Default::default();
        let mut operator = QueueMoveFaultDriver {
            set,
            faults_to_inject: none,
            committed_offsets: committed,
            moves: 0,
            started_replica_sets: 2,
        };
        operator.retry_admin("a topic", async |admin| {
            admin.create_topic(TopicSpec::new("lamp").queues(1)).await
        });
        operator.connect_mqtt("lamp").publish_retained("lamp", b"on");
        traffic.wait_for_more_acks(set);
        let retired = if count > kinds.len() {
            operator.retire_or_rebalance(Some((b, a)));
            set.replicas(spare).iter().for_each(TestServer::spawn);
            operator.started_replica_sets = 3;
            &REPLICA_SETS[..2]
        } else {
            &REPLICA_SETS[..1]
        };
        operator.faults_to_inject = faults;
        for cycle in 0.. {
            for broker in &REPLICA_SETS[..operator.started_replica_sets] {
                operator.retry_admin("it is in service", async |admin| admin.undrain(broker).await);
            }
            operator.retire_or_rebalance(None);
            for broker in retired {
                operator.retire_or_rebalance(Some((broker, REPLICA_SETS[retired.len()])));
            }
            if operator.faults_to_inject.is_empty() {
                break;
            }
            assert!(cycle < count, "no move reached {:?}", operator.faults_to_inject[0]);
        }
        kill_together(retired.iter().flat_map(|it| set.replicas(it)).chain(set.gateways()));
        for broker in retired {
            operator
                .retry_admin("it is forgotten", async |admin| admin.forget_broker(broker).await);
        }
        set.gateways().iter().for_each(TestServer::spawn);
        let mut device = operator.connect_mqtt("panel");
        device.subscribe("lamp", 1);
        assert_eq!(device.next_message().unwrap().body, b"on");
        operator.check_and_commit_offsets();
        traffic.wait_for_more_acks(set);
        let verdict = chaos::verify_traffic(set, &traffic, true, RECOVERY_TIMEOUT);
        assert!(verdict.is_clean(), "{}", verdict.describe());
        print_uncaptured(format_args!(
            "moves: {} queues, {count} faults, {} messages of Rust clients",
            operator.moves, verdict.acknowledged
        ));
        required_messages(started.elapsed())
    });
    print_uncaptured(format_args!("moves: {verdict}"));
    assert!(verdict.finding_kinds().is_empty(), "{verdict}");
}
