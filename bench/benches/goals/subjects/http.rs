//! Durable sends through a gateway's HTTP API, against its gRPC port. Both clients are hyper with a
//! request that was encoded before, and have one in flight on each connection.

use crate::rig::bench_env::BenchEnv;
use crate::rig::{server, testbed};
use bytes::Bytes;
use futures_util::future::try_join_all;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ringmq_bench::goals::GoalBenchmarkResults;
use std::net::SocketAddr;
use std::time::Instant;
use tokio::net::TcpStream;

const BODY: [u8; 1024] = [b'x'; 1024];
/// Field 1 of a gRPC status, with the code 20 000.
const GRPC_OK: &[u8] = b"\x08\xa0\x9c\x01";

#[derive(Debug, clap::Args)]
pub struct HttpBenchArgs {
    /// Turns of each side
    #[arg(long, default_value_t = 7)]
    rounds: usize,
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// Messages of each connection in a turn
    #[arg(long, default_value_t = 500)]
    messages: usize,
}

pub fn run(env: &BenchEnv, options: &HttpBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let dir = env.temp_dir()?;
    let namesrv = server::start_namesrv(&[])?;
    let mut broker = server::BrokerLaunchOptions::new(&dir.path().join("data"));
    broker.namesrv = Some(namesrv.address("listen")?);
    broker.flags.extend(["--flush=sync", "--auto-create-topics=true"].map(str::to_owned));
    let _broker = broker.start()?;
    let gateway =
        server::start_gateway(namesrv.address("listen")?, &["--http-api-port=any".to_owned()])?;
    let addresses = [gateway.address("http_api")?, gateway.address("grpc")?];
    let runtime = testbed::current_thread_runtime()?;
    // The first send waits for the broker, and creates the topic.
    runtime.block_on(send_by_http(addresses[0], 1))?;
    let total = (options.connections * options.messages) as f64;
    let sides: [_; 2] = env.interleave(options.rounds, |side, _| {
        let cpu_before = gateway.cpu_seconds()?;
        let begun = Instant::now();
        runtime.block_on(try_join_all((0..options.connections).map(|_| async move {
            match side {
                0 => send_by_http(addresses[side], options.messages).await,
                _ => send_by_grpc(addresses[side], options.messages).await,
            }
        })))?;
        let rate = total / begun.elapsed().as_secs_f64();
        Ok([rate, (gateway.cpu_seconds()? - cpu_before) * 1e6 / total])
    })?;
    let [[http, http_cpu_us], [grpc, grpc_cpu_us]] = sides;
    let mut results = GoalBenchmarkResults::new("http");
    let what = format!("durable sends, {} connections", options.connections);
    results.add_paired(what, "messages/s", &http, "gRPC", &grpc).at_least(1.0);
    results.add_paired("CPU of the gateway", "us/message", &http_cpu_us, "gRPC", &grpc_cpu_us);
    results.add_rounds("HTTP", &http);
    results.add_rounds("gRPC", &grpc);
    Ok(results)
}

async fn connect(address: SocketAddr) -> anyhow::Result<TokioIo<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(stream))
}

async fn send_by_http(address: SocketAddr, count: usize) -> anyhow::Result<()> {
    let request = Request::post("/v1/topics/bench/messages")
        .header("host", "localhost")
        .body(Full::new(Bytes::from_static(&BODY)))?;
    let (mut sender, connection) =
        http1::handshake::<_, Full<Bytes>>(connect(address).await?).await?;
    tokio::spawn(connection);
    for _ in 0..count {
        sender.ready().await?;
        let (head, body) = sender.send_request(request.clone()).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        anyhow::ensure!(head.status.is_success(), "refused: {body:?}");
    }
    Ok(())
}

async fn send_by_grpc(address: SocketAddr, count: usize) -> anyhow::Result<()> {
    // A protobuf field of less than 16 KiB.
    let field = |number: u8, bytes: &[u8]| {
        [&[(number << 3) | 2, bytes.len() as u8 | 0x80, (bytes.len() >> 7) as u8][..], bytes]
            .concat()
    };
    let id = field(3, b"0156F7E71C361B21BC024CCDBE00000000");
    let message =
        field(1, &[field(1, &field(2, b"bench")), field(3, &id), field(4, &BODY)].concat());
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let request = Request::post("http://localhost/apache.rocketmq.v2.MessagingService/SendMessage")
        .header("content-type", "application/grpc")
        .header("x-mq-client-id", "bench")
        .body(Full::new(Bytes::from(frame)))?;
    let (mut sender, connection) =
        http2::handshake::<_, _, Full<Bytes>>(TokioExecutor::new(), connect(address).await?)
            .await?;
    tokio::spawn(connection);
    for _ in 0..count {
        let body =
            sender.send_request(request.clone()).await?.into_body().collect().await?.to_bytes();
        anyhow::ensure!(body.get(7..11) == Some(GRPC_OK), "refused: {body:?}");
    }
    Ok(())
}
