//! The layout of a fixed topic: its brokers, and the number of queues on each.
//!
//! Producers hash message groups and keys over the layout, not over the brokers that they can see.
//! So a group keeps its queue whichever brokers are drained, offline or new.
//!
//! The wire and the log have the same bytes: for each broker `u32 queues, u16 length`, then its
//! name; little endian, sorted by name.

use crate::growth::TopicGrowth;
use crate::limits::{GROWTH_ENDS_MAX, LAYOUT_BYTES_MAX, QUEUES_PER_TOPIC_MAX};
use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

/// Bytes of a broker's entry without its name.
const ENTRY_BYTES: usize = 6;

/// The brokers of a fixed topic with their queue counts. Has at least one broker, each once and
/// with at least one queue.
///
/// Brokers that could not reach each other may have fixed a topic differently. Then the greater
/// layout wins everywhere: the one with more brokers, and among those the one that sorts last.
/// With the same queues, the one that records more [growths](crate::growth) wins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicLayout {
    brokers: Arc<[(Arc<str>, u32)]>,
    /// Encoded apart from the brokers.
    pub(crate) growths: Arc<[TopicGrowth]>,
}

/// Why a layout is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LayoutError {
    /// The layout has no broker.
    #[error("the layout has no broker")]
    Empty,
    /// The encoded layout has this many bytes, which exceeds the limit.
    #[error("the layout has {0} bytes, at most {LAYOUT_BYTES_MAX} are allowed")]
    TooLong(usize),
    /// A broker has no queues, or too many.
    #[error("the layout has {1} queues on broker {0}; 1 to {QUEUES_PER_TOPIC_MAX} are allowed")]
    Queues(Arc<str>, u32),
    /// A name is empty, repeated or out of order.
    #[error("the brokers of the layout must have distinct names, in ascending order")]
    Names,
    /// The bytes end within an entry, or a name is not UTF-8.
    #[error("the layout is malformed")]
    Malformed,
    /// A growth has end offsets, although its new queues have no single parent.
    #[error("its brokers have different numbers of queues")]
    UnequalQueueCounts,
    /// The growths have this many end offsets, which exceeds the limit.
    #[error("its growths would record {0} queues, at most {GROWTH_ENDS_MAX} are allowed")]
    TooManyEnds(usize),
}

impl TopicLayout {
    /// A layout of these brokers, which are sorted by name.
    pub fn new(brokers: Vec<(Arc<str>, u32)>) -> Result<TopicLayout, LayoutError> {
        let Some((first, _)) = brokers.first() else { return Err(LayoutError::Empty) };
        if first.is_empty() || !brokers.is_sorted_by(|a, b| a.0 < b.0) {
            return Err(LayoutError::Names);
        }
        let allowed = 1..=QUEUES_PER_TOPIC_MAX;
        if let Some((name, queues)) = brokers.iter().find(|(_, queues)| !allowed.contains(queues)) {
            return Err(LayoutError::Queues(Arc::clone(name), *queues));
        }
        let layout = TopicLayout { brokers: brokers.into(), growths: Arc::default() };
        match layout.encoded_bytes() {
            bytes if bytes > LAYOUT_BYTES_MAX => Err(LayoutError::TooLong(bytes)),
            _ => Ok(layout),
        }
    }

    /// Reads what [`TopicLayout::to_bytes`] wrote.
    pub fn from_bytes(mut bytes: &[u8]) -> Result<TopicLayout, LayoutError> {
        if bytes.len() > LAYOUT_BYTES_MAX {
            return Err(LayoutError::TooLong(bytes.len()));
        }
        let mut brokers = Vec::new();
        while !bytes.is_empty() {
            brokers.push(read_entry(&mut bytes).ok_or(LayoutError::Malformed)?);
        }
        TopicLayout::new(brokers)
    }

    /// Encodes the layout for the wire and the log.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_bytes());
        for (name, queues) in self.brokers() {
            out.extend_from_slice(&queues.to_le_bytes());
            out.extend_from_slice(&(name.len() as u16).to_le_bytes());
            out.extend_from_slice(name.as_bytes());
        }
        out
    }

    /// Length of [`TopicLayout::to_bytes`].
    pub fn encoded_bytes(&self) -> usize {
        self.brokers.iter().map(|(name, _)| ENTRY_BYTES + name.len()).sum()
    }

    /// The brokers, sorted by name, each with its number of queues.
    pub fn brokers(&self) -> &[(Arc<str>, u32)] {
        &self.brokers
    }

    /// Whether both have the same queues, whichever growths they record.
    pub fn has_same_queues(&self, other: &TopicLayout) -> bool {
        self.brokers == other.brokers
    }

    /// The layout with `factor` times as many queues on each broker.
    pub fn with_queues_multiplied(&self, factor: u32) -> Result<TopicLayout, LayoutError> {
        let grown =
            self.brokers.iter().map(|(name, n)| (Arc::clone(name), n.saturating_mul(factor)));
        Ok(TopicLayout { growths: Arc::clone(&self.growths), ..TopicLayout::new(grown.collect())? })
    }

    /// Number of queues on a broker; 0 outside the layout.
    pub fn queue_count_on(&self, broker: &str) -> u32 {
        self.brokers.iter().find(|(name, _)| **name == *broker).map_or(0, |(_, queues)| *queues)
    }
}

fn read_entry(bytes: &mut &[u8]) -> Option<(Arc<str>, u32)> {
    let (queues, rest) = bytes.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let (name, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
    *bytes = rest;
    Some((std::str::from_utf8(name).ok()?.into(), u32::from_le_bytes(*queues)))
}

impl Ord for TopicLayout {
    fn cmp(&self, other: &TopicLayout) -> Ordering {
        let [ours, theirs] =
            [self, other].map(|it| (it.brokers.len(), &it.brokers, it.growths.len(), &it.growths));
        ours.cmp(&theirs)
    }
}

impl PartialOrd for TopicLayout {
    fn partial_cmp(&self, other: &TopicLayout) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Formats as `8 on broker-a, 8 on broker-b`.
impl fmt::Display for TopicLayout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (name, queues)) in self.brokers.iter().enumerate() {
            write!(f, "{}{queues} on {name}", if at == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}
