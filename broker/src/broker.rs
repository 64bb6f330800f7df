//! A running broker: start, addresses, stop.
//!
//! Invariants:
//! - everything that can be refused is refused before a thread starts, and leaves nothing behind;
//! - the broker counts as ready only when every shard is ready;
//! - a broker that stops takes no more requests, finishes what it began, makes that durable, and
//!   leaves the name servers.

use crate::advertise::advertised;
use crate::config::live::{self, Live};
use crate::config::{BrokerConfig, Layers, Role, Value as _};
use crate::control::{Control, ControlConfig, Shared, set};
use crate::data_dir::{DataDir, Owner, new_logs, random_id};
use crate::disk;
use crate::disk::beside::{self, Beside, Job};
use crate::disk::recovery::{check_folder, last_page};
use crate::disk::removal::{Removals, Remover};
use crate::executor::accept::surplus_max;
use crate::executor::audit::Audit;
use crate::executor::loans::loans_max;
use crate::executor::mesh::{Mesh, Parcel};
use crate::executor::state::{BrokerState, Checks, RoleState, Threads};
use crate::executor::{self, Start};
use crate::machine::{Machine, available_memory};
use crate::net::listen;
use crate::net::transfer::{Desk, Transfers};
use crate::sys::runtime::{EndsProcessOnPanic, Kind};
use crate::{preflight, sys};
use anyhow::{Context, bail};
use ringmq_access::exchange::Credentials;
use ringmq_access::guard::Guard;
use ringmq_core::elect::{Me, Next};
use ringmq_service::MetricsToken;
use ringmq_service::tls::{Dial, Tls};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Priority of the threads that send to consumers which catch up. When they compete with an
/// executor for a CPU, they get a fifth of it, as the same work inside the executor does.
const TRANSFER_NICE: i32 = 7;
/// If the shards are open but not ready after this time, the start fails.
const READY_PATIENCE: Duration = Duration::from_secs(60);

/// Starts brokers.
#[derive(Debug)]
pub struct Broker;

/// A broker that serves. Dropping it without [`BrokerHandle::stop`] stops it too.
#[derive(Debug)]
pub struct BrokerHandle {
    port: listen::Reservation,
    advertised: String,
    http_address: Option<SocketAddr>,
    metrics_token: Option<MetricsToken>,
    runtime: &'static str,
    state: Arc<BrokerState>,
    executors: Vec<JoinHandle<anyhow::Result<()>>>,
    /// They serve the executors, and end after them.
    threads: Vec<JoinHandle<()>>,
    watch: Option<(Sender<()>, JoinHandle<()>)>,
    control: Option<Control>,
}

impl Broker {
    /// Starts a broker and waits until all of its shards are ready. What `ringmq config set` changed
    /// counts if `config` has the default there.
    pub fn start(config: BrokerConfig) -> anyhow::Result<BrokerHandle> {
        let below = live::of_program(&config);
        Broker::start_from(config, below)
    }

    /// The same with the source of each setting.
    pub(crate) fn start_from(
        mut config: BrokerConfig,
        below: Layers,
    ) -> anyhow::Result<BrokerHandle> {
        config.check()?;
        let live = Live::open(&mut config, below)?;
        let page = last_page(&config.data_dir.join("shard-0000"));
        let own = advertised(&config, SocketAddr::new(config.listen, config.port));
        let set_role = config.role;
        let dial = Dial::new(Tls::load(config.tls_files())?).with(config.credentials()?);
        let metrics_token = MetricsToken::read(config.metrics_token_file.as_deref())?;
        config.role = set::role((&config, &dial), page.as_ref(), &own)?;
        let mut term = RoleState::new(set_role, config.role, page.as_ref());
        // A controller that knows only slaves adopts this log.
        term.claims |=
            set_role != Role::Slave && page.is_none() && DataDir::exists(&config.data_dir);
        Broker::start_term(config, &live, term, dial, metrics_token)
    }

