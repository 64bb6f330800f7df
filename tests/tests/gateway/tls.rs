//! A gateway that requires TLS, reloads its certificate, and authenticates users by client
//! certificate.

use super::{API_FLAG, METRICS_FLAG, secured_gateway};
use crate::access::secured_cluster;
use crate::access::tls::{parse_metric, with_tls};
use ringmq_test_kit::certificates::TestCertificates;
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually};
use ringmq_tests::grpc::{GrpcTestClient, send_request};
use ringmq_tests::remoting::RemotingTestClient;
use ringmq_tests::tunnel::TlsTunnel;
use std::io::{Read, Write};
use std::net::TcpStream;

/// An MQTT 3.1.1 CONNECT without credentials.
const CONNECT: &[u8] = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01c";
const SASL_HEADER: &[u8] = b"AMQP\x03\x01\0\0";
/// An AMQP `sasl-init` frame with the mechanism EXTERNAL.
const SASL_EXTERNAL: &[u8] = b"\0\0\0\x18\x02\x01\0\0\0\x53\x41\xc0\x0b\x01\xa3\x08EXTERNAL";
const EMPTY_BATCH: &[u8] = b"POST /v1/topics/t/batch HTTP/1.1\r\n\r\n";
const HTTP_2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Sends `request`, and returns the first `N` bytes of the response, or `None` if the connection
/// ends.
fn response_prefix<const N: usize>(
    stream: &mut (impl Read + Write),
    request: &[u8],
) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    stream.write_all(request).and_then(|()| stream.flush()).ok()?;
    stream.read_exact(&mut bytes).ok().map(|()| bytes)
}

/// Starts a gateway that requires TLS.
fn tls_gateway(site: &Cluster, certs: &TestCertificates) -> TestServer {
    let gateway = with_tls(TestServer::gateway(site.namesrv()), certs, false);
    gateway.with_flags(&["--tls-required", METRICS_FLAG, API_FLAG]).started()
}

/// Starts a gateway that requires TLS, and takes client certificates for their users.
fn certificate_gateway(cluster: &Cluster, certs: &TestCertificates, flag: &str) -> TestServer {
    let files = certs.server_flags(true);
    let mut flags = vec!["--tls-required", "--certificate-users=on", flag];
    flags.extend(files.iter().map(String::as_str));
    secured_gateway(cluster, &flags)
}

#[test]
fn with_tls_required_no_port_responds_to_plain_text() {
    let site = Cluster::single().start();
    let certs = TestCertificates::new(&site.directory().join("tls"), &[]);
    site.cli("topic create t").succeeds();
    let gateway = tls_gateway(&site, &certs);
    let mut namesrv = RemotingTestClient::connect_tls(gateway.address(), &certs);
    let remoting = namesrv.encode_request(106, &[], b"");
    let ports = [
        (gateway.address(), &remoting[..]),
        (namesrv.broker_address("t"), &remoting),
        (gateway.address_of("grpc"), HTTP_2_PREFACE),
        (gateway.address_of("mqtt"), CONNECT),
        (gateway.address_of("mqtt"), b"GET / HTTP/1.1\r\n\r\n"),
        (gateway.address_of("mqtts"), CONNECT),
        (gateway.address_of("amqp"), SASL_HEADER),
        (gateway.address_of("amqps"), SASL_HEADER),
        (gateway.address_of("http_api"), EMPTY_BATCH),
    ];
    for (address, request) in ports {
        let mut plain = TcpStream::connect(address).unwrap();
        plain.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        assert_eq!(response_prefix::<1>(&mut plain, request), None, "{address}");
        // Skip the GET, which is not a valid WebSocket upgrade.
        if !request.starts_with(b"GET") {
            assert!(
                response_prefix::<1>(&mut certs.connect_tls(address, None).unwrap(), request)
                    .is_some()
            );
        }
    }
    assert_eq!(gateway.http_get("/metrics").0, 400);
    let mut relayed = RemotingTestClient::connect(site.name_servers()[0].address());
    relayed.send(106, &[], b"");
    assert_eq!(relayed.read_code(), None);
}

#[test]
fn a_renewed_certificate_is_served_and_open_connections_stay() {
    let site = Cluster::single().start();
    let old = TestCertificates::new(&site.directory().join("old"), &[]);
    let new = TestCertificates::from_directory(&site.directory().join("new"));
    let generate =
        format!("generate certificates {} --days 700", site.directory().join("new").display());
    site.cli(&generate).succeeds();
    let gateway = tls_gateway(&site, &old);
    let expiry = |by: &TestCertificates| {
        parse_metric(&by.metrics(&gateway), "ringmq_certificate_expiry_seconds")
    };
    let first = expiry(&old);
    let mut open = RemotingTestClient::connect_tls(gateway.address(), &old);

    std::fs::copy(new.path("server.pem"), old.path("server.pem")).unwrap();
    eventually("half of it is refused", || gateway.log().contains("previous one stays in use"));
    assert_eq!(expiry(&old), first);
    std::fs::copy(new.path("server.key"), old.path("server.key")).unwrap();
    eventually("it is served", || new.connect_tls(gateway.address_of("mqtt"), None).is_ok());
    assert!(expiry(&new) > first + 300.0 * 86_400.0);
    assert_eq!(open.call(106, &[], b"").code, 0);
}

