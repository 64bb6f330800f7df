//! schemathesis generates requests from the OpenAPI document that a gateway serves.

use ringmq_tests::http::HttpTestClient;
use ringmq_tests::rounds;
use ringmq_tests::test_cluster::TestCluster;
use std::process::Command;

#[test]
fn the_http_api_does_what_its_openapi_document_says() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), &["--auto-create-topics=true"]);
    cluster.run(async |_| {});
    let cluster =
        cluster.with_gateway(&["--http-api-port=any", "--poll-max=10ms", "--send-timeout=30s"]);
    // Fills the topic of the document's examples, so that received messages are checked too.
    let lines = "{\"body\":\"a\",\"tag\":\"b\",\"flag\":1}\n{\"body_hex\":\"ff\"}\n".repeat(50);
    assert_eq!(
        HttpTestClient::connect(cluster.gateway()).post("topics/orders/batch", lines).status,
        200
    );
    let program =
        std::env::var_os("INTEROP_SCHEMATHESIS").expect("run this by cargo xtask interop");
    let status = Command::new(program)
        .args([
            "run",
            &format!("http://{}/v1/openapi.json", cluster.gateway().ready_line_value("http_api")),
        ])
        .arg(format!("--max-examples={}", rounds("RINGMQ_OPENAPI_EXAMPLES", 10, 150)))
        // No schema can say which SQL expressions and receipt handles are valid.
        .args([
            "--checks=all",
            "--exclude-checks=positive_data_acceptance",
            "--seed=1",
            "--no-color",
        ])
        .current_dir(&dir)
        .env("NO_PROXY", "127.0.0.1")
        .status();
    assert!(status.unwrap().success());
    assert!(!cluster.gateway().log().contains("panicked"));
    cluster.shut_down();
}
