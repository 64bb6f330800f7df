//! `produce`: send, then read back and check what was stored.

use std::path::Path;
use std::sync::Arc;
#[cfg(target_os = "linux")]
use std::time::Duration;

#[cfg(target_os = "linux")]
use anyhow::Context as _;
use anyhow::bail;

use super::output::report_results;
use super::run_length::RunLength;
use crate::args::{BrokerCpuAndDiskArgs, LoadArgs, ProduceArgs};
use crate::finished_run::{FinishedRun, ReceiveMetrics, ReportContext};
use crate::progress;
use ringmq_load::check::DeliveryChecker;
use ringmq_load::cpu::CpuSampler;
use ringmq_load::generator::LoadGenerator;
use ringmq_load::limits::HardwareProbeSamples;
use ringmq_load::receive::read_between;
use ringmq_load::run::LoadRun;
use ringmq_load::session::BenchSession;

/// Length of the alternating time slices of load and raw measurement.
#[cfg(target_os = "linux")]
const SLICE: Duration = Duration::from_secs(1);

pub(super) async fn run(args: &ProduceArgs) -> anyhow::Result<u8> {
    let session = BenchSession::open(&args.target, true).await?;
    let raw = args.with_limits.then_some(args.watch.dir.as_path());
    let measured = measure(&session, &args.load, &args.watch, raw, !args.no_check, "").await?;
    session.close().await?;
    let frame = ReportContext {
        verb: "produce",
        measured_disk_dir: &args.watch.dir,
        flush: Some(args.load.flush),
        is_pipelined_closed_loop: args.load.is_pipelined_closed_loop(),
        results_dir: args.target.out.as_deref(),
    };
    report_results(&measured.into_result(&frame, args)?, args.target.out.as_deref())
}

/// Sends `load` and, with `reads_back`, reads it back. `hardware_probe_dir` is the directory for interleaved raw
/// measurements.
pub(super) async fn measure(
    session: &BenchSession,
    load: &LoadArgs,
    watch: &BrokerCpuAndDiskArgs,
    hardware_probe_dir: Option<&Path>,
    reads_back: bool,
    title: &str,
) -> anyhow::Result<FinishedRun> {
    let length = RunLength::from_load(load);
    let producers = session.producers(load).await?;
    let before = session.queue_stats().await?;
    let run = Arc::new(LoadRun::start(length.warm_up_ns(), |id| DeliveryChecker::new(id, None)));
    let cpu = CpuSampler::start(&run, session.broker_pid(watch).await?)?;
    let topic = session.topic();
    let mut sending =
        LoadGenerator::new(&run, &producers, topic, load, length.messages, length.warm_up);
    sending.start_warm_up(length.warm_up);
    let progress_display = progress::show(&run, length.progress_target(), title);
    let hardware_probe_dir = send(&mut sending, &length, hardware_probe_dir).await?;
    let cpu = cpu.map(|watch| watch.finish(run.warm_up_end_ns(), run.clock.now_ns()));
    if reads_back {
        let acknowledged = run.checker().acknowledged();
        let after = session.wait_for_messages(&before, acknowledged).await?;
        read_between(session.client(0), &run, &before, &after).await?;
    }
    drop(progress_display);
    Ok(FinishedRun {
        send_duration_ns: Some(sending.measured_ns()),
        adherence: sending.schedule_adherence(),
        receiving: ReceiveMetrics::NotReported,
        was_read_back: reads_back,
        hardware_samples: hardware_probe_dir,
        cpu,
        run,
    })
}

/// Sends continuously, or interleaved with raw measurements in the directory `hardware_probe_dir`.
pub(super) async fn send(
    sending: &mut LoadGenerator,
    length: &RunLength,
    hardware_probe_dir: Option<&Path>,
) -> anyhow::Result<Option<HardwareProbeSamples>> {
    match hardware_probe_dir {
        None => {
            sending.send_for(length.duration).await?;
            Ok(None)
        }
        #[cfg(target_os = "linux")]
        Some(directory) => send_interleaved(sending, directory, length.duration).await.map(Some),
        #[cfg(not(target_os = "linux"))]
        Some(_) => bail!("--with-limits measures through io_uring, which only Linux has"),
    }
}

#[cfg(target_os = "linux")]
async fn send_interleaved(
    sending: &mut LoadGenerator,
    directory: &Path,
    duration: Duration,
) -> anyhow::Result<HardwareProbeSamples> {
    if duration.is_zero() {
        bail!("--with-limits needs time to measure in: give a longer --duration");
    }
    let mut probes = ringmq_load::limits::HardwareProbes::start(directory)?;
    let mut left = duration;
    while !left.is_zero() && !sending.is_done() {
        let slice = left.min(SLICE);
        sending.send_for(slice).await?;
        left -= slice;
        // The probes block, and the client's runtime must continue to send heartbeats.
        probes = tokio::task::spawn_blocking(move || probes.measure_slice(SLICE).map(|()| probes))
            .await
            .context("measuring raw disk and loopback")??;
    }
    tokio::task::spawn_blocking(move || probes.finish())
        .await
        .context("ending the raw measurement")?
}
