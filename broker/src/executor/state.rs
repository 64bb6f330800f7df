//! What all executors of a broker share: settings, identity, and a few flags that other threads
//! set.
//!
//! Invariant: no request touches this. Executors poll the flags regularly.

use super::audit::AuditLog;
use super::file_budget::FileBudget;
use super::mesh::ExecutorMesh;
use crate::caught_up::CaughtUpWriter;
use crate::clock::BrokerUptimeClock;
use crate::config::live::LiveConfig;
use crate::config::{BrokerConfig, BrokerRole};
use crate::control;
use crate::data_dir::{DataDir, random_id};
use crate::disk::blocking_pool::BlockingPool;
use crate::disk::free_space::FreeSpaceByDisk;
use crate::disk::removal::RemovalQueue;
use crate::net::transfer::TransferPool;
use ringmq_access::quotas::UsageByUser;
use ringmq_access::rates::MessageRateLimiters;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use ringmq_access::CertificateMapping;
use ringmq_access::authenticator::Authenticator;
use ringmq_core::config::ElectedEpoch;
use ringmq_core::election::{Handover, HandoverFailure};
use ringmq_core::replicate::page::ReplicaPage;
use ringmq_core::{DiskError, Now, StandbyTables};
use ringmq_service::tls::PeerDialer;

/// Interval for checking whether a handover has ended. Producers wait meanwhile.
pub(crate) const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What the shards of a slave leave to its promotion, by shard.
pub(crate) type StandbyByShard = BTreeMap<u16, StandbyTables>;

/// Channels to the threads that work for the executors. Results return as mesh messages.
#[derive(Debug)]
pub(crate) struct BackgroundThreads {
    pub(crate) blocking_pool: BlockingPool,
    pub(crate) removals: RemovalQueue,
    pub(crate) transfers: TransferPool,
}

/// The authenticator and the audit log.
#[derive(Debug, Default)]
pub(crate) struct AccessServices {
    pub(crate) authenticator: Authenticator,
    pub(crate) audit: AuditLog,
}

/// The broker's replica identity and election state, which survive a restart in another role.
#[derive(Debug, Clone)]
pub(crate) struct RoleState {
    /// The setting `role`, which decides how the broker replicates as the master.
    pub(crate) configured_role: BrokerRole,
    /// Identity of the disk among the replicas.
    pub(crate) replica_id: u64,
    /// A different number at each start, but an elected slave keeps it.
    pub(crate) incarnation: u64,
    /// The broker would be the master if there were no controller.
    pub(crate) is_master_without_controller: bool,
    /// The election result, if a controller elected this broker.
    pub(crate) elected: Option<ElectedEpoch>,
    /// This process has had the complete log in an earlier role, so its disk is not a restored
    /// backup.
    pub(crate) has_had_complete_log: bool,
    /// The broker has started as the master before a name server could tell whether it is one.
    pub(crate) is_provisional: bool,
}

impl RoleState {
    /// Creates the state of a broker that has just started in `role`.
    pub(crate) fn new(
        configured_role: BrokerRole,
        role: BrokerRole,
        page: Option<&ReplicaPage>,
    ) -> RoleState {
        // A slave normally has a master. Only a controller that has lost its state may find none,
        // and then the last master has the messages.
        let was_master = || page.is_some_and(|page| page.has_controller && page.is_master);
        let claims_master = role != BrokerRole::Slave || was_master();
        let replica_id = page.map_or_else(random_id, |page| page.replica_id);
        RoleState {
            configured_role,
            replica_id,
            incarnation: random_id(),
            is_master_without_controller: claims_master,
            elected: None,
            has_had_complete_log: false,
            is_provisional: false,
        }
    }
}

