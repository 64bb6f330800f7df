//! `metrics_token_file` of broker, name server and gateway.

use ringmq_test_kit::certificates::TestCertificates;
use ringmq_test_kit::{Cluster, CommandOutput, ServerProcess, TestServer, binary, eventually};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

const SERVERS: [&str; 3] = ["ringmq-broker", "ringmq-namesrv", "ringmq-gateway"];
const TOKEN: &str = "0123456789abcdef";

/// Writes the token file, and returns the flag that names it.
fn write_token_file_flag(directory: &Path, content: &str) -> String {
    let path = directory.join("token");
    std::fs::write(&path, content).unwrap();
    format!("--metrics-token-file={}", path.display())
}

/// Requests `/metrics`, and returns the response with its status line and headers.
fn scrape(server: &ServerProcess, token: Option<&str>) -> String {
    let header = token.map_or_else(String::new, |it| format!("Authorization: Bearer {it}\r\n"));
    let mut stream = TcpStream::connect(server.address_of("http")).unwrap();
    let request = format!("GET /metrics HTTP/1.1\r\nHost: t\r\n{header}Connection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Returns whether the settings are valid, and the errors and warnings.
fn check_config(mut server: Command) -> (bool, String) {
    let output = CommandOutput::capture(server.arg("--check-config"));
    (output.code == Some(0), output.stderr)
}

#[test]
fn metrics_need_the_token_and_health_checks_do_not() {
    let directory = tempfile::tempdir().unwrap();
    let flag = write_token_file_flag(directory.path(), &format!("\u{feff}{TOKEN}\r\n"));
    let flags = ["--http-listen=127.0.0.1:0", &flag];
    let builder = Cluster::builder().broker("a").gateway();
    let cluster =
        builder.name_server_flags(&flags).broker_flags(&flags).gateway_flags(&flags).start();
    for server in cluster.servers() {
        for wrong in [None, Some(&TOKEN[1..])] {
            let response = scrape(server, wrong);
            assert!(response.starts_with("HTTP/1.1 401"), "{response}");
            assert!(response.contains("www-authenticate: Bearer realm="), "{response}");
            assert!(!response.contains("# TYPE"), "{response}");
        }
        let response = scrape(server, Some(TOKEN));
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("# TYPE ringmq_"));
        assert_eq!(server.http_get("/healthz").0, 200);
        eventually("it is ready", || server.http_get("/readyz").0 == 200);
        assert!(!server.log().contains(TOKEN));
    }
    // Our own tools get metrics through the broker's protocol.
    cluster.cli("cluster status").eventually_succeeds();
    cluster.cli("bundle --file").arg(directory.path().join("bundle.tar.gz")).eventually_succeeds();
}

#[test]
fn an_empty_or_missing_token_file_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let missing = format!("--metrics-token-file={}", directory.path().join("missing").display());
    let cluster = Cluster::builder().broker("a").gateway().build();
    let running = TestServer::name_server("running").started();
    cluster.gateway().set_flag("--namesrv", running.address());
    for server in cluster.servers() {
        for (flag, reason) in
            [(write_token_file_flag(directory.path(), "\n"), "empty"), (missing.clone(), "missing")]
        {
            server.set_flags(&[&flag]);
            let (is_valid, checked) = check_config(server.command());
            assert!(!is_valid, "{}", server.name());
            for error in [checked, server.try_start().unwrap_err()] {
                assert!(error.contains("metrics_token_file") && error.contains(reason), "{error}");
            }
        }
    }
}

#[test]
fn with_tls_and_the_token_metrics_beyond_loopback_need_no_insecure() {
    let directory = tempfile::tempdir().unwrap();
    let certificates = TestCertificates::new(&directory.path().join("tls"), &[]);
    let token = [write_token_file_flag(directory.path(), TOKEN)];
    for server in SERVERS {
        let mut tls = certificates.server_flags(false);
        tls.extend((server == "ringmq-gateway").then(|| "--tls-required".to_owned()));
        let check = |tls: &[String], more: &[String]| {
            let mut command = Command::new(binary(server));
            command.arg("--http-listen=0.0.0.0:5557").args(tls).args(more);
            check_config(command)
        };
        for (is_valid, stderr) in [check(&tls, &token), check(&[], &["--insecure".to_owned()])] {
            assert!(is_valid && !stderr.contains("--insecure"), "{server}: {stderr}");
        }
        for ((is_valid, stderr), advice) in
            [(check(&tls, &[]), "set metrics_token_file"), (check(&[], &token), "enable TLS")]
        {
            assert!(stderr.contains(advice), "{server}: {stderr}");
            assert_eq!(is_valid, server != "ringmq-namesrv", "{server}: {stderr}");
        }
    }
}