#[test]
fn a_client_certificate_authenticates_its_user_until_the_user_is_deleted() {
    let cluster = secured_cluster(&["a"]);
    let [certs, foreign] =
        ["tls", "foreign"].map(|it| TestCertificates::new(&cluster.directory().join(it), &[]));
    let gateway = certificate_gateway(&cluster, &certs, API_FLAG);
    let mqtt = |client_cert: Option<&TestCertificates>| {
        let mut stream = certs.connect_tls(gateway.address_of("mqtt"), client_cert).ok()?;
        Some((response_prefix::<4>(&mut stream, CONNECT)?[3], stream))
    };
    let code = |client_cert| mqtt(client_cert).map(|(code, _)| code);
    let mut remoting = RemotingTestClient::connect_mtls(gateway.address(), &certs);
    assert!(remoting.call(106, &[], b"").remark.contains("ringmq user create client"));
    assert_eq!([code(None), code(Some(&foreign)), code(Some(&certs))], [None, None, Some(5)]);

    cluster.cli("user create client --no-password").succeeds();
    let (admitted, mut open) = mqtt(Some(&certs)).unwrap();
    assert_eq!((admitted, remoting.call(106, &[], b"").code), (0, 0));
    let heartbeat = br#"{"clientID":"c","consumerDataSet":[{"groupName":"others"}]}"#;
    assert_eq!(remoting.call(34, &[], heartbeat).code, 16, "it has no rights");
    let mut amqp = certs.connect_tls(gateway.address_of("amqp"), Some(&certs)).unwrap();
    assert_eq!(response_prefix::<8>(&mut amqp, SASL_HEADER).unwrap(), SASL_HEADER);
    let mut frame = |request| {
        let mut rest =
            vec![0; u32::from_be_bytes(response_prefix(&mut amqp, request).unwrap()) as usize - 4];
        amqp.read_exact(&mut rest).map(|()| rest).unwrap()
    };
    assert!(frame(b"").windows(8).any(|name| name == b"EXTERNAL"));
    assert!(frame(SASL_EXTERNAL).ends_with(b"\x50\0"), "the outcome is ok");
    let http = || {
        let stream = certs.connect_tls(gateway.address_of("http_api"), Some(&certs));
        response_prefix::<12>(&mut stream.unwrap(), EMPTY_BATCH)
    };
    assert_eq!(http(), Some(*b"HTTP/1.1 200"));

    cluster.cli("user rm client --yes").succeeds();
    assert_eq!(open.read(&mut [0]).unwrap(), 0);
    assert_eq!(http(), Some(*b"HTTP/1.1 401"));
    eventually("it is unknown", || remoting.call(106, &[], b"").code == 16);
}

#[test]
fn a_client_certificate_authenticates_its_user_over_grpc() {
    const OK: u64 = 20_000;
    const UNAUTHORIZED: u64 = 40_100;
    const FORBIDDEN: u64 = 40_300;
    let cluster = secured_cluster(&["a"]);
    for topic in ["orders", "secrets"] {
        cluster.cli(&format!("topic create {topic}")).eventually_succeeds();
    }
    let [certs, foreign] =
        ["tls", "foreign"].map(|it| TestCertificates::new(&cluster.directory().join(it), &[]));
    let gateway = certificate_gateway(&cluster, &certs, "--tls-client-optional");
    let [own, without, untrusted] = [Some(&certs), None, Some(&foreign)].map(|client_cert| {
        TlsTunnel::open(gateway.address_of("grpc"), certs.connector(client_cert))
    });
    // Returns the status code, or `None` if the connection has ended.
    let send = |client: &mut GrpcTestClient, topic: &str| {
        let response = client.try_call("SendMessage", &send_request(topic, b"x"), WAIT_TIMEOUT)?;
        Some(response.unwrap()[0].status_code())
    };
    let send_once = |through: &TlsTunnel| {
        send(&mut GrpcTestClient::try_connect(through.address, "other")?, "orders")
    };
    let mut client = GrpcTestClient::try_connect(own.address, "c").unwrap();
    assert_eq!(send(&mut client, "orders"), Some(UNAUTHORIZED), "there is no such user yet");

    cluster.cli("user create client --no-password").succeeds();
    cluster.cli("acl create client --allow publish --topic orders").succeeds();
    eventually("it may send", || send(&mut client, "orders") == Some(OK));
    assert_eq!(send(&mut client, "secrets"), Some(FORBIDDEN));
    assert_eq!([send_once(&without), send_once(&untrusted)], [Some(UNAUTHORIZED), None]);

    cluster.cli("user rm client --yes").succeeds();
    eventually("it is unknown", || send(&mut client, "orders") == Some(UNAUTHORIZED));
}
