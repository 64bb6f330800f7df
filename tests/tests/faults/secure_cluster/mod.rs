//! Follows the manual from three empty hosts and a workstation to a secured replica set with
//! gateways and a dashboard. Commands, files and ports are read from its pages, and changed only
//! where their text says so.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

mod clients;
mod host;
mod pages;

use crate::network::{Network, address, ip};
use clients::Clients;
use host::Host;
use pages::{Section, file_for, replaced};
use ringmq_tests::server::all_binaries;
use ringmq_tests::signatures::Key;
use ringmq_tests::wait::eventually_ok;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde_json::Value;

const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];

/// Brokers start a shard for each CPU that they inherit from this thread.
fn keep_to_two_cpus() {
    let (allowed, mut two) = (sched_getaffinity(None).unwrap(), CpuSet::new());
    (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).take(2).for_each(|cpu| two.set(cpu));
    sched_setaffinity(None, &two).unwrap();
}

fn with_three_name_servers(block: &str) -> String {
    let two = Section::read("replication.md", "Set up a replica set").code("host-1:").to_owned();
    replaced(block, &two, &format!("{two};host-3:9876"))
}

/// Steps 1 to 4 of the replica set, and the steps of the secure cluster that they refer to.
fn set_up_servers(workstation: &Host, hosts: &[Host]) {
    let replication = Section::read("replication.md", "Set up a replica set");
    let [namesrv, broker, start, check, _failover] = replication.blocks();
    let [generate, install, _namesrv, _broker, _start, administrator, users, verify] =
        Section::read("security.md", "Set up a secure cluster").blocks();

    workstation.run(&replaced(
        &generate,
        "--host host-1 --host host-2",
        replication.code("--host"),
    ));
    for host in hosts {
        workstation.copy_to(host, "tls/server.pem tls/server.key cluster.key");
        host.run(&install);
        for block in [&namesrv, &broker] {
            let (path, text) = file_for(block, host.name);
            host.write(path, &text);
        }
    }
    // On no host does this return before the others have started.
    std::thread::scope(|scope| {
        for host in hosts {
            scope.spawn(|| host.run(&start));
        }
    });
    workstation.run(&with_three_name_servers(&administrator));
    eventually_ok("step 4 shows what the page says", || {
        let shown = workstation.output(&check)?;
        let cells: Vec<_> =
            shown.lines().flat_map(|line| line.split("  ")).map(str::trim).collect();
        let counts = ["leader", "follower", "master", "in sync"]
            .map(|word| cells.iter().filter(|cell| **cell == word).count());
        (counts == [1, 2, 1, 2]).then_some(()).ok_or_else(|| shown.clone())
    });

    workstation.run(&users);
    let (allowed, denied) = verify.trim_end().rsplit_once('\n').unwrap();
    assert!(workstation.run(allowed).lines().any(|line| line == "hello"));
    assert_eq!(workstation.try_run(denied).status.code(), Some(4));
    workstation.run("rm cluster.key tls/server.key");
}

/// Returns the access keys of `shop` and `billing`.
fn set_up_gateways(workstation: &Host, hosts: &[Host], manual: &Section) -> [Key; 2] {
    let [file, start, acls] = manual.blocks();
    let file = with_three_name_servers(&file);
    for host in hosts {
        let (path, text) = file_for(&file, host.name);
        host.write(path, &text);
        workstation.copy_to(host, "tls/ca.pem");
        host.run(&start);
    }
    workstation.run(&acls);
    for host in hosts {
        let port = manual.port("RocketMQ remoting");
        let connect = format!(": < /dev/tcp/{}/{port}", host.name);
        eventually_ok("the gateway listens", || workstation.output(&connect).map(drop));
    }
    let [commands, _java] = Section::read("security.md", "RocketMQ access keys").blocks();
    let create = commands.split('#').next().unwrap();
    ["shop", "billing"].map(|user| {
        let made = workstation.run(&format!("{} -o json", replaced(create, "shop", user)));
        let key = &serde_json::from_str::<Value>(&made).unwrap()["access_keys"][0];
        ["access_key", "secret"].map(|field| key[field].as_str().unwrap().to_owned()).into()
    })
}

