//! `e2e`: send and receive at the same time; latency counts from due to received.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ringmq::ConsumeFrom;
use ringmq_load::check::DeliveryChecker;
use ringmq_load::cpu::CpuSampler;
use ringmq_load::generator::LoadGenerator;
use ringmq_load::receive::{PushSettings, start_push_consumer, wait_for_acked_messages};
use ringmq_load::run::LoadRun;
use ringmq_load::session::BenchSession;

use super::output::report_results;
use super::produce;
use super::run_length::RunLength;
use crate::args::{BrokerCpuAndDiskArgs, EndToEndArgs, LoadArgs};
use crate::finished_run::{FinishedRun, ReceiveMetrics, ReportContext};
use crate::progress;

pub(super) const BUFFERED_PER_QUEUE: usize = 10_000;
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Size and concurrency of the consumer group.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConsumerGroupSize {
    pub consumers: u32,
    /// Concurrent listener calls per consumer.
    pub concurrency: usize,
}

pub(super) async fn run(args: &EndToEndArgs) -> anyhow::Result<u8> {
    let session = BenchSession::open(&args.target, true).await?;
    let members = ConsumerGroupSize { consumers: args.consumers, concurrency: args.concurrency };
    let raw = args.with_limits.then_some(args.watch.dir.as_path());
    let measured = measure(&session, &args.load, members, &args.watch, raw, "").await?;
    session.close().await?;
    let frame = ReportContext {
        verb: "e2e",
        measured_disk_dir: &args.watch.dir,
        flush: Some(args.load.flush),
        is_pipelined_closed_loop: args.load.is_pipelined_closed_loop(),
        results_dir: args.target.out.as_deref(),
    };
    report_results(&measured.into_result(&frame, args)?, args.target.out.as_deref())
}

/// Sends `load` and receives it with a new group.
pub(super) async fn measure(
    session: &BenchSession,
    load: &LoadArgs,
    members: ConsumerGroupSize,
    watch: &BrokerCpuAndDiskArgs,
    hardware_probe_dir: Option<&Path>,
    title: &str,
) -> anyhow::Result<FinishedRun> {
    let length = RunLength::from_load(load);
    let producers = session.producers(load).await?;
    let queues = session.queue_stats().await?;
    let run = Arc::new(LoadRun::start(length.warm_up_ns(), |id| DeliveryChecker::new(id, None)));
    for queue in &queues {
        run.checker().set_start_offset(&queue.queue.broker, queue.queue.id, queue.max_offset);
    }
    let settings = PushSettings {
        group: format!("bench-{:x}", run.id),
        topic: session.topic().to_owned(),
        // Older messages are of another run.
        from: ConsumeFrom::Last,
        concurrency: members.concurrency,
        max_buffered_per_queue: BUFFERED_PER_QUEUE,
    };
    let mut consumers = Vec::new();
    for index in 0..members.consumers as usize {
        // Wait until the first consumer owns all queues. The others only have to join.
        let queues_min = if index == 0 { queues.len() } else { 0 };
        consumers
            .push(start_push_consumer(session.client(index), &run, &settings, queues_min).await?);
    }
    let cpu = CpuSampler::start(&run, session.broker_pid(watch).await?)?;
    let topic = session.topic();
    let mut sending =
        LoadGenerator::new(&run, &producers, topic, load, length.messages, length.warm_up);
    sending.start_warm_up(length.warm_up);
    let progress_display = progress::show(&run, length.progress_target(), title);
    let hardware_probe_dir = produce::send(&mut sending, &length, hardware_probe_dir).await?;
    wait_for_acked_messages(&run).await;
    let cpu = cpu.map(|watch| watch.finish(run.warm_up_end_ns(), run.progress().last_arrival_ns));
    for consumer in consumers {
        consumer.close(CLOSE_TIMEOUT).await?;
    }
    session.client(0).admin().delete_group(&settings.group).await?;
    drop(progress_display);
    Ok(FinishedRun {
        send_duration_ns: Some(sending.measured_ns()),
        adherence: sending.schedule_adherence(),
        receiving: ReceiveMetrics::RateAndLatencyWithPausedNs(sending.paused_ns()),
        was_read_back: true,
        hardware_samples: hardware_probe_dir,
        cpu,
        run,
    })
}