/// State shared by all executors of a broker: settings, identity, channels and flags.
#[derive(Debug)]
pub(crate) struct BrokerState {
    /// The settings at startup. [`BrokerState::live_config`] has what changed since.
    pub(crate) config: BrokerConfig,
    /// The current settings, which survive a restart in another role.
    pub(crate) live_config: Arc<LiveConfig>,
    pub(crate) role_state: RoleState,
    pub(crate) data_dir: DataDir,
    pub(crate) caught_up: CaughtUpWriter,
    pub(crate) executors: usize,
    /// A different number at every start.
    pub(crate) instance: u64,
    pub(crate) control: Arc<control::ControlPlaneState>,
    /// The certificate, and how other brokers are reached.
    pub(crate) dial: PeerDialer,
    pub(crate) mesh: ExecutorMesh,
    pub(crate) threads: BackgroundThreads,
    pub(crate) disk_spaces: FreeSpaceByDisk,
    pub(crate) files: FileBudget,
    pub(crate) clock: BrokerUptimeClock,
    /// Checks names and passwords.
    pub(crate) authenticator: Authenticator,
    pub(crate) audit: AuditLog,
    /// How client certificates map to users and servers.
    pub(crate) certificates: CertificateMapping,
    /// Quota usage of each user.
    pub(crate) usages: UsageByUser,
    /// State of the rate limits of topics and groups.
    pub(crate) rates: Arc<MessageRateLimiters>,
    /// See [`crate::machine::available_memory`].
    pub(crate) available_memory: AtomicU64,
    stopping: AtomicBool,
    data_dir_error: OnceLock<DiskError>,
    ready_shards: AtomicU32,
    stopped_shards: AtomicU32,
    connections: AtomicUsize,
    /// For each executor: whether it has ticked since the last liveness check.
    executor_has_ticked: Vec<AtomicBool>,
    /// The role in which the broker must restart.
    next_role: Mutex<Option<BrokerRole>>,
    standby: Mutex<StandbyByShard>,
}

/// What a [`BrokerState`] is built from at startup.
pub(crate) struct BrokerParts {
    pub(crate) config: BrokerConfig,
    pub(crate) live: LiveConfig,
    pub(crate) role_state: RoleState,
    pub(crate) access: AccessServices,
    pub(crate) data_dir: DataDir,
    pub(crate) disk_spaces: FreeSpaceByDisk,
    pub(crate) files: FileBudget,
    pub(crate) executors: usize,
    pub(crate) instance: u64,
    pub(crate) control: Arc<control::ControlPlaneState>,
    pub(crate) dial: PeerDialer,
    pub(crate) mesh: ExecutorMesh,
    pub(crate) threads: BackgroundThreads,
}

impl BrokerState {
    pub(crate) fn new(parts: BrokerParts) -> BrokerState {
        BrokerState {
            disk_spaces: parts.disk_spaces,
            files: parts.files,
            certificates: parts.config.certificate_mapping(),
            live_config: Arc::new(parts.live),
            role_state: parts.role_state,
            caught_up: CaughtUpWriter::start(&parts.config.data_dir, parts.data_dir.shards()),
            data_dir: parts.data_dir,
            config: parts.config,
            executors: parts.executors,
            instance: parts.instance,
            control: parts.control,
            dial: parts.dial,
            mesh: parts.mesh,
            threads: parts.threads,
            clock: BrokerUptimeClock::default(),
            authenticator: parts.access.authenticator,
            audit: parts.access.audit,
            usages: UsageByUser::default(),
            rates: Arc::default(),
            available_memory: AtomicU64::new(crate::machine::available_memory()),
            stopping: AtomicBool::new(false),
            data_dir_error: OnceLock::new(),
            ready_shards: AtomicU32::new(0),
            stopped_shards: AtomicU32::new(0),
            connections: AtomicUsize::new(0),
            executor_has_ticked: (0..parts.executors).map(|_| AtomicBool::new(false)).collect(),
            next_role: Mutex::new(None),
            standby: Mutex::default(),
        }
    }

