//! Filters of fetches: by tag, from the index, or by SQL92 expression, from the records themselves.
//!
//! Invariants:
//! - a record is skipped only if it certainly does not match: one that does not verify, or exceeds
//!   the limits of messages, goes to the consumer, which sets it aside;
//! - everything that a filter examines costs work, and a fetch has a limited amount of it (promise:
//!   isolation);
//! - a fault of a function satisfies its own term, with or without `NOT`, and no other;
//! - no memory is allocated for a record, unless an expression names its keys or calls a function.

pub(crate) mod split;

use crate::calls::runner::FunctionRunner;
use crate::filter::split::SplitFilter;
use crate::index::IndexEntry;
use crate::log::tail_cache::TailCache;
use crate::peer::{FunctionModule, QueueId};
use crate::reads::record_slices::{ReadBlock, is_expected_record};
use crate::reads::windows::LogWindowCache;
use crate::request::{RequestError, request_error};
use crate::selection::FilterSelection;
use ringmq_filter::{
    Error, FilterExpression, FunctionCall, KEYS, MESSAGE_GROUP, MessageProperties, ORIGIN_TOPIC,
    TAGS, evaluate,
};
use ringmq_function::FunctionFaultKind;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{ForwardsUOffset, Vector};
use ringmq_schema::limits::{LENIENT_COUNT_MAX, PROPERTIES_BYTES_MAX};
use ringmq_schema::message::{Message, Property};
use ringmq_schema::record::{self, RecordHeader};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// Maximum number of parsed expressions that are cached, since long polls repeat them.
const CACHED_FILTERS_MAX: usize = 256;
/// Work of verifying and evaluating a small message: 1.3 µs with four properties and three terms.
/// Skipping a record by the hash of its tag costs 1 and takes 13 ns (`goals filter`, a busy
/// machine). So the filters of a fetch take about a millisecond at most.
const MESSAGE_WORK: u32 = 64;
/// This many bytes of a message cost 1 more, for its checksum and for verifying its strings.
const BYTES_PER_WORK: usize = 256;
/// This many bytes of a property's value cost 1 more, for every term that reads it.
const VALUE_BYTES_PER_WORK: usize = 32;
/// Work of a message that cannot be verified, or has too many properties: the verifier takes at
/// most 0.2 ms.
pub(crate) const MALFORMED_WORK: u32 = 10_000;
/// Maximum work of evaluating one message. Within the limits of properties and expressions none
/// costs more.
const EVALUATION_WORK_MAX: u32 = 1_000_000;
/// This much fuel of a function costs 1.
const FUEL_PER_WORK: u64 = 8;
/// Minimum work of a call that ran out of fuel: a request's whole budget, so endless loops never
/// run in a row.
pub(crate) const OUT_OF_FUEL_WORK: u32 = 50_000;

/// A subscription's filter, by tags or by SQL92 expression.
#[derive(Debug, Clone)]
pub(crate) enum MessageFilter {
    /// Hashes of tags; the client compares the tags themselves.
    Tags(Vec<u32>),
    Sql(Rc<SqlFilter>),
    /// One of these or none, within what a split gives the group. Only for fetches and counts.
    Split(Rc<SplitFilter>),
}

impl MessageFilter {
    /// A string that uniquely identifies this filter.
    pub(crate) fn identity(&self) -> Rc<str> {
        match self {
            MessageFilter::Tags(tags) => format!("{tags:?}").into(),
            MessageFilter::Sql(sql) => sql.identity().into(),
            MessageFilter::Split(it) => it.subscription.as_ref().map_or("*".into(), Self::identity),
        }
    }

    /// What a filter selects; without one, every message.
    pub(crate) fn selection(filter: Option<&MessageFilter>) -> FilterSelection {
        match filter {
            None => FilterSelection::All,
            Some(MessageFilter::Tags(tags)) => FilterSelection::of_tag_hashes(tags.iter().copied()),
            Some(MessageFilter::Sql(sql)) => FilterSelection::Sql(sql.text().into()),
            Some(MessageFilter::Split(it)) => MessageFilter::selection(it.subscription.as_ref()),
        }
    }

    /// The filter of the subscription, without a split.
    pub(crate) fn subscription(&self) -> Option<&MessageFilter> {
        match self {
            MessageFilter::Split(it) => it.subscription.as_ref(),
            _ => Some(self),
        }
    }

    /// Whether the index is not enough to know that a record matches.
    pub(crate) fn needs_record(&self) -> bool {
        !matches!(self, MessageFilter::Tags(_))
    }

