//! Executes the requests of the benchmark `peers` with Iggy's Rust client. The arguments are the
//! address of the server and whether it is durable. Any error ends the process.

#[path = "../../benches/goals/rig/peers/load.rs"]
mod load;
#[expect(dead_code, reason = "it has the benchmark's half too")]
#[path = "../../src/goals/peers/protocol.rs"]
mod protocol;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use iggy::prelude::*;
use load::{QUEUES, TIMEOUT};
use protocol::{CALLERS, GeneratorRequest};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;

const POLL_MESSAGES: u32 = 1000;
/// After an empty poll. Iggy has no long polling, and polls without a pause take all CPUs.
const POLL_PAUSE: Duration = Duration::from_millis(1);

fn main() -> Result<()> {
    let argument = |number| std::env::args().nth(number).context("expected ADDRESS DURABLE");
    let runtime = load::runtime()?;
    let server = Arc::new(runtime.block_on(Server::connect(&argument(1)?, argument(2)?.parse()?))?);
    for line in std::io::stdin().lines() {
        let line = line?;
        let (name, request) =
            GeneratorRequest::parse(&line).with_context(|| format!("parsing {line:?}"))?;
        let topic = IggyTopic { server: Arc::clone(&server), id: name.try_into()? };
        println!("{}", runtime.block_on(load::execute(topic, request))?.to_line());
    }
    Ok(())
}

/// A connection has one request in flight, so each caller and each partition's reader has its own.
struct Server {
    idle_senders: Mutex<Vec<IggyClient>>,
    readers: Vec<IggyClient>,
    stream: Identifier,
    batches: AtomicU32,
    is_durable: bool,
}

impl Server {
    async fn connect(address: &str, is_durable: bool) -> Result<Server> {
        let mut clients = Vec::new();
        for _ in 0..CALLERS + u64::from(QUEUES) {
            let tcp = IggyClientBuilder::new().with_tcp().with_server_address(address.to_owned());
            let client = tcp.with_no_delay().build()?;
            client.connect().await?;
            client.login_user(DEFAULT_ROOT_USERNAME, DEFAULT_ROOT_PASSWORD).await?;
            clients.push(client);
        }
        let readers = clients.split_off(CALLERS as usize);
        let stream = readers[0].create_stream("peers").await?.id.try_into()?;
        Ok(Server { idle_senders: clients.into(), readers, stream, batches: 0.into(), is_durable })
    }
}

#[derive(Clone)]
struct IggyTopic {
    server: Arc<Server>,
    id: Identifier,
}

impl load::Topic for IggyTopic {
    type Consumer = Readers;

    async fn create(&self) -> Result<()> {
        let Server { readers, stream, is_durable, .. } = &*self.server;
        let options = TopicCreateOptions {
            partitions_count: Some(QUEUES),
            enforce_fsync: is_durable.then_some(true),
            // Otherwise it acknowledges up to 1024 messages before it writes them.
            messages_required_to_save: is_durable.then_some(1),
            ..TopicCreateOptions::default()
        };
        readers[0].create_topic(stream, &self.id.get_string_value()?, &options).await?;
        Ok(())
    }

    async fn stored(&self) -> Result<u64> {
        let topic = self.server.readers[0].get_topic(&self.server.stream, &self.id).await?;
        Ok(topic.context("the topic is missing")?.messages_count)
    }

    async fn publish(&self, body: Bytes, batch: u64) -> Result<()> {
        let Server { idle_senders, stream, batches, .. } = &*self.server;
        let messages = (0..batch).map(|_| IggyMessage::builder().payload(body.clone()).build());
        let mut messages = messages.collect::<Result<Vec<_>, _>>()?;
        let partition =
            Partitioning::partition_id(batches.fetch_add(1, Ordering::Relaxed) % QUEUES);
        let sender = idle_senders.lock().await.pop().context("more callers than connections")?;
        sender.send_messages(stream, &self.id, &partition, &mut messages).await?;
        idle_senders.lock().await.push(sender);
        Ok(())
    }

    async fn consumer(&self) -> Result<Readers> {
        let (sender, polled) = mpsc::channel(QUEUES as usize);
        let tasks = (0..QUEUES).map(|partition| self.clone().read(partition, sender.clone()));
        Ok(Readers { polled, tasks: tasks.collect() })
    }
}

type Polled = Result<PolledMessages, IggyError>;

impl IggyTopic {
    /// Polls a partition until the consumer is closed.
    async fn read(self, partition: u32, sender: mpsc::Sender<Polled>) {
        let reader = &self.server.readers[partition as usize];
        let stream = &self.server.stream;
        let consumer = Consumer::default();
        let mut from = PollingStrategy::offset(0);
        let partition = Some(partition);
        while !sender.is_closed() {
            let polled = reader
                .poll_messages(stream, &self.id, partition, &consumer, &from, POLL_MESSAGES, false)
                .await;
            match &polled {
                Ok(polled) if polled.messages.is_empty() => {
                    tokio::time::sleep(POLL_PAUSE).await;
                    continue;
                }
                Ok(polled) => from.value += polled.messages.len() as u64,
                Err(_) => {}
            }
            let _ = sender.send(polled).await;
        }
    }
}

struct Readers {
    polled: mpsc::Receiver<Polled>,
    tasks: JoinSet<()>,
}

impl load::Consumer for Readers {
    async fn poll(&mut self, each: &mut (impl FnMut(&[u8]) -> Result<()> + Send)) -> Result<usize> {
        let Ok(Some(polled)) = tokio::time::timeout(TIMEOUT, self.polled.recv()).await else {
            return Ok(0);
        };
        let messages = polled?.messages;
        messages.iter().try_for_each(|message| each(&message.payload))?;
        Ok(messages.len())
    }

    async fn close(self) -> Result<()> {
        drop(self.polled);
        self.tasks.join_all().await;
        Ok(())
    }
}
