//! Requests of operators and applications. Time passes while they wait.

use super::super::ShardAddress;
use super::super::broker::{encode_request, parse_frame};
use super::super::transport::ResponseSlot;
use super::OperatorSimulation;
use ringmq_schema::connection::Refusal;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Follow, Verifiable, WIPOffset};
use ringmq_schema::frame::read_large_table;
use ringmq_schema::opcode::Opcode;

const RESPONSE_TIMEOUT_MS: u64 = 15_000;
/// Maximum attempts while a broker is busy or not ready.
const ATTEMPTS_MAX: u32 = 20;
const BACKOFF_MS: u64 = 40;

pub(super) type StepResult<T = ()> = Result<T, StepError>;
pub(super) type TableBuilder = FlatBufferBuilder<'static>;

pub(super) struct StepError {
    /// The status, if the error is a broker's response.
    pub(super) status: Option<Status>,
    pub(super) text: String,
}

/// The table and the records of a successful response.
pub(super) struct SuccessResponse {
    table: Vec<u8>,
    pub(super) records: Vec<u8>,
}

pub(super) fn fail<T>(text: impl Into<String>) -> StepResult<T> {
    Err(StepError { status: None, text: text.into() })
}

/// Fails for the status of one queue in a response.
pub(super) fn check_status(code: u16) -> StepResult {
    if code == 0 { Ok(()) } else { fail(format!("a queue is {}", Status::from_code(code))) }
}

impl SuccessResponse {
    pub(super) fn parse_table<'a, T: Follow<'a> + Verifiable + 'a>(&'a self) -> T::Inner {
        read_large_table::<T>(&self.table).expect("responses are valid")
    }
}

impl OperatorSimulation {
    /// The stamp of a new command.
    pub(super) fn new_change_stamp(&mut self) -> u64 {
        (self.clock.now().wall_ms as u64) << 16 | self.random.below(1 << 16)
    }

    pub(super) fn all_shards(&self) -> Vec<ShardAddress> {
        let shards_of = |at: usize| {
            (0..self.nodes[at].shard_count()).map(move |shard| ShardAddress { broker: at, shard })
        };
        self.online_masters().into_iter().flat_map(shards_of).collect()
    }

    pub(super) fn request<T>(
        &mut self,
        to: ShardAddress,
        opcode: Opcode,
        build: impl FnOnce(&mut TableBuilder) -> WIPOffset<T>,
    ) -> StepResult<SuccessResponse> {
        let request = encode_request(opcode, to.shard, &[], build);
        self.call(to, &request)
    }

    /// Sends a change to these brokers. The status `tolerated` is an error only if none applied it.
    pub(super) fn broadcast_change<T>(
        &mut self,
        brokers: &[usize],
        opcode: Opcode,
        tolerated: Status,
        build: impl Fn(&mut TableBuilder) -> WIPOffset<T>,
    ) -> StepResult {
        let done = self.request_each(brokers, opcode, tolerated, build)?;
        if done.is_empty() { fail(format!("no broker has done it ({tolerated})")) } else { Ok(()) }
    }

    /// Like `broadcast_change`, but also succeeds if every broker responds with `tolerated`.
    /// Returns those that applied the change.
    pub(super) fn request_each<T>(
        &mut self,
        brokers: &[usize],
        opcode: Opcode,
        tolerated: Status,
        build: impl Fn(&mut TableBuilder) -> WIPOffset<T>,
    ) -> StepResult<Vec<usize>> {
        let mut done = Vec::new();
        let mut result = Ok(());
        for at in brokers {
            match self.request(ShardAddress::home(*at), opcode, &build) {
                Ok(_) => done.push(*at),
                Err(error) if error.status == Some(tolerated) => {}
                Err(error) => result = Err(error),
            }
            // A metadata sync can overtake the request.
            if self.random.percent(30) {
                self.wait(1);
            }
        }
        result.map(|()| done)
    }

    pub(super) fn call(&mut self, to: ShardAddress, request: &[u8]) -> StepResult<SuccessResponse> {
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

    fn call_once(
        &mut self,
        ShardAddress { broker: at, shard }: ShardAddress,
        request: &[u8],
    ) -> StepResult<SuccessResponse> {
        let slot = ResponseSlot::default();
        let mut response = None;
        self.nodes[at].handle_request(shard, request.to_vec(), slot.clone());
        self.wait_until(RESPONSE_TIMEOUT_MS, |_| {
            response = slot.take();
            response.is_some()
        });
        let bytes = response.expect("a broker responds").or_else(fail)?;
        let frame = parse_frame(&bytes).expect("responses are whole");
        let response =
            SuccessResponse { table: frame.table.to_vec(), records: frame.records.to_vec() };
        let status = frame.header.status();
        if status == Status::Ok {
            return Ok(response);
        }
        let reason = response.parse_table::<Refusal<'_>>().message().unwrap_or_default();
        let text = format!("{}: {status}: {reason}", self.nodes[at].name);
        Err(StepError { status: Some(status), text })
    }
}