    /// Evaluates the filter for a record that [may match](MessageFilter::may_match), as
    /// [`SqlFilter::try_evaluate`] does.
    #[inline]
    pub(crate) fn try_evaluate(&self, bytes: &[u8], is_from_disk: bool) -> Option<FilterVerdict> {
        match self {
            MessageFilter::Tags(_) => Some(FilterVerdict { is_match: true, work_cost: 0 }),
            MessageFilter::Sql(sql) => sql.try_evaluate(bytes, is_from_disk),
            MessageFilter::Split(it) => it.try_evaluate(bytes, is_from_disk),
        }
    }

    /// Whether a record may match, judging by its entry in the index.
    pub(crate) fn may_match(&self, entry: &IndexEntry) -> bool {
        match self {
            MessageFilter::Tags(tags) => tags.contains(&entry.tag_hash),
            MessageFilter::Sql(sql) => {
                sql.required_tag_hashes.as_ref().is_none_or(|tags| tags.contains(&entry.tag_hash))
            }
            MessageFilter::Split(it) => it.may_match(entry),
        }
    }
}

/// A parsed SQL92 filter expression.
#[derive(Debug)]
pub(crate) struct SqlFilter {
    expression: Rc<FilterExpression>,
    /// The functions that it calls, once a request has bound them.
    bound_functions: Option<BoundFunctions>,
    /// Only records with one of these hashes are examined: equal tags have equal hashes.
    required_tag_hashes: Option<Vec<u32>>,
}

/// The versions of functions that an expression calls.
#[derive(Debug)]
struct BoundFunctions {
    /// One module for each call in the expression.
    modules: Vec<Arc<FunctionModule>>,
    /// Digest of all functions of the shard at the time of binding.
    digest: u64,
    /// The canonical text with the hashes of the modules.
    identity: String,
    runner: Rc<RefCell<FunctionRunner>>,
}

/// Whether a record matches a filter, and the work that the evaluation cost.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FilterVerdict {
    pub(crate) is_match: bool,
    pub(crate) work_cost: u32,
}

impl SqlFilter {
    /// The expression's canonical text.
    pub(crate) fn text(&self) -> &str {
        self.expression.as_str()
    }

    /// A string that uniquely identifies the expression and the versions of its functions.
    fn identity(&self) -> &str {
        self.bound_functions.as_ref().map_or(self.text(), |bound| &bound.identity)
    }

    pub(crate) fn calls(&self) -> &[FunctionCall] {
        self.expression.calls()
    }

    /// The same expression with a module for each of its calls.
    pub(crate) fn bind(
        &self,
        modules: Vec<Arc<FunctionModule>>,
        digest: u64,
        runner: Rc<RefCell<FunctionRunner>>,
    ) -> SqlFilter {
        let hashes: Vec<_> = modules.iter().map(|module| module.sha256).collect();
        let bound = BoundFunctions {
            identity: format!("{} {hashes:x?}", self.text()),
            modules,
            digest,
            runner,
        };
        SqlFilter {
            expression: Rc::clone(&self.expression),
            bound_functions: Some(bound),
            required_tag_hashes: self.required_tag_hashes.clone(),
        }
    }

    /// Evaluates the filter for the complete record in `bytes`. The checksum is verified only if it
    /// comes from disk. `None`: it needs a turn to call functions (`calls/`).
    #[inline]
    pub(crate) fn try_evaluate(&self, bytes: &[u8], is_from_disk: bool) -> Option<FilterVerdict> {
        match &self.bound_functions {
            None => Some(self.evaluate_record(bytes, is_from_disk)),
            Some(bound) => self.evaluate_in_function_turn(bound, bytes, is_from_disk),
        }
    }

    #[inline(never)] // It stays out of the loops of fetches without functions.
    fn evaluate_in_function_turn(
        &self,
        bound: &BoundFunctions,
        bytes: &[u8],
        is_from_disk: bool,
    ) -> Option<FilterVerdict> {
        let mut turn =
            bound.runner.borrow().turn.filter(|turn| turn.functions_digest == bound.digest)?;
        let verdict = self.evaluate_record(bytes, is_from_disk);
        turn.work_units_used = turn.work_units_used.saturating_add(verdict.work_cost);
        bound.runner.borrow_mut().turn = Some(turn);
        Some(verdict)
    }

    fn evaluate_record(&self, bytes: &[u8], is_from_disk: bool) -> FilterVerdict {
        let (is_true, work_cost) = self.truth_and_work(bytes, is_from_disk);
        FilterVerdict { is_match: is_true.unwrap_or(true), work_cost }
    }

