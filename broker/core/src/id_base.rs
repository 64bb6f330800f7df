//! Where each incarnation of a broker begins to number topics, groups, receipts and assignments.
//!
//! A data directory may be restored from an older copy, or be new under an old name. Clients still
//! know numbers of topics, groups and receipts from before, and must not find something else under
//! them. So the numbers of an incarnation begin at its start time, which no other incarnation
//! shares.

use crate::interface::Now;

/// 2026-01-01. Ids begin at the seconds since then; after 68 years every incarnation begins at the
/// same id.
const IDS_SINCE_MS: i64 = 1_767_225_600_000;

/// Topics and groups created in this incarnation have ids above the returned one.
pub(crate) fn registry_id_base(now: Now) -> u32 {
    let seconds = now.wall_ms.saturating_sub(IDS_SINCE_MS) / 1000;
    seconds.clamp(0, i64::from(i32::MAX)) as u32
}

/// Receipts and versions of assignments have numbers from the returned one on. It is above those of
/// earlier incarnations, even if a power failure lost some of them or the clock went back a little.
/// There is space for 2^20 numbers each ms.
pub(crate) fn first_receipt_and_version(epoch: u32, wall_ms: i64) -> u64 {
    (u64::from(epoch) << 40).wrapping_add(u64::try_from(wall_ms).unwrap_or(0) << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_incarnation_assigns_different_ids() {
        let at = |wall_ms| Now { mono_us: 0, wall_ms };
        let start = IDS_SINCE_MS + 5000;
        assert_eq!((registry_id_base(at(start)), registry_id_base(at(start + 1000))), (5, 6));
        assert_eq!((registry_id_base(at(0)), registry_id_base(at(i64::MAX))), (0, i32::MAX as u32));
        assert!(
            first_receipt_and_version(7, start + 1)
                >= first_receipt_and_version(7, start) + (1 << 20)
        );
        assert!(
            first_receipt_and_version(8, start - 60_000)
                > first_receipt_and_version(7, start) + (1 << 20)
        );
    }
}
