//! One process of an application: its `main`, its handler and its shutdown.
//!
//! It uses only the public API, checks nothing, and writes what it sees to standard error, which is
//! the journal. The test advances it by lines on standard input.

use crate::api::{Either, EitherClient, EitherDelivery, EitherProducer, open, wait};
use crate::canary::canary_group;
use crate::cluster::STALL_THRESHOLD;
use crate::consumers::{self, AppConsumer};
use crate::deployment::{Member, PoisonEffect};
use crate::journal::{AppEvent, FIRST_INSTANCE, HandlerOutcome, SECOND_INSTANCE, describe_error};
use crate::plan::{
    AppKind, AppPlan, AppThreadingModel, ExitMode, HandlerFault, HandlerSendMode,
    LISTENER_TIMEOUT_MS, PlantedLoss, SubscriptionRollout,
};
use futures_util::FutureExt;
use ringmq::{Compression, ConsumeFrom, ErrorKind, Filter, Message, Result, blocking};
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::runtime::Builder;

/// The environment variable that makes the test program an instance. Its value is an [`AppInstance`]
/// as JSON.
pub(crate) const INSTANCE_ENV_VAR: &str = "RINGMQ_APP_INSTANCE";
pub(crate) const DELIVERY_DELAY: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(100);
const OUTPUT_IDS_PER_INSTANCE: u64 = 1_000_000;
/// The handler call that has the plan's `mishap`, counted from 0.
const FAULTY_HANDLER_CALL_INDEX: u64 = 1;
/// A call that has hung for this long may outlast the 8 s that a rebalance waits.
const LINGERS_AFTER: Duration = Duration::from_secs(6);

#[derive(Serialize, Deserialize)]
pub(crate) struct AppInstance {
    pub(crate) plan: AppPlan,
    /// The name of the application, its input topic and its stable consumer group.
    pub(crate) name: String,
    pub(crate) index: usize,
    pub(crate) member: Member,
    /// The name server, or the gateway's port for its protocol.
    pub(crate) address: String,
    /// Every call fails while this file exists.
    pub(crate) outage_file: PathBuf,
    #[serde(skip)]
    pub(crate) state: InstanceState,
}

#[derive(Default)]
pub(crate) struct InstanceState {
    stage: AtomicU64,
    handler_calls: AtomicU64,
    enqueued_sends: Mutex<Vec<(u64, EitherDelivery)>>,
}

#[derive(Clone, Copy)]
pub(crate) enum InstanceStage {
    /// The fault, if any, has begun.
    Working = 1,
    Stopping = 2,
}

/// Journals the end of a call, also if its future is dropped.
struct HandlerCallGuard<'a> {
    instance: &'a AppInstance,
    message_numbers: &'a [u64],
    outcome: HandlerOutcome,
}

impl Drop for HandlerCallGuard<'_> {
    fn drop(&mut self) {
        self.instance.record(AppEvent::Ended(self.message_numbers.to_vec(), self.outcome));
    }
}

pub(crate) fn main(json: &str) -> ! {
    let instance: &AppInstance = Box::leak(serde_json::from_str(json).unwrap());
    // A frozen process would not notice the end of its input.
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).unwrap();
    std::panic::set_hook(Box::new(|panic| instance.record(AppEvent::Panicked(panic.to_string()))));
    if let Ok(filter) = std::env::var("RINGMQ_APP_LOG") {
        let log = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false);
        log.with_writer(std::io::stderr).init();
    }
    std::thread::spawn(|| {
        for line in std::io::stdin().lines() {
            instance.state.stage.store(line.unwrap().parse().unwrap(), Ordering::Relaxed);
        }
        std::process::exit(1);
    });
    std::thread::spawn(|| instance.journal_host_stalls());
    let run_on =
        |builder: &mut Builder| builder.enable_all().build().unwrap().block_on(instance.run());
    instance.ok_or_journal_error(match instance.plan.api {
        AppThreadingModel::TwoThreads => run_on(Builder::new_multi_thread().worker_threads(2)),
        AppThreadingModel::CurrentThread => run_on(&mut Builder::new_current_thread()),
        AppThreadingModel::Blocking => instance.run().now_or_never().unwrap(),
    });
    std::process::exit(0)
}

pub(crate) fn output_topic(application: &str) -> String {
    format!("{application}-output")
}

