//! Runs the Dockerfile's last stage in a chroot, so the test needs neither Docker nor a registry.
//! The base image is a directory with a shell and the libraries that every Debian has. This
//! workspace's binaries stand in for the build stage.

use ringmq_test_kit::{binary, eventually_ok, example, run_checked};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Libraries of libc6 and libgcc-s1, which are in debian:bookworm-slim.
const BASE_LIBRARIES: [&str; 4] = ["ld-linux", "libc.so.6", "libm.so.6", "libgcc_s.so.1"];
/// The container's non-loopback address, in its own network namespace.
const CONTAINER_IP: &str = "192.0.2.1";

/// A container image, emulated by a root directory and the Dockerfile's settings.
#[derive(Debug)]
struct ChrootImage {
    root: PathBuf,
    user: String,
    workdir: String,
    environment: Vec<String>,
    volumes: Vec<String>,
    command: Vec<String>,
}

/// Paths of the libraries that a program loads.
fn shared_libraries(program: &Path) -> BTreeSet<String> {
    let text = run_checked(Command::new("ldd").arg(program));
    text.split_whitespace().filter(|word| word.starts_with('/')).map(str::to_owned).collect()
}

impl ChrootImage {
    /// Creates the base image, with the programs that the Dockerfile's instructions run.
    fn base(root: PathBuf) -> ChrootImage {
        for dir in ["proc", "sys", "dev", "tmp", "usr/local/bin"] {
            std::fs::create_dir_all(root.join(dir)).unwrap();
        }
        let image = ChrootImage {
            root,
            user: "0:0".to_owned(),
            workdir: "/".to_owned(),
            environment: Vec::new(),
            volumes: Vec::new(),
            command: Vec::new(),
        };
        for program in ["/bin/sh", "/usr/bin/install"] {
            image.copy_in(Path::new(program), program);
            for library in shared_libraries(Path::new(program)) {
                image.copy_in(Path::new(&library), &library);
            }
        }
        image
    }

    fn copy_in(&self, file: &Path, target: &str) {
        let target = self.root.join(target.trim_start_matches('/'));
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        std::fs::copy(file, target).unwrap();
    }

    fn apply_instruction(&mut self, instruction: &str, args: &str) {
        let words = || args.split_whitespace().map(str::to_owned);
        match instruction {
            "COPY" => self.copy_from_build(&words().collect::<Vec<_>>()),
            "RUN" => {
                run_checked(Command::new("chroot").arg(&self.root).args(["/bin/sh", "-c", args]));
            }
            "USER" => self.user = args.to_owned(),
            "WORKDIR" => self.workdir = args.to_owned(),
            "ENV" => self.environment.extend(words()),
            "VOLUME" => self.volumes.extend(words()),
            "EXPOSE" => assert_eq!(args, "9876 10911 10921 8081 1883 5672 8082 8083 5557"),
            "CMD" => self.command = serde_json::from_str(args).unwrap(),
            _ => panic!("the test does not know {instruction}"),
        }
    }

    /// Executes `COPY --from=build PROGRAM… DIR/`.
    fn copy_from_build(&self, words: &[String]) {
        let [from, programs @ .., dir] = words else { panic!("{words:?}") };
        assert_eq!(from, "--from=build");
        for program in programs {
            if program.starts_with("/etc/ssl/") {
                self.copy_in(Path::new(program), program);
                continue;
            }
            let name = program.strip_prefix("/src/target/dist/").unwrap();
            let built = binary(name);
            self.copy_in(&built, &format!("{dir}{name}"));
            for library in shared_libraries(&built) {
                let is_there = BASE_LIBRARIES.iter().any(|known| library.contains(known));
                assert!(is_there, "{name} needs {library}, which the base image lacks");
                self.copy_in(Path::new(&library), &library);
                // The host may have it beside its compiler, where only its own `ld.so.cache` leads.
                let file = library.rsplit('/').next().unwrap();
                self.copy_in(Path::new(&library), &format!("/usr/lib/{file}"));
            }
        }
    }

