//! Request handlers of the fake name server and brokers.

use super::{FakeBroker, FakeClusterState, FakeGroup, FakeGroupMember, QueueKey};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::*;
use ringmq_schema::consume::*;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, FrameHeader, read_table};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::*;
use ringmq_schema::record::{self, RecordHeader};
use ringmq_schema::retry::*;
use ringmq_schema::route::*;
use ringmq_schema::zerocopy::{FromBytes, IntoBytes};
use ringmq_schema::{admin, hello, placement};
use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

/// Maximum number of corrupt messages that one response reports.
const CORRUPT_PER_RESPONSE: u64 = 10;

type Fbb = FlatBufferBuilder<'static>;
type FrameSender = mpsc::UnboundedSender<Vec<u8>>;

#[derive(Clone)]
pub struct FakeServer {
    pub state: Arc<Mutex<FakeClusterState>>,
    pub changed: Arc<Notify>,
    /// Index of the broker; `None` for the name server.
    pub broker_index: Option<usize>,
}

/// Serves a connection until either side closes it.
pub async fn serve_connection(
    server: FakeServer,
    stream: TcpStream,
    mut disconnect: watch::Receiver<u64>,
    mut blackhole: watch::Receiver<u64>,
) {
    stream.set_nodelay(true).unwrap();
    let (mut reader, mut writer) = stream.into_split();
    let (out, mut frames) = mpsc::unbounded_channel::<Vec<u8>>();
    let frozen = server.clone();
    let writing = tokio::spawn(async move {
        while let Some(frame) = frames.recv().await {
            frozen.wait_until_thawed().await;
            if writer.write_all(&frame).await.is_err() {
                return;
            }
        }
    });
    let mut tasks = tokio::task::JoinSet::new();
    let mut bytes = Vec::new();
    loop {
        while let Some(frame) = frame::parse(&bytes, u32::MAX).unwrap() {
            let length = frame.header.length.get() as usize;
            let request = bytes.drain(..length).collect::<Vec<u8>>();
            let server = server.clone();
            let out = out.clone();
            let header = FrameHeader::read_from_prefix(&request).unwrap().0;
            if header.opcode() == Some(Opcode::Produce) {
                // Produce requests are handled in the order of arrival.
                server.handle_request(header, &request, &out).await;
            } else {
                tasks.spawn(async move { server.handle_request(header, &request, &out).await });
            }
        }
        tokio::select! {
            read = reader.read_buf(&mut bytes) => {
                if !matches!(read, Ok(n) if n > 0) { break }
            }
            _ = disconnect.changed() => break,
            _ = blackhole.changed() => {
                tasks.shutdown().await;
                // Both halves of the socket stay open.
                return std::future::pending().await;
            }
        }
    }
    tasks.shutdown().await;
    writing.abort();
}

