//! Compares the state with a naive model, by seed, and writes it to the log and back.

use crate::interface::Now;
use crate::peer::QueueId;
use crate::state::in_flight::InFlightMessage;
use crate::state::in_flight::PopTable;
use crate::state::in_flight::QueuePopState;
use crate::state::pop_ops::PopOp;
use crate::state::pop_ops::PopOpWriter;
use crate::state::pop_ops::read_pop_ops;
use ringmq_schema::limits::AttemptLimit;
use ringmq_schema::placement::mix_bits;

const TWO_ATTEMPTS: AttemptLimit = AttemptLimit { max_attempts: 2, limits_ordered: false };

const QUEUE: QueueId = QueueId { topic: 3, queue: 1 };

/// A reference model of the in-flight messages, without order or indexes.
#[derive(Default)]
struct NaivePopModel {
    next: u64,
    messages: Vec<(u64, InFlightMessage)>,
}

impl NaivePopModel {
    fn is_first_in_lane(&self, offset: u64, message: &InFlightMessage) -> bool {
        let earlier = |(other, candidate): &(u64, InFlightMessage)| {
            candidate.ordering_key_hash == message.ordering_key_hash && *other < offset
        };
        message.ordering_key_hash == 0 || !self.messages.iter().any(earlier)
    }

    fn expired(&self, now_ms: i64) -> Vec<(u64, InFlightMessage)> {
        let is_due = |(offset, message): &&(u64, InFlightMessage)| {
            message.invisible_until_ms <= now_ms && self.is_first_in_lane(*offset, message)
        };
        let mut due: Vec<(u64, InFlightMessage)> =
            self.messages.iter().filter(is_due).copied().collect();
        due.sort_by_key(|(offset, message)| (message.invisible_until_ms, *offset));
        due
    }
}

struct SeededRng(u64);

impl SeededRng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(1);
        mix_bits(self.0) % end
    }
}

#[test]
fn random_operations_agree_with_a_naive_model() {
    for seed in 0..200u64 {
        let mut random = SeededRng(seed << 32);
        let mut state = QueuePopState::default();
        let mut model = NaivePopModel::default();
        let mut logged: Vec<u8> = Vec::new();
        let mut replayed = PopTable::default();
        state.set_attempts_max(TWO_ATTEMPTS);
        if seed % 3 == 0 {
            replayed.set_attempts_max(7, TWO_ATTEMPTS);
        }
        let mut ops = PopOpWriter::new(7, 0);
        for step in 0..400 {
            let now_ms = step * 10;
            let lane = if seed % 2 == 0 { 0 } else { random.below(4) };
            let op = match random.below(10) {
                0 => PopOp::AdvanceTo { next: model.next + random.below(3) },
                1..=4 => {
                    let until_ms = now_ms + random.below(100) as i64;
                    let message = InFlightMessage {
                        invisible_until_ms: until_ms,
                        receipt_nonce: step as u64 + 1,
                        ordering_key_hash: lane,
                        attempt: 1,
                    };
                    PopOp::InFlight { offset: model.next, message }
                }
                5..=6 if !model.expired(now_ms).is_empty() => {
                    let (offset, message) = model.expired(now_ms)[0];
                    let attempt = message.attempt + 1;
                    let until_ms = now_ms + 50;
                    PopOp::InFlight {
                        offset,
                        message: InFlightMessage {
                            invisible_until_ms: until_ms,
                            attempt,
                            ..message
                        },
                    }
                }
                7 if step % 50 == 0 => PopOp::StartAt { next: random.below(model.next + 1) },
                _ if model.messages.is_empty() => PopOp::AdvanceTo { next: model.next },
                _ => {
                    let at = random.below(model.messages.len() as u64) as usize;
                    PopOp::Done { offset: model.messages[at].0 }
                }
            };
            match op {
                PopOp::StartAt { next } => model = NaivePopModel { next, messages: Vec::new() },
                PopOp::AdvanceTo { next } => model.next = model.next.max(next),
                PopOp::InFlight { offset, message } => {
                    model.messages.retain(|(other, _)| *other != offset);
                    model.messages.push((offset, message));
                    model.next = model.next.max(offset + 1);
                }
                PopOp::LastUsed { .. }
                | PopOp::End
                | PopOp::ClearFilters
                | PopOp::Filter { .. } => {}
                PopOp::Done { offset } => model.messages.retain(|(other, _)| *other != offset),
            }
            state.apply(op);
            ops.add(QUEUE, op);
            let context = format!("seed {seed}, step {step}: {op:?}");
            assert_eq!(state.next_offset(), model.next, "{context}");
            assert_eq!(state.len(), model.messages.len(), "{context}");
            let min_offset = model.messages.iter().map(|(offset, _)| *offset).min();
            assert_eq!(state.first_unacked_offset(), min_offset.unwrap_or(model.next), "{context}");
            let expired: Vec<_> = state.expired(now_ms).collect();
            assert_eq!(expired, model.expired(now_ms), "{context}");
            let exhausted: Vec<_> = state.expired_out_of_attempts(now_ms).collect();
            let is_exhausted = |(_, message): &&(u64, InFlightMessage)| message.attempt >= 2;
            let expected: Vec<_> = expired.iter().filter(is_exhausted).copied().collect();
            assert_eq!(exhausted, expected, "{context}");
            let earliest =
                model.expired(i64::MAX).first().map(|(_, message)| message.invisible_until_ms);
            assert_eq!(state.next_visible_ms(), earliest, "{context}");
            if step % 37 == 0 {
                logged = std::mem::replace(&mut ops, PopOpWriter::new(7, 0)).finish();
                // Applied twice, because that must change nothing.
                for _ in 0..2 {
                    let replay = |group, queue, op| replayed.apply(group, queue, op);
                    read_pop_ops(&logged, replay).unwrap();
                }
                assert_eq!(replayed.get(7, QUEUE), Some(&state), "{context}");
                assert_eq!(replayed.in_flight(), state.len(), "{context}");
                replayed.set_attempts_max(7, TWO_ATTEMPTS);
                let next = state.next_exhausted_ms().map(|ms| (ms, (7, QUEUE)));
                assert_eq!(replayed.next_dead_letter_due(|_, _| false), next, "{context}");
            }
        }
        for end in 0..logged.len() {
            // A truncated list may parse as a complete one, but never causes a panic.
            let _ = read_pop_ops(&logged[..end], |_, _, _| {});
        }
    }
}

