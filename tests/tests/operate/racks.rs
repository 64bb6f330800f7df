//! Racks: commands show the labels, and `doctor` names what would not survive the loss of a rack.

use ringmq_test_kit::{Cluster, TestServer, eventually_ok};

/// Waits until the findings on racks are these, each as `urgency subject: text`.
#[track_caller]
fn wait_for_rack_findings(cluster: &Cluster, expected: &[&str]) {
    cluster.wait_until_healed("a");
    eventually_ok("doctor reports the racks", || {
        let output = cluster.cli("doctor -o json").output();
        let report: serde_json::Value =
            serde_json::from_str(&output.stdout).map_err(|_| output.text())?;
        let findings = report["doctor"]["findings"].as_array().ok_or_else(|| output.text())?;
        let found: Vec<String> = findings
            .iter()
            .filter(|it| it["kind"] == "rack")
            .map(|it| ["urgency", "subject", "found"].map(|key| it[key].as_str().unwrap()))
            .map(|[urgency, subject, text]| format!("{urgency} {subject}: {text}"))
            .collect();
        if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

fn relabel(server: &TestServer, rack: &str) {
    server.set_flag("--rack", rack);
    server.stop_and_restart();
}

#[test]
fn doctor_warns_if_the_loss_of_one_rack_stops_a_replica_set_or_the_controller() {
    let builder = Cluster::builder().name_servers(3).controller().replica_set("a", 3);
    let cluster = builder.master_flags(&["--role=sync_master"]).build();
    let (name_servers, replicas) = (cluster.name_servers(), cluster.replicas("a"));
    for (number, rack) in ["east", "west", "west"].into_iter().enumerate() {
        name_servers[number].set_flag("--rack", rack);
        replicas[number].set_flag("--rack", rack);
    }
    cluster.start_all();
    let set = "warning a: the loss of the rack west would leave 1 replica, and min_in_sync is 2";
    let controller = "warning controller: the loss of the rack west would leave 1 of its 3 name \
                      servers, and it needs 2 to elect a master";
    wait_for_rack_findings(&cluster, &[set, controller]);
    for command in ["cluster status", "cluster controller"] {
        let table = cluster.cli(command).eventually(|it| it.stdout.matches("west").count() == 2);
        assert!(table.stdout.contains(" RACK "), "{table:?}");
    }

    relabel(&name_servers[2], "");
    let note = "note cluster: these servers have no rack, and are not checked: name server 3";
    wait_for_rack_findings(&cluster, &[set, note]);

    relabel(&name_servers[2], "north");
    relabel(&replicas[2], "north");
    cluster.cli("cluster status").eventually_prints("north");
    wait_for_rack_findings(&cluster, &[]);
}

#[test]
fn a_cluster_without_labels_has_no_column_and_no_finding() {
    let cluster = Cluster::builder().replica_set("a", 2).start();
    assert!(!cluster.cli("cluster status").eventually_succeeds().contains("RACK"));
    assert!(cluster.cli("cluster status").json()["brokers"][0]["rack"].is_null());
    assert!(!cluster.cli("doctor -o json").output().stdout.contains("\"rack\""));
}
