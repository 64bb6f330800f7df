//! A mock of a RocketMQ broker named `r` in the cluster `trade`, which is its own name server.
//!
//! Like RocketMQ, it reports the offsets of any queue, and serves pulls only from the queues that it lists.

use ringmq_test_kit::TestRuntime;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The store timestamp of every message. It is in the future, so delayed messages are not due.
pub(super) fn future_store_timestamp_ms() -> u64 {
    static STORED_MS: std::sync::LazyLock<u64> = std::sync::LazyLock::new(|| {
        std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64 + 3_600_000
    });
    *STORED_MS
}

/// The records of a queue, each with the offset that follows it.
type RecordsWithNextOffset = Vec<(u64, Vec<u8>)>;

#[derive(Default)]
pub(super) struct MockSourceState {
    pub(super) version: u32,
    pub(super) settings: String,
    /// JSON response bodies, by request code.
    pub(super) response_body_by_code: BTreeMap<u64, Value>,
    /// The request codes that the mock received and does not support.
    pub(super) unsupported_codes_received: Vec<u64>,
    queues: BTreeMap<(String, u64), RecordsWithNextOffset>,
}

impl MockSourceState {
    pub(super) fn response_body(&mut self, code: u64) -> &mut Value {
        self.response_body_by_code.entry(code).or_default()
    }

    pub(super) fn declare_topic(&mut self, topic: &str, queues: u32) -> &mut Value {
        let config = &mut self.response_body(21)["topicConfigTable"][topic];
        *config = json!({ "readQueueNums": queues, "writeQueueNums": queues, "perm": 6 });
        config
    }

    pub(super) fn group_config(&mut self, name: &str) -> &mut Value {
        let config = &mut self.response_body(201)["subscriptionGroupTable"][name];
        config["groupName"] = name.into();
        config
    }

    pub(super) fn commit(&mut self, group: &str, topic: &str, offset: u64) {
        self.response_body(43)["offsetTable"][format!("{topic}@{group}")] = json!({ "0": offset });
    }

    /// Stores a message. `properties` are written as `a=1 b=2`.
    pub(super) fn store(&mut self, topic: &str, queue: u64, body: &str, properties: &str) {
        self.store_record((topic.to_owned(), queue), 0, 1, body.as_bytes(), properties);
    }

    /// Stores a record with these system flags that takes `count` offsets.
    pub(super) fn store_record(
        &mut self,
        queue: (String, u64),
        flags: u64,
        count: u64,
        body: &[u8],
        properties: &str,
    ) {
        let offset = self.max_offset(&queue);
        let properties = properties.replace('=', "\u{1}").replace(' ', "\u{2}");
        let number = |value: u64, bytes: usize| value.to_be_bytes()[8 - bytes..].to_vec();
        let sized = |part: &[u8], bytes| [&number(part.len() as u64, bytes)[..], part].concat();
        let record = [
            number(0xDAA3_20A7, 4),
            vec![0; 4],
            number(queue.1, 4),
            vec![0; 4],
            number(offset, 8),
            vec![0; 8],
            number(flags, 4),
            number(1_700_000_000_000, 8),
            vec![0; 8],
            number(future_store_timestamp_ms(), 8),
            vec![0; 20],
            sized(body, 4),
            sized(queue.0.as_bytes(), 1),
            sized(properties.as_bytes(), 2),
        ]
        .concat();
        let record = [number(4 + record.len() as u64, 4), record].concat();
        self.queues.entry(queue).or_default().push((offset + count, record));
    }

    fn max_offset(&self, queue: &(String, u64)) -> u64 {
        self.queues.get(queue).and_then(|all| all.last()).map_or(0, |last| last.0)
    }

    /// Returns the code, fields and body of the response.
    fn respond(&mut self, code: u64, fields: &Value) -> (u32, Value, Vec<u8>) {
        let text = |name: &str| fields[name].as_str().unwrap_or_default();
        let number = |name: &str| text(name).parse::<u64>().unwrap_or_default();
        let queue = (text("topic").to_owned(), number("queueId"));
        let end = self.max_offset(&queue);
        let listed =
            self.response_body_by_code[&21]["topicConfigTable"][&queue.0]["readQueueNums"].as_u64();
        let success = |body: Vec<u8>| (0, json!({}), body);
        let failure = |code| (code, json!({}), Vec::new());
        match code {
            11 if queue.1 >= listed.unwrap_or(0) => failure(17),
            11 => {
                let records = self.queues.get(&queue).into_iter().flatten();
                let body =
                    records.filter(|it| it.0 > number("queueOffset")).flat_map(|it| it.1.clone());
                let end = end.to_string();
                (0, json!({ "nextBeginOffset": end, "maxOffset": end }), body.collect())
            }
            26 => success(self.settings.clone().into()),
            // Search by timestamp: only the last message counts as new.
            29 => (0, json!({ "offset": end.saturating_sub(1).to_string() }), Vec::new()),
            30 => (0, json!({ "offset": end.to_string() }), Vec::new()),
            31 => (0, json!({ "offset": "0" }), Vec::new()),
            60 => success(vec![0; 56]),
            202 => {
                let key = json!({ "brokerName": "r", "queueId": 0, "topic": queue.0 });
                let value = json!({ "maxOffset": end });
                success(format!(r#"{{"offsetTable":{{{key}:{value}}}}}"#).into())
            }
            203 => failure(206),
            _ if self.response_body_by_code.contains_key(&code) => {
                success(self.response_body_by_code[&code].to_string().into())
            }
            _ => {
                self.unsupported_codes_received.push(code);
                failure(3)
            }
        }
    }
}

pub(super) struct MockRocketMqSource {
    pub(super) address: SocketAddr,
    state: Arc<Mutex<MockSourceState>>,
}

impl MockRocketMqSource {
    /// Serves the empty topic `t` and its group `g` until the runtime ends.
    pub(super) fn start(runtime: &TestRuntime) -> MockRocketMqSource {
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let mut state = MockSourceState { version: 441, ..MockSourceState::default() };
        state.response_body(106)["brokerAddrTable"]["r"] =
            json!({ "cluster": "trade", "brokerAddrs": { "0": address.to_string() } });
        state.response_body(45)["offsetTable"] = json!({});
        state.response_body(328)["data"] = json!({});
        state.declare_topic("t", 1);
        state.group_config("g");
        state.commit("g", "t", 0);
        let state = Arc::new(Mutex::new(state));
        let shared = Arc::clone(&state);
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, Arc::clone(&shared)));
            }
        });
        MockRocketMqSource { address, state }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, MockSourceState> {
        self.state.lock().unwrap()
    }
}

async fn serve(mut stream: TcpStream, state: Arc<Mutex<MockSourceState>>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    loop {
        let mut frame = vec![0; stream.read_u32().await? as usize];
        stream.read_exact(&mut frame).await?;
        // The header follows its length, and requests of the mirror have no body.
        let request: Value = serde_json::from_slice(&frame[4..])?;
        let version = state.lock().unwrap().version;
        let (code, fields, body) =
            state.lock().unwrap().respond(request["code"].as_u64().unwrap(), &request["extFields"]);
        let header = json!({
            "code": code, "flag": 1, "opaque": request["opaque"], "version": version, "extFields": fields,
        });
        let header = header.to_string().into_bytes();
        let lengths = [4 + header.len() + body.len(), header.len()];
        let lengths = lengths.map(|bytes| (bytes as u32).to_be_bytes()).concat();
        stream.write_all(&[lengths, header, body].concat()).await?;
    }
}
