//! The cost of what shards share, for `docs/internals/scaling.md`.
//!
//! `cargo bench -p ringmq-blocks --bench shards` lets simulated shards take turns on one thread. Each
//! takes a block for a write unit and frees its oldest ones. Nearly all of that time is spent with
//! the pool locked, so it limits the units of all shards together. The memory is never touched.
//!
//! Then two threads contend for each of the primitives from which the other shared parts are built.

use ringmq_blocks::AlignedBuffer;
use std::collections::VecDeque;
use std::hint::black_box;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Barrier, Mutex};
use std::time::Instant;

const UNITS: usize = 50_000;
const ROUNDS: usize = 5;

#[derive(Default)]
struct SimulatedTailCache {
    blocks: VecDeque<AlignedBuffer>,
    bytes: usize,
}

impl SimulatedTailCache {
    fn add(&mut self, bytes: usize) {
        self.blocks.push_back(AlignedBuffer::new(bytes));
        self.bytes += bytes;
    }

    fn shrink_to(&mut self, bytes: usize) {
        while let Some(block) = self.blocks.pop_front_if(|_| self.bytes > bytes) {
            self.bytes -= block.len();
        }
    }
}

fn main() {
    bench_caches();
    let counter = AtomicU64::new(0);
    bench_contended("add to a counter and subtract", 2_000_000, || {
        counter.fetch_add(1, Relaxed);
        counter.fetch_sub(1, Relaxed);
    });
    bench_contended("compare and swap", 2_000_000, || {
        let _ = counter.try_update(Relaxed, Relaxed, |count| Some(count + 1));
    });
    let inbox = Mutex::new(VecDeque::new());
    let lock = || inbox.lock().expect("nobody panics");
    bench_contended("pass 1 KiB through a locked queue", 200_000, || {
        let frame = black_box(vec![1u8; 1024]);
        lock().push_back(frame);
        let frames = std::mem::take(&mut *lock());
        black_box(frames);
    });
    let (sender, receiver) = UnixStream::pair().expect("two file descriptors are free");
    bench_contended("pass a byte through a socket", 50_000, || {
        (&sender)
            .write_all(&[1])
            .and_then(|()| (&receiver).read_exact(&mut [0]))
            .expect("it is open");
    });
    bench_contended("take a block of 1 MiB and free it", 200_000, || {
        let mut cache = SimulatedTailCache::default();
        cache.add(1 << 20);
        cache.shrink_to(0);
    });
}

/// Prints the time of a step while another thread repeats it too.
fn bench_contended(label: &str, steps: u32, step: impl Fn() + Sync) {
    let start = Barrier::new(2);
    let repeat = || {
        start.wait();
        let begun = Instant::now();
        (0..steps).for_each(|_| step());
        begun.elapsed() / steps
    };
    let mut rounds = [(); ROUNDS].map(|()| {
        std::thread::scope(|threads| {
            let other = threads.spawn(repeat);
            repeat().max(other.join().expect("nobody panics"))
        })
    });
    rounds.sort();
    println!("2 threads {label}: {} ns", rounds[ROUNDS / 2].as_nanos());
}

fn bench_caches() {
    for (shards, cache_mib) in [(2, 64), (32, 64), (32, 1024)] {
        let mut caches: Vec<SimulatedTailCache> =
            (0..shards).map(|_| SimulatedTailCache::default()).collect();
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
