//! Fetches from slaves. Their logs are those of their master up to what all of them have, so positions
//! are the same everywhere. Commits go to the master only.
//!
//! A consumer reads from a slave in two cases:
//! - its master suggested one, because these messages lie on its disk. As soon as the slave has nothing
//!   more, or anything is wrong there, the master is asked again;
//! - the master does not answer. Then any slave will do, until it answers again.
//!
//! A slave may follow the next master before the consumer knows it. Its new messages are left for that
//! master: until the consumer has asked it where its queues began (see `runs`), they would look like
//! messages that the new master has lost.

use super::feed::{HeldId, Holding, Plan, ShardKey};
use super::fetch::send;
use super::reader::Reader;
use crate::connection::{Answer, Connection, Request};
use crate::error::{Error, Result};
use crate::pool::{Key, Purpose};
use ringmq_schema::consume::{self as wire, FetchAnswer};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A master that does not answer is waited for this long before its slaves are asked.
const HEAD_START: Duration = Duration::from_millis(300);
/// How long a fetch waits at a slave: then the master is tried again.
const WAIT: Duration = Duration::from_secs(1);

/// What masters said in their last answers, by shard.
#[derive(Default)]
pub(super) struct Slaves(Mutex<HashMap<ShardKey, Told>>);

#[derive(Default)]
struct Told {
    /// The slave to ask next.
    suggested: Option<u32>,
    /// The epoch that the master writes.
    epoch: u32,
}

impl Slaves {
    fn lock(&self) -> MutexGuard<'_, HashMap<ShardKey, Told>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    /// Whether a slave's answer continues what the last known master said. Older slaves do not name
    /// their epoch.
    fn continues(&self, broker: &Arc<str>, shard: u16, epoch: u32) -> bool {
        let known = self.lock().get(&(Arc::clone(broker), shard)).map_or(0, |told| told.epoch);
        epoch == 0 || epoch == known
    }
}

/// Where a fetch is answered.
pub(super) enum Found {
    Master(Arc<Connection>),
    /// A slave has answered it.
    Answer(Answer),
}

impl Reader {
    /// Notes the master's epoch, and the slave that it suggests for the next fetch, if it does.
    pub(super) fn note_master(&self, broker: &Arc<str>, shard: u16, answer: &Answer) {
        let Ok(table) = answer.read::<FetchAnswer<'_>>("fetch") else { return };
        let (slave, epoch, shard_key) = (table.slave(), table.epoch(), (Arc::clone(broker), shard));
        self.slaves.lock().entry(shard_key.clone()).or_default().epoch = epoch;
        if slave == 0 {
            return;
        }
        if !self.asker.pool.slaves_of(broker).contains(&slave) {
            // The next suggestion can be followed.
            return self.asker.pool.not_found.notify_one();
        }
        let before = self.slaves.lock().entry(shard_key).or_default().suggested.replace(slave);
        if before != Some(slave) {
            tracing::debug!(%broker, shard, slave, "old messages are read from a slave");
        }
    }

