//! One process of an application: its `main`, its handler and its ending.
//!
//! It uses only the public API, judges nothing, and writes what it sees to standard error, which is
//! the journal. The test advances it by lines on standard input.

use crate::api::{Client, Delivery, Either, Producer, open, wait};
use crate::cluster::STALL;
use crate::consumers::{self, Consumer};
use crate::journal::{Event, FIRST, Outcome, SECOND, describe};
use crate::plan::{Api, Ending, Kind, LISTENER_TIMEOUT_MS, Mishap, Output, Plan, Rollout};
use futures_util::FutureExt;
use ringmq::{Compression, Filter, Message, Result, blocking};
use serde::{Deserialize, Serialize};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::runtime::Builder;

/// Makes the test program an instance. Its value is an [`Instance`] as JSON.
pub(crate) const VARIABLE: &str = "RINGMQ_APP_INSTANCE";
pub(crate) const DELAY: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(100);
/// The call that has the mishap, counted from 0.
const MISHAP_CALL: u64 = 1;

#[derive(Serialize, Deserialize)]
pub(crate) struct Instance {
    pub(crate) plan: Plan,
    /// Of the application, its consumer group and its input topic.
    pub(crate) name: String,
    pub(crate) index: usize,
    pub(crate) namesrv: String,
    #[serde(skip)]
    pub(crate) state: State,
}

#[derive(Default)]
pub(crate) struct State {
    stage: AtomicU64,
    calls: AtomicU64,
    deliveries: Mutex<Vec<(u64, Delivery)>>,
}

#[derive(Clone, Copy)]
pub(crate) enum Stage {
    /// The fault, if any, has begun.
    Working = 1,
    Stopping = 2,
}

/// Journals the end of a call, also if its future is dropped.
struct Call<'a> {
    instance: &'a Instance,
    numbers: &'a [u64],
    outcome: Outcome,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.instance.note(Event::Ended(self.numbers.to_vec(), self.outcome));
    }
}

pub(crate) fn main(json: &str) -> ! {
    let instance: &Instance = Box::leak(serde_json::from_str(json).unwrap());
    // A frozen process would not notice the end of its input.
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL)).unwrap();
    std::panic::set_hook(Box::new(|panic| instance.note(Event::Panicked(panic.to_string()))));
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
    std::thread::spawn(|| instance.report_stalls());
    let on = |builder: &mut Builder| builder.enable_all().build().unwrap().block_on(instance.run());
    instance.check(match instance.plan.api {
        Api::TwoThreads => on(Builder::new_multi_thread().worker_threads(2)),
        Api::CurrentThread => on(&mut Builder::new_current_thread()),
        Api::Blocking => instance.run().now_or_never().unwrap(),
    });
    std::process::exit(0)
}

pub(crate) fn output_topic(application: &str) -> String {
    format!("{application}-output")
}

/// The topic that a rollout adds or drops.
pub(crate) fn second_topic(application: &str) -> String {
    format!("{application}-second")
}

/// A message whose body begins with `number`.
pub(crate) fn numbered(topic: &str, number: u64, bytes: usize, group: Option<u64>) -> Message {
    let mut body = vec![0; bytes];
    body[..8].copy_from_slice(&number.to_le_bytes());
    let message = Message::new(topic, body);
    match group {
        Some(group) => message.group(group.to_string()),
        None => message,
    }
}

pub(crate) fn number_of(record: &ringmq::Record) -> u64 {
    u64::from_le_bytes(*record.body().first_chunk().unwrap())
}

