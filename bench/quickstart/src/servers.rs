//! A name server and a broker in this process, for `dev` and `quickstart`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::Context as _;
use ringmq_broker::config::ByteSize;
use ringmq_broker::{Broker, BrokerConfig, BrokerHandle, FlushMode, RuntimePreference};
use ringmq_namesrv::{NameServer, NameServerHandle, NamesrvConfig};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::options::RuntimeArg;

/// Prefix of the error message if the name server does not start.
pub const NAMESRV_FAILED: &str = "the name server did not start";

/// Settings of the servers. Port 0 picks a free one.
#[derive(Debug, Clone)]
pub struct EmbeddedServerSettings {
    /// The broker's data directory.
    pub data_dir: PathBuf,
    /// Address on which all servers listen.
    pub listen: IpAddr,
    /// Whether `listen` may be an address beyond loopback.
    pub insecure: bool,
    /// Address at which clients reach the broker.
    pub advertise: Option<String>,
    /// Port of the name server.
    pub namesrv_port: u16,
    /// Port of the broker.
    pub broker_port: u16,
    /// Port of metrics and health checks, if they are served.
    pub http_port: Option<u16>,
    /// Number of shards in a new data directory; `None`: up to one per CPU, at most 8.
    pub shards: Option<u16>,
    /// What the broker's executors run on.
    pub runtime: RuntimeArg,
    /// Whether messages without a flush mode of their own are acknowledged only when they survive
    /// power loss.
    pub flush_sync: bool,
    /// Whether the tail cache may grow into free memory, for consumers that read a backlog.
    pub tail_cache_may_grow: bool,
}

/// Running servers. Dropping them stops them, the broker first.
#[derive(Debug)]
pub struct EmbeddedServers {
    // Fields are dropped in this order, because a broker that stops unregisters from its name
    // server.
    broker: BrokerHandle,
    namesrv: NameServerHandle,
}

/// The address at which this host reaches a server: loopback if it listens on all interfaces.
pub fn loopback_if_unspecified(address: SocketAddr) -> SocketAddr {
    let loopback = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(loopback, address.port())
}

/// Converts the result of a blocking task that starts or stops servers. A panic becomes a failure.
pub fn flatten_join_result<T>(
    joined: Result<anyhow::Result<T>, tokio::task::JoinError>,
) -> Result<T, CommandError> {
    match joined {
        Ok(result) => result.map_err(|error| CommandError::from_server_error(&error)),
        Err(_) => Err(CommandError::new(
            "a thread of a server panicked",
            "report this with the text above",
        )),
    }
}

impl EmbeddedServers {
    /// Starts the name server, then the broker, and waits until it is ready. Errors name the cause
    /// and the remedy.
    pub fn start(settings: &EmbeddedServerSettings) -> anyhow::Result<EmbeddedServers> {
        let &EmbeddedServerSettings { listen, insecure, .. } = settings;
        let namesrv = NameServer::start(NamesrvConfig {
            listen: SocketAddr::new(listen, settings.namesrv_port),
            insecure,
            // Its file would be on the disk of its only broker, and go missing with that.
            data_dir: None,
            ..NamesrvConfig::default()
        })
        .context(NAMESRV_FAILED)?;
        // Clients read a loopback address as the machine on which they reach the name server.
        let everywhere = listen.is_unspecified().then(|| Ipv4Addr::LOCALHOST.to_string());
        let broker = Broker::start(BrokerConfig {
            listen,
            port: settings.broker_port,
            insecure,
            advertise: settings.advertise.clone().or(everywhere),
            http_listen: settings.http_port.map(|port| SocketAddr::new(listen, port)),
            namesrv: vec![loopback_if_unspecified(namesrv.address()).to_string()],
            data_dir: settings.data_dir.clone(),
            shards: settings.shards,
            runtime: match settings.runtime {
                RuntimeArg::Auto => RuntimePreference::Auto,
                RuntimeArg::IoUring => RuntimePreference::IoUring,
                RuntimeArg::Portable => RuntimePreference::Portable,
            },
            flush: if settings.flush_sync { FlushMode::Sync } else { FlushMode::Async },
            auto_create_topics: true,
            tail_cache_growth_bytes: (!settings.tail_cache_may_grow).then_some(ByteSize(0)),
            ..BrokerConfig::default()
        })
        .context("the broker did not start")?;
        Ok(EmbeddedServers { broker, namesrv })
    }

    /// Address of the name server for clients on this machine.
    pub fn namesrv_address(&self) -> SocketAddr {
        loopback_if_unspecified(self.namesrv.address())
    }

    /// Address of the broker.
    pub fn broker_address(&self) -> SocketAddr {
        self.broker.address()
    }

    /// Address of metrics and health checks.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.broker.http_address().map(loopback_if_unspecified)
    }

    /// The broker's runtime: `io_uring` or `portable`.
    pub fn runtime(&self) -> &'static str {
        self.broker.runtime()
    }

    /// Number of the broker's shards.
    pub fn shards(&self) -> u16 {
        self.broker.shards()
    }

    /// Stops the broker, which first finishes its work, then the name server.
    pub fn stop(self) -> anyhow::Result<()> {
        let broker = self.broker.stop().context("the broker did not stop cleanly");
        broker.and(self.namesrv.stop().context("the name server did not stop cleanly"))
    }
}
