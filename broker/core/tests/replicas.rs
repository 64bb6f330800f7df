//! A master and a slave that copies its log.

use crate::desk::{Answer, Desk, Files, START, config, numbers, read_answer, run};
use ringmq_core::config::{Counted, Elected, InSync};
use ringmq_core::replicate::page::Page;
use ringmq_core::{
    Action, BLOCK_BYTES, Block, DiskError, Finding, Follower, Input, LogFiles, LogPosition, Now,
    Outbox, Replication, ShardConfig,
};
use ringmq_schema::admin::{QueryShard, QueryShardAnswer, QueryShardArgs};
use ringmq_schema::consume::FetchQueue;
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Flush, ProduceAnswer, SendStatus};
use ringmq_schema::record::UnitHeader;
use ringmq_sim::memory::{SimBlock, SimMemory};
use std::rc::Rc;

/// The slave's connection at its master.
pub(crate) const LINK: u64 = 70;

pub(crate) struct Slave {
    pub(crate) follower: Follower<SimMemory>,
    pub(crate) files: Files,
    out: Outbox<SimBlock>,
    /// Answers of the master that did not arrive yet.
    pub(crate) is_cut_off: bool,
    /// Its disk takes no more segments.
    is_full: bool,
    pub(crate) wants_reopening: bool,
    pub(crate) trouble: Vec<String>,
    stopped: bool,
    /// Its connection at the master.
    pub(crate) connection: u64,
    /// To clients.
    pub(crate) answers: Vec<Answer>,
    pub(crate) reads: usize,
    /// Ranges that it asks its master for.
    pub(crate) asks: Vec<(u64, u32)>,
    pub(crate) findings: Vec<Finding>,
    /// Formats that it recorded, each with the end of its log at that time.
    pub(crate) formats: Vec<(ringmq_core::Format, u64)>,
    /// What its master told it last.
    pub(crate) settings: Option<std::sync::Arc<ringmq_core::settings::SharedSettings>>,
}

pub(crate) fn settings(replica: u32) -> ShardConfig {
    let replication =
        Replication { replica, replica_id: 900 + u64::from(replica), ..Replication::default() };
    ShardConfig { replication, ..config() }
}

impl Slave {
    pub(crate) fn open(files: Files, now: Now) -> Slave {
        Slave::open_with(settings(1), files, now)
    }

    pub(crate) fn open_with(config: ShardConfig, files: Files, now: Now) -> Slave {
        let follower =
            Follower::open(config, SimMemory, &mut files.clone(), now).expect("it opens");
        let out = Outbox::default();
        let (is_cut_off, is_full, wants_reopening, stopped) = (false, false, false, false);
        let trouble = Vec::new();
        let (connection, answers, reads) = (LINK, Vec::new(), 0);
        let (asks, findings) = (Vec::new(), Vec::new());
        Slave {
            follower,
            files,
            out,
            is_cut_off,
            is_full,
            wants_reopening,
            trouble,
            stopped,
            connection,
            answers,
            reads,
            asks,
            findings,
            formats: Vec::new(),
            settings: None,
        }
    }

