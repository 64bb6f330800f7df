//! The dashboard names the same risks of a change as the commands.

use ringmq_test_kit::Cluster;
use ringmq_test_kit::dashboard::{csrf_token, get, post, start_dashboard};

use crate::cluster::dead_letter_all;
use crate::support::VersionedJson as _;

#[test]
fn a_shorter_retention_other_groups_and_offline_brokers_are_named() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic("t", 1).start();
    let dashboard = start_dashboard(&cluster, &["--writable"]);

    let page = get(&dashboard, "/topics/t/settings").2;
    let token = csrf_token(&page);
    let submit = |retention: &str, confirmed: &str| {
        let form = [
            ("token", &*token),
            ("queues", "1"),
            ("type", "normal"),
            ("permission", "RW"),
            ("shown", "retention="),
            ("retention", retention),
            ("confirmed", confirmed),
        ];
        (
            post(&dashboard, "/topics/t/settings", "", &form).2,
            cluster.cli("topic describe t").document()["topic"][0]["retention_ms"].as_u64(),
        )
    };
    for confirmed in ["", "2h"] {
        let (page, retention_ms) = submit("1h", confirmed);
        assert!(page.contains("deletes messages of t") && retention_ms.is_none(), "{page}");
        assert!(page.contains("name=\"confirmed\" value=\"1h\""), "{page}");
    }
    assert_eq!(submit("1h", "1h").1, Some(3_600_000));
    assert_eq!(submit("59m", "").1, Some(3_600_000), "every cut needs a confirmation");
    for unclear in ["0", "0s", "7200"] {
        let (page, retention_ms) = submit(unclear, unclear);
        assert!(page.contains(" unit") && retention_ms == Some(3_600_000), "{page}");
    }
    assert_eq!(submit("2h", "").1, Some(7_200_000));

    cluster.cli("topic produce t --count 1").succeeds();
    cluster.cli("topic consume t --group audit").succeeds();
    cluster.cli("group create g --max-attempts 1").succeeds();
    dead_letter_all(&cluster, "g", "t", 1);
    let shown = cluster.cli("dlq show g").document();
    let id = shown["messages"][0]["stored_id"].as_str().unwrap();
    let page = get(&dashboard, &format!("/dead-letters/resend?group=g&id={id}")).2;
    assert!(page.contains("get them again, also audit."), "{page}");

    cluster.broker("b").stop();
    cluster.wait_for_registrations();
    let page = get(&dashboard, "/topics/t/delete").2;
    assert!(page.contains("Messages on offline b are not counted"), "{page}");
}

#[test]
fn deleting_a_topic_frees_its_trash() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).start();
    cluster.cli("topic create t --queues 1 --broker a --fixed").succeeds();
    cluster.send_numbered("t", 3);
    cluster.cli("cluster retire a --to b --yes").succeeds();
    let trash = cluster.cli("trash ls");
    trash.eventually_json(|it| it["trash"][0]["messages"] == 3);
    let dashboard = start_dashboard(&cluster, &["--writable"]);

    let page = get(&dashboard, "/topics/t/delete").2;
    assert!(page.contains("and 3 messages in the trash"), "{page}");
    let token = csrf_token(&page);
    let page = post(&dashboard, "/topics/t/delete", "", &[("token", &token), ("name", "t")]).2;
    assert_eq!(trash.document()["trash"], serde_json::json!([]), "{page}");
}

#[test]
fn no_message_is_resent_while_two_clusters_share_the_name_servers() {
    let mut cluster = Cluster::builder().broker("a").topic("t", 1).start();
    cluster.send_numbered("t", 1);
    let id = cluster.pull_topic("t").unwrap()[0].stored_id().to_string();
    cluster.add_broker("z", &["--cluster=other"]);
    cluster.wait_for_registrations();
    let refusal = "share the name servers";
    cluster.cli("message resend --yes").arg(&id).fails_with(1, refusal);

    let dashboard = start_dashboard(&cluster, &["--writable"]);
    let path = format!("/message/resend?id={id}");
    let token = csrf_token(&get(&dashboard, &path).2);
    let page = post(&dashboard, &path, "", &[("token", &token)]).2;
    assert!(page.contains(refusal) && page.contains("Start the dashboard with"), "{page}");
}
