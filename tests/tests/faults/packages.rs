//! What `deploy/` has for systemd, Compose and Kubernetes.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_tests::server::binary;
use std::path::{Path, PathBuf};
use std::process::Command;

fn deploy(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(path)
}

/// Output of a program that must succeed. `package` has it.
fn run(program: &str, package: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}: install {package}"));
    let said = [output.stdout.clone(), output.stderr].concat();
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&said));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn systemd_takes_the_units() {
    let folder = tempfile::tempdir().unwrap();
    let units = [
        ("broker", "ringmq-broker"),
        ("namesrv", "ringmq-namesrv"),
        ("gateway", "ringmq-gateway"),
        ("dashboard", "ringmq"),
        ("backup", "ringmq"),
    ];
    for (server, program) in units {
        let unit = run(binary("ringmq").to_str().unwrap(), "", &["generate", "systemd", server]);
        let installed = format!("/usr/bin/{program}");
        assert!(unit.contains(&format!("ExecStart={installed} ")), "{unit}");
        // It looks for the program.
        let there = binary(program).display().to_string();
        let file = folder.path().join(format!("ringmq-{server}.service"));
        std::fs::write(&file, unit.replace(&installed, &there)).unwrap();
        run("systemd-analyze", "systemd", &["verify", "--man=no", file.to_str().unwrap()]);
    }
}

/// Installs a package in a layer above the files of this host, which is gone afterwards.
const INSTALL: &str = r#"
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
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let programs = ringmq_tests::server::all_binaries();
    let mut build = Command::new(deploy("debian/build"));
    let build = build.arg(programs).current_dir(&folder).env("DEB_COMPRESSION", "none").output();
    let build = build.unwrap();
    assert!(build.status.success(), "{}", String::from_utf8_lossy(&build.stderr));
    let mut files = std::fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap().path());
    let package = files.find(|file| file.extension().is_some_and(|end| end == "deb")).unwrap();
    let root = folder.path().join("root");
    std::fs::create_dir(&root).unwrap();
    let (root, package) = (root.to_str().unwrap(), package.to_str().unwrap());
    run("unshare", "util-linux", &["--mount", "sh", "-ec", INSTALL, "sh", root, package]);
}

/// The arguments of each server in a file, in brackets behind `command:`.
fn commands(text: &str) -> Vec<Vec<String>> {
    let lines = text.lines().filter_map(|line| line.trim().strip_prefix("command: [ringmq-"));
    let words = lines.map(|line| line.trim_end_matches(']').split(", "));
    words.map(|words| words.map(|word| word.trim_matches('"').to_owned()).collect()).collect()
}

/// Servers that do not know their flags would restart for ever.
fn check_commands(text: &str, count: usize) {
    let commands = commands(text);
    assert_eq!(commands.len(), count, "{commands:?}");
    for words in commands {
        let (server, args) = words.split_first().unwrap();
        let check = Command::new(binary(&format!("ringmq-{server}")))
            .args(args)
            .arg("--print-config")
            .output()
            .unwrap();
        assert!(check.status.success(), "{server}: {}", String::from_utf8_lossy(&check.stderr));
    }
}

#[test]
fn the_servers_of_the_compose_file_know_their_flags() {
    check_commands(&std::fs::read_to_string(deploy("compose.yaml")).unwrap(), 3);
}

#[test]
fn kubernetes_takes_what_the_chart_makes() {
    let chart = deploy("helm/ringmq").display().to_string();
    let settings = "brokers.environment.RINGMQ_RETENTION=24h,brokers.storageClass=fast";
    let package = "kubernetes-helm (conda-forge)";
    let made = run("helm", package, &["template", "mq", &chart, "-n", "shop", "--set", settings]);
    let name = |ordinal: u32| format!("mq-names-{ordinal}.mq-names.shop.svc.cluster.local:9876");
    assert!(made.contains(&format!("{};{}", name(0), name(1))), "{made}");
    check_commands(&made, 2);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), made).unwrap();
    let path = file.path().to_str().unwrap();
    run("kubernetes-validate", "kubernetes-validate (PyPI)", &["--strict", path]);
}
