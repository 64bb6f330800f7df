//! The format of a backup.
//!
//! ```text
//! points/ROUND-TIME-DATA_TIME-SHA256   a restore point, as JSON: its writer, and its manifest's pages
//! data/ROUND-SHA256                    a chunk of a log, or a page of a manifest's JSON
//! ```
//!
//! `DATA_TIME` is left out if it is unknown.
//!
//! Invariants:
//! - an object never changes, and is verified against its name whenever it is read;
//! - a point uses only objects of its own round and of the point before it. So what is older than a
//!   point, and unused by it, is unused by all later ones.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use data_encoding::HEXLOWER;
use ringmq_core::hole::{PunchedLogHoles, PunchedSegmentHoles};
use ringmq_schema::checksum::crc32;
use serde::{Deserialize, Serialize};

use super::store::{BackupStore, OBJECT_BYTES_MAX, REQUESTS_MAX, StoreRequest};
use crate::directory::DirectoryIdentity;
use crate::error::OfflineError;

pub(super) const BACKUP_FORMAT: u32 = 1;
pub(super) const POINTS_PREFIX: &str = "points";
pub(super) const DATA_PREFIX: &str = "data";
/// A page has this many JSON objects on average.
const PAGE_ENTRIES: u32 = 64;

/// The object name of a restore point, and the fields encoded in it.
#[derive(Debug, Clone)]
pub struct RestorePointName {
    pub(super) name: String,
    /// The number of the round that created it, from 1 on.
    pub round: u64,
    /// Nothing in the point is newer.
    pub time_ms: u64,
    /// The point has all that its replica set had acknowledged before this time.
    pub data_time_ms: Option<u64>,
}

/// A restore point that was stored or verified.
#[derive(Debug)]
pub struct RestorePointSummary {
    /// Its round and times.
    pub name: RestorePointName,
    /// Bytes of its logs.
    pub log_bytes: u64,
    /// The number of corrupt ranges in its logs.
    pub corrupt_ranges: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct RestorePoint {
    pub(super) format: u32,
    pub(super) host: String,
    pub(super) identity: DirectoryIdentity,
    /// The point has all that the data directory had at this time.
    pub(super) begun_ms: u64,
    pub(super) pages: Vec<String>,
}

/// Describes the backed-up content of a data directory.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct BackupManifest {
    /// The small files, by name.
    pub(super) files: BTreeMap<String, String>,
    pub(super) shards: Vec<ShardManifest>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ShardManifest {
    /// Segments by base position.
    pub(super) segments: BTreeMap<u64, SegmentEntry>,
    /// Chunks by log position. The gaps between them are zeros.
    pub(super) chunks: BTreeMap<u64, SegmentChunk>,
    /// Start and end positions of the durable ranges that have neither valid units nor a hole.
    pub(super) corrupt: BTreeMap<u64, u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SegmentEntry {
    pub(super) bytes: u64,
    /// Start position and length of each hole. A chunk may be older than a hole in it.
    pub(super) holes: Vec<(u64, u64)>,
}

/// A contiguous range of one segment, stored as one object.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SegmentChunk {
    /// `None`: the chunk ends in a corrupt range.
    pub(super) last_unit: Option<WriteUnitId>,
    pub(super) bytes: u64,
    pub(super) object: String,
    /// The store time in the last unit that has a record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) store_ms: Option<u64>,
}

/// Identifies a write unit. Two logs that have the same one are equal up to it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct WriteUnitId {
    pub(super) position: u64,
    pub(super) epoch: u32,
    pub(super) epoch_id: u64,
    /// Position of the snapshot that the unit refers to.
    pub(super) snapshot: u64,
    /// Where the log continues.
    pub(super) next: u64,
}

/// Why a restore point cannot be read.
#[derive(Debug)]
pub enum BackupReadError {
    /// An object cannot be used.
    MissingOrCorruptObject {
        /// Its name in the store.
        name: String,
        /// `missing` or `corrupt`.
        state: &'static str,
    },
    /// Any other failure.
    Other(OfflineError),
}

impl From<OfflineError> for BackupReadError {
    fn from(failure: OfflineError) -> BackupReadError {
        BackupReadError::Other(failure)
    }
}

impl BackupReadError {
    /// The failure, without a search for a point that is intact.
    pub(super) fn into_failure(self, store: &BackupStore) -> OfflineError {
        match self {
            BackupReadError::MissingOrCorruptObject { name, state } => {
                OfflineError::new(format!("{}/{name} is {state}", store.url), "")
            }
            BackupReadError::Other(failure) => failure,
        }
    }
}

