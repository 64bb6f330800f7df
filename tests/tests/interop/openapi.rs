//! schemathesis generates requests from the OpenAPI document that a gateway serves.

use ringmq_tests::http::Http;
use ringmq_tests::rounds;
use ringmq_tests::site::Site;
use std::process::Command;

#[test]
fn the_http_api_does_what_its_openapi_document_says() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &["--auto-create-topics=true"]);
    site.run(async |_| {});
    let site = site.with_gateway(&["--http-api-port=any", "--poll-max=10ms", "--send-timeout=30s"]);
    // For the document's examples, so that received messages are checked too.
    let lines = "{\"body\":\"a\",\"tag\":\"b\",\"flag\":1}\n{\"body_hex\":\"ff\"}\n".repeat(50);
    assert_eq!(Http::connect(site.gateway()).post("topics/orders/batch", lines).status, 200);
    let program =
        std::env::var_os("INTEROP_SCHEMATHESIS").expect("run this by cargo xtask interop");
    let status = Command::new(program)
        .args(["run", &format!("http://{}/v1/openapi.json", site.gateway().value("http_api"))])
        .arg(format!("--max-examples={}", rounds("RINGMQ_OPENAPI_EXAMPLES", 10, 150)))
        // No schema can say which SQL expressions and receipt handles are valid.
        .args([
            "--checks=all",
            "--exclude-checks=positive_data_acceptance",
            "--seed=1",
            "--no-color",
        ])
        .current_dir(&folder)
        .env("NO_PROXY", "127.0.0.1")
        .status();
    assert!(status.unwrap().success());
    assert!(!site.gateway().log().contains("panicked"));
    site.end();
}