impl FakeServer {
    async fn handle_request(&self, header: FrameHeader, request: &[u8], out: &FrameSender) {
        let frame = frame::parse(request, u32::MAX).unwrap().unwrap();
        let table = frame.table;
        let payload = frame.records;
        let opcode = header.opcode().unwrap();
        let responder =
            FakeResponder { opcode, correlation: header.correlation.get(), out: out.clone() };
        match opcode {
            Opcode::Hello => {
                let shards = if self.broker_index.is_some() { 2 } else { 0 };
                let (name, server_ms) = self.broker_index.map_or((String::new(), now_ms()), |at| {
                    let broker = &self.state.lock().unwrap().brokers[at];
                    (broker.name.clone(), broker.clock_ms())
                });
                responder.respond(&[], |fbb| {
                    let broker = Some(fbb.create_string(&name));
                    let args = HelloAnswerArgs {
                        version: hello::VERSION,
                        shards,
                        server_ms,
                        broker,
                        ..Default::default()
                    };
                    HelloAnswer::create(fbb, &args)
                });
            }
            Opcode::Ping => {
                if let Some(at) = self.broker_index
                    && let Some(count) = &mut self.state.lock().unwrap().brokers[at].ignored_pings
                {
                    *count += 1;
                    return;
                }
                let server_ms =
                    self.broker_index.map_or_else(now_ms, |_| self.with_broker(|it| it.clock_ms()));
                responder.respond(&[], |fbb| {
                    PingAnswer::create(fbb, &PingAnswerArgs { sent_ms: 0, server_ms })
                });
            }
            Opcode::QueryRoute => {
                self.handle_query_route(read_table::<QueryRoute>(table).unwrap(), responder).await
            }
            Opcode::QueryCluster => self.handle_query_cluster(responder),
            Opcode::Produce => {
                let one_way = header.is_one_way();
                self.handle_produce(
                    read_table::<Produce>(table).unwrap(),
                    payload,
                    one_way,
                    header.shard.get(),
                    responder,
                )
                .await;
            }
            Opcode::Fetch => {
                self.handle_fetch(read_table::<Fetch>(table).unwrap(), responder).await
            }
            Opcode::CommitOffsets => {
                self.handle_commit_offsets(read_table::<CommitOffsets>(table).unwrap(), responder)
            }
            Opcode::QueryOffsets => {
                self.handle_query_offsets(read_table::<QueryOffsets>(table).unwrap(), responder)
            }
            Opcode::SearchOffsets => {
                self.handle_search_offsets(read_table::<SearchOffsets>(table).unwrap(), responder)
            }
            Opcode::RegisterClients => responder.respond_empty(),
            Opcode::BeginGroup => {
                self.handle_begin_group(read_table::<BeginGroup>(table).unwrap(), &responder)
            }
            Opcode::GroupHeartbeat => {
                self.handle_heartbeat(read_table::<GroupHeartbeat>(table).unwrap(), responder)
                    .await;
            }
            Opcode::GroupLeave => {
                self.handle_group_leave(read_table::<GroupLeave>(table).unwrap(), responder)
            }
            Opcode::CreateGroup => {
                let name = read_table::<admin::CreateGroup>(table).unwrap().name().to_owned();
                let id = self.with_broker(|broker| ensure_group(broker, &name).id);
                responder.respond(&[], |fbb| {
                    let name = Some(fbb.create_string(&name));
                    let group = Some(admin::Group::create(
                        fbb,
                        &admin::GroupArgs { name, id, version: 1, ..Default::default() },
                    ));
                    admin::GroupAnswer::create(fbb, &admin::GroupAnswerArgs { group })
                });
            }
            Opcode::RetryLater => {
                self.handle_retry_later(
                    read_table::<RetryLater>(table).unwrap(),
                    payload,
                    responder,
                );
            }
            Opcode::CreateTopic => {
                let topic = read_table::<admin::CreateTopic>(table).unwrap().topic();
                self.with_broker(|broker| {
                    let id = broker.topics.len() as u32 + 1;
                    broker.topics.insert(topic.name().to_owned(), (id, topic.write_queues()));
                });
                self.changed.notify_waiters();
                responder.respond(&[], |fbb| admin::TopicAnswer::create(fbb, &Default::default()));
            }
            _ => self.handle_admin(header.shard.get(), table, responder),
        }
    }

    async fn wait_until_thawed(&self) {
        loop {
            let changed = self.changed.notified();
            if self.broker_index.is_none() || !self.with_broker(|broker| broker.is_frozen) {
                return;
            }
            changed.await;
        }
    }

    pub(super) fn with_broker<R>(&self, work: impl FnOnce(&mut FakeBroker) -> R) -> R {
        work(&mut self.state.lock().unwrap().brokers[self.broker_index.unwrap()])
    }

    async fn handle_query_route(&self, query: QueryRoute<'_>, responder: FakeResponder) {
        let topics: Vec<String> = query.topics().into_iter().flatten().map(str::to_owned).collect();
        let mut last = routes(&self.state.lock().unwrap(), &topics);
        let starting = self.state.lock().unwrap().is_namesrv_starting;
        responder.respond(&[], |fbb| route_table(fbb, &last, starting));
        while query.subscribe() {
            self.changed.notified().await;
            let now = routes(&self.state.lock().unwrap(), &topics);
            if now != last {
                last = now;
                responder.push_one_way_request(Opcode::RouteChanged, |fbb| {
                    route_table(fbb, &last, false)
                });
            }
        }
    }

