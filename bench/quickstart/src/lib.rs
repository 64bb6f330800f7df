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
use ringmq_load::args::{FlushMode, Load, Rate, Target};
use ringmq_load::check::Checker;
use ringmq_load::environment::Environment;
use ringmq_load::plot::{Curve, percentile_curves};
use ringmq_load::receive::{PushSettings, drain, push};
use ringmq_load::report::{Correctness, Figures, latency_table, rate_table};
use ringmq_load::run::Run;
use ringmq_load::sending::Sending;
use ringmq_load::session::Session;
use ringmq_load::text::grouped;
use ringmq_terminal::failure::Failure;
use ringmq_terminal::interrupt::Interrupt;
use ringmq_terminal::options::{Flush, Quickstart};
use ringmq_terminal::output;
use tempfile::TempDir;

use crate::servers::{ServerSettings, Servers, joined};

/// Number of listener calls at a time; each is short.
const CONCURRENCY: usize = 64;
/// Bytes of messages that may wait in the consumer.
const WAITING_BYTES: u64 = 80 << 20;
/// Bytes that a message takes in the log beside its body, and bytes that the broker prepares ahead.
const EXTRA_BYTES: u64 = 256;
const AHEAD_BYTES: u64 = 1 << 30;
/// The broker refuses writes when less than this share of the disk is free (its default).
const RESERVE_PERCENT: u64 = 5;
/// Messages per second of the calm phase.
const CALM_RATE: u64 = 1_000;
/// This many messages of a queue may wait in the consumer, however large they are.
const WAITING_MIN: u64 = 16;
/// Time limit for the consumer to leave its group.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);
const TOPIC: &str = "quickstart";

/// Runs the quickstart, and prints its results. `quiet` leaves out progress.
pub fn run(args: &Quickstart, quiet: bool) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| Failure::new(error.to_string(), "raise the limit of processes"))?;
    runtime.block_on(async {
        let mut interrupt = Interrupt::listen()?;
        let directory = temporary_directory(args)?;
        let begun = Instant::now();
        let settings = server_settings(args, directory.path());
        // An interrupt waits for the start, which is short: servers that run must be stopped.
        let started = tokio::task::spawn_blocking(move || Servers::start(&settings)).await;
        let servers = joined(started)?;
        introduce(args, quiet, &servers, &directory, begun.elapsed())?;
        let result = tokio::select! {
            result = measure(args, quiet, &servers) => result,
            () = interrupt.wait() => Err(Failure::new("interrupted", "")),
        };
        let stopped = joined(tokio::task::spawn_blocking(move || servers.stop()).await);
        let path = directory.path().to_owned();
        directory.close().map_err(|error| {
            let message = format!("cannot remove {}: {error}", path.display());
            Failure::new(message, "remove it by hand")
        })?;
        result.and(stopped)
    })
}

fn server_settings(args: &Quickstart, directory: &Path) -> ServerSettings {
    ServerSettings {
        data: directory.join("broker"),
        listen: Ipv4Addr::LOCALHOST.into(),
        insecure: false,
        advertise: None,
        namesrv_port: 0,
        broker_port: 0,
        http_port: None,
        shards: args.shards,
        runtime: args.runtime,
        flush_sync: args.flush == Flush::Sync,
        // The consumer reads during the sends, so a larger cache would only cost CPU and memory.
        grows_cache: false,
    }
}

/// Creates a directory on a real disk: in /var/tmp or here if the system's temporary one is in
/// memory.
fn temporary_directory(args: &Quickstart) -> Result<TempDir, Failure> {
    let in_memory = |path: &Path| Environment::read(path).disk_filesystem == "tmpfs";
    let candidates = [std::env::temp_dir(), PathBuf::from("/var/tmp"), PathBuf::from(".")];
    let parent = args.dir.clone().unwrap_or_else(|| {
        let on_disk = candidates.iter().find(|path| path.is_dir() && !in_memory(path));
        on_disk.unwrap_or(&candidates[0]).clone()
    });
    check_room(args, &parent)?;
    tempfile::Builder::new().prefix("ringmq-quickstart-").tempdir_in(&parent).map_err(|error| {
        let message = format!("cannot create a directory in {}: {error}", parent.display());
        Failure::new(message, "choose another directory with --dir")
    })
}

