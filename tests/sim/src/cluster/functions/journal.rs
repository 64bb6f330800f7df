//! What a broker was sent, and which versions of the function it had since. Whether a message matches is
//! decided here, without running anything.

use crate::modules::FAULT_TRIGGER_BYTES;

pub(super) const QUEUES: u32 = 2;

/// A version of the function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FunctionVersion {
    Missing,
    Plain,
    Inverse,
}

/// The filter of a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SqlSelector {
    WithoutCall,
    Call,
    NotCall,
    PaidAndCall,
}

impl SqlSelector {
    pub(super) const ALL: [SqlSelector; 4] = [
        SqlSelector::WithoutCall,
        SqlSelector::Call,
        SqlSelector::NotCall,
        SqlSelector::PaidAndCall,
    ];

    pub(super) fn sql(self) -> &'static str {
        match self {
            SqlSelector::WithoutCall => "TAGS = 'paid'",
            SqlSelector::Call => "f('a')",
            SqlSelector::NotCall => "NOT f('a')",
            SqlSelector::PaidAndCall => "TAGS = 'paid' AND f('a')",
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct JournaledMessage {
    last_byte: u8,
    is_paid: bool,
    /// The deploy after which the message was sent.
    deploy_index_at_send: usize,
}

/// The messages and deploys of one broker, in order.
pub(super) struct DeployJournal {
    queues: [Vec<JournaledMessage>; QUEUES as usize],
    versions: Vec<FunctionVersion>,
}

impl DeployJournal {
    pub(super) fn new() -> DeployJournal {
        DeployJournal { queues: Default::default(), versions: vec![FunctionVersion::Missing] }
    }

    /// The number of the last deploy.
    pub(super) fn latest_deploy(&self) -> usize {
        self.versions.len() - 1
    }

    pub(super) fn record_deploy(&mut self, version: FunctionVersion) {
        self.versions.push(version);
    }

    pub(super) fn was_function_missing(&self, deploy: usize) -> bool {
        self.versions[deploy] == FunctionVersion::Missing
    }

    pub(super) fn record_send(&mut self, queue: u32, last_byte: u8, is_paid: bool) {
        let deploy = self.latest_deploy();
        self.queues[queue as usize].push(JournaledMessage {
            last_byte,
            is_paid,
            deploy_index_at_send: deploy,
        });
    }

    pub(super) fn end_offset(&self, queue: u32) -> u64 {
        self.queues[queue as usize].len() as u64
    }

    /// Whether any version since deploy `since_deploy`, and since the message was sent, gives the filter
    /// result `delivered`.
    pub(super) fn is_filter_result_possible(
        &self,
        selector: SqlSelector,
        (queue, offset): (u32, u64),
        since_deploy: usize,
        delivered: bool,
    ) -> bool {
        let JournaledMessage { last_byte, is_paid, deploy_index_at_send: deploy } =
            self.queues[queue as usize][offset as usize];
        let delivers = |version: &FunctionVersion| match selector {
            SqlSelector::WithoutCall => Some(is_paid),
            SqlSelector::PaidAndCall if !is_paid => Some(false),
            _ if *version == FunctionVersion::Missing => None,
            _ if FAULT_TRIGGER_BYTES.contains(&last_byte) => Some(true),
            _ if last_byte == b'?' => Some(false),
            _ => Some(
                (last_byte == b'a')
                    ^ (*version == FunctionVersion::Inverse)
                    ^ (selector == SqlSelector::NotCall),
            ),
        };
        self.versions[deploy.max(since_deploy)..]
            .iter()
            .any(|version| delivers(version) == Some(delivered))
    }
}