    fn handle_query_cluster(&self, responder: FakeResponder) {
        let state = self.state.lock().unwrap();
        responder.respond(&[], |fbb| {
            let entries: Vec<_> = state
                .brokers
                .iter()
                .filter(|broker| broker.alive)
                .map(|broker| {
                    let args = BrokerEntryArgs {
                        broker: Some(fbb.create_string(&broker.name)),
                        address: Some(fbb.create_string(&broker.address)),
                        shards: broker.shards,
                        ..Default::default()
                    };
                    BrokerEntry::create(fbb, &args)
                })
                .collect();
            let brokers = Some(fbb.create_vector(&entries));
            QueryClusterAnswer::create(
                fbb,
                &QueryClusterAnswerArgs { brokers, ..Default::default() },
            )
        });
    }

    async fn handle_produce(
        &self,
        table: Produce<'_>,
        payload: &[u8],
        one_way: bool,
        shard: u16,
        responder: FakeResponder,
    ) {
        let rejection = self.with_broker(|broker| {
            broker.produce_batch_sizes.push(table.records());
            broker.produce_ends_earlier.push(table.ends_earlier());
            assert_eq!(
                shard,
                placement::shard_of_queue(table.topic(), table.queue(), broker.shards)
            );
            broker.produce_errors.pop_front()
        });
        if let Some(status) = rejection {
            return responder.reject(status, "as the test wants");
        }
        loop {
            let changed = self.changed.notified();
            if !self.with_broker(|broker| broker.stalls_produce) {
                break;
            }
            changed.await;
        }
        let base = self.with_broker(|broker| {
            let stored = broker.queues.entry((table.topic(), table.queue())).or_default();
            let base = stored.len();
            let delayed: HashSet<bool> =
                record::records(payload).map(|r| r.unwrap().header.deliver_ms.get() != 0).collect();
            assert_eq!(delayed.len(), 1, "a batch is delayed as a whole or not at all");
            for found in record::records(payload) {
                let found = found.unwrap();
                found.check_payload().unwrap();
                let mut header: RecordHeader = *found.header;
                assert_eq!(
                    (header.topic.get(), header.queue.get()),
                    (table.topic(), table.queue())
                );
                header.offset = (stored.len() as u64).into();
                header.store_ms = 1.into();
                header.update_checksum();
                let mut bytes = found.bytes.to_vec();
                bytes[..record::HEADER_BYTES].copy_from_slice(header.as_bytes());
                stored.push(bytes);
            }
            assert_eq!(stored.len() - base, table.records() as usize);
            base as u64
        });
        self.changed.notify_waiters();
        if !one_way {
            let (latency, status) = self.with_broker(|broker| (broker.latency, broker.send_status));
            tokio::time::sleep(latency).await;
            let args = ProduceAnswerArgs {
                base_offset: base,
                records: table.records(),
                status,
                ..Default::default()
            };
            responder.respond(&[], |fbb| ProduceAnswer::create(fbb, &args));
        }
    }

    /// Stores a sent-back message without delay in the group's retry or dead-letter topic, if that
    /// exists.
    fn handle_retry_later(&self, table: RetryLater<'_>, payload: &[u8], responder: FakeResponder) {
        let dead_lettered = self.with_broker(|broker| {
            if let Some(status) = broker.send_back_errors.pop_front() {
                return Err(status);
            }
            let max_attempts = broker.max_attempts;
            let member = (table.member_high(), table.member_low());
            let name = broker.groups.iter().find(|(_, g)| g.id == table.group()).unwrap().0.clone();
            let owner = broker.groups[&name].owners.get(&(table.topic(), table.queue()));
            if owner != Some(&(member, table.generation())) {
                return Err(Status::Fenced);
            }
            let dead = table.dead_letter() || table.attempts() >= max_attempts;
            let prefix = if dead { "%DLQ%" } else { "%RETRY%" };
            let Some((topic, _)) = broker.topics.get(&format!("{prefix}{name}")).copied() else {
                return Err(Status::NotReady);
            };
            let stored = broker.queues.entry((topic, 0)).or_default();
            let found = record::records(payload).next().unwrap().unwrap();
            found.check_payload().unwrap();
            let mut header: RecordHeader = *found.header;
            assert_eq!((header.topic.get(), header.queue.get()), (table.topic(), table.queue()));
            header.topic = topic.into();
            header.queue = 0.into();
            header.attempts = table.attempts().into();
            header.offset = (stored.len() as u64).into();
            header.update_checksum();
            let mut bytes = found.bytes.to_vec();
            bytes[..record::HEADER_BYTES].copy_from_slice(header.as_bytes());
            stored.push(bytes);
            Ok(dead)
        });
        self.changed.notify_waiters();
        match dead_lettered {
            Ok(dead_lettered) => responder.respond(&[], |fbb| {
                RetryLaterAnswer::create(
                    fbb,
                    &RetryLaterAnswerArgs { dead_lettered, deliver_ms: 0 },
                )
            }),
            Err(status) => responder.reject(status, "as the test wants"),
        }
    }

