//! What a broker was sent, and which versions of the function it had since. Whether a message matches is
//! decided here, without running anything.

use crate::modules::FAULTS;

pub(super) const QUEUES: u32 = 2;

/// A version of the function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    Missing,
    Plain,
    Inverse,
}

/// The filter of a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selector {
    WithoutCall,
    Call,
    NotCall,
    PaidAndCall,
}

impl Selector {
    pub(super) const ALL: [Selector; 4] =
        [Selector::WithoutCall, Selector::Call, Selector::NotCall, Selector::PaidAndCall];

    pub(super) fn sql(self) -> &'static str {
        match self {
            Selector::WithoutCall => "TAGS = 'paid'",
            Selector::Call => "f('a')",
            Selector::NotCall => "NOT f('a')",
            Selector::PaidAndCall => "TAGS = 'paid' AND f('a')",
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Sent {
    last: u8,
    is_paid: bool,
    /// The deploy after which it was sent.
    deploy: usize,
}

/// The messages and deploys of one broker, in order.
pub(super) struct Journal {
    queues: [Vec<Sent>; QUEUES as usize],
    versions: Vec<Version>,
}

impl Journal {
    pub(super) fn new() -> Journal {
        Journal { queues: Default::default(), versions: vec![Version::Missing] }
    }

    /// The number of the last deploy.
    pub(super) fn deploy(&self) -> usize {
        self.versions.len() - 1
    }

    pub(super) fn deployed(&mut self, version: Version) {
        self.versions.push(version);
    }

    pub(super) fn was_missing(&self, deploy: usize) -> bool {
        self.versions[deploy] == Version::Missing
    }

    pub(super) fn sent(&mut self, queue: u32, last: u8, is_paid: bool) {
        let deploy = self.deploy();
        self.queues[queue as usize].push(Sent { last, is_paid, deploy });
    }

    pub(super) fn end(&self, queue: u32) -> u64 {
        self.queues[queue as usize].len() as u64
    }

    /// Whether some version since a deploy, and since the message was sent, delivers it or else skips it.
    pub(super) fn allows(
        &self,
        selector: Selector,
        (queue, offset): (u32, u64),
        since: usize,
        delivered: bool,
    ) -> bool {
        let Sent { last, is_paid, deploy } = self.queues[queue as usize][offset as usize];
        let delivers = |version: &Version| match selector {
            Selector::WithoutCall => Some(is_paid),
            Selector::PaidAndCall if !is_paid => Some(false),
            _ if *version == Version::Missing => None,
            _ if FAULTS.contains(&last) => Some(true),
            _ if last == b'?' => Some(false),
            _ => Some(
                (last == b'a') ^ (*version == Version::Inverse) ^ (selector == Selector::NotCall),
            ),
        };
        self.versions[deploy.max(since)..]
            .iter()
            .any(|version| delivers(version) == Some(delivered))
    }
}
