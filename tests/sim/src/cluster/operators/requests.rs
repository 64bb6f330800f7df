//! Requests of operators and applications. Time passes while they wait.

use super::super::broker::whole;
use super::super::wire::ResponseSlot;
use super::World;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::Refusal;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Follow, Verifiable, WIPOffset};
use ringmq_schema::frame::read_large_table;
use ringmq_schema::opcode::Opcode;

const RESPONSE_MS_MAX: u64 = 15_000;
/// For a broker that is not ready.
const ATTEMPTS_MAX: u32 = 20;
const BACKOFF_MS: u64 = 40;

pub(super) type Fallible<T = ()> = Result<T, StepError>;
pub(super) type Tables = FlatBufferBuilder<'static>;
/// The index of a node, and one of its shards.
pub(super) type ShardAddress = (usize, u16);

pub(super) struct StepError {
    /// Of a broker's response.
    pub(super) status: Option<Status>,
    pub(super) text: String,
}

/// A response that is no error.
pub(super) struct Response {
    table: Vec<u8>,
    pub(super) run: Vec<u8>,
}

pub(super) fn fail<T>(text: impl Into<String>) -> Fallible<T> {
    Err(StepError { status: None, text: text.into() })
}

/// Fails for the status of one queue in a response.
pub(super) fn check_status(code: u16) -> Fallible {
    if code == 0 { Ok(()) } else { fail(format!("a queue is {}", Status::from_code(code))) }
}

impl Response {
    pub(super) fn read<'a, T: Follow<'a> + Verifiable + 'a>(&'a self) -> T::Inner {
        read_large_table::<T>(&self.table).expect("responses are valid")
    }
}

impl World {
    /// The stamp of a new command.
    pub(super) fn stamp(&mut self) -> u64 {
        (self.clock.now().wall_ms as u64) << 16 | self.random.below(1 << 16)
    }

    pub(super) fn all_shards(&self) -> Vec<ShardAddress> {
        let of = |at: usize| (0..self.nodes[at].shard_count()).map(move |shard| (at, shard));
        self.masters().into_iter().flat_map(of).collect()
    }

    pub(super) fn ask<T>(
        &mut self,
        to: ShardAddress,
        opcode: Opcode,
        build: impl FnOnce(&mut Tables) -> WIPOffset<T>,
    ) -> Fallible<Response> {
        let mut request = Vec::new();
        FrameBuilder::new().request(&mut request, opcode, to.1, 1, &[], build);
        self.call(to, &request)
    }

    /// Sends a change to these brokers. Returns those that have made it. The status `excused` fails it
    /// only if none has.
    pub(super) fn ask_all<T>(
        &mut self,
        brokers: &[usize],
        opcode: Opcode,
        excused: Status,
        build: impl Fn(&mut Tables) -> WIPOffset<T>,
    ) -> Fallible<Vec<usize>> {
        let done = self.ask_each(brokers, opcode, excused, build)?;
        if done.is_empty() { fail(format!("no broker has done it ({excused})")) } else { Ok(done) }
    }

    /// The same, but all may be excused.
    pub(super) fn ask_each<T>(
        &mut self,
        brokers: &[usize],
        opcode: Opcode,
        excused: Status,
        build: impl Fn(&mut Tables) -> WIPOffset<T>,
    ) -> Fallible<Vec<usize>> {
        let (mut done, mut result) = (Vec::new(), Ok(()));
        for at in brokers {
            match self.ask((*at, 0), opcode, &build) {
                Ok(_) => done.push(*at),
                Err(error) if error.status == Some(excused) => {}
                Err(error) => result = Err(error),
            }
            // An exchange can outrun the request.
            if self.random.percent(30) {
                self.wait(1);
            }
        }
        result.map(|()| done)
    }

    pub(super) fn call(&mut self, to: ShardAddress, request: &[u8]) -> Fallible<Response> {
        for _ in 1..ATTEMPTS_MAX {
            match self.call_once(to, request) {
                Err(StepError { status: Some(Status::NotReady | Status::Busy), .. }) => {
                    self.wait(BACKOFF_MS);
                }
                result => return result,
            }
        }
        self.call_once(to, request)
    }

    fn call_once(&mut self, (at, shard): ShardAddress, request: &[u8]) -> Fallible<Response> {
        let (slot, mut response) = (ResponseSlot::default(), None);
        self.nodes[at].request(shard, request.to_vec(), slot.clone());
        self.wait_until(RESPONSE_MS_MAX, |_| {
            response = slot.take();
            response.is_some()
        });
        let bytes = response.expect("a broker responds").or_else(fail)?;
        let frame = whole(&bytes).expect("responses are whole");
        let response = Response { table: frame.table.to_vec(), run: frame.run.to_vec() };
        let status = frame.header.status();
        if status == Status::Ok {
            return Ok(response);
        }
        let reason = response.read::<Refusal<'_>>().message().unwrap_or_default();
        let text = format!("{}: {status}: {reason}", self.nodes[at].name);
        Err(StepError { status: Some(status), text })
    }
}
