//! Filters of fetches: by tag, from the index, or by SQL92 expression, from the records themselves.
//!
//! Invariants:
//! - a record is left out only if it is certainly not wanted: one that does not verify, or exceeds
//!   the limits of messages, goes to the consumer, which sets it aside;
//! - everything that a filter examines costs work, and a fetch has a limited amount of it (promise:
//!   isolation);
//! - a fault of a function satisfies its own term, with or without `NOT`, and no other;
//! - no memory is allocated for a record, unless an expression names its keys or calls a function.

use crate::calls::runner::Runner;
use crate::index::Entry;
use crate::log::tail::Tail;
use crate::peer::{FunctionModule, QueueId};
use crate::reads::cut::is_record;
use crate::reads::windows::Windows;
use crate::request::{Refuse, refuse};
use crate::seam::Block;
use ringmq_filter::{Call, Error, Expression, KEYS, MESSAGE_GROUP, Properties, TAGS, evaluate};
use ringmq_function::FaultKind;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{ForwardsUOffset, Vector};
use ringmq_schema::limits::{LENIENT_COUNT_MAX, PROPERTIES_BYTES_MAX};
use ringmq_schema::message::{Message, Property};
use ringmq_schema::record::{self, RecordHeader};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// Most parsed expressions that are kept, since long polls repeat them.
const PROGRAMS_MAX: usize = 256;
/// Work of verifying and evaluating a small message: 1.3 µs with four properties and three terms.
/// Leaving out a record by the hash of its tag costs 1 and takes 13 ns (`goals filter`, a busy
/// machine). So the filters of a fetch take about a millisecond at most.
const MESSAGE_WORK: u32 = 64;
/// This many bytes of a message cost 1 more, for its checksum and for verifying its strings.
const BYTES_PER_WORK: usize = 256;
/// This many bytes of a property's value cost 1 more, for every term that reads it.
const VALUE_BYTES_PER_WORK: usize = 32;
/// Work of a message that cannot be verified, or has too many properties: the verifier takes at
/// most 0.2 ms.
pub(crate) const STRANGE_WORK: u32 = 10_000;
/// Most work of evaluating one message. Within the limits of properties and expressions none costs
/// more.
const EVALUATION_WORK_MAX: u32 = 1_000_000;
/// This much fuel of a function costs 1.
const FUEL_PER_WORK: u64 = 8;
/// Least work of a call that ran out of fuel: all that a request has, so endless loops never run in a row.
pub(crate) const LOOP_WORK: u32 = 50_000;

/// Selects the records of a queue that a fetch wants.
#[derive(Debug, Clone)]
pub(crate) enum Filter {
    /// Hashes of tags; the client compares the tags themselves.
    Tags(Vec<u32>),
    Sql(Rc<Sql>),
}

impl Filter {
    /// A text that only the same filter has.
    pub(crate) fn name(&self) -> Rc<str> {
        match self {
            Filter::Tags(tags) => format!("{tags:?}").into(),
            Filter::Sql(sql) => sql.name().into(),
        }
    }

    /// Whether a record may be wanted, judging by its entry in the index.
    pub(crate) fn admits(&self, entry: &Entry) -> bool {
        match self {
            Filter::Tags(tags) => tags.contains(&entry.tag_hash),
            Filter::Sql(sql) => sql.tags.as_ref().is_none_or(|tags| tags.contains(&entry.tag_hash)),
        }
    }
}

/// An expression that is ready to be evaluated.
#[derive(Debug)]
pub(crate) struct Sql {
    expression: Rc<Expression>,
    /// The functions that it calls, once a request has bound them.
    bound: Option<Bound>,
    /// Only records with one of these hashes are examined: equal tags have equal hashes.
    tags: Option<Vec<u32>>,
}

/// The versions of functions that an expression calls.
#[derive(Debug)]
struct Bound {
    /// One for each call.
    modules: Vec<Arc<FunctionModule>>,
    /// Of all functions of the shard at that time.
    digest: u64,
    /// The canonical text with the hashes of the modules.
    name: String,
    runner: Rc<RefCell<Runner>>,
}

