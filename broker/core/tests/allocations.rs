//! After the warm-up, appending and fetching allocate nothing per message, with or without a
//! filter.
//!
//! Two things may allocate: a write unit (its shared block) and, now and then, a chunk of a queue's
//! index. Both are counted here, and limited per unit and per thousand messages.

#![allow(clippy::unwrap_used)] // A failure here is the test's.

mod bare;

use bare::{NoIoShard, fetch_frame, open_shard, produce_frame};
use ringmq_core::Input;
use ringmq_schema::build::FrameBuilder;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use std::alloc::System;

#[global_allocator]
static COUNTING: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// There is one test only, because the counter counts for the whole process.
#[test]
fn append_and_fetch_allocate_nothing_per_message() {
    // Records per batch, batches per turn, the filter, and the number of messages per match.
    let some = "region = 'eu' AND n < 10 AND missing IS NULL";
    for (records, batches, filter, part) in
        [(100u32, 1u32, None, 1), (1, 64, None, 1), (100, 1, Some(some), 10)]
    {
        let mut world = open_shard();
        let produce = produce_frame(records);
        let mut frames = FrameBuilder::new();
        let mut fetch = Vec::new();
        let mut offset = 0u64;
        let mut rounds = |world: &mut NoIoShard, count: u32| {
            for _ in 0..count {
                fetch_frame(&mut frames, &mut fetch, offset, filter);
                world.request(&fetch);
                for _ in 0..batches {
                    world.request(&produce);
                }
                world.handle(Input::TurnEnd);
                offset += u64::from(records * batches);
            }
        };
        rounds(&mut world, 400);
        let units = world.shard.metrics().units;
        let responses = world.responses;
        let run_bytes = world.response_record_bytes;
        let region = Region::new(COUNTING);
        let count = 1000;
        rounds(&mut world, count);
        let stats = region.change();
        let allocations = (stats.allocations + stats.reallocations) as u64;
        let messages = u64::from(count * records * batches);
        let units = world.shard.metrics().units - units;
        println!(
            "batches of {records}: {allocations} allocations, {messages} messages, {units} units"
        );
        assert_eq!(world.responses - responses, u64::from(count * (batches + 1)));
        let matching = messages / part;
        assert!(
            world.response_record_bytes - run_bytes >= matching * 1024,
            "all of it was fetched"
        );
        let max = matching * 1400;
        assert!(world.response_record_bytes - run_bytes <= max, "and nothing else");
        // Only the unit's shared block and the tables that grow with the log may allocate.
        assert!(
            allocations <= 2 * units + messages / 100 + u64::from(count),
            "{allocations} allocations for {messages} messages in {units} units"
        );
    }
}
