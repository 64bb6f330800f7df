//! Devices at a gateway: memory for each silent connection of MQTT, and durable messages a second through one
//! CPU.
//!
//! The gateway has a CPU for itself. The broker and the devices share the other one.

use crate::rig::bed::{Bed, runtime};
use crate::rig::cpus::{Side, stay_on};
use crate::rig::mqtt;
use crate::rig::place::Place;
use crate::rig::process::allow_files;
use crate::rig::server::{self, Server};
use anyhow::ensure;
use futures_util::future::try_join_all;
use ringmq_bench::goals::{Goal, Results, median, rounds};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Files of the gateway and of this program beside those of the devices.
const FILES: usize = 1_000;
/// By then the gateway has finished what belongs to connecting.
const SETTLE: Duration = Duration::from_secs(3);
/// Bytes of a PUBACK.
const ANSWER_BYTES: usize = 4;

#[derive(Debug, clap::Args)]
pub struct Options {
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

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("devices");
    let files = allow_files(options.silent + FILES)?;
    let silent_count = options.silent.min(files.saturating_sub(FILES));
    let flags = [&["--auto-create-topics=true".to_owned()], &options.broker[..]].concat();
    let bed = Bed::start(place, &flags)?;
    let names = bed.namesrv.address("listen")?;
    // It stays where this thread is now: away from the broker.
    let flags = [format!("--connections-max={files}"), "--created-queues=8".to_owned()];
    let gateway = server::gateway_with(names, &flags)?;
    stay_on(Side::Broker)?;
    let at = gateway.address("mqtt")?;
    let runtime = runtime()?;
    let (mut rates, mut costs) = (Vec::new(), Vec::new());
    runtime.block_on(async {
        let mut devices = Vec::new();
        for number in 0..options.publishers {
            devices.push(Publisher::connect(at, number, options).await?);
        }
        // The first round creates the topic and connections.
        for round in 0..=options.rounds {
            let (begun, cpu) = (Instant::now(), gateway.cpu_seconds()?);
            let until = begun + Duration::from_millis(options.slice_ms);
            let sent = try_join_all(devices.iter_mut().map(|device| device.publish(until))).await?;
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
    results.figure(&what, "messages/s", median(&rates), Goal::AtLeast(50_000.0));
    results.figure("CPU of the gateway", "us/message", median(&costs), Goal::Shown);
    drop(gateway);
    let gateway = server::gateway_with(names, &flags)?;
    let kib = runtime.block_on(silent(&gateway, silent_count))?;
    let what = format!("memory for each of {silent_count} silent devices");
    results.figure(what, "KiB", kib, Goal::Shown);
    results.note(rounds("messages/s", &rates));
    Ok(results)
}

/// Connects a device of version 3.1.1.
async fn connect(at: SocketAddr, number: usize) -> anyhow::Result<TcpStream> {
    let mut stream = mqtt::open(at, number).await?;
    let name = format!("device-{number}");
    let length = name.len() as u8;
    let head = [0x10, 12 + length, 0, 4, b'M', b'Q', b'T', b'T', 4, 2, 0, 0, 0, length];
    stream.write_all(&[&head, name.as_bytes()].concat()).await?;
    let mut answer = [0; 4];
    stream.read_exact(&mut answer).await?;
    ensure!(answer == [0x20, 2, 0, 0], "device {number} is not let in: {answer:?}");
    Ok(stream)
}

/// A device that sends messages at full speed.
struct Publisher {
    stream: TcpStream,
    /// A packet for each message that may be on its way, with ids from 1 on.
    packets: Vec<u8>,
    packet_bytes: usize,
}

impl Publisher {
    async fn connect(
        at: SocketAddr,
        number: usize,
        options: &Options,
    ) -> anyhow::Result<Publisher> {
        let stream = connect(at, number).await?;
        let name = format!("devices/{number}/state");
        let body = vec![b'x'; options.body * (1 + number % 4)];
        let length = 4 + name.len() + body.len();
        let mut packets = Vec::new();
        for id in 1..=options.in_flight as u16 {
            // Two bytes have the length, seven bits in each.
            packets.extend([0x32, length as u8 | 0x80, (length >> 7) as u8, 0, name.len() as u8]);
            packets.extend_from_slice(name.as_bytes());
            packets.extend(id.to_be_bytes());
            packets.extend_from_slice(&body);
        }
        let packet_bytes = packets.len() / options.in_flight;
        Ok(Publisher { stream, packets, packet_bytes })
    }

    /// Sends until this moment, and waits for the rest. Returns how many messages were acknowledged.
    async fn publish(&mut self, until: Instant) -> anyhow::Result<usize> {
        let Publisher { stream, packets, packet_bytes } = self;
        stream.write_all(packets).await?;
        let (mut sent, mut answered) = (packets.len() / *packet_bytes, 0);
        let (mut answers, mut bytes) = ([0; 1024], 0);
        while answered < sent {
            let read = stream.read(&mut answers).await?;
            ensure!(read > 0, "the gateway has closed a connection");
            bytes += read;
            let ready = bytes / ANSWER_BYTES - answered;
            if Instant::now() < until {
                // Answers come in order, so the ids of these are free.
                let first = answered % (packets.len() / *packet_bytes) * *packet_bytes;
                let wanted = ready * *packet_bytes;
                let end = (first + wanted).min(packets.len());
                stream.write_all(&packets[first..end]).await?;
                stream.write_all(&packets[..first + wanted - end]).await?;
                sent += ready;
            }
            answered += ready;
        }
        Ok(answered)
    }
}

/// Connects devices that then say nothing. Returns the KiB that the gateway has for each.
async fn silent(gateway: &Server, count: usize) -> anyhow::Result<f64> {
    let at = gateway.address("mqtt")?;
    // What the first one needs is there for all.
    let mut devices = vec![connect(at, 0).await?];
    let before = gateway.resident_mib()?;
    for number in 1..=count {
        devices.push(connect(at, number).await?);
    }
    tokio::time::sleep(SETTLE).await;
    Ok((gateway.resident_mib()? - before) * 1024.0 / count as f64)
}
