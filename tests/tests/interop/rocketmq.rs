//! A real RocketMQ cluster whose brokers can be started and stopped, and Java programs that are
//! driven through stdin.

use super::reference::{java_command, reference_address};
use ringmq_test_kit::certificates::TestCertificates;
use ringmq_test_kit::wait::eventually_within;
use ringmq_test_kit::{ServerProcess, WAIT_TIMEOUT};
use ringmq_tests::remoting::RemotingTestClient;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

/// The build directory that `cargo xtask interop` passes in this environment variable.
pub(super) fn build_dir_from_env(variable: &str) -> PathBuf {
    std::env::var_os(variable).expect("run this by cargo xtask interop").into()
}

/// A name server and its brokers.
pub(super) struct RocketMqCluster {
    pub(super) namesrv: SocketAddr,
    pub(super) brokers: BTreeMap<String, (SocketAddr, ServerProcess)>,
    _name_server: ServerProcess,
    launcher: RocketMqLauncher,
}

struct RocketMqLauncher {
    build_dir: PathBuf,
    dir: PathBuf,
    /// JVM arguments that precede the server's main class.
    jvm_args: Vec<String>,
}

impl RocketMqLauncher {
    fn start(&self, name: &str, class: &str, settings: &str) -> ServerProcess {
        let file = self.dir.join(format!("{name}.conf"));
        std::fs::write(&file, settings).unwrap();
        let mut java = java_command(&self.build_dir, &self.dir);
        java.args(&self.jvm_args).args([&format!("org.apache.rocketmq.{class}"), "-c"]).arg(file);
        java.env("ROCKETMQ_HOME", &self.dir).current_dir(&self.dir);
        ServerProcess::spawn(name, java).unwrap()
    }
}

impl RocketMqCluster {
    /// Starts the name server. With certificates, all servers accept both TLS and plaintext.
    pub(super) fn start(
        build_dir: PathBuf,
        dir: &Path,
        tls: Option<&TestCertificates>,
    ) -> RocketMqCluster {
        std::fs::create_dir_all(dir.join("conf")).unwrap();
        // RocketMQ 4.x does not start without these logback files.
        for server in ["namesrv", "broker"] {
            std::fs::write(dir.join(format!("conf/logback_{server}.xml")), "<configuration/>")
                .unwrap();
        }
        let mut jvm_args = vec!["-Xmx512m".to_owned(), "-XX:MaxDirectMemorySize=512m".to_owned()];
        if let Some(tls) = tls {
            let file = |key, file| format!("-Dtls.server.{key}={}", tls.path(file).display());
            jvm_args.extend([file("certPath", "server.pem"), file("keyPath", "server.key")]);
            jvm_args.extend([
                "-Dtls.test.mode.enable=false".to_owned(),
                "-Dtls.server.need.client.auth=none".to_owned(),
            ]);
        }
        let namesrv = reference_address();
        if build_dir.join("classes/Loopback.class").exists() {
            jvm_args.extend(
                ["java.net", "jdk.internal.ref"]
                    .map(|it| format!("--add-opens=java.base/{it}=ALL-UNNAMED")),
            );
            jvm_args.extend(["Loopback".to_owned(), namesrv.ip().to_string()]);
        }
        let launcher = RocketMqLauncher { build_dir, dir: dir.to_owned(), jvm_args };
        let settings = format!("listenPort={}\nbindAddress={}\n", namesrv.port(), namesrv.ip());
        let _name_server = launcher.start("names", "namesrv.NamesrvStartup", &settings);
        RocketMqCluster { namesrv, brokers: BTreeMap::new(), _name_server, launcher }
    }

    /// The data directory of the broker `name`.
    pub(super) fn store_dir(&self, name: &str) -> PathBuf {
        self.launcher.dir.join(name)
    }

    /// Starts a broker at a new address, with these lines of settings, and waits until it has registered.
    pub(super) fn start_broker(&mut self, name: &str, extra: &str) {
        // A broker exits if a port next to its listen port is in use, so retry with other ports.
        for _ in 0..5 {
            let address = reference_address();
            let namesrv = self.namesrv;
            let store = self.store_dir(name);
            let ip = address.ip();
            let port = address.port();
            let ha = reference_address().port();
            let store = store.display();
            let settings = format!(
                "brokerName={name}\nbrokerClusterName=Old\nnamesrvAddr={namesrv}\nbrokerIP1={ip}\nbindAddress={ip}\n\
                 listenPort={port}\nstorePathRootDir={store}\nstorePathCommitLog={store}/commitlog\n\
                 authConfigPath={store}/config\nmappedFileSizeCommitLog=16777216\nmappedFileSizeTimerLog=4194304\n\
                 maxHashSlotNum=5000\nmaxIndexNum=200000\ndiskMaxUsedSpaceRatio=99\nbrokerFastFailureEnable=false\n\
                 brokerIP2={ip}\nhaListenPort={ha}\nregisterNameServerPeriod=10000\n{extra}"
            );
            let broker = self.launcher.start(name, "broker.BrokerStartup", &settings);
            // On a busy machine, Java programs take minutes to start.
            eventually_within(4 * WAIT_TIMEOUT, "a broker of RocketMQ registers", || {
                TcpStream::connect(namesrv).map_err(|error| error.to_string())?;
                let listed = String::from_utf8(
                    RemotingTestClient::connect(namesrv).call(106, &[], b"").body,
                )
                .unwrap();
                if listed.contains(&address.to_string()) || broker.has_exited() {
                    Ok(())
                } else {
                    Err(listed)
                }
            });
            if !broker.has_exited() {
                self.brokers.insert(name.to_owned(), (address, broker));
                return;
            }
        }
        panic!("RocketMQ ends at each start");
    }

    pub(super) fn stop_broker(&mut self, name: &str) {
        self.brokers.remove(name).unwrap().1.terminate();
    }
}

/// A Java program that responds to each line with one that begins with `=`.
pub(super) struct StdinDrivenJavaProcess {
    child: Child,
    lines: std::io::Lines<BufReader<ChildStdout>>,
}

impl StdinDrivenJavaProcess {
    pub(super) fn start(build_dir: &Path, dir: &Path, class: &str) -> StdinDrivenJavaProcess {
        let mut java: Command = java_command(build_dir, dir);
        java.args(["-Drocketmq.client.rebalance.waitInterval=1000", class]).current_dir(dir);
        let mut child = java.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        StdinDrivenJavaProcess {
            lines: BufReader::new(child.stdout.take().unwrap()).lines(),
            child,
        }
    }

    /// Sends one command line, and returns the response without its `=`.
    pub(super) fn call(&mut self, line: &str) -> String {
        writeln!(self.child.stdin.as_ref().unwrap(), "{line}").unwrap();
        let response = self
            .lines
            .by_ref()
            .map_while(Result::ok)
            .find_map(|it| Some(it.strip_prefix('=')?.to_owned()));
        response.unwrap_or_else(|| panic!("the program has failed at `{line}`"))
    }
}

impl Drop for StdinDrivenJavaProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