    fn start_term(
        mut config: BrokerConfig,
        live: &Live,
        term: RoleState,
        dial: Dial,
        metrics_token: Option<MetricsToken>,
    ) -> anyhow::Result<BrokerHandle> {
        let machine = Machine::look();
        let directories = u16::try_from(config.extra_data_dirs.len() + 1).unwrap_or(u16::MAX);
        let (default_shards, why) = match machine.shards() {
            (shards, _) if shards < directories => {
                (directories, "one for each directory".to_owned())
            }
            fitting => fitting,
        };
        let owner =
            Owner { cluster: &config.cluster, broker: &config.broker, broker_id: config.broker_id };
        let shards = config.shards.unwrap_or(default_shards);
        let follows = config.role == Role::Slave;
        let logs = match follows && !DataDir::exists(&config.data_dir) {
            true => set::logs(&config, &dial)?,
            false => new_logs(shards),
        };
        let extra = &config.extra_data_dirs;
        let data = DataDir::open_with(&config.data_dir, extra, owner, logs, config.shards)?;
        let shards = data.shards();
        // All folders are checked before the first shard is opened, because opening one may write.
        for shard in 0..shards {
            let own = config.shard(shard, shards, data.log_id(shard));
            check_folder(&own, &data.shard_path(shard))?;
        }
        let executors =
            config.cores.map_or(machine.cpus_busy, usize::from).min(usize::from(shards));
        let files = files_wanted(&config, usize::from(shards), executors);
        let possible =
            preflight::check(&data.probe_path(), config.runtime, executors, files as u64)?;
        preflight::check_extra(&config.extra_data_dirs);
        // Any earlier, the allocator would keep the ring memory of the check's executor.
        sys::keep_freed_blocks();
        let executors = possible.executors;
        let most = connections_within(preflight::files_max(), usize::from(shards), executors);
        if most < config.max_connections {
            tracing::warn!(
                "at most {most} connections are accepted: the log needs the other files that may be open"
            );
            config.max_connections = most;
        }
        config.fit_memory(machine.memory, shards, executors);
        let rooms = data.rooms(&config)?;
        if let Some((disk, shards)) = rooms.tightest() {
            config.fit_disk(disk, shards);
        }
        let why = match config.shards {
            Some(_) => "set explicitly",
            None if shards == default_shards => why.as_str(),
            None => "fixed when the data directory was made",
        };
        tracing::info!(
            shards,
            why,
            executors,
            cpus = machine.cpus_busy,
            memory_mib = machine.memory >> 20,
            cache_mib_each = config.memory().caches() >> 20,
            segment_mib = config.segment_bytes.0 >> 20,
            "chosen for this machine"
        );
        let guard = Guard::new(dial.credentials().map(Credentials::password));
        let audit = Audit::start(config.audit_file.as_deref())?;
        let (listener, port) = listen::bind(SocketAddr::new(config.listen, config.port))?;
        let address = port.address;
        let shared = Arc::new(Shared::new(shards));
        let instance = instance_now();
        let advertise = advertised(&config, address);
        warn_if_alone(&config);
        config.advertise = Some(advertise.clone());
        let control = ControlConfig {
            cluster: config.cluster.clone(),
            broker: config.broker.clone(),
            // Clients look for the master, whatever its number is.
            broker_id: if follows { config.broker_id + 1 } else { 0 },
            me: Me {
                replica: config.broker_id,
                run: term.run,
                claims: term.claims,
                leads: !follows,
                is_confirmed: term.is_confirmed,
            },
            elected: term.elected.clone(),
            lease_ms: config.shard(0, 1, 0).replication.lease_ms,
            advertise: advertise.clone(),
            instance,
            shards,
            data: data.log_id(0),
            peers_file: Some(data.peers_path()),
            own: (!follows).then(|| reached_from_here(address)),
            namesrv: config.name_servers().to_vec(),
            endpoint: config.endpoint()?,
            namesrv_poll: config.namesrv_poll,
            namesrv_lookup: config.namesrv_lookup,
            http_listen: config.http_listen,
            metrics_token,
            runtime: possible.kind.name(),
            dial: dial.clone(),
        };
        let control = Control::start(control, Arc::clone(&shared))?;
        let ready_bytes = config.memory().ready;
        let (mesh, ears) = Mesh::new(executors).context("cannot connect the executors")?;
        let disks = data.disks()?;
        let threads = usize::from(config.transfer_threads);
        let (transfers, desks) = Transfers::new(threads, config.transfer_pause, &disks)
            .context("cannot create the channels to the transfer threads")?;
        let (beside, jobs) = Beside::new(executors);
        let (removals, remover) = Removals::new();
        let threads = Threads { beside, removals, transfers };
        let live = live.start(&config, most);
        let state = Arc::new(BrokerState::new(
            (config, live, term, Checks { guard, audit }),
            (data, rooms),
            executors,
            instance,
            (shared, dial),
            mesh,
            threads,
        ));
        let bells = state.mesh.bells().context("cannot reach the executors")?;
        state.control.hear(bells);
        let mut handle = BrokerHandle {
            port,
            advertised: advertise,
            http_address: control.http_address(),
            metrics_token,
            runtime: possible.kind.name(),
            state,
            executors: Vec::new(),
            threads: Vec::new(),
            watch: None,
            control: Some(control),
        };
        handle.start_threads(jobs, remover, desks)?;
        handle.start_executors(listener, ears, &machine, possible.kind)?;
        handle.watch = Some(watch_disk(Arc::clone(&handle.state))?);
        handle.wait_until_ready()?;
        if let Err(error) = handle.state.data.note_complete() {
            // A full disk must not keep the broker from starting.
            tracing::warn!("{error:#}");
        }
        handle.state.control.set_ready(handle.state.all_ready());
        // This comes last, because programs that wait for the broker need the CPU more.
        ringmq_blocks::keep_ready(executors * ready_bytes);
        Ok(handle)
    }
}

