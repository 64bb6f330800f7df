//! Sends a million durable messages through a temporary cluster and checks each one.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! However it ends (done, a fault, an error, Ctrl-C), it first stops the servers and removes the
//! temporary directory.

#![forbid(unsafe_code)]

// Replaces std's macro, which panics if stderr cannot be written.
#[macro_use(eprintln)]
extern crate ringmq_service;

pub mod servers;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use ringmq::ConsumeFrom;
use ringmq_load::args::{FlushMode, LoadArgs, SendRate, TargetArgs};
use ringmq_load::check::DeliveryChecker;
use ringmq_load::environment::HostEnvironment;
use ringmq_load::generator::LoadGenerator;
use ringmq_load::plot::{PercentileCurve, percentile_curves};
use ringmq_load::receive::{PushSettings, start_push_consumer, wait_for_acked_messages};
use ringmq_load::report::{CorrectnessReport, TrafficStats, latency_table, rate_table};
use ringmq_load::run::LoadRun;
use ringmq_load::session::BenchSession;
use ringmq_load::text::group_digits;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::interrupt::InterruptListener;
use ringmq_terminal::options::{FlushArg, QuickstartArgs};
use ringmq_terminal::output;
use tempfile::TempDir;

use crate::servers::{EmbeddedServerSettings, EmbeddedServers, flatten_join_result};

/// Concurrent listener calls; each is short.
const CONCURRENCY: usize = 64;
/// Bytes of messages that may wait in the consumer.
const CONSUMER_BUFFER_BYTES: u64 = 80 << 20;
/// Bytes that a message takes in the log besides its body.
const RECORD_OVERHEAD_BYTES: u64 = 256;
/// Disk space that the broker prepares ahead of the log.
const PREALLOCATED_BYTES: u64 = 1 << 30;
/// The broker rejects writes when less than this share of the disk is free (its default).
const RESERVE_PERCENT: u64 = 5;
/// Messages per second of the low-rate phase (`--calm`).
const CALM_RATE: u64 = 1_000;
/// This many messages of a queue may wait in the consumer, however large they are.
const BUFFERED_PER_QUEUE_MIN: u64 = 16;
/// Time limit for the consumer to leave its group.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const TOPIC: &str = "quickstart";

/// Runs the quickstart, and prints its results. `quiet` leaves out progress.
pub fn run(args: &QuickstartArgs, quiet: bool) -> Result<(), CommandError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| CommandError::new(error.to_string(), "raise the limit of processes"))?;
    runtime.block_on(async {
        let mut interrupt = InterruptListener::listen()?;
        let directory = temporary_directory(args)?;
        let start = Instant::now();
        let settings = server_settings(args, directory.path());
        // An interrupt waits for the start, which is short: servers that run must be stopped.
        let started = tokio::task::spawn_blocking(move || EmbeddedServers::start(&settings)).await;
        let servers = flatten_join_result(started)?;
        print_intro(args, quiet, &servers, &directory, start.elapsed())?;
        let result = tokio::select! {
            result = measure(args, quiet, &servers) => result,
            () = interrupt.wait() => Err(CommandError::new("interrupted", "")),
        };
        let stopped =
            flatten_join_result(tokio::task::spawn_blocking(move || servers.stop()).await);
        let path = directory.path().to_owned();
        directory.close().map_err(|error| {
            let message = format!("cannot remove {}: {error}", path.display());
            CommandError::new(message, "remove it by hand")
        })?;
        result.and(stopped)
    })
}

fn server_settings(args: &QuickstartArgs, directory: &Path) -> EmbeddedServerSettings {
    EmbeddedServerSettings {
        data_dir: directory.join("broker"),
        listen: Ipv4Addr::LOCALHOST.into(),
        insecure: false,
        advertise: None,
        namesrv_port: 0,
        broker_port: 0,
        http_port: None,
        shards: args.shards,
        runtime: args.runtime,
        flush_sync: args.flush == FlushArg::Sync,
        // The consumer reads during the sends, so a larger cache would only cost CPU and memory.
        tail_cache_may_grow: false,
    }
}

/// Creates a directory on a real disk: in /var/tmp or the current directory if the system's
/// temporary one is in memory.
fn temporary_directory(args: &QuickstartArgs) -> Result<TempDir, CommandError> {
    let in_memory = |path: &Path| HostEnvironment::read(path).disk_filesystem == "tmpfs";
    let candidates = [std::env::temp_dir(), PathBuf::from("/var/tmp"), PathBuf::from(".")];
    let parent = args.dir.clone().unwrap_or_else(|| {
        let on_disk = candidates.iter().find(|path| path.is_dir() && !in_memory(path));
        on_disk.unwrap_or(&candidates[0]).clone()
    });
    check_free_space(args, &parent)?;
    tempfile::Builder::new().prefix("ringmq-quickstart-").tempdir_in(&parent).map_err(|error| {
        let message = format!("cannot create a directory in {}: {error}", parent.display());
        CommandError::new(message, "choose another directory with --dir")
    })
}