fn check_room(args: &Quickstart, parent: &Path) -> Result<(), Failure> {
    // If the free space is not known, the broker's own watermark applies.
    let Ok(disk) = rustix::fs::statvfs(parent) else { return Ok(()) };
    let reserve = disk.f_blocks * disk.f_frsize / 100 * RESERVE_PERCENT;
    let free = (disk.f_bavail * disk.f_frsize).saturating_sub(reserve);
    let needed = args.count.saturating_mul(args.size + EXTRA_BYTES).saturating_add(AHEAD_BYTES);
    if needed <= free {
        return Ok(());
    }
    Err(Failure::new(
        format!(
            "{} has {} of free space, and {} messages of {} need about {}",
            parent.display(),
            output::bytes(free),
            grouped(args.count),
            output::bytes(args.size),
            output::bytes(needed)
        ),
        "choose another disk with --dir, or fewer messages with --count",
    ))
}

fn introduce(
    args: &Quickstart,
    quiet: bool,
    servers: &Servers,
    directory: &TempDir,
    took: Duration,
) -> Result<(), Failure> {
    if quiet {
        return Ok(());
    }
    let durability = match args.flush {
        Flush::Sync => "acknowledged when it survives power loss (SYNC flush)",
        Flush::Async => "acknowledged before it is flushed to disk (ASYNC flush)",
    };
    let environment = Environment::read(directory.path());
    eprintln!(
        "Started a name server ({}) and a broker ({}, {}, runtime {}) in {} ms.\n\
         {}; data in {}.\n\
         Sending {} {} of {} to {}, each {durability},\n\
         while a consumer group receives and checks them.\n",
        servers.namesrv_address(),
        servers.broker_address(),
        output::count(servers.shards().into(), "shard"),
        servers.runtime(),
        took.as_millis(),
        environment.summary(),
        directory.path().display(),
        grouped(args.count),
        if args.count == 1 { "message" } else { "messages" },
        output::bytes(args.size),
        output::count(args.queues.into(), "queue"),
    );
    if !environment.optimised {
        eprintln!("This is a debug build. A build with --release is several times faster.\n");
    }
    Ok(())
}

async fn measure(args: &Quickstart, quiet: bool, servers: &Servers) -> Result<(), Failure> {
    let target = Target {
        namesrv: servers.namesrv_address().to_string(),
        topic: Some(TOPIC.to_owned()),
        queues: args.queues,
        out: None,
        threads: 2,
        connections: 1,
        tls: None,
    };
    let failed =
        |error: anyhow::Error| Failure::new(format!("{error:#}"), "repeat the command with -v");
    let session = Session::open(&target, true).await.map_err(failed)?;
    let full = Phase::full_speed(args);
    let mut ends = vec![full.play(&session, args, quiet).await.map_err(failed)?];
    if !args.calm.is_zero() {
        ends.push(Phase::calm(args).play(&session, args, quiet).await.map_err(failed)?);
    }
    session.close().await.map_err(failed)?;
    conclude(&ends)
}

/// One load on the topic, with its own consumer group.
struct Phase {
    name: &'static str,
    load: Load,
    messages: u64,
    duration: Duration,
}

/// The result of a phase.
struct Ended {
    name: &'static str,
    run: Arc<Run>,
    sending_ns: u64,
    start_ns: u64,
}

impl Phase {
    /// Sends as fast as acknowledgements arrive.
    fn full_speed(args: &Quickstart) -> Phase {
        Phase {
            name: "full speed",
            load: load_of(args, Rate::Max, args.batch),
            messages: args.count,
            duration: Duration::from_secs(24 * 3600),
        }
    }

    /// Sends slowly, to measure single messages without load.
    fn calm(args: &Quickstart) -> Phase {
        let messages = u128::from(CALM_RATE) * args.calm.as_millis() / 1000;
        Phase {
            name: "1 000/s",
            load: load_of(args, Rate::PerSecond(CALM_RATE), 1),
            messages: u64::try_from(messages).unwrap_or(u64::MAX),
            duration: args.calm,
        }
    }

    async fn play(
        &self,
        session: &Session,
        args: &Quickstart,
        quiet: bool,
    ) -> anyhow::Result<Ended> {
        let queues = session.queues().await?;
        let producers = session.producers(&self.load).await?;
        let run = Arc::new(Run::start(0, |id| Checker::new(id, None)));
        for queue in &queues {
            run.checker().starts_at(&queue.queue.broker, queue.queue.id, queue.max_offset);
        }
        let record_bytes = args.size + EXTRA_BYTES;
        let waiting = (WAITING_BYTES / u64::from(args.queues) / record_bytes).max(WAITING_MIN);
        let settings = PushSettings {
            group: format!("quickstart-{:x}", run.id),
            topic: TOPIC.to_owned(),
            from: ConsumeFrom::Last,
            concurrency: CONCURRENCY,
            waiting: waiting as usize,
        };
        let consumer = push(session.client(0), &run, &settings, queues.len()).await?;
        let bar = Bar::show(&run, self.messages, quiet);
        let start_ns = run.clock.now_ns();
        let warm_up = Duration::ZERO;
        let mut sending = Sending::new(&run, &producers, TOPIC, &self.load, self.messages, warm_up);
        sending.slice(self.duration).await?;
        drain(&run).await;
        bar.finish().await;
        consumer.close(CLOSE_LIMIT).await?;
        let sending_ns = sending.measured_ns();
        Ok(Ended { name: self.name, run, sending_ns, start_ns })
    }
}