    /// Whether the expression is TRUE for a record, and the work of finding out. `None`: the record
    /// does not verify, or exceeds the limits.
    #[inline]
    fn truth_and_work(&self, bytes: &[u8], is_from_disk: bool) -> (Option<bool>, u32) {
        let malformed = (None, MALFORMED_WORK);
        let Ok((_, Some(found))) = record::read_at(bytes, 0) else { return malformed };
        if is_from_disk && found.check_payload().is_err() {
            return malformed;
        }
        let Ok(message) = found.message() else { return malformed };
        let properties = message.properties();
        if properties.is_some_and(|properties| properties.len() > LENIENT_COUNT_MAX) {
            return malformed;
        }
        let message = FilterMessageView {
            sql: self,
            header: found.header,
            message,
            properties,
            keys: OnceCell::new(),
            work: Cell::new(0),
            call_work: Cell::new(0),
            has_fault: Cell::new(false),
        };
        let is_true = evaluate(&self.expression, &message) == Some(true);
        let work = message.work.get();
        let cost = MESSAGE_WORK + (bytes.len() / BYTES_PER_WORK) as u32 + work;
        ((work <= EVALUATION_WORK_MAX).then_some(is_true), cost + message.call_work.get())
    }
}

/// A message as expressions see it. It counts the work of reading it.
struct FilterMessageView<'a> {
    sql: &'a SqlFilter,
    header: &'a RecordHeader,
    message: Message<'a>,
    properties: Option<Vector<'a, ForwardsUOffset<Property<'a>>>>,
    keys: OnceCell<String>,
    work: Cell<u32>,
    /// Work of function calls. It is separate from `work`, because a call within its fuel limit has
    /// a result, whatever it costs.
    call_work: Cell<u32>,
    has_fault: Cell<bool>,
}

impl FilterMessageView<'_> {
    /// The message's keys, joined by spaces. Keys beyond the limits of a message are ignored.
    #[cold]
    fn keys(&self) -> &str {
        self.keys.get_or_init(|| {
            let keys = self.message.keys().into_iter().flatten().take(LENIENT_COUNT_MAX);
            keys.filter(|key| key.len() <= PROPERTIES_BYTES_MAX).collect::<Vec<_>>().join(" ")
        })
    }
}

impl MessageProperties for FilterMessageView<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        let mut work = self.work.get() + 1;
        if work > EVALUATION_WORK_MAX {
            return None;
        }
        let found = match name {
            // An empty tag counts as none, as in the client.
            TAGS => self.message.tag().filter(|tag| !tag.is_empty()),
            MESSAGE_GROUP => self.message.group().filter(|group| !group.is_empty()),
            ORIGIN_TOPIC => self.message.origin_topic(),
            KEYS => Some(self.keys()).filter(|keys| !keys.is_empty()),
            _ => self.properties.into_iter().flatten().find_map(|property| {
                work += 1;
                (property.key() == name).then(|| property.value())
            }),
        };
        let bytes = found.map_or(0, str::len);
        if bytes > PROPERTIES_BYTES_MAX {
            // No client builds such a message, and its header does not show it.
            self.work.set(EVALUATION_WORK_MAX + 1);
            return None;
        }
        self.work.set(work + (bytes / VALUE_BYTES_PER_WORK) as u32);
        found
    }

    #[inline(never)]
    fn call_function(&self, index: usize) -> Option<bool> {
        let Some(bound) = &self.sql.bound_functions else {
            self.has_fault.set(true);
            return None;
        };
        let call = &self.sql.calls()[index];
        let module = &bound.modules[index];
        let (result, fuel) =
            bound.runner.borrow_mut().call(call, module, self.header, self.message);
        let min = if result == Err(FunctionFaultKind::OutOfFuel) { OUT_OF_FUEL_WORK } else { 0 };
        let work = (fuel / FUEL_PER_WORK).clamp(min.into(), EVALUATION_WORK_MAX.into()) as u32;
        self.call_work.set(self.call_work.get() + work);
        self.has_fault.set(result.is_err());
        result.unwrap_or(None)
    }

    fn has_call_failed(&self) -> bool {
        self.has_fault.get()
    }

    fn record_like_comparisons(&self, characters: usize) {
        let more = (characters / VALUE_BYTES_PER_WORK) as u32;
        self.work.set(self.work.get().saturating_add(more));
    }
}