fn check_free_space(args: &QuickstartArgs, parent: &Path) -> Result<(), CommandError> {
    // If the free space is not known, the broker's own minimum free space applies.
    let Ok(disk) = rustix::fs::statvfs(parent) else { return Ok(()) };
    let reserve = disk.f_blocks * disk.f_frsize / 100 * RESERVE_PERCENT;
    let free = (disk.f_bavail * disk.f_frsize).saturating_sub(reserve);
    let needed = args
        .count
        .saturating_mul(args.size + RECORD_OVERHEAD_BYTES)
        .saturating_add(PREALLOCATED_BYTES);
    if needed <= free {
        return Ok(());
    }
    Err(CommandError::new(
        format!(
            "{} has {} of free space, and {} messages of {} need about {}",
            parent.display(),
            output::bytes(free),
            group_digits(args.count),
            output::bytes(args.size),
            output::bytes(needed)
        ),
        "choose another disk with --dir, or fewer messages with --count",
    ))
}

fn print_intro(
    args: &QuickstartArgs,
    quiet: bool,
    servers: &EmbeddedServers,
    directory: &TempDir,
    startup_time: Duration,
) -> Result<(), CommandError> {
    if quiet {
        return Ok(());
    }
    let durability = match args.flush {
        FlushArg::Sync => "acknowledged when it survives power loss (SYNC flush)",
        FlushArg::Async => "acknowledged before it is flushed to disk (ASYNC flush)",
    };
    let environment = HostEnvironment::read(directory.path());
    eprintln!(
        "Started a name server ({}) and a broker ({}, {}, runtime {}) in {} ms.\n\
         {}; data in {}.\n\
         Sending {} {} of {} to {}, each {durability},\n\
         while a consumer group receives and checks them.\n",
        servers.namesrv_address(),
        servers.broker_address(),
        output::count(servers.shards().into(), "shard"),
        servers.runtime(),
        startup_time.as_millis(),
        environment.summary(),
        directory.path().display(),
        group_digits(args.count),
        if args.count == 1 { "message" } else { "messages" },
        output::bytes(args.size),
        output::count(args.queues.into(), "queue"),
    );
    if !environment.optimised {
        eprintln!("This is a debug build. A build with --release is several times faster.\n");
    }
    Ok(())
}

async fn measure(
    args: &QuickstartArgs,
    quiet: bool,
    servers: &EmbeddedServers,
) -> Result<(), CommandError> {
    let target = TargetArgs {
        namesrv: servers.namesrv_address().to_string(),
        topic: Some(TOPIC.to_owned()),
        queues: args.queues,
        out: None,
        threads: 2,
        connections: 1,
        tls: None,
    };
    let failed = |error: anyhow::Error| {
        CommandError::new(format!("{error:#}"), "repeat the command with -v")
    };
    let session = BenchSession::open(&target, true).await.map_err(failed)?;
    let full = QuickstartPhase::full_speed(args);
    let mut results = vec![full.execute(&session, args, quiet).await.map_err(failed)?];
    if !args.calm.is_zero() {
        results.push(
            QuickstartPhase::low_rate(args).execute(&session, args, quiet).await.map_err(failed)?,
        );
    }
    session.close().await.map_err(failed)?;
    print_results(&results)
}

/// One load on the topic, with its own consumer group.
struct QuickstartPhase {
    name: &'static str,
    load: LoadArgs,
    messages: u64,
    duration: Duration,
}

/// The result of a phase.
struct PhaseResult {
    name: &'static str,
    run: Arc<LoadRun>,
    sending_ns: u64,
    start_ns: u64,
}

impl QuickstartPhase {
    /// Sends as fast as acknowledgements arrive.
    fn full_speed(args: &QuickstartArgs) -> QuickstartPhase {
        QuickstartPhase {
            name: "full speed",
            load: load_of(args, SendRate::Max, args.batch),
            messages: args.count,
            duration: Duration::from_secs(24 * 3600),
        }
    }

    /// Sends slowly, to measure single messages without load.
    fn low_rate(args: &QuickstartArgs) -> QuickstartPhase {
        let messages = u128::from(CALM_RATE) * args.calm.as_millis() / 1000;
        QuickstartPhase {
            name: "1 000/s",
            load: load_of(args, SendRate::PerSecond(CALM_RATE), 1),
            messages: u64::try_from(messages).unwrap_or(u64::MAX),
            duration: args.calm,
        }
    }