    /// Carries out what the slave asks for, until nothing is left to do.
    pub(crate) fn handle(&mut self, master: &mut Desk, input: Input<'_, SimBlock>) {
        self.follower.handle(master.now, input, &mut self.out);
        while !self.out.actions.is_empty() {
            let mut out = std::mem::take(&mut self.out);
            for action in out.actions.drain(..) {
                let ended = match action {
                    Action::ToMaster { head } => {
                        if !self.is_cut_off {
                            let frame = frame::parse(&out.heads[head], u32::MAX).unwrap().unwrap();
                            let connection = self.connection;
                            master.handle(Input::Request { connection, frame });
                            master.handle(Input::TurnEnd);
                        }
                        continue;
                    }
                    Action::Write { write, position, block, durable } => {
                        assert!(durable, "slaves write durably");
                        self.files.write(position, block.bytes());
                        Input::Written { write, result: Ok(()) }
                    }
                    Action::MakeSegment { base, .. } if self.is_full => {
                        let operation = "make segment".to_owned();
                        let reason = "no space left on device".to_owned();
                        let result = Err(DiskError { operation, reason });
                        Input::SegmentReady { base, result }
                    }
                    Action::MakeSegment { base, bytes } => {
                        self.files.0.borrow_mut().insert(base, vec![0; bytes as usize]);
                        Input::SegmentReady { base, result: Ok(()) }
                    }
                    Action::WriteIndex { rows } => {
                        self.files.write_index(rows.base, &rows.encode()).unwrap();
                        Input::IndexWritten { base: rows.base, result: Ok(rows.indexed()) }
                    }
                    Action::WritePage { block, bytes } => {
                        let result = self.files.write_replica_page(block, &bytes);
                        Input::PageWritten { result }
                    }
                    Action::Retire { base } => {
                        self.files.remove_segment(base).unwrap();
                        continue;
                    }
                    Action::Punch { position, bytes } => {
                        self.files.write(position, &vec![0; bytes as usize]);
                        Input::Punched { position, result: Ok(()) }
                    }
                    Action::Reopen { .. } => {
                        self.wants_reopening = true;
                        continue;
                    }
                    Action::AskReplica { address, position, bytes } => {
                        assert_eq!(address, "", "a slave asks its master");
                        self.asks.push((position, bytes));
                        continue;
                    }
                    Action::Mend { position, block } => {
                        self.files.write(position, block.bytes());
                        Input::Mended { result: Ok(()) }
                    }
                    Action::Report(finding) => {
                        self.findings.push(finding);
                        continue;
                    }
                    Action::RaiseFormat(format) => {
                        self.formats.push((format, self.follower.figures().flushed));
                        continue;
                    }
                    Action::Settings(settings) => {
                        self.settings = Some(settings);
                        continue;
                    }
                    Action::Unlink { why } => {
                        self.trouble.push(why);
                        continue;
                    }
                    Action::Stopped => {
                        self.stopped = true;
                        continue;
                    }
                    Action::Read { read, position, bytes } => {
                        self.reads += 1;
                        let mut block = vec![0; bytes as usize];
                        self.files.read_at(position, &mut block);
                        Input::Read { read, result: Ok(Rc::new(SimBlock::holding(block))) }
                    }
                    Action::ReadIndex { read, base, at, bytes } => {
                        let mut block = vec![0; bytes as usize];
                        self.files.read_index(base, at, &mut block).unwrap();
                        Input::IndexRead { read, result: Ok(Rc::new(SimBlock::holding(block))) }
                    }
                    Action::Answer { connection, head, slices } => {
                        let mut bytes = out.heads[head].to_vec();
                        for slice in &out.slices[slices] {
                            bytes.extend_from_slice(slice.bytes());
                        }
                        self.answers.push(read_answer(connection, &bytes));
                        continue;
                    }
                    Action::Transfer { connection, head, position, bytes: length } => {
                        let mut bytes = out.heads[head].to_vec();
                        let at = bytes.len();
                        bytes.append(&mut vec![0; length as usize]);
                        self.files.read_at(position, &mut bytes[at..]);
                        self.answers.push(read_answer(connection, &bytes));
                        continue;
                    }
                    other => unreachable!("a slave does not ask for {other:?}"),
                };
                self.follower.handle(master.now, ended, &mut self.out);
            }
        }
        assert_eq!(self.follower.stalled(), [""; 0], "readers wait for nothing");
    }

    /// Brings the master's answers, and those to what follows from them.
    pub(crate) fn hear(&mut self, master: &mut Desk) {
        let connection = self.connection;
        let is_its = |answer: &Answer| answer.connection == connection;
        while let Some(at) = master.answers.iter().position(is_its) {
            let bytes = master.answers.remove(at).frame;
            if self.is_cut_off {
                continue;
            }
            let frame = frame::parse(&bytes, u32::MAX).unwrap().unwrap();
            self.handle(master, Input::FromMaster { frame });
        }
    }

