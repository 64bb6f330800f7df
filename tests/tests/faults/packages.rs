//! Tests the files in `deploy/` for systemd, Debian, Compose and Kubernetes.

use ringmq_test_kit::{CliCommand, all_binaries, binary, files_in, run_checked};
use std::path::{Path, PathBuf};
use std::process::Command;

fn deploy_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(path)
}

/// Runs a program that must succeed, and returns its stdout. `package` is what to install if it is
/// missing.
fn run_tool(program: &str, package: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}: install {package}"));
    let text = [output.stdout.clone(), output.stderr].concat();
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&text));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn systemd_accepts_the_units() {
    let dir = tempfile::tempdir().unwrap();
    for server in ["broker", "namesrv", "gateway", "dashboard", "backup"] {
        let unit = CliCommand::new("generate systemd").arg(server).succeeds();
        // `cargo install` installs no other program.
        let installed = "/usr/bin/ringmq";
        assert!(unit.contains(&format!("ExecStart={installed} ")), "{unit}");
        // `systemd-analyze` checks that the executable exists.
        let built = binary("ringmq").display().to_string();
        let file = dir.path().join(format!("ringmq-{server}.service"));
        std::fs::write(&file, unit.replace(installed, &built)).unwrap();
        run_tool("systemd-analyze", "systemd", &["verify", "--man=no", file.to_str().unwrap()]);
    }
}

/// Installs and purges the package in a temporary overlay on the host's root file system.
const INSTALL_SCRIPT: &str = r#"
mount -t tmpfs tmpfs "$1" && mkdir "$1/up" "$1/work" "$1/root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/up,workdir=$1/work" "$1/root"
mount --bind /proc "$1/root/proc" && mount --bind /dev "$1/root/dev"
cp "$2" "$1/root/ringmq.deb"
chroot "$1/root" sh -ec '
  dpkg -i /ringmq.deb
  getent passwd ringmq
  for server in broker namesrv gateway; do ringmq-$server --config /etc/ringmq/$server.toml --print-config; done
  for server in broker namesrv gateway dashboard backup; do test -e /usr/lib/systemd/system/ringmq-$server.service; done
  test -e /etc/ringmq/dashboard.env
  dpkg -P ringmq
  test ! -e /usr/bin/ringmq && test ! -e /etc/ringmq'
"#;

#[test]
fn the_debian_package_installs_and_leaves_nothing() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut build = Command::new(deploy_path("debian/build"));
    run_checked(build.arg(all_binaries()).current_dir(&dir).env("DEB_COMPRESSION", "none"));
    let package = files_in(dir.path(), ".deb").remove(0);
    let root = dir.path().join("root");
    std::fs::create_dir(&root).unwrap();
    let root = root.to_str().unwrap();
    let package = package.to_str().unwrap();
    run_tool(
        "unshare",
        "util-linux",
        &["--mount", "sh", "-ec", INSTALL_SCRIPT, "sh", root, package],
    );
}

/// The arguments of each server in a file, in brackets after `command:`.
fn server_commands(text: &str) -> Vec<Vec<String>> {
    let lines = text.lines().filter_map(|line| line.trim().strip_prefix("command: [ringmq-"));
    let words = lines.map(|line| line.trim_end_matches(']').split(", "));
    words.map(|words| words.map(|word| word.trim_matches('"').to_owned()).collect()).collect()
}

/// Checks that each server accepts its flags. One that does not would restart forever.
fn check_servers_accept_flags(text: &str, count: usize) {
    let commands = server_commands(text);
    assert_eq!(commands.len(), count, "{commands:?}");
    for words in commands {
        let (server, args) = words.split_first().unwrap();
        let program = binary(&format!("ringmq-{server}"));
        run_checked(Command::new(program).args(args).arg("--print-config"));
    }
}

#[test]
fn the_servers_of_the_compose_file_accept_their_flags() {
    check_servers_accept_flags(&std::fs::read_to_string(deploy_path("compose.yaml")).unwrap(), 3);
}

#[test]
fn the_chart_renders_valid_kubernetes_manifests() {
    let chart = deploy_path("helm/ringmq").display().to_string();
    let settings = "brokers.environment.RINGMQ_RETENTION=24h,brokers.storageClass=fast";
    let package = "kubernetes-helm (conda-forge)";
    let manifests =
        run_tool("helm", package, &["template", "mq", &chart, "-n", "shop", "--set", settings]);
    let name = |ordinal: u32| format!("mq-names-{ordinal}.mq-names.shop.svc.cluster.local:9876");
    assert!(manifests.contains(&format!("{};{}", name(0), name(1))), "{manifests}");
    check_servers_accept_flags(&manifests, 2);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), manifests).unwrap();
    let path = file.path().to_str().unwrap();
    run_tool("kubernetes-validate", "kubernetes-validate (PyPI)", &["--strict", path]);
}
