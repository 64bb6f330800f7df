//! Client of the RingMQ message broker, on tokio.
//!
//! ```rust,no_run
//! use ringmq::{Client, Filter, Message, MessageType, Record, TopicSpec};
//! use std::time::Duration;
//!
//! async fn bill(order: Record) -> Result<(), std::io::Error> {
//!     println!("bill {}", String::from_utf8_lossy(order.body()));
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), ringmq::Error> {
//!     let client = Client::connect("127.0.0.1:9876").await?; // or Client::from_env()
//!     let admin = client.admin();
//!     // Unspecified: plain, delayed and grouped messages in one topic.
//!     let shop = TopicSpec::new("shop").queues(16).message_type(MessageType::Unspecified);
//!     admin.create_topic(shop).await?;
//!
//!     // push: a listener gets each message. Ok: consumed. Err: redelivered after a growing pause
//!     let push = client
//!         .push_consumer("billing")
//!         .subscribe("shop", Filter::tags("paid || refunded"))
//!         .concurrency(64)
//!         .listen(bill)
//!         .await?;
//!     // pull: you ask for messages, and decide when to commit
//!     let mut pull = client
//!         .pull_consumer("audit")
//!         .subscribe("shop", Filter::sql("amount > 100"))
//!         .build()
//!         .await?;
//!     // pop: each message has its own acknowledgement
//!     let pop = client
//!         .simple_consumer("shipping")
//!         .subscribe("shop", Filter::tags("paid"))
//!         .invisible_for(Duration::from_secs(30))
//!         .build()
//!         .await?;
//!
//!     let producer = client.producer("order-service").build().await?;
//!     let book = Message::new("shop", "a book").tag("paid").key("42").property("amount", "120");
//!     let receipt = producer.send(book).await?; // it survives power loss
//!     println!("stored at offset {} of {}", receipt.offset, receipt.queue);
//!     let delivery = producer.enqueue(Message::new("shop", "a pen")).await?; // waits only for room
//!     let _ = delivery.await?; // waits for the acknowledgement
//!     let receipts = producer.send_batch((0..100).map(|i| Message::new("shop", i.to_string()))).await?;
//!     assert_eq!(receipts.len(), 100);
//!     producer.send_oneway(Message::new("shop", "a look around"))?; // no acknowledgement
//!     let _ = producer.send(Message::new("shop", "step 1").group("user-7")).await?; // in order per group
//!     let later = Message::new("shop", "a reminder").deliver_after(Duration::from_secs(90));
//!     if let Some(handle) = producer.send(later).await?.recall_handle() {
//!         producer.recall(&handle).await?; // takes it back
//!     }
//!
//!     for record in pull.poll(Duration::from_secs(5)).await? {
//!         println!("audit {}", String::from_utf8_lossy(record.body()));
//!     }
//!     pull.commit().await?;
//!     // or pop.messages(), a stream without end
//!     for message in pop.receive(32, Duration::from_secs(5)).await? {
//!         println!("ship {}", String::from_utf8_lossy(message.body()));
//!         message.ack().await?; // or retry_after(pause), or neither: redelivered after 30 s
//!     }
//!     while admin.lag("billing").await?.iter().any(|queue| queue.messages > 0) {
//!         push.commit().await?; // it also does so every 5 s
//!     }
//!     client.shutdown(Duration::from_secs(10)).await // drains windows, commits, leaves groups
//! }
//! ```
//!
//! `client/examples` has small programs for single subjects. The feature `blocking` adds
//! `ringmq::blocking`, the same API without async. The feature `tls` is on by default: it encrypts
//! connections if [`ClientBuilder::tls`] says so.
//!
//! # Requests and replies
//!
//! A producer can wait for a consumer's reply to a message:
//!
//! ```no_run
//! # use ringmq::{Client, Filter, Message, Record};
//! # use std::time::Duration;
//! # async fn example(client: Client) -> ringmq::Result<()> {
//! let shop = client.push_consumer("shop").subscribe("prices", Filter::all());
//! let _shop = shop.listen(|question: Record| async move { question.reply("12 EUR").await }).await?;
//!
//! let customer = client.producer("customer").build().await?;
//! let reply = customer.request(Message::new("prices", "a book"), Duration::from_secs(5)).await?;
//! assert_eq!(reply.body(), b"12 EUR");
//! # Ok(()) }
//! ```
//!
//! Replies are not stored: they wait in a broker's memory until the producer has them.
//!
//! # Timeouts and outages
//!
//! Every call ends within its timeout. Until then it waits for outages to end: a broker that
//! restarts, perhaps at another address, a server that does not respond, or name servers that have
//! not started yet. A call fails with "does not exist" ([`ErrorKind::NotFound`]) only if a server
//! has reported this.
//!
//! - The timeouts are [`ProducerBuilder::timeout`] for sends, [`ClientBuilder::connect_timeout`]
//!   for connecting, [`ClientBuilder::request_timeout`] for everything else. They are extended
//!   while the application blocks the runtime, and while a send advances behind others on a slow
//!   link.
//! - A client queries all name servers at the same time. One response is enough.
//! - A message goes to another broker if its own is offline or does not respond. Messages with a
//!   message group, and those for a chosen queue, wait for their broker. The name of a message
//!   group and the number of writable queues determine the group's queue. This number counts the
//!   queues of all brokers that have the topic, connected or offline. If queues are added or
//!   removed, later messages of a group may go to another queue, and may be consumed before earlier
//!   ones.
//!
//! Clients, producers and consumers are cheap handles. They need a tokio runtime with its I/O and
//! time drivers. This crate verifies the checksums of every message before it hands the message
//! out.

pub mod access;
mod admin;
mod background;
#[cfg(feature = "blocking")]
pub mod blocking;
mod boxed;
mod client;
mod clock;
mod closing;
mod compression;
mod connect;
mod connection;
mod consumer;
mod counter_map;
mod deadline;
mod error;
mod failures;
mod fence;
mod filter;
pub mod gateway;
mod identity;
mod message;
mod name_servers;
mod pacing;
mod pool;
mod producer;
mod queues;
mod race;
mod record;
mod registration;
mod replies;
mod request;
mod resend;
mod retry;
mod route;
mod rpc;
#[cfg(feature = "opentelemetry")]
mod telemetry;
#[cfg(not(feature = "opentelemetry"))]
#[path = "without_telemetry.rs"]
mod telemetry;
#[cfg(feature = "tls")]
mod tls;
mod trace;
mod transaction;
mod types;
mod wakeups;

pub use admin::{
    Admin, BrokerDefinitions, BrokerReport, BrokerSetStatus, BrokerSetting, Canary, CanarySelector,
    CanarySpec, CanaryState, ClientSubscription, ConnectedClient, ControllerServer,
    ControllerStatus, DeadLetters, Departure, FoundMessages, Function, FunctionFault, Gone,
    GroupDescription, GroupLag, GroupMember, GroupSettings, GroupSpec, KeyQuery, LagBounds,
    LearnerStatus, LeftMember, Membership, MessageTrace, MovePlan, MoveStage, Obstacle,
    OpenTransaction, OwnedQueue, PendingMessage, PendingMessages, PlannedMove, QueueLag, QueueMove,
    QueuePosition, QueueProgress, QueueReset, QueueStats, ReplicaStatus, ResetTo, RestoredQueue,
    RetryPauses, RunningMessage, ShardStatus, SlaveStatus, Throttled, TopicDescription,
    TopicFigures, Trash, TrashEntry, TruncatedFiles,
};
pub use client::Client;
pub use compression::Compression;
pub use connect::ClientBuilder;
pub use consumer::{
    Companions, ConsumeFrom, GroupAccess, ListenerError, Messages, Missed, MissedCause,
    PullConsumer, PullConsumerBuilder, PushConsumer, PushConsumerBuilder, ReceiptHandle, Received,
    Sharers, SimpleConsumer, SimpleConsumerBuilder,
};
pub use error::{Error, ErrorKind, Result};
pub use filter::Filter;
pub use identity::MessageRef;
pub use message::Message;
pub use name_servers::NameServers;
pub use producer::{Delivery, Producer, ProducerBuilder};
pub use queues::{Pulled, SeekTo};
pub use record::{Origin, Record};
pub use registration::{ClientInfo, RegisteredClient};
pub use replies::Reply;
pub use ringmq_schema::error::Status;
pub use ringmq_schema::jumps::OffsetJumps;
pub use route::{BrokerRoute, TopicRoute};
#[cfg(feature = "tls")]
pub use tls::Tls;
pub use trace::{TraceReport, TraceResult};
pub use transaction::{Resolution, Transaction};
pub use types::{
    BrokerStatus, Flush, MessageId, MessageType, Permission, Queue, RecallHandle, SendReceipt,
    SendStatus, StoredMessageId, TopicSpec,
};
