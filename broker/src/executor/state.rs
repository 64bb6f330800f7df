//! What all executors of a broker share: settings, identity, and a few flags that other threads
//! set.
//!
//! Invariant: no request touches this. Executors look at the flags regularly.

use super::audit::Audit;
use super::mesh::Mesh;
use crate::clock::Clock;
use crate::config::live::Live;
use crate::config::{BrokerConfig, Role};
use crate::control;
use crate::data_dir::{DataDir, random_id};
use crate::disk::beside::Beside;
use crate::disk::removal::Removals;
use crate::disk::room::Rooms;
use crate::net::transfer::Transfers;
use ringmq_access::quotas::Usages;
use ringmq_access::rates::Rates;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use ringmq_access::Certificates;
use ringmq_access::guard::Guard;
use ringmq_core::config::Elected;
use ringmq_core::replicate::page::Page;
use ringmq_core::{DiskError, Now};
use ringmq_service::tls::Dial;

/// Channels to the threads beside the executors, which answer by parcel.
#[derive(Debug)]
pub(crate) struct Threads {
    pub(crate) beside: Beside,
    pub(crate) removals: Removals,
    pub(crate) transfers: Transfers,
}

/// What access control needs.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    pub(crate) guard: Guard,
    pub(crate) audit: Audit,
}

/// For how long the broker has its role, and why.
#[derive(Debug, Clone)]
pub(crate) struct RoleState {
    /// The role that is set. A slave that is elected leads in this way, or as its master did.
    pub(crate) set_role: Role,
    /// Identity of the disk among the replicas.
    pub(crate) replica_id: u64,
    /// A different number at each start, but an elected slave keeps it.
    pub(crate) run: u64,
    /// It would lead if there were no controller.
    pub(crate) claims: bool,
    /// A controller elected it.
    pub(crate) elected: Option<Elected>,
    /// This process has had the whole log in an earlier role, so its disk is no old copy.
    pub(crate) is_confirmed: bool,
}

