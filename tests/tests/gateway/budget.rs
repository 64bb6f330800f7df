//! Many large requests at once, at a gateway whose memory is capped.

use super::API_FLAG;
use super::clients::{
    connect_amqp, connect_grpc, connect_mqtt, mqtt_address, remoting_send_fields,
};
use ringmq::Message;
use ringmq_test_kit::{Cluster, ServerProcess, TestServer};
use ringmq_test_support::extent::scaled;
use ringmq_tests::amqp::{ACCEPTED, described_list};
use ringmq_tests::grpc::send_request;
use ringmq_tests::http::HttpTestClient;
use ringmq_tests::print_uncaptured;
use ringmq_tests::remoting::RemotingTestClient;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Barrier;
use std::time::Duration;

/// The last client waits for all others.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3_600);

pub(super) fn amqp_data_section(body: &[u8]) -> Vec<u8> {
    [b"\0\x53\x75\xb0", &(body.len() as u32).to_be_bytes(), body].concat()
}

/// Calls its argument when it is connected, and then sends. Returns whether it was served, and not
/// told to retry.
type FloodingClient<'a> = dyn Fn(&dyn Fn()) -> bool + Sync + 'a;

/// Runs the clients at once, while another one sends small messages.
fn flood(gateway: &ServerProcess, name: &str, clients: usize, client: &FloodingClient<'_>) {
    let mut mqtt = connect_mqtt(gateway, "bystander");
    let mut amqp = connect_amqp(gateway, "c");
    let link = amqp.attach_sender("t");
    let connected = Barrier::new(clients);
    let served = std::thread::scope(|scope| {
        let spawn = |_| scope.spawn(|| client(&|| _ = connected.wait()));
        let threads = Vec::from_iter((0..clients).map(spawn));
        while !threads.iter().all(|thread| thread.is_finished()) {
            mqtt.publish("a", b"x");
            assert_eq!(amqp.send(link, "x", &[], None), Some(described_list(ACCEPTED, &[])));
            std::thread::sleep(Duration::from_millis(100));
        }
        threads.into_iter().map(|thread| usize::from(thread.join().unwrap())).sum::<usize>()
    });
    let status = std::fs::read_to_string(format!("/proc/{}/status", gateway.pid())).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap().trim();
    print_uncaptured(format!("{name}: {served} of {clients} served; peak of the gateway {peak}"));
    assert!(served > 0);
}

/// promise: bounded
#[test]
fn clients_that_all_send_the_largest_request_are_served_or_told_to_retry() {
    let clients = scaled(50).min(1_000) as usize;
    // The long form has the default budget, and the memory that the Helm chart requests.
    let (budget, cap_mib) = if clients < 1_000 { ("32MiB", 192) } else { ("128MiB", 512) };
    let cluster = Cluster::builder().broker("a").topic("t", 1).start();
    let flags = [API_FLAG, "--mqtt-topics=#=t", "--send-timeout=8s", "--buffer-bytes-max", budget];
    let gateway = &TestServer::gateway(cluster.namesrv()).with_flags(&flags);
    gateway.set_wrapper(&["prlimit", &format!("--data={}", cap_mib << 20)]);
    // Each thread's stack counts against the cap.
    gateway.set_env("TOKIO_WORKER_THREADS", "2");
    gateway.start();
    let body = vec![b'x'; Message::BODY_BYTES_MAX];

    let batch = format!("{{\"body\":\"{}\"}}\n", "x".repeat(1_660)).repeat(10_000);
    for (path, body) in [("topics/t/batch", batch.as_bytes()), ("topics/t/messages", &body)] {
        flood(gateway, path, clients, &|start| {
            let mut http = HttpTestClient::connect(gateway);
            // As curl does with a large body.
            http.headers.insert("Expect", "100-continue".to_owned());
            start();
            http.send_head("POST", path, body.len()).unwrap();
            let mut response = http.read_response().unwrap();
            if response.status == 100 {
                response = http.write(body).and_then(|()| http.read_response()).unwrap();
            }
            let may_retry = response.status == 503 && response.json["maybe_stored"] == false;
            assert!(response.status == 200 || may_retry, "{}", response.json["detail"]);
            !may_retry
        });
    }

    let mut namesrv = RemotingTestClient::connect(gateway.address());
    let (broker, frame) = (
        namesrv.broker_address("t"),
        namesrv.encode_request(310, &remoting_send_fields("t"), &body),
    );
    let mut idle = std::sync::Mutex::new(Vec::new());
    flood(gateway, "remoting", clients, &|start| {
        let mut remoting = RemotingTestClient::try_connect(broker, CLIENT_TIMEOUT).unwrap();
        start();
        remoting.send_raw(&frame);
        let (_, response) = remoting.read().unwrap();
        assert!([0, 2].contains(&response.code), "{response:?}");
        // A connection that stays must not keep the memory of its request.
        idle.lock().unwrap().push(remoting);
        response.code == 0
    });
    idle.get_mut().unwrap().clear();

    let request = send_request("t", &body);
    flood(gateway, "grpc", clients, &|start| {
        let mut grpc = connect_grpc(gateway, "c");
        start();
        let response = grpc.try_call("SendMessage", &request, CLIENT_TIMEOUT).unwrap().unwrap();
        let code = response[0].status_code();
        assert!([20_000, 42_900].contains(&code), "{code}");
        code == 20_000
    });

    // The remaining length is 4 MiB and 5 bytes.
    let publish = [b"\x32\x85\x80\x80\x02\0\x01b\0\x01", &body[..]].concat();
    flood(gateway, "mqtt", clients, &|start| {
        let mut mqtt = TcpStream::connect(mqtt_address(gateway)).unwrap();
        mqtt.write_all(b"\x10\x0c\0\x04MQTT\x04\x02\0\0\0\0").unwrap();
        let mut packet = [0; 4];
        mqtt.read_exact(&mut packet).unwrap();
        start();
        mqtt.write_all(&publish).and_then(|()| mqtt.read_exact(&mut packet)).unwrap();
        assert_eq!(packet, *b"\x40\x02\0\x01");
        true
    });

    let section = amqp_data_section(&body);
    flood(gateway, "amqp", clients, &|start| {
        let mut amqp = connect_amqp(gateway, "c");
        let link = amqp.attach_sender("t");
        amqp.set_read_timeout(CLIENT_TIMEOUT);
        start();
        assert_eq!(amqp.transfer(link, &section, None), Some(described_list(ACCEPTED, &[])));
        true
    });
}