    async fn execute(
        &self,
        session: &BenchSession,
        args: &QuickstartArgs,
        quiet: bool,
    ) -> anyhow::Result<PhaseResult> {
        let queues = session.queue_stats().await?;
        let producers = session.producers(&self.load).await?;
        let run = Arc::new(LoadRun::start(0, |id| DeliveryChecker::new(id, None)));
        for queue in &queues {
            run.checker().set_start_offset(&queue.queue.broker, queue.queue.id, queue.max_offset);
        }
        let record_bytes = args.size + RECORD_OVERHEAD_BYTES;
        let waiting = (CONSUMER_BUFFER_BYTES / u64::from(args.queues) / record_bytes)
            .max(BUFFERED_PER_QUEUE_MIN);
        let settings = PushSettings {
            group: format!("quickstart-{:x}", run.id),
            topic: TOPIC.to_owned(),
            from: ConsumeFrom::Last,
            concurrency: CONCURRENCY,
            max_buffered_per_queue: waiting as usize,
        };
        let consumer =
            start_push_consumer(session.client(0), &run, &settings, queues.len()).await?;
        let bar = ProgressDisplay::show(&run, self.messages, quiet);
        let start_ns = run.clock.now_ns();
        let warm_up = Duration::ZERO;
        let mut sending =
            LoadGenerator::new(&run, &producers, TOPIC, &self.load, self.messages, warm_up);
        sending.send_for(self.duration).await?;
        wait_for_acked_messages(&run).await;
        bar.finish().await;
        consumer.close(CLOSE_TIMEOUT).await?;
        let sending_ns = sending.measured_ns();
        Ok(PhaseResult { name: self.name, run, sending_ns, start_ns })
    }
}

fn load_of(args: &QuickstartArgs, rate: SendRate, batch: u32) -> LoadArgs {
    LoadArgs {
        rate,
        in_flight: args.in_flight,
        count: Some(args.count),
        duration: None,
        warmup: Some(Duration::ZERO),
        size: args.size as usize,
        batch,
        flush: match args.flush {
            FlushArg::Sync => FlushMode::Sync,
            FlushArg::Async => FlushMode::Async,
        },
        producers: 1,
    }
}

fn print_results(results: &[PhaseResult]) -> Result<(), CommandError> {
    let verdicts: Vec<CorrectnessReport> =
        results.iter().map(|phase| CorrectnessReport::from_run(&phase.run, true)).collect();
    let full = &results[0];
    let mut produced = full.run.send_recorder();
    let mut received = full.run.receive_recorder();
    let receiving_ns = full.run.progress().last_arrival_ns.saturating_sub(full.start_ns);
    let sent = TrafficStats::from_recorder(&mut produced, full.sending_ns);
    let arrived = TrafficStats::from_recorder(&mut received, receiving_ns);
    let mut text = rate_table(&[("produce", &sent), ("consume", &arrived)]);
    text.push('\n');
    drop((produced, received));

    let recorders: Vec<_> = results
        .iter()
        .map(|phase| (phase, phase.run.send_recorder(), phase.run.receive_recorder()))
        .collect();
    let mut rows = Vec::new();
    for (phase, produced, received) in &recorders {
        rows.push((format!("{}: produce response", phase.name), &produced.response_times));
        rows.push((format!("{}: end to end", phase.name), &received.response_times));
    }
    let rows: Vec<_> = rows.iter().map(|(name, latencies)| (name.as_str(), *latencies)).collect();
    text.push_str(&latency_table(&rows));
    text.push('\n');
    let marks = ['o', 'x', '.', '+'];
    let curves: Vec<PercentileCurve<'_>> = rows
        .iter()
        .zip(marks)
        .map(|((name, latencies), mark)| PercentileCurve { name, mark, latencies })
        .collect();
    text.push_str(&percentile_curves(&curves));
    text.push('\n');
    for (phase, verdict) in results.iter().zip(&verdicts) {
        for line in verdict.summary_lines() {
            text.push_str(&format!("{}: {line}\n", phase.name));
        }
    }
    output::print(&text)?;
    check_correctness(&verdicts)
}

fn check_correctness(verdicts: &[CorrectnessReport]) -> Result<(), CommandError> {
    let Some(verdict) = verdicts.iter().find(|verdict| !verdict.is_clean()) else { return Ok(()) };
    let what = if verdict.faults.is_clean() {
        format!("{} failed", output::count(verdict.failed, "send"))
    } else {
        format!("messages are wrong: {}", verdict.faults)
    };
    Err(CommandError::new(what, "repeat the command with -v, and report this with the text above"))
}

/// The progress bar. It is shown on a terminal only.
struct ProgressDisplay {
    bar: ProgressBar,
    task: tokio::task::JoinHandle<()>,
}

impl ProgressDisplay {
    fn show(run: &Arc<LoadRun>, count: u64, quiet: bool) -> ProgressDisplay {
        let bar = ProgressBar::with_draw_target(
            Some(count),
            if quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() },
        );
        let style = "{bar:40} {percent:>3} %  {msg}  {elapsed}";
        bar.set_style(
            ProgressStyle::with_template(style).expect("a constant template that parses"),
        );
        let shown = bar.clone();
        let run = Arc::clone(run);
        let task = tokio::spawn(async move {
            let mut every = tokio::time::interval(Duration::from_millis(100));
            loop {
                every.tick().await;
                let progress = run.progress();
                shown.set_position(progress.received);
                let acked = group_digits(progress.acknowledged);
                let received = group_digits(progress.received);
                shown.set_message(format!("{acked} acked, {received} received"));
            }
        });
        ProgressDisplay { bar, task }
    }

    async fn finish(self) {
        self.task.abort();
        // The only error is that the task was aborted.
        let _ = self.task.await;
        self.bar.finish_and_clear();
    }
}
