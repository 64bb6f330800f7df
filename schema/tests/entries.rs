//! The merge of entries, on seeded sets with few keys, values and stamps, so that they collide.

use ringmq_schema::entries::{EntryScope, FieldEntries, FieldEntry};
use ringmq_schema::placement::mix_bits;

fn entries(seed: u64) -> FieldEntries {
    let entry = |index| {
        let [key, scope, value, stamp, strong, ..] = mix_bits(seed << 8 | index).to_le_bytes();
        FieldEntry {
            key: if key < 16 { Vec::new() } else { vec![key % 2] },
            scope: if scope < 64 { EntryScope::Broker } else { EntryScope::Cluster },
            value: vec![value % 3],
            stamp: u64::from(stamp % 6),
            supersedes_older: strong < 100,
        }
    };
    (0..mix_bits(seed) % 7).map(entry).collect()
}

#[test]
fn the_order_of_merges_does_not_matter() {
    for seed in 0..5_000 {
        let [a, b, c] = [0, 1, 2].map(|index| entries(seed * 3 + index));
        let both = a.merged(&b);
        assert_eq!(both, b.merged(&a), "seed {seed}");
        assert_eq!(both, both.merged(&a), "seed {seed}");
        assert_eq!(both.merged(&c), a.merged(&b.merged(&c)), "seed {seed}");
        // A broker's own entries hide nothing from the others.
        assert_eq!(
            both.cluster_scoped(),
            a.cluster_scoped().merged(&b.cluster_scoped()),
            "seed {seed}"
        );
    }
}

#[test]
fn entries_are_read_as_they_are_written_and_malformed_ones_are_rejected() {
    for written in (0..200).map(entries).filter(|entries| !entries.is_empty()) {
        let mut bytes = written.to_bytes();
        assert_eq!(FieldEntries::from_bytes(&bytes).as_ref(), Some(&written));
        let prefixes = (0..bytes.len()).filter_map(|end| FieldEntries::from_bytes(&bytes[..end]));
        assert_eq!(prefixes.count(), written.iter().count(), "only whole entries");
        bytes[0] |= 4;
        assert_eq!(FieldEntries::from_bytes(&bytes), None);
    }
}
