//! `consume`: read a topic at full speed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use ringmq::{ConsumeFrom, Filter, Queue, QueueStats};
use ringmq_load::check::DeliveryChecker;
use ringmq_load::cpu::CpuSampler;
use ringmq_load::receive::{PushSettings, read_to_offsets, start_push_consumer};
use ringmq_load::run::LoadRun;
use ringmq_load::session::BenchSession;
use tokio::task::JoinSet;

use super::output::report_results;
use crate::args::{ConsumeArgs, ConsumerMode};
use crate::finished_run::{FinishedRun, ReceiveMetrics, ReportContext};
use crate::progress::{self, ProgressTarget};

const BUFFERED_PER_QUEUE: usize = 20_000;
const RECORDS_PER_POLL: usize = 8_192;
/// Receive requests in flight. More do not make it faster.
const POPS_MAX: usize = 16;
const RECORDS_PER_POP: usize = 32;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn run(args: &ConsumeArgs) -> anyhow::Result<u8> {
    if args.target.topic.is_none() {
        bail!(
            "no topic is given: use --topic T, after `ringmq-bench produce --topic T` has filled it"
        );
    }
    let session = BenchSession::open(&args.target, false).await?;
    let queues = session.queue_stats().await?;
    let stored: u64 = queues.iter().map(|q| q.messages()).sum();
    let expected = args.count.unwrap_or(stored).min(stored);
    if expected == 0 {
        bail!("the topic {} is empty", session.topic());
    }
    let run = Arc::new(LoadRun::start(0, |_| DeliveryChecker::for_any_run(None)));
    for queue in &queues {
        run.checker().set_start_offset(&queue.queue.broker, queue.queue.id, queue.min_offset);
    }
    let group = args.group.clone().unwrap_or_else(|| format!("bench-{:x}", run.id));
    let progress_display =
        progress::show(&run, ProgressTarget { duration: None, messages: Some(expected) }, "");
    let cpu = CpuSampler::start(&run, session.broker_pid(&args.watch).await?)?;
    let start_ns = run.clock.now_ns();
    match args.mode {
        ConsumerMode::Push => consume_by_push(args, &session, &run, &group, expected).await?,
        ConsumerMode::Pull => consume_by_pull(args, &session, &run, &group, &queues).await?,
        ConsumerMode::Pop => consume_by_pop(args, &session, &run, &group, expected).await?,
    }
    let end_ns = run.progress().last_arrival_ns;
    let cpu = cpu.map(|watch| watch.finish(start_ns, end_ns));
    if args.group.is_none() {
        let admin = session.client(0).admin();
        admin.delete_group(&group).await.context("removing the run's group")?;
    }
    drop(progress_display);
    session.close().await?;
    check_count(args.count, stored, arrived_count(&run))?;

    let measured = FinishedRun {
        run,
        send_duration_ns: None,
        adherence: None,
        // No latency: the due times are on the clock of another process.
        receiving: ReceiveMetrics::RateOverNs(end_ns.saturating_sub(start_ns)),
        was_read_back: true,
        hardware_samples: None,
        cpu,
    };
    let out = args.target.out.as_deref();
    let frame = ReportContext {
        verb: "consume",
        measured_disk_dir: &args.watch.dir,
        flush: None,
        is_pipelined_closed_loop: false,
        results_dir: out,
    };
    let mut outcome = measured.into_result(&frame, args)?;
    if args.count.is_none() {
        // Nothing was sent here: all messages that the topic had when the run began must be
        // received.
        outcome.report.correctness.expect_stored(stored);
    }
    report_results(&outcome, out)
}

/// Fails if fewer stored messages arrived than `--count` asks for. Without it, the report lists the
/// missing messages.
fn check_count(count: Option<u64>, stored: u64, arrived: u64) -> anyhow::Result<()> {
    let expected = count.unwrap_or(0).min(stored);
    if arrived < expected {
        bail!("only {arrived} of {expected} messages came");
    }
    Ok(())
}

/// Number of stored messages received, including foreign, duplicated and corrupt ones.
fn arrived_count(run: &LoadRun) -> u64 {
    let received = run.progress().received;
    let checker = run.checker();
    received
        + checker.foreign_message_count()
        + checker.faults_so_far().duplicated
        + checker.faults_so_far().corrupt
}