    async fn handle_fetch(&self, table: Fetch<'_>, responder: FakeResponder) {
        let deadline = Instant::now() + Duration::from_millis(u64::from(table.wait_ms()));
        self.with_broker(|broker| {
            broker.fetches += 1;
            broker.short_polls += usize::from(table.wait_ms() == 0);
        });
        loop {
            let changed = self.changed.notified();
            let (queues, payload) = self.with_broker(|broker| read_queues(broker, &table));
            if !queues.is_empty() || Instant::now() >= deadline {
                return responder.respond(&payload, |fbb| {
                    let queues = Some(fbb.create_vector(&queues));
                    FetchAnswer::create(fbb, &FetchAnswerArgs { queues, ..Default::default() })
                });
            }
            let _ = tokio::time::timeout_at(deadline, changed).await;
        }
    }

    fn handle_commit_offsets(&self, table: CommitOffsets<'_>, responder: FakeResponder) {
        let member = table.member().map_or((0, 0), |m| (m.high(), m.low()));
        let results: Vec<CommitResult> = self.with_broker(|broker| {
            let group = group_by_id(broker, table.group());
            let entries = table.entries().into_iter().flatten();
            entries
                .map(|entry| {
                    let key = (entry.topic(), entry.queue());
                    let owner = group.owners.get(&key).copied();
                    let fenced =
                        entry.generation() != 0 && owner != Some((member, entry.generation()));
                    let status = if fenced { Status::Fenced } else { Status::Ok };
                    if !fenced {
                        group.committed.insert(key, entry.offset());
                    }
                    CommitResult::new(key.0, key.1, status.code(), 0)
                })
                .collect()
        });
        responder.respond(&[], |fbb| {
            let entries = Some(fbb.create_vector(&results));
            CommitOffsetsAnswer::create(fbb, &CommitOffsetsAnswerArgs { entries })
        });
    }

    fn handle_query_offsets(&self, table: QueryOffsets<'_>, responder: FakeResponder) {
        let (queues, starts): (Vec<QueueOffsets>, Vec<i64>) = self.with_broker(|broker| {
            // Group id 0 means no group.
            let group = broker.groups.values().find(|group| group.id == table.group());
            let committed = group.map(|group| group.committed.clone()).unwrap_or_default();
            let refs = table.queues().into_iter().flatten();
            refs.map(|queue| {
                let key = (queue.topic(), queue.queue());
                let end = broker.queues.get(&key).map_or(0, Vec::len) as u64;
                let at = committed.get(&key).map_or(-1, |at| *at as i64);
                let min = broker.min_offsets.get(&key).copied().unwrap_or(0);
                let start =
                    group.and_then(|it| it.start_offsets.get(&key)).map_or(-1, |at| *at as i64);
                let owner = MemberId::new(0, 0);
                (QueueOffsets::new(key.0, key.1, at, min, end, 0, 0, 0, &owner, 0), start)
            })
            .unzip()
        });
        // The queues of a fake broker end where they ended at its start.
        let opened: Vec<u64> =
            queues.iter().map(|it| it.max_offset().max(it.min_offset())).collect();
        responder.respond(&[], |fbb| {
            let queues = Some(fbb.create_vector(&queues));
            let starts = Some(fbb.create_vector(&starts));
            let opened = Some(fbb.create_vector(&opened));
            let args = QueryOffsetsAnswerArgs { queues, starts, opened, ..Default::default() };
            QueryOffsetsAnswer::create(fbb, &args)
        });
    }

