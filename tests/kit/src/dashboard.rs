//! Starts a dashboard, and uses it as a browser does.

use crate::cli::CliCommand;
use crate::cluster::Cluster;
use crate::process::ServerProcess;
use std::io::{Read, Write};
use std::net::TcpStream;

/// Starts a dashboard that has no user for visitors.
pub fn start_dashboard(cluster: &Cluster, extra_args: &[&str]) -> ServerProcess {
    start_dashboard_with(cluster.anonymous_cli("dashboard"), extra_args)
}

/// Starts this `ringmq dashboard` command on a free port.
pub fn start_dashboard_with(command: CliCommand, extra_args: &[&str]) -> ServerProcess {
    let command = command.args(["--port=0", "--host=tests"]).args(extra_args);
    ServerProcess::try_run("dashboard", command.command()).expect("it starts")
}

/// Sends an HTTP request. Returns the response's status, lowercased headers and body.
pub fn http_request(dashboard: &ServerProcess, request: &str) -> (u16, String, String) {
    let mut stream = TcpStream::connect(dashboard.ready_line_value("http")).expect("it listens");
    write!(stream, "{request}\r\nConnection: close\r\n\r\n").expect("it reads");
    read_response(stream)
}

fn read_response(mut stream: TcpStream) -> (u16, String, String) {
    let mut response = Vec::new();
    stream.read_to_end(&mut response).expect("it answers");
    let response = String::from_utf8_lossy(&response).into_owned();
    let (head, body) = response.split_once("\r\n\r\n").expect("a head and a body");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.expect("a status"), head.to_lowercase(), body.to_owned())
}

/// Requests a page.
pub fn get(dashboard: &ServerProcess, path: &str) -> (u16, String, String) {
    http_request(dashboard, &format!("GET {path} HTTP/1.1\r\nHost: localhost"))
}

/// Posts a URL-encoded form, as a browser does.
pub fn post(
    dashboard: &ServerProcess,
    path: &str,
    cookie: &str,
    values: &[(&str, &str)],
) -> (u16, String, String) {
    let encoded =
        |text: &str| -> String { text.bytes().map(|byte| format!("%{byte:02X}")).collect() };
    let pairs: Vec<String> =
        values.iter().map(|(name, value)| format!("{name}={}", encoded(value))).collect();
    let body = pairs.join("&");
    let address = dashboard.ready_line_value("http");
    let mut stream = TcpStream::connect(address).expect("it listens");
    write!(
        stream,
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nCookie: {cookie}\r\nConnection: close\r\n\
         Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .expect("it reads");
    read_response(stream)
}

/// Extracts the CSRF token from a page's first form.
pub fn csrf_token(html: &str) -> String {
    let value = html.split("name=\"token\" value=\"").nth(1).expect("a form");
    value.split('"').next().expect("its end").to_owned()
}
