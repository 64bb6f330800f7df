//! The servers that RingMQ is compared with: RocketMQ, mosquitto and ActiveMQ Artemis.

use ringmq_tests::elections::free_address;
use ringmq_tests::remoting::Remoting;
use ringmq_tests::server::Process;
use ringmq_tests::wait::eventually;
use serde::Deserialize;
use serde_json::json;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

/// A server whose behaviour clients expect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Reference {
    #[default]
    RocketMq,
    Mosquitto,
    Artemis,
}

/// Where clients connect. Producers use the first address of a pair, and consumers the second.
#[derive(Default)]
pub(super) struct Addresses {
    pub(super) remoting: [String; 2],
    pub(super) grpc: [String; 2],
    pub(super) mqtt: [String; 2],
    /// MQTT over WebSocket, which not every build of mosquitto has.
    pub(super) websocket: Option<String>,
    pub(super) amqp: [String; 2],
}

/// The processes of a reference, which end when this is dropped.
pub(super) struct Running {
    pub(super) addresses: Addresses,
    _servers: Vec<Process>,
    _home: tempfile::TempDir,
}

impl Reference {
    /// Starts it, if `cargo xtask` has said where it is.
    pub(super) fn start(self) -> Option<Running> {
        let built = std::env::var_os(format!("COMPARE_{self:?}").to_uppercase())?;
        let home = tempfile::tempdir().unwrap();
        let start = match self {
            Reference::RocketMq => rocketmq,
            Reference::Mosquitto => mosquitto,
            Reference::Artemis => artemis,
        };
        let (addresses, servers) = start(Path::new(&built), home.path());
        Some(Running { addresses, _servers: servers, _home: home })
    }
}

/// Java with the classes and jars that Maven has put into a folder.
pub(super) fn java(built: &Path, home: &Path) -> Command {
    let mut java = Command::new("java");
    // A JVM that is killed leaves its temporary files behind.
    java.args(["user.home", "java.io.tmpdir"].map(|key| format!("-D{key}={}", home.display())));
    java.args([
        "-XX:TieredStopAtLevel=1",
        "-XX:+UseSerialGC",
        "--add-exports=java.base/sun.nio.ch=ALL-UNNAMED",
    ]);
    // The old Netty of 4.7.1 needs it.
    java.arg("--add-opens=java.base/java.nio=ALL-UNNAMED");
    java.arg("-cp").arg(format!("{0}/classes:{0}/lib/*", built.display()));
    java
}

fn twice(address: SocketAddr) -> [String; 2] {
    [(); 2].map(|()| address.to_string())
}

/// Free ports below the ephemeral range. Inside it, any outgoing connection can take a port from a server
/// that will listen on all interfaces.
fn ports_for_all_interfaces() -> [u16; 3] {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap();
    let lowest: u16 = range.split_whitespace().next().unwrap().parse().unwrap();
    let mut free =
        (1024..lowest).rev().filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    [(); 3].map(|()| free.next().expect("a port is free below ip_local_port_range"))
}

/// RocketMQ from its jars: a name server, a broker and a proxy.
fn rocketmq(built: &Path, home: &Path) -> (Addresses, Vec<Process>) {
    let [names, broker] = [(); 2].map(|()| free_address(1));
    let [grpc, remoting, ha] =
        ports_for_all_interfaces().map(|port| SocketAddr::new(names.ip(), port));
    let (ip, store) = (names.ip(), home.join("store"));
    let file = |name: &str, text: String| {
        std::fs::write(home.join(name), text).unwrap();
        home.join(name)
    };
    let of_names = file("names", format!("listenPort={}\nbindAddress={ip}\n", names.port()));
    // What is not a default is either an address, a feature that is off by default, or a pause.
    let of_broker = file(
        "broker",
        format!(
            "brokerClusterName=default\nbrokerName=broker-a\nnamesrvAddr={names}\nbrokerIP1={ip}\n\
             bindAddress={ip}\nlistenPort={}\nhaListenPort={}\nstorePathRootDir={}\n\
             diskMaxUsedSpaceRatio=99\nmappedFileSizeCommitLog=268435456\nenablePropertyFilter=true\n\
             transactionTimeOut=2000\ntransactionCheckInterval=2000\nbrokerFastFailureEnable=false\n",
            broker.port(),
            ha.port(),
            store.display()
        ),
    );
    let of_proxy = json!({
        "rocketMQClusterName": "default", "namesrvAddr": names.to_string(), "proxyMode": "local",
        "brokerConfigPath": of_broker, "grpcServerPort": grpc.port(), "remotingListenPort": remoting.port(),
        "useEndpointPortFromRequest": true, "grpcClientConsumerMinLongPollingTimeoutMillis": 1000,
    });
    let of_proxy = file("proxy", of_proxy.to_string());
    let start = |class: &str, flag: &str, settings: &Path| {
        let mut java = java(built, home);
        java.args([&format!("org.apache.rocketmq.{class}"), flag]).arg(settings);
        java.env("ROCKETMQ_HOME", home).current_dir(home);
        Process::spawn(class, java).unwrap()
    };
    let name_server = start("namesrv.NamesrvStartup", "-c", &of_names);
    eventually("the name server listens", || TcpStream::connect(names).is_ok());
    // The proxy runs the broker in its own process.
    let proxy = start("proxy.ProxyStartup", "-pc", &of_proxy);
    eventually("the proxy listens", || TcpStream::connect(grpc).is_ok());
    let mut asking = Remoting::connect(names);
    eventually("the broker registers", || asking.call(105, &[("topic", "default")], b"").code == 0);
    let addresses = Addresses { remoting: twice(names), grpc: twice(grpc), ..Addresses::default() };
    (addresses, vec![name_server, proxy])
}

fn mosquitto(program: &Path, home: &Path) -> (Addresses, Vec<Process>) {
    let address = free_address(1);
    let (ip, port) = (address.ip(), address.port());
    let settings = format!(
        "listener {port} {ip}\nallow_anonymous true\nlog_type error\nset_tcp_nodelay true\n"
    );
    let file = home.join("mosquitto.conf");
    std::fs::write(&file, settings).unwrap();
    let mut command = Command::new(program);
    command.arg("-c").arg(file).current_dir(home);
    let server = Process::spawn("mosquitto", command).unwrap();
    eventually("mosquitto listens", || TcpStream::connect(address).is_ok());
    (Addresses { mqtt: twice(address), ..Addresses::default() }, vec![server])
}

/// Artemis, embedded in the program in `tests/interop/compare/artemis`.
fn artemis(built: &Path, home: &Path) -> (Addresses, Vec<Process>) {
    let (address, mut command) = (free_address(1), java(built, home));
    command.args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "Server"]);
    command.arg(address.to_string()).current_dir(home);
    let server = Process::spawn("artemis", command).unwrap();
    // It listens before its dead-letter queues are set up, so only its ready line counts.
    assert_eq!(server.value("amqp"), address.to_string());
    (Addresses { amqp: twice(address), ..Addresses::default() }, vec![server])
}