    /// Messages have no times here, so a group that is backdated starts at the first one.
    fn handle_begin_group(&self, table: BeginGroup<'_>, responder: &FakeResponder) {
        let topics = table.topics().unwrap_or_default();
        let (group, ages_ms) = self.with_broker(|broker| {
            for begun in topics.iter().filter(|_| !table.only_ask()) {
                let Some(&(id, _)) = broker.topics.get(begun.topic()) else { continue };
                let queues = broker.queues.iter().filter(|(key, _)| key.0 == id);
                let ends = Vec::from_iter(queues.map(|(key, stored)| (*key, stored.len() as u64)));
                let group = ensure_group(broker, table.group());
                group.start_ages_ms.entry(begun.topic().to_owned()).or_insert_with(|| {
                    group.start_offsets.extend(ends.into_iter().filter(|_| begun.since_ms() == 0));
                    begun.since_ms().min(u32::MAX.into()) as i64
                });
            }
            let group = broker.groups.get(table.group());
            let age_ms = |topic: &str| group.and_then(|it| it.start_ages_ms.get(topic).copied());
            let ages_ms = Vec::from_iter(topics.iter().map(|it| age_ms(it.topic()).unwrap_or(-1)));
            (group.map_or(0, |it| it.id), ages_ms)
        });
        responder.respond(&[], |fbb| {
            let since_ms = Some(fbb.create_vector(&ages_ms));
            BeginGroupAnswer::create(fbb, &BeginGroupAnswerArgs { group, since_ms })
        });
    }

    fn handle_search_offsets(&self, table: SearchOffsets<'_>, responder: FakeResponder) {
        let found: Vec<FoundOffset> = self.with_broker(|broker| {
            let queues = table.queues().into_iter().flatten();
            broker.offset_lookup_timestamps_ms.extend(queues.clone().map(|queue| queue.at_ms()));
            queues
                .map(|queue| {
                    let key = (queue.topic(), queue.queue());
                    let end = broker.queues.get(&key).map_or(0, Vec::len) as u64;
                    let min = broker.min_offsets.get(&key).copied().unwrap_or(0);
                    let offset = if queue.at_ms() == -2 { end } else { min };
                    FoundOffset::new(key.0, key.1, offset, 0, 0, 0)
                })
                .collect()
        });
        responder.respond(&[], |fbb| {
            let queues = Some(fbb.create_vector(&found));
            SearchOffsetsAnswer::create(fbb, &SearchOffsetsAnswerArgs { queues })
        });
    }

    async fn handle_heartbeat(&self, table: GroupHeartbeat<'_>, responder: FakeResponder) {
        if let Some(status) = self.with_broker(|broker| broker.heartbeat_errors.pop_front()) {
            return responder.reject(status, "as the test wants");
        }
        let member = table.member().map(|m| (m.high(), m.low())).unwrap();
        let deadline = Instant::now() + Duration::from_millis(u64::from(table.wait_ms()));
        let held: HashSet<QueueKey> =
            table.held().into_iter().flatten().map(|held| (held.topic(), held.queue())).collect();
        let topics: Vec<String> =
            table.subscriptions().into_iter().flatten().map(|s| s.topic().to_owned()).collect();
        self.with_broker(|broker| {
            let joined = ensure_group(broker, table.group()).members.entry(member).or_default();
            (joined.topics, joined.held_queues) = (topics, held);
        });
        self.changed.notify_waiters();
        loop {
            let changed = self.changed.notified();
            let (id, version, owned, members) = self.with_broker(|broker| {
                assign_queues(broker, table.group());
                let group = ensure_group(broker, table.group());
                let id = group.id;
                let members = group.members.len() as u32;
                // The member left while this heartbeat was parked.
                let Some(joined) = group.members.get(&member) else {
                    return (id, u64::MAX, BTreeMap::new(), members);
                };
                (id, joined.version, joined.assignment.clone(), members)
            });
            if version != table.known_version() || Instant::now() >= deadline {
                return responder.respond(&[], |fbb| {
                    let owned: Vec<OwnedQueue> = owned
                        .iter()
                        .map(|((topic, queue), generation)| {
                            OwnedQueue::new(*topic, *queue, *generation, 0)
                        })
                        .collect();
                    let queues = Some(fbb.create_vector(&owned));
                    let max_attempts = self.with_broker(|broker| broker.max_attempts);
                    let args = GroupHeartbeatAnswerArgs {
                        group: id,
                        version,
                        queues,
                        members,
                        max_attempts,
                        ..Default::default()
                    };
                    GroupHeartbeatAnswer::create(fbb, &args)
                });
            }
            let _ = tokio::time::timeout_at(deadline, changed).await;
        }
    }