impl RoleState {
    /// Of a broker that was just started, and has this role.
    pub(crate) fn new(set_role: Role, role: Role, page: Option<&Page>) -> RoleState {
        // A slave follows somebody who leads. Only a controller that has lost its entries may find no
        // master: then the last one has the messages.
        let has_led = || page.is_some_and(|page| page.is_governed && page.leads);
        let claims = role != Role::Slave || has_led();
        let replica_id = page.map_or_else(random_id, |page| page.replica_id);
        RoleState {
            set_role,
            replica_id,
            run: random_id(),
            claims,
            elected: None,
            is_confirmed: false,
        }
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct BrokerState {
    /// As the broker started. [`BrokerState::live`] has what changed since.
    pub(crate) config: BrokerConfig,
    /// A broker that starts again in another role takes it over.
    pub(crate) live: Arc<Live>,
    pub(crate) term: RoleState,
    pub(crate) data: DataDir,
    pub(crate) executors: usize,
    /// A different number at every start.
    pub(crate) instance: u64,
    pub(crate) control: Arc<control::Shared>,
    /// The certificate, and how other brokers are reached.
    pub(crate) dial: Dial,
    pub(crate) mesh: Mesh,
    pub(crate) threads: Threads,
    pub(crate) rooms: Rooms,
    pub(crate) clock: Clock,
    /// Checks names and passwords.
    pub(crate) guard: Guard,
    pub(crate) audit: Audit,
    /// Whom certificates of clients stand for.
    pub(crate) certificates: Certificates,
    /// What each user takes.
    pub(crate) usages: Usages,
    /// State of the rate limits of topics and groups.
    pub(crate) rates: Arc<Rates>,
    /// See [`crate::machine::available_memory`].
    pub(crate) available_memory: AtomicU64,
    stopping: AtomicBool,
    lost: OnceLock<DiskError>,
    ready_shards: AtomicU32,
    stopped_shards: AtomicU32,
    connections: AtomicUsize,
    /// Executors that have turned since somebody looked.
    turned: Vec<AtomicBool>,
    /// How the broker is to start again.
    next_role: Mutex<Option<Role>>,
}

impl BrokerState {
    pub(crate) fn new(
        (config, live, term, checks): (BrokerConfig, Live, RoleState, Checks),
        (data, rooms): (DataDir, Rooms),
        executors: usize,
        instance: u64,
        (control, dial): (Arc<control::Shared>, Dial),
        mesh: Mesh,
        threads: Threads,
    ) -> BrokerState {
        BrokerState {
            rooms,
            certificates: config.certificates(),
            config,
            live: Arc::new(live),
            term,
            data,
            executors,
            instance,
            control,
            dial,
            mesh,
            threads,
            clock: Clock::start(),
            guard: checks.guard,
            audit: checks.audit,
            usages: Usages::default(),
            rates: Arc::default(),
            available_memory: AtomicU64::new(crate::machine::available_memory()),
            stopping: AtomicBool::new(false),
            lost: OnceLock::new(),
            ready_shards: AtomicU32::new(0),
            stopped_shards: AtomicU32::new(0),
            connections: AtomicUsize::new(0),
            turned: (0..executors).map(|_| AtomicBool::new(false)).collect(),
            next_role: Mutex::new(None),
        }
    }

    /// Whether only known users are served.
    #[inline]
    pub(crate) fn checks_access(&self) -> bool {
        self.config.checks_access()
    }

    /// Whether this broker copies the log of another.
    pub(crate) fn follows(&self) -> bool {
        self.config.role == Role::Slave
    }

    /// Returns host:port of the master to copy from.
    pub(crate) fn master(&self) -> Option<String> {
        self.config.master.clone().or_else(|| self.control.master())
    }

    /// Has the broker start again in this role.
    pub(crate) fn change_role(&self, role: Role) {
        *self.next_role.lock().unwrap_or_else(PoisonError::into_inner) = Some(role);
    }

    pub(crate) fn next_role(&self) -> Option<Role> {
        *self.next_role.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of shards.
    pub(crate) fn shards(&self) -> u16 {
        self.data.shards()
    }

    /// Returns the executor that runs a shard.
    pub(crate) fn executor_of(&self, shard: u16) -> usize {
        usize::from(shard) % self.executors
    }

    /// Returns the time for a shard.
    pub(crate) fn now(&self) -> Now {
        Now { mono_us: self.clock.us(), wall_ms: control::wall_ms() }
    }

    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// A restart would not find the data directory, for this reason.
    pub(crate) fn lose(&self, why: DiskError) {
        // The first reason stays.
        let _ = self.lost.set(why);
    }

    pub(crate) fn lost(&self) -> Option<&DiskError> {
        self.lost.get()
    }

    /// One more shard is ready.
    pub(crate) fn shard_is_ready(&self) {
        self.ready_shards.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn all_ready(&self) -> bool {
        self.ready_shards.load(Ordering::Acquire) == u32::from(self.shards())
    }

    /// One more shard has finished its work.
    pub(crate) fn shard_has_stopped(&self) {
        self.stopped_shards.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn all_stopped(&self) -> bool {
        self.stopped_shards.load(Ordering::Acquire) == u32::from(self.shards())
    }

    /// An executor does its regular work.
    pub(crate) fn turns(&self, executor: usize) {
        self.turned[executor].store(true, Ordering::Relaxed);
    }

    /// Whether each of them did so since the last call.
    pub(crate) fn have_turned(&self) -> bool {
        if !self.turned.iter().all(|turned| turned.load(Ordering::Relaxed)) {
            return false;
        }
        self.turned.iter().for_each(|turned| turned.store(false, Ordering::Relaxed));
        true
    }

    /// A connection was accepted. Returns how many there were before.
    pub(crate) fn connection_came(&self) -> usize {
        self.control.connections(1);
        self.connections.fetch_add(1, Ordering::Relaxed)
    }

    /// A connection was closed.
    pub(crate) fn connection_went(&self) {
        self.control.connections(-1);
        self.connections.fetch_sub(1, Ordering::Relaxed);
    }
}
