//! The servers, files and variables of one scenario.
//!
//! Commands run in a temporary directory, and see no variable or configuration of the user.

use super::application::ScenarioBackgroundClient;
use super::{package_path, rocketmq, split_words};
use ringmq_tests::durability::restart_broker_when_unlocked;
use ringmq_tests::replica_set::{ServerId, SupervisedCluster};
use ringmq_tests::runtime::TestRuntime;
use ringmq_tests::server::{BrokerOptions, ServerProcess, binary};
use ringmq_tests::{corruption, modules};
use std::collections::BTreeMap;
use std::process::Command;
use tempfile::TempDir;

const SMALL_BROKER: [&str; 4] =
    ["--segment-bytes=1 MiB", "--unit-bytes=256 KiB", "--busy-poll-us=0", "--ready-memory-bytes=0"];

pub(super) struct ScenarioFixture {
    application: Option<ScenarioBackgroundClient>,
    mock_runtime: Option<TestRuntime>,
    processes: BTreeMap<String, ServerProcess>,
    replica_set: Option<SupervisedCluster>,
    /// Variables that steps use as `$name`. Commands and new servers use the name servers in
    /// `namesrv`.
    variables: BTreeMap<String, String>,
    dir: TempDir,
}

impl ScenarioFixture {
    pub(super) fn new() -> ScenarioFixture {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("filter.wasm"), modules::filter_wasm(false, 0)).unwrap();
        let variables = [
            ("dir".to_owned(), dir.path().display().to_string()),
            ("samples".to_owned(), package_path("samples").display().to_string()),
        ];
        ScenarioFixture {
            application: None,
            mock_runtime: None,
            processes: BTreeMap::new(),
            replica_set: None,
            variables: variables.into(),
            dir,
        }
    }

    pub(super) fn set_variable(&mut self, name: &str, value: impl ToString) {
        self.variables.insert(name.to_owned(), value.to_string());
    }

    pub(super) fn expand_variables(&self, step: &str) -> String {
        // In reverse order, a name comes before its prefixes.
        let variables = self.variables.iter().rev();
        variables
            .fold(step.to_owned(), |step, (name, value)| step.replace(&format!("${name}"), value))
    }

    pub(super) fn ringmq(&self, line: &str) -> Command {
        let mut command = Command::new(binary("ringmq"));
        command.current_dir(&self.dir).env_clear().env("HOME", self.dir.path());
        command.env("NAMESRV_ADDR", &self.variables["namesrv"]);
        command.args(split_arguments(line)).args(["-o", "json"]);
        if !line.contains("--timeout") {
            command.arg("--timeout=20s");
        }
        command
    }

    /// Runs a step that begins with `!`. The name of a server is also the variable with its
    /// address, and the data directory of a broker.
    pub(super) fn run_action(&mut self, action: &str) {
        let arguments = split_arguments(action);
        match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
            ["sh", ..] => {
                let mut shell = Command::new("sh");
                shell.args(["-ec", &action["sh ".len()..]]).current_dir(&self.dir);
                let output = shell.output().unwrap();
                assert!(output.status.success(), "{action}: {output:?}");
            }
            ["namesrv", name, ..] => {
                let mut flags = arguments[2..].to_vec();
                flags.extend(["--listen=127.0.0.1:0", "--http-listen=off"].map(str::to_owned));
                let server = ServerProcess::start(name, "ringmq-namesrv", &flags);
                self.set_variable("namesrv", server.address());
                self.add_server(name, server);
            }
            ["broker", name, ref flags @ ..] => {
                let mut options = BrokerOptions::new(name, &self.dir.path().join(name));
                options.shards = 1;
                options.namesrv = vec![self.variables["namesrv"].parse().unwrap()];
                options.flags = SMALL_BROKER.iter().chain(flags).map(|&it| it.to_owned()).collect();
                self.add_server(name, restart_broker_when_unlocked(&options));
            }
            ["rocketmq", name] => {
                let runtime = self.mock_runtime.get_or_insert_default();
                let address = rocketmq::start_mock_rocketmq(runtime, self.dir.path().to_owned());
                self.set_variable(name, address);
            }
            ["background", name, ..] => {
                let command = self.ringmq(&split_words(action)[2..].join(" "));
                self.processes
                    .insert(name.to_owned(), ServerProcess::spawn(name, command).unwrap());
            }
            ["application"] => {
                self.application = Some(ScenarioBackgroundClient::start(
                    &self.variables["namesrv"],
                    self.dir.path(),
                ));
                self.set_variable("traced", ScenarioBackgroundClient::traced_id());
            }
            ["freeze", name] => self.processes[name].freeze(),
            ["stop", name] => assert_eq!(self.processes.remove(name).unwrap().terminate(), Some(0)),
            ["kill", name] => {
                self.processes.remove(name).unwrap().kill();
                corruption::wait_until_unlocked(&self.dir.path().join(name));
            }
            ["replica-set"] => {
                let mut set = SupervisedCluster::new(self.dir.path());
                set.start_all();
                self.set_variable("namesrv", set.namesrv());
                self.replica_set = Some(set);
            }
            ["replica-set", "kill-slave"] => {
                let set = self.replica_set.as_mut().unwrap();
                let master = set.wait_until_in_sync();
                set.kill(&[ServerId::Replica(if master == 0 { 1 } else { 0 })]);
            }
            ["replica-set", "isolate-master"] => {
                let set = self.replica_set.as_mut().unwrap();
                let mut others = set.servers();
                others.iter().for_each(|server| set.start_or_resume(*server));
                let survivors =
                    [ServerId::NameServer(0), ServerId::Replica(set.wait_until_in_sync())];
                others.retain(|server| !survivors.contains(server));
                set.kill(&others);
            }
            _ => panic!("unknown action: {action}"),
        }
    }

    fn add_server(&mut self, name: &str, server: ServerProcess) {
        self.set_variable(name, server.address());
        self.processes.insert(name.to_owned(), server);
    }
}

fn split_arguments(line: &str) -> Vec<String> {
    split_words(line).iter().map(|word| word.replace('"', "")).collect()
}