    pub(crate) fn link(&mut self, master: &mut Desk) {
        self.handle(master, Input::Linked);
        self.hear(master);
    }

    /// Time passes, and whatever is sent arrives.
    pub(crate) fn pass(&mut self, master: &mut Desk, ms: u64) {
        for _ in 0..ms.div_ceil(50) {
            master.advance(50);
            self.handle(master, Input::Tick);
            self.hear(master);
        }
    }

    /// Opens the shard again, as the runtime does when the log has to be cut.
    fn reopened(self, master: &mut Desk) -> Slave {
        master.handle(Input::ConnectionClosed { connection: LINK });
        Slave::open(self.files, master.now)
    }
}

pub(crate) fn master_with(replication: Replication, files: Files, now: Now) -> Desk {
    let replication = Replication { replica_id: 900, ..replication };
    Desk::open_at(ShardConfig { replication, ..config() }, files, now)
}

pub(crate) fn master() -> Desk {
    let replication = Replication { epoch_id: 5001, ..Replication::default() };
    master_with(replication, Files::default(), START)
}

pub(crate) fn fill(master: &mut Desk, topic: u32, from: u64, batches: u64) {
    for batch in 0..batches {
        master.produce(topic, 0, &run(topic, 0, from + batch * 20, 20, 900), 20, Flush::Sync);
        master.handle(Input::TurnEnd);
    }
    master.answers.retain(|answer| answer.connection == LINK);
}

/// The answer to a client, which numbers its requests as the slave does.
pub(crate) fn take(master: &mut Desk, sent: u64) -> Option<Answer> {
    let is_it = |answer: &Answer| answer.correlation == sent && answer.connection != LINK;
    let at = master.answers.iter().position(is_it)?;
    Some(master.answers.remove(at))
}

/// Every byte of the log that the slave has is the same at the master.
pub(crate) fn assert_copied(master: &Desk, slave: &Slave) {
    let (there, here) = (master.files.0.borrow(), slave.files.0.borrow());
    let end = slave.follower.figures().flushed;
    assert_eq!(end, master.shard.figures().flushed.max(end), "everything was copied");
    for (base, bytes) in here.iter() {
        let used = end.saturating_sub(*base).min(bytes.len() as u64) as usize;
        assert!(there[base][..used] == bytes[..used], "segment {base} differs");
    }
}

#[test]
fn a_slave_copies_the_log_of_its_master_and_can_lead_with_it() {
    let mut master = master();
    let topic = master.create_topic("t", 1);
    fill(&mut master, topic, 0, 200);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 300);
    assert_eq!(slave.trouble, [""; 0]);
    fill(&mut master, topic, 4000, 100);
    slave.pass(&mut master, 1000);
    assert_copied(&master, &slave);
    let indexes = |files: &Files| files.1.borrow().keys().copied().collect::<Vec<_>>();
    assert!(!indexes(&slave.files).is_empty());
    assert_eq!(indexes(&slave.files), indexes(&master.files));
    let states = master.shard.figures();
    assert_eq!((states.slaves, states.in_sync, states.replica_lag_bytes), (1, 2, 0));

    slave.handle(&mut master, Input::Stop);
    assert!(slave.stopped);
    let replication = Replication { epoch_id: 5002, ..Replication::default() };
    let mut promoted = master_with(replication, slave.files, master.now);
    let mut offset = 0;
    while offset < 6000 {
        let sent = promoted.fetch(&[FetchQueue::new(topic, 0, offset, 0, 0, 0)], 0);
        let answer = loop {
            promoted.handle(Input::TurnEnd);
            if let Some(answer) = take(&mut promoted, sent) {
                break answer;
            }
        };
        let found = numbers(&answer.run);
        assert_eq!(found.first(), Some(&offset));
        offset += found.len() as u64;
    }
    fill(&mut promoted, topic, 6000, 1);
}