impl RestorePointName {
    pub(super) fn new(
        round: u64,
        time_ms: u64,
        data_time_ms: Option<u64>,
        content: &[u8],
    ) -> RestorePointName {
        let data_time = data_time_ms.map(|ms| format!("{ms}-")).unwrap_or_default();
        let name = format!("{POINTS_PREFIX}/{round:010}-{time_ms}-{data_time}{}", sha256(content));
        RestorePointName { name, round, time_ms, data_time_ms }
    }

    fn parse(name: String) -> Option<RestorePointName> {
        let mut times = name.rsplit_once('-')?.0.split('-').skip(1).map(|it| it.parse().ok());
        let (time_ms, data_time_ms) = (times.next()??, times.next().flatten());
        Some(RestorePointName { round: object_round(&name)?, time_ms, data_time_ms, name })
    }

    /// Lists all restore points, or those after the name `after`, oldest first.
    pub(super) fn list(
        store: &BackupStore,
        after: Option<&str>,
    ) -> Result<Vec<RestorePointName>, OfflineError> {
        let names = store.list_object_sizes(POINTS_PREFIX, after)?.into_keys();
        Ok(names.filter_map(RestorePointName::parse).collect())
    }

    pub(super) fn read(&self, store: &BackupStore) -> Result<RestorePoint, BackupReadError> {
        let content = download_concatenated(store, std::slice::from_ref(&self.name))?;
        let point = serde_json::from_slice::<RestorePoint>(&content).ok();
        Ok(point
            .filter(|point| point.format == BACKUP_FORMAT)
            .ok_or_else(|| unknown_format_error(store))?)
    }

    pub(super) fn read_with_manifest(
        &self,
        store: &BackupStore,
    ) -> Result<(RestorePoint, BackupManifest), BackupReadError> {
        let point = self.read(store)?;
        let manifest = BackupManifest::parse(&download_concatenated(store, &point.pages)?);
        Ok((point, manifest.ok_or_else(|| unknown_format_error(store))?))
    }
}

impl BackupManifest {
    fn parse(json: &[u8]) -> Option<BackupManifest> {
        serde_json::from_slice(json).ok().filter(BackupManifest::is_valid)
    }

    /// The objects that a point with this manifest uses.
    pub(super) fn objects_with_pages(&self, point: &RestorePoint) -> Vec<String> {
        self.chunks().map(|chunk| &chunk.object).chain(&point.pages).cloned().collect()
    }

    pub(super) fn chunks(&self) -> impl Iterator<Item = &SegmentChunk> {
        self.shards.iter().flat_map(|shard| shard.chunks.values())
    }

    pub(super) fn bytes(&self) -> u64 {
        self.chunks().map(|chunk| chunk.bytes).sum()
    }

    pub(super) fn summary(&self, name: RestorePointName) -> RestorePointSummary {
        let corrupt_ranges = self.shards.iter().map(|shard| shard.corrupt.len() as u64).sum();
        RestorePointSummary { name, log_bytes: self.bytes(), corrupt_ranges }
    }

    /// Splits the JSON at content-defined boundaries, so that a round changes only few pages.
    pub(super) fn split_json_into_pages(&self) -> Vec<Vec<u8>> {
        let json = serde_json::to_vec(self).expect("its keys are numbers and strings");
        let entries: Vec<&[u8]> = json.split_inclusive(|byte| *byte == b'}').collect();
        let pages = entries.split_inclusive(|entry| crc32(entry).is_multiple_of(PAGE_ENTRIES));
        pages.map(|page| page.concat()).collect()
    }

    /// Whether each chunk fits into an object, and each chunk and hole is within one segment.
    fn is_valid(&self) -> bool {
        self.chunks().all(|chunk| chunk.bytes <= OBJECT_BYTES_MAX)
            && self.shards.iter().all(|shard| {
                let segments = shard.segments.iter().map(|(base, it)| (*base, it.bytes));
                let chunks = shard.chunks.iter().map(|(position, it)| (*position, it.bytes));
                let holes = shard.segments.values().flat_map(|it| it.holes.iter().copied());
                segments.chain(chunks).chain(holes).all(|(position, bytes)| {
                    let segment = shard.segments.range(..=position).next_back();
                    let both = segment.zip(position.checked_add(bytes));
                    both.is_some_and(|((base, segment), end)| end - base <= segment.bytes)
                })
            })
    }
}