/// Evaluates SQL filters on cached records, before it is decided what must be read from disk.
pub(crate) struct CachedRecordFilter<'a> {
    tail: &'a TailCache,
    windows: &'a mut LogWindowCache,
    last_window: Option<ReadBlock>,
}

impl<'a> CachedRecordFilter<'a> {
    pub(crate) fn new(
        tail: &'a TailCache,
        windows: &'a mut LogWindowCache,
    ) -> CachedRecordFilter<'a> {
        CachedRecordFilter { tail, windows, last_window: None }
    }

    /// Evaluates the filter for a cached record. `None`: the record must be read first, or needs a
    /// turn to call functions.
    pub(crate) fn try_evaluate(
        &mut self,
        filter: &MessageFilter,
        id: QueueId,
        offset: u64,
        base: u64,
        position: u64,
        bytes: u32,
    ) -> Option<FilterVerdict> {
        if let Some(slice) = self.tail.slice(position, bytes) {
            return filter.try_evaluate(slice.bytes(), false);
        }
        let slice = self.windows.cached_record(&mut self.last_window, base, position, bytes)?;
        // A record that is not the one in the index is reported when it is to be sent.
        let matches_index = is_expected_record(&slice, id, offset);
        Some(if matches_index {
            filter.try_evaluate(slice.bytes(), true)?
        } else {
            FilterVerdict { is_match: true, work_cost: MESSAGE_WORK }
        })
    }
}

/// LRU cache of parsed SQL filters, by their text as received.
#[derive(Debug, Default)]
pub(crate) struct SqlFilterCache {
    by_text: BTreeMap<Rc<str>, (u64, Rc<SqlFilter>)>,
    by_use: BTreeMap<u64, Rc<str>>,
    uses: u64,
}

impl SqlFilterCache {
    /// Returns an expression, and parses it if it is not cached. Its calls are not bound.
    pub(crate) fn get_or_parse(&mut self, text: &str) -> Result<Rc<SqlFilter>, RequestError> {
        self.uses += 1;
        if let Some((used, sql)) = self.by_text.get_mut(text) {
            if let Some(text) = self.by_use.remove(used) {
                self.by_use.insert(self.uses, text);
            }
            *used = self.uses;
            return Ok(Rc::clone(sql));
        }
        let expression = FilterExpression::parse(text).map_err(|error| bad_filter(&error))?;
        let hashes = |tags: &mut dyn Iterator<Item = &str>| tags.map(record::tag_hash).collect();
        let tags = expression.required_tags().map(|mut tags| hashes(&mut tags));
        let sql = Rc::new(SqlFilter {
            expression: Rc::new(expression),
            bound_functions: None,
            required_tag_hashes: tags,
        });
        let text: Rc<str> = text.into();
        self.by_use.insert(self.uses, Rc::clone(&text));
        self.by_text.insert(text, (self.uses, Rc::clone(&sql)));
        if self.by_text.len() > CACHED_FILTERS_MAX
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.by_text.remove(&oldest);
        }
        Ok(sql)
    }
}

