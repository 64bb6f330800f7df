//! A running broker: start, addresses, stop.
//!
//! Invariants:
//! - all validation happens before a thread starts, and a failure leaves nothing behind;
//! - the broker counts as ready only when every shard is ready;
//! - a master that is told to stop first hands over, as for a failover;
//! - a stopping broker accepts no more requests, finishes those in flight, makes them durable, and
//!   unregisters from the name servers.

use crate::advertise::advertised_address;
use crate::config::live::{self, LiveConfig};
use crate::config::{BrokerConfig, BrokerRole, Layers, SettingValue as _};
use crate::control::replica_set;
use crate::control::{ControlPlane, ControlPlaneConfig, ControlPlaneState};
use crate::data_dir::learner::LearnerFile;
use crate::data_dir::{DataDir, DataDirOwner, random_id, random_log_ids};
use crate::disk;
use crate::disk::blocking_pool::{self, BlockingPool, FileJob};
use crate::disk::recovery::{check_shard_dir, read_replica_page};
use crate::disk::removal::{RemovalQueue, RemovalWorker};
use crate::executor::audit::AuditLog;
use crate::executor::file_budget::FileDemand;
use crate::executor::mesh::{ExecutorMesh, MeshMessage};
use crate::executor::state::{
    AccessServices, BackgroundThreads, BrokerParts, BrokerState, HANDOVER_POLL_INTERVAL, RoleState,
    StandbyByShard,
};
use crate::executor::{self, ExecutorParams};
use crate::machine::{HostResources, available_memory};
use crate::net::listen;
use crate::net::transfer::{TransferPool, TransferWorker};
use crate::placement::ExecutorPlacement;
use crate::sys::runtime::{PanicExitGuard, RuntimeKind};
use crate::{preflight, sys};
use anyhow::{Context, bail};
use ringmq_access::authenticator::Authenticator;
use ringmq_access::handshake::Credentials;
use ringmq_core::election::{HandoverFailure, LocalReplica, RestartRole, Succession};
use ringmq_service::MetricsToken;
use ringmq_service::tls::{PeerDialer, ServerTls};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

/// Nice value of the transfer threads, which send to lagging consumers. When they compete with an
/// executor for a CPU, they get a fifth of it, as the same work inside the executor does.
const TRANSFER_NICE: i32 = 7;
/// If the shards are open but not ready after this time, the start fails.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// What a master that has stopped waits for from the controller, and for how long. If it gives up,
/// the controller notices its silence.
const AWAIT_ELECTION: (Succession, Duration) = (Succession::Electing, Duration::from_secs(2));
const AWAIT_SUCCESSOR: (Succession, Duration) = (Succession::Settled, Duration::from_secs(10));

/// A master has stopped cleanly, but has left its replica set without a successor.
#[derive(Debug, thiserror::Error)]
#[error("stopped, but no slave could take over: start this broker again")]
pub(crate) struct StoppedWithoutHandover;

/// Starts brokers.
#[derive(Debug)]
pub struct Broker;

/// Handle of a running broker. Dropping it without [`BrokerHandle::stop`] stops it too.
#[derive(Debug)]
pub struct BrokerHandle {
    port: listen::PortReservation,
    advertised: String,
    http_address: Option<SocketAddr>,
    metrics_token: Option<MetricsToken>,
    runtime: &'static str,
    state: Arc<BrokerState>,
    executors: Vec<JoinHandle<anyhow::Result<()>>>,
    placement: ExecutorPlacement,
    /// Background threads that work for the executors, and exit after them.
    threads: Vec<JoinHandle<()>>,
    disk_monitor: Option<(Sender<()>, JoinHandle<()>)>,
    control: Option<ControlPlane>,
}

impl Broker {
    /// Starts a broker and waits until all of its shards are ready. Overrides from `ringmq config
    /// set` apply to the settings that `config` leaves at their defaults.
    pub fn start(config: BrokerConfig) -> anyhow::Result<BrokerHandle> {
        let layers = live::layers_from_config(&config);
        Broker::start_with_layers(config, layers)
    }