impl ShardManifest {
    pub(super) fn last_unit(&self) -> Option<WriteUnitId> {
        self.chunks.values().rev().find_map(|chunk| chunk.last_unit)
    }

    pub(super) fn last_store_ms(&self) -> Option<u64> {
        self.chunks.values().rev().find_map(|chunk| chunk.store_ms)
    }

    pub(super) fn end_position(&self) -> u64 {
        self.last_unit().map_or(0, |unit| unit.next)
    }

    /// The parts of a segment, below the end of the log, that no chunk has.
    pub(super) fn ranges_without_chunks(&self, segment: Range<u64>) -> Vec<Range<u64>> {
        let mut gaps = Vec::new();
        let mut from = segment.start;
        for (&position, chunk) in self.chunks.range(segment.clone()) {
            gaps.push(from..position);
            from = (position + chunk.bytes).max(chunk.last_unit.map_or(0, |unit| unit.next));
        }
        gaps.push(from..segment.end.min(self.end_position()));
        gaps.retain(|gap| gap.start < gap.end);
        gaps
    }

    pub(super) fn holes(&self) -> PunchedLogHoles {
        let mut holes = PunchedLogHoles::default();
        for (&base, segment) in &self.segments {
            holes.insert(PunchedSegmentHoles {
                base,
                freed_ranges: segment.holes.clone(),
                ..PunchedSegmentHoles::default()
            });
        }
        holes
    }
}

/// Downloads and verifies objects, and yields them in order.
pub(super) fn download<'a>(
    store: &'a BackupStore,
    names: impl Iterator<Item = &'a String>,
) -> impl Iterator<Item = Result<Vec<u8>, BackupReadError>> {
    let mut requests = names.map(|name| (name, store.get(name)));
    let mut in_flight = VecDeque::<(&String, StoreRequest<Option<Vec<u8>>>)>::new();
    std::iter::from_fn(move || {
        let free = REQUESTS_MAX - in_flight.len();
        in_flight.extend(requests.by_ref().take(free));
        let (name, request) = in_flight.pop_front()?;
        Some(match wait_and_verify(store, name, request) {
            // The error may have happened on the way.
            Err(BackupReadError::MissingOrCorruptObject { .. }) => {
                wait_and_verify(store, name, store.get(name))
            }
            result => result,
        })
    })
}

fn wait_and_verify(
    store: &BackupStore,
    name: &str,
    request: StoreRequest<Option<Vec<u8>>>,
) -> Result<Vec<u8>, BackupReadError> {
    let state = match store.wait(request)? {
        Some(content) if sha256(&content) == object_checksum(name) => return Ok(content),
        Some(_) => "corrupt",
        None => "missing",
    };
    Err(BackupReadError::MissingOrCorruptObject { name: name.to_owned(), state })
}

fn download_concatenated(
    store: &BackupStore,
    names: &[String],
) -> Result<Vec<u8>, BackupReadError> {
    Ok(download(store, names.iter()).collect::<Result<Vec<_>, _>>()?.concat())
}

/// Turns a missing or corrupt object into `None`.
pub(super) fn none_if_missing_or_corrupt<T>(
    read: Result<T, BackupReadError>,
) -> Result<Option<T>, OfflineError> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(BackupReadError::MissingOrCorruptObject { .. }) => Ok(None),
        Err(BackupReadError::Other(failure)) => Err(failure),
    }
}

pub(super) fn unknown_format_error(store: &BackupStore) -> OfflineError {
    let message =
        format!("{} has a restore point of another format than {BACKUP_FORMAT}", store.url);
    OfflineError::new(message, "use the version of ringmq that wrote it")
}

pub(super) fn sha256(content: &[u8]) -> String {
    /// A broker on the same CPU would otherwise wait for a whole time slice.
    const BYTES_BETWEEN_YIELDS: usize = 128 << 10;
    let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
    for part in content.chunks(BYTES_BETWEEN_YIELDS) {
        digest.update(part);
        std::thread::yield_now();
    }
    HEXLOWER.encode(digest.finish().as_ref())
}

pub(super) fn object_checksum(name: &str) -> &str {
    name.rsplit('-').next().unwrap_or_default()
}

/// The round that uploaded an object; `None`: the object is no part of this backup.
pub(super) fn object_round(name: &str) -> Option<u64> {
    let (round, rest) = name.split_once('/')?.1.split_once('-')?;
    let is_ours = round.len() == 10 && object_checksum(rest).len() == 64 && !rest.contains('/');
    round.parse().ok().filter(|_| is_ours)
}