fn set_up_dashboard_and_sign_in(workstation: &Host, host: &Host) {
    let manual = Section::read("dashboard.md", "Run as a service");
    let [environment, start] = manual.blocks();
    host.write(manual.code("/etc/"), &with_three_name_servers(&environment));
    workstation.copy_to(host, "tls/ca.pem");
    host.run(&start);

    let url = manual.code("https://");
    let browse = |request: &str| {
        workstation
            .output(&format!("curl -sSfL --cacert tls/ca.pem -b cookies -c cookies {request}"))
    };
    let mut form = String::new();
    eventually_ok("the dashboard responds", || browse(&format!("{url}topics")).map(|it| form = it));
    assert!(!form.contains("orders"), "{form}");
    let token = form.split("name=\"token\" value=\"").nth(1).expect("a form to sign in");
    let (token, password) = (token.split('"').next().unwrap(), workstation.password("admin"));
    browse(&format!("-d 'token={token}&user=admin&password={password}' {url}sign-in")).unwrap();
    eventually_ok("it shows the topics", || {
        let page = browse(&format!("{url}topics"))?;
        (page.contains("Signed in as admin") && page.contains("orders")).then_some(()).ok_or(page)
    });
}

/// The number of the master, which is also its place among the hosts.
fn master(workstation: &Host) -> usize {
    let mut master = None;
    eventually_ok("there is a master with a slave in sync", || {
        let shown = workstation.output("ringmq cluster controller -o json")?;
        let set = &serde_json::from_str::<Value>(&shown).unwrap()["controller"]["sets"][0];
        let replicas = set["replicas"].as_array().into_iter().flatten();
        let in_sync = replicas.filter(|it| it["in_sync"] == true && it["offline"] == false);
        master = set["master"].as_u64().filter(|_| in_sync.count() > 1);
        master.map(drop).ok_or(shown)
    });
    master.unwrap() as usize
}

/// promise: ack-is-durable
#[test]
fn the_manual_leads_from_empty_hosts_to_a_secure_replicated_cluster() {
    // Programs are built where the package registry can be reached.
    all_binaries();
    keep_to_two_cpus();
    let (folder, network) = (tempfile::tempdir().unwrap(), Network::new("manual"));
    let names = [0, 1, 2].map(|at| format!("{} {}\n", address(at), HOSTS[at])).concat();
    let names = format!("127.0.0.1 localhost\n{names}");
    let workstation = &Host::boot("workstation", folder.path(), &network.hub, &names);
    let mut hosts =
        [0, 1, 2].map(|at| Host::boot(HOSTS[at], folder.path(), &network.hosts[at], &names));

    set_up_servers(workstation, &hosts);
    let manual = &Section::read("security.md", "Gateways");
    let keys = &set_up_gateways(workstation, &hosts[..2], manual);
    set_up_dashboard_and_sign_in(workstation, &hosts[0]);
    let clients = |at| Clients { workstation, manual, gateway: (HOSTS[at], address(at)), keys };
    let (orders, mqtt) = clients(0).send_and_receive("before");

    let [_, _, _, _, failover] = Section::read("replication.md", "Set up a replica set").blocks();
    let (before, after) = failover.split_once("# Power off the master's host.\n").unwrap();
    workstation.run(before);
    let lost = master(workstation);
    // Without power, a host does not close its connections.
    ip(&format!("-n {} link set dev net0 down", network.hosts[lost]));
    hosts[lost].power_off();
    let shown = workstation.run(after);
    assert_eq!(shown.lines().last(), after.trim_end().rsplit("# ").next(), "{shown}");
    assert_ne!(master(workstation), lost);

    let (later_orders, later_mqtt) = clients(usize::from(lost == 0)).send_and_receive("after");
    let orders = [&["hello".to_owned()][..], &orders, &later_orders].concat();
    for (topic, bodies) in [("orders", orders), ("mqtt", vec![mqtt, later_mqtt])] {
        let read = workstation.run(&format!(
            "ringmq --user billing --password-file billing.password topic consume {topic}"
        ));
        for body in bodies {
            assert!(read.lines().any(|line| line == body), "{topic} lacks {body:?}: {read}");
        }
    }
}