/// The instance that has sent this output.
pub(crate) fn output_sender(id: u64) -> usize {
    (id / OUTPUT_IDS_PER_INSTANCE) as usize
}

/// The topic that a rollout adds or drops.
pub(crate) fn second_topic(application: &str) -> String {
    format!("{application}-second")
}

/// A message whose body begins with `number`.
pub(crate) fn numbered_message(
    topic: &str,
    number: u64,
    bytes: usize,
    group: Option<u64>,
) -> Message {
    let mut body = vec![0; bytes];
    body[..8].copy_from_slice(&number.to_le_bytes());
    let message = Message::new(topic, body);
    match group {
        Some(group) => message.group(group.to_string()),
        None => message,
    }
}

pub(crate) fn message_number(record: &ringmq::Record) -> u64 {
    u64::from_le_bytes(*record.body().first_chunk().unwrap())
}

/// Drops `future` if it is still pending after `polls` polls.
pub(crate) async fn cancel_after_polls<T>(
    polls: Option<u64>,
    future: impl Future<Output = T>,
) -> Option<T> {
    let mut future = std::pin::pin!(future);
    let mut left = polls.unwrap_or(u64::MAX);
    std::future::poll_fn(|context| {
        left -= 1;
        match future.as_mut().poll(context) {
            Poll::Pending if left == 0 => Poll::Ready(None),
            polled => polled.map(Some),
        }
    })
    .await
}

impl AppInstance {
    pub(crate) fn client_name(&self) -> String {
        format!("{}-{}", self.name, self.index)
    }

    pub(crate) fn group(&self) -> String {
        if self.member.is_canary { canary_group(&self.name) } else { self.name.clone() }
    }

    /// Tells a consumer's builder where a new group starts, unless the plan leaves that to the client.
    pub(crate) fn choose_start<B>(&self, builder: B, from: impl Fn(B, ConsumeFrom) -> B) -> B {
        match (self.plan.has_defaults, self.member.is_canary) {
            (false, _) => from(builder, ConsumeFrom::First),
            (true, false) => builder,
            // A canary must get its messages also if it starts at the last one.
            (true, true) => from(builder, ConsumeFrom::Last),
        }
    }

    /// Adds the subscriptions of this version to a consumer's builder.
    pub(crate) fn subscribe<B>(&self, mut builder: B, add: impl Fn(B, &str, Filter) -> B) -> B {
        let tags = match (self.plan.rollout, self.index) {
            _ if self.plan.canary.is_some_and(|it| it.second_topic.is_some()) => {
                let tags = self.member.filter.tags();
                builder = add(builder, &second_topic(&self.name), Filter::tags(tags));
                tags
            }
            _ if self.plan.deployment.is_some() => self.member.filter.tags(),
            (SubscriptionRollout::AddTopic, SECOND_INSTANCE)
            | (SubscriptionRollout::DropTopic, FIRST_INSTANCE) => {
                builder = add(builder, &second_topic(&self.name), Filter::all());
                "*"
            }
            (
                SubscriptionRollout::None
                | SubscriptionRollout::AddTopic
                | SubscriptionRollout::DropTopic,
                _,
            ) => "*",
            (SubscriptionRollout::AddTag | SubscriptionRollout::ReplaceTag, SECOND_INSTANCE) => {
                "both || new"
            }
            (SubscriptionRollout::DropTag | SubscriptionRollout::ReplaceTag, FIRST_INSTANCE) => {
                "both || old"
            }
            _ => "both",
        };
        add(builder, &self.name, Filter::tags(tags))
    }

    /// How long a consumer that pops lets a failed message wait: the shortest time that the group
    /// allows.
    pub(crate) fn backoff(&self) -> Duration {
        Duration::from_secs(if self.plan.has_defaults { 10 } else { 1 })
    }

    /// Whether the call with this message hangs.
    pub(crate) fn hangs_at(&self, number: u64) -> bool {
        self.member.poison.is_some_and(|it| it.number == number && it.effect == PoisonEffect::Hangs)
    }

    pub(crate) fn close_timeout(&self) -> Duration {
        Duration::from_millis(self.plan.limit_ms)
    }

    pub(crate) fn record(&self, event: AppEvent) {
        event.append(self.index, std::io::stderr());
    }