    /// Like [`Broker::start`], with the source of each setting in `layers`.
    pub(crate) fn start_with_layers(
        mut config: BrokerConfig,
        layers: Layers,
    ) -> anyhow::Result<BrokerHandle> {
        config.check()?;
        if !config.create_data_dir && !DataDir::exists(&config.data_dir) {
            bail!(
                "{} is not a data directory, and `create_data_dir` is false: mount its disk. For a \
                 first start or a new disk, set `create_data_dir = true`",
                config.data_dir.display()
            );
        }
        LearnerFile::check_role(&config)?;
        let live = LiveConfig::open(&mut config, layers)?;
        let page = read_replica_page(&config.data_dir.join("shard-0000"));
        let own_address = advertised_address(&config, SocketAddr::new(config.listen, config.port));
        let configured_role = config.role;
        let may_claim_log = configured_role != BrokerRole::Slave;
        let dialer = PeerDialer::new(ServerTls::load(config.tls_files())?)
            .with_credentials(config.cluster_key_credentials()?);
        let metrics_token = MetricsToken::read(config.metrics_token_file.as_deref())?;
        let replicated = page.as_ref().filter(|page| page.is_in_replica_set());
        let startup = replica_set::startup_role(&config, &dialer, replicated, &own_address)?;
        config.role = startup.role;
        let mut term = RoleState::new(configured_role, config.role, page.as_ref());
        term.is_provisional = startup.is_provisional;
        // A controller that knows only slaves adopts this log.
        term.is_master_without_controller |=
            may_claim_log && replicated.is_none() && DataDir::exists(&config.data_dir);
        Broker::start_in_role(config, &live, term, StandbyByShard::new(), dialer, metrics_token)
    }

