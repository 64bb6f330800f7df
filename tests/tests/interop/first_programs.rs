//! The programs of `docs/start/first-program.md` install and run as printed, each against a new
//! `ringmq dev`. Only the ports differ.

use ringmq_tests::server::{ServerProcess, binary};
use ringmq_tests::wait::eventually_ok;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

const PAGE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/start/first-program.md");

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
        let output = command.env("NAMESRV_ADDR", &self.namesrv).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{line}: {printed}");
        printed
    }

    /// Saves the files of a section and runs its commands. The last one starts the program.
    fn run_section(&self, heading: &str) -> ServerProcess {
        let page = fs::read_to_string(PAGE_PATH).unwrap();
        let section = page.split("\n## ").find(|it| it.lines().next() == Some(heading)).unwrap();
        let section = section.replace("127.0.0.1:9876", &self.namesrv);
        let section = section.replace("127.0.0.1:8081", &self.grpc);
        let mut commands = Vec::new();
        let mut parts = section.split("```");
        while let (Some(prose), Some(block)) = (parts.next(), parts.next()) {
            let (language, code) = block.split_once('\n').unwrap();
            if language == "sh" {
                commands.extend(code.lines());
            } else {
                let name = prose.rsplit('`').nth(1).expect("a file name before the block");
                let file = self.dir.path().join(name);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, code).unwrap();
            }
        }
        let home = self.dir.path();
        let mut program = shell_command(home, commands.pop().unwrap());
        for line in commands {
            self.run(line);
        }
        // Clients log into the home directory. Installers keep the real one, which has their caches.
        let java = format!("-Duser.home={} -XX:TieredStopAtLevel=1", home.display());
        program.env("HOME", home).env("JDK_JAVA_OPTIONS", java).env("PYTHONUNBUFFERED", "1");
        ServerProcess::spawn(heading, program).unwrap()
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
