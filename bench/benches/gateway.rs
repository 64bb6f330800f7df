//! Counts the instructions of a gateway for each message of RocketMQ's Java client.
//!
//! `cargo bench -p ringmq-benchmarks -F gateway --bench gateway --profile release` counts each path twice,
//! once with double the requests. The difference is compared with `gateway.txt` beside this
//! file, and fails if a path takes over a tenth more; `-- --write` writes a new file.
//!
//! The counted process has the gateway, and a client that repeats one frame. The broker is real, and
//! runs in the process that counts. Messages have a body of 1 KiB, a key and a tag.
//!
//! A send has the header that the Java client 5.3.3 wrote. On a host with IPv4, its unique key has 32
//! digits, which are the message id. With IPv6 it has 56, and is hashed with SHA-1.
#![allow(clippy::unwrap_used, clippy::expect_used)] // A failure here is the benchmark's.

use bytes::BufMut as _;
use ringmq::{Client, TopicSpec};
use ringmq_broker::{Broker, BrokerConfig};
use ringmq_gateway::Config;
use ringmq_namesrv::{NameServer, NamesrvConfig};
use ringmq_service::settings::SettingLayers;
use ringmq_test_support::counting;
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::ExitCode;
use std::time::{Duration, Instant};

const BASELINE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/gateway.txt");
/// Number of requests in the shorter of the two runs.
const REQUESTS: usize = 400;
const BATCH_MESSAGES: usize = 100;
const IN_FLIGHT: usize = 32;
const PIPELINED: &str = "send, 32 in flight";
const IPV6: &str = "send, IPv6";
const PULL_MESSAGES: usize = 32;
/// The measured code paths, each with its messages per request. The pull reads the first messages
/// that were sent, so it runs while the broker has them in memory.
const MEASURED_CODE_PATHS: [(&str, usize); 5] = [
    ("send", 1),
    ("pull", PULL_MESSAGES),
    ("batch", BATCH_MESSAGES),
    (IPV6, 1),
    (PIPELINED, IN_FLIGHT),
];
const BODY: [u8; 1024] = [7; 1024];
/// A captured frame that sends `hello` to queue 0 of the topic `T` on `broker-a`.
const CAPTURED_SEND: &[u8] = include_bytes!("../../gateway/rocketmq/tests/frames/send-5.3.3.bin");

fn main() -> ExitCode {
    // With one thread, tasks are scheduled in the same order on every run.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [run, path, requests, namesrv] = args.as_slice()
        && run == "run"
    {
        runtime.block_on(exercise_gateway(path, requests.parse().unwrap(), namesrv));
        return ExitCode::SUCCESS;
    }
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let config =
        NamesrvConfig { listen, http_listen: None, data_dir: None, ..NamesrvConfig::default() };
    let name_server = NameServer::start(config).unwrap();
    let namesrv = name_server.address().to_string();
    let broker = Broker::start(BrokerConfig {
        port: 0,
        http_listen: None,
        namesrv: vec![namesrv.clone()],
        data_dir: directory.path().join("data"),
        shards: Some(1),
        ..BrokerConfig::default()
    });
    let broker = broker.unwrap();
    runtime.block_on(async {
        create_topic(&namesrv).await;
        // The first gateway of a cluster stores its ports.
        exercise_gateway("send", 1, &namesrv).await;
    });
    let counted = MEASURED_CODE_PATHS.into_iter().map(|(path, messages)| {
        let count = |times: usize| {
            counting::count_instructions(&["run", path, &times.to_string(), &namesrv])
        };
        (path, (count(2 * REQUESTS) - count(REQUESTS)) as f64 / (REQUESTS * messages) as f64)
    });
    let verdict = counting::compare_with_baseline(BASELINE_PATH, counted);
    broker.stop().unwrap();
    verdict
}

