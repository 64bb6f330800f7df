//! The Dockerfile's last stage, carried out in a chroot: a test needs neither Docker nor a registry then. The base image is
//! a folder with a shell and the libraries that every Debian has; what the first stage builds is this workspace's.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_tests::server::binary;
use ringmq_tests::wait::eventually_ok;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

/// Libraries of libc6 and libgcc-s1, which are in debian:bookworm-slim.
const LIBRARIES: [&str; 4] = ["ld-linux", "libc.so.6", "libm.so.6", "libgcc_s.so.1"];
/// The container's address beside loopback, in a network of its own.
const ADDRESS: &str = "192.0.2.1";

/// What a container is made of.
#[derive(Debug)]
struct Image {
    root: PathBuf,
    user: String,
    folder: String,
    environment: Vec<String>,
    volumes: Vec<String>,
    command: Vec<String>,
}

fn run(command: &mut Command) -> Output {
    let output = command.output().unwrap();
    let said = [&output.stdout[..], &output.stderr].concat();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&said));
    output
}

/// Paths of the libraries that a program loads.
fn libraries(program: &Path) -> BTreeSet<String> {
    let text = run(Command::new("ldd").arg(program)).stdout;
    let text = String::from_utf8(text).unwrap();
    text.split_whitespace().filter(|word| word.starts_with('/')).map(str::to_owned).collect()
}

impl Image {
    /// A folder with the programs that the file's steps run.
    fn base(root: PathBuf) -> Image {
        for folder in ["proc", "sys", "dev", "tmp", "usr/local/bin"] {
            std::fs::create_dir_all(root.join(folder)).unwrap();
        }
        let image = Image {
            root,
            user: "0:0".to_owned(),
            folder: "/".to_owned(),
            environment: Vec::new(),
            volumes: Vec::new(),
            command: Vec::new(),
        };
        for program in ["/bin/sh", "/usr/bin/install"] {
            image.put(Path::new(program), program);
            for library in libraries(Path::new(program)) {
                image.put(Path::new(&library), &library);
            }
        }
        image
    }

    fn put(&self, file: &Path, at: &str) {
        let at = self.root.join(at.trim_start_matches('/'));
        std::fs::create_dir_all(at.parent().unwrap()).unwrap();
        std::fs::copy(file, at).unwrap();
    }

    fn step(&mut self, instruction: &str, rest: &str) {
        let words = || rest.split_whitespace().map(str::to_owned);
        match instruction {
            "COPY" => self.copy_built(&words().collect::<Vec<_>>()),
            "RUN" => {
                run(Command::new("chroot").arg(&self.root).args(["/bin/sh", "-c", rest]));
            }
            "USER" => self.user = rest.to_owned(),
            "WORKDIR" => self.folder = rest.to_owned(),
            "ENV" => self.environment.extend(words()),
            "VOLUME" => self.volumes.extend(words()),
            "EXPOSE" => assert_eq!(rest, "9876 10911 10921 8081 1883 5672 8082 8083 5557"),
            "CMD" => self.command = serde_json::from_str(rest).unwrap(),
            _ => panic!("the test does not know {instruction}"),
        }
    }

    /// `COPY --from=build PROGRAM… FOLDER/`.
    fn copy_built(&self, words: &[String]) {
        let [from, programs @ .., folder] = words else { panic!("{words:?}") };
        assert_eq!(from, "--from=build");
        for program in programs {
            if program.starts_with("/etc/ssl/") {
                self.put(Path::new(program), program);
                continue;
            }
            let name = program.strip_prefix("/src/target/dist/").unwrap();
            let built = binary(name);
            self.put(&built, &format!("{folder}{name}"));
            for library in libraries(&built) {
                let is_there = LIBRARIES.iter().any(|known| library.contains(known));
                assert!(is_there, "{name} needs {library}, which the base image lacks");
                self.put(Path::new(&library), &library);
            }
        }
    }

