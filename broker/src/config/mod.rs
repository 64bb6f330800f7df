//! Settings of a broker.
//!
//! One table lists every key with its type, default and meaning. The file, the environment, flags,
//! help and `--print-config` all use it, so none can lack a key. `layers.rs` has the order of the
//! sources.

mod check;
mod functions;
mod layers;
pub(crate) mod live;
mod memory;
pub(crate) mod overrides;
mod value;

pub use layers::{ConfigError, Layers, SettingSource, command};
pub use ringmq_service::settings::{ByteSize, SettingValue};
pub use value::{BrokerRole, OnOff};

use crate::sys::runtime::choice::RuntimePreference;
use ringmq_access::CertificateMapping;
use ringmq_access::handshake::Credentials;
use ringmq_addresses::{DiscoveryEndpoint, EndpointPoller, is_url};
use ringmq_core::{FlushMode, ReplicationConfig, ShardConfig};
use ringmq_schema::limits;
use ringmq_service::settings::{DeletionTimeFormat, RackFormat};
use ringmq_service::tls::{ServerTls, TlsFiles};
use ringmq_service::{MetricsToken, cluster_key};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use value::{FlushModeTextFormat, ListSettingTextFormat};

ringmq_service::settings! {
    /// All settings. Each field is a key of the file, `RINGMQ_NAME` in the environment, and `--name`
    /// as a flag.
    #[derive(Debug, Clone, PartialEq)]
    pub struct BrokerConfig;

    /// Name of the cluster.
    cluster: String = "default".to_owned();
    /// Name of the broker. A master and its slaves share one name and form a replica set; the name
    /// must be unique in the cluster otherwise.
    broker: String = "broker-a".to_owned();
    /// Rack or availability zone. `ringmq doctor` warns if its loss would stop the replica set.
    rack: String as RackFormat = String::new();
    /// ID of this broker within its replica set. It cannot be changed later. Only the broker with ID
    /// 0 begins a new log; any other starts as a slave if it is empty.
    broker_id: u32 = 0;
    /// Replication role. With `auto`, a master waits for its in-sync slaves, and needs min_in_sync
    /// replicas once a slave has been in sync. A `sync_master` needs them from its first message on.
    /// An `async_master` does not wait, so a failover can lose acknowledged messages. A `slave`
    /// never starts a replica set, and is `auto` when it is promoted. A broker that was promoted or
    /// demoted stays so. A `learner` replicates the log at a second site: the master does not wait
    /// for it, and it serves no clients.
    role: BrokerRole = BrokerRole::Auto;
    /// Address (host:port) of the master that a slave replicates from (auto: ask the name servers).
    master: Option<String> = None;
    /// Minimum number of in-sync replicas, including the master, that must have a message before it
    /// is acknowledged. `role` says when it applies.
    min_in_sync: u32 = 2;
    /// Whether a master with fewer than min_in_sync in-sync replicas rejects messages. Producers
    /// retry until their timeout. `false`: it stores and delivers them, and reports
    /// SlaveNotAvailable.
    reject_under_replicated: bool = true;
    /// Interval between heartbeats from an idle master to its slaves.
    replica_beat: Duration = Duration::from_millis(200);
    /// Time without a response after which a master considers a slave out of sync and stops waiting
    /// for it.
    replica_silence: Duration = Duration::from_millis(600);
    /// Maximum time that a slave may lag before the master considers it out of sync and stops
    /// waiting for it.
    replica_lag: Duration = Duration::from_secs(2);
    /// Maximum time that a master waits for its slaves to acknowledge a message.
    replica_timeout: Duration = Duration::from_millis(2500);
    /// Time for which consumers and delayed messages wait for the repair of a corrupt range from
    /// another replica, before they skip it. It counts only while the controller knows that all
    /// replicas are online.
    repair_wait: Duration = Duration::from_secs(60);
    /// Whether repair_wait also counts while a replica may be offline, and limits the wait of a
    /// master that starts. Messages that only that replica has intact are then lost.
    skip_unrepaired: bool = false;
    /// Maximum size of the messages that a shard saves each time it truncates its log to follow a
    /// master. If there are more, the broker exits and keeps them in the log.
    save_truncated_bytes: ByteSize = ByteSize::mib(4096);
    /// Whether a master redirects consumers of old messages to a slave, to keep its own disk free
    /// for producers. While the master is unreachable, consumers read from slaves regardless of
    /// this setting.
    read_from_slaves: bool = false;
    /// IP address to listen on. A non-loopback address requires both TLS and access control, or
    /// --insecure.
    listen: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    /// Port to listen on; 0 picks a free port.
    port: u16 = 10911;
    /// Host, or host:port, advertised to clients, if it differs from the listen address.
    advertise: Option<String> = None;
    /// Allow listening on a non-loopback address without TLS or access control.
    insecure: bool = false;
    /// PEM file with the broker's certificate, followed by its CA chain. Enables TLS on all ports
    /// and for connections to other servers. The file is reloaded when it changes.
    tls_cert: Option<PathBuf> = None;
    /// PEM file with the private key for tls_cert.
    tls_key: Option<PathBuf> = None;
    /// PEM file with the CA certificates for mutual TLS. Clients and other servers must present a
    /// certificate signed by one of these CAs.
    tls_client_ca: Option<PathBuf> = None;
    /// Also accept clients without a certificate. If access control is on, they must authenticate
    /// with a password.
    tls_client_optional: bool = false;
    /// PEM file with the CA certificates used to verify other servers, or `system` for the system
    /// trust store (if not set: the last certificate in tls_cert).
    tls_ca: Option<PathBuf> = None;
    /// Access control. `on`: clients must authenticate, and requests are authorized by ACLs. `off`:
    /// all requests are allowed. Name servers have the same setting.
    access: OnOff = OnOff::Off;
    /// File with the shared secret that brokers and name servers use to authenticate each other.
    /// Create it with `ringmq generate cluster-key FILE`. Required with `access = "on"`, unless
    /// certificate_servers is set.
    cluster_key_file: Option<PathBuf> = None;
    /// `on`: with access control, authenticate a client as the user named in its certificate,
    /// without a password.
    certificate_users: OnOff = OnOff::Off;
    /// Certificate names of the cluster's servers, separated by `;`. A server that presents one of
    /// them is authenticated without the cluster key.
    certificate_servers: Vec<String> as ListSettingTextFormat = Vec::new();
    /// Audit log file. One JSON line is appended for each change to users, topics and groups, and
    /// for denied requests.
    audit_file: Option<PathBuf> = None;
    /// Name server addresses, separated by `;`, or an HTTP URL that returns this list.
    namesrv: Vec<String> as ListSettingTextFormat = Vec::new();
    /// HTTP URL that returns the list of name servers. Used only if namesrv is not set. Only
    /// http:// is supported, and redirects are not followed.
    namesrv_url: Option<String> = None;
    /// Interval for polling the name server URL. Clients should use about the same interval. The
    /// broker disconnects from a name server that is missing from six consecutive responses.
    namesrv_poll: Duration = EndpointPoller::DEFAULT_INTERVAL;
    /// Timeout for a request to the name server URL.
    namesrv_url_timeout: Duration = Duration::from_secs(5);
    /// Interval between DNS lookups of name server host names. The broker registers with every
    /// resolved address, and disconnects from one that is missing from six consecutive lookups.
    namesrv_lookup: Duration = Duration::from_secs(5);
    /// Directory with the broker's identity and the logs of its shards.
    data_dir: PathBuf = PathBuf::from("ringmq-data");
    /// Whether the broker creates its data directory if that is missing or empty. Turn it off after
    /// the first start, so that the broker does not start empty when its disk is not mounted.
    create_data_dir: bool = true;
    /// Directories on further disks, separated by `;` or `,`. When the data directory is created, the
    /// shards are spread over it and these. `ringmq log move` moves a shard later.
    extra_data_dirs: Vec<PathBuf> as ListSettingTextFormat = Vec::new();
    /// Number of shards, each with its own log. Fixed when the data directory is created (auto: one
    /// per available CPU, less one if they are then pinned; at most 8, at most one per 256 MiB of
    /// memory, and at least one per directory).
    shards: Option<u16> = None;
    /// Number of threads that run the shards (auto: one per shard, but at most one per CPU).
    cores: Option<u16> = None;
    /// Whether each shard thread is pinned to one CPU (auto: with four or more CPUs, if other brokers
    /// leave enough of them and one stays spare, and never in a container).
    pin: Option<String> = None;
    /// I/O runtime: `io_uring`, `portable`, or `auto`, which uses io_uring if the host allows it.
    runtime: RuntimePreference = RuntimePreference::Auto;
    /// Time that a shard thread busy-polls for requests before it sleeps, in µs; 0 disables
    /// polling. A thread without a dedicated CPU polls for at most 25 µs, and the portable runtime
    /// never polls.
    busy_poll_us: u32 = 250;
    /// Listen address for /metrics, /healthz and /readyz; port 0 picks a free port, `off` disables
    /// the endpoints.
    http_listen: Option<SocketAddr> = Some(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 5557));
    /// File with a token that requests for /metrics must send as `Authorization: Bearer TOKEN`. If
    /// not set, /metrics needs no authentication.
    metrics_token_file: Option<PathBuf> = None;
    /// Flush mode. `sync`: acknowledge messages once they are durable on disk. `async`: acknowledge
    /// them once they survive a crash of the broker, and flush within async_flush.
    flush: FlushMode as FlushModeTextFormat = FlushMode::Sync;
    /// Maximum time between acknowledging a message and flushing it with `flush = "async"`.
    async_flush: Duration = Duration::from_millis(500);
    /// Maximum amount of written data that waits for a flush to begin.
    async_flush_bytes: ByteSize = ByteSize::mib(16);
    /// Size of each shard's staging ring for ASYNC messages, capped at segment_bytes; 0 disables it.
    staging_bytes: ByteSize = ByteSize::mib(32);
    /// Size of a log segment file, at least 1 MiB.
    segment_bytes: ByteSize = ByteSize::mib(256);
    /// Size of the first segment of a new log, at least 64 KiB. Each following segment is up to
    /// twice as large, until segment_bytes is reached.
    first_segment_bytes: ByteSize = ByteSize::mib(1);
    /// Retention time for topics that do not set their own, applied to whole segments; 0 means
    /// unlimited. Unless it is set, unread messages are kept longer, until disk space runs low.
    retention: Duration as DeletionTimeFormat = Duration::from_secs(72 * 3600);
    /// Retention size per topic on this broker, unless the topic sets its own; 0 means unlimited.
    retention_bytes: ByteSize = ByteSize(0);
    /// Time to wait after a system clock jump before retention uses the new time; 0 uses it
    /// immediately.
    clock_hold: Duration as DeletionTimeFormat = Duration::from_secs(600);
    /// Time to wait after a system clock jump before delayed messages are delivered by the new
    /// time; 0 uses it immediately.
    delay_hold: Duration = Duration::from_secs(10);
    /// Log growth after which a shard writes a snapshot of its state. This limits how much of the
    /// log is replayed on restart.
    snapshot_bytes: ByteSize = ByteSize::mib(256);
    /// Minimum interval between snapshots, unless the log has grown by twice snapshot_bytes.
    snapshot_pause: Duration = Duration::from_secs(10);
    /// Idle time after which a shard records the flushed position of its log.
    idle_mark: Duration = Duration::from_millis(500);
    /// Minimum size of a range of expired messages that is freed by punching a hole in its segment
    /// file; 0 disables hole punching.
    hole_bytes_min: ByteSize = ByteSize(64 << 10);
    /// Maximum number of holes punched in one segment file; the largest ranges are freed first.
    /// Each hole costs 16 bytes of memory and some disk I/O.
    max_holes_per_segment: usize = 1024;
    /// Size of the index page cache per shard (auto: 16 MiB, less on hosts with little memory).
    index_cache_bytes: Option<ByteSize> = None;
    /// Size of the per-shard cache for log data read from disk for lagging consumers (auto: 16 MiB,
    /// less on hosts with little memory).
    read_cache_bytes: Option<ByteSize> = None;
    /// Size of the per-shard cache for the most recently written log data (auto: 64 MiB, less on
    /// hosts with little memory).
    tail_cache_bytes: Option<ByteSize> = None;
    /// Maximum growth of each shard's tail cache for bulk writes that a consumer group or slave has
    /// not read; 0 disables growth. Together they grow by at most a fifth of the available memory
    /// beyond 1 GiB (auto: 4 GiB, or 0 if tail_cache_bytes is set).
    tail_cache_growth_bytes: Option<ByteSize> = None;
    /// How long a grown tail cache keeps log data before it returns the memory.
    tail_cache_growth_time: Duration = Duration::from_secs(60);
    /// Memory preallocated for log buffers per shard thread; 0 disables preallocation (auto: 32
    /// MiB, less on hosts with little memory).
    ready_memory_bytes: Option<ByteSize> = None;
    /// Maximum size of a single write to the log.
    unit_bytes: ByteSize = ByteSize::mib(1);
    /// Maximum delay of a delayed message.
    max_delay: Duration = Duration::from_millis(limits::DELAY_MS_MAX);
    /// Maximum number of pending delayed messages per shard that are due earlier than one already
    /// delivered, which happens when the clock is set back, or while they wait for the source of a move.
    max_timers_behind: usize = 65_536;
    /// Maximum number of recalled delayed messages per shard whose delivery time has not yet
    /// passed.
    max_timers_recalled: usize = 100_000;
    /// Maximum number of (idempotent producer, queue) combinations that a shard tracks for
    /// deduplication. At the limit, it forgets those that have been idle longest.
    max_idempotent_producers: usize = 100_000;
    /// How long the deduplication state of an idempotent producer is kept after its last message.
    idempotence_memory: Duration = Duration::from_secs(3600);
    /// Time after which the broker first checks back with the producers about an open transaction.
    transaction_timeout: Duration = Duration::from_secs(6);
    /// Interval between check-backs for an open transaction.
    transaction_check_interval: Duration = Duration::from_secs(30);
    /// Maximum number of check-backs per transaction. After that, a copy of the half message is
    /// written to RMQ_SYS_TRANS_CHECK_MAX_TIME_TOPIC.
    max_transaction_checks: usize = 15;
    /// How long the outcome of a committed or rolled-back transaction is kept. A transaction that
    /// stays open for this long is given up, as after max_transaction_checks.
    transaction_memory: Duration as DeletionTimeFormat = Duration::from_secs(24 * 3600);
    /// Maximum number of keys per shard across all compacted topics (latest_per_key). Each key uses
    /// about 80 bytes of memory.
    max_latest_keys: usize = 5_000_000;
    /// How long compacted topics retain a tombstone (a message that deletes its key).
    keep_deleted_keys: Duration as DeletionTimeFormat = Duration::from_secs(24 * 3600);
    /// Maximum number of open transactions per shard. Each uses about 250 bytes of memory.
    max_open_transactions: usize = 5_000_000;
    /// Maximum number of completed transactions per shard whose outcome is kept.
    max_ended_transactions: usize = 100_000;
    /// Maximum number of popped, unacknowledged messages per consumer group and queue. At the
    /// limit, the group receives no new messages from that queue.
    max_pop_in_flight: usize = 10_000;
    /// Maximum number of messages per queue that did not match one consumer's filter and are kept
    /// for other consumers of the group. At the limit, consumers with a filter receive no new
    /// messages from that queue.
    max_pop_unwanted: usize = 10_000;
    /// Maximum number of popped, unacknowledged messages per shard across all groups and queues,
    /// including messages kept for other filters.
    max_pops_in_flight: usize = 1_000_000;
    /// Maximum number of JMS message groups per shard that are bound to a consumer. Above it, the
    /// least recently used one may move to another consumer.
    max_pop_bindings: usize = 100_000;
    /// Maximum number of concurrent log writes per shard.
    units_in_flight: usize = 8;
    /// Size up to which a log write counts as small for small_units_in_flight.
    small_unit_bytes: ByteSize = ByteSize(128 << 10);
    /// Maximum number of concurrent small durable writes. At the limit, messages are batched into
    /// larger writes.
    small_units_in_flight: usize = 2;
    /// Maximum amount of received but unwritten data per shard before producers have to wait (auto:
    /// 16 MiB, less on hosts with little memory).
    backlog_bytes: Option<ByteSize> = None;
    /// Maximum amount of log data in one fetch response.
    fetch_bytes: ByteSize = ByteSize::mib(4);
    /// Amount of space after the end of the log that is pre-filled with zeros while that makes
    /// short writes faster; 0 disables this.
    zero_ahead_bytes: ByteSize = ByteSize::mib(4);
    /// Maximum number of concurrent disk reads per shard.
    reads_in_flight: usize = 16;
    /// Rate at which full segments are scanned for corruption, in bytes per second for the whole
    /// broker; 0 scans only where corruption was detected. Corrupt ranges are repaired from another
    /// replica.
    scrub_rate: ByteSize = ByteSize::mib(10);
    /// Rate at which queues are copied to other brokers, in bytes per second for the whole broker; 0
    /// is no limit.
    move_rate: ByteSize = ByteSize::mib(100);
    /// Maximum number of queues that are copied to other brokers at a time.
    max_moves: u32 = 4;
    /// How long a move waits for consumers to commit and release its queue.
    move_release: Duration = Duration::from_secs(10);
    /// Maximum time for which a move freezes its queue. Then the queue is served again, and the move
    /// is retried.
    move_freeze: Duration = Duration::from_secs(2);
    /// Delayed messages that are due within this time after a move wait on the old broker. Later
    /// ones are copied, and can be delivered twice if that takes longer.
    move_timer_lead: Duration = Duration::from_secs(600);
    /// Timeout for a disk write, sync or read. An operation that takes longer is treated as failed.
    disk_timeout: Duration = Duration::from_secs(30);
    /// Number of threads per disk for zero-copy transfers from file to socket; with 0, the shard
    /// threads read and send the messages.
    transfer_threads: u16 = 2;
    /// Minimum size of a contiguous range of messages that is sent by zero-copy transfer; 0
    /// disables such transfers.
    transfer_bytes_min: ByteSize = ByteSize(64 << 10);
    /// Bytes of a backlog after which a fast consumer gets one more window of direct reads ahead of
    /// it, instead of zero-copy transfers. Not beside durable writes; 0 disables such reads.
    direct_read_step_bytes: ByteSize = ByteSize(512 << 10);
    /// Maximum amount of data that each shard thread has queued for the transfer threads, at least
    /// 1 MiB.
    transfer_bytes: ByteSize = ByteSize::mib(256);
    /// Maximum time that a transfer thread yields to durable writes on its disk. It pauses no
    /// longer than it has been reading; 0 disables pausing.
    transfer_pause: Duration = Duration::from_millis(20);
    /// Maximum number of connections. Reduced automatically if the open file limit would leave too
    /// few file descriptors for the log.
    max_connections: usize = 10_000;
    /// Maximum size of a request frame, up to the protocol limit.
    max_frame_bytes: ByteSize = ByteSize(limits::FRAME_BYTES_MAX as u64);
    /// Maximum number of in-flight requests per connection.
    max_in_flight: usize = 8192;
    /// Maximum total size of in-flight requests per connection. Above it, the broker stops reading
    /// from the connection.
    max_in_flight_bytes: ByteSize = ByteSize::mib(32);
    /// Maximum size of unsent responses per connection. Above it, the broker stops reading from the
    /// connection; at four times this size, it closes the connection.
    max_output_bytes: ByteSize = ByteSize::mib(16);
    /// Minimum free disk space. Messages are rejected while free space is below both this value and
    /// disk_free_percent.
    disk_free_bytes: ByteSize = ByteSize(1 << 30);
    /// Minimum free disk space as a percentage of the disk size. The smaller of this and
    /// disk_free_bytes applies.
    disk_free_percent: u16 = 5;
    /// Time within which a new connection must send its Hello request.
    handshake_timeout: Duration = Duration::from_secs(5);
    /// Time after which an idle connection with no request in flight is closed.
    idle_timeout: Duration = Duration::from_secs(120);
    /// Timeout for receiving the rest of a partially received frame.
    frame_timeout: Duration = Duration::from_secs(30);
    /// Time after which a connection is closed if the peer does not read any of the data sent to
    /// it.
    send_timeout: Duration = Duration::from_secs(30);
    /// Maximum time to wait during shutdown for in-flight work, and for a slave to catch up.
    stop_timeout: Duration = Duration::from_secs(30);
    /// Maximum number of clients registered on one connection (a gateway registers many); 0 allows
    /// none.
    max_connection_clients: usize = 10_000;
    /// Maximum number of registered clients on the broker. Others work, but are not listed in full.
    max_clients: usize = 100_000;
    /// Maximum memory used for client registrations.
    max_client_bytes: ByteSize = ByteSize::mib(32);
    /// Maximum number of topics.
    max_topics: usize = 100_000;
    /// Maximum number of queues across all topics.
    max_queues: usize = 1_000_000;
    /// Maximum number of consumer groups.
    max_groups: usize = 10_000;
    /// How long the deletion of a topic or consumer group is remembered. A broker that was offline
    /// for longer recreates them when it returns.
    remember_deletions: Duration as DeletionTimeFormat = Duration::from_secs(30 * 24 * 3600);
    /// How long the trash keeps messages other than conflicts. It ends early when disk space is low.
    deletion_grace: Duration as DeletionTimeFormat = Duration::from_secs(24 * 3600);
    /// How far the clocks of brokers may differ. If a broker misses the deletion of a topic, and has
    /// stored messages this shortly before it, its trash keeps them as a conflict: they may be newer.
    max_clock_skew: Duration as DeletionTimeFormat = Duration::from_secs(60);
    /// Maximum number of members per consumer group.
    max_members: usize = 10_000;
    /// Maximum number of long-polling fetch requests per shard. The same limit applies separately
    /// to pop requests.
    max_waiting_fetches: usize = 65_536;
    /// Maximum number of long-polling fetch requests per queue.
    max_queue_fetches: usize = 1024;
    /// Maximum number of fetch requests per connection that read from disk concurrently. Further
    /// requests are queued.
    max_connection_reads: usize = 16;
    /// Maximum number of filters per fetch request. A consumer uses one for each filtered topic.
    max_fetch_filters: usize = 1024;
    /// Maximum number of tags per filter.
    max_filter_tags: usize = 64;
    /// Maximum total size of the SQL filter expressions in one fetch request.
    max_filter_bytes: ByteSize = ByteSize(64 << 10);
    /// Whether filter functions run. `off`: deploys are rejected, and consumers whose filters call a
    /// function wait.
    functions: OnOff = OnOff::On;
    /// Whether a broker that may have missed a deploy calls functions only after it has reached the
    /// other brokers. `off`: it calls the versions that it has, which can skip messages.
    confirm_functions: OnOff = OnOff::On;
    /// Maximum number of filter functions.
    max_functions: usize = 64;
    /// Maximum size of a filter function's module, up to 768 KiB.
    max_function_bytes: ByteSize = ByteSize(256 << 10);
    /// Maximum total size of all modules. Every snapshot of every shard contains them.
    max_function_total_bytes: ByteSize = ByteSize::mib(4);
    /// Maximum memory of a function instance, from 64 KiB to 256 MiB.
    function_memory: ByteSize = ByteSize::mib(4);
    /// Number of function instances that a shard keeps between calls (auto: 16, fewer on hosts with
    /// little memory).
    function_instances: Option<u16> = None;
    /// Longest body that a function sees, after decompression. Of a longer one it gets the length.
    function_body_bytes: ByteSize = ByteSize(64 << 10);
    /// Fuel of one function call. A WebAssembly instruction uses about 1. The shard does nothing else
    /// during a call.
    function_fuel: u32 = 100_000;
    /// Additional fuel of a call for each byte of its input.
    function_fuel_per_byte: u16 = 64;
    /// Percentage of a shard's time that filter functions may use, from 1 to 90.
    function_share: u32 = 25;
    /// Maximum number of produce requests per shard that are waiting to be written.
    max_waiting_produces: usize = 262_144;
    /// Maximum time that a produce request waits for an overloaded shard. It is rejected after this
    /// time, or after the producer's own timeout if that is shorter.
    max_request_wait: Duration = Duration::from_secs(3);
    /// Maximum number of full segments per shard whose index has not been written yet. At the
    /// limit, the shard rejects messages.
    max_unindexed_segments: usize = 8;
    /// Maximum number of lookups by time, key or ID per shard that are waiting for the disk.
    max_lookups: usize = 256;
    /// Maximum number of segments searched by one lookup by key or ID. The response tells the
    /// client where to continue.
    max_lookup_segments: usize = 4096;
    /// Maximum number of request-reply inboxes per shard.
    max_inboxes: usize = 65_536;
    /// Time after which a reply inbox expires once its producer has stopped polling it.
    inbox_expiry: Duration = Duration::from_secs(30);
    /// Maximum number of undelivered replies per shard.
    max_waiting_replies: usize = 65_536;
    /// Maximum total size of undelivered replies per shard; at least 5 MiB, so that the largest
    /// reply fits.
    max_reply_bytes: ByteSize = ByteSize::mib(16);
    /// Maximum session timeout that a consumer group member may request.
    max_session_timeout: Duration = Duration::from_secs(300);
    /// Grace period for a disconnected consumer to reconnect before its queues are reassigned.
    reconnect_time: Duration = Duration::from_secs(2);
    /// Whether a consumer group is created automatically on first use.
    create_groups: bool = true;
    /// Whether a topic is created automatically when a producer first sends to it, with 8 queues
    /// and any message type. Must be enabled on all brokers.
    auto_create_topics: bool = false;
}

