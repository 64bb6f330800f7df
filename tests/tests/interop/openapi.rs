//! schemathesis generates requests from the OpenAPI document that a gateway serves.

use ringmq_test_kit::Cluster;
use ringmq_test_support::extent::scaled;
use ringmq_tests::http::HttpTestClient;
use std::process::Command;

#[test]
fn the_http_api_does_what_its_openapi_document_says() {
    let cluster = Cluster::single().localhost().broker_flags(&["--auto-create-topics=true"]);
    let flags = ["--http-api-port=any", "--poll-max=10ms", "--send-timeout=30s"];
    let cluster = cluster.gateway().gateway_flags(&flags).start();
    // Fills the topic of the document's examples, so that received messages are checked too.
    let lines = "{\"body\":\"a\",\"tag\":\"b\",\"flag\":1}\n{\"body_hex\":\"ff\"}\n".repeat(50);
    assert_eq!(
        HttpTestClient::connect(cluster.gateway()).post("topics/orders/batch", lines).status,
        200
    );
    let program =
        std::env::var_os("INTEROP_SCHEMATHESIS").expect("run this by cargo xtask interop");
    // By default, 413 for a list that is too long does not count as a rejection.
    let config = "[checks.negative_data_rejection]\n\
        expected-statuses = [400, 401, 403, 404, 405, 406, 409, 413, 415, 422, 428, 429, \"5xx\"]\n";
    std::fs::write(cluster.directory().join("schemathesis.toml"), config).unwrap();
    let status = Command::new(program)
        .args([
            "run",
            &format!("http://{}/v1/openapi.json", cluster.gateway().ready_line_value("http_api")),
        ])
        .arg(format!("--max-examples={}", scaled(10).min(150)))
        // No schema can say which SQL expressions and receipt handles are valid.
        .args([
            "--checks=all",
            "--exclude-checks=positive_data_acceptance",
            "--seed=1",
            "--no-color",
        ])
        .current_dir(cluster.directory())
        .env("NO_PROXY", "127.0.0.1")
        .status();
    assert!(status.unwrap().success());
    cluster.shut_down();
}