    /// Starts the container without io_uring, as process 1 of its own, with a network that knows loopback and one address.
    fn start(&self) -> Container {
        let root = self.root.display();
        let script = format!(
            "set -e; ip link set lo up; ip address add {ADDRESS}/32 dev lo; mount -t proc proc {root}/proc; \
             mount --rbind /sys {root}/sys; mount --rbind /dev {root}/dev; \
             exec env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin \"$@\""
        );
        let mut command = Command::new(ringmq_tests::server::example("ringmq-test-confined"));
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
        command.args(["/bin/sh", "-c", "cd \"$0\" && exec \"$@\"", &self.folder]);
        let mut child = command.args(&self.command).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let is_ready = lines.by_ref().map_while(Result::ok).any(|line| line.contains("is ready"));
        assert!(is_ready, "it ended: {:?}", child.wait());
        let children = format!("/proc/{0}/task/{0}/children", child.id());
        let inside = std::fs::read_to_string(children).unwrap().trim().to_owned();
        Container { child, inside }
    }
}

struct Container {
    child: Child,
    /// The number that its process 1 has outside.
    inside: String,
}

impl Container {
    /// Runs a command outside of the container, on its network.
    fn beside(&self, command: &[&str]) -> Result<String, String> {
        let output = Command::new("nsenter")
            .args(["--net", "--target", &self.inside, "--"])
            .args(command)
            .output()
            .unwrap();
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        match output.status.success() {
            true => Ok(text(&output.stdout)),
            false => Err(text(&output.stderr)),
        }
    }

    /// As `docker stop` does; the exit code.
    fn stop(mut self) -> Option<i32> {
        run(Command::new("kill").args(["-TERM", &self.inside]));
        self.child.wait().unwrap().code()
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        // Its process 1 goes with it.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn the_image_runs_as_it_is_and_clients_outside_reach_it() {
    let folder = tempfile::tempdir().unwrap();
    let text = include_str!("../../../Dockerfile");
    let steps = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let steps: Vec<(&str, &str)> = steps.map(|line| line.split_once(' ').unwrap()).collect();
    let last = steps.iter().rposition(|(instruction, _)| *instruction == "FROM").unwrap();
    assert_eq!(steps[last].1, "debian:bookworm-slim");
    let mut image = Image::base(folder.path().join("root"));
    for (instruction, rest) in &steps[last + 1..] {
        image.step(instruction, rest);
    }
    assert_eq!(
        (image.user.as_str(), &image.volumes[..]),
        ("10001:10001", &["/data".to_owned()][..])
    );

    let ringmq = binary("ringmq").display().to_string();
    let namesrv = format!("{ADDRESS}:9876");
    for round in 1..=2 {
        let container = image.start();
        let ringmq = |args: &[&str]| {
            container.beside(&[&[&ringmq, "--namesrv", &namesrv][..], args].concat())
        };
        if round == 1 {
            ringmq(&["topic", "create", "orders"]).unwrap();
        }
        let message = format!("hello {round}");
        let send = format!(
            "echo {message} | {} --namesrv {namesrv} topic produce orders",
            binary("ringmq").display()
        );
        container.beside(&["/bin/sh", "-c", &send]).unwrap();
        let read = ["topic", "consume", "orders", "--from", "first"];
        let read = ringmq(&read).unwrap();
        assert_eq!(read.lines().count(), round, "{read}");
        assert!(read.contains(&message), "{read}");
        let probe = format!(
            "exec 3<>/dev/tcp/{ADDRESS}/5557; printf 'GET /readyz HTTP/1.0\\r\\n\\r\\n' >&3; head -1 <&3"
        );
        eventually_ok("it is ready", || match container.beside(&["bash", "-c", &probe])? {
            answer if answer.contains(" 200 ") => Ok(()),
            answer => Err(answer),
        });
        assert_eq!(container.stop(), Some(0));
    }
}