impl BrokerConfig {
    /// Returns the paths of the TLS certificates and the key.
    pub(crate) fn tls_files(&self) -> TlsFiles {
        TlsFiles {
            cert: self.tls_cert.clone(),
            key: self.tls_key.clone(),
            client_ca: self.tls_client_ca.clone(),
            client_optional: self.tls_client_optional,
            ca: self.tls_ca.clone(),
        }
    }

    /// Reads the certificates, the metrics token and the cluster key, as a start does.
    pub(crate) fn check_credential_files(&self) -> Result<(), ConfigError> {
        ServerTls::load(self.tls_files())?;
        MetricsToken::read(self.metrics_token_file.as_deref())?;
        self.cluster_key_credentials().map(drop)
    }

    /// Returns how client certificates map to users and servers.
    pub(crate) fn certificate_mapping(&self) -> CertificateMapping {
        let servers = self.certificate_servers.clone();
        CertificateMapping {
            authenticates_users: self.certificate_users == OnOff::On,
            server_names: servers,
        }
    }

    /// Returns the configured name server addresses. Empty if they come from an HTTP endpoint.
    pub(crate) fn name_servers(&self) -> &[String] {
        match &self.namesrv[..] {
            [url] if is_url(url) => &[],
            addresses => addresses,
        }
    }