fn bad_filter(error: &Error) -> RequestError {
    request_error(Status::BadFilter, format!("{error}\n{}", error.excerpt_with_caret()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::build::{MessageSpec, RecordBuilder};
    use ringmq_schema::zerocopy::IntoBytes;

    fn record(properties: &[(&str, &str)], tag: Option<&str>) -> Vec<u8> {
        let mut run = Vec::new();
        let spec = MessageSpec { body: b"body", tag, properties, ..MessageSpec::default() };
        RecordBuilder::new().append(&mut run, 1, 0, &spec).unwrap();
        run
    }

    fn sql(text: &str) -> Rc<SqlFilter> {
        SqlFilterCache::default().get_or_parse(text).unwrap()
    }

    #[test]
    fn expressions_see_properties_and_the_tag() {
        let bytes = record(&[("region", "eu"), ("amount", "120")], Some("paid"));
        for (text, expected) in [
            ("region = 'eu' AND amount > 100 AND TAGS = 'paid'", true),
            ("region = 'us'", false),
            ("TAGS IN ('a', 'b')", false),
            ("missing = 'x'", false),
            ("missing IS NULL AND TAGS IS NOT NULL", true),
        ] {
            let verdict = sql(text).evaluate_record(&bytes, true);
            assert_eq!(verdict.is_match, expected, "{text}");
            assert!(verdict.work_cost >= MESSAGE_WORK && verdict.work_cost < 100);
        }
        assert!(sql("TAGS IS NULL").evaluate_record(&record(&[], Some("")), false).is_match);
    }

    #[test]
    fn a_message_that_does_not_verify_goes_to_the_consumer() {
        let mut bytes = record(&[("a", "1")], None);
        let filter = sql("a = '2'");
        assert!(!filter.evaluate_record(&bytes, true).is_match);
        let last = record::HEADER_BYTES + 20;
        bytes[last] ^= 1;
        assert!(filter.evaluate_record(&bytes, true).is_match, "its checksum is wrong");
        for at in record::HEADER_BYTES..bytes.len() {
            // Corrupt bytes never cause a panic. The checksum is not verified here.
            let mut corrupt = bytes.clone();
            corrupt[at] = 0xff;
            filter.evaluate_record(&corrupt, false);
        }
        let payload = record::HEADER_BYTES;
        bytes[payload..payload + 4].copy_from_slice(&[0xff; 4]);
        let verdict = filter.evaluate_record(&bytes, false);
        assert!(verdict.is_match && verdict.work_cost == MALFORMED_WORK);
    }

    /// promise: bounded
    #[test]
    fn work_grows_with_the_bytes_examined_and_is_limited() {
        let long = "x".repeat(30_000);
        let bytes = record(&[("a", &long)], None);
        let terms = vec!["a CONTAINS 'xy'"; 200].join(" OR ");
        let verdict = sql(&terms).evaluate_record(&bytes, false);
        assert!(
            !verdict.is_match && verdict.work_cost > 200 * 30_000 / 32,
            "{}",
            verdict.work_cost
        );
        assert!(verdict.work_cost < EVALUATION_WORK_MAX);
    }

    /// No client builds such a message: its header does not show it, and its properties exceed all
    /// limits.
    #[test]
    fn a_message_beyond_the_limits_goes_to_the_consumer() {
        use ringmq_schema::message::{MessageArgs, PropertyArgs};
        for (count, bytes) in [(1, PROPERTIES_BYTES_MAX + 1), (LENIENT_COUNT_MAX + 1, 1)] {
            let mut fbb = ringmq_schema::flatbuffers::FlatBufferBuilder::new();
            let value = "x".repeat(bytes);
            let properties: Vec<_> = (0..count)
                .map(|_| {
                    let key = fbb.create_string("a");
                    let value = fbb.create_string(&value);
                    Property::create(&mut fbb, &PropertyArgs { key: Some(key), value: Some(value) })
                })
                .collect();
            let properties = Some(fbb.create_vector(&properties));
            let root = Message::create(&mut fbb, &MessageArgs { properties, ..Default::default() });
            fbb.finish_minimal(root);
            let payload = fbb.finished_data();
            let header = record::RecordHeader::new(record::RecordKind::Message, payload.len());
            let mut bytes = header.as_bytes().to_vec();
            bytes.extend_from_slice(payload);
            bytes.resize(record::record_bytes(payload.len()), 0);
            let verdict = sql("a = 'y'").evaluate_record(&bytes, false);
            assert!(verdict.is_match && verdict.work_cost >= MALFORMED_WORK);
        }
    }

    #[test]
    fn the_filter_cache_evicts_the_least_recently_used() {
        let mut cache = SqlFilterCache::default();
        let first = cache.get_or_parse("a = 0").unwrap();
        for n in 1..CACHED_FILTERS_MAX {
            cache.get_or_parse(&format!("a = {n}")).unwrap();
        }
        assert!(Rc::ptr_eq(&first, &cache.get_or_parse("a = 0").unwrap()));
        let second = cache.get_or_parse("a = 2").unwrap();
        for n in 0..CACHED_FILTERS_MAX - 2 {
            cache.get_or_parse(&format!("b = {n}")).unwrap();
        }
        assert_eq!(
            (cache.by_text.len(), cache.by_use.len()),
            (CACHED_FILTERS_MAX, CACHED_FILTERS_MAX)
        );
        assert!(Rc::ptr_eq(&first, &cache.get_or_parse("a = 0").unwrap()));
        assert!(Rc::ptr_eq(&second, &cache.get_or_parse("a = 2").unwrap()));
        cache.get_or_parse("c = 1").unwrap();
        cache.get_or_parse("c = 2").unwrap();
        assert!(cache.by_text.contains_key("a = 0") && !cache.by_text.contains_key("a = 1"));
        assert_eq!(cache.get_or_parse("a = ").unwrap_err().status, Status::BadFilter);
        assert_eq!(cache.by_text.len(), CACHED_FILTERS_MAX);
    }
}
