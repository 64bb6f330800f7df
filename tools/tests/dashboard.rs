//! The dashboard names the same risks of a change as the commands.

use std::io::Write as _;
use std::net::TcpStream;

use ringmq_test_kit::{Cluster, ServerProcess};

use crate::cluster::dead_letter_all;
use crate::support::VersionedJson as _;

/// Requests a page, or submits a form to it. Returns the whole response.
fn request(dashboard: &ServerProcess, path: &str, form: Option<&str>) -> String {
    let (method, body) = form.map_or(("GET", ""), |form| ("POST", form));
    let mut stream = TcpStream::connect(dashboard.address_of("http")).unwrap();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
         Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).unwrap();
    std::io::read_to_string(stream).unwrap()
}

fn form_token(page: &str) -> &str {
    page.split("name=\"token\" value=\"").nth(1).unwrap().split('"').next().unwrap()
}

#[test]
fn a_much_shorter_retention_other_groups_and_offline_brokers_are_named() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic("t", 1).start();
    let dashboard = cluster.cli("dashboard --port=0 --writable").spawn();
    dashboard.wait_until_ready().unwrap();

    let page = request(&dashboard, "/topics/t/settings", None);
    let token = form_token(&page);
    let submit = |fields: &str| {
        let form =
            format!("token={token}&queues=1&type=normal&permission=RW&shown=retention%3D&{fields}");
        (
            request(&dashboard, "/topics/t/settings", Some(&form)),
            cluster.cli("topic describe t").document()["topic"][0]["retention_ms"].as_u64(),
        )
    };
    for fields in ["retention=1h", "retention=1h&confirmed=2h"] {
        let (page, retention_ms) = submit(fields);
        assert!(page.contains("deletes messages of t") && retention_ms.is_none(), "{page}");
        assert!(page.contains("name=\"confirmed\" value=\"1h\""), "{page}");
    }
    assert_eq!(submit("retention=1h&confirmed=1h").1, Some(3_600_000));
    assert_eq!(submit("retention=30m").1, Some(1_800_000), "half as long is no mistake");

    cluster.cli("topic produce t --count 1").succeeds();
    cluster.cli("topic consume t --group audit").succeeds();
    cluster.cli("group create g --max-attempts 1").succeeds();
    dead_letter_all(&cluster, "g", "t", 1);
    let shown = cluster.cli("dlq show g").document();
    let id = shown["messages"][0]["stored_id"].as_str().unwrap();
    let page = request(&dashboard, &format!("/dead-letters/resend?group=g&id={id}"), None);
    assert!(page.contains("get them again, also audit."), "{page}");

    cluster.broker("b").stop();
    cluster.wait_for_registrations();
    let page = request(&dashboard, "/topics/t/delete", None);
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
    let dashboard = cluster.cli("dashboard --port=0 --writable").spawn();
    dashboard.wait_until_ready().unwrap();

    let page = request(&dashboard, "/topics/t/delete", None);
    assert!(page.contains("and 3 messages in the trash"), "{page}");
    let token = form_token(&page);
    let page = request(&dashboard, "/topics/t/delete", Some(&format!("token={token}&name=t")));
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

    let dashboard = cluster.cli("dashboard --port=0 --writable").spawn();
    dashboard.wait_until_ready().unwrap();
    let path = format!("/message/resend?id={id}");
    let form = format!("token={}", form_token(&request(&dashboard, &path, None)));
    let page = request(&dashboard, &path, Some(&form));
    assert!(page.contains(refusal) && page.contains("Start the dashboard with"), "{page}");
}
