//! A host with the Debian package, made of namespaces. Only its home folder is on the real disk.

use ringmq_tests::server::all_binaries;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

pub(super) struct Host {
    pub(super) name: &'static str,
    pub(super) home: PathBuf,
    /// The parent of its process 1.
    unshare: Child,
}

impl Host {
    /// Starts it in a network namespace, with this text as its `/etc/hosts`.
    pub(super) fn boot(name: &'static str, folder: &Path, network: &str, hosts: &str) -> Host {
        let (home, memory) = (folder.join(name), folder.join(format!("{name}-memory")));
        std::fs::create_dir(&home).and_then(|()| std::fs::create_dir(&memory)).unwrap();
        let mut unshare = Command::new("nsenter")
            .arg(format!("--net=/run/netns/{network}"))
            .args(["unshare", "--mount", "--pid", "--fork", "--mount-proc"])
            .args(["sh", "-c", include_str!("boot.sh"), "boot.sh"])
            .args([&memory, &all_binaries()])
            .args([concat!(env!("CARGO_MANIFEST_DIR"), "/.."), hosts])
            .env("PATH", PATH)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(unshare.stdout.as_mut().unwrap()).lines();
        let has_booted = lines.any(|line| line.unwrap() == "booted");
        let host = Host { name, home, unshare };
        assert!(has_booted, "{name} does not boot");
        host
    }

    /// Runs commands as root in the home folder, up to the first that fails. As in a terminal that
    /// stays open, they see what earlier ones have exported.
    pub(super) fn try_run(&self, commands: &str) -> Output {
        let script = format!(
            "cd; [ ! -e .exported ] || . ./.exported\n\
             trap 'export -p > ~/.exported' EXIT\n\
             {commands}"
        );
        let namespaces = format!("/proc/{}/ns", self.unshare.id());
        Command::new("nsenter")
            .arg(format!("--net={namespaces}/net"))
            .arg(format!("--mount={namespaces}/mnt"))
            .arg(format!("--pid={namespaces}/pid_for_children"))
            .args(["timeout", "120", "bash", "--norc", "-eo", "pipefail", "-c", &script])
            .env_clear()
            .env("PATH", PATH)
            .env("HOME", &self.home)
            .output()
            .unwrap()
    }

    /// The output of commands, or why they have failed.
    pub(super) fn output(&self, commands: &str) -> Result<String, String> {
        let Output { status, stdout, stderr } = self.try_run(commands);
        let (out, errors) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
        match status.success() {
            true => Ok(out.into_owned()),
            false => Err(format!("on {}, {status}:\n{commands}\n{out}{errors}", self.name)),
        }
    }

    /// The output of commands that must succeed.
    #[track_caller]
    pub(super) fn run(&self, commands: &str) -> String {
        match self.output(commands) {
            Ok(out) => out,
            Err(why) => panic!("{why}"),
        }
    }

    pub(super) fn write(&self, path: &str, text: &str) {
        self.run(&format!("cat > {path} <<'END'\n{text}\nEND"));
    }

    /// Copies files from its home folder to that of another host.
    pub(super) fn copy_to(&self, other: &Host, files: &str) {
        self.run(&format!("cp --parents {files} '{}'", other.home.display()));
    }

    pub(super) fn password(&self, user: &str) -> String {
        let text = std::fs::read_to_string(self.home.join(format!("{user}.password")));
        text.unwrap().trim_end().to_owned()
    }

    /// Ends process 1, so that the kernel kills all others.
    pub(super) fn power_off(&mut self) {
        drop(self.unshare.stdin.take());
        let _ = self.unshare.wait();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.power_off();
        if std::thread::panicking() {
            for unit in ["namesrv", "broker", "gateway", "dashboard"] {
                let log = std::fs::read_to_string(self.home.join(format!("ringmq-{unit}.log")));
                for line in log.unwrap_or_default().lines() {
                    eprintln!("[{} {unit}] {line}", self.name);
                }
            }
        }
    }
}
