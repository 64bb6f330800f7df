//! A gateway that demands TLS, renews its certificate, and knows users by theirs.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::signatures::guarded_gateway;
use crate::access::tls::metric;
use crate::access::users::Guarded;
use ringmq_tests::certificates::Certificates;
use ringmq_tests::cli::ringmq;
use ringmq_tests::grpc::{Fields, Grpc};
use ringmq_tests::remoting::{Remoting, gateway};
use ringmq_tests::server::{PATIENCE, Process};
use ringmq_tests::site::Site;
use ringmq_tests::tunnel::Tunnel;
use ringmq_tests::wait::eventually;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

/// MQTT 3.1.1, without a user.
const CONNECT: &[u8] = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01c";
const SASL: &[u8] = b"AMQP\x03\x01\0\0";
/// Its `sasl-init` with EXTERNAL.
const EXTERNAL: &[u8] = b"\0\0\0\x18\x02\x01\0\0\0\x53\x41\xc0\x0b\x01\xa3\x08EXTERNAL";
const EMPTY_BATCH: &[u8] = b"POST /v1/topics/t/batch HTTP/1.1\r\n\r\n";
const HTTP_2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

fn port(gateway: &Process, name: &str) -> SocketAddr {
    gateway.value(name).parse().unwrap()
}

/// The first bytes of the response. `None`: the connection ends.
fn response<const N: usize>(stream: &mut (impl Read + Write), request: &[u8]) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    stream.write_all(request).and_then(|()| stream.flush()).ok()?;
    stream.read_exact(&mut bytes).ok().map(|()| bytes)
}

fn strings(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}

#[test]
fn with_tls_required_no_port_responds_to_plain_text() {
    let folder = tempfile::tempdir().unwrap();
    let (site, made) =
        (Site::new(folder.path(), &[]), Certificates::new(&folder.path().join("tls"), &[]));
    site.run(async |_| assert_eq!(ringmq(&site.namesrv(), "topic create t").code, Some(0)));
    let (flags, more) =
        (made.flags(false), ["--tls-required", "--http-listen=127.0.0.1:0", "--http-api-port=any"]);
    let gateway = gateway(&site.namesrv(), &[&strings(&flags)[..], &more].concat());
    let mut names = Remoting::encrypted(gateway.address(), &made);
    let remoting = names.request(106, &[], b"");
    let ports = [
        (gateway.address(), &remoting[..]),
        (names.broker_of("t"), &remoting),
        (port(&gateway, "grpc"), HTTP_2),
        (port(&gateway, "mqtt"), CONNECT),
        (port(&gateway, "mqtt"), b"GET / HTTP/1.1\r\n\r\n"),
        (port(&gateway, "mqtts"), CONNECT),
        (port(&gateway, "amqp"), SASL),
        (port(&gateway, "amqps"), SASL),
        (port(&gateway, "http_api"), EMPTY_BATCH),
    ];
    for (address, request) in ports {
        let mut plain = TcpStream::connect(address).unwrap();
        plain.set_read_timeout(Some(PATIENCE)).unwrap();
        assert_eq!(response::<1>(&mut plain, request), None, "{address}");
        // That request is no valid upgrade to a WebSocket.
        if !request.starts_with(b"GET") {
            assert!(response::<1>(&mut made.stream(address, None).unwrap(), request).is_some());
        }
    }
    assert_eq!(gateway.http("/metrics").0, 400);
    let mut relayed = Remoting::connect(site.addresses[0]);
    relayed.send(106, &[], b"");
    assert_eq!(relayed.read_code(), None);
}

#[test]
fn a_renewed_certificate_is_served_and_open_connections_stay() {
    let folder = tempfile::tempdir().unwrap();
    let (site, old) =
        (Site::new(folder.path(), &[]), Certificates::new(&folder.path().join("old"), &[]));
    let new = Certificates::at(&folder.path().join("new"));
    let generate =
        format!("generate certificates {} --days 700", folder.path().join("new").display());
    assert_eq!(ringmq(&site.namesrv(), &generate).code, Some(0));
    let (flags, more) = (old.flags(false), ["--tls-required", "--http-listen=127.0.0.1:0"]);
    let gateway = gateway(&site.namesrv(), &[&strings(&flags)[..], &more].concat());
    let expiry =
        |by: &Certificates| metric(&by.metrics(&gateway), "ringmq_certificate_expiry_seconds");
    let (first, mut open) = (expiry(&old), Remoting::encrypted(gateway.address(), &old));

    std::fs::copy(new.path("server.pem"), old.path("server.pem")).unwrap();
    eventually("half of it is refused", || gateway.log().contains("previous one stays in use"));
    assert_eq!(expiry(&old), first);
    std::fs::copy(new.path("server.key"), old.path("server.key")).unwrap();
    eventually("it is served", || new.stream(port(&gateway, "mqtt"), None).is_ok());
    assert!(expiry(&new) > first + 300.0 * 86_400.0);
    assert_eq!(open.call(106, &[], b"").code, 0);
}

