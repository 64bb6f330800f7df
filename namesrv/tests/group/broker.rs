//! A broker of the set `s` that follows "The controller" in PROTOCOL.md, and stores nothing. One
//! thread for each name server speaks with it.

use super::client::{Client, Entry};
use super::{PATIENCE, Servers, until};
use ringmq_schema::controller::{
    ChangeInSync, ChangeInSyncArgs, PromiseEpoch, PromiseEpochArgs, RegisterReplica,
    RegisterReplicaArgs, ReportReplica, ReportReplicaArgs, SetEntry, ShardLog, StepDown,
    StepDownArgs, WatchSet, WatchSetArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const BEAT: Duration = Duration::from_millis(100);

/// What a broker has on its disk, and what it knows.
#[derive(Debug, Clone, Default)]
pub struct State {
    pub number: u32,
    pub id: u64,
    pub run: u64,
    pub claims: bool,
    pub cluster: Option<&'static str>,
    /// Is added to its port.
    pub moved: u32,
    pub log_epoch: u32,
    pub end: u64,
    pub crashed: bool,
    pub promised: u32,
    /// The epoch in which it leads.
    pub leads: u32,
    pub alone: bool,
    /// The newest entry that it has seen.
    pub entry: Entry,
    /// Name servers that it cannot reach.
    pub cut_off: BTreeSet<String>,
    pub refusals: Vec<String>,
    pub stopped: bool,
}

impl State {
    fn shards(&self) -> [ShardLog; 1] {
        [ShardLog::new(self.end, self.log_epoch)]
    }

    /// Takes an entry. Returns whether it has to promise.
    fn learn(&mut self, entry: Entry) -> bool {
        if entry.group == self.entry.group && entry.change < self.entry.change {
            return false;
        }
        self.entry = entry;
        let Entry { epoch, electing, master, master_run, everyone, .. } = self.entry;
        if electing > 0 {
            if !everyone && !self.entry.in_sync().contains(&self.number) {
                return false;
            }
            if electing >= self.promised {
                (self.promised, self.leads) = (electing, 0);
                return true;
            }
        } else if (master, master_run) == (self.number, self.run) {
            if epoch > self.leads {
                // The first unit of the epoch.
                (self.leads, self.log_epoch, self.end) = (epoch, epoch, self.end + 1);
            }
        } else if master_run > 0 && epoch >= self.leads {
            // It copies the log of the master at once.
            (self.leads, self.log_epoch) = (0, epoch);
        }
        false
    }
}

/// A broker with messages of its own. Number 0 would lead without a controller.
pub fn disk(number: u32) -> State {
    let (id, run) = (u64::from(number) + 10, 100 * u64::from(number) + 1);
    State { number, id, run, claims: number == 0, log_epoch: 1, end: 50, ..State::default() }
}

/// Starts the brokers 0 to `count - 1`, and waits until 0 leads and all are in sync.
pub fn brokers(servers: &Servers, count: u32) -> Vec<Broker> {
    let mut all = vec![Broker::start(servers.addresses.values(), disk(0))];
    all[0].leads_after(0);
    all.extend((1..count).map(|number| Broker::start(servers.addresses.values(), disk(number))));
    until("all are in sync", || {
        let entry = all[0].state().entry.clone();
        (entry.in_sync().len() == count as usize).then_some(())
    });
    all
}

pub struct Broker {
    state: Arc<Mutex<State>>,
    threads: Vec<JoinHandle<()>>,
}

impl Broker {
    pub fn start<'a>(servers: impl IntoIterator<Item = &'a String>, disk: State) -> Broker {
        let state = Arc::new(Mutex::new(State { stopped: false, ..disk }));
        let serve = |address: &String| {
            let (address, state) = (address.clone(), state.clone());
            std::thread::spawn(move || {
                while !state.lock().unwrap().stopped {
                    // A server that is gone comes back.
                    let _ = speak(&address, &state);
                    std::thread::sleep(BEAT / 2);
                }
            })
        };
        let threads = servers.into_iter().map(serve).collect();
        Broker { state, threads }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Waits until it leads an epoch above this one, and returns it.
    #[track_caller]
    pub fn leads_after(&self, epoch: u32) -> u32 {
        until("the broker leads", || Some(self.state().leads).filter(|leads| *leads > epoch))
    }

    /// Ends it as `kill -9` would, and returns its disk.
    pub fn kill(mut self) -> State {
        self.stop();
        let State { number, id, run, claims, log_epoch, end, promised, .. } = self.state().clone();
        let run = run + 1;
        State { number, id, run, claims, log_epoch, end, promised, ..State::default() }
    }

    fn stop(&mut self) {
        if let Ok(mut state) = self.state.lock() {
            state.stopped = true;
        }
        for thread in self.threads.drain(..) {
            // It panics with the test.
            let _ = thread.join();
        }
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Speaks with one name server until the connection ends.
fn speak(address: &str, state: &Mutex<State>) -> io::Result<()> {
    let is_over = || {
        let state = state.lock().unwrap();
        state.stopped || state.cut_off.contains(address)
    };
    if is_over() {
        return Ok(());
    }
    let mut client = Client::connect(address)?;
    register(&mut client, &state.lock().unwrap())?;
    let mut beaten = Instant::now();
    let mut seen = 0;
    while !is_over() {
        if beaten.elapsed() >= BEAT {
            beaten = Instant::now();
            beat(&mut client, &state.lock().unwrap())?;
        }
        let Some((opcode, _, status, table)) = client.receive(BEAT / 4)? else { continue };
        if status != Status::Ok {
            state.lock().unwrap().refusals.push(super::client::message(&table));
            // The entry says what holds now.
            if opcode == Opcode::ReportReplica || opcode == Opcode::RegisterReplica {
                register(&mut client, &state.lock().unwrap())?;
            }
        }
        if status == Status::Ok && opcode != Opcode::ReportReplica {
            let entry = Entry::new(&frame::read_table::<SetEntry<'_>>(&table).unwrap());
            seen = seen.max(entry.change);
            let mut state = state.lock().unwrap();
            if state.learn(entry) {
                promise(&mut client, &state)?;
            }
        }
        if matches!(opcode, Opcode::RegisterReplica | Opcode::WatchSet) {
            client.send(Opcode::WatchSet, |fbb| {
                let set = Some(fbb.create_string("s"));
                WatchSet::create(fbb, &WatchSetArgs { set, after: seen, wait_ms: 500 })
            })?;
        }
    }
    Ok(())
}

/// Registers, without waiting for the answer.
pub fn register(client: &mut Client, state: &State) -> io::Result<u64> {
    client.send(Opcode::RegisterReplica, |fbb| {
        let set = Some(fbb.create_string("s"));
        let address =
            Some(fbb.create_string(&format!("127.0.0.1:{}", 1 + state.number + state.moved)));
        let cluster = state.cluster.map(|cluster| fbb.create_string(cluster));
        let shards = Some(fbb.create_vector(&state.shards()));
        let State { number: replica, id, run, promised, leads, claims, .. } = *state;
        let known =
            RegisterReplicaArgs { set, address, shards, replica, id, run, ..Default::default() };
        RegisterReplica::create(
            fbb,
            &RegisterReplicaArgs { promised, leads, claims, cluster, ..known },
        )
    })
}

/// Registers, and waits for the response.
pub fn registered(client: &mut Client, state: &State) -> Result<Entry, String> {
    register(client, state).unwrap();
    match client.receive(PATIENCE).unwrap().unwrap() {
        (_, _, Status::Ok, table) => {
            Ok(Entry::new(&frame::read_table::<SetEntry<'_>>(&table).unwrap()))
        }
        (_, _, status, table) => Err(format!("{status}: {}", super::client::message(&table))),
    }
}

fn beat(client: &mut Client, state: &State) -> io::Result<()> {
    let State { number: replica, id, run, leads, alone, .. } = *state;
    let in_sync = state.entry.in_sync();
    client.send(Opcode::ReportReplica, |fbb| {
        let set = Some(fbb.create_string("s"));
        let shards = Some(fbb.create_vector(&state.shards()));
        let reached = (leads > 0).then(|| fbb.create_vector(&in_sync));
        let known =
            ReportReplicaArgs { set, shards, reached, replica, id, run, ..Default::default() };
        ReportReplica::create(fbb, &ReportReplicaArgs { leads, alone, ..known })
    })?;
    let Entry { epoch, version, electing, ref replicas, .. } = state.entry;
    if leads != epoch || leads == 0 || electing > 0 {
        return Ok(());
    }
    // Everybody who registered is in sync as soon as it is asked for.
    if let Some((replica, (id, ..))) = replicas.iter().find(|(_, (_, in_sync, _))| !in_sync) {
        client.send(Opcode::ChangeInSync, |fbb| {
            let (set, replica, id) = (Some(fbb.create_string("s")), *replica, *id);
            ChangeInSync::create(
                fbb,
                &ChangeInSyncArgs { set, epoch, version, replica, id, add: true, min_in_sync: 0 },
            )
        })?;
    }
    Ok(())
}

fn promise(client: &mut Client, state: &State) -> io::Result<u64> {
    client.send(Opcode::PromiseEpoch, |fbb| {
        let set = Some(fbb.create_string("s"));
        let shards = Some(fbb.create_vector(&state.shards()));
        let State { number: replica, id, crashed, promised: epoch, .. } = *state;
        PromiseEpoch::create(
            fbb,
            &PromiseEpochArgs { set, epoch, replica, id, shards, crashed, ..Default::default() },
        )
    })
}

/// Asks for another master, as a broker does that stops.
pub fn step_down(address: &str, state: &State) -> Result<Entry, String> {
    Client::connect(address).unwrap().entry(Opcode::StepDown, |fbb| {
        let (set, replica) = (Some(fbb.create_string("s")), state.number);
        let Entry { epoch, version, .. } = state.entry;
        StepDown::create(fbb, &StepDownArgs { set, epoch, version, replica })
    })
}
