//! The cluster grows from one replica set to three and shrinks to one, under the traffic of all protocols
//! and of Rust clients. In each step of a move, a master is killed or cut off from all other brokers.
//!
//! `RINGMQ_MOVE_FAULTS` is the number of faults; 18 are one of each kind in each step. With up to
//! three, the cluster only shrinks, from two replica sets to one.

use super::session::PASSWORD;
use super::{HEALING, run_on, start_with, traffic_needed};
use ringmq::{Filter, MoveStage, Queue, TopicSpec};
use ringmq_schema::frame::{Frame, read_table};
use ringmq_schema::moves::{AcceptMove, Import, ImportRun, Stage};
use ringmq_schema::opcode::Opcode;
use ringmq_tests::chaos::{self, Traffic};
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::proxy::Proxy;
use ringmq_tests::replica_set::{ReplicaSet, SETS, Server};
use ringmq_tests::{rounds, say};
use std::collections::{BTreeMap, VecDeque};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Longer than a freeze and a master's lease.
const OUTAGE: Duration = Duration::from_secs(3);
const GATEWAYS: [Server; 2] = [Server::Gateway(0), Server::Gateway(1)];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Freeze,
    Open,
    Copy,
    Tail,
    Reserve,
    Release,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillSource,
    KillTarget,
    Partition,
}

impl Step {
    const ALL: [Step; 6] =
        [Step::Freeze, Step::Open, Step::Copy, Step::Tail, Step::Reserve, Step::Release];

    /// The step to which a request of the source belongs.
    fn of(frame: &Frame<'_>) -> Option<Step> {
        match frame.header.opcode()? {
            Opcode::AcceptMove => {
                match read_table::<AcceptMove<'_>>(frame.table).ok()?.entry().stage() {
                    Stage::Copying => Some(Step::Reserve),
                    _ => Some(Step::Open),
                }
            }
            Opcode::ImportRun => match read_table::<ImportRun<'_>>(frame.table).ok()?.kind() {
                Import::Copy => Some(Step::Copy),
                Import::State => Some(Step::Freeze),
                Import::Tail | Import::Timers => Some(Step::Tail),
                _ => None,
            },
            _ => None,
        }
    }
}

struct Operator<'a> {
    set: &'a mut ReplicaSet,
    /// In front of each replica.
    proxies: &'a [Proxy],
    faults: VecDeque<(Step, Fault)>,
    /// What a group has committed.
    committed: BTreeMap<Queue, u64>,
    moves: usize,
    /// How many replica sets were started.
    sets: usize,
}

impl Operator<'_> {
    fn ask<T>(&mut self, what: &str, work: impl AsyncFn(ringmq::Admin) -> ringmq::Result<T>) -> T {
        self.set.wait(what, |set| {
            set.runtime.block_on(work(set.client().admin())).map_err(|it| it.to_string())
        })
    }

    /// Retires a broker in favour of another or, without names, rebalances.
    fn carry_out(&mut self, retired: Option<(&str, &str)>) {
        loop {
            self.set_trap();
            let planned = self.ask("the plan is begun", async |admin| {
                let plan = match retired {
                    Some((broker, to)) => admin.plan_retirement(broker, &[to]).await?,
                    None => admin.plan_rebalance(&[]).await?,
                };
                admin.begin_moves(&plan).await.map(|()| plan.moves.len())
            });
            self.moves += planned;
            self.watch();
            if planned == 0 || retired.is_none() {
                return;
            }
        }
    }

    fn set_trap(&self) {
        let step = self.faults.front().map(|(step, _)| *step);
        self.proxies
            .iter()
            .for_each(|it| it.cut_at(move |frame| step.is_some() && Step::of(frame) == step));
    }

    fn watch(&mut self) {
        let (admin, mut begun) = (self.set.client().admin(), Instant::now());
        loop {
            self.set.supervise();
            let online = SETS.iter().take(self.sets);
            let listed: Result<Vec<_>, _> =
                online.map(|it| self.set.runtime.block_on(admin.moves_of(it))).collect();
            let listed = listed.map(|all| all.concat());
            assert!(begun.elapsed() < HEALING, "the moves do not end: {listed:?}");
            let is_next = |step| self.faults.front().is_some_and(|it| it.0 == step);
            let mut releasing = listed
                .iter()
                .flatten()
                .filter(|it| it.stage == MoveStage::Switching && it.waits_for.is_some());
            let struck = match releasing.next().filter(|_| is_next(Step::Release)) {
                Some(one) => self.master(&one.to).map(|target| (one.from.clone(), target)),
                None => {
                    self.proxies.iter().enumerate().find_map(|(at, it)| Some((it.cut_by()?, at)))
                }
            };
            if let Some((source, target)) = struck {
                self.strike(&source, target);
                begun = Instant::now();
            } else if listed.is_ok_and(|all| all.is_empty()) {
                return self.commit();
            }
            sleep(Duration::from_millis(50));
        }
    }

    fn master(&self, name: &str) -> Option<usize> {
        let brokers = self.set.runtime.block_on(self.set.client().admin().brokers()).ok()?;
        let master = brokers.iter().find(|it| it.broker == name && it.broker_id == 0)?;
        self.proxies.iter().position(|it| it.address.to_string() == master.address)
    }

    fn strike(&mut self, source: &str, target: usize) {
        let Some((source, (step, fault))) = self.master(source).zip(self.faults.front().copied())
        else {
            return;
        };
        eprintln!("[test] {fault:?} in step {step:?}, from replica {source} to {target}");
        self.faults.pop_front();
        self.proxies.iter().for_each(|it| it.cut_at(|_| false));
        let victim =
            Server::Replica(if matches!(fault, Fault::KillSource) { source } else { target });
        if !matches!(fault, Fault::Partition) {
            self.set.kill(&[victim]);
        }
        for (at, proxy) in self.proxies.iter().enumerate() {
            proxy.cut(at == target && matches!(fault, Fault::Partition));
        }
        sleep(OUTAGE);
        self.proxies[target].cut(false);
        self.set.start(victim);
        self.commit();
        self.set_trap();
    }

    /// Checks that no offset of a group has gone back, and commits the ends of the queues.
    fn commit(&mut self) {
        let group = self.set.client().group_access("auditor");
        for stats in
            self.ask("the queues are listed", async |admin| admin.topic_stats("ordered").await)
        {
            let found =
                self.ask("the offset is read", async |_| group.committed(&stats.queue).await);
            assert!(
                found >= self.committed.get(&stats.queue).copied(),
                "{} went back",
                stats.queue
            );
            self.ask("it is committed", async |_| {
                group.commit(&stats.queue, stats.max_offset).await
            });
            self.committed.insert(stats.queue, stats.max_offset);
        }
    }

    fn device(&mut self, client: &str) -> Mqtt {
        let address = self.set.address(GATEWAYS[0]);
        let address = std::net::SocketAddr::new(address.ip(), 1883);
        self.set.wait("a device connects", |_| {
            std::net::TcpStream::connect(address).map_err(|it| it.to_string())?;
            let mut device = Mqtt::open(address, Version::V5_0);
            let code = device.greet(client, Some(("root", PASSWORD)));
            (code == 0).then_some(device).ok_or(format!("code {code}"))
        })
    }
}