    fn start_in_role(
        mut config: BrokerConfig,
        live: &LiveConfig,
        term: RoleState,
        standby: StandbyByShard,
        dialer: PeerDialer,
        metrics_token: Option<MetricsToken>,
    ) -> anyhow::Result<BrokerHandle> {
        let machine = HostResources::detect();
        let directories = u16::try_from(config.extra_data_dirs.len() + 1).unwrap_or(u16::MAX);
        let (default_shards, why) = match machine.default_shards() {
            (shards, _) if shards < directories => {
                (directories, "one for each directory".to_owned())
            }
            fitting => fitting,
        };
        let owner = DataDirOwner {
            cluster: &config.cluster,
            broker: &config.broker,
            broker_id: config.broker_id,
        };
        let shards = config.shards.unwrap_or(default_shards);
        let is_learner = config.role == BrokerRole::Learner;
        let is_slave = config.role == BrokerRole::Slave || is_learner;
        let logs = match is_slave && !DataDir::exists(&config.data_dir) {
            true => replica_set::wait_for_master_log_ids(&config, &dialer)?,
            false => random_log_ids(shards),
        };
        let executors_for = |shards: u16| {
            config.cores.map_or(machine.cpu_quota, usize::from).min(usize::from(shards))
        };
        if !DataDir::exists(&config.data_dir) {
            // A new directory would fix a number of shards with which the broker cannot start.
            let shards = u16::try_from(logs.ids.len()).unwrap_or(u16::MAX);
            FileDemand::new(&config, shards, executors_for(shards))
                .divide(preflight::files_hard_max())?;
            if is_learner {
                LearnerFile::create(&config)?;
            }
        }
        let extra = &config.extra_data_dirs;
        let data_dir = DataDir::open_with(&config.data_dir, extra, owner, logs, config.shards)?;
        let shards = data_dir.shards();
        // All shard directories are checked before the first shard is opened, because opening one
        // may write. The check reads each segment, and a slave that is promoted in place has made it.
        for shard in (0..shards).filter(|shard| is_slave || !standby.contains_key(shard)) {
            let shard_config = config.to_shard_config(shard, shards, data_dir.log_id(shard));
            check_shard_dir(&shard_config, &data_dir.shard_path(shard))?;
        }
        let executors = executors_for(shards);
        let files = FileDemand::new(&config, shards, executors).wanted();
        let capabilities = preflight::check_host_and_choose_runtime(
            &data_dir.disk_probe_file(),
            config.runtime,
            executors,
            files as u64,
        )?;
        preflight::check_extra_dirs(&config.extra_data_dirs);
        // Any earlier, the allocator would keep the ring memory of the preflight check's executor.
        sys::make_malloc_keep_freed_memory();
        let executors = capabilities.executors;
        let files = FileDemand::new(&config, shards, executors).divide(preflight::files_max())?;
        let max_connections = files.connections;
        if max_connections < config.max_connections {
            tracing::warn!(
                "at most {max_connections} connections are accepted: the log needs the other files that may be open"
            );
            config.max_connections = max_connections;
        }
        config.fit_memory(machine.memory, shards, executors);
        let disk_spaces = data_dir.disk_spaces(&config)?;
        if let Some((disk, shards)) = disk_spaces.smallest_disk_per_shard() {
            config.fit_segment_size_to_disk(disk, shards);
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
            cpus = machine.cpu_quota,
            memory_mib = machine.memory >> 20,
            cache_mib_each = config.memory_budget().cache_bytes() >> 20,
            segment_mib = config.segment_bytes.0 >> 20,
            "chosen for this machine"
        );
        let guard = Authenticator::new(dialer.credentials().map(Credentials::password));
        let audit = AuditLog::start(config.audit_file.as_deref())?;
        let (listener, port) = listen::bind(SocketAddr::new(config.listen, config.port))?;
        let address = port.address;
        let shared = Arc::new(ControlPlaneState::new(shards));
        shared.cpus.store(machine.cpu_quota as i64, Ordering::Relaxed);
        shared.shard_threads.store(executors as i64, Ordering::Relaxed);
        let pin = config.pin.as_deref().map(|pin| pin == "true");
        let instance = new_instance_id();
        let advertise = advertised_address(&config, address);
        warn_if_no_name_server(&config);
        config.advertise = Some(advertise.clone());
        if term.is_provisional {
            shared.role_review.require(&config);
        }
        let mut control = ControlPlaneConfig {
            cluster: config.cluster.clone(),
            broker: config.broker.clone(),
            // Clients look for the master under ID 0, whatever its configured ID.
            broker_id: if is_slave { config.broker_id + 1 } else { 0 },
            identity: LocalReplica {
                replica_number: config.broker_id,
                incarnation: term.incarnation,
                is_configured_master: term.is_master_without_controller,
                is_master: !is_slave,
                has_had_complete_log: term.has_had_complete_log,
            },
            elected: term.elected.clone(),
            lease_ms: config.to_shard_config(0, 1, 0).replication.lease_ms,
            advertise: advertise.clone(),
            incarnation_id: instance,
            shards,
            data_dir_id: data_dir.log_id(0),
            peers_file: Some(data_dir.peers_path()),
            local_address: (!is_slave).then(|| local_connect_address(address)),
            namesrv: config.name_servers().to_vec(),
            endpoint: config.namesrv_endpoint()?,
            namesrv_poll: config.namesrv_poll,
            namesrv_dns_interval: config.namesrv_lookup,
            http_listen: config.http_listen,
            metrics_token,
            runtime: capabilities.kind.name(),
            dial: dialer.clone(),
            learner: is_learner.then(|| Arc::new(config.clone())),
        };
        if is_learner {
            // It registers nowhere, so no route leads to it, and no election can choose it.
            (control.namesrv, control.endpoint) = (Vec::new(), None);
        }
        let control = ControlPlane::start(control, Arc::clone(&shared))?;
        let ready_bytes = config.memory_budget().preallocated;
        let (mesh, wake_sockets) =
            ExecutorMesh::new(executors).context("cannot connect the executors")?;
        let disks = data_dir.device_ids()?;
        let threads = usize::from(config.transfer_threads);
        let (transfers, workers) = TransferPool::new(threads, config.transfer_pause, &disks)
            .context("cannot create the channels to the transfer threads")?;
        let (blocking_pool, jobs) = BlockingPool::new(executors);
        let (removals, remover) = RemovalQueue::new();
        let threads = BackgroundThreads { blocking_pool, removals, transfers };
        let live = live.for_startup(&config, max_connections);
        let state = Arc::new(BrokerState::new(BrokerParts {
            config,
            live,
            role_state: term,
            access: AccessServices { authenticator: guard, audit },
            data_dir,
            disk_spaces,
            files,
            executors,
            instance,
            control: shared,
            dial: dialer,
            mesh,
            threads,
        }));
        *state.standby() = standby;
        let wakers = state.mesh.wakers().context("cannot reach the executors")?;
        state.control.set_wakers(wakers);
        let mut handle = BrokerHandle {
            port,
            advertised: advertise,
            http_address: control.http_address(),
            metrics_token,
            runtime: capabilities.kind.name(),
            state,
            executors: Vec::new(),
            placement: ExecutorPlacement::choose(&machine, executors, pin),
            threads: Vec::new(),
            disk_monitor: None,
            control: Some(control),
        };
        handle.start_threads(jobs, remover, workers)?;
        handle.start_executors(listener, wake_sockets, capabilities.kind)?;
        handle.disk_monitor = Some(spawn_disk_monitor(Arc::clone(&handle.state))?);
        handle.wait_until_ready()?;
        if let Err(error) = handle.state.data_dir.mark_all_shard_logs_created() {
            // A full disk must not keep the broker from starting.
            tracing::warn!("{error:#}");
        }
        if !is_slave && handle.state.all_ready() {
            (0..shards).for_each(|shard| handle.state.data_dir.restored.settle(shard));
        }
        handle.state.control.set_ready(handle.state.all_ready());
        // This comes last, because applications that wait for the broker need the CPU more.
        handle.placement.keep_memory_prefaulted(executors, ready_bytes);
        Ok(handle)
    }
}

