//! RocketMQ itself, from its jars: a name server, a broker and a proxy.

use ringmq_tests::elections::free_address;
use ringmq_tests::remoting::Remoting;
use ringmq_tests::server::Process;
use ringmq_tests::wait::eventually;
use serde_json::json;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

/// The servers end when this is dropped.
pub(super) struct RocketMq {
    pub(super) names: SocketAddr,
    pub(super) grpc: SocketAddr,
    _servers: [Process; 2],
    _home: tempfile::TempDir,
}

/// Java with the classes and jars that Maven has put into a folder.
pub(super) fn java(built: &Path, home: &Path) -> Command {
    let mut java = Command::new("java");
    java.arg(format!("-Duser.home={}", home.display()));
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

impl RocketMq {
    pub(super) fn start(built: &Path) -> RocketMq {
        let home = tempfile::tempdir().unwrap();
        let [names, broker, grpc, remoting, ha] = [(); 5].map(|()| free_address(1));
        let (ip, store) = (names.ip(), home.path().join("store"));
        let file = |name: &str, text: String| {
            std::fs::write(home.path().join(name), text).unwrap();
            home.path().join(name)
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
            "useEndpointPortFromRequest": true,
        });
        let of_proxy = file("proxy", of_proxy.to_string());
        let start = |class: &str, flag: &str, settings: &Path| {
            let mut java = java(built, home.path());
            java.args([&format!("org.apache.rocketmq.{class}"), flag]).arg(settings);
            java.env("ROCKETMQ_HOME", home.path()).current_dir(home.path());
            Process::spawn(class, java).unwrap()
        };
        let name_server = start("namesrv.NamesrvStartup", "-c", &of_names);
        eventually("the name server listens", || TcpStream::connect(names).is_ok());
        // The proxy runs the broker in its own process.
        let proxy = start("proxy.ProxyStartup", "-pc", &of_proxy);
        eventually("the proxy listens", || TcpStream::connect(grpc).is_ok());
        let mut asking = Remoting::connect(names);
        eventually("the broker registers", || {
            asking.call(105, &[("topic", "default")], b"").code == 0
        });
        RocketMq { names, grpc, _servers: [name_server, proxy], _home: home }
    }
}