    /// Returns the value, or journals the error.
    pub(crate) fn ok_or_journal_error<T>(&self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.record(AppEvent::Failed(describe_error(&error)))).ok()
    }

    pub(crate) fn has_reached(&self, stage: InstanceStage) -> bool {
        self.state.stage.load(Ordering::Relaxed) >= stage as u64
    }

    pub(crate) async fn wait_for_stage(&self, stage: InstanceStage) {
        while !self.has_reached(stage) {
            self.sleep(TICK).await;
        }
    }

    pub(crate) async fn sleep(&self, time: Duration) {
        match self.plan.api {
            AppThreadingModel::Blocking => std::thread::sleep(time),
            _ => tokio::time::sleep(time).await,
        }
    }

    fn journal_host_stalls(&self) {
        let mut last = Instant::now();
        loop {
            std::thread::sleep(STALL_THRESHOLD / 2);
            if std::mem::replace(&mut last, Instant::now()).elapsed() > STALL_THRESHOLD {
                self.record(AppEvent::Stalled);
            }
        }
    }

    async fn run(&'static self) -> Result<()> {
        if self.plan.kind == AppKind::Http {
            crate::http::run(self).await;
            return Ok(());
        }
        let builder = match self.plan.api {
            AppThreadingModel::Blocking => Either::Blocking(
                blocking::Client::builder(&self.address).drop_timeout(self.close_timeout()),
            ),
            _ => Either::Async(ringmq::Client::builder(&self.address)),
        };
        let client = open!(builder, |it| it.name(self.client_name()).connect())?;
        let producer =
            open!(&client, |it| it.producer(&self.name).compression(Compression::None).build())?;
        let consumer = loop {
            // An instance that starts during a fault tries again, as its supervisor would.
            match self.ok_or_journal_error(consumers::run(self, &client, &producer).await) {
                Some(consumer) => break consumer,
                None if self.plan.deployment.is_some()
                    && self.has_reached(InstanceStage::Stopping) =>
                {
                    break AppConsumer::None;
                }
                None => self.sleep(5 * TICK).await,
            }
        };
        self.wait_for_stage(InstanceStage::Stopping).await;
        self.record(AppEvent::Closing);
        let closed = match self.plan.ending {
            ExitMode::Close => self.close(consumer, &producer, &client).await,
            ExitMode::Shutdown => wait!(&client, |it| it.shutdown(self.close_timeout())),
            ExitMode::Drop | ExitMode::Kill => return Ok(()),
        };
        self.record(AppEvent::Closed(closed.map_err(|error| describe_error(&error))));
        self.await_enqueued_sends().await;
        Ok(())
    }

    async fn await_enqueued_sends(&self) {
        let deliveries = std::mem::take(&mut *self.state.enqueued_sends.lock().unwrap());
        for (id, delivery) in deliveries {
            let sent = match delivery {
                Either::Async(it) => it.await,
                Either::Blocking(it) => it.wait(),
            };
            self.record(
                sent.map_or_else(|error| AppEvent::send_failed(id, &error), |_| AppEvent::Sent(id)),
            );
        }
    }

    async fn close(
        &self,
        consumer: AppConsumer,
        producer: &EitherProducer,
        client: &EitherClient,
    ) -> Result<()> {
        let mut closed = Ok(());
        let closing = async {
            closed = consumer.close(self.close_timeout()).await;
            let flushed = wait!(producer, |it| it.close(self.close_timeout()));
            closed = closed.clone().and(flushed);
        };
        cancel_after_polls(self.plan.cancel_at, closing).await;
        closed.and(wait!(client, |it| it.shutdown(self.close_timeout())))
    }

    /// The application's work for one message or batch.
    pub(crate) async fn handle(
        &self,
        producer: &EitherProducer,
        numbers: &[u64],
    ) -> Result<(), String> {
        self.handle_with(Some(producer), numbers).await
    }

    /// Like `handle`, also for an instance that has no producer.
    pub(crate) async fn handle_with(
        &self,
        producer: Option<&EitherProducer>,
        numbers: &[u64],
    ) -> Result<(), String> {
        if self.plan.planted == Some(PlantedLoss::Input) && numbers == [0] {
            return Ok(());
        }
        self.record(AppEvent::Began(numbers.to_vec()));
        let mut call = HandlerCallGuard {
            instance: self,
            message_numbers: numbers,
            outcome: HandlerOutcome::Cancelled,
        };
        let count = self.state.handler_calls.fetch_add(1, Ordering::Relaxed);
        let mishap =
            if count == FAULTY_HANDLER_CALL_INDEX { self.plan.mishap } else { HandlerFault::None };
        if matches!(mishap, HandlerFault::Lingers | HandlerFault::TimesOut) {
            self.record(AppEvent::Lingers(numbers.to_vec()));
        }
        let time = Duration::from_millis(match mishap {
            HandlerFault::Lingers => self.plan.session_ms + 4000,
            HandlerFault::TimesOut => 2 * LISTENER_TIMEOUT_MS,
            _ => self.plan.work_ms,
        });
        if self.plan.blocks || time.is_zero() {
            std::thread::sleep(time);
        } else {
            tokio::time::sleep(time).await;
        }
        let poison = self.member.poison.filter(|it| numbers.contains(&it.number));
        if let Some(poison) = poison {
            self.suffer(poison.effect, numbers).await?;
        }
        let is_failing = matches!(mishap, HandlerFault::Fails | HandlerFault::Panics)
            || poison.is_some()
            || self.plan.kind != AppKind::Sender && self.outage_file.exists();
        let id = self.index as u64 * OUTPUT_IDS_PER_INSTANCE + count;
        let result = match producer {
            _ if is_failing => Err("as planned".to_owned()),
            None => Ok(()),
            Some(producer) => self.send_output(producer, id).await.map_err(|error| {
                self.record(AppEvent::send_failed(id, &error));
                error.to_string()
            }),
        };
        call.outcome =
            if result.is_ok() { HandlerOutcome::Processed } else { HandlerOutcome::Failed };
        if mishap == HandlerFault::Panics {
            // This bypasses the hook, which reports the panics that are not planned.
            std::panic::resume_unwind(Box::new("as planned"));
        }
        result
    }

    /// Ends the process, or hangs. The error is that of a call that the application has abandoned.
    async fn suffer(&self, effect: PoisonEffect, numbers: &[u64]) -> Result<(), String> {
        match effect {
            PoisonEffect::Fails => return Ok(()),
            PoisonEffect::Kills => {
                self.record(AppEvent::Crashing);
                kill_process(getpid(), Signal::KILL).unwrap();
            }
            PoisonEffect::Hangs if self.plan.kind.is_push() => {
                self.sleep(LINGERS_AFTER).await;
                self.record(AppEvent::Lingers(numbers.to_vec()));
                std::future::pending::<()>().await;
            }
            PoisonEffect::Hangs => self.wait_for_stage(InstanceStage::Stopping).await,
        }
        Err("abandoned".to_owned())
    }

    async fn send_output(&self, producer: &EitherProducer, id: u64) -> Result<()> {
        let plan = &self.plan;
        let group = plan.message_group(id).filter(|_| plan.has_output_groups());
        let message = numbered_message(&output_topic(&self.name), id, plan.output_bytes, group);
        match plan.output {
            HandlerSendMode::None => {}
            HandlerSendMode::Send if plan.planted == Some(PlantedLoss::Output) && id == 0 => {
                self.record(AppEvent::Sent(id))
            }
            HandlerSendMode::Send => {
                let _receipt = wait!(producer, |it| it.send(message))?;
                self.record(AppEvent::Sent(id));
            }
            HandlerSendMode::Enqueue | HandlerSendMode::Forget => {
                let enqueued = open!(producer, |it| it.enqueue(message));
                // The message group stays stopped until its failed delivery is awaited.
                if enqueued.as_ref().is_err_and(|it| it.kind() == ErrorKind::EarlierSendFailed) {
                    self.await_enqueued_sends().await;
                }
                let delivery = enqueued?;
                self.record(AppEvent::Enqueued(id));
                if plan.output == HandlerSendMode::Enqueue {
                    self.state.enqueued_sends.lock().unwrap().push((id, delivery));
                }
            }
            HandlerSendMode::Recall => {
                let receipt = wait!(producer, |it| it.send(message.deliver_after(DELIVERY_DELAY)))?;
                if let Some(handle) = receipt.recall_handle()
                    && self.ok_or_journal_error(wait!(producer, |it| it.recall(&handle))).is_some()
                {
                    self.record(AppEvent::Recalled(id));
                }
            }
        }
        Ok(())
    }
}
