//! The ways in which a test uses a cluster: clients, the command line and numbered messages.

use crate::cli::CliCommand;
use crate::cluster::Cluster;
use crate::messages::{pull_topic, wait_for_brokers};
use crate::numbered::{self, NumberedMessages};
use crate::runtime::{BoxedFuture, TestRuntime};
use crate::users::ADMINISTRATOR;
use crate::wait::{WAIT_TIMEOUT, eventually_ok, until_ok};
use ringmq::{Client, ClientBuilder, Record, TopicSpec};
use std::pin::Pin;
use std::sync::atomic::Ordering;

type ClientTask<'a> = Box<dyn FnOnce(Client) -> Pin<Box<dyn Future<Output = ()> + 'a>> + 'a>;

impl Cluster {
    /// The runtime of the cluster's clients and proxies.
    pub fn runtime(&self) -> &TestRuntime {
        self.runtime.get_or_init(TestRuntime::new)
    }

    /// Runs a future to its end. It must not be called from async code.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime().block_on(work)
    }

    /// Like [`Cluster::block_on`], on another thread, so that an async test can start a cluster.
    fn block_beside<T: Send>(&self, work: impl AsyncFnOnce() -> T + Send) -> T {
        let done = std::thread::scope(|scope| scope.spawn(|| self.block_on(work())).join());
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// A client's settings: it trusts the cluster's certificates, and has the cluster key.
    pub fn client_builder(&self) -> ClientBuilder {
        let tls = self.certificates.as_ref().map(|it| it.client_tls());
        let builder = Client::builder(self.namesrv()).tls(tls);
        match &self.cluster_key {
            // A login derives a key, which takes seconds in a debug build on a busy machine.
            Some(key) => builder
                .credentials(ringmq_access::SERVER_USER, &**key)
                .connect_timeout(WAIT_TIMEOUT),
            None => builder,
        }
    }

    /// Connects a new client, whether brokers are registered or not.
    pub fn connect(&self) -> BoxedFuture<Client> {
        let builder = self.client_builder();
        Box::pin(async move {
            let deadline = crate::wait::WaitDeadline::after(WAIT_TIMEOUT, "a name server responds");
            loop {
                match builder.clone().connect().await {
                    Ok(client) => return client,
                    Err(error) => deadline.back_off(&error).await,
                }
            }
        })
    }

    /// Connects a new client, and waits until the running brokers are registered.
    pub fn new_client(&self) -> BoxedFuture<Client> {
        let connecting = self.connect();
        let count = self.brokers().filter(|it| it.is_started()).count();
        Box::pin(async move {
            let client = connecting.await;
            wait_for_brokers(&client, count).await;
            client
        })
    }

    /// Runs `work` with a [new client](Cluster::new_client), and shuts that down afterwards.
    pub fn run<T>(&self, work: impl AsyncFnOnce(Client) -> T) -> T {
        let mut done = None;
        let slot = &mut done;
        self.run_boxed(Box::new(move |client| {
            Box::pin(async move { *slot = Some(work(client).await) })
        }));
        done.expect("the work has ended")
    }

    /// The part of [`Cluster::run`] that is compiled once, and not for each test.
    fn run_boxed(&self, work: ClientTask<'_>) {
        self.block_on(async {
            let client = self.new_client().await;
            work(client.clone()).await;
            client.shutdown(WAIT_TIMEOUT).await.expect("everything is closed");
        });
    }

    /// A client that connects at its first use, and lives as long as the cluster.
    pub fn client(&self) -> &Client {
        self.client.get_or_init(|| self.block_beside(async || self.connect().await))
    }

    /// Runs `work` with [the cluster's client](Cluster::client). What it creates stays open.
    pub fn with_client<T>(&self, work: impl AsyncFnOnce(&Client) -> T) -> T {
        self.block_on(work(self.client()))
    }

    /// Runs `work` with a client that leaves no connection behind, also in an async test.
    pub(crate) fn with_brief_client(&self, work: impl AsyncFnOnce(&Client) + Send) {
        self.block_beside(async || {
            let client = self.connect().await;
            work(&client).await;
            client.shutdown(WAIT_TIMEOUT).await.expect("everything is closed");
        });
    }

    /// Waits until the name servers list as many brokers as run: no fewer, and no more.
    pub fn wait_for_registrations(&self) {
        let count = self.brokers().filter(|it| it.is_started()).count();
        self.with_brief_client(async |client| {
            until_ok("the running brokers are listed", async || {
                match client.admin().brokers().await {
                    Ok(brokers) if brokers.len() == count => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .await;
        });
    }

    /// A command of `ringmq`, whose arguments are separated by spaces. It runs as the
    /// administrator, if that was created.
    pub fn cli(&self, line: &str) -> CliCommand {
        let has_administrator = self.has_administrator.load(Ordering::Relaxed);
        if has_administrator { self.cli_as(ADMINISTRATOR, line) } else { self.anonymous_cli(line) }
    }

    /// A command of `ringmq` without a user.
    pub fn anonymous_cli(&self, line: &str) -> CliCommand {
        let command = CliCommand::new(line).namesrv(self.namesrv());
        match &self.certificates {
            Some(certificates) => command.global_flag("--tls-ca", certificates.path("ca.pem")),
            None => command,
        }
    }

    /// Waits until the JSON of `ringmq doctor` has this text, or until it lacks it.
    pub fn wait_for_finding(&self, text: &str, is_expected: bool) {
        eventually_ok(text, || {
            let found = self.cli("doctor -o json").output().stdout;
            if found.contains(text) == is_expected { Ok(()) } else { Err(found) }
        });
    }

    /// Creates a topic.
    pub fn create_topic(&self, spec: TopicSpec) {
        self.with_brief_client(async |client| {
            let create = async || client.admin().create_topic(spec.clone()).await;
            until_ok("the topic is created", create).await;
        });
    }

    /// Sends `count` messages, and returns when all are acknowledged. No two messages of a cluster
    /// have the same number.
    pub fn send_numbered(&self, topic: &str, count: u64) -> NumberedMessages {
        let first = self.next_number.fetch_add(count, Ordering::Relaxed);
        let sent = NumberedMessages { topic: topic.to_owned(), numbers: first..first + count };
        self.with_client(async |client| {
            // An idempotent producer repeats nothing, so each duplicate is the broker's.
            let builder = || client.producer("numbered").topic(topic).idempotent(true);
            let producer = until_ok("the topic has a route", async || {
                builder().timeout(WAIT_TIMEOUT).build().await
            })
            .await;
            for message in sent.messages() {
                drop(producer.enqueue(message).await.expect("the producer takes the message"));
            }
            producer.close(WAIT_TIMEOUT).await.expect("all messages are acknowledged");
        });
        sent
    }

    /// All messages of a topic, queue by queue.
    pub fn pull_topic(&self, topic: &str) -> ringmq::Result<Vec<Record>> {
        self.with_client(async |client| pull_topic(client, topic).await)
    }

    /// Waits until the topic has each of these messages once and in order. Otherwise it panics with
    /// the numbers that are lost, repeated or out of order.
    pub fn assert_stored(&self, sent: &NumberedMessages) {
        let findings = eventually_ok("all messages are stored", || {
            let records = self.pull_topic(&sent.topic).map_err(|error| error.to_string())?;
            let findings = sent.check(records.iter().filter_map(numbered::number_of));
            // A message becomes visible a moment after an ASYNC acknowledgement, or after a failover.
            if findings.lost.is_empty() { Ok(findings) } else { Err(findings.to_string()) }
        });
        assert!(findings.is_clean(), "{}: {findings}", sent.topic);
    }
}