async fn create_topic(namesrv: &str) {
    let client = Client::connect(namesrv).await.unwrap();
    let begun = Instant::now();
    while client.admin().brokers().await.unwrap().is_empty() {
        assert!(begun.elapsed() < Duration::from_secs(60), "the broker does not register");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    client.admin().create_topic(TopicSpec::new("T")).await.unwrap();
}

/// Starts a gateway, and sends it the requests of a path several times.
async fn exercise_gateway(path: &str, times: usize, namesrv: &str) {
    let frames = request_frames(path);
    let in_flight = if path == PIPELINED { IN_FLIGHT } else { 1 };
    let flags = format!(
        "gateway --listen=127.0.0.1:0 --broker-port=0 --grpc-port=any --mqtt-port=any \
         --amqp-port=any --http-listen=off --namesrv={namesrv}"
    );
    let mut layers = SettingLayers::<Config>::default();
    layers
        .load_flags(&ringmq_gateway::program::command().get_matches_from(flags.split(' ')))
        .unwrap();
    let gateway = ringmq_gateway::start(layers.resolve().unwrap()).await.unwrap();
    let mut stream = TcpStream::connect(gateway.address()).unwrap();
    let repeat = move || {
        let mut length = [0; 4];
        let mut response = Vec::new();
        for index in 0..times * in_flight {
            if index % in_flight == 0 {
                stream.write_all(&frames).unwrap();
            }
            stream.read_exact(&mut length).unwrap();
            response.resize(u32::from_be_bytes(length) as usize, 0);
            stream.read_exact(&mut response).unwrap();
            let is_success = response[4..].starts_with(br#"{"code":0,"#);
            assert!(is_success, "{}", String::from_utf8_lossy(&response));
        }
    };
    tokio::task::spawn_blocking(repeat).await.unwrap();
    gateway.stop().await.unwrap();
}

fn request_frames(path: &str) -> Vec<u8> {
    let captured =
        std::str::from_utf8(&CAPTURED_SEND[8..CAPTURED_SEND.len() - "hello".len()]).unwrap();
    let send = &captured.replace("FD000000000000000000000000000002", "7F000001");
    let to_queue = |queue: usize| send.replace(r#""e":"0""#, &format!(r#""e":"{queue}""#));
    let pull = json!({
        "consumerGroup": "billing", "topic": "T", "queueId": "0", "queueOffset": "0",
        "maxMsgNums": PULL_MESSAGES.to_string(), "sysFlag": "6", "commitOffset": "0", "subscription": "*",
        "suspendTimeoutMillis": "15000", "subVersion": "0", "expressionType": "TAG",
    });
    match path {
        "send" => remoting_frame(send, &BODY),
        IPV6 => remoting_frame(captured, &BODY),
        PIPELINED => {
            (0..IN_FLIGHT).flat_map(|index| remoting_frame(&to_queue(index % 8), &BODY)).collect()
        }
        "batch" => {
            let mut header: Value = serde_json::from_str(send).unwrap();
            header["code"] = 320.into();
            header["extFields"]["m"] = "true".into();
            let message = encode_batch_message(header["extFields"]["i"].as_str().unwrap());
            remoting_frame(&header.to_string(), &message.repeat(BATCH_MESSAGES))
        }
        _ => {
            let header = json!({
                "code": 11, "extFields": pull, "flag": 0, "language": "JAVA", "opaque": 1,
                "serializeTypeCurrentRPC": "JSON", "version": 479,
            });
            remoting_frame(&header.to_string(), &[])
        }
    }
}

fn encode_batch_message(properties: &str) -> Vec<u8> {
    let mut message = Vec::new();
    // The message's length, magic number, checksum, flag, and the length of the body.
    for number in [22 + BODY.len() + properties.len(), 0, 0, 0, BODY.len()] {
        message.put_u32(number as u32);
    }
    message.put_slice(&BODY);
    message.put_u16(properties.len() as u16);
    message.put_slice(properties.as_bytes());
    message
}

fn remoting_frame(header: &str, body: &[u8]) -> Vec<u8> {
    let lengths = [4 + header.len() + body.len(), header.len()].map(|it| (it as u32).to_be_bytes());
    [lengths.as_flattened(), header.as_bytes(), body].concat()
}
