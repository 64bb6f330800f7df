//! Reads enough of a source queue for one batch. RocketMQ returns few messages for a pull, so several pulls are
//! in flight, each from the offset at which the one before it is expected to end.
//!
//! Invariant: a response counts only if it begins where the one before it did end.

use super::records::Original;
use super::requests::{MOST, Pulled};
use super::source::Link;
use futures_util::future::join_all;
use ringmq::Queue;

/// Bytes that are gathered for a batch.
const GATHERED_BYTES: usize = 256 << 10;
/// Pulls of one queue that are in flight together.
const PULLS: usize = 8;

/// Returns messages from an offset on. With `waits`, these are the first that arrive.
pub(super) async fn gather(
    link: &Link,
    from: &Queue,
    offset: u64,
    waits: bool,
) -> anyhow::Result<Pulled> {
    let first = link.pull(from, offset, MOST, waits).await?;
    if waits {
        return Ok(first);
    }
    extend(first, |at, most| link.pull(from, at, most, false)).await
}

async fn extend<F>(mut pulled: Pulled, pull: impl Fn(u64, u32) -> F) -> anyhow::Result<Pulled>
where
    F: Future<Output = anyhow::Result<Pulled>>,
{
    let bytes_of = |pulled: &Pulled| pulled.originals.iter().map(Original::bytes).sum::<usize>();
    let (step, step_bytes) = (pulled.originals.len(), bytes_of(&pulled));
    let mut bytes = step_bytes;
    while step > 0 && bytes < GATHERED_BYTES && pulled.next < pulled.max {
        let count = (GATHERED_BYTES - bytes).div_ceil(step_bytes).min(PULLS);
        let offsets = (pulled.next..pulled.max).step_by(step).take(count);
        // All end before an error counts: a pull that is dropped could leave half a request on the connection.
        let responses = join_all(offsets.clone().map(|at| pull(at, step as u32))).await;
        for (at, more) in offsets.zip(responses) {
            let more = more?;
            if at != pulled.next || more.originals.is_empty() || bytes >= GATHERED_BYTES {
                return Ok(pulled);
            }
            bytes += bytes_of(&more);
            pulled.originals.extend(more.originals);
            (pulled.next, pulled.max) = (more.next, more.max);
        }
    }
    Ok(pulled)
}

#[cfg(test)]
mod tests {
    use super::super::records::tests::original;
    use super::*;
    use futures_util::FutureExt;
    use ringmq_schema::placement::mix;

    const END: u64 = 600;

    /// A response can be shorter than requested, or longer if it ends with a stored batch.
    fn response(seed: u64, at: u64, most: u32) -> Pulled {
        let random = mix(seed * END + at);
        let count =
            if random.is_multiple_of(4) { 1 + (random >> 8) % 40 } else { most.min(32).into() };
        let next = END.min(at + count);
        let mut message = original(&[0; 1024], "");
        let originals = (at..next).map(|offset| {
            message.offset = offset;
            message.clone()
        });
        Pulled { originals: originals.collect(), next, max: END }
    }

    #[test]
    fn responses_of_any_length_give_each_message_once_and_in_order() {
        for seed in 0..200 {
            let (mut at, mut offsets) = (0, Vec::new());
            while at < END {
                let pull = |at, most| std::future::ready(Ok(response(seed, at, most)));
                let pulled =
                    extend(response(seed, at, MOST), pull).now_or_never().unwrap().unwrap();
                assert!(pulled.originals.len() <= GATHERED_BYTES / 1024, "seed {seed}");
                offsets.extend(pulled.originals.iter().map(|original| original.offset));
                at = pulled.next;
            }
            assert_eq!(offsets, Vec::from_iter(0..END), "seed {seed}");
        }
    }
}