#[cfg(test)]
mod tests {
    use ringmq_test_support::random::SeededRng;

    use super::*;

    const SEEDS: u64 = 200;

    fn random_shard(random: &mut SeededRng) -> ShardManifest {
        let mut shard = ShardManifest::default();
        let mut base = random.below(1 << 40);
        for _ in 0..random.below(4) {
            let mut position = base;
            for _ in 0..random.between(1, 8) {
                let bytes = random.between(1, OBJECT_BYTES_MAX);
                let next = position + bytes;
                let unit = WriteUnitId { position, epoch: 1, epoch_id: 2, snapshot: base, next };
                let chunk = SegmentChunk {
                    last_unit: random.percent(80).then_some(unit),
                    bytes,
                    object: format!("{DATA_PREFIX}/0000000001-{}", sha256(&next.to_le_bytes())),
                    store_ms: random.percent(50).then(|| random.next_u64()),
                };
                shard.chunks.insert(position, chunk);
                position = next + random.below(3);
            }
            let holes = vec![(base, random.below(position - base))];
            shard.segments.insert(base, SegmentEntry { bytes: position - base, holes });
            base = position;
        }
        shard
    }

    /// Replaces a number with an extreme one, or changes or removes bytes.
    fn mutate(text: &mut Vec<u8>, random: &mut SeededRng) {
        let at = random.index(text.len());
        match random.below(6) {
            0 => text[at] = random.next_u64() as u8,
            1 => text.truncate(at),
            _ => {
                let digits = |it: &&u8| it.is_ascii_digit();
                let start = at - text[..at].iter().rev().take_while(digits).count();
                let end = at + text[at..].iter().take_while(digits).count();
                let number = *random.pick(&[0, 1, 1 << 63, u64::MAX - 1, u64::MAX]);
                text.splice(start..end, number.to_string().into_bytes());
            }
        }
    }

    #[test]
    fn a_manifest_survives_its_pages_and_a_changed_one_is_rejected_or_safe_to_use() {
        let (mut accepted, mut rejected) = (0, 0);
        for seed in 0..SEEDS {
            let random = &mut SeededRng::new(seed);
            let shards = (0..random.between(1, 3)).map(|_| random_shard(random)).collect();
            let pages = BackupManifest { files: BTreeMap::new(), shards }.split_json_into_pages();
            let parsed = BackupManifest::parse(&pages.concat()).unwrap();
            assert_eq!(parsed.split_json_into_pages(), pages, "seed {seed}");
            for _ in 0..10 {
                let mut json = pages.concat();
                mutate(&mut json, random);
                let Some(manifest) = BackupManifest::parse(&json) else {
                    rejected += 1;
                    continue;
                };
                accepted += 1;
                assert!(manifest.bytes() <= manifest.chunks().count() as u64 * OBJECT_BYTES_MAX);
                for shard in &manifest.shards {
                    for (&base, segment) in &shard.segments {
                        let range = base..base + segment.bytes;
                        for gap in shard.ranges_without_chunks(range.clone()) {
                            assert!(
                                range.start <= gap.start && gap.end <= range.end,
                                "seed {seed}"
                            );
                        }
                        assert!(segment.holes.iter().all(|it| it.0.checked_add(it.1).is_some()));
                    }
                    assert!(shard.holes().iter().count() <= shard.segments.len(), "seed {seed}");
                }
            }
        }
        assert!(accepted > SEEDS && rejected > SEEDS, "{accepted} and {rejected}");
    }

    #[test]
    fn the_name_of_a_point_has_its_fields_with_and_without_a_data_time() {
        for seed in 0..SEEDS {
            let random = &mut SeededRng::new(seed);
            let data_time_ms = random.percent(50).then(|| random.next_u64());
            let fields = (random.below(10_000_000_000), random.next_u64(), data_time_ms);
            let name = RestorePointName::new(fields.0, fields.1, fields.2, b"").name;
            let parsed = RestorePointName::parse(name.clone()).unwrap();
            assert_eq!((parsed.round, parsed.time_ms, parsed.data_time_ms), fields);
            let mut changed = name.into_bytes();
            mutate(&mut changed, random);
            let parsed = RestorePointName::parse(String::from_utf8_lossy(&changed).into_owned());
            assert!(parsed.is_none_or(|it| it.round.checked_add(1).is_some()), "seed {seed}");
        }
    }
}