/// Replaces a wildcard listen address with loopback.
fn local_connect_address(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}

impl BrokerHandle {
    /// Returns the address on which the broker accepts connections.
    pub fn address(&self) -> SocketAddr {
        self.port.address
    }

    /// Returns the address that is advertised to clients.
    pub fn advertised_address(&self) -> &str {
        &self.advertised
    }

    /// Returns the address of metrics and health, if they are served.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http_address
    }

    /// Returns the I/O runtime of the executors: `io_uring` or `portable`.
    pub fn runtime(&self) -> &'static str {
        self.runtime
    }

    /// Returns the effective settings.
    pub fn config(&self) -> &BrokerConfig {
        &self.state.config
    }

    /// Returns the number of shards.
    pub fn shards(&self) -> u16 {
        self.state.shards()
    }

    /// Whether every executor has run its event loop since the last call, or since the start. They
    /// do so at least once a second.
    pub fn have_executors_progressed(&self) -> bool {
        self.state.take_all_executors_alive()
    }

    /// Whether the broker must restart in another role: call [`BrokerHandle::restart`].
    pub fn needs_restart_in_new_role(&self) -> bool {
        if self.state.control.pending_role().is_some() {
            return true;
        }
        if let Some(role) = self.state.control.role_review.next_role() {
            self.state.request_restart_in_role(role);
        }
        // An elected master learns of its replacement from the controller, because the routes may
        // still name the previous master.
        let is_elected = self.state.role_state.elected.is_some();
        let is_replaced = || !is_elected && self.state.control.is_replaced_as_master();
        if self.state.next_role().is_none() && is_replaced() {
            tracing::warn!(
                "another broker is now the master of the replica set: this broker becomes its slave"
            );
            self.state.request_restart_in_role(BrokerRole::Slave);
        }
        self.state.next_role().is_some()
    }

    /// Restarts the broker on the same addresses, in its newly assigned role. `on_stopped` is
    /// called between stop and start.
    pub fn restart(mut self, on_stopped: impl FnOnce()) -> anyhow::Result<BrokerHandle> {
        // The rest of the state must be dropped: it holds the lock of the data directory.
        let live = Arc::clone(&self.state.live_config);
        let port = self.address().port();
        let http_port = self.http_address.map(|http| http.port());
        let mut term = self.state.role_state.clone();
        // Reuse the loaded credentials, so that files corrupted since then cannot prevent the
        // restart.
        let dialer = self.state.dial.clone();
        let metrics_token = self.metrics_token;
        (term.elected, term.is_provisional) = (None, false);
        term.has_had_complete_log |= self.state.control.has_had_complete_log();
        let clock = self.state.clock;
        let mut lead_from_us = 0;
        // A role change that began in the log takes precedence. The controller may elect this
        // broker again afterwards.
        let next = match (self.state.next_role(), self.state.control.pending_role()) {
            (Some(role), _) => role,
            (None, Some(RestartRole::Master(elected, from_us))) => {
                (term.elected, lead_from_us) = (Some(elected), from_us);
                BrokerRole::Auto
            }
            (None, Some(RestartRole::Slave)) => BrokerRole::Slave,
            (None, None) => self.state.config.role,
        };
        if term.elected.is_none() {
            term.incarnation = random_id();
        }
        let _reserved = (self.port.clone(), self.control.as_ref().map(|it| it.http_port.clone()));
        let control = &self.state.control;
        let is_elected = control.has_controller() && !self.state.is_slave();
        // After a failover it must not register before the election has ended: it would be a
        // candidate again, and with the longest log.
        let is_failover = is_elected && control.is_handing_over();
        if is_elected && control.pending_role().is_none() {
            // A failover has done this already, but a reload of the log after a repair has not.
            self.hand_over();
        }
        self.shut_down(if is_failover { AWAIT_SUCCESSOR } else { AWAIT_ELECTION })?;
        let standby = std::mem::take(&mut *self.state.standby());
        drop(self);
        on_stopped();
        let mut config = BrokerConfig::clone(&live.config());
        config.port = port;
        if let (Some(listen), Some(port)) = (&mut config.http_listen, http_port) {
            listen.set_port(port);
        }
        std::thread::sleep(Duration::from_micros(lead_from_us.saturating_sub(clock.elapsed_us())));
        config.role = match next {
            _ if term.configured_role == BrokerRole::Learner => BrokerRole::Learner,
            BrokerRole::Slave => BrokerRole::Slave,
            _ => {
                let page = read_replica_page(&config.data_dir.join("shard-0000"));
                replica_set::role_as_master(term.configured_role, page.as_ref())
            }
        };
        term.is_master_without_controller = config.role != BrokerRole::Slave;
        let epoch = term.elected.as_ref().map(|elected| elected.epoch);
        tracing::info!(role = config.role.show(), epoch, "starting again");
        Broker::start_in_role(config, &live, term, standby, dialer, metrics_token)
    }

    /// Stops the broker. A master first hands over to its slaves. Then it accepts no more
    /// connections and requests, finishes those in flight, makes them durable, notifies the name
    /// servers, and joins every thread. A failed handover is an error, but does not prevent the stop.
    pub fn stop(mut self) -> anyhow::Result<()> {
        let has_failed =
            !self.state.is_slave() && !self.hand_over() && self.state.control.expects_slaves();
        self.shut_down(AWAIT_ELECTION)?;
        if has_failed { Err(StoppedWithoutHandover.into()) } else { Ok(()) }
    }

    /// Returns whether it succeeded, or was not needed.
    fn hand_over(&self) -> bool {
        let mut handover = self.state.new_handover(None, self.state.config.stop_timeout);
        self.state.control.begin_handover(&handover, true);
        loop {
            match self.state.poll_handover(&mut handover) {
                None => std::thread::sleep(HANDOVER_POLL_INTERVAL),
                Some(Ok(()) | Err(HandoverFailure::NeverReplicated)) => return true,
                Some(Err(failure)) => {
                    tracing::warn!(
                        "stopping without a handover: {failure}. Start this broker again, because \
                         it may have the only copy of acknowledged messages"
                    );
                    return false;
                }
            }
        }
    }

    fn start_threads(
        &mut self,
        jobs: Vec<Receiver<FileJob>>,
        remover: RemovalWorker,
        workers: Vec<TransferWorker>,
    ) -> anyhow::Result<()> {
        for (number, jobs) in jobs.into_iter().enumerate() {
            let state = Arc::clone(&self.state);
            self.start_thread(format!("ringmq-index-{number}"), blocking_pool::NICE, move || {
                blocking_pool::run(&jobs, &state.threads.removals, |shard, done| {
                    state
                        .mesh
                        .send(state.executor_of(shard), MeshMessage::FileJobDone { shard, done });
                });
            })?;
        }
        self.start_thread("ringmq-remove".to_owned(), 0, move || remover.run())?;
        for (number, worker) in workers.into_iter().enumerate() {
            let state = Arc::clone(&self.state);
            self.start_thread(format!("ringmq-transfer-{number}"), TRANSFER_NICE, move || {
                worker.run(|returned| {
                    state.mesh.send(returned.executor, MeshMessage::TransferDone(returned))
                });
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
            let _ends_process = PanicExitGuard;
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
        wake_sockets: Vec<UnixStream>,
        kind: RuntimeKind,
    ) -> anyhow::Result<()> {
        let executors = self.state.executors;
        let (opened, open_results) = mpsc::channel();
        let mut listener = Some(listener);
        let mut start_senders = Vec::new();
        for (executor, wake_socket) in wake_sockets.into_iter().enumerate() {
            let (start_sender, start_receiver) = mpsc::channel();
            start_senders.push(start_sender);
            self.executors.push(executor::spawn(ExecutorParams {
                executor,
                state: Arc::clone(&self.state),
                wake_socket,
                listener: listener.take(),
                cpu: self.placement.cpu_of(executor),
                node: self.placement.node_of(executor),
                runtime_kind: kind,
                opened: opened.clone(),
                start_signal: start_receiver,
            })?);
        }
        drop(opened);
        for _ in 0..executors {
            match open_results.recv() {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return Err(error),
                Err(_) => bail!("an executor ended before it opened its shards"),
            }
        }
        for start_sender in start_senders {
            let _ = start_sender.send(());
        }
        Ok(())
    }

    fn wait_until_ready(&self) -> anyhow::Result<()> {
        let started = Instant::now();
        while !self.state.all_ready() {
            // Another broker was elected before the slaves had the first write unit of this
            // broker's epoch.
            if self.state.control.pending_role().is_some() {
                return Ok(());
            }
            if self.executors.iter().any(JoinHandle::is_finished) {
                bail!("an executor ended before the broker was ready");
            }
            if self.state.control.failed_shards().contains(&true) {
                bail!("{}", self.state.control.unready_reason().unwrap_or_default());
            }
            if started.elapsed() > READY_TIMEOUT {
                let seconds = READY_TIMEOUT.as_secs();
                bail!("the shards were not ready within {seconds} s; the messages above say why");
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    fn shut_down(&mut self, (awaited, timeout): (Succession, Duration)) -> anyhow::Result<()> {
        // The election may begin while the executors stop, and then asks for the role of a slave.
        let steps_down = self.control.is_some() && self.state.control.pending_role().is_none();
        self.state.control.set_ready(false);
        self.state.stop();
        let mut result = Ok(());
        for executor in self.executors.drain(..) {
            let joined =
                executor.join().unwrap_or_else(|_| Err(anyhow::anyhow!("an executor panicked")));
            result = result.and(joined);
        }
        if steps_down {
            self.state.control.step_down(awaited, timeout);
        }
        self.state.threads.blocking_pool.stop();
        self.state.threads.removals.stop();
        self.state.threads.transfers.stop();
        for thread in self.threads.drain(..) {
            let joined = thread.join().map_err(|_| anyhow::anyhow!("a thread panicked"));
            result = result.and(joined);
        }
        if let Some((stop, watch)) = self.disk_monitor.take() {
            drop(stop);
            let _ = watch.join();
        }
        if let Some(control) = self.control.take() {
            result = result.and(control.stop().context("stopping the control plane"));
        }
        result
    }
}

impl Drop for BrokerHandle {
    fn drop(&mut self) {
        if let Err(error) = self.shut_down(AWAIT_ELECTION) {
            tracing::error!("stopping: {error:#}");
        }
    }
}

/// Warns if no name server is configured, because clients cannot discover the broker then.
fn warn_if_no_name_server(config: &BrokerConfig) {
    let needs_none = config.role == BrokerRole::Learner && config.master.is_some();
    if config.namesrv.is_empty() && config.namesrv_url.is_none() && !needs_none {
        tracing::warn!(
            "no name server is set, so clients and other brokers cannot find this broker. Set one with \
             --namesrv HOST:PORT"
        );
    }
}

/// Returns an ID for this incarnation of the broker. Later starts have larger IDs, unless the clock
/// goes back. When name servers disagree about a broker, clients trust the one with the newest ID.
fn new_instance_id() -> u64 {
    let random = random_id() & ((1 << 20) - 1);
    (ringmq_units::epoch_ms(SystemTime::now()) << 20) | random
}

/// Interval between free space checks, each of which costs microseconds. In a whole second a fast
/// disk could use up the minimum free space, and then not even a shorter retention could be stored.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Starts a thread that periodically checks that the data directory still exists and that each disk
/// has its minimum free space. It also samples the available memory, and counts the files of
/// truncated messages, because operators delete them.
fn spawn_disk_monitor(state: Arc<BrokerState>) -> anyhow::Result<(Sender<()>, JoinHandle<()>)> {
    let (stop, stopped) = mpsc::channel();
    let mut memory_checked_at = Instant::now();
    let mut is_readable = vec![true; state.disk_spaces.all().len()];
    let mut check = move || {
        if memory_checked_at.elapsed() >= MEMORY_CHECK_INTERVAL {
            memory_checked_at = Instant::now();
            state.available_memory.store(available_memory(), Ordering::Relaxed);
        }
        if state.data_dir_error().is_some() {
            return;
        }
        if let Err(error) = state.data_dir.check_not_removed() {
            return state.mark_data_dir_lost(error);
        }
        let truncated = disk::truncated::count_files(&state.data_dir.truncated_messages_dir());
        state.control.truncated_files.store(truncated as i64, Ordering::Relaxed);
        let found = state.disk_spaces.all().iter().zip(&mut is_readable).filter_map(
            |(space, is_readable)| {
                let found = space.refresh();
                if let (true, Err(error)) = (std::mem::replace(is_readable, found.is_ok()), &found)
                {
                    tracing::warn!(
                        "cannot read the free space of {}: {error}",
                        space.path.display()
                    );
                }
                found.ok()
            },
        );
        if let Some(fullest) = found.min_by_key(|it| i128::from(it.free) - i128::from(it.min_free))
        {
            state.control.set_disk_space(fullest.free, fullest.min_free);
        }
    };
    check();
    let watch = std::thread::Builder::new().name("ringmq-disk-watch".to_owned()).spawn(move || {
        while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(DISK_CHECK_INTERVAL) {
            check();
        }
    });
    Ok((stop, watch.context("cannot start a thread")?))
}
