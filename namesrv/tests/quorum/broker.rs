//! A fake broker of the replica set `s` that follows "The controller" in PROTOCOL.md, and stores
//! nothing. It has one thread for each name server.

use super::client::{ControllerTestClient, DecodedSetEntry, decode_entry};
use super::{TestQuorum, WAIT_TIMEOUT, wait_until};
use ringmq_schema::controller::{
    ChangeInSync, ChangeInSyncArgs, PromiseEpoch, PromiseEpochArgs, RegisterReplica,
    RegisterReplicaArgs, ReportReplica, ReportReplicaArgs, ShardLog, StepDown, StepDownArgs,
    WatchSet, WatchSetArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// The simulated disk and memory of a fake broker.
#[derive(Debug, Clone, Default)]
pub struct FakeBrokerState {
    pub replica_number: u32,
    pub disk_id: u64,
    pub incarnation: u64,
    pub claims_master: bool,
    pub cluster: Option<&'static str>,
    /// Added to the advertised port, to simulate a new address.
    pub port_offset: u32,
    pub log_epoch: u32,
    pub log_end: u64,
    pub crashed: bool,
    pub promised_epoch: u32,
    /// The epoch in which the broker is master; 0: none.
    pub master_epoch: u32,
    pub began_without_controller: bool,
    /// The newest entry that the broker has seen.
    pub newest_entry: DecodedSetEntry,
    /// Name servers that the broker cannot reach.
    pub unreachable_name_servers: BTreeSet<String>,
    pub errors: Vec<String>,
    pub stopped: bool,
}

impl FakeBrokerState {
    fn shards(&self) -> [ShardLog; 1] {
        [ShardLog::new(self.log_end, self.log_epoch)]
    }

    /// Applies an entry from the controller. Returns whether the broker must send a promise.
    fn apply_entry_needs_promise(&mut self, entry: DecodedSetEntry) -> bool {
        if entry.group == self.newest_entry.group
            && entry.change_number < self.newest_entry.change_number
        {
            return false;
        }
        self.newest_entry = entry;
        let DecodedSetEntry { epoch, electing_epoch, master, master_incarnation, everyone, .. } =
            self.newest_entry;
        if electing_epoch > 0 {
            if !everyone && !self.newest_entry.in_sync().contains(&self.replica_number) {
                return false;
            }
            if electing_epoch >= self.promised_epoch {
                (self.promised_epoch, self.master_epoch) = (electing_epoch, 0);
                return true;
            }
        } else if (master, master_incarnation) == (self.replica_number, self.incarnation) {
            if epoch > self.master_epoch {
                // The first unit of the epoch.
                (self.master_epoch, self.log_epoch, self.log_end) =
                    (epoch, epoch, self.log_end + 1);
            }
        } else if master_incarnation > 0 && epoch >= self.master_epoch {
            // As a slave, it catches up with the master instantly.
            (self.master_epoch, self.log_epoch) = (0, epoch);
        }
        false
    }
}

/// A broker with messages of its own. Number 0 would be master without a controller.
pub fn broker_state(number: u32) -> FakeBrokerState {
    let id = u64::from(number) + 10;
    let run = 100 * u64::from(number) + 1;
    FakeBrokerState {
        replica_number: number,
        disk_id: id,
        incarnation: run,
        claims_master: number == 0,
        log_epoch: 1,
        log_end: 50,
        ..FakeBrokerState::default()
    }
}

/// Starts the brokers 0 to `count - 1`, and waits until 0 is master and all are in sync.
pub fn start_brokers(servers: &TestQuorum, count: u32) -> Vec<FakeBroker> {
    let mut all = vec![FakeBroker::start(servers, broker_state(0))];
    all[0].wait_until_master_after(0);
    all.extend((1..count).map(|number| FakeBroker::start(servers, broker_state(number))));
    wait_until("all are in sync", || {
        let entry = all[0].state().newest_entry.clone();
        (entry.in_sync().len() == count as usize).then_some(())
    });
    all
}

pub struct FakeBroker {
    state: Arc<Mutex<FakeBrokerState>>,
    threads: Vec<JoinHandle<()>>,
}

impl FakeBroker {
    pub fn start(servers: &TestQuorum, disk: FakeBrokerState) -> FakeBroker {
        let state = Arc::new(Mutex::new(FakeBrokerState { stopped: false, ..disk }));
        let serve = |address: &String| {
            let address = address.clone();
            let state = state.clone();
            std::thread::spawn(move || {
                while !state.lock().unwrap().stopped {
                    // Reconnect after errors: a name server that is down may return.
                    let _ = run_session(&address, &state);
                    std::thread::sleep(HEARTBEAT_INTERVAL / 2);
                }
            })
        };
        let threads = servers.addresses.values().map(serve).collect();
        FakeBroker { state, threads }
    }

    pub fn state(&self) -> MutexGuard<'_, FakeBrokerState> {
        self.state.lock().unwrap()
    }

    /// Waits until the broker is master of an epoch above this one, and returns that epoch.
    #[track_caller]
    pub fn wait_until_master_after(&self, epoch: u32) -> u32 {
        wait_until("the broker leads", || {
            Some(self.state().master_epoch).filter(|current| *current > epoch)
        })
    }

    /// Stops the broker as `kill -9` would, and returns its persistent state.
    pub fn kill(mut self) -> FakeBrokerState {
        self.stop();
        let state = self.state();
        FakeBrokerState {
            replica_number: state.replica_number,
            disk_id: state.disk_id,
            incarnation: state.incarnation + 1,
            claims_master: state.claims_master,
            log_epoch: state.log_epoch,
            log_end: state.log_end,
            promised_epoch: state.promised_epoch,
            ..FakeBrokerState::default()
        }
    }

    fn stop(&mut self) {
        if let Ok(mut state) = self.state.lock() {
            state.stopped = true;
        }
        for thread in self.threads.drain(..) {
            // The thread panics if the test does.
            let _ = thread.join();
        }
    }
}

