//! The servers that RingMQ is compared with: RocketMQ, mosquitto and ActiveMQ Artemis.

use ringmq_test_kit::{ServerProcess, eventually, unshared_address};
use ringmq_tests::remoting::RemotingTestClient;
use serde::Deserialize;
use serde_json::json;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

/// A third-party broker whose behaviour clients expect, and that RingMQ is compared with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ReferenceServer {
    #[default]
    RocketMq,
    Mosquitto,
    Artemis,
}

/// The addresses that clients connect to, by protocol. Producers use the first address of a pair,
/// and consumers the second.
#[derive(Default)]
pub(super) struct ProtocolEndpoints {
    pub(super) remoting: [String; 2],
    pub(super) grpc: [String; 2],
    pub(super) mqtt: [String; 2],
    /// MQTT over WebSocket, which not every build of mosquitto has.
    pub(super) websocket: Option<String>,
    pub(super) amqp: [String; 2],
}

/// The processes of a reference server. Dropping this stops them.
pub(super) struct RunningReferenceServer {
    pub(super) addresses: ProtocolEndpoints,
    _servers: Vec<ServerProcess>,
    _home: tempfile::TempDir,
}

impl ReferenceServer {
    /// Starts the server. Returns `None` unless `cargo xtask` has set its path in the environment.
    pub(super) fn start(self) -> Option<RunningReferenceServer> {
        let build_dir = std::env::var_os(format!("COMPARE_{self:?}").to_uppercase())?;
        let home = tempfile::tempdir().unwrap();
        let start = match self {
            ReferenceServer::RocketMq => start_rocketmq,
            ReferenceServer::Mosquitto => start_mosquitto,
            ReferenceServer::Artemis => start_artemis,
        };
        let (addresses, servers) = start(Path::new(&build_dir), home.path());
        Some(RunningReferenceServer { addresses, _servers: servers, _home: home })
    }
}

/// Builds a `java` command with the classes and jars that Maven has put into `build_dir`.
pub(super) fn java_command(build_dir: &Path, home: &Path) -> Command {
    let mut java = Command::new("java");
    // Clients write logs and offsets into their home, and a killed JVM leaves temporary files.
    java.args(["user.home", "java.io.tmpdir"].map(|key| format!("-D{key}={}", home.display())));
    java.args([
        "-XX:TieredStopAtLevel=1",
        "-XX:+UseSerialGC",
        "--add-exports=java.base/sun.nio.ch=ALL-UNNAMED",
    ]);
    // The old Netty of RocketMQ 4.7.1 needs this option.
    java.arg("--add-opens=java.base/java.nio=ALL-UNNAMED");
    java.arg("-cp").arg(format!("{0}/classes:{0}/lib/*", build_dir.display()));
    java
}

/// A free port at the one loopback address of all reference servers, which their certificates name.
/// No outgoing connection uses it.
pub(super) fn reference_address() -> SocketAddr {
    static HOST: LazyLock<IpAddr> = LazyLock::new(|| unshared_address().ip());
    TcpListener::bind((*HOST, 0)).unwrap().local_addr().unwrap()
}

fn same_address_twice(address: SocketAddr) -> [String; 2] {
    [(); 2].map(|()| address.to_string())
}

/// Free ports below the ephemeral range. Inside it, any outgoing connection can take a port from a server
/// that will listen on all interfaces.
fn free_non_ephemeral_ports() -> [u16; 3] {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap();
    let lowest: u16 = range.split_whitespace().next().unwrap().parse().unwrap();
    let mut free =
        (1024..lowest).rev().filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    [(); 3].map(|()| free.next().expect("a port is free below ip_local_port_range"))
}