/// Drops `future` if it is still pending after so many polls.
pub(crate) async fn cancelling<T>(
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

impl Instance {
    pub(crate) fn client_name(&self) -> String {
        format!("{}-{}", self.name, self.index)
    }

    /// Adds the subscriptions of this version to a consumer's builder.
    pub(crate) fn subscribe<B>(&self, mut builder: B, add: impl Fn(B, &str, Filter) -> B) -> B {
        let tags = match (self.plan.rollout, self.index) {
            (Rollout::AddTopic, SECOND) | (Rollout::DropTopic, FIRST) => {
                builder = add(builder, &second_topic(&self.name), Filter::all());
                "*"
            }
            (Rollout::None | Rollout::AddTopic | Rollout::DropTopic, _) => "*",
            (Rollout::AddTag | Rollout::ReplaceTag, SECOND) => "both || new",
            (Rollout::DropTag | Rollout::ReplaceTag, FIRST) => "both || old",
            _ => "both",
        };
        add(builder, &self.name, Filter::tags(tags))
    }

    pub(crate) fn limit(&self) -> Duration {
        Duration::from_millis(self.plan.limit_ms)
    }

    pub(crate) fn note(&self, event: Event) {
        event.append(self.index, std::io::stderr());
    }

    /// Journals an error.
    pub(crate) fn check<T>(&self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.note(Event::Failed(describe(&error)))).ok()
    }

    pub(crate) fn has_reached(&self, stage: Stage) -> bool {
        self.state.stage.load(Ordering::Relaxed) >= stage as u64
    }

    pub(crate) async fn reach(&self, stage: Stage) {
        while !self.has_reached(stage) {
            self.sleep(TICK).await;
        }
    }

    pub(crate) async fn sleep(&self, time: Duration) {
        match self.plan.api {
            Api::Blocking => std::thread::sleep(time),
            _ => tokio::time::sleep(time).await,
        }
    }

    fn report_stalls(&self) {
        let mut last = Instant::now();
        loop {
            std::thread::sleep(STALL / 2);
            if std::mem::replace(&mut last, Instant::now()).elapsed() > STALL {
                self.note(Event::Stalled);
            }
        }
    }

    async fn run(&'static self) -> Result<()> {
        let builder = match self.plan.api {
            Api::Blocking => Either::Blocking(
                blocking::Client::builder(&self.namesrv).drop_timeout(self.limit()),
            ),
            _ => Either::Async(ringmq::Client::builder(&self.namesrv)),
        };
        let client = open!(builder, |it| it.name(self.client_name()).connect())?;
        let producer =
            open!(&client, |it| it.producer(&self.name).compression(Compression::None).build())?;
        let consumer = loop {
            // An instance that starts during a fault tries again, as its supervisor would.
            match self.check(consumers::run(self, &client, &producer).await) {
                Some(consumer) => break consumer,
                None => self.sleep(5 * TICK).await,
            }
        };
        self.reach(Stage::Stopping).await;
        self.note(Event::Closing);
        let closed = match self.plan.ending {
            Ending::Close => self.close(consumer, &producer, &client).await,
            Ending::Shutdown => wait!(&client, |it| it.shutdown(self.limit())),
            Ending::Drop | Ending::Kill => return Ok(()),
        };
        self.note(Event::Closed(closed.map_err(|error| describe(&error))));
        let deliveries = std::mem::take(&mut *self.state.deliveries.lock().unwrap());
        for (id, delivery) in deliveries {
            let sent = match delivery {
                Either::Async(it) => it.await,
                Either::Blocking(it) => it.wait(),
            };
            self.note(
                sent.map_or_else(|error| Event::send_failed(id, &error), |_| Event::Sent(id)),
            );
        }
        Ok(())
    }

    async fn close(&self, consumer: Consumer, producer: &Producer, client: &Client) -> Result<()> {
        let mut closed = Ok(());
        let closing = async {
            closed = consumer.close(self.limit()).await;
            let flushed = wait!(producer, |it| it.close(self.limit()));
            closed = closed.clone().and(flushed);
        };
        cancelling(self.plan.cancel_at, closing).await;
        closed.and(wait!(client, |it| it.shutdown(self.limit())))
    }

    /// The application's work for one message or batch.
    pub(crate) async fn handle(&self, producer: &Producer, numbers: &[u64]) -> Result<(), String> {
        self.note(Event::Began(numbers.to_vec()));
        let mut call = Call { instance: self, numbers, outcome: Outcome::Cancelled };
        let count = self.state.calls.fetch_add(1, Ordering::Relaxed);
        let mishap = if count == MISHAP_CALL { self.plan.mishap } else { Mishap::None };
        let time = Duration::from_millis(match mishap {
            Mishap::Lingers => self.plan.session_ms + 4000,
            Mishap::TimesOut => 2 * LISTENER_TIMEOUT_MS,
            _ => self.plan.work_ms,
        });
        if self.plan.blocks || time.is_zero() {
            std::thread::sleep(time);
        } else {
            tokio::time::sleep(time).await;
        }
        let id = self.index as u64 * 1_000_000 + count;
        let result = match mishap {
            Mishap::Fails | Mishap::Panics => Err("as planned".to_owned()),
            _ => self.send(producer, id).await.map_err(|error| {
                self.note(Event::send_failed(id, &error));
                error.to_string()
            }),
        };
        call.outcome = if result.is_ok() { Outcome::Processed } else { Outcome::Failed };
        if mishap == Mishap::Panics {
            // This bypasses the hook, which reports the panics that are not planned.
            std::panic::resume_unwind(Box::new("as planned"));
        }
        result
    }

    async fn send(&self, producer: &Producer, id: u64) -> Result<()> {
        let plan = &self.plan;
        let is_ordered = plan.kind == Kind::Sender && plan.output != Output::Recall;
        let group = plan.message_group(id).filter(|_| is_ordered);
        let message = numbered(&output_topic(&self.name), id, plan.output_bytes, group);
        match plan.output {
            Output::None => {}
            Output::Send => {
                let _receipt = wait!(producer, |it| it.send(message))?;
                self.note(Event::Sent(id));
            }
            Output::Enqueue | Output::Forget => {
                let delivery = open!(producer, |it| it.enqueue(message))?;
                self.note(Event::Enqueued(id));
                if plan.output == Output::Enqueue {
                    self.state.deliveries.lock().unwrap().push((id, delivery));
                }
            }
            Output::Recall => {
                let receipt = wait!(producer, |it| it.send(message.deliver_after(DELAY)))?;
                if let Some(handle) = receipt.recall_handle()
                    && self.check(wait!(producer, |it| it.recall(&handle))).is_some()
                {
                    self.note(Event::Recalled(id));
                }
            }
        }
        Ok(())
    }
}