#[test]
fn a_stale_receipt_is_invalid() {
    let mut pops = PopTable::default();
    pops.init_clock_and_nonces(5, Now::default());
    let mut state = QueuePopState::default();
    let out = |nonce, attempt| PopOp::InFlight {
        offset: 4,
        message: InFlightMessage {
            invisible_until_ms: 10,
            receipt_nonce: nonce,
            ordering_key_hash: 0,
            attempt,
        },
    };
    let first = pops.new_nonce();
    let second = pops.new_nonce();
    state.apply(out(first, 1));
    assert!(state.find_by_receipt(4, first).is_some(), "also when its time is over");
    state.apply(out(second, 2));
    assert!(
        state.find_by_receipt(4, first).is_none() && state.find_by_receipt(3, second).is_none()
    );
    assert!(state.find_by_receipt(4, second).is_some());
    state.apply(PopOp::Done { offset: 4 });
    assert!(state.find_by_receipt(4, second).is_none());
    pops.init_clock_and_nonces(6, Now::default());
    assert!(pops.new_nonce() > second, "whatever a power loss took back");
}

#[test]
fn only_the_first_message_of_a_message_group_is_delivered() {
    let mut state = QueuePopState::default();
    let delivered = InFlightMessage {
        invisible_until_ms: 100,
        receipt_nonce: 1,
        ordering_key_hash: 9,
        attempt: 1,
    };
    state.apply(PopOp::InFlight { offset: 0, message: delivered });
    state.apply(PopOp::InFlight { offset: 1, message: InFlightMessage::held_back(9) });
    state.apply(PopOp::InFlight { offset: 2, message: InFlightMessage::held_back(9) });
    assert!(state.is_lane_busy(9) && state.has_blocked_messages() && !state.is_lane_busy(0));
    assert_eq!(state.expired(99).count(), 0);
    assert!(state.find_by_receipt(1, 0).is_none(), "it was not handed out");
    state.apply(PopOp::Done { offset: 0 });
    let expired: Vec<u64> = state.expired(0).map(|(offset, _)| offset).collect();
    assert_eq!(expired, [1]);
    state.apply(PopOp::Done { offset: 1 });
    state.apply(PopOp::Done { offset: 2 });
    assert!(!state.is_lane_busy(9));
    assert_eq!((state.first_unacked_offset(), state.len()), (3, 0));
}

#[test]
fn time_moves_forward_whatever_the_wall_clock_does() {
    let mut pops = PopTable::default();
    let now = |mono_ms: u64, wall_ms| Now { mono_us: mono_ms * 1000, wall_ms };
    pops.observe_time(5_000);
    pops.init_clock_and_nonces(1, now(10, 4_000));
    assert_eq!(pops.now_ms(now(10, 4_000)), 5_000, "the clock was set back while it was down");
    assert_eq!(pops.now_ms(now(30, 1_000_000)), 5_020);
    pops.init_clock_and_nonces(2, now(0, 7_000));
    assert_eq!(pops.now_ms(now(1, -1)), 7_001);
}
