//! The programs of `docs/start/first-program.md` install and run as printed, each against a new
//! `ringmq dev`. Only the ports differ.

use ringmq_tests::server::{Process, binary};
use ringmq_tests::wait::eventually_ok;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/start/first-program.md");

/// An empty directory for the program, and a `ringmq dev`.
struct Workstation {
    _cluster: Process,
    namesrv: String,
    grpc: String,
    folder: TempDir,
}

impl Workstation {
    fn new() -> Workstation {
        let folder = tempfile::tempdir().unwrap();
        let line = "ringmq -o json dev --namesrv-port 0 --broker-port 0 --http-port 0";
        let cluster = Process::spawn("dev", shell(folder.path(), line)).unwrap();
        let ready: serde_json::Value = eventually_ok("ringmq dev is ready", || {
            let log = cluster.log();
            let ready = log.lines().find_map(|line| serde_json::from_str(line).ok());
            ready.ok_or(log)
        });
        let address = |key: &str| ready[key].as_str().unwrap().to_owned();
        Workstation {
            _cluster: cluster,
            namesrv: address("namesrv"),
            grpc: address("grpc"),
            folder,
        }
    }

    /// Runs a command that must succeed, and returns what it prints.
    fn run(&self, line: &str) -> String {
        let mut command = shell(self.folder.path(), line);
        let output = command.env("NAMESRV_ADDR", &self.namesrv).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{line}: {printed}");
        printed
    }

    /// Saves the files of a section and runs its commands. The last one starts the program.
    fn follow(&self, heading: &str) -> Process {
        let page = fs::read_to_string(PAGE).unwrap();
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
                let file = self.folder.path().join(name);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, code).unwrap();
            }
        }
        let home = self.folder.path();
        let mut program = shell(home, commands.pop().unwrap());
        for line in commands {
            self.run(line);
        }
        // Clients log into the home directory. Installers keep the real one, which has their caches.
        let java = format!("-Duser.home={} -XX:TieredStopAtLevel=1", home.display());
        program.env("HOME", home).env("JDK_JAVA_OPTIONS", java).env("PYTHONUNBUFFERED", "1");
        Process::spawn(heading, program).unwrap()
    }
}

/// A command line in the virtual environment of the other tests. All its output goes to stderr,
/// which a `Process` keeps.
fn shell(folder: &Path, line: &str) -> Command {
    let python = std::env::var_os("INTEROP_PYTHON").expect("run this by cargo xtask interop");
    let ours = [binary("ringmq"), PathBuf::from(python)].map(|it| it.parent().unwrap().to_owned());
    let path = std::env::var_os("PATH").unwrap();
    let path = std::env::join_paths(ours.into_iter().chain(std::env::split_paths(&path))).unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", &format!("exec {line} >&2")]).current_dir(folder).env("PATH", path);
    command
}

fn wait_for(text: &str, times: usize, output: impl Fn() -> String) {
    eventually_ok(text, || {
        let printed = output();
        if printed.matches(text).count() >= times { Ok(()) } else { Err(printed) }
    });
}

fn sends_and_consumes(heading: &str) {
    let workstation = Workstation::new();
    let program = workstation.follow(heading);
    wait_for("received a book", 1, || program.log());
}

#[test]
fn python_sends_consumes_and_retries() {
    let workstation = Workstation::new();
    let program = workstation.follow("Python");
    wait_for("received a book, attempt 1", 1, || program.log());
    wait_for("received a unicorn, attempt 3", 1, || program.log());
    wait_for("billing", 1, || workstation.run("ringmq dlq ls"));
    wait_for("orders/", 1, || workstation.run("ringmq dlq show billing"));
    workstation.run("ringmq dlq retry billing --all");
    wait_for("received a unicorn, attempt 1", 2, || program.log());
    assert_eq!(program.log().matches("received a book").count(), 1);
    assert_eq!(program.terminate(), Some(0));
}

#[test]
fn node_sends_and_consumes() {
    sends_and_consumes("Node.js");
}

#[test]
fn go_sends_and_consumes() {
    sends_and_consumes("Go");
}

#[test]
fn java_sends_and_consumes() {
    sends_and_consumes("Java");
}

#[test]
fn spring_boot_sends_and_consumes() {
    sends_and_consumes("Spring Boot");
}