/// The result of examining a record.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Judged {
    pub(crate) is_wanted: bool,
    pub(crate) work: u32,
}

impl Sql {
    /// The expression's canonical text.
    pub(crate) fn text(&self) -> &str {
        self.expression.as_str()
    }

    /// A text that only the same expression with the same versions of functions has.
    fn name(&self) -> &str {
        self.bound.as_ref().map_or(self.text(), |bound| &bound.name)
    }

    pub(crate) fn calls(&self) -> &[Call] {
        self.expression.calls()
    }

    /// The same expression with a module for each of its calls.
    pub(crate) fn bind(
        &self,
        modules: Vec<Arc<FunctionModule>>,
        digest: u64,
        runner: Rc<RefCell<Runner>>,
    ) -> Sql {
        let hashes: Vec<_> = modules.iter().map(|module| module.sha256).collect();
        let bound = Bound { name: format!("{} {hashes:x?}", self.text()), modules, digest, runner };
        Sql { expression: Rc::clone(&self.expression), bound: Some(bound), tags: self.tags.clone() }
    }

    /// Examines a record, of which `bytes` has everything. The checksum is verified only if it
    /// comes from disk. `None`: that takes a turn to call functions (`calls/`).
    #[inline]
    pub(crate) fn judge(&self, bytes: &[u8], is_from_disk: bool) -> Option<Judged> {
        match &self.bound {
            None => Some(self.examine(bytes, is_from_disk)),
            Some(bound) => self.judge_in_turn(bound, bytes, is_from_disk),
        }
    }

    #[inline(never)] // It stays out of the loops of fetches without functions.
    fn judge_in_turn(&self, bound: &Bound, bytes: &[u8], is_from_disk: bool) -> Option<Judged> {
        let mut turn = bound.runner.borrow().turn.filter(|turn| turn.digest == bound.digest)?;
        let judged = self.examine(bytes, is_from_disk);
        turn.work = turn.work.saturating_add(judged.work);
        bound.runner.borrow_mut().turn = Some(turn);
        Some(judged)
    }

    fn examine(&self, bytes: &[u8], is_from_disk: bool) -> Judged {
        let strange = Judged { is_wanted: true, work: STRANGE_WORK };
        let Ok((_, Some(found))) = record::read_one(bytes, 0) else { return strange };
        if is_from_disk && found.check_payload().is_err() {
            return strange;
        }
        let Ok(message) = found.message() else { return strange };
        let properties = message.properties();
        if properties.is_some_and(|properties| properties.len() > LENIENT_COUNT_MAX) {
            return strange;
        }
        let message = Seen {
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
        Judged {
            is_wanted: is_true || work > EVALUATION_WORK_MAX,
            work: MESSAGE_WORK
                + (bytes.len() / BYTES_PER_WORK) as u32
                + work
                + message.call_work.get(),
        }
    }
}

/// A message as expressions see it. It counts the work of reading it.
struct Seen<'a> {
    sql: &'a Sql,
    header: &'a RecordHeader,
    message: Message<'a>,
    properties: Option<Vector<'a, ForwardsUOffset<Property<'a>>>>,
    keys: OnceCell<String>,
    work: Cell<u32>,
    /// Apart from `work`, because a call within its fuel has a result, however much that is.
    call_work: Cell<u32>,
    has_fault: Cell<bool>,
}

impl Seen<'_> {
    /// Not more than a message may have, whatever the record says.
    #[cold]
    fn keys(&self) -> &str {
        self.keys.get_or_init(|| {
            let keys = self.message.keys().into_iter().flatten().take(LENIENT_COUNT_MAX);
            keys.filter(|key| key.len() <= PROPERTIES_BYTES_MAX).collect::<Vec<_>>().join(" ")
        })
    }
}