    fn handle_group_leave(&self, table: GroupLeave<'_>, responder: FakeResponder) {
        let member = table.member().map(|m| (m.high(), m.low())).unwrap();
        self.with_broker(|broker| {
            broker.leave_requests += 1;
            let group = ensure_group(broker, table.group());
            group.members.remove(&member);
            group.owners.retain(|_, (owner, _)| *owner != member);
        });
        self.changed.notify_waiters();
        responder.respond_empty();
    }
}

fn now_ms() -> i64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64
}

fn ensure_group<'a>(broker: &'a mut FakeBroker, name: &str) -> &'a mut FakeGroup {
    let id = broker.groups.len() as u32 + 1;
    broker.groups.entry(name.to_owned()).or_insert_with(|| FakeGroup { id, ..Default::default() })
}

fn group_by_id(broker: &mut FakeBroker, id: u32) -> &mut FakeGroup {
    broker.groups.values_mut().find(|group| group.id == id).unwrap()
}

/// Assigns queues to members round-robin. A queue stays with its old owner until that releases it.
fn assign_queues(broker: &mut FakeBroker, name: &str) {
    let topics = broker.topics.clone();
    let group = ensure_group(broker, name);
    let members: Vec<_> = group.members.keys().copied().collect();
    let subscribed: HashSet<&String> = group.members.values().flat_map(|m| &m.topics).collect();
    let mut owned: BTreeMap<_, BTreeMap<QueueKey, u32>> = BTreeMap::new();
    let queues = topics.iter().filter(|(topic, _)| subscribed.contains(topic));
    let keys = queues.flat_map(|(_, (id, queues))| (0..*queues).map(|queue| (*id, queue)));
    for (at, key) in keys.enumerate() {
        let Some(target) = members.get(at % members.len().max(1)).copied() else { continue };
        let (owner, generation) = group.owners.get(&key).copied().unwrap_or((target, 0));
        let holds = |joined: &FakeGroupMember| {
            joined.held_queues.contains(&key) || joined.assignment.contains_key(&key)
        };
        let kept = owner != target && group.members.get(&owner).is_some_and(holds);
        if !kept && (owner != target || generation == 0) {
            group.owners.insert(key, (target, generation + 1));
        }
        if !kept {
            let generation = group.owners[&key].1;
            owned.entry(target).or_default().insert(key, generation);
        }
    }
    for (member, joined) in &mut group.members {
        let owned = owned.remove(member).unwrap_or_default();
        if owned != joined.assignment || joined.version == 0 {
            joined.assignment = owned;
            joined.version += 1;
        }
    }
}

fn read_queues(broker: &mut FakeBroker, table: &Fetch<'_>) -> (Vec<FetchedQueue>, Vec<u8>) {
    let member = table.member().map_or((0, 0), |m| (m.high(), m.low()));
    let filters: Vec<Vec<u32>> = table
        .filters()
        .into_iter()
        .flatten()
        .map(|filter| filter.hashes().into_iter().flatten().collect())
        .collect();
    let mut fetched = Vec::new();
    let mut payload = Vec::new();
    for requested in table.queues().into_iter().flatten() {
        let key = (requested.topic(), requested.queue());
        let owner =
            broker.groups.values().find(|g| g.id == table.group()).and_then(|g| g.owners.get(&key));
        if requested.generation() != 0 && owner != Some(&(member, requested.generation())) {
            fetched.push(FetchedQueue::new(key.0, key.1, 0, 0, 0, 0, Status::Fenced.code(), 0));
            continue;
        }
        let stored = broker.queues.get(&key).map_or(&[][..], Vec::as_slice);
        let mut next = requested.offset();
        let mut records = 0;
        let min = broker.min_offsets.get(&key).copied().unwrap_or(0);
        let end = stored.len() as u64;
        if next < min {
            let status = Status::OffsetOutOfRange.code();
            fetched.push(FetchedQueue::new(key.0, key.1, next, end, min, 0, status, 0));
            continue;
        }
        let corrupt = broker.corrupt.get(&key).cloned().unwrap_or_default();
        if corrupt.contains(&next) {
            // Report only the part of the corrupt range that this fetch has read.
            let to = corrupt.end.min(next + CORRUPT_PER_RESPONSE);
            let status = Status::Corrupt.code();
            fetched.push(FetchedQueue::new(key.0, key.1, to, end, min, 0, status, 0));
            continue;
        }
        for bytes in stored.iter().skip(next as usize).take(table.max_records() as usize) {
            if corrupt.contains(&next) || payload.len() >= table.max_bytes() as usize {
                break;
            }
            let header = RecordHeader::read_from_prefix(bytes).unwrap().0;
            let filter =
                (requested.filter() > 0).then(|| &filters[usize::from(requested.filter()) - 1]);
            if filter.is_none_or(|hashes| hashes.contains(&header.tag_hash.get())) {
                payload.extend_from_slice(bytes);
                records += 1;
            }
            next += 1;
        }
        if next > requested.offset() {
            fetched.push(FetchedQueue::new(key.0, key.1, next, end, min, records, 0, 0));
        }
    }
    (fetched, payload)
}