fn status(desk: &mut Desk, sent: u64) -> Option<SendStatus> {
    let answer = take(desk, sent)?;
    assert_eq!(answer.status, Status::Ok);
    Some(frame::read_table::<ProduceAnswer<'_>>(&answer.table).unwrap().status())
}

#[test]
fn consumers_see_nothing_that_a_member_lacks() {
    let mut master = master();
    let topic = master.create_topic("t", 1);
    fill(&mut master, topic, 0, 1);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 300);
    assert_eq!(master.shard.figures().in_sync, 2);
    let sent = master.produce(topic, 0, &run(topic, 0, 20, 1, 100), 1, Flush::Sync);
    master.handle(Input::TurnEnd);
    assert_eq!(
        status(&mut master, sent),
        Some(SendStatus::SendOk),
        "an async_master does not wait"
    );
    let fetched = master.fetch(&[FetchQueue::new(topic, 0, 20, 0, 0, 0)], 10_000);
    master.handle(Input::TurnEnd);
    assert!(take(&mut master, fetched).is_none());
    slave.hear(&mut master);
    assert_eq!(numbers(&take(&mut master, fetched).unwrap().run), [20]);
}

#[test]
fn a_run_from_the_file_ends_where_a_member_does() {
    let mut master = master();
    let topic = master.create_topic("t", 1);
    fill(&mut master, topic, 0, 1);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 300);
    assert_eq!(master.shard.figures().in_sync, 2);
    // So much that the first of it is on disk only, and has an index.
    fill(&mut master, topic, 20, 200);
    let fetched = master.fetch(&[FetchQueue::new(topic, 0, 0, 0, 0, 0)], 0);
    master.handle(Input::TurnEnd);
    let found = numbers(&take(&mut master, fetched).unwrap().run);
    assert_eq!(found, (0..20).collect::<Vec<_>>());
}

#[test]
fn a_sync_master_answers_when_its_slave_has_the_message_and_says_when_there_is_none() {
    let waits = Replication { waits: true, epoch_id: 7, ..Replication::default() };
    let config = ShardConfig { replication: waits.clone(), ..config() };
    let mut master = Desk::one_of_several(config, Files::default(), START);
    assert!(master.shard.is_ready());
    // Until then it waits for slaves that have yet to find it.
    master.advance(2001);
    let topic = master.create_topic("t", 1);
    let send = |master: &mut Desk, number| {
        let sent = master.produce(topic, 0, &run(topic, 0, number, 1, 100), 1, Flush::Sync);
        master.handle(Input::TurnEnd);
        sent
    };
    let alone = send(&mut master, 0);
    assert_eq!(status(&mut master, alone), Some(SendStatus::SlaveNotAvailable));
    assert_eq!(master.shard.figures().stored_weaker, 1);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 300);
    let both = send(&mut master, 1);
    assert_eq!(status(&mut master, both), None);
    slave.hear(&mut master);
    assert_eq!(status(&mut master, both), Some(SendStatus::SendOk));

    slave.is_cut_off = true;
    let late = send(&mut master, 2);
    slave.pass(&mut master, waits.silence_ms + 900);
    assert_eq!(status(&mut master, late), None, "the slave may be back within a second");
    slave.pass(&mut master, 300);
    assert_eq!(status(&mut master, late), Some(SendStatus::SlaveNotAvailable));
}

/// The controller may have elected another master, which will cut the message off: sending it again must not
/// seem unnecessary.
#[test]
fn a_master_that_is_cut_off_calls_nothing_stored() {
    let mut first = master();
    let topic = first.create_topic("t", 1);
    let slave = Counted { replica: 1, id: 901, is_approved: true };
    let elected = Elected { epoch: 9, in_sync: InSync { number: 1, members: vec![slave] } };
    let (waits, epoch_id, elected) = (true, 7, Some(elected));
    let waits = Replication { waits, epoch_id, elected, ..Replication::default() };
    let config = ShardConfig { replication: waits.clone(), ..config() };
    let mut master = Desk::one_of_several(config, first.files, first.now);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 1000);
    let send = |master: &mut Desk, number| {
        let sent = master.produce(topic, 0, &run(topic, 0, number, 1, 100), 1, Flush::Sync);
        master.handle(Input::TurnEnd);
        sent
    };
    let both = send(&mut master, 0);
    slave.pass(&mut master, 100);
    assert_eq!(status(&mut master, both), Some(SendStatus::SendOk));
    slave.is_cut_off = true;
    let late = send(&mut master, 1);
    slave.pass(&mut master, 3 * waits.timeout_ms);
    assert_eq!(status(&mut master, late), None);
}

