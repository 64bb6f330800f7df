//! What a truncated or corrupt log costs.

use super::{QUEUES, config, copy, fill, fill_together, read_all};
use crate::desk::{Desk, Files, run};
use ringmq_core::Input;
use ringmq_schema::frame::read_table;
use ringmq_schema::produce::Flush;

/// promise: prefix. Wherever the log ends, it holds exactly the first part of what was written.
#[test]
fn a_log_cut_off_anywhere_is_a_prefix() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..600, 700);
    let files = desk.files;
    let bases: Vec<u64> = files.0.borrow().keys().copied().collect();
    let end = desk.shard.figures().flushed;
    let from = bases[bases.len() - 4];
    let mut counts = Vec::new();
    for cut in (from..end + 512).step_by(512) {
        let files = copy(&files);
        // The file system lost everything from here on.
        for (base, file) in files.0.borrow_mut().iter_mut() {
            let keep = cut.saturating_sub(*base).min(file.len() as u64) as usize;
            file[keep..].fill(0);
        }
        files.1.borrow_mut().retain(|base, _| *base + (128 << 10) <= cut);
        let mut desk = Desk::open(config(), files);
        let (seen, lost) = read_all(&mut desk, topic, 0);
        assert!(lost.is_empty(), "cut at {cut}: {lost:?}");
        for ((queue, offset), number) in &seen {
            assert_eq!(*number, offset * 3 + u64::from(*queue), "cut at {cut}");
        }
        // There is no gap between queues either, because they were written in turn.
        assert_eq!(seen.values().max().map_or(0, |max| max + 1), seen.len() as u64, "cut at {cut}");
        counts.push(seen.len());
    }
    assert!(counts.is_sorted() && counts.last() == Some(&600), "{counts:?}");
}

/// promise: no-trust. A flipped bit costs at most the messages at that place. It never changes a
/// message, and no offset is used twice.
#[test]
fn a_flipped_bit_costs_at_most_what_lay_there() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..600, 700);
    desk.advance(1000);
    let files = desk.files;
    let end = desk.shard.figures().flushed;
    let bases: Vec<u64> = files.0.borrow().keys().copied().collect();
    let mut fenced = 0;
    // The first segment, which has the topic's record, the last two sealed segments, and all that
    // follows.
    let last = bases[bases.len() - 4];
    let places = (0..bases[1]).chain(last..end).step_by(1024);
    for (n, at) in places.enumerate() {
        for with_indexes in [true, false] {
            let files = copy(&files);
            let base = *bases.iter().rev().find(|base| **base <= at).unwrap();
            let bit = (at - base) as usize * 8 + (n * 2731) % (1024 * 8);
            files.0.borrow_mut().get_mut(&base).unwrap()[bit / 8] ^= 1 << (bit % 8);
            if !with_indexes {
                files.1.borrow_mut().clear();
            }
            let what = format!("bit {bit} of segment {base}, indexes: {with_indexes}");
            let mut desk = Desk::open(config(), files);
            if desk.create_topic("orders", QUEUES) != topic {
                // The record of the topic itself is lost, and all of its messages with it.
                assert!(at < 8192, "{what}");
                continue;
            }
            let (seen, lost) = read_all(&mut desk, topic, 0);
            for ((queue, offset), number) in &seen {
                assert_eq!(*number, offset * 3 + u64::from(*queue), "{what}");
            }
            fenced += usize::from(!lost.is_empty());
            let missing = 600 - seen.len();
            assert!(missing <= 3 * 5, "{missing} messages: {what}");
            assert!(missing == 0 || !lost.is_empty() || at + 8192 > end, "{what}: {lost:?}");
            // New messages get offsets that were never used.
            let next = [0, 1, 2].map(|queue| {
                let sent =
                    desk.produce(topic, queue, &run(topic, queue, 9999, 1, 8), 1, Flush::Sync);
                desk.handle(Input::TurnEnd);
                let answer = desk.take(sent).unwrap();
                let table =
                    read_table::<ringmq_schema::produce::ProduceAnswer<'_>>(&answer.table).unwrap();
                table.base_offset()
            });
            assert!(next.iter().all(|next| *next >= 200), "{what}: {next:?}");
        }
    }
    assert!(fenced > 100, "{fenced}");
}

/// One answer reports the whole damaged range, instead of one answer per message.
#[test]
fn a_damaged_range_is_reported_at_once() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill_together(&mut desk, topic, 0..3000, 500, 30);
    let base = *desk.files.0.borrow().keys().nth(4).unwrap();
    desk.files.0.borrow_mut().get_mut(&base).unwrap()[20_000..80_000].fill(0);
    let (seen, lost) = read_all(&mut desk, topic, 0);
    let ranges: Vec<(u64, u64)> = lost.into_values().flatten().collect();
    let missing: u64 = ranges.iter().map(|(from, to)| to - from).sum();
    assert_eq!(seen.len() as u64 + missing, 3000);
    assert!(missing > 60, "{missing}");
    // One for each queue, and the messages in which the damage begins and ends.
    assert!(ranges.len() <= QUEUES as usize + 2, "{ranges:?}");
    assert!(desk.shard.figures().corrupt_reads + 2 >= missing);
}