/// Replaces the address of a broker that listens at every address by loopback.
fn reached_from_here(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}

impl BrokerHandle {
    /// Returns the address at which it accepts connections.
    pub fn address(&self) -> SocketAddr {
        self.port.address
    }

    /// Returns the address that clients are told.
    pub fn advertised(&self) -> &str {
        &self.advertised
    }

    /// Returns the address of metrics and health, if they are served.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http_address
    }

    /// Returns what its executors run on: `io_uring` or `portable`.
    pub fn runtime(&self) -> &'static str {
        self.runtime
    }

    /// Returns the settings in force.
    pub fn config(&self) -> &BrokerConfig {
        &self.state.config
    }

    /// Returns the number of shards.
    pub fn shards(&self) -> u16 {
        self.state.shards()
    }

    /// Whether every executor has turned since the last call, or since the start. They do so at least
    /// once a second.
    pub fn is_alive(&self) -> bool {
        self.state.have_turned()
    }

    /// Whether the broker is to start again in another role: call [`BrokerHandle::restart`].
    pub fn wants_restart(&self) -> bool {
        if self.state.control.next().is_some() {
            return true;
        }
        // A master that was elected has yet to hear from its controller, and the routes may still have the one
        // before it.
        let is_elected = self.state.term.elected.is_some();
        let is_replaced = || !is_elected && self.state.control.is_replaced();
        if self.state.next_role().is_none() && is_replaced() {
            tracing::warn!(
                "another broker is now the master of the replica set: this broker becomes its slave"
            );
            self.state.change_role(Role::Slave);
        }
        self.state.next_role().is_some()
    }

    /// Stops the broker and starts it again at the same addresses, in the role that it was given.
    /// `stopped` is called in between.
    pub fn restart(self, stopped: impl FnOnce()) -> anyhow::Result<BrokerHandle> {
        // The rest of the state has to go: it holds the lock of the data directory.
        let live = Arc::clone(&self.state.live);
        let (port, http_port) = (self.address().port(), self.http_address.map(|http| http.port()));
        let mut term = self.state.term.clone();
        // Files that were damaged meanwhile do not keep it from starting again.
        let (dial, metrics_token) = (self.state.dial.clone(), self.metrics_token);
        term.elected = None;
        term.is_confirmed |= self.state.control.is_confirmed();
        let (clock, mut lead_from_us) = (self.state.clock, 0);
        // What was begun with the log comes first. Then the controller may elect this broker again.
        let next = match (self.state.next_role(), self.state.control.next()) {
            (Some(role), _) => role,
            (None, Some(Next::Leads(elected, from_us))) => {
                (term.elected, lead_from_us) = (Some(elected), from_us);
                Role::AsyncMaster
            }
            (None, Some(Next::Follows)) => Role::Slave,
            (None, None) => self.state.config.role,
        };
        if term.elected.is_none() {
            term.run = random_id();
        }
        let _reserved = (self.port.clone(), self.control.as_ref().map(|it| it.http_port.clone()));
        self.stop()?;
        stopped();
        let mut config = BrokerConfig::clone(&live.config());
        config.port = port;
        if let (Some(listen), Some(port)) = (&mut config.http_listen, http_port) {
            listen.set_port(port);
        }
        std::thread::sleep(Duration::from_micros(lead_from_us.saturating_sub(clock.us())));
        config.role = match next {
            Role::Slave => Role::Slave,
            _ => {
                let page = last_page(&config.data_dir.join("shard-0000"));
                set::leading(term.set_role, page.as_ref())
            }
        };
        term.claims = config.role != Role::Slave;
        let epoch = term.elected.as_ref().map(|elected| elected.epoch);
        tracing::info!(role = config.role.show(), epoch, "starting again");
        Broker::start_term(config, &live, term, dial, metrics_token)
    }

    /// Stops the broker. It accepts no more connections and requests, finishes what it began, makes
    /// that durable, tells the name servers, and ends every thread.
    pub fn stop(mut self) -> anyhow::Result<()> {
        self.end()
    }

    fn start_threads(
        &mut self,
        jobs: Vec<Receiver<Job>>,
        remover: Remover,
        desks: Vec<Desk>,
    ) -> anyhow::Result<()> {
        for (number, jobs) in jobs.into_iter().enumerate() {
            let state = Arc::clone(&self.state);
            self.start_thread(format!("ringmq-index-{number}"), beside::NICE, move || {
                beside::run(&jobs, &state.threads.removals, |shard, done| {
                    state.mesh.send(state.executor_of(shard), Parcel::Beside { shard, done });
                });
            })?;
        }
        self.start_thread("ringmq-remove".to_owned(), 0, move || remover.run())?;
        for (number, desk) in desks.into_iter().enumerate() {
            let state = Arc::clone(&self.state);
            self.start_thread(format!("ringmq-transfer-{number}"), TRANSFER_NICE, move || {
                desk.run(|back| state.mesh.send(back.executor, Parcel::Returned(back)));
            })?;
        }
        Ok(())
    }

    fn start_thread(
        &mut self,
        name: String,
        nice: i32,
        run: impl FnOnce() + Send + 'static,
    ) -> anyhow::Result<()> {
        let thread = std::thread::Builder::new().name(name.clone()).spawn(move || {
            let _ends_process = EndsProcessOnPanic;
            if nice > 0 {
                // Without permission for this, the thread competes with the executors as an equal.
                let _ = rustix::process::setpriority_process(None, nice);
            }
            run();
        });
        self.threads.push(thread.context("cannot start a thread")?);
        Ok(())
    }

    fn start_executors(
        &mut self,
        listener: socket2::Socket,
        ears: Vec<UnixStream>,
        machine: &Machine,
        kind: Kind,
    ) -> anyhow::Result<()> {
        let executors = self.state.executors;
        let cpus = &machine.cpus;
        let pinned = match self.state.config.pin.as_deref() {
            Some(pin) => pin == "true",
            None => machine.pins(executors),
        };
        let (opened, answers) = mpsc::channel();
        let mut listener = Some(listener);
        let mut goes = Vec::new();
        for (executor, ear) in ears.into_iter().enumerate() {
            let (go, may_go) = mpsc::channel();
            goes.push(go);
            self.executors.push(executor::spawn(Start {
                executor,
                state: Arc::clone(&self.state),
                ear,
                listener: listener.take(),
                cpu: cpus.get(executor).copied().filter(|_| pinned),
                kind,
                opened: opened.clone(),
                go: may_go,
            })?);
        }
        drop(opened);
        for _ in 0..executors {
            match answers.recv() {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return Err(error),
                Err(_) => bail!("an executor ended before it opened its shards"),
            }
        }
        for go in goes {
            let _ = go.send(());
        }
        Ok(())
    }

    fn wait_until_ready(&self) -> anyhow::Result<()> {
        let begun = Instant::now();
        while !self.state.all_ready() {
            // Another broker was elected before the slaves had the first unit of this one's epoch.
            if self.state.control.next().is_some() {
                return Ok(());
            }
            if self.executors.iter().any(JoinHandle::is_finished) {
                bail!("an executor ended before the broker was ready");
            }
            if self.state.control.failed().contains(&true) {
                bail!("{}", self.state.control.unready().unwrap_or_default());
            }
            if begun.elapsed() > READY_PATIENCE {
                let seconds = READY_PATIENCE.as_secs();
                bail!("the shards were not ready within {seconds} s; the messages above say why");
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    fn end(&mut self) -> anyhow::Result<()> {
        self.state.control.set_ready(false);
        self.state.stop();
        let mut first = Ok(());
        for executor in self.executors.drain(..) {
            let ended =
                executor.join().unwrap_or_else(|_| Err(anyhow::anyhow!("an executor panicked")));
            first = first.and(ended);
        }
        self.state.threads.beside.end();
        self.state.threads.removals.end();
        self.state.threads.transfers.end();
        for thread in self.threads.drain(..) {
            let ended = thread.join().map_err(|_| anyhow::anyhow!("a thread panicked"));
            first = first.and(ended);
        }
        if let Some((stop, watch)) = self.watch.take() {
            drop(stop);
            let _ = watch.join();
        }
        if let Some(control) = self.control.take() {
            first = first.and(control.stop().context("stopping the control plane"));
        }
        first
    }
}

impl Drop for BrokerHandle {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            tracing::error!("stopping: {error:#}");
        }
    }
}

