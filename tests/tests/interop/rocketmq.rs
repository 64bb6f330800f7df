//! A real RocketMQ cluster whose brokers come and go, and Java programs that take commands.

use super::reference::java;
use ringmq_tests::certificates::Certificates;
use ringmq_tests::elections::free_address;
use ringmq_tests::remoting::Remoting;
use ringmq_tests::server::{PATIENCE, Process};
use ringmq_tests::wait::within;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

/// The folder that `cargo xtask interop` has built for this variable.
pub(super) fn built(variable: &str) -> PathBuf {
    std::env::var_os(variable).expect("run this by cargo xtask interop").into()
}

/// A name server and its brokers.
pub(super) struct RocketMq {
    pub(super) names: SocketAddr,
    pub(super) brokers: BTreeMap<String, (SocketAddr, Process)>,
    _name_server: Process,
    launch: Launch,
}

struct Launch {
    built: PathBuf,
    folder: PathBuf,
    /// The arguments of Java before the class of a server.
    options: Vec<String>,
}

impl Launch {
    fn start(&self, name: &str, class: &str, settings: &str) -> Process {
        let file = self.folder.join(format!("{name}.conf"));
        std::fs::write(&file, settings).unwrap();
        let mut java = java(&self.built, &self.folder);
        java.args(&self.options).args([&format!("org.apache.rocketmq.{class}"), "-c"]).arg(file);
        java.env("ROCKETMQ_HOME", &self.folder).current_dir(&self.folder);
        Process::spawn(name, java).unwrap()
    }
}

impl RocketMq {
    /// Starts the name server. With certificates, all servers speak TLS beside plain text.
    pub(super) fn start(built: PathBuf, folder: &Path, tls: Option<&Certificates>) -> RocketMq {
        std::fs::create_dir_all(folder.join("conf")).unwrap();
        // 4.x does not start without them.
        for server in ["namesrv", "broker"] {
            std::fs::write(folder.join(format!("conf/logback_{server}.xml")), "<configuration/>")
                .unwrap();
        }
        let mut options = vec!["-Xmx512m".to_owned(), "-XX:MaxDirectMemorySize=512m".to_owned()];
        if let Some(tls) = tls {
            let file = |key, file| format!("-Dtls.server.{key}={}", tls.path(file).display());
            options.extend([file("certPath", "server.pem"), file("keyPath", "server.key")]);
            options.extend([
                "-Dtls.test.mode.enable=false".to_owned(),
                "-Dtls.server.need.client.auth=none".to_owned(),
            ]);
        }
        let names = free_address(54);
        if built.join("classes/Loopback.class").exists() {
            options.extend(
                ["java.net", "jdk.internal.ref"]
                    .map(|it| format!("--add-opens=java.base/{it}=ALL-UNNAMED")),
            );
            options.extend(["Loopback".to_owned(), names.ip().to_string()]);
        }
        let launch = Launch { built, folder: folder.to_owned(), options };
        let settings = format!("listenPort={}\nbindAddress={}\n", names.port(), names.ip());
        let _name_server = launch.start("names", "namesrv.NamesrvStartup", &settings);
        RocketMq { names, brokers: BTreeMap::new(), _name_server, launch }
    }

    /// The data of a broker.
    pub(super) fn store(&self, name: &str) -> PathBuf {
        self.launch.folder.join(name)
    }

    /// Starts a broker at a new address, with these lines of settings, and waits until it has registered.
    pub(super) fn start_broker(&mut self, name: &str, more: &str) {
        // A broker ends if one of the ports beside its own is taken. Then others are tried.
        for _ in 0..5 {
            let (at, names, store) = (free_address(54), self.names, self.store(name));
            let (ip, port, ha, store) =
                (at.ip(), at.port(), free_address(54).port(), store.display());
            let settings = format!(
                "brokerName={name}\nbrokerClusterName=Old\nnamesrvAddr={names}\nbrokerIP1={ip}\nbindAddress={ip}\n\
                 listenPort={port}\nstorePathRootDir={store}\nstorePathCommitLog={store}/commitlog\n\
                 authConfigPath={store}/config\nmappedFileSizeCommitLog=16777216\nmappedFileSizeTimerLog=4194304\n\
                 maxHashSlotNum=5000\nmaxIndexNum=200000\ndiskMaxUsedSpaceRatio=99\nbrokerFastFailureEnable=false\n\
                 brokerIP2={ip}\nhaListenPort={ha}\nregisterNameServerPeriod=10000\n{more}"
            );
            let mut broker = self.launch.start(name, "broker.BrokerStartup", &settings);
            // On a busy machine, Java programs take minutes to start.
            within(4 * PATIENCE, "a broker of RocketMQ registers", || {
                TcpStream::connect(names).map_err(|error| error.to_string())?;
                let listed =
                    String::from_utf8(Remoting::connect(names).call(106, &[], b"").body).unwrap();
                if listed.contains(&at.to_string()) || broker.has_left() {
                    Ok(())
                } else {
                    Err(listed)
                }
            });
            if !broker.has_left() {
                self.brokers.insert(name.to_owned(), (at, broker));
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
pub(super) struct Program {
    child: Child,
    lines: std::io::Lines<BufReader<ChildStdout>>,
}

impl Program {
    pub(super) fn start(built: &Path, folder: &Path, class: &str) -> Program {
        let mut java: Command = java(built, folder);
        java.args(["-Drocketmq.client.rebalance.waitInterval=1000", class]).current_dir(folder);
        let mut child = java.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        Program { lines: BufReader::new(child.stdout.take().unwrap()).lines(), child }
    }

    pub(super) fn ask(&mut self, line: &str) -> String {
        writeln!(self.child.stdin.as_ref().unwrap(), "{line}").unwrap();
        let response = self
            .lines
            .by_ref()
            .map_while(Result::ok)
            .find_map(|it| Some(it.strip_prefix('=')?.to_owned()));
        response.unwrap_or_else(|| panic!("the program has failed at `{line}`"))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