impl Drop for FakeBroker {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Runs the controller protocol with one name server until the connection ends.
fn run_session(address: &str, state: &Mutex<FakeBrokerState>) -> io::Result<()> {
    let is_over = || {
        let state = state.lock().unwrap();
        state.stopped || state.unreachable_name_servers.contains(address)
    };
    if is_over() {
        return Ok(());
    }
    let mut client = ControllerTestClient::connect(address)?;
    send_registration(&mut client, &state.lock().unwrap())?;
    let mut last_heartbeat = Instant::now();
    let mut seen = 0;
    while !is_over() {
        if last_heartbeat.elapsed() >= HEARTBEAT_INTERVAL {
            last_heartbeat = Instant::now();
            send_heartbeat(&mut client, &state.lock().unwrap())?;
        }
        let Some((opcode, _, status, table)) = client.receive(HEARTBEAT_INTERVAL / 4)? else {
            continue;
        };
        if status != Status::Ok {
            state.lock().unwrap().errors.push(super::client::error_message(&table));
            // Register again to get the current entry.
            if opcode == Opcode::ReportReplica || opcode == Opcode::RegisterReplica {
                send_registration(&mut client, &state.lock().unwrap())?;
            }
        }
        if status == Status::Ok && opcode != Opcode::ReportReplica {
            let entry = decode_entry(status, &table).unwrap();
            seen = seen.max(entry.change_number);
            let mut state = state.lock().unwrap();
            if state.apply_entry_needs_promise(entry) {
                send_promise(&mut client, &state)?;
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

/// Registers, without waiting for the response.
pub fn send_registration(
    client: &mut ControllerTestClient,
    state: &FakeBrokerState,
) -> io::Result<u64> {
    client.send(Opcode::RegisterReplica, |fbb| {
        let port = 1 + state.replica_number + state.port_offset;
        let args = RegisterReplicaArgs {
            set: Some(fbb.create_string("s")),
            address: Some(fbb.create_string(&format!("127.0.0.1:{port}"))),
            cluster: state.cluster.map(|cluster| fbb.create_string(cluster)),
            shards: Some(fbb.create_vector(&state.shards())),
            replica: state.replica_number,
            id: state.disk_id,
            run: state.incarnation,
            promised: state.promised_epoch,
            leads: state.master_epoch,
            claims: state.claims_master,
            ..Default::default()
        };
        RegisterReplica::create(fbb, &args)
    })
}

/// Registers, and waits for the response.
pub fn register_and_wait(
    client: &mut ControllerTestClient,
    state: &FakeBrokerState,
) -> Result<DecodedSetEntry, String> {
    send_registration(client, state).unwrap();
    let (_, _, status, table) = client.receive(WAIT_TIMEOUT).unwrap().unwrap();
    decode_entry(status, &table)
}

fn send_heartbeat(client: &mut ControllerTestClient, state: &FakeBrokerState) -> io::Result<()> {
    let leads = state.master_epoch;
    let in_sync = state.newest_entry.in_sync();
    client.send(Opcode::ReportReplica, |fbb| {
        let args = ReportReplicaArgs {
            set: Some(fbb.create_string("s")),
            shards: Some(fbb.create_vector(&state.shards())),
            reached: (leads > 0).then(|| fbb.create_vector(&in_sync)),
            replica: state.replica_number,
            id: state.disk_id,
            run: state.incarnation,
            leads,
            alone: state.began_without_controller,
            ..Default::default()
        };
        ReportReplica::create(fbb, &args)
    })?;
    let DecodedSetEntry { epoch, version, electing_epoch: electing, ref replicas, .. } =
        state.newest_entry;
    if leads != epoch || leads == 0 || electing > 0 {
        return Ok(());
    }
    // The master adds every registered replica to the in-sync set at once.
    if let Some((&replica, &(id, ..))) = replicas.iter().find(|(_, (_, in_sync, _))| !in_sync) {
        client.send(Opcode::ChangeInSync, |fbb| {
            let set = Some(fbb.create_string("s"));
            ChangeInSync::create(
                fbb,
                &ChangeInSyncArgs { set, epoch, version, replica, id, add: true, min_in_sync: 0 },
            )
        })?;
    }
    Ok(())
}

fn send_promise(client: &mut ControllerTestClient, state: &FakeBrokerState) -> io::Result<u64> {
    client.send(Opcode::PromiseEpoch, |fbb| {
        let args = PromiseEpochArgs {
            set: Some(fbb.create_string("s")),
            shards: Some(fbb.create_vector(&state.shards())),
            epoch: state.promised_epoch,
            replica: state.replica_number,
            id: state.disk_id,
            crashed: state.crashed,
            ..Default::default()
        };
        PromiseEpoch::create(fbb, &args)
    })
}

/// Requests another master, as a broker does when it shuts down.
pub fn step_down(address: &str, state: &FakeBrokerState) -> Result<DecodedSetEntry, String> {
    ControllerTestClient::connect(address).unwrap().call_for_entry(Opcode::StepDown, |fbb| {
        let set = Some(fbb.create_string("s"));
        let replica = state.replica_number;
        let DecodedSetEntry { epoch, version, .. } = state.newest_entry;
        StepDown::create(fbb, &StepDownArgs { set, epoch, version, replica })
    })
}