/// Warns if the broker cannot be found.
fn warn_if_alone(config: &BrokerConfig) {
    if config.namesrv.is_empty() && config.namesrv_url.is_none() {
        tracing::warn!(
            "no name server is set, so clients and other brokers cannot find this broker. Set one with \
             --namesrv HOST:PORT"
        );
    }
}

/// Files that the log may have open, and 256 for rings, name servers, requests for metrics and the
/// program itself.
fn files_of_log(shards: usize) -> usize {
    shards * disk::FILES_OPEN_MAX + 256
}

/// Returns the number of connections that leaves the log its files when only `files` may be open.
/// If that is very few, the log gets two thirds.
fn connections_within(files: usize, shards: usize, executors: usize) -> usize {
    let rest = files - files_of_log(shards).min(files / 3 * 2);
    let rest = rest.saturating_sub(executors);
    rest.saturating_sub(surplus_max(rest)).max(1)
}

/// Returns the number of files and sockets that may be open at once with these settings.
fn files_wanted(config: &BrokerConfig, shards: usize, executors: usize) -> usize {
    // A connection that moves to another executor has two descriptors for a moment.
    let connections = config.max_connections + surplus_max(config.max_connections) + executors;
    let loans = match config.transfer_threads {
        0 => 0,
        _ => executors * loans_max(config.transfer_bytes.as_usize()),
    };
    connections + loans + files_of_log(shards)
}

