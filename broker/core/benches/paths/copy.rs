//! A master, and a slave that replicates its log. The work of both is measured.

use super::bare::{BlockPool, create_topic_frame, produce_frame};
use ringmq_core::{
    Action, Input, LogFiles, Now, Outbox, ReplicationConfig, Shard, ShardConfig, SlaveShard,
};
use ringmq_schema::frame;

/// The slave's connection at its master.
const SLAVE_CONNECTION: u64 = 7;

struct ReplicaPair {
    master: Shard,
    slave: SlaveShard,
    outboxes: [Outbox; 2],
    now: Now,
}

impl ReplicaPair {
    fn open(files: &mut dyn LogFiles) -> ReplicaPair {
        let now = Now { mono_us: 1, wall_ms: 1 };
        let mut outs = [Outbox::default(), Outbox::default()];
        let config = |replica| {
            let replica_id = u64::from(replica) + 1;
            let replication = ReplicationConfig {
                replica_number: replica,
                replica_id,
                epoch_id: 5,
                ..Default::default()
            };
            let tail_cache_bytes = 8 << 20;
            ShardConfig { replication, tail_cache_bytes, ..ShardConfig::new(0, 1, 1) }
        };
        let master =
            Shard::open(config(0), Box::new(BlockPool::default()), files, now, &mut outs[0])
                .unwrap();
        let slave =
            SlaveShard::open(config(1), Box::new(BlockPool::default()), files, now).unwrap();
        let mut set = ReplicaPair { master, slave, outboxes: outs, now };
        set.run_actions();
        set.request(&create_topic_frame());
        set.slave.handle(now, Input::MasterConnected, &mut set.outboxes[1]);
        set.run_actions();
        set
    }

    fn request(&mut self, bytes: &[u8]) {
        let frame = frame::parse(bytes, u32::MAX).unwrap().expect("whole");
        self.master.handle(
            self.now,
            Input::Request { connection: 1, frame },
            &mut self.outboxes[0],
        );
        self.master.handle(self.now, Input::TurnEnd, &mut self.outboxes[0]);
        self.run_actions();
    }

    fn run_actions(&mut self) {
        while let Some(from) = self.outboxes.iter().position(|out| !out.actions.is_empty()) {
            let mut out = std::mem::take(&mut self.outboxes[from]);
            for action in out.actions.drain(..) {
                let frame;
                let (to, input) = match action {
                    Action::Write { write, .. } => (from, Input::Written { write, result: Ok(()) }),
                    Action::Sync { sync, .. } => (from, Input::Synced { sync, result: Ok(()) }),
                    Action::MakeSegment { base, .. } => {
                        (from, Input::SegmentReady { base, result: Ok(()) })
                    }
                    Action::WriteIndex { rows } => {
                        (from, Input::IndexWritten { base: rows.base, result: Ok(rows.summary()) })
                    }
                    Action::WritePage { .. } => (from, Input::PageWritten { result: Ok(()) }),
                    Action::Respond { connection: SLAVE_CONNECTION, head, slices } => {
                        let mut bytes = out.response_heads[head].to_vec();
                        for slice in &out.record_slices[slices] {
                            bytes.extend_from_slice(slice.bytes());
                        }
                        frame = bytes;
                        let frame = frame::parse(&frame, u32::MAX).unwrap().expect("whole");
                        (1, Input::FromMaster { frame })
                    }
                    Action::ToMaster { head } => {
                        frame = out.response_heads[head].to_vec();
                        let frame = frame::parse(&frame, u32::MAX).unwrap().expect("whole");
                        (0, Input::Request { connection: SLAVE_CONNECTION, frame })
                    }
                    _ => continue,
                };
                match to {
                    0 => {
                        self.master.handle(self.now, input, &mut self.outboxes[0]);
                        self.master.handle(self.now, Input::TurnEnd, &mut self.outboxes[0]);
                    }
                    _ => self.slave.handle(self.now, input, &mut self.outboxes[1]),
                }
            }
            out.clear();
            if self.outboxes[from].actions.is_empty() {
                self.outboxes[from] = out;
            }
        }
    }
}

pub fn append_and_replicate() -> Box<dyn FnMut()> {
    let mut set = ReplicaPair::open(&mut super::bare::NoFiles);
    let produce = produce_frame(100);
    let mut sent = set.slave.metrics().flushed;
    Box::new(move || {
        set.request(&produce);
        let flushed = set.slave.metrics().flushed;
        assert!(flushed > sent, "the slave has them");
        sent = flushed;
    })
}
