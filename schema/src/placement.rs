//! The shard of each queue and group, and the hashes that peers compare.
//!
//! These functions are part of the protocol. A client computes the shard of a queue from the route,
//! and a queue never changes its shard.

use std::ops::Range;

/// FNV-1a with 64 bits. It is short, exists in every language, and spreads names well enough.
pub fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Mixes the bits of a value (the finalizer of splitmix64).
pub fn mix_bits(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// Returns the shard of a queue: `(hash(topic id) + queue) mod shards`.
pub fn shard_of_queue(topic: u32, queue: u32, shards: u16) -> u16 {
    debug_assert!(shards > 0);
    let start = mix_bits(u64::from(topic)) % u64::from(shards);
    ((start + u64::from(queue)) % u64::from(shards)) as u16
}

/// Returns the queue on this shard, for a topic with as many queues as there are shards.
pub fn queue_on_shard(topic: u32, shard: u16, shards: u16) -> u32 {
    debug_assert!(shard < shards);
    let start = shard_of_queue(topic, 0, shards);
    (u32::from(shard) + u32::from(shards) - u32::from(start)) % u32::from(shards)
}

/// Lists queues round-robin over brokers with these queue counts: the first of every broker, then
/// the second, and so on. Yields (broker index, queue id).
pub fn interleaved_queues<N>(brokers: &[(N, u32)]) -> impl Iterator<Item = (usize, u32)> {
    let max_queues = brokers.iter().map(|(_, queues)| *queues).max().unwrap_or(0);
    (0..max_queues).flat_map(move |id| {
        (0..brokers.len()).filter(move |at| id < brokers[*at].1).map(move |at| (at, id))
    })
}

/// Returns which of `count` [`interleaved_queues`] queues a message group belongs to.
#[inline]
pub fn queue_of_message_group(group: &str, count: usize) -> usize {
    queue_of_hash(fnv1a(group.as_bytes()), count)
}

/// [`queue_of_message_group`] for a message group with this [`fnv1a`] hash.
#[inline]
pub fn queue_of_hash(hash: u64, count: usize) -> usize {
    (mix_bits(hash) % count as u64) as usize
}

/// The owner of a queue that no member may read, because their subscriptions conflict.
pub const PAUSED_OWNER: u128 = u128::MAX;

/// The bits that distinguish a lock holder's id from a member's: "LOCK", and the version and
/// variant of a UUID of version 8.
const LOCK_HOLDER_BITS: u128 = 0x4c4f_434b_0000_8000_8000_0000_0000_0000;
const LOCK_HOLDER_MASK: u128 = 0xffff_ffff_0000_f000_c000_0000_0000_0000;

/// Returns the id under which a consumer locks queues, from a hash of what identifies it.
pub fn lock_holder_id(hash: u128) -> u128 {
    hash & !LOCK_HOLDER_MASK | LOCK_HOLDER_BITS
}

/// Whether the owner of a queue is a lock holder rather than a group member.
pub fn is_lock_holder(owner: u128) -> bool {
    owner & LOCK_HOLDER_MASK == LOCK_HOLDER_BITS
}

/// Returns the shard that manages a group's members on each broker: `hash(group name) mod shards`.
pub fn shard_of_group(group: &str, shards: u16) -> u16 {
    debug_assert!(shards > 0);
    (mix_bits(fnv1a(group.as_bytes())) % u64::from(shards)) as u16
}

/// Numbers of the queues that a consumer gets with RocketMQ's `AllocateMessageQueueAveragely`.
/// `index` is its position among the sorted ids of the consumers. Each gets the same number of
/// queues, and the first ones one more if some are left over.
pub fn allocate_averagely(queues: usize, consumers: usize, index: usize) -> Range<usize> {
    let each = queues / consumers;
    let left_over = queues % consumers;
    let begin = index * each + index.min(left_over);
    begin..begin + each + usize::from(index < left_over)
}

/// Home shard of a broker. Changes of topics and groups begin here.
pub const HOME_SHARD: u16 = 0;

/// Returns the contribution of one topic to a broker's route hash. The route hash is the wrapping
/// sum over all topics, so it can be updated with each change, in any order.
#[allow(clippy::too_many_arguments)]
pub fn route_hash(
    name: &str,
    id: u32,
    version: u64,
    read_queues: u32,
    write_queues: u32,
    permission: u8,
    message_type: u8,
) -> u64 {
    let mut hash = fnv1a(name.as_bytes());
    let numbers = [u64::from(read_queues), u64::from(write_queues)];
    let small = [u64::from(permission), u64::from(message_type)];
    for value in [u64::from(id), version].into_iter().chain(numbers).chain(small) {
        hash = mix_bits(hash.wrapping_add(value).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_of_a_topic_spread_evenly() {
        for topic in 1..100 {
            let mut counts = [0u32; 4];
            for queue in 0..16 {
                counts[usize::from(shard_of_queue(topic, queue, 4))] += 1;
            }
            assert_eq!(counts, [4; 4]);
        }
    }

    #[test]
    fn with_as_many_queues_as_shards_each_shard_has_one() {
        for (topic, shards) in (1..50).flat_map(|topic| (1..9).map(move |shards| (topic, shards))) {
            for shard in 0..shards {
                let queue = queue_on_shard(topic, shard, shards);
                assert!(queue < u32::from(shards));
                assert_eq!(shard_of_queue(topic, queue, shards), shard);
            }
        }
    }

    /// Clients in other languages must compute the same numbers, which PROTOCOL.md lists.
    #[test]
    fn known_values() {
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"billing"), 0x4005_5702_95af_d25c);
        assert_eq!(mix_bits(1), 0x5692_161d_100b_05e5);
        assert_eq!(shard_of_queue(1, 0, 4), 1);
        assert_eq!(shard_of_group("billing", 4), 0);
    }
}