    /// Returns the HTTP endpoint that lists the name servers, if one is configured.
    pub(crate) fn namesrv_endpoint(&self) -> Result<Option<DiscoveryEndpoint>, ConfigError> {
        let (key, url) = match &self.namesrv[..] {
            [url] if is_url(url) => ("namesrv", url),
            [] => match &self.namesrv_url {
                Some(url) => ("namesrv_url", url),
                None => return Ok(None),
            },
            _ => return Ok(None),
        };
        let endpoint = DiscoveryEndpoint::new(url, self.namesrv_url_timeout);
        endpoint.map(Some).map_err(|reason| ConfigError::Rejected { key, reason })
    }

    /// Whether access control is on.
    #[inline]
    pub(crate) fn is_access_control_on(&self) -> bool {
        self.access == OnOff::On
    }

    /// Returns the credentials for connecting to other servers, if there is a cluster key.
    pub(crate) fn cluster_key_credentials(&self) -> Result<Option<Credentials>, ConfigError> {
        let Some(path) = &self.cluster_key_file else { return Ok(None) };
        let key = cluster_key::read(path)
            .map_err(|reason| ConfigError::Rejected { key: "cluster_key_file", reason })?;
        Ok(Some(Credentials::for_server(&key)))
    }

    /// Returns the settings of one shard.
    pub(crate) fn to_shard_config(&self, shard: u16, shards: u16, log_id: u64) -> ShardConfig {
        let memory = self.memory_budget();
        // No `..Default::default()` here, so that a limit without a setting does not compile.
        ShardConfig {
            shard,
            shards,
            log_id,
            format: ringmq_core::DataFormat::NEWEST,
            is_restored: false,
            rates: Default::default(),
            broker: self.broker.clone(),
            flush: self.flush,
            segment_bytes: self.segment_bytes.0,
            first_segment_bytes: self.first_segment_bytes.0,
            small_unit_bytes: self.small_unit_bytes.as_usize(),
            small_units_in_flight: self.small_units_in_flight,
            unit_bytes: self.unit_bytes.as_usize(),
            units_in_flight: self.units_in_flight,
            backlog_bytes: memory.write_backlog,
            tail_cache_bytes: memory.tail_cache,
            async_flush_ms: ms(self.async_flush),
            async_flush_bytes: self.async_flush_bytes.as_usize(),
            staging_bytes: self.staging_bytes.0,
            idle_mark_ms: ms(self.idle_mark),
            snapshot_bytes: self.snapshot_bytes.0,
            snapshot_interval_ms: ms(self.snapshot_pause),
            hole_bytes_min: self.hole_bytes_min.0,
            holes_per_segment: self.max_holes_per_segment,
            retention_ms: ms(self.retention),
            is_retention_set: false, // `LiveConfig` knows the sources.
            retention_bytes: self.retention_bytes.0,
            clock_hold_ms: ms(self.clock_hold),
            delay_hold_ms: ms(self.delay_hold),
            index_cache_bytes: memory.index_cache,
            lookups: self.max_lookups,
            lookup_segments: self.max_lookup_segments,
            read_cache_bytes: memory.read_cache,
            fetch_bytes: self.fetch_bytes.as_usize(),
            transfer_bytes_min: self.transfer_bytes_min.as_usize(),
            direct_read_step_bytes: self.direct_read_step_bytes.as_usize(),
            delay_ms_max: ms(self.max_delay),
            timers_behind: self.max_timers_behind,
            timers_recalled: self.max_timers_recalled,
            idempotent_producers: self.max_idempotent_producers,
            idempotence_memory_ms: ms(self.idempotence_memory),
            compacted_keys_max: self.max_latest_keys,
            tombstone_retention_ms: ms(self.keep_deleted_keys),
            transactions: self.max_open_transactions,
            transactions_resolved: self.max_ended_transactions,
            transaction_memory_ms: ms(self.transaction_memory),
            transaction_check_ms: ms(self.transaction_timeout),
            transaction_check_interval_ms: ms(self.transaction_check_interval),
            transaction_checks: self.max_transaction_checks as u32,
            pop_in_flight: self.max_pop_in_flight,
            pop_unmatched: self.max_pop_unwanted,
            pop_bindings: self.max_pop_bindings,
            pops_in_flight: self.max_pops_in_flight,
            scrub_rate: self.scrub_rate.0,
            moves: ringmq_core::config::QueueMoveConfig {
                bytes_per_second: self.move_rate.0,
                concurrency: self.max_moves,
                consumer_release_timeout_ms: ms(self.move_release),
                freeze_timeout_ms: ms(self.move_freeze),
                timer_lead_ms: ms(self.move_timer_lead),
            },
            waiting_fetches: self.max_waiting_fetches,
            queue_fetches: self.max_queue_fetches,
            connection_reads: self.max_connection_reads,
            fetch_filters: self.max_fetch_filters,
            filter_tags: self.max_filter_tags,
            filter_bytes: self.max_filter_bytes.as_usize(),
            functions: self.function_config(),
            waiting_produces: self.max_waiting_produces,
            request_wait_ms: ms(self.max_request_wait),
            unindexed_segments: self.max_unindexed_segments,
            inboxes: self.max_inboxes,
            inbox_expiry_ms: ms(self.inbox_expiry),
            waiting_replies: self.max_waiting_replies,
            reply_bytes: self.max_reply_bytes.as_usize(),
            connection_clients: self.max_connection_clients,
            clients: self.max_clients,
            client_bytes: self.max_client_bytes.as_usize(),
            topics: self.max_topics,
            queues: self.max_queues as u64,
            groups: self.max_groups,
            remember_deletions_ms: ms(self.remember_deletions),
            deletion_grace_ms: ms(self.deletion_grace),
            clock_skew_ms: ms(self.max_clock_skew),
            members: self.max_members,
            session_timeout_ms: ms(self.max_session_timeout),
            reconnect_ms: ms(self.reconnect_time),
            create_groups: self.create_groups,
            replication: ReplicationConfig {
                replica_number: self.broker_id,
                address: self.advertise.clone().unwrap_or_default(),
                mode: self.role.replication_mode(),
                min_in_sync: self.min_in_sync,
                rejects_below_min: self.reject_under_replicated,
                heartbeat_ms: ms(self.replica_beat),
                slave_silence_ms_max: ms(self.replica_silence),
                slave_lag_ms_max: ms(self.replica_lag),
                slave_ack_timeout_ms: ms(self.replica_timeout),
                repair_wait_ms: ms(self.repair_wait),
                skips_unrepaired: self.skip_unrepaired,
                read_from_slaves: self.read_from_slaves,
                ..ReplicationConfig::default()
            },
        }
    }

    /// Returns all settings, each with its meaning and its source, for `--print-config`. The text
    /// can be used as a file.
    pub fn describe(&self, layers: &Layers) -> String {
        let lines = KEYS.iter().map(|key| {
            // A retention that is set is a hard limit, even with the default's value.
            let is_unset =
                key.name == "retention" && layers.source(key.name) == SettingSource::Default;
            let comment = if is_unset { "#" } else { "" };
            let value = format!("{comment}{} = {:?}", key.name, (key.show)(self));
            format!("# {}\n{value:<48} # {}\n", key.about, layers.source(key.name))
        });
        lines.collect()
    }
}

fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
