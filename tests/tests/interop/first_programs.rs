//! The programs of `docs/start/first-program.md`, `docs/clients/python.md` and `docs/clients/go.md`
//! install and run as printed, each against a new `ringmq dev`. Only the ports differ.

use ringmq_test_kit::{ServerProcess, binary, eventually, eventually_ok};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

fn read_page(page: &str) -> String {
    fs::read_to_string(format!("{}/../docs/{page}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// An empty directory for the program, and a `ringmq dev`.
struct TutorialEnvironment {
    _cluster: ServerProcess,
    namesrv: String,
    grpc: String,
    dir: TempDir,
}

impl TutorialEnvironment {
    fn new() -> TutorialEnvironment {
        let dir = tempfile::tempdir().unwrap();
        let line = "ringmq -o json dev --namesrv-port 0 --broker-port 0 --http-port 0";
        let cluster = ServerProcess::spawn("dev", shell_command(dir.path(), line)).unwrap();
        let ready: serde_json::Value = eventually_ok("ringmq dev is ready", || {
            let log = cluster.log();
            let ready = log.lines().find_map(|line| serde_json::from_str(line).ok());
            ready.ok_or(log)
        });
        let address = |key: &str| ready[key].as_str().unwrap().to_owned();
        TutorialEnvironment {
            _cluster: cluster,
            namesrv: address("namesrv"),
            grpc: address("grpc"),
            dir,
        }
    }

    /// Runs a command that must succeed, and returns what it prints.
    fn run(&self, line: &str) -> String {
        let mut command = shell_command(self.dir.path(), line);
        // The client for Python logs into the home directory.
        if line.starts_with("python3 send.py") {
            command.env("HOME", self.dir.path());
        }
        let output = command.env("NAMESRV_ADDR", &self.namesrv).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{line}: {printed}");
        printed
    }

    /// Follows a section of the page of first programs, and starts its program.
    fn run_section(&self, heading: &str) -> ServerProcess {
        let page = read_page("start/first-program.md");
        let section = page.split("\n## ").find(|it| it.lines().next() == Some(heading)).unwrap();
        self.start(&self.prepare(section))
    }

    /// Saves the files of a text, and runs its commands except the last, which it returns.
    fn prepare(&self, text: &str) -> String {
        let text = text.replace("127.0.0.1:9876", &self.namesrv);
        let text = text.replace("127.0.0.1:8081", &self.grpc);
        let mut commands = Vec::new();
        let mut parts = text.split("```");
        while let (Some(prose), Some(block)) = (parts.next(), parts.next()) {
            let (language, code) = block.split_once('\n').unwrap();
            if language == "sh" {
                commands.extend(code.lines());
            } else if language != "text" {
                let name = prose.rsplit('`').nth(1).expect("a file name before the block");
                let file = self.dir.path().join(name);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, code).unwrap();
            }
        }
        let last = commands.pop().unwrap();
        for line in commands {
            self.run(line);
        }
        last.to_owned()
    }

    fn start(&self, line: &str) -> ServerProcess {
        let home = self.dir.path();
        let mut program = shell_command(home, line);
        // Clients log into the home directory. Installers keep the real one, which has their caches.
        let java = format!("-Duser.home={} -XX:TieredStopAtLevel=1", home.display());
        program.env("HOME", home).env("JDK_JAVA_OPTIONS", java).env("PYTHONUNBUFFERED", "1");
        ServerProcess::spawn(line, program).unwrap()
    }
}

/// A command line in the virtual environment of the other tests. All its output goes to stderr,
/// which a `ServerProcess` keeps.
fn shell_command(dir: &Path, line: &str) -> Command {
    let python = std::env::var_os("INTEROP_PYTHON").expect("run this by cargo xtask interop");
    let bin_dirs =
        [binary("ringmq"), PathBuf::from(python)].map(|it| it.parent().unwrap().to_owned());
    let path = std::env::var_os("PATH").unwrap();
    let path =
        std::env::join_paths(bin_dirs.into_iter().chain(std::env::split_paths(&path))).unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", &format!("exec {line} >&2")]).current_dir(dir).env("PATH", path);
    command
}

fn wait_for_output(text: &str, times: usize, output: impl Fn() -> String) {
    eventually_ok(text, || {
        let printed = output();
        if printed.matches(text).count() >= times { Ok(()) } else { Err(printed) }
    });
}

fn assert_sends_and_consumes(heading: &str) {
    let tutorial = TutorialEnvironment::new();
    let program = tutorial.run_section(heading);
    wait_for_output("received a book", 1, || program.log());
}

/// The events of a customer that a worker has recorded, in that order.
fn recorded_events(output: &str, customer: &str) -> String {
    let prefix = format!("recorded {customer} ");
    Vec::from_iter(output.lines().filter_map(|line| line.strip_prefix(&prefix))).join(" ")
}

/// Follows the page of a language, whose worker records the events that `send` sends.
fn assert_retries_in_order_and_repeats_nothing(page: &str, send: &str) {
    let tutorial = TutorialEnvironment::new();
    let page = read_page(page);
    let start_worker = tutorial.prepare(&page);
    let first = tutorial.start(&start_worker);
    let shown = page.split("```text\n").nth(1).unwrap().split("```").next().unwrap();
    shown.lines().for_each(|line| wait_for_output(line, 1, || first.log()));
    assert_eq!(recorded_events(&first.log(), "alice"), "", "overtook a failed event");

    // The signal comes during the call that has recorded the event.
    tutorial.run("rm alice.locked");
    wait_for_output("recorded alice ordered", 1, || first.log());
    first.send_sigterm();
    eventually("the worker ends", || first.has_exited());
    let before = first.kill_and_read_log();

    // Whatever comes again does so before the last events of its message group.
    let second = tutorial.start(&start_worker);
    for customer in ["alice", "bob"] {
        tutorial.run(&format!("{send} {customer} left"));
    }
    // The topic decides, because on a busy machine a send can time out and be stored twice.
    let stored = tutorial.run("ringmq -q topic consume customer-events -o json");
    let stored = stored.lines().map(|line| serde_json::from_str(line).unwrap());
    let stored: Vec<serde_json::Value> = stored.collect();
    for customer in ["alice", "bob"] {
        let events = stored.iter().filter(|message| message["group"] == customer);
        let events = Vec::from_iter(events.map(|message| message["body"].as_str().unwrap()));
        let last = format!("recorded {customer} left");
        let copies = events.iter().filter(|event| **event == "left").count();
        wait_for_output(&last, copies, || second.log());
        assert!(events.len() >= 4, "{stored:?}");
        assert_eq!(recorded_events(&(before.clone() + &second.log()), customer), events.join(" "));
    }
    assert_eq!(second.terminate(), Some(0));
}

#[test]
fn python_retries_in_order_and_repeats_nothing_after_a_shutdown() {
    assert_retries_in_order_and_repeats_nothing("clients/python.md", "python3 send.py");
}

#[test]
fn go_retries_in_order_and_repeats_nothing_after_a_shutdown() {
    assert_retries_in_order_and_repeats_nothing("clients/go.md", "./send");
}

#[test]
fn python_sends_consumes_and_retries() {
    let tutorial = TutorialEnvironment::new();
    let program = tutorial.run_section("Python");
    wait_for_output("received a book, attempt 1", 1, || program.log());
    wait_for_output("received a unicorn, attempt 3", 1, || program.log());
    wait_for_output("billing", 1, || tutorial.run("ringmq dlq ls"));
    wait_for_output("orders/", 1, || tutorial.run("ringmq dlq show billing"));
    tutorial.run("ringmq dlq retry billing --all");
    wait_for_output("received a unicorn, attempt 1", 2, || program.log());
    assert_eq!(program.log().matches("received a book").count(), 1);
    assert_eq!(program.terminate(), Some(0));
}

#[test]
fn node_sends_and_consumes() {
    assert_sends_and_consumes("Node.js");
}

#[test]
fn go_sends_and_consumes() {
    assert_sends_and_consumes("Go");
}

#[test]
fn java_sends_and_consumes() {
    assert_sends_and_consumes("Java");
}

#[test]
fn spring_boot_sends_and_consumes() {
    assert_sends_and_consumes("Spring Boot");
}
