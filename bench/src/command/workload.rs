//! `workload`: a workload file of the OpenMessaging benchmark.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use ringmq::{ConsumeFrom, PushConsumer};
use ringmq_load::check::DeliveryChecker;
use ringmq_load::cpu::CpuSampler;
use ringmq_load::generator::LoadGenerator;
use ringmq_load::payload::BodyFillers;
use ringmq_load::receive::{
    PushSettings, SubscriptionIndex, read_topic_between, start_push_consumer_for,
    wait_for_acked_messages,
};
use ringmq_load::report::BacklogReport;
use ringmq_load::run::LoadRun;
use ringmq_load::session::BenchSession;
use ringmq_load::stream::StreamTarget;
use serde::Serialize;

use super::output::report_results;
use super::usage::UsageError;
use crate::args::{LoadArgs, SendRate, WorkloadArgs as Args};
use crate::finished_run::{FinishedRun, ReceiveMetrics, ReportContext};
use crate::progress::{self, ProgressTarget};
use crate::workload::WorkloadFile;

const BUFFERED_PER_QUEUE: usize = 2_000;
const CONCURRENCY: usize = 64;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Consumer groups that start concurrently.
const CONCURRENT_JOINS: usize = 16;
/// A backlog must be built and drained within this many durations of the test, plus a minute.
const BACKLOG_TESTS_MAX: u32 = 10;
const BACKLOG_EXTRA: Duration = Duration::from_secs(60);

#[derive(Serialize)]
struct WorkloadParameters<'a> {
    #[serde(flatten)]
    args: &'a Args,
    workload: &'a WorkloadFile,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<u8> {
    let (workload, fillers) = WorkloadFile::read(&args.file, &args.limits)
        .map_err(|error| UsageError(error.to_string()))?;
    let load = load_of(args, &workload);
    load.validate().map_err(UsageError)?;
    let session = BenchSession::open_with_new_topics(
        &args.namesrv,
        args.connections,
        args.tls.as_ref(),
        workload.topics,
        workload.partitions_per_topic,
    )
    .await?;
    let (measured, backlog) =
        WorkloadRun { args, workload: &workload, load: &load, session: &session }
            .run(&fillers)
            .await?;
    session.close().await?;
    let out = args.out.as_deref();
    let frame = ReportContext {
        verb: "workload",
        measured_disk_dir: &args.watch.dir,
        flush: Some(args.flush),
        is_pipelined_closed_loop: load.is_pipelined_closed_loop(),
        results_dir: out,
    };
    let mut outcome =
        measured.into_result(&frame, &WorkloadParameters { args, workload: &workload })?;
    outcome.report.backlog = backlog;
    println!("{}\n", workload.name);
    if let Some(backlog) = &outcome.report.backlog {
        println!("{}\n", backlog.summary_line());
    }
    report_results(&outcome, out.map(Path::new))
}

fn load_of(args: &Args, workload: &WorkloadFile) -> LoadArgs {
    let (warm_up, test) = workload.warm_up_and_test_durations(args.duration_scale);
    LoadArgs {
        rate: match workload.producer_rate {
            0 => SendRate::Max,
            rate => SendRate::PerSecond(rate),
        },
        in_flight: args.in_flight.max(workload.topics * workload.producers_per_topic),
        count: None,
        duration: Some(warm_up + test),
        warmup: Some(warm_up),
        size: workload.message_size,
        batch: args.batch,
        flush: args.flush,
        producers: workload.topics * workload.producers_per_topic,
    }
}

struct WorkloadRun<'a> {
    args: &'a Args,
    workload: &'a WorkloadFile,
    load: &'a LoadArgs,
    session: &'a BenchSession,
}

