//! MQTT devices at a gateway: memory per idle connection, and durable messages per second through
//! one CPU.
//!
//! The gateway has a CPU for itself. The broker and the devices share the other one.

use crate::rig::bench_env::BenchEnv;
use crate::rig::cpus::{CpuRole, pin_to};
use crate::rig::mqtt;
use crate::rig::process::set_open_files_limit;
use crate::rig::server::{self, ServerProcess};
use crate::rig::testbed::{BrokerTestbed, current_thread_runtime};
use anyhow::ensure;
use futures_util::future::try_join_all;
use ringmq_bench::goals::{GoalBenchmarkResults, median};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// File descriptors that the gateway and this program need besides those of the devices.
const SPARE_FILES: usize = 1_000;
/// Time for the gateway to finish setting up connections.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const PUBACK_BYTES: usize = 4;

#[derive(Debug, clap::Args)]
pub struct DevicesBenchArgs {
    /// Silent devices
    #[arg(long, default_value_t = 20_000)]
    silent: usize,
    /// Devices that publish
    #[arg(long, default_value_t = 200)]
    publishers: usize,
    /// Messages that each sends before the first is acknowledged
    #[arg(long, default_value_t = 32)]
    in_flight: usize,
    /// Bytes of the smallest bodies; the largest have four times as many
    #[arg(long, default_value_t = 64)]
    body: usize,
    /// Measurements
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Milliseconds of each
    #[arg(long, default_value_t = 2000)]
    slice_ms: u64,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

pub fn run(env: &BenchEnv, options: &DevicesBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("devices");
    let files = set_open_files_limit(options.silent + SPARE_FILES)?;
    let silent_count = options.silent.min(files.saturating_sub(SPARE_FILES));
    let flags = [&["--auto-create-topics=true".to_owned()], &options.broker[..]].concat();
    let testbed = BrokerTestbed::start(env, &flags)?;
    let namesrv = testbed.namesrv.address("listen")?;
    // The gateway inherits this thread's current CPU, which is not the broker's.
    let flags = [format!("--connections-max={files}"), "--created-queues=8".to_owned()];
    let gateway = server::start_gateway(namesrv, &flags)?;
    pin_to(CpuRole::Broker)?;
    let address = gateway.address("mqtt")?;
    let runtime = current_thread_runtime()?;
    let mut rates = Vec::new();
    let mut costs = Vec::new();
    runtime.block_on(async {
        let mut devices = Vec::new();
        for number in 0..options.publishers {
            devices.push(PublishingDevice::connect(address, number, options).await?);
        }
        // The first round creates the topic and connections.
        for round in 0..=options.rounds {
            let begun = Instant::now();
            let cpu = gateway.cpu_seconds()?;
            let until = begun + Duration::from_millis(options.slice_ms);
            let sent =
                try_join_all(devices.iter_mut().map(|device| device.publish_and_count_acks(until)))
                    .await?;
            let sent = sent.into_iter().sum::<usize>() as f64;
            if round > 0 {
                rates.push(sent / begun.elapsed().as_secs_f64());
                costs.push((gateway.cpu_seconds()? - cpu) / sent * 1e6);
            }
        }
        anyhow::Ok(())
    })?;
    let what = format!(
        "durable messages of {} to {} bytes, {} devices",
        options.body,
        4 * options.body,
        options.publishers
    );
    results.add(&what, "messages/s", median(&rates)).at_least(50_000.0);
    results.add("CPU of the gateway", "us/message", median(&costs));
    drop(gateway);
    let gateway = server::start_gateway(namesrv, &flags)?;
    let kib = runtime.block_on(measure_kib_per_idle_device(&gateway, silent_count))?;
    let what = format!("memory for each of {silent_count} silent devices");
    results.add(what, "KiB", kib);
    results.add_rounds("messages/s", &rates);
    Ok(results)
}

/// Connects a device with MQTT 3.1.1.
async fn connect(address: SocketAddr, number: usize) -> anyhow::Result<TcpStream> {
    let mut stream = mqtt::open_device_socket(address, number).await?;
    let name = format!("device-{number}");
    let length = name.len() as u8;
    let head = [0x10, 12 + length, 0, 4, b'M', b'Q', b'T', b'T', 4, 2, 0, 0, 0, length];
    stream.write_all(&[&head, name.as_bytes()].concat()).await?;
    let mut connack = [0; 4];
    stream.read_exact(&mut connack).await?;
    ensure!(connack == [0x20, 2, 0, 0], "device {number} is not let in: {connack:?}");
    Ok(stream)
}

/// A device that sends messages at full speed.
struct PublishingDevice {
    stream: TcpStream,
    /// A packet for each message that may be in flight, with ids from 1 on.
    packets: Vec<u8>,
    packet_bytes: usize,
}

impl PublishingDevice {
    async fn connect(
        address: SocketAddr,
        number: usize,
        options: &DevicesBenchArgs,
    ) -> anyhow::Result<PublishingDevice> {
        let stream = connect(address, number).await?;
        let name = format!("devices/{number}/state");
        let body = vec![b'x'; options.body * (1 + number % 4)];
        let length = 4 + name.len() + body.len();
        let mut packets = Vec::new();
        for id in 1..=options.in_flight as u16 {
            // The Remaining Length takes two bytes, with seven bits in each.
            packets.extend([0x32, length as u8 | 0x80, (length >> 7) as u8, 0, name.len() as u8]);
            packets.extend_from_slice(name.as_bytes());
            packets.extend(id.to_be_bytes());
            packets.extend_from_slice(&body);
        }
        let packet_bytes = packets.len() / options.in_flight;
        Ok(PublishingDevice { stream, packets, packet_bytes })
    }

    /// Sends until the deadline, and waits for the outstanding PUBACKs. Returns how many messages
    /// were acknowledged.
    async fn publish_and_count_acks(&mut self, until: Instant) -> anyhow::Result<usize> {
        let PublishingDevice { stream, packets, packet_bytes } = self;
        stream.write_all(packets).await?;
        let mut sent = packets.len() / *packet_bytes;
        let mut acknowledged = 0;
        let mut pubacks = [0; 1024];
        let mut bytes = 0;
        while acknowledged < sent {
            let read = stream.read(&mut pubacks).await?;
            ensure!(read > 0, "the gateway has closed a connection");
            bytes += read;
            let ready = bytes / PUBACK_BYTES - acknowledged;
            if Instant::now() < until {
                // PUBACKs arrive in order, so these packet ids are free again.
                let first = acknowledged % (packets.len() / *packet_bytes) * *packet_bytes;
                let send_bytes = ready * *packet_bytes;
                let end = (first + send_bytes).min(packets.len());
                stream.write_all(&packets[first..end]).await?;
                stream.write_all(&packets[..first + send_bytes - end]).await?;
                sent += ready;
            }
            acknowledged += ready;
        }
        Ok(acknowledged)
    }
}

/// Connects idle devices. Returns the gateway's memory per device, in KiB.
async fn measure_kib_per_idle_device(gateway: &ServerProcess, count: usize) -> anyhow::Result<f64> {
    let address = gateway.address("mqtt")?;
    // Connect one device first, so that shared allocations are not counted.
    let mut devices = vec![connect(address, 0).await?];
    let before = gateway.resident_mib()?;
    for number in 1..=count {
        devices.push(connect(address, number).await?);
    }
    tokio::time::sleep(SETTLE_TIME).await;
    Ok((gateway.resident_mib()? - before) * 1024.0 / count as f64)
}
