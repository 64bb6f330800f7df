//! Follows the manual from three empty hosts and a workstation to a secured replica set with
//! gateways and a dashboard. Commands, files and ports are read from its pages, and changed only
//! where their text says so.

mod clients;
mod host;
pub(crate) mod pages;

use crate::network::{VirtualNetwork, host_address, run_ip};
use clients::ProtocolClients;
use host::VirtualHost;
use pages::{ManualSection, config_for_host, replace_required};
use ringmq_test_kit::{all_binaries, eventually_ok};
use ringmq_tests::signatures::AccessKeyPair;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde_json::Value;

const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];

/// Brokers start a shard for each CPU that they inherit from this thread.
fn restrict_to_two_cpus() {
    let allowed = sched_getaffinity(None).unwrap();
    let mut two = CpuSet::new();
    (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).take(2).for_each(|cpu| two.set(cpu));
    sched_setaffinity(None, &two).unwrap();
}

/// Runs "Set up a replica set" up to its last step, and returns the commands of that step.
fn set_up_servers(workstation: &VirtualHost, hosts: &[VirtualHost]) -> String {
    let [generate, install, namesrv, broker, start, administrator, check, users, verify, failover] =
        ManualSection::read("deploy.md", "Set up a replica set").code_blocks();

    workstation.run(&generate);
    for host in hosts {
        workstation.copy_to(host, "tls/server.pem tls/server.key cluster.key");
        host.run(&install);
        for block in [&namesrv, &broker] {
            let (path, text) = config_for_host(block, host.name);
            host.write_file(path, &text);
        }
    }
    // The start command blocks until the other hosts have started, so run them in parallel.
    std::thread::scope(|scope| {
        for host in hosts {
            scope.spawn(|| host.run(&start));
        }
    });
    workstation.run(&administrator);
    eventually_ok("step 6 shows what the page says", || {
        let output = workstation.output(&check)?;
        let cells: Vec<_> =
            output.lines().flat_map(|line| line.split("  ")).map(str::trim).collect();
        let counts = ["leader", "follower", "master", "in sync"]
            .map(|word| cells.iter().filter(|cell| **cell == word).count());
        (counts == [1, 2, 1, 2]).then_some(()).ok_or_else(|| output.clone())
    });

    workstation.run(&users);
    let (allowed, denied) = verify.trim_end().rsplit_once('\n').unwrap();
    assert!(workstation.run(allowed).lines().any(|line| line == "hello"));
    assert_eq!(workstation.try_run(denied).status.code(), Some(4));
    workstation.run("rm cluster.key tls/server.key");
    failover
}

/// Returns the access keys of `shop` and `billing`.
fn set_up_gateways(
    workstation: &VirtualHost,
    hosts: &[VirtualHost],
    manual: &ManualSection,
) -> [AccessKeyPair; 2] {
    let [file, start, acls] = manual.code_blocks();
    for host in hosts {
        let (path, text) = config_for_host(&file, host.name);
        host.write_file(path, &text);
        workstation.copy_to(host, "tls/ca.pem");
        host.run(&start);
    }
    workstation.run(&acls);
    for host in hosts {
        let port = manual.port("RocketMQ remoting");
        let connect = format!(": < /dev/tcp/{}/{port}", host.name);
        eventually_ok("the gateway listens", || workstation.output(&connect).map(drop));
    }
    let [commands, _java] =
        ManualSection::read("security.md", "RocketMQ access keys").code_blocks();
    let create = commands.split('#').next().unwrap();
    ["shop", "billing"].map(|user| {
        let created =
            workstation.run(&format!("{} -o json", replace_required(create, "shop", user)));
        let key = &serde_json::from_str::<Value>(&created).unwrap()["access_keys"][0];
        ["access_key", "secret"].map(|field| key[field].as_str().unwrap().to_owned()).into()
    })
}

fn set_up_dashboard_and_sign_in(workstation: &VirtualHost, host: &VirtualHost) {
    let manual = ManualSection::read("dashboard.md", "Run as a service");
    let [environment, start] = manual.code_blocks();
    host.write_file(manual.inline_code("/etc/"), &environment);
    workstation.copy_to(host, "tls/ca.pem");
    host.run(&start);

    let url = manual.inline_code("https://");
    let browse = |request: &str| {
        workstation
            .output(&format!("curl -sSfL --cacert tls/ca.pem -b cookies -c cookies {request}"))
    };
    let mut form = String::new();
    eventually_ok("the dashboard responds", || browse(&format!("{url}topics")).map(|it| form = it));
    assert!(!form.contains("orders"), "{form}");
    let token = form.split("name=\"token\" value=\"").nth(1).expect("a form to sign in");
    let token = token.split('"').next().unwrap();
    let password = workstation.password("admin");
    browse(&format!("-d 'token={token}&user=admin&password={password}' {url}sign-in")).unwrap();
    eventually_ok("it shows the topics", || {
        let page = browse(&format!("{url}topics"))?;
        (page.contains("Signed in as admin") && page.contains("orders")).then_some(()).ok_or(page)
    });
}

/// Waits for a master with an in-sync slave. Returns its replica number, which is also its host's
/// index.
fn wait_for_master_number(workstation: &VirtualHost) -> usize {
    let mut master = None;
    eventually_ok("there is a master with a slave in sync", || {
        let output = workstation.output("ringmq cluster controller -o json")?;
        let set = &serde_json::from_str::<Value>(&output).unwrap()["controller"]["sets"][0];
        let replicas = set["replicas"].as_array().into_iter().flatten();
        let in_sync = replicas.filter(|it| it["in_sync"] == true && it["offline"] == false);
        master = set["master"].as_u64().filter(|_| in_sync.count() > 1);
        master.map(drop).ok_or(output)
    });
    master.unwrap() as usize
}

/// promise: ack-is-durable
#[test]
fn the_manual_leads_from_empty_hosts_to_a_secure_replicated_cluster() {
    // Build the binaries first: the isolated network cannot reach the package registry.
    all_binaries();
    restrict_to_two_cpus();
    let dir = tempfile::tempdir().unwrap();
    let network = VirtualNetwork::new("manual");
    let etc_hosts = [0, 1, 2].map(|at| format!("{} {}\n", host_address(at), HOSTS[at])).concat();
    let etc_hosts = format!("127.0.0.1 localhost\n{etc_hosts}");
    let workstation = &VirtualHost::boot("workstation", dir.path(), &network.hub, &etc_hosts);
    let mut hosts = [0, 1, 2]
        .map(|at| VirtualHost::boot(HOSTS[at], dir.path(), &network.hosts[at], &etc_hosts));

    let failover = set_up_servers(workstation, &hosts);
    let manual = &ManualSection::read("security.md", "Gateways");
    let keys = &set_up_gateways(workstation, &hosts[..2], manual);
    set_up_dashboard_and_sign_in(workstation, &hosts[0]);
    let clients = |at| ProtocolClients {
        workstation,
        manual,
        gateway_name_and_ip: (HOSTS[at], host_address(at)),
        keys,
    };
    let (orders, mqtt) = clients(0).send_and_receive("before");

    let (before, after) = failover.split_once("# Power off the master's host.\n").unwrap();
    workstation.run(before);
    let lost = wait_for_master_number(workstation);
    // Without power, a host does not close its connections.
    run_ip(&format!("-n {} link set dev net0 down", network.hosts[lost]));
    hosts[lost].power_off();
    let output = workstation.run(after);
    assert_eq!(output.lines().last(), after.trim_end().rsplit("# ").next(), "{output}");
    assert_ne!(wait_for_master_number(workstation), lost);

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