#[test]
fn a_client_certificate_stands_for_its_user_until_that_is_deleted() {
    let cluster = Guarded::start();
    let _broker = cluster.broker("a").start();
    cluster.first_user();
    let [made, foreign] =
        ["tls", "foreign"].map(|it| Certificates::new(&cluster.site.folder().join(it), &[]));
    let (flags, more) =
        (made.flags(true), ["--tls-required", "--certificate-users=on", "--http-api-port=any"]);
    let gateway = guarded_gateway(&cluster, &[&strings(&flags)[..], &more].concat());
    let mqtt = |shown: Option<&Certificates>| {
        let mut stream = made.stream(port(&gateway, "mqtt"), shown).ok()?;
        Some((response::<4>(&mut stream, CONNECT)?[3], stream))
    };
    let code = |shown| mqtt(shown).map(|(code, _)| code);
    let mut remoting = Remoting::certified(gateway.address(), &made);
    assert!(remoting.call(106, &[], b"").remark.contains("ringmq user create client"));
    assert_eq!([code(None), code(Some(&foreign)), code(Some(&made))], [None, None, Some(5)]);

    cluster.ok(&["user", "create", "client", "--no-password"]);
    let (admitted, mut open) = mqtt(Some(&made)).unwrap();
    assert_eq!((admitted, remoting.call(106, &[], b"").code), (0, 0));
    let beat = br#"{"clientID":"c","consumerDataSet":[{"groupName":"others"}]}"#;
    assert_eq!(remoting.call(34, &[], beat).code, 16, "it has no rights");
    let mut amqp = made.stream(port(&gateway, "amqp"), Some(&made)).unwrap();
    assert_eq!(response::<8>(&mut amqp, SASL).unwrap(), SASL);
    let mut frame = |request| {
        let mut rest =
            vec![0; u32::from_be_bytes(response(&mut amqp, request).unwrap()) as usize - 4];
        amqp.read_exact(&mut rest).map(|()| rest).unwrap()
    };
    assert!(frame(b"").windows(8).any(|name| name == b"EXTERNAL"));
    assert!(frame(EXTERNAL).ends_with(b"\x50\0"), "the outcome is ok");
    let http = || {
        response::<12>(
            &mut made.stream(port(&gateway, "http_api"), Some(&made)).unwrap(),
            EMPTY_BATCH,
        )
    };
    assert_eq!(http(), Some(*b"HTTP/1.1 200"));

    cluster.ok(&["user", "rm", "client"]);
    assert_eq!(open.read(&mut [0]).unwrap(), 0);
    assert_eq!(http(), Some(*b"HTTP/1.1 401"));
    eventually("it is unknown", || remoting.call(106, &[], b"").code == 16);
}

#[test]
fn a_client_certificate_stands_for_its_user_over_grpc() {
    const OK: u64 = 20_000;
    const UNAUTHORIZED: u64 = 40_100;
    const FORBIDDEN: u64 = 40_300;
    let cluster = Guarded::start();
    let _broker = cluster.broker("a").start();
    cluster.first_user();
    for topic in ["orders", "secrets"] {
        eventually("a topic", || cluster.run("root", &["topic", "create", topic]).0 == Some(0));
    }
    let [made, foreign] =
        ["tls", "foreign"].map(|it| Certificates::new(&cluster.site.folder().join(it), &[]));
    let more = ["--tls-required", "--tls-client-optional", "--certificate-users=on"];
    let gateway = guarded_gateway(&cluster, &[&strings(&made.flags(true))[..], &more].concat());
    let [own, without, untrusted] = [Some(&made), None, Some(&foreign)]
        .map(|shown| Tunnel::to(port(&gateway, "grpc"), made.connector(shown)));
    // `None`: the connection has ended.
    let send = |client: &mut Grpc, topic: &str| {
        let system = Fields::new().text(3, "id").number(6, 1);
        let message = Fields::new().name(1, topic).part(3, &system).text(4, "x");
        let response =
            client.try_call("SendMessage", &Fields::new().part(1, &message), PATIENCE)?;
        Some(response.unwrap()[0].get_part(1).get_number(1))
    };
    let send_once =
        |through: &Tunnel| send(&mut Grpc::try_connect(through.address, "other")?, "orders");
    let mut client = Grpc::try_connect(own.address, "c").unwrap();
    assert_eq!(send(&mut client, "orders"), Some(UNAUTHORIZED), "there is no such user yet");

    cluster.ok(&["user", "create", "client", "--no-password"]);
    cluster.ok(&["acl", "create", "client", "--allow", "publish", "--topic", "orders"]);
    eventually("it may send", || send(&mut client, "orders") == Some(OK));
    assert_eq!(send(&mut client, "secrets"), Some(FORBIDDEN));
    assert_eq!([send_once(&without), send_once(&untrusted)], [Some(UNAUTHORIZED), None]);

    cluster.ok(&["user", "rm", "client"]);
    eventually("it is unknown", || send(&mut client, "orders") == Some(UNAUTHORIZED));
}
