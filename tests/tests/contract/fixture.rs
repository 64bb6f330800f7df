//! The servers, files and variables of one scenario.
//!
//! Commands run in a temporary directory, and see no variable or configuration of the user.

use super::application::Application;
use super::{in_package, rocketmq, words};
use ringmq_tests::durability::restart;
use ringmq_tests::replica_set::{ReplicaSet, Server};
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::{BrokerOptions, Process, binary};
use ringmq_tests::{damage, modules};
use std::collections::BTreeMap;
use std::process::Command;
use tempfile::TempDir;

const SMALL_BROKER: [&str; 4] =
    ["--segment-bytes=1 MiB", "--unit-bytes=256 KiB", "--busy-poll-us=0", "--ready-memory-bytes=0"];

pub(super) struct Fixture {
    application: Option<Application>,
    mock_runtime: Option<Runtime>,
    processes: BTreeMap<String, Process>,
    replica_set: Option<ReplicaSet>,
    /// Commands and new servers use the name servers in `namesrv`.
    variables: BTreeMap<String, String>,
    folder: TempDir,
}

impl Fixture {
    pub(super) fn new() -> Fixture {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("filter.wasm"), modules::module(false, 0)).unwrap();
        let variables = [
            ("dir".to_owned(), folder.path().display().to_string()),
            ("samples".to_owned(), in_package("samples").display().to_string()),
        ];
        Fixture {
            application: None,
            mock_runtime: None,
            processes: BTreeMap::new(),
            replica_set: None,
            variables: variables.into(),
            folder,
        }
    }

    pub(super) fn define(&mut self, name: &str, value: impl ToString) {
        self.variables.insert(name.to_owned(), value.to_string());
    }

    pub(super) fn substitute(&self, step: &str) -> String {
        // In reverse order, a name comes before its prefixes.
        let variables = self.variables.iter().rev();
        variables
            .fold(step.to_owned(), |step, (name, value)| step.replace(&format!("${name}"), value))
    }

    pub(super) fn ringmq(&self, line: &str) -> Command {
        let mut command = Command::new(binary("ringmq"));
        command.current_dir(&self.folder).env_clear().env("HOME", self.folder.path());
        command.env("NAMESRV_ADDR", &self.variables["namesrv"]);
        command.args(arguments(line)).args(["-o", "json"]);
        if !line.contains("--timeout") {
            command.arg("--timeout=20s");
        }
        command
    }

    /// Runs a step that begins with `!`. The name of a server is also the variable with its
    /// address, and the data directory of a broker.
    pub(super) fn act(&mut self, action: &str) {
        let arguments = arguments(action);
        match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
            ["sh", ..] => {
                let mut shell = Command::new("sh");
                shell.args(["-ec", &action["sh ".len()..]]).current_dir(&self.folder);
                let output = shell.output().unwrap();
                assert!(output.status.success(), "{action}: {output:?}");
            }
            ["namesrv", name, ..] => {
                let mut flags = arguments[2..].to_vec();
                flags.extend(["--listen=127.0.0.1:0", "--http-listen=off"].map(str::to_owned));
                let server = Process::start(name, "ringmq-namesrv", &flags);
                self.define("namesrv", server.address());
                self.add_server(name, server);
            }
            ["broker", name, ref flags @ ..] => {
                let mut options = BrokerOptions::new(name, &self.folder.path().join(name));
                options.shards = 1;
                options.namesrv = vec![self.variables["namesrv"].parse().unwrap()];
                options.more = SMALL_BROKER.iter().chain(flags).map(|&it| it.to_owned()).collect();
                self.add_server(name, restart(&options));
            }
            ["rocketmq", name] => {
                let runtime = self.mock_runtime.get_or_insert_default();
                let address = rocketmq::start(runtime, self.folder.path().to_owned());
                self.define(name, address);
            }
            ["background", name, ..] => {
                let command = self.ringmq(&words(action)[2..].join(" "));
                self.processes.insert(name.to_owned(), Process::spawn(name, command).unwrap());
            }
            ["application"] => {
                self.application =
                    Some(Application::start(&self.variables["namesrv"], self.folder.path()));
                self.define("traced", Application::traced_id());
            }
            ["freeze", name] => self.processes[name].freeze(),
            ["stop", name] => assert_eq!(self.processes.remove(name).unwrap().terminate(), Some(0)),
            ["kill", name] => {
                self.processes.remove(name).unwrap().kill();
                damage::wait_until_unlocked(&self.folder.path().join(name));
            }
            ["replica-set"] => {
                let mut set = ReplicaSet::new(self.folder.path());
                set.start_all();
                self.define("namesrv", set.namesrv());
                self.replica_set = Some(set);
            }
            ["replica-set", "kill-slave"] => {
                let set = self.replica_set.as_mut().unwrap();
                let master = set.wait_until_healed();
                set.kill(&[Server::Replica(if master == 0 { 1 } else { 0 })]);
            }
            ["replica-set", "isolate-master"] => {
                let set = self.replica_set.as_mut().unwrap();
                let mut others = set.servers();
                others.iter().for_each(|server| set.start(*server));
                let survivors = [Server::Names(0), Server::Replica(set.wait_until_healed())];
                others.retain(|server| !survivors.contains(server));
                set.kill(&others);
            }
            _ => panic!("unknown action: {action}"),
        }
    }

    fn add_server(&mut self, name: &str, server: Process) {
        self.define(name, server.address());
        self.processes.insert(name.to_owned(), server);
    }
}

fn arguments(line: &str) -> Vec<String> {
    words(line).iter().map(|word| word.replace('"', "")).collect()
}