#[test]
fn a_slave_cuts_what_its_master_does_not_have() {
    let mut old = master();
    let topic = old.create_topic("t", 1);
    fill(&mut old, topic, 0, 10);
    let mut slave = Slave::open(Files::default(), old.now);
    slave.link(&mut old);
    slave.pass(&mut old, 1000);
    slave.handle(&mut old, Input::Stop);
    // The old master writes on by itself, and the slave is promoted.
    old.handle(Input::ConnectionClosed { connection: LINK });
    fill(&mut old, topic, 9000, 120);
    let replication = Replication { epoch_id: 5002, ..Replication::default() };
    let mut new = master_with(replication, slave.files, old.now);
    fill(&mut new, topic, 200, 5);

    let mut slave = Slave::open(old.files, new.now);
    let before = slave.follower.figures().flushed;
    slave.link(&mut new);
    assert!(slave.wants_reopening, "{:?}", slave.trouble);
    let mut slave = slave.reopened(&mut new);
    assert!(slave.follower.figures().flushed < before && slave.follower.figures().cut_bytes > 0);
    slave.link(&mut new);
    slave.pass(&mut new, 1000);
    assert_copied(&new, &slave);
    assert_eq!(new.shard.figures().in_sync, 2);
}

/// While every replica that can lead may lack messages, an election waits for the others.
#[test]
fn a_broker_that_crashed_as_master_can_lead_at_once_after_copying_the_next_one() {
    let mut old = master();
    let topic = old.create_topic("t", 1);
    fill(&mut old, topic, 0, 10);
    let mut slave = Slave::open(Files::default(), old.now);
    slave.link(&mut old);
    slave.pass(&mut old, 1000);
    slave.handle(&mut old, Input::Stop);
    old.handle(Input::ConnectionClosed { connection: LINK });
    let replication = Replication { epoch_id: 5002, ..Replication::default() };
    let mut new = master_with(replication, slave.files, old.now);

    let mut slave = Slave::open(old.files, new.now);
    assert!(slave.follower.view().has_crashed);
    slave.link(&mut new);
    fill(&mut new, topic, 200, 5);
    slave.pass(&mut new, 1000);
    assert_copied(&new, &slave);
    assert!(!slave.follower.view().has_crashed);
}

#[test]
fn a_slave_can_lead_with_what_its_master_had_lost_to_damage() {
    // Topics are numbered by the second in which their master started.
    let now = Now { wall_ms: 1_800_000_000_000, ..START };
    let replication = Replication { epoch_id: 5001, ..Replication::default() };
    let mut master = master_with(replication, Files::default(), now);
    let topic = master.create_topic("t", 1);
    let damaged = master.shard.figures().flushed;
    let lost = master.create_topic("lost", 1);
    fill(&mut master, topic, 0, 3);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 5000);
    master.files.write(damaged, &[0x77; 4096]);
    // The master gives the next topic the same version, and its queue skips offsets.
    let replication = Replication { epoch_id: 5002, ..Replication::default() };
    let mut master = master_with(replication, master.files, master.now);
    assert_eq!(master.shard.damage().len(), 1);
    let next = master.create_topic("next", 1);
    fill(&mut master, topic, 60, 1);
    slave.link(&mut master);
    slave.pass(&mut master, 600);
    slave.handle(&mut master, Input::Stop);
    let replication = Replication { epoch_id: 5003, ..Replication::default() };
    let mut promoted = master_with(replication, slave.files, master.now);
    assert!(lost != next);
    for topic in [topic, lost, next] {
        let sent = promoted.produce(topic, 0, &run(topic, 0, 0, 1, 100), 1, Flush::Sync);
        promoted.handle(Input::TurnEnd);
        assert_eq!(status(&mut promoted, sent), Some(SendStatus::SendOk), "topic {topic}");
    }
}