    /// Starts the container without io_uring, as PID 1 of its own namespace, with a network that
    /// has loopback and one address.
    fn start(&self) -> ChrootContainer {
        let root = self.root.display();
        let script = format!(
            "set -e; ip link set lo up; ip address add {CONTAINER_IP}/32 dev lo; mount -t proc proc {root}/proc; \
             mount --rbind /sys {root}/sys; mount --rbind /dev {root}/dev; \
             exec env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin \"$@\""
        );
        let mut command = Command::new(example("ringmq-test-confined"));
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/samples/without-io-uring.json"));
        command.args([
            "unshare",
            "--mount",
            "--net",
            "--pid",
            "--fork",
            "--kill-child",
            "/bin/sh",
            "-c",
        ]);
        command.args([&script, "sh"]).args(&self.environment);
        command.arg("chroot").arg(format!("--userspec={}", self.user)).arg(&self.root);
        command.args(["/bin/sh", "-c", "cd \"$0\" && exec \"$@\"", &self.workdir]);
        let mut child = command.args(&self.command).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let is_ready = lines.by_ref().map_while(Result::ok).any(|line| line.contains("is ready"));
        assert!(is_ready, "it ended: {:?}", child.wait());
        let children = format!("/proc/{0}/task/{0}/children", child.id());
        let init_pid = std::fs::read_to_string(children).unwrap().trim().to_owned();
        ChrootContainer { child, init_pid }
    }
}

struct ChrootContainer {
    child: Child,
    /// The host's PID for the container's PID 1.
    init_pid: String,
}

impl ChrootContainer {
    /// Runs a command outside of the container, on its network.
    fn run_in_netns(&self, command: &[&str]) -> Result<String, String> {
        let output = Command::new("nsenter")
            .args(["--net", "--target", &self.init_pid, "--"])
            .args(command)
            .output()
            .unwrap();
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        match output.status.success() {
            true => Ok(text(&output.stdout)),
            false => Err(text(&output.stderr)),
        }
    }

    /// Sends SIGTERM, as `docker stop` does, and returns the exit code.
    fn stop(mut self) -> Option<i32> {
        run_checked(Command::new("kill").args(["-TERM", &self.init_pid]));
        self.child.wait().unwrap().code()
    }
}

impl Drop for ChrootContainer {
    fn drop(&mut self) {
        // Killing `unshare` also kills the container's PID 1.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn the_image_runs_as_it_is_and_clients_outside_reach_it() {
    let dir = tempfile::tempdir().unwrap();
    let text = include_str!("../../../Dockerfile");
    let steps = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let steps: Vec<(&str, &str)> = steps.map(|line| line.split_once(' ').unwrap()).collect();
    let last = steps.iter().rposition(|(instruction, _)| *instruction == "FROM").unwrap();
    assert_eq!(steps[last].1, "debian:bookworm-slim");
    let mut image = ChrootImage::base(dir.path().join("root"));
    for (instruction, rest) in &steps[last + 1..] {
        image.apply_instruction(instruction, rest);
    }
    assert_eq!(
        (image.user.as_str(), &image.volumes[..]),
        ("10001:10001", &["/data".to_owned()][..])
    );

    let ringmq = binary("ringmq").display().to_string();
    let namesrv = format!("{CONTAINER_IP}:9876");
    for round in 1..=2 {
        let container = image.start();
        let ringmq = |args: &[&str]| {
            container.run_in_netns(&[&[&ringmq, "--namesrv", &namesrv][..], args].concat())
        };
        if round == 1 {
            ringmq(&["topic", "create", "orders"]).unwrap();
        }
        let message = format!("hello {round}");
        let send = format!(
            "echo {message} | {} --namesrv {namesrv} topic produce orders",
            binary("ringmq").display()
        );
        container.run_in_netns(&["/bin/sh", "-c", &send]).unwrap();
        let read = ["topic", "consume", "orders", "--from", "first"];
        let read = ringmq(&read).unwrap();
        assert_eq!(read.lines().count(), round, "{read}");
        assert!(read.contains(&message), "{read}");
        let probe = format!(
            "exec 3<>/dev/tcp/{CONTAINER_IP}/5557; printf 'GET /readyz HTTP/1.0\\r\\n\\r\\n' >&3; head -1 <&3"
        );
        eventually_ok("it is ready", || match container.run_in_netns(&["bash", "-c", &probe])? {
            response if response.contains(" 200 ") => Ok(()),
            response => Err(response),
        });
        assert_eq!(container.stop(), Some(0));
    }
}