/// For each topic its brokers: name, address, topic id, number of queues, and whether it is online.
type FakeRoutes = Vec<(String, Vec<(String, String, u32, u32, bool)>)>;

fn routes(state: &FakeClusterState, topics: &[String]) -> FakeRoutes {
    let route = |topic: &String| {
        let hosts = state.brokers.iter().filter_map(|broker| {
            let (id, queues) = *broker.topics.get(topic)?;
            Some((broker.name.clone(), broker.address.clone(), id, queues, broker.alive))
        });
        (topic.clone(), hosts.collect())
    };
    topics.iter().map(route).collect()
}

fn route_table(
    fbb: &mut Fbb,
    routes: &FakeRoutes,
    starting: bool,
) -> WIPOffset<RouteAnswer<'static>> {
    let mut tables = Vec::new();
    for (topic, brokers) in routes {
        let mut entries = Vec::new();
        let mut offline = Vec::new();
        for (broker, address, id, queues, is_alive) in brokers {
            let args = BrokerRouteArgs {
                broker: Some(fbb.create_string(broker)),
                address: Some(fbb.create_string(address)),
                shards: 2,
                topic: *id,
                read_queues: *queues,
                write_queues: *queues,
                permission: 6,
                ..Default::default()
            };
            let entry = BrokerRoute::create(fbb, &args);
            if *is_alive { entries.push(entry) } else { offline.push(entry) }
        }
        let topic = Some(fbb.create_string(topic));
        let offline = Some(fbb.create_vector(&offline));
        let brokers = Some(fbb.create_vector(&entries));
        tables.push(TopicRoute::create(
            fbb,
            &TopicRouteArgs {
                topic,
                version: 1,
                brokers,
                away: offline,
                ..TopicRouteArgs::default()
            },
        ));
    }
    let topics = Some(fbb.create_vector(&tables));
    RouteAnswer::create(fbb, &RouteAnswerArgs { topics, starting })
}

/// Sends the response to one request.
pub(super) struct FakeResponder {
    pub(super) opcode: Opcode,
    correlation: u64,
    out: FrameSender,
}

impl FakeResponder {
    pub(super) fn respond<T>(&self, payload: &[u8], build: impl FnOnce(&mut Fbb) -> WIPOffset<T>) {
        let mut bytes = Vec::new();
        FrameBuilder::new().response(
            &mut bytes,
            self.opcode.code(),
            self.correlation,
            payload.len(),
            build,
        );
        bytes.extend_from_slice(payload);
        let _ = self.out.send(bytes);
    }

    fn push_one_way_request<T>(
        &self,
        opcode: Opcode,
        build: impl FnOnce(&mut Fbb) -> WIPOffset<T>,
    ) {
        let mut bytes = Vec::new();
        FrameBuilder::new().request_without_records(
            &mut bytes,
            opcode,
            frame::FLAG_ONE_WAY,
            0,
            0,
            0,
            build,
        );
        let _ = self.out.send(bytes);
    }

    pub(super) fn respond_empty(&self) {
        let mut bytes = Vec::new();
        FrameBuilder::new().empty_response(&mut bytes, self.opcode.code(), self.correlation);
        let _ = self.out.send(bytes);
    }

    pub(super) fn reject(&self, status: Status, message: &str) {
        let mut bytes = Vec::new();
        let code = self.opcode.code();
        FrameBuilder::new().error_response(&mut bytes, code, self.correlation, status, message);
        let _ = self.out.send(bytes);
    }
}