/// Returns a number for this start. Later starts have larger numbers, unless the clock goes back.
/// When name servers contradict each other about a broker, clients believe the one that knows its
/// newest start.
fn instance_now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let random = random_id() & ((1 << 20) - 1);
    ((now.as_millis() as u64) << 20) | random
}

/// Pause between two looks at the free space. A look costs microseconds. In a whole second a fast
/// disk may fill what is left below the watermark, and then not even a shorter retention can be
/// stored.
const LOOK_AT_DISK_EVERY: Duration = Duration::from_millis(100);
const LOOK_AT_MEMORY_EVERY: Duration = Duration::from_secs(1);

/// Checks regularly whether the data directory is in its place, and whether each disk has free space above
/// its watermark. Counts the files of truncated messages too, because operators delete them, and
/// notes the available memory.
fn watch_disk(state: Arc<BrokerState>) -> anyhow::Result<(Sender<()>, JoinHandle<()>)> {
    let (stop, stopped) = mpsc::channel();
    let mut memory_seen = Instant::now();
    let mut is_readable = vec![true; state.rooms.all().len()];
    let mut look = move || {
        if memory_seen.elapsed() >= LOOK_AT_MEMORY_EVERY {
            memory_seen = Instant::now();
            state.available_memory.store(available_memory(), Ordering::Relaxed);
        }
        if state.lost().is_some() {
            return;
        }
        if let Err(error) = state.data.look() {
            return state.lose(error);
        }
        let truncated = disk::truncated::count(&state.data.truncated_path());
        state.control.truncated_files.store(truncated as i64, Ordering::Relaxed);
        let found =
            state.rooms.all().iter().zip(&mut is_readable).filter_map(|(room, is_readable)| {
                let found = room.note();
                if let (true, Err(error)) = (std::mem::replace(is_readable, found.is_ok()), &found)
                {
                    tracing::warn!(
                        "cannot read the free space of {}: {error}",
                        room.path.display()
                    );
                }
                found.ok()
            });
        if let Some(fullest) = found.min_by_key(|it| i128::from(it.free) - i128::from(it.wanted)) {
            state.control.disk_has(fullest.free, fullest.wanted);
        }
    };
    look();
    let watch = std::thread::Builder::new().name("ringmq-disk-watch".to_owned()).spawn(move || {
        while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(LOOK_AT_DISK_EVERY) {
            look();
        }
    });
    Ok((stop, watch.context("cannot start a thread")?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Bytes;

    #[test]
    fn the_files_that_may_be_open_follow_from_the_settings() {
        let config = BrokerConfig::default();
        let usual = files_wanted(&config, 2, 2);
        assert!((10_000..20_000).contains(&usual), "{usual} is what many systems allow");
        let more = BrokerConfig { max_connections: 20_000, ..BrokerConfig::default() };
        assert_eq!(files_wanted(&more, 2, 2), usual + 10_000);
        assert_eq!(files_wanted(&config, 4, 2), usual + 2 * disk::FILES_OPEN_MAX);
        let none = BrokerConfig { transfer_threads: 0, ..BrokerConfig::default() };
        let few = BrokerConfig { transfer_bytes: Bytes::mib(1), ..BrokerConfig::default() };
        assert!(files_wanted(&none, 2, 2) < files_wanted(&few, 2, 2));
        assert!(files_wanted(&few, 2, 2) < usual - 1000);
    }

    #[test]
    fn connections_leave_the_log_its_files() {
        let log = files_of_log(2);
        for files in [4096, 20_000] {
            let most = connections_within(files, 2, 2);
            assert!(most + surplus_max(most) + 2 + log <= files, "{most} of {files}");
            assert!(most > files - log - 100, "{most} of {files}");
        }
        let most = connections_within(128, 2, 2);
        assert!((30..=42).contains(&most), "{most}");
        assert_eq!(connections_within(3, 2, 2), 1);
    }
}