#[test]
fn a_slave_that_was_away_for_too_long_copies_everything_anew() {
    let mut old = master();
    let topic = old.create_topic("t", 1);
    fill(&mut old, topic, 0, 10);
    let mut slave = Slave::open(Files::default(), old.now);
    slave.link(&mut old);
    slave.pass(&mut old, 600);
    // This master has a log of the same name, and no epoch in common with the slave.
    let replication = Replication { epoch_id: 6001, ..Replication::default() };
    let mut other = master_with(replication, Files::default(), START);
    let topic = other.create_topic("u", 1);
    fill(&mut other, topic, 0, 30);
    slave.link(&mut other);
    assert!(slave.wants_reopening, "{:?}", slave.trouble);
    let mut slave = slave.reopened(&mut other);
    slave.link(&mut other);
    slave.pass(&mut other, 1000);
    assert_copied(&other, &slave);
}

#[test]
fn a_slave_that_lacks_the_oldest_segment_of_its_master_is_the_last_choice() {
    let mut master = master();
    let topic = master.create_topic("t", 1);
    fill(&mut master, topic, 0, 200);
    let mut slave = Slave::open(Files::default(), master.now);
    for is_lacking in [false, true] {
        if is_lacking {
            slave.files.remove_segment(0).unwrap();
            slave = slave.reopened(&mut master);
        }
        slave.link(&mut master);
        slave.pass(&mut master, 2000);
        assert_copied(&master, &slave);
        assert_eq!(slave.follower.view().is_damaged, is_lacking);
    }
}

/// A slave that copied all of this without any time passing: its replica page says nothing of it.
fn crashed_copy(master: &mut Desk) -> (Files, u64) {
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(master);
    assert_eq!(slave.trouble, [""; 0]);
    let end = slave.follower.figures().flushed;
    assert!(end > 2 << 20, "{end}");
    master.handle(Input::ConnectionClosed { connection: LINK });
    (slave.files, end)
}

#[test]
fn a_torn_write_is_found_before_a_whole_segment() {
    let mut master = master();
    let topic = master.create_topic("t", 1);
    fill(&mut master, topic, 0, 200);
    let (files, end) = crashed_copy(&mut master);
    files.write(600 << 10, &[0; 4096]);
    let mut slave = Slave::open(files, master.now);
    let figures = slave.follower.figures();
    assert!(figures.flushed <= 600 << 10 && figures.torn_bytes > end / 2, "{figures:?}");
    slave.link(&mut master);
    slave.pass(&mut master, 1000);
    assert_copied(&master, &slave);
}

#[test]
fn a_slave_that_crashed_still_knows_who_wrote_its_log() {
    let mut first = master();
    let topic = first.create_topic("t", 1);
    fill(&mut first, topic, 0, 100);
    let replication = Replication { epoch_id: 5002, ..Replication::default() };
    let mut master = master_with(replication, first.files, first.now);
    fill(&mut master, topic, 2000, 100);
    let (files, end) = crashed_copy(&mut master);
    let mut slave = Slave::open(files, master.now);
    slave.link(&mut master);
    assert!(!slave.wants_reopening, "it has nothing to cut");
    assert_eq!(slave.follower.figures().flushed, end);
}

