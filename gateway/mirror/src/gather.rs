//! Reads enough of a source queue for one batch. RocketMQ returns few messages for a pull, so several pulls are
//! in flight, each from the offset at which the one before it is expected to end.
//!
//! RocketMQ also needs less CPU for pulls that arrive together.
//!
//! Invariant: a response is used only if it begins where the previous one ended.

use super::records::SourceMessage;
use super::requests::{PULL_MESSAGES_MAX, SourcePullResult};
use super::source::SourceConnection;
use futures_util::future::join_all;
use ringmq::Queue;

/// Bytes that are gathered for a batch. More would cost memory for each queue, and gain little.
const GATHERED_BYTES: usize = 256 << 10;
/// Pulls of one queue that are in flight together.
const PULLS_IN_FLIGHT: usize = 8;

/// Returns messages from an offset on. With `long_poll`, these are the first that arrive.
pub(super) async fn pull_batch(
    link: &SourceConnection,
    from: &Queue,
    offset: u64,
    long_poll: bool,
) -> anyhow::Result<SourcePullResult> {
    let first = link.pull(from, offset, PULL_MESSAGES_MAX, long_poll).await?;
    if long_poll {
        return Ok(first);
    }
    extend_batch(first, |at, max_messages| link.pull(from, at, max_messages, false)).await
}

async fn extend_batch<F>(
    mut pulled: SourcePullResult,
    pull: impl Fn(u64, u32) -> F,
) -> anyhow::Result<SourcePullResult>
where
    F: Future<Output = anyhow::Result<SourcePullResult>>,
{
    let bytes_of = |pulled: &SourcePullResult| {
        pulled.messages.iter().map(SourceMessage::estimated_bytes).sum::<usize>()
    };
    let step = pulled.messages.len();
    let step_bytes = bytes_of(&pulled);
    let mut bytes = step_bytes;
    while step > 0 && bytes < GATHERED_BYTES && pulled.next_offset < pulled.max_offset {
        let count = (GATHERED_BYTES - bytes).div_ceil(step_bytes).min(PULLS_IN_FLIGHT);
        let offsets = (pulled.next_offset..pulled.max_offset).step_by(step).take(count);
        // All pulls finish before an error is returned: a pull that is dropped could leave half a
        // request on the connection.
        let responses = join_all(offsets.clone().map(|at| pull(at, step as u32))).await;
        for (at, more) in offsets.zip(responses) {
            let more = more?;
            if at != pulled.next_offset || more.messages.is_empty() || bytes >= GATHERED_BYTES {
                return Ok(pulled);
            }
            bytes += bytes_of(&more);
            pulled.messages.extend(more.messages);
            (pulled.next_offset, pulled.max_offset) = (more.next_offset, more.max_offset);
        }
    }
    Ok(pulled)
}

#[cfg(test)]
mod tests {
    use super::super::records::tests::source_message;
    use super::*;
    use futures_util::FutureExt;
    use ringmq_schema::placement::mix_bits;

    const END: u64 = 600;

    /// A response can be shorter than requested, or longer if it ends with a stored batch.
    fn response(seed: u64, at: u64, max_messages: u32) -> SourcePullResult {
        let random = mix_bits(seed * END + at);
        let count = if random.is_multiple_of(4) {
            1 + (random >> 8) % 40
        } else {
            max_messages.min(32).into()
        };
        let next = END.min(at + count);
        let mut message = source_message(&[0; 1024], "");
        let originals = (at..next).map(|offset| {
            message.offset = offset;
            message.clone()
        });
        SourcePullResult { messages: originals.collect(), next_offset: next, max_offset: END }
    }

    #[test]
    fn responses_of_any_length_give_each_message_once_and_in_order() {
        for seed in 0..200 {
            let mut at = 0;
            let mut offsets = Vec::new();
            while at < END {
                let pull =
                    |at, max_messages| std::future::ready(Ok(response(seed, at, max_messages)));
                let pulled = extend_batch(response(seed, at, PULL_MESSAGES_MAX), pull)
                    .now_or_never()
                    .unwrap()
                    .unwrap();
                assert!(pulled.messages.len() <= GATHERED_BYTES / 1024, "seed {seed}");
                offsets.extend(pulled.messages.iter().map(|original| original.offset));
                at = pulled.next_offset;
            }
            assert_eq!(offsets, Vec::from_iter(0..END), "seed {seed}");
        }
    }
}
