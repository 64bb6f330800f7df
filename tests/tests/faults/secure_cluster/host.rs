//! A host with the Debian package, made of namespaces. Only its home directory is on the real disk.

use ringmq_test_kit::all_binaries;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

pub(super) struct VirtualHost {
    pub(super) name: &'static str,
    pub(super) home: PathBuf,
    /// The parent process of the host's PID 1.
    unshare_process: Child,
}

impl VirtualHost {
    /// Boots the host in a network namespace, with `hosts` as its `/etc/hosts`.
    pub(super) fn boot(name: &'static str, dir: &Path, network: &str, hosts: &str) -> VirtualHost {
        let home = dir.join(name);
        let memory = dir.join(format!("{name}-memory"));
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
        let host = VirtualHost { name, home, unshare_process: unshare };
        assert!(has_booted, "{name} does not boot");
        host
    }

    /// Runs commands as root in the home directory, up to the first that fails. As in a terminal
    /// that stays open, they see what earlier ones have exported.
    pub(super) fn try_run(&self, commands: &str) -> Output {
        let script = format!(
            "cd; [ ! -e .exported ] || . ./.exported\n\
             trap 'export -p > ~/.exported' EXIT\n\
             {commands}"
        );
        let namespaces = format!("/proc/{}/ns", self.unshare_process.id());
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

    /// Runs commands, and returns their stdout or a description of the failure.
    pub(super) fn output(&self, commands: &str) -> Result<String, String> {
        let Output { status, stdout, stderr } = self.try_run(commands);
        let out = String::from_utf8_lossy(&stdout);
        let errors = String::from_utf8_lossy(&stderr);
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
            Err(reason) => panic!("{reason}"),
        }
    }

    pub(super) fn write_file(&self, path: &str, text: &str) {
        self.run(&format!("cat > {path} <<'END'\n{text}\nEND"));
    }

    /// Copies files from this host's home directory to that of another host.
    pub(super) fn copy_to(&self, other: &VirtualHost, files: &str) {
        self.run(&format!("cp --parents {files} '{}'", other.home.display()));
    }

    pub(super) fn password(&self, user: &str) -> String {
        let text = std::fs::read_to_string(self.home.join(format!("{user}.password")));
        text.unwrap().trim_end().to_owned()
    }

    /// Terminates PID 1, so that the kernel kills the host's other processes.
    pub(super) fn power_off(&mut self) {
        drop(self.unshare_process.stdin.take());
        let _ = self.unshare_process.wait();
    }
}

impl Drop for VirtualHost {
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
