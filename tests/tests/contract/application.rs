//! A client that creates the states which no command creates: open transactions, listeners that
//! fail or hang, and every result of a message trace. Its scenario creates its topics and groups.

use ringmq::{Client, ClientInfo, ConsumeFrom, Filter, Message, MessageId, Record, Resolution};
use ringmq_test_kit::{TestRuntime, WAIT_TIMEOUT, until};
use std::any::Any;
use std::future::pending;
use std::path::Path;
use std::time::Duration;

const TRACED_MESSAGE_ID: &str = "traced";
const NOT_UTF8: &[u8] = b"\xff";
const SHORT_TIMEOUT: Duration = Duration::from_millis(50);

pub(super) struct ScenarioBackgroundClient {
    _handles: Box<dyn Any>,
    _runtime: TestRuntime,
}

impl ScenarioBackgroundClient {
    pub(super) fn start(namesrv: &str, dir: &Path) -> ScenarioBackgroundClient {
        let runtime = TestRuntime::new();
        let handles = runtime.block_on(async {
            let builder = Client::builder(namesrv).trace(1.0);
            let builder = builder.connect_timeout(WAIT_TIMEOUT).request_timeout(WAIT_TIMEOUT);
            let client = builder.connect().await.unwrap();
            let device = ClientInfo::new("device").language("mqtt").version("5").user("ann");
            let device = client.register(device).unwrap();
            (produce(&client).await, consume(&client, dir).await, device, client)
        });
        ScenarioBackgroundClient { _handles: Box::new(handles), _runtime: runtime }
    }

    pub(super) fn traced_id() -> MessageId {
        MessageId::of(TRACED_MESSAGE_ID)
    }
}

fn message_with_all_fields(topic: &str) -> Message {
    Message::new(topic, "text").tag("paid").key("k").property("region", "eu").flag(1)
}

async fn produce(client: &Client) -> Box<dyn Any> {
    let builder = client.producer("shop").timeout(WAIT_TIMEOUT);
    let producer = builder.transactional(async |_| Resolution::Unknown).build().await.unwrap();
    let mut open = Vec::new();
    for message in [message_with_all_fields("payments"), Message::new("payments", NOT_UTF8)] {
        open.push(producer.begin(message).await.unwrap());
    }
    let sender = client.producer("sender").timeout(WAIT_TIMEOUT).build().await.unwrap();
    let _ = sender.send(message_with_all_fields("events").id(TRACED_MESSAGE_ID)).await.unwrap();
    sender.send_oneway(Message::new("events", "one-way").id(TRACED_MESSAGE_ID)).unwrap();
    // The topic accepts only messages with a message group.
    sender.send(Message::new("ordered", "rejected").id(TRACED_MESSAGE_ID)).await.unwrap_err();
    Box::new((open, producer, sender))
}

async fn consume(client: &Client, dir: &Path) -> Box<dyn Any> {
    let push = |group: &str, topic: &str| {
        client.push_consumer(group).from(ConsumeFrom::First).subscribe(topic, Filter::all())
    };
    let fail = |_: Record| async { Err::<(), _>("no carrier") };
    let hang = |_: Record| pending::<Result<(), &str>>();
    let reply = |request: Record| async move {
        match request.body() {
            b"binary" => request.reply(NOT_UTF8).await,
            _ => request.reply_with(message_with_all_fields("")).await,
        }
    };
    let consumers = [
        push("billing", "events").listen(|_| async { Ok::<(), &str>(()) }).await,
        push("retrying", "events").listen(fail).await,
        push("broadcast", "events")
            .broadcasting()
            .offsets_file(dir.join("offsets"))
            .listen(fail)
            .await,
        push("slow", "events").listener_timeout(SHORT_TIMEOUT).listen(hang).await,
        push("stuck", "events").listen(hang).await,
        push("failing", "orders").listen(fail).await,
        push("replying", "requests").listen(reply).await,
    ];
    let simple = client.simple_consumer("dropping").from(ConsumeFrom::First);
    let simple = simple.subscribe("events", Filter::all()).build().await.unwrap();
    until("a message is received and dropped", async || {
        simple.receive(1, SHORT_TIMEOUT).await.is_ok_and(|received| !received.is_empty())
    })
    .await;
    Box::new((consumers.map(Result::unwrap), simple))
}
