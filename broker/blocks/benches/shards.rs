//! What the allocator costs when it holds the tail caches of many shards.
//!
//! `cargo bench -p ringmq-blocks --bench shards` lets simulated shards take turns on one thread. Each
//! takes a block for a write unit and frees its oldest ones. Nearly all of that time is spent with
//! the pool locked, so it limits the units of all shards together. The memory is never touched.
#![allow(unsafe_code)]

use ringmq_blocks::BlockAllocator;
use std::alloc::{GlobalAlloc as _, Layout};
use std::collections::VecDeque;
use std::time::Instant;

const UNITS: usize = 50_000;
const ROUNDS: usize = 5;

#[derive(Default)]
struct Cache {
    blocks: VecDeque<(*mut u8, Layout)>,
    bytes: usize,
}

impl Cache {
    fn add(&mut self, bytes: usize) {
        let layout = Layout::from_size_align(bytes, 4096).expect("a power of two");
        // SAFETY: the layout has a size.
        let block = unsafe { BlockAllocator.alloc(layout) };
        assert!(!block.is_null(), "the system refuses more address space");
        self.blocks.push_back((block, layout));
        self.bytes += bytes;
    }

    fn shrink_to(&mut self, bytes: usize) {
        while let Some((block, layout)) = self.blocks.pop_front_if(|_| self.bytes > bytes) {
            // SAFETY: made with this layout, and no longer listed.
            unsafe { BlockAllocator.dealloc(block, layout) };
            self.bytes -= layout.size();
        }
    }
}

fn main() {
    for (shards, cache_mib) in [(2, 64), (32, 64), (32, 1024)] {
        let mut caches: Vec<Cache> = (0..shards).map(|_| Cache::default()).collect();
        let mut seed = 1u64;
        let mut write = |units: usize| {
            let begun = Instant::now();
            for unit in 0..units {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                // 128 KiB to 1 MiB, as during bulk writes.
                caches[unit % shards].add(128 << 10 << (seed >> 62));
                caches[unit % shards].shrink_to(cache_mib << 20);
            }
            begun.elapsed()
        };
        write(4 * shards * cache_mib);
        let mut rounds = [UNITS; ROUNDS].map(write);
        rounds.sort();
        let unit_ns = rounds[ROUNDS / 2].as_nanos() / UNITS as u128;
        println!("{shards:>2} shards with {cache_mib:>4} MiB each: {unit_ns} ns per write unit");
        caches.iter_mut().for_each(|cache| cache.shrink_to(0));
    }
}