#[test]
fn a_cluster_grows_and_shrinks_through_faults_and_loses_nothing() {
    let (folder, [a, b, _]) = (tempfile::tempdir().unwrap(), SETS);
    let mut set = ReplicaSet::with_spare_set(folder.path());
    let replicas: Vec<Server> = (0..9).map(Server::Replica).collect();
    let network = ringmq_tests::runtime::Runtime::new();
    let proxies: Vec<Proxy> =
        replicas.iter().map(|it| Proxy::new(&network, set.address(*it))).collect();
    for (replica, proxy) in replicas.iter().zip(&proxies) {
        set.add_flags(
            *replica,
            &[&format!("--advertise={}", proxy.address), "--move-release=1s", "--max-moves=16"],
        );
    }
    let kinds = [Fault::KillSource, Fault::Partition, Fault::KillTarget];
    let count = rounds("RINGMQ_MOVE_FAULTS", 3, 18) as usize;
    let faults = (0..count).map(|n| (Step::ALL[n % 6], kinds[(n + n / 6) % 3])).collect();
    let verdict = run_on(start_with(set), 1, None, HEALING, |set, _, _| {
        let (traffic, begun) = (Traffic::start(set), Instant::now());
        // It never finishes a message, so moves wait for it.
        let slow = set.client().push_consumer("slow").subscribe("plain", Filter::all());
        let _slow = set
            .runtime
            .block_on(slow.listen(|_| std::future::pending::<Result<(), String>>()))
            .unwrap();
        let (committed, none) = Default::default();
        let mut operator =
            Operator { set, proxies: &proxies, faults: none, committed, moves: 0, sets: 2 };
        operator.ask("a topic", async |admin| {
            admin.create_topic(TopicSpec::new("lamp").queues(1)).await
        });
        operator.device("lamp").retain("lamp", b"on");
        traffic.wait_for_more(operator.set);
        let retired = if count > kinds.len() {
            operator.carry_out(Some((b, a)));
            replicas[6..].iter().for_each(|it| operator.set.start(*it));
            operator.sets = 3;
            &SETS[..2]
        } else {
            &SETS[..1]
        };
        operator.faults = faults;
        for cycle in 0.. {
            for broker in &SETS[..operator.sets] {
                operator.ask("it is in service", async |admin| admin.undrain(broker).await);
            }
            operator.carry_out(None);
            for broker in retired {
                operator.carry_out(Some((broker, SETS[retired.len()])));
            }
            if operator.faults.is_empty() {
                break;
            }
            assert!(cycle < count, "no move reached {:?}", operator.faults[0]);
        }
        operator.set.kill(&[&replicas[..3 * retired.len()], &GATEWAYS].concat());
        for broker in retired {
            operator.ask("it is forgotten", async |admin| admin.forget_broker(broker).await);
        }
        GATEWAYS.iter().for_each(|it| operator.set.start(*it));
        let mut device = operator.device("panel");
        device.subscribe("lamp", 1);
        assert_eq!(device.arrived().unwrap().body, b"on");
        operator.commit();
        traffic.wait_for_more(operator.set);
        let verdict = chaos::verdict(operator.set, &traffic, true, HEALING);
        assert!(verdict.is_clean(), "{}", verdict.describe());
        say(format_args!(
            "moves: {} queues, {count} faults, {} messages of Rust clients",
            operator.moves, verdict.acknowledged
        ));
        traffic_needed(begun.elapsed())
    });
    say(format_args!("moves: {verdict}"));
    assert!(verdict.kinds().is_empty(), "{verdict}");
}