impl WorkloadRun<'_> {
    async fn run(
        &self,
        fillers: &BodyFillers,
    ) -> anyhow::Result<(FinishedRun, Option<BacklogReport>)> {
        let subscriptions = self.workload.subscriptions_per_topic as usize;
        let topics = self.session.topics();
        let fresh = |id| DeliveryChecker::new(id, Some(0));
        let run =
            Arc::new(LoadRun::start_with_topics(0, topics.len(), subscriptions.max(1), fresh));
        let targets = self.stream_targets().await?;
        let consumers = self.start_consumers(&run).await?;
        let (warm_up, test) = self.workload.warm_up_and_test_durations(self.args.duration_scale);
        let keys = self.workload.key_distributor.into();
        let mut sending = LoadGenerator::with_targets(
            &run,
            targets,
            self.load,
            Some(fillers),
            keys,
            u64::MAX,
            warm_up,
        );
        let cpu = CpuSampler::start(&run, self.session.broker_pid(&self.args.watch).await?)?;
        sending.start_warm_up(warm_up);
        let goal = ProgressTarget { duration: Some(warm_up + test), messages: None };
        let progress_display = progress::show(&run, goal, "");
        let backlog_bytes = self.workload.backlog_bytes(self.args.duration_scale);
        let (consumers, backlog) = match backlog_bytes {
            0 => {
                sending.send_for(warm_up + test).await?;
                (consumers, None)
            }
            bytes => {
                let timeout = test * BACKLOG_TESTS_MAX + BACKLOG_EXTRA;
                let stop = sending.stop_flag();
                let backlog_phase = async {
                    let result =
                        self.build_and_drain_backlog(&run, consumers, bytes, timeout).await;
                    stop.store(true, Ordering::Relaxed);
                    result
                };
                let (sent, backlog_phase) =
                    tokio::join!(sending.send_for(warm_up + timeout), backlog_phase);
                sent?;
                let (consumers, backlog) = backlog_phase?;
                (consumers, Some(backlog))
            }
        };
        let sent_until_ns = run.clock.now_ns();
        if subscriptions > 0 {
            wait_for_acked_messages(&run).await;
        } else {
            self.read_back(&run).await?;
        }
        let cpu = cpu.map(|watch| watch.finish(run.warm_up_end_ns(), sent_until_ns));
        drop(progress_display);
        self.close_and_delete_groups(&run, consumers).await?;
        let receiving = match subscriptions {
            0 => ReceiveMetrics::NotReported,
            _ => ReceiveMetrics::RateAndLatencyWithPausedNs(sending.paused_ns()),
        };
        let measured = FinishedRun {
            send_duration_ns: Some(sending.measured_ns()),
            adherence: sending.schedule_adherence(),
            receiving,
            was_read_back: true,
            hardware_samples: None,
            cpu,
            run,
        };
        Ok((measured, backlog))
    }

    /// A producer for each stream.
    async fn stream_targets(&self) -> anyhow::Result<Vec<StreamTarget>> {
        let mut targets = Vec::new();
        for producer_number in 0..self.workload.producers_per_topic as usize {
            for (topic_number, topic) in self.session.topics().iter().enumerate() {
                let client = producer_number + topic_number;
                let producer = self.session.producer(client, topic, self.load).await?;
                targets.push(StreamTarget { producer, topic: topic.as_str().into(), topic_number });
            }
        }
        Ok(targets)
    }

    fn group_name(&self, run: &LoadRun, index: SubscriptionIndex) -> String {
        format!("bench-{:x}-{}-{}", run.id, index.topic, index.subscription)
    }

    fn subscriptions(&self) -> impl Iterator<Item = SubscriptionIndex> + use<> {
        let subscriptions = self.workload.subscriptions_per_topic as usize;
        (0..self.workload.topics as usize).flat_map(move |topic| {
            (0..subscriptions).map(move |subscription| SubscriptionIndex { topic, subscription })
        })
    }

    /// Starts the consumers of all subscriptions, and waits until each subscription owns all
    /// queues.
    async fn start_consumers(&self, run: &Arc<LoadRun>) -> anyhow::Result<Vec<PushConsumer>> {
        let queues = self.session.queue_stats().await?.len();
        let started = stream::iter(self.subscriptions()).map(|index| async move {
            let settings = PushSettings {
                group: self.group_name(run, index),
                topic: self.session.topics()[index.topic].clone(),
                from: ConsumeFrom::First,
                concurrency: CONCURRENCY,
                max_buffered_per_queue: BUFFERED_PER_QUEUE,
            };
            let mut members = Vec::new();
            for member in 0..self.workload.consumer_per_subscription as usize {
                // Wait until the first consumer owns all queues. The others only have to join.
                let queues_min = if member == 0 { queues } else { 0 };
                let client = self.session.client(index.topic + index.subscription + member);
                members.push(
                    start_push_consumer_for(client, run, &settings, queues_min, index).await?,
                );
            }
            anyhow::Ok(members)
        });
        let all: Vec<Vec<PushConsumer>> =
            started.buffer_unordered(CONCURRENT_JOINS).try_collect().await?;
        Ok(all.into_iter().flatten().collect())
    }

    async fn close_consumers(&self, consumers: Vec<PushConsumer>) -> anyhow::Result<()> {
        for consumer in consumers {
            consumer.close(CLOSE_TIMEOUT).await.context("closing a consumer")?;
        }
        Ok(())
    }

    async fn close_and_delete_groups(
        &self,
        run: &LoadRun,
        consumers: Vec<PushConsumer>,
    ) -> anyhow::Result<()> {
        self.close_consumers(consumers).await?;
        let admin = self.session.client(0).admin();
        for index in self.subscriptions() {
            let group = self.group_name(run, index);
            admin.delete_group(&group).await.context("removing a group of the run")?;
        }
        Ok(())
    }

    /// After the warm-up: stops the consumers until the backlog has `bytes`, starts them again, and
    /// waits until they have caught up and the test's time is over.
    async fn build_and_drain_backlog(
        &self,
        run: &Arc<LoadRun>,
        consumers: Vec<PushConsumer>,
        bytes: u64,
        timeout: Duration,
    ) -> anyhow::Result<(Vec<PushConsumer>, BacklogReport)> {
        let (warm_up, test) = self.workload.warm_up_and_test_durations(self.args.duration_scale);
        let started = Instant::now();
        let backlog_bytes = || {
            let progress = run.progress();
            let subscriptions = u64::from(self.workload.subscriptions_per_topic);
            let lag = (progress.acknowledged * subscriptions).saturating_sub(progress.received);
            lag * self.workload.message_size as u64
        };
        tokio::time::sleep(warm_up).await;
        self.close_consumers(consumers).await?;
        let until = async |reached: &dyn Fn() -> bool, doing: &str| {
            let since = Instant::now();
            while !reached() {
                if started.elapsed() > warm_up + timeout {
                    bail!(
                        "the backlog was not {doing} in {timeout:?}; {} bytes wait",
                        backlog_bytes()
                    );
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            Ok(since.elapsed())
        };
        let built = until(&|| backlog_bytes() >= bytes, "built").await?;
        let peak = backlog_bytes();
        let consumers = self.start_consumers(run).await?;
        let received = run.progress().received;
        let left = ((1.0 - self.workload.backlog_drain_ratio) * bytes as f64) as u64;
        let drained = until(&|| backlog_bytes() <= left, "drained").await?;
        let received = run.progress().received - received;
        tokio::time::sleep((warm_up + test).saturating_sub(started.elapsed())).await;
        let backlog = BacklogReport {
            wanted_bytes: bytes,
            reached_bytes: peak,
            build_ms: built.as_secs_f64() * 1e3,
            drain_ms: drained.as_secs_f64() * 1e3,
            drain_messages_per_second: received as f64 / drained.as_secs_f64().max(1e-6),
        };
        Ok((consumers, backlog))
    }

    /// Without subscriptions: reads back what was stored, as `produce` does.
    async fn read_back(&self, run: &LoadRun) -> anyhow::Result<()> {
        for (number, topic) in self.session.topics().iter().enumerate() {
            let acknowledged = run.checker_of(number, 0).acknowledged();
            let end = self.session.wait_for_messages_in(topic, acknowledged).await?;
            read_topic_between(self.session.client(0), run, number, &[], &end).await?;
        }
        Ok(())
    }
}