impl Properties for Seen<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        let mut work = self.work.get() + 1;
        if work > EVALUATION_WORK_MAX {
            return None;
        }
        let found = match name {
            // An empty tag counts as none, as in the client.
            TAGS => self.message.tag().filter(|tag| !tag.is_empty()),
            MESSAGE_GROUP => self.message.group().filter(|group| !group.is_empty()),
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
    fn call(&self, index: usize) -> Option<bool> {
        let Some(bound) = &self.sql.bound else {
            self.has_fault.set(true);
            return None;
        };
        let call = (&self.sql.calls()[index], &bound.modules[index]);
        let (result, fuel) = bound.runner.borrow_mut().call(call, (self.header, self.message));
        let least = if result == Err(FaultKind::Fuel) { LOOP_WORK } else { 0 };
        let work = (fuel / FUEL_PER_WORK).clamp(least.into(), EVALUATION_WORK_MAX.into()) as u32;
        self.call_work.set(self.call_work.get() + work);
        self.has_fault.set(result.is_err());
        result.unwrap_or(None)
    }

    fn has_call_failed(&self) -> bool {
        self.has_fault.get()
    }

    fn compared(&self, characters: usize) {
        let more = (characters / VALUE_BYTES_PER_WORK) as u32;
        self.work.set(self.work.get().saturating_add(more));
    }
}

/// Examines records that are in memory, before it is decided what must be read.
pub(crate) struct InMemory<'a, B> {
    tail: &'a Tail<B>,
    windows: &'a mut Windows<B>,
    last: Option<(u64, Rc<B>)>,
}

impl<'a, B: Block> InMemory<'a, B> {
    pub(crate) fn new(tail: &'a Tail<B>, windows: &'a mut Windows<B>) -> InMemory<'a, B> {
        InMemory { tail, windows, last: None }
    }

    /// `None`: the record must be read first, or needs a turn to call functions.
    pub(crate) fn judge(
        &mut self,
        sql: &Sql,
        (id, offset): (QueueId, u64),
        (base, position, bytes): (u64, u64, u32),
    ) -> Option<Judged> {
        if let Some(slice) = self.tail.slice(position, bytes) {
            return sql.judge(slice.bytes(), false);
        }
        let slice = self.windows.record(&mut self.last, base, position, bytes)?;
        // A record that is not the one in the index is reported when it is to be sent.
        let is_sound = is_record(&slice, id, offset);
        Some(if is_sound {
            sql.judge(slice.bytes(), true)?
        } else {
            Judged { is_wanted: true, work: MESSAGE_WORK }
        })
    }
}

/// Expressions that were used recently, by their text as received.
#[derive(Debug, Default)]
pub(crate) struct Programs {
    by_text: BTreeMap<Rc<str>, (u64, Rc<Sql>)>,
    by_use: BTreeMap<u64, Rc<str>>,
    uses: u64,
}

impl Programs {
    /// Returns an expression, and parses it if it is not kept. Its calls are not bound.
    pub(crate) fn get(&mut self, text: &str) -> Result<Rc<Sql>, Refuse> {
        self.uses += 1;
        if let Some((used, sql)) = self.by_text.get_mut(text) {
            if let Some(text) = self.by_use.remove(used) {
                self.by_use.insert(self.uses, text);
            }
            *used = self.uses;
            return Ok(Rc::clone(sql));
        }
        let expression = Expression::parse(text).map_err(|error| bad_filter(&error))?;
        let hashes = |tags: &mut dyn Iterator<Item = &str>| tags.map(record::tag_hash).collect();
        let tags = expression.tags().map(|mut tags| hashes(&mut tags));
        let sql = Rc::new(Sql { expression: Rc::new(expression), bound: None, tags });
        let text: Rc<str> = text.into();
        self.by_use.insert(self.uses, Rc::clone(&text));
        self.by_text.insert(text, (self.uses, Rc::clone(&sql)));
        if self.by_text.len() > PROGRAMS_MAX
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.by_text.remove(&oldest);
        }
        Ok(sql)
    }
}