fn load_of(args: &Quickstart, rate: Rate, batch: u32) -> Load {
    Load {
        rate,
        in_flight: args.in_flight,
        count: Some(args.count),
        duration: None,
        warmup: Some(Duration::ZERO),
        size: args.size as usize,
        batch,
        flush: match args.flush {
            Flush::Sync => FlushMode::Sync,
            Flush::Async => FlushMode::Async,
        },
        producers: 1,
    }
}

fn conclude(ends: &[Ended]) -> Result<(), Failure> {
    let verdicts: Vec<Correctness> =
        ends.iter().map(|ended| Correctness::of(&ended.run, true)).collect();
    let full = &ends[0];
    let (mut produced, mut received) = (full.run.produced(), full.run.received());
    let receiving_ns = full.run.progress().last_arrival_ns.saturating_sub(full.start_ns);
    let sent = Figures::of(&mut produced, full.sending_ns);
    let arrived = Figures::of(&mut received, receiving_ns);
    let mut text = rate_table(&[("produce", &sent), ("consume", &arrived)]);
    text.push('\n');
    drop((produced, received));

    let recorders: Vec<_> =
        ends.iter().map(|ended| (ended, ended.run.produced(), ended.run.received())).collect();
    let mut rows = Vec::new();
    for (ended, produced, received) in &recorders {
        rows.push((format!("{}: produce response", ended.name), &produced.response));
        rows.push((format!("{}: end to end", ended.name), &received.response));
    }
    let rows: Vec<_> = rows.iter().map(|(name, latencies)| (name.as_str(), *latencies)).collect();
    text.push_str(&latency_table(&rows));
    text.push('\n');
    let marks = ['o', 'x', '.', '+'];
    let curves: Vec<Curve<'_>> = rows
        .iter()
        .zip(marks)
        .map(|((name, latencies), mark)| Curve { name, mark, latencies })
        .collect();
    text.push_str(&percentile_curves(&curves));
    text.push('\n');
    for (ended, verdict) in ends.iter().zip(&verdicts) {
        for line in verdict.lines() {
            text.push_str(&format!("{}: {line}\n", ended.name));
        }
    }
    output::print(&text)?;
    judge(&verdicts)
}

fn judge(verdicts: &[Correctness]) -> Result<(), Failure> {
    let Some(verdict) = verdicts.iter().find(|verdict| !verdict.is_clean()) else { return Ok(()) };
    let what = if verdict.faults.is_clean() {
        format!("{} failed", output::count(verdict.failed, "send"))
    } else {
        format!("messages are wrong: {}", verdict.faults)
    };
    Err(Failure::new(what, "repeat the command with -v, and report this with the text above"))
}

/// The progress bar. It is shown on a terminal only.
struct Bar {
    bar: ProgressBar,
    task: tokio::task::JoinHandle<()>,
}

impl Bar {
    fn show(run: &Arc<Run>, count: u64, quiet: bool) -> Bar {
        let bar = ProgressBar::with_draw_target(
            Some(count),
            if quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() },
        );
        let style = "{bar:40} {percent:>3} %  {msg}  {elapsed}";
        bar.set_style(
            ProgressStyle::with_template(style).expect("a constant template that parses"),
        );
        let (shown, run) = (bar.clone(), Arc::clone(run));
        let task = tokio::spawn(async move {
            let mut every = tokio::time::interval(Duration::from_millis(100));
            loop {
                every.tick().await;
                let progress = run.progress();
                shown.set_position(progress.received);
                let (durable, received) =
                    (grouped(progress.acknowledged), grouped(progress.received));
                shown.set_message(format!("{durable} durable, {received} received"));
            }
        });
        Bar { bar, task }
    }

    async fn finish(self) {
        self.task.abort();
        // The only error is that the task was aborted.
        let _ = self.task.await;
        self.bar.finish_and_clear();
    }
}
