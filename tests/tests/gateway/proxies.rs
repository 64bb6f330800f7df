//! Gateways behind a reverse proxy or a load balancer.

use super::clients::{access_key, open_mqtt, start_teams_with_keys};
use super::{API_FLAG, secured_gateway};
use ringmq_test_kit::users::password;
use ringmq_test_kit::{
    Cluster, ServerProcess, TestServer, WAIT_TIMEOUT, eventually, unshared_address,
};
use ringmq_test_support::output::report_skipped;
use ringmq_tests::http::HttpTestClient;
use ringmq_tests::remoting::RemotingTestClient;
use ringmq_tests::signatures::send_signed;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

const FLAGS: [&str; 2] = [API_FLAG, "--mqtt-topics=#=alpha-orders"];
const TRUST_FLAG: &str = "--trusted-proxies=127.0.0.1";
const SEND_PATH: &str = "topics/alpha-orders/messages";
const ALLOWED: &str = "127.8.0.5";
const DENIED: &str = "127.9.0.5";

fn start_cluster() -> Cluster {
    let cluster = start_teams_with_keys(&["a"]);
    cluster.cli("acl create alpha --deny=all --topic=* --from=127.9.0.0/16").succeeds();
    cluster
}

fn start_nginx(directory: &Path, listen: SocketAddr, upstream: &str) -> ServerProcess {
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|kind| format!("{kind}_temp_path {kind};")).concat();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{ access_log off; {temporary}
           upstream gateway {{ server {upstream}; keepalive 16; }}
           server {{ listen {listen}; location / {{
             proxy_pass http://gateway; proxy_http_version 1.1; proxy_set_header Connection \"\";
             proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; }} }} }}"
    );
    std::fs::write(directory.join("nginx.conf"), config).unwrap();
    let mut command = Command::new("nginx");
    command.arg("-p").arg(directory).args(["-e", "stderr", "-c", "nginx.conf"]);
    let nginx = ServerProcess::spawn("nginx", command).unwrap();
    eventually("nginx listens", || TcpStream::connect(listen).is_ok());
    nginx
}

/// The status of a send from an address. The client claims to have another.
fn send_from(source: &str, to: SocketAddr, password: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", "-d", "x"]);
    curl.args(["--interface", source, "-H", "X-Forwarded-For: 192.0.2.1"]);
    curl.args(["-u", &format!("alpha:{password}"), &format!("http://{to}/v1/{SEND_PATH}")]);
    String::from_utf8(curl.output().unwrap().stdout).unwrap()
}

#[test]
fn behind_nginx_acls_login_limits_and_quotas_apply_to_the_client() {
    if Command::new("nginx").arg("-v").output().is_err() {
        return report_skipped("nginx is not installed");
    }
    let cluster = start_cluster();
    let limit = "--user-login-failures-max=1";
    let gateway = secured_gateway(&cluster, &[API_FLAG, TRUST_FLAG, limit]);
    let direct = gateway.ready_line_value("http_api");
    let (directory, front) = (tempfile::tempdir().unwrap(), unshared_address());
    let _nginx = start_nginx(directory.path(), front, &direct);
    let password = password("alpha");
    for to in [direct.parse().unwrap(), front, front] {
        assert_eq!(send_from(ALLOWED, to, &password), "200");
        assert_eq!(send_from(DENIED, to, &password), "403");
    }

    eventually("a host with an old password is throttled", || {
        let status = send_from("127.8.0.6", front, "old");
        assert_eq!(send_from(ALLOWED, front, &password), "200");
        status == "429"
    });

    let connect = || HttpTestClient::try_connect(front, WAIT_TIMEOUT).unwrap();
    let mut polls = [(); 4].map(|()| connect().with_credentials("alpha", &password));
    for poll in &mut polls {
        poll.send_post("groups/alpha-g/receive?topic=alpha-orders&tags=none&wait=1s", "").unwrap();
    }
    polls.iter_mut().for_each(|poll| assert_eq!(poll.read_response().unwrap().status, 200));
    // nginx keeps their connections to the gateway.
    cluster.cli("user alter alpha --max-connections=2").succeeds();
    assert_eq!(send_from("127.8.0.7", direct.parse().unwrap(), "old"), "401");
    assert_eq!(send_from(ALLOWED, direct.parse().unwrap(), &password), "200");
}

#[test]
fn the_proxy_header_of_a_trusted_proxy_gives_the_address() {
    let cluster = start_cluster();
    let key = access_key("alpha");
    let gateway = secured_gateway(&cluster, &[&FLAGS[..], &[TRUST_FLAG]].concat());
    let line = |source: &str| format!("PROXY TCP4 {source} 127.0.0.1 5000 80\r\n");
    let http = |gateway: &TestServer, source| {
        let mut http = HttpTestClient::connect(gateway).with_credentials("alpha", &key.1);
        http.write(line(source));
        http.post(SEND_PATH, "x").status
    };
    for (source, is_allowed) in [(ALLOWED, true), (DENIED, false)] {
        assert_eq!(http(&gateway, source), if is_allowed { 200 } else { 403 });
        let mut mqtt = open_mqtt(&gateway);
        mqtt.send_raw(line(source).as_bytes());
        assert_eq!(mqtt.handshake_connack_code("", Some(("alpha", &key.1))), 0);
        mqtt.publish_without_waiting("a", 1, b"x");
        assert_eq!(mqtt.wait_for_ack(), Some(if is_allowed { 0 } else { 0x87 }));
        let mut remoting = RemotingTestClient::connect(gateway.address());
        remoting.send_raw(line(source).as_bytes());
        assert_eq!(
            send_signed(&mut remoting, &key, "alpha-orders").code,
            if is_allowed { 0 } else { 16 }
        );
    }
    // Without the setting, the line is a malformed request.
    assert_eq!(http(&secured_gateway(&cluster, &FLAGS), ALLOWED), 400);
}