fn bad_filter(error: &Error) -> Refuse {
    refuse(Status::BadFilter, format!("{error}\n{}", error.caret()))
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

    fn sql(text: &str) -> Rc<Sql> {
        Programs::default().get(text).unwrap()
    }

    #[test]
    fn properties_and_the_tag_are_seen() {
        let bytes = record(&[("region", "eu"), ("amount", "120")], Some("paid"));
        for (text, expected) in [
            ("region = 'eu' AND amount > 100 AND TAGS = 'paid'", true),
            ("region = 'us'", false),
            ("TAGS IN ('a', 'b')", false),
            ("missing = 'x'", false),
            ("missing IS NULL AND TAGS IS NOT NULL", true),
        ] {
            let judged = sql(text).examine(&bytes, true);
            assert_eq!(judged.is_wanted, expected, "{text}");
            assert!(judged.work >= MESSAGE_WORK && judged.work < 100);
        }
        assert!(sql("TAGS IS NULL").examine(&record(&[], Some("")), false).is_wanted);
    }

    #[test]
    fn a_message_that_does_not_verify_goes_to_the_consumer() {
        let mut bytes = record(&[("a", "1")], None);
        let filter = sql("a = '2'");
        assert!(!filter.examine(&bytes, true).is_wanted);
        let last = record::HEADER_BYTES + 20;
        bytes[last] ^= 1;
        assert!(filter.examine(&bytes, true).is_wanted, "its checksum is wrong");
        for at in record::HEADER_BYTES..bytes.len() {
            // Damaged bytes never cause a panic. The checksum is not verified here.
            let mut damaged = bytes.clone();
            damaged[at] = 0xff;
            filter.examine(&damaged, false);
        }
        let payload = record::HEADER_BYTES;
        bytes[payload..payload + 4].copy_from_slice(&[0xff; 4]);
        let judged = filter.examine(&bytes, false);
        assert!(judged.is_wanted && judged.work == STRANGE_WORK);
    }

    /// promise: bounded
    #[test]
    fn work_grows_with_the_bytes_examined_and_is_limited() {
        let long = "x".repeat(30_000);
        let bytes = record(&[("a", &long)], None);
        let terms = vec!["a CONTAINS 'xy'"; 200].join(" OR ");
        let judged = sql(&terms).examine(&bytes, false);
        assert!(!judged.is_wanted && judged.work > 200 * 30_000 / 32, "{}", judged.work);
        assert!(judged.work < EVALUATION_WORK_MAX);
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
                    let (key, value) = (fbb.create_string("a"), fbb.create_string(&value));
                    Property::create(&mut fbb, &PropertyArgs { key: Some(key), value: Some(value) })
                })
                .collect();
            let properties = Some(fbb.create_vector(&properties));
            let root = Message::create(&mut fbb, &MessageArgs { properties, ..Default::default() });
            fbb.finish_minimal(root);
            let payload = fbb.finished_data();
            let header = record::RecordHeader::new(record::Kind::Message, payload.len());
            let mut bytes = header.as_bytes().to_vec();
            bytes.extend_from_slice(payload);
            bytes.resize(record::record_bytes(payload.len()), 0);
            let judged = sql("a = 'y'").examine(&bytes, false);
            assert!(judged.is_wanted && judged.work >= STRANGE_WORK);
        }
    }

    #[test]
    fn programs_are_kept_and_the_one_used_longest_ago_is_dropped() {
        let mut programs = Programs::default();
        let first = programs.get("a = 0").unwrap();
        for n in 1..PROGRAMS_MAX {
            programs.get(&format!("a = {n}")).unwrap();
        }
        assert!(Rc::ptr_eq(&first, &programs.get("a = 0").unwrap()));
        let second = programs.get("a = 2").unwrap();
        for n in 0..PROGRAMS_MAX - 2 {
            programs.get(&format!("b = {n}")).unwrap();
        }
        assert_eq!((programs.by_text.len(), programs.by_use.len()), (PROGRAMS_MAX, PROGRAMS_MAX));
        assert!(Rc::ptr_eq(&first, &programs.get("a = 0").unwrap()));
        assert!(Rc::ptr_eq(&second, &programs.get("a = 2").unwrap()));
        programs.get("c = 1").unwrap();
        programs.get("c = 2").unwrap();
        assert!(programs.by_text.contains_key("a = 0") && !programs.by_text.contains_key("a = 1"));
        assert_eq!(programs.get("a = ").unwrap_err().status, Status::BadFilter);
        assert_eq!(programs.by_text.len(), PROGRAMS_MAX);
    }
}