    /// Whether access control is on.
    #[inline]
    pub(crate) fn is_access_control_on(&self) -> bool {
        self.config.is_access_control_on()
    }

    /// Whether the broker replicates from a master, which a learner does too.
    pub(crate) fn is_slave(&self) -> bool {
        self.config.role == BrokerRole::Slave || self.is_learner()
    }

    pub(crate) fn is_learner(&self) -> bool {
        self.config.role == BrokerRole::Learner
    }

    /// Returns host:port of the master to replicate from.
    pub(crate) fn master_address(&self) -> Option<String> {
        self.config.master.clone().or_else(|| self.control.master_address())
    }

    /// Requests a restart of the broker in this role.
    pub(crate) fn request_restart_in_role(&self, role: BrokerRole) {
        *self.next_role.lock().unwrap_or_else(PoisonError::into_inner) = Some(role);
    }

    /// A handover with a new number, whose timeout runs from now.
    pub(crate) fn new_handover(&self, successor: Option<u32>, timeout: Duration) -> Handover {
        let timeout_us = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
        Handover::new(random_id(), successor, timeout_us, self.clock.elapsed_us())
    }

    /// See [`Handover::poll`].
    pub(crate) fn poll_handover(
        &self,
        handover: &mut Handover,
    ) -> Option<Result<(), HandoverFailure>> {
        self.control.poll_handover(handover, self.clock.elapsed_us())
    }

    pub(crate) fn next_role(&self) -> Option<BrokerRole> {
        *self.next_role.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The shards of a slave add their tables when they have stopped. Those of the master that it
    /// becomes take them when they open.
    pub(crate) fn standby(&self) -> MutexGuard<'_, StandbyByShard> {
        self.standby.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of shards.
    pub(crate) fn shards(&self) -> u16 {
        self.data_dir.shards()
    }

    /// Returns the executor that runs a shard.
    pub(crate) fn executor_of(&self, shard: u16) -> usize {
        usize::from(shard) % self.executors
    }

    /// Returns the monotonic and wall-clock time, as passed to shards.
    pub(crate) fn now(&self) -> Now {
        Now { mono_us: self.clock.elapsed_us(), wall_ms: control::wall_ms() }
    }

    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Records that a restart would not find the data directory.
    pub(crate) fn mark_data_dir_lost(&self, error: DiskError) {
        // The first error is kept.
        let _ = self.data_dir_error.set(error);
    }

    pub(crate) fn data_dir_error(&self) -> Option<&DiskError> {
        self.data_dir_error.get()
    }

    pub(crate) fn mark_shard_ready(&self) {
        self.ready_shards.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn all_ready(&self) -> bool {
        self.ready_shards.load(Ordering::Acquire) == u32::from(self.shards())
    }

    pub(crate) fn mark_shard_stopped(&self) {
        self.stopped_shards.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn all_stopped(&self) -> bool {
        self.stopped_shards.load(Ordering::Acquire) == u32::from(self.shards())
    }

    /// Records that an executor's event loop is running.
    pub(crate) fn mark_alive(&self, executor: usize) {
        self.executor_has_ticked[executor].store(true, Ordering::Relaxed);
    }

    /// Whether every executor has been marked alive. If so, clears the marks.
    pub(crate) fn take_all_executors_alive(&self) -> bool {
        if !self.executor_has_ticked.iter().all(|alive| alive.load(Ordering::Relaxed)) {
            return false;
        }
        self.executor_has_ticked.iter().for_each(|alive| alive.store(false, Ordering::Relaxed));
        true
    }

    /// Counts an accepted connection. Returns how many there were before.
    pub(crate) fn add_connection(&self) -> usize {
        self.control.add_connections(1);
        self.connections.fetch_add(1, Ordering::Relaxed)
    }

    /// Counts a closed connection.
    pub(crate) fn remove_connection(&self) {
        self.control.add_connections(-1);
        self.connections.fetch_sub(1, Ordering::Relaxed);
    }
}