    /// Finds out where to fetch: at the suggested slave, at the master, or at any slave.
    pub(super) async fn find(&self, broker: &Arc<str>, shard: u16, plan: &Plan) -> Result<Found> {
        let shard_key = (Arc::clone(broker), shard);
        let suggested = self.slaves.lock().get(&shard_key).and_then(|told| told.suggested);
        if let Some(slave) = suggested {
            let answer = self.ask_slave(broker, slave, shard, plan, Duration::ZERO).await;
            if let Some(answer) = answer.filter(|answer| !answer.run().is_empty()) {
                return Ok(Found::Answer(answer));
            }
            self.slaves.lock().entry(shard_key).or_default().suggested = None;
        }
        let key = Key::broker(broker, shard, Purpose::Fetch);
        let is_there = self.asker.pool.ready(&key).is_some();
        let connecting = async {
            let connection = self.asker.pool.get(&key).await?;
            self.meet(broker, &connection).await?;
            Ok(Found::Master(connection))
        };
        if is_there {
            return connecting.await;
        }
        tokio::pin!(connecting);
        let asking = self.ask_any_slave(broker, shard, plan);
        tokio::pin!(asking);
        match tokio::time::timeout(HEAD_START, &mut connecting).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) => return asking.await.map(Found::Answer).ok_or(error),
            Err(_) => {}
        }
        tokio::select! {
            answer = &mut asking => match answer {
                Some(answer) => Ok(Found::Answer(answer)),
                None => connecting.await,
            },
            found = &mut connecting => match found {
                Ok(found) => Ok(found),
                Err(error) => asking.await.map(Found::Answer).ok_or(error),
            },
        }
    }

    /// Renews the leases of the queues that a slave still has under this member's generation. A
    /// slave can be behind, so that is not enough for an orderly listener.
    pub(super) async fn renew_at_slaves(self: Arc<Self>, broker: Arc<str>) {
        let mut by_shard: HashMap<u16, Vec<(HeldId, Holding)>> = HashMap::new();
        for (id, holding, revoked) in self.feed.held_of(&broker) {
            if !revoked && holding.lease.is_some() && !self.feed.orderly {
                by_shard.entry(holding.place.shard).or_default().push((id, holding));
            }
        }
        let slaves = self.asker.pool.slaves_of(&broker);
        if slaves.is_empty() && !by_shard.is_empty() {
            self.asker.pool.not_found.notify_one();
        }
        let mut renewals = Vec::new();
        for slave in slaves {
            renewals.extend(by_shard.values().map(|queues| self.renew_at(slave, queues)));
        }
        let results = futures_util::future::join_all(renewals).await;
        for error in results.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, %broker, "cannot renew leases at a slave");
        }
        tokio::time::sleep(WAIT).await;
    }

    async fn renew_at(&self, slave: u32, queues: &[(HeldId, Holding)]) -> Result<()> {
        let Some((_, Holding { place, group_id, .. })) = queues.first() else { return Ok(()) };
        let operation = "query offsets";
        let key = Key::slave(&place.broker, slave, place.shard);
        let connection = self.background_asker.pool.get(&key).await?;
        let request = Request::new(Opcode::QueryOffsets, operation).shard(place.shard);
        let refs = queues.iter().map(|(_, it)| wire::QueueRef::new(it.topic_id, it.queue.number()));
        let refs: Vec<_> = refs.collect();
        let renewed = self.settings.session_timeout.lease(Instant::now());
        let asking = connection.call(request, self.background_asker.limit, |fbb| {
            let queues = Some(fbb.create_vector(&refs));
            let args = wire::QueryOffsetsArgs { group: *group_id, queues, read_to: None };
            wire::QueryOffsets::create(fbb, &args)
        });
        let answer = asking.await?;
        let table = answer.read::<wire::QueryOffsetsAnswer<'_>>(operation)?;
        for ((id, holding), found) in queues.iter().zip(table.queues().into_iter().flatten()) {
            if found.generation() == holding.generation {
                self.feed.update_lease(*id, |_| renewed);
            }
        }
        Ok(())
    }

    /// Asks any slave, because the master does not answer.
    async fn ask_any_slave(&self, broker: &Arc<str>, shard: u16, plan: &Plan) -> Option<Answer> {
        let slaves = self.asker.pool.slaves_of(broker);
        if slaves.is_empty() {
            // The name servers may know some.
            self.asker.pool.not_found.notify_one();
        }
        for slave in slaves {
            if let Some(answer) = self.ask_slave(broker, slave, shard, plan, WAIT).await {
                tracing::debug!(%broker, shard, slave, "reading from a slave: the master is \
                    offline");
                return Some(answer);
            }
        }
        None
    }

    /// Returns the answer of a slave, unless something is wrong there: its master may do better.
    async fn ask_slave(
        &self,
        broker: &Arc<str>,
        slave: u32,
        shard: u16,
        plan: &Plan,
        wait: Duration,
    ) -> Option<Answer> {
        let asked = async {
            let connection = self.asker.pool.get(&Key::slave(broker, slave, shard)).await?;
            let answer = send(self, &connection, shard, plan, wait).await?;
            let table = answer.read::<FetchAnswer<'_>>("fetch")?;
            let is_sound = table.queues().into_iter().flatten().all(|queue| {
                let status = Status::from_code(queue.status());
                matches!(status, Status::Ok | Status::Fenced | Status::OffsetOutOfRange)
            });
            let continues = self.slaves.continues(broker, shard, table.epoch());
            Result::Ok((is_sound && continues).then_some(answer))
        };
        asked.await.unwrap_or_else(|error: Error| {
            tracing::debug!(%error, %broker, slave, "cannot read from a slave");
            None
        })
    }
}