/// A master that has holes in its log, and the topic of which nothing has expired.
fn master_with_holes() -> (Desk, u32) {
    let replication = Replication { epoch_id: 5001, replica_id: 900, ..Replication::default() };
    let config = ShardConfig {
        replication,
        retention_ms: 0,
        hole_bytes_min: 16 << 10,
        snapshot_bytes: 256 << 10,
        snapshot_pause_ms: 0,
        ..config()
    };
    let mut master = Desk::open(config, Files::default());
    let kept = master.create_topic("kept", 1);
    let short = master.create_topic_for("short", 1, 2_000);
    for n in 0..60 {
        fill(&mut master, kept, n * 40, 2);
        fill(&mut master, short, n * 40, 2);
    }
    (0..60).for_each(|_| master.advance(1000));
    assert!(master.shard.figures().punched_bytes > 0);
    (master, kept)
}

#[test]
fn a_hole_is_no_torn_tail() {
    let (mut master, _) = master_with_holes();
    let (files, end) = crashed_copy(&mut master);
    let slave = Slave::open(files, master.now);
    assert_eq!(slave.follower.figures().flushed, end);
}

/// Ends a copy after the first hole that has a unit behind it.
fn end_after_hole(files: &Files) {
    let unit_at = |segment: &[u8], at: usize| {
        UnitHeader::read(&segment[at..]).map(|header| header.unit_bytes.get() as usize)
    };
    let mut segments = files.0.borrow_mut();
    let (mut end, mut first) = (0, 0);
    for (base, segment) in segments.iter() {
        let (mut at, mut is_behind_hole) = (0, false);
        while at < segment.len() && end == 0 {
            match unit_at(segment, at) {
                Some(_) if is_behind_hole => (end, first) = (base + at as u64, *base),
                Some(bytes) => at += bytes,
                None => (at, is_behind_hole) = (at + BLOCK_BYTES, true),
            }
        }
    }
    assert!(end > 0, "no hole lies before a unit");
    segments.retain(|base, _| *base <= first);
    segments.get_mut(&first).unwrap()[(end - first) as usize..].fill(0);
    files.1.borrow_mut().retain(|base, _| *base < first);
    let mut pages = files.2.borrow_mut();
    let newest = pages.chunks(BLOCK_BYTES).filter_map(Page::read).max_by_key(|(_, n)| *n);
    let (mut page, counter) = newest.unwrap();
    (page.durable, page.watermark) = (LogPosition(end), LogPosition(end));
    let at = counter as usize % 2 * BLOCK_BYTES;
    pages[at..at + BLOCK_BYTES].copy_from_slice(&page.write(counter));
}

#[test]
fn a_copy_that_ended_with_a_hole_continues_behind_it() {
    let (mut master, kept) = master_with_holes();
    let (files, _) = crashed_copy(&mut master);
    end_after_hole(&files);
    let mut slave = Slave::open(files, master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 2_000);
    assert_eq!(slave.trouble, [""; 0]);
    assert_eq!(slave.read_all(&mut master, kept, 0), (0..2_400).collect::<Vec<_>>());
}

#[test]
fn a_slave_with_a_full_disk_keeps_its_master_and_little_in_memory() {
    let mut master = master();
    let topic = master.create_topic("t", 1);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 300);
    slave.is_full = true;
    let mut held = 0;
    for round in 0..30 {
        fill(&mut master, topic, round * 400, 20);
        slave.pass(&mut master, 1_000);
        if round % 10 == 9 {
            // It is not sent more on each new connection.
            slave.handle(&mut master, Input::Unlinked);
            slave.link(&mut master);
        }
        let figures = slave.follower.figures();
        let waits = figures.appended - figures.flushed;
        assert!(round < 15 || waits <= held, "{waits} bytes wait in memory, {held} did before");
        held = held.max(waits);
    }
    assert_eq!(slave.trouble, [""; 0], "the master is not silent");
    slave.ask(&mut master, Opcode::QueryShard, |fbb| QueryShard::create(fbb, &QueryShardArgs {}));
    let answer = slave.answer().expect("it answers");
    let answer = frame::read_table::<QueryShardAnswer<'_>>(&answer.table).unwrap();
    assert!(answer.refuses().unwrap_or_default().contains("no space left"), "{answer:?}");

    slave.is_full = false;
    slave.pass(&mut master, 5_000);
    assert_copied(&master, &slave);
}