/// Starts RocketMQ from its jars: a name server, a broker and a proxy.
fn start_rocketmq(build_dir: &Path, home: &Path) -> (ProtocolEndpoints, Vec<ServerProcess>) {
    let [namesrv, broker] = [(); 2].map(|()| reference_address());
    let [grpc, remoting, ha] =
        free_non_ephemeral_ports().map(|port| SocketAddr::new(namesrv.ip(), port));
    let ip = namesrv.ip();
    let store = home.join("store");
    let write_file = |name: &str, text: String| {
        std::fs::write(home.join(name), text).unwrap();
        home.join(name)
    };
    let namesrv_config =
        write_file("names", format!("listenPort={}\nbindAddress={ip}\n", namesrv.port()));
    // The settings differ from the defaults in addresses, features that are off by default, and
    // intervals.
    let broker_config = write_file(
        "broker",
        format!(
            "brokerClusterName=default\nbrokerName=broker-a\nnamesrvAddr={namesrv}\nbrokerIP1={ip}\n\
             bindAddress={ip}\nlistenPort={}\nhaListenPort={}\nstorePathRootDir={}\n\
             diskMaxUsedSpaceRatio=99\nmappedFileSizeCommitLog=268435456\nenablePropertyFilter=true\n\
             transactionTimeOut=2000\ntransactionCheckInterval=2000\nbrokerFastFailureEnable=false\n",
            broker.port(),
            ha.port(),
            store.display()
        ),
    );
    let proxy_config = json!({
        "rocketMQClusterName": "default", "namesrvAddr": namesrv.to_string(), "proxyMode": "local",
        "brokerConfigPath": broker_config, "grpcServerPort": grpc.port(), "remotingListenPort": remoting.port(),
        "useEndpointPortFromRequest": true, "grpcClientConsumerMinLongPollingTimeoutMillis": 1000,
    });
    let proxy_config = write_file("proxy", proxy_config.to_string());
    let start = |class: &str, flag: &str, settings: &Path| {
        let mut java = java_command(build_dir, home);
        java.args([&format!("org.apache.rocketmq.{class}"), flag]).arg(settings);
        java.env("ROCKETMQ_HOME", home).current_dir(home);
        ServerProcess::spawn(class, java).unwrap()
    };
    let name_server = start("namesrv.NamesrvStartup", "-c", &namesrv_config);
    eventually("the name server listens", || TcpStream::connect(namesrv).is_ok());
    // The proxy runs the broker in its own process.
    let proxy = start("proxy.ProxyStartup", "-pc", &proxy_config);
    eventually("the proxy listens", || TcpStream::connect(grpc).is_ok());
    let mut connection = RemotingTestClient::connect(namesrv);
    eventually("the broker registers", || {
        connection.call(105, &[("topic", "default")], b"").code == 0
    });
    let addresses = ProtocolEndpoints {
        remoting: same_address_twice(namesrv),
        grpc: same_address_twice(grpc),
        ..ProtocolEndpoints::default()
    };
    (addresses, vec![name_server, proxy])
}

fn start_mosquitto(program: &Path, home: &Path) -> (ProtocolEndpoints, Vec<ServerProcess>) {
    let address = reference_address();
    let ip = address.ip();
    let port = address.port();
    let settings = format!(
        "listener {port} {ip}\nallow_anonymous true\nlog_type error\nset_tcp_nodelay true\n"
    );
    let file = home.join("mosquitto.conf");
    std::fs::write(&file, settings).unwrap();
    let mut command = Command::new(program);
    command.arg("-c").arg(file).current_dir(home);
    let server = ServerProcess::spawn("mosquitto", command).unwrap();
    eventually("mosquitto listens", || TcpStream::connect(address).is_ok());
    (
        ProtocolEndpoints { mqtt: same_address_twice(address), ..ProtocolEndpoints::default() },
        vec![server],
    )
}

/// Starts Artemis, embedded in the program in `tests/interop/compare/artemis`.
fn start_artemis(build_dir: &Path, home: &Path) -> (ProtocolEndpoints, Vec<ServerProcess>) {
    let address = reference_address();
    let mut command = java_command(build_dir, home);
    command.args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "Server"]);
    command.arg(address.to_string()).current_dir(home);
    let server = ServerProcess::spawn("artemis", command).unwrap();
    // Artemis listens before its dead-letter queues are set up, so wait for its ready line.
    assert_eq!(server.ready_line_value("amqp"), address.to_string());
    (
        ProtocolEndpoints { amqp: same_address_twice(address), ..ProtocolEndpoints::default() },
        vec![server],
    )
}
