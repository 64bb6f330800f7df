//! The servers, files and variables of one scenario.
//!
//! Commands run in a temporary directory, and see no variable or configuration of the user.

use super::application::ScenarioBackgroundClient;
use super::{package_path, rocketmq, split_words};
use ringmq_test_kit::learners::has_learner_caught_up;
use ringmq_test_kit::{
    Cluster, SMALL_SEGMENTS, ServerProcess, TestRuntime, TestServer, binary, eventually,
    kill_together, run_checked,
};
use ringmq_tests::{FIRST_SET, elected_set, modules};
use std::collections::BTreeMap;
use std::process::Command;
use tempfile::TempDir;

const SMALL_BROKER: [&str; 3] = ["--shards=1", "--busy-poll-us=0", "--ready-memory-bytes=0"];

pub(super) struct ScenarioFixture {
    application: Option<ScenarioBackgroundClient>,
    mock_runtime: Option<TestRuntime>,
    background_commands: BTreeMap<String, ServerProcess>,
    servers: BTreeMap<String, TestServer>,
    replica_set: Option<Cluster>,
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
            background_commands: BTreeMap::new(),
            servers: BTreeMap::new(),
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
                run_checked(shell.args(["-ec", &action["sh ".len()..]]).current_dir(&self.dir));
            }
            ["namesrv", name, ref flags @ ..] => {
                let server = TestServer::name_server(name).with_flags(flags);
                self.set_variable("namesrv", server.address());
                self.start_server(server);
            }
            ["broker", name, ref flags @ ..] => {
                let broker = TestServer::broker(name, &self.dir.path().join(name));
                broker.set_flag("--namesrv", &self.variables["namesrv"]);
                broker.set_flags(&[&SMALL_SEGMENTS[..], &SMALL_BROKER].concat());
                // A release without this setting ignores the variable, but would reject the flag.
                broker.set_env("RINGMQ_MAX_CLOCK_SKEW", "0s");
                self.start_server(broker.with_flags(flags));
            }
            ["rocketmq", name] => {
                let runtime = self.mock_runtime.get_or_insert_default();
                let address = rocketmq::start_mock_rocketmq(runtime, self.dir.path().to_owned());
                self.set_variable(name, address);
            }
            ["background", name, ..] => {
                let command = self.ringmq(&split_words(action)[2..].join(" "));
                let process = ServerProcess::spawn(name, command).unwrap();
                self.background_commands.insert(name.to_owned(), process);
            }
            ["application"] => {
                self.application = Some(ScenarioBackgroundClient::start(
                    &self.variables["namesrv"],
                    self.dir.path(),
                ));
                self.set_variable("traced", ScenarioBackgroundClient::traced_id());
            }
            ["learner-caught-up", set] => eventually("the learner has caught up", || {
                let status = self.ringmq("cluster status").output().unwrap().stdout;
                has_learner_caught_up(&serde_json::from_slice(&status).unwrap_or_default(), set)
            }),
            ["freeze", name] => self.servers[name].freeze(),
            ["stop", name] => self.servers[name].stop(),
            ["kill", name] => self.background_commands[name].kill(),
            ["replica-set"] => {
                let cluster = elected_set().directory(self.dir.path()).start();
                cluster.wait_until_healed(FIRST_SET);
                self.set_variable("namesrv", cluster.namesrv());
                self.replica_set = Some(cluster);
            }
            ["replica-set", "kill-slave"] => {
                let cluster = self.replica_set.as_ref().unwrap();
                let master = cluster.wait_until_healed(FIRST_SET);
                cluster.replicas(FIRST_SET)[usize::from(master == 0)].kill();
            }
            ["replica-set", "isolate-master"] => {
                let cluster = self.replica_set.as_ref().unwrap();
                cluster.servers().for_each(TestServer::spawn_or_thaw);
                let mut slaves = Vec::from_iter(cluster.replicas(FIRST_SET));
                slaves.remove(cluster.wait_until_healed(FIRST_SET));
                kill_together(cluster.name_servers()[1..].iter().chain(slaves));
            }
            _ => panic!("unknown action: {action}"),
        }
    }

    fn start_server(&mut self, server: TestServer) {
        self.set_variable(server.name(), server.address());
        self.servers.insert(server.name().to_owned(), server.started());
    }
}

fn split_arguments(line: &str) -> Vec<String> {
    split_words(line).iter().map(|word| word.replace('"', "")).collect()
}