async fn consume_by_push(
    args: &ConsumeArgs,
    session: &BenchSession,
    run: &Arc<LoadRun>,
    group: &str,
    expected: u64,
) -> anyhow::Result<()> {
    let settings = PushSettings {
        group: group.to_owned(),
        topic: session.topic().to_owned(),
        from: ConsumeFrom::First,
        concurrency: args.concurrency,
        max_buffered_per_queue: BUFFERED_PER_QUEUE,
    };
    let consumer = start_push_consumer(session.client(0), run, &settings, 0).await?;

    let mut last = (0, std::time::Instant::now());
    while arrived_count(run) < expected {
        if arrived_count(run) != last.0 {
            last = (arrived_count(run), std::time::Instant::now());
        } else if last.1.elapsed() > IDLE_TIMEOUT {
            let hint =
                if args.group.is_some() { "; the group continues at its offsets" } else { "" };
            bail!("{} of {expected} messages came, then none for {IDLE_TIMEOUT:?}{hint}", last.0);
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    consumer.close(CLOSE_TIMEOUT).await.context("closing the consumer")
}

async fn consume_by_pop(
    args: &ConsumeArgs,
    session: &BenchSession,
    run: &Arc<LoadRun>,
    group: &str,
    expected: u64,
) -> anyhow::Result<()> {
    let consumer = session
        .client(0)
        .simple_consumer(group)
        .subscribe(session.topic(), Filter::all())
        .from(ConsumeFrom::First)
        .build()
        .await
        .context("starting the consumer")?;
    let mut workers = JoinSet::new();
    for _ in 0..args.concurrency.min(POPS_MAX) {
        let consumer = consumer.clone();
        let run = Arc::clone(run);
        workers.spawn(async move {
            let mut last = std::time::Instant::now();
            while arrived_count(&run) < expected {
                let received = consumer.receive(RECORDS_PER_POP, CHECK_INTERVAL).await?;
                if !received.is_empty() {
                    last = std::time::Instant::now();
                } else if last.elapsed() > IDLE_TIMEOUT {
                    break;
                }
                for message in &received {
                    run.record_received(message.record());
                }
                for acknowledged in consumer.ack_batch(received).await {
                    acknowledged?;
                }
            }
            Ok::<(), ringmq::Error>(())
        });
    }
    while let Some(ended) = workers.join_next().await {
        ended.context("a worker panicked")?.context("receiving")?;
    }
    consumer.close(CLOSE_TIMEOUT).await.context("closing the consumer")
}

async fn consume_by_pull(
    args: &ConsumeArgs,
    session: &BenchSession,
    run: &LoadRun,
    group: &str,
    queues: &[QueueStats],
) -> anyhow::Result<()> {
    let count = args.count.unwrap_or(u64::MAX);
    let mut builder = session.client(0).pull_consumer(group);
    for queue in queues {
        builder = builder.assign(queue.queue.clone(), Filter::all());
    }
    let mut consumer = builder
        .from(ConsumeFrom::First)
        .max_records(count.min(RECORDS_PER_POLL as u64) as usize)
        .max_waiting(BUFFERED_PER_QUEUE)
        .build()
        .await
        .context("starting the consumer")?;
    let ends: HashMap<Queue, u64> = queues
        .iter()
        .filter(|q| q.max_offset > q.min_offset)
        .map(|q| (q.queue.clone(), q.max_offset))
        .collect();
    read_to_offsets(&mut consumer, run, ends, count).await?;
    consumer.close(CLOSE_TIMEOUT).await.context("closing the consumer")
}

#[cfg(test)]
mod tests {
    use super::check_count;

    #[test]
    fn a_run_fails_if_stored_messages_are_missing_from_its_count() {
        assert!(check_count(Some(10), 20, 9).is_err());
        assert!(check_count(Some(10), 20, 10).is_ok());
        assert!(check_count(Some(30), 20, 20).is_ok());
        assert!(check_count(None, 20, 9).is_ok());
    }
}
