//! Each server works under the restrictions of its systemd unit: address families, system calls,
//! capabilities and a read-only file system. The test applies them itself, so it needs no running systemd.

use crate::network::{HUB_IP, VirtualNetwork};
use ringmq_test_kit::dashboard::get;
use ringmq_test_kit::{CliCommand, ServerProcess, TestServer, eventually_ok, example, run_checked};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;

const SERVERS: [&str; 5] = ["broker", "namesrv", "gateway", "dashboard", "backup"];
const ADDRESS_FAMILIES: [(&str, u64); 4] =
    [("AF_UNIX", 1), ("AF_INET", 2), ("AF_INET6", 10), ("AF_NETLINK", 16)];
const EPERM: u32 = 1;
const EAFNOSUPPORT: u32 = 97;
/// Runs a command in a mount namespace in which only the directory `$0` can be written.
const READ_ONLY_SCRIPT: &str = r#"mount --bind "$0" "$0"; mount -o remount,bind,ro /; exec "$@""#;

struct SystemdUnit(String);

impl SystemdUnit {
    fn of(server: &str) -> SystemdUnit {
        SystemdUnit(CliCommand::new("generate systemd").arg(server).succeeds())
    }

    fn setting(&self, name: &str) -> &str {
        let value = self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        value.unwrap_or_else(|| panic!("{name} is not set in:\n{}", self.0))
    }

    fn address_family_profile(&self) -> Value {
        let number = |name: &str| ADDRESS_FAMILIES.iter().find(|it| it.0 == name).unwrap().1;
        let allowed =
            Vec::from_iter(self.setting("RestrictAddressFamilies").split(' ').map(number));
        let deny = |family: u64| {
            let is_family = json!({"index": 0, "value": u32::MAX, "valueTwo": family, "op": "SCMP_CMP_MASKED_EQ"});
            json!({"names": ["socket"], "action": "SCMP_ACT_ERRNO", "errnoRet": EAFNOSUPPORT, "args": [is_family]})
        };
        let rules = Vec::from_iter((0..64).filter(|it| !allowed.contains(it)).map(deny));
        json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": rules})
    }

    fn system_call_profile(&self) -> Value {
        assert_eq!(self.setting("SystemCallErrorNumber"), "EPERM");
        let names =
            Vec::from_iter(self.setting("SystemCallFilter").split(' ').flat_map(system_calls));
        let rule = json!({"names": names, "action": "SCMP_ACT_ALLOW"});
        json!({"defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": EPERM, "syscalls": [rule]})
    }
}

/// The system calls that a name or a group such as `@system-service` stands for.
fn system_calls(name: &str) -> Vec<String> {
    if !name.starts_with('@') {
        return vec![name.to_owned()];
    }
    let listed = run_checked(Command::new("systemd-analyze").args(["syscall-filter", name]));
    let members = listed.lines().skip(1).map(str::trim);
    members.filter(|it| !it.is_empty() && !it.starts_with('#')).flat_map(system_calls).collect()
}

/// Puts the restrictions of a server's unit around its command. It can write only to `directory`.
fn restricted(server: &str, directory: &Path, command: &Command) -> Command {
    let unit = SystemdUnit::of(server);
    assert_eq!(
        (unit.setting("ProtectSystem"), unit.setting("CapabilityBoundingSet")),
        ("strict", "")
    );
    let mut wrapper = Command::new("unshare");
    wrapper.args(["--mount", "sh", "-ec", READ_ONLY_SCRIPT]).arg(directory);
    wrapper.args(["setpriv", "--bounding-set=-all", "--no-new-privs", "--"]);
    // The last filter may deny the calls that install one.
    for (name, profile) in
        [("families", unit.address_family_profile()), ("calls", unit.system_call_profile())]
    {
        let path = directory.join(format!("{server}-{name}.json"));
        std::fs::write(&path, profile.to_string()).unwrap();
        wrapper.arg(example("ringmq-test-confined")).arg(path);
    }
    wrapper.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapper.env(name, value),
            None => wrapper.env_remove(name),
        };
    }
    wrapper
}

#[test]
fn each_server_works_under_the_restrictions_of_its_unit() {
    let _network = VirtualNetwork::new("units");
    let dir = tempfile::tempdir().unwrap();
    let start = |name: &str, server: TestServer| {
        server.spawn_command(restricted(name, dir.path(), &server.command()));
        server.wait_until_ready().unwrap();
        server
    };
    let namesrv = TestServer::name_server("names").with_flags(&["--controller=1"]);
    namesrv.set_flag("--data-dir", dir.path().join("names").display());
    let namesrv = start("namesrv", namesrv);
    let names = namesrv.address().to_string();

    let broker = TestServer::broker("broker-a", &dir.path().join("data"));
    broker.set_address(([0, 0, 0, 0], 0).into());
    broker.set_flags(&["--insecure=true", "--runtime=auto", "--namesrv", &names]);
    let broker = start("broker", broker);
    assert_eq!(broker.address_of("advertise").ip().to_string(), HUB_IP);
    assert_eq!(broker.ready_line_value("runtime"), "io_uring");
    let cli = |line: &str| CliCommand::new(line).namesrv(&names);
    cli("topic create orders").eventually_succeeds();
    cli("topic produce orders").stdin("hello").eventually_succeeds();
    cli("topic consume orders --from first --count 1").eventually_prints("hello");

    let gateway =
        start("gateway", TestServer::gateway(&names).with_flags(&["--http-listen=127.0.0.1:0"]));
    let spawn = |name: &str, command: CliCommand| {
        ServerProcess::spawn(name, restricted(name, dir.path(), &command.command())).unwrap()
    };
    let dashboard = spawn("dashboard", cli("dashboard --port=0"));
    let store = dir.path().join("store");
    std::fs::create_dir(&store).unwrap();
    let copy = CliCommand::new("log copy --every=1h").arg(broker.directory());
    let backup = spawn("backup", copy.arg(format!("file://{}", store.display())));

    dashboard.wait_until_ready().unwrap();
    eventually_ok("the gateway and the dashboard reach the broker", || {
        let (readiness, page) = (gateway.http_get("/readyz"), get(&dashboard, "/topics").2);
        if readiness.0 == 200 && page.contains("orders") {
            Ok(())
        } else {
            Err(readiness.1 + &page)
        }
    });
    backup.wait_for_output("restore point");
    for server in [gateway, broker, namesrv] {
        server.stop();
    }
}

/// By default, systemd gives up after five starts in ten seconds, such as while an address is not assigned yet.
#[test]
fn systemd_never_stops_restarting_a_server_that_fails() {
    for unit in SERVERS.map(SystemdUnit::of) {
        assert_eq!(
            (unit.setting("Restart"), unit.setting("StartLimitIntervalSec")),
            ("on-failure", "0")
        );
    }
}
