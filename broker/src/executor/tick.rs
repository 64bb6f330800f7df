//! An executor's tick loop: ticks of the shards, and periodic checks.
//!
//! Ten wake-ups a second already cost 0.25 % of a CPU.
//!
//! Invariants:
//! - a shard gets its tick at the time that it requested, and at least each second;
//! - flags that other threads set are seen within [`POLL_INTERVAL`]. An idle executor wakes no more often.

use super::executor::{Executor, ShardSlot};
use crate::disk::io_priority::DurableWriteRate;
use crate::disk::open_files::shortage_count;
use hdrhistogram::Histogram;
use ringmq_core::{HostStats, Input, Now};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Interval for polling flags that other threads set. Ten wake-ups a second cost a quarter of a
/// percent of an executor.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The poll interval while the shards start or stop, because the broker waits for them.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(1);
const SECOND_US: u64 = 1_000_000;

/// Runs the executor's tick loop until the executor has finished.
pub(crate) async fn run(executor: Rc<Executor>) {
    let mut next_second = 0;
    let mut next_minute = 0;
    let mut stop_seen = None;
    let mut had_space = vec![true; executor.slots.len()];
    let mut last_state = None;
    let mut waiting_since_us = executor.state.now().mono_us;
    let mut faults_logged_us = None;
    let mut file_shortages = shortage_count();
    let mut busy_disks = BusyDisks::new(&executor);
    while !executor.has_finished() {
        let now = executor.state.now();
        let is_second = now.mono_us >= next_second;
        // Functions are called only in ticks, so a broker that was frozen learns of it in time.
        let peer_store = &executor.state.control.peer_store;
        let (is_confirmed, mut catch_up) = peer_store.with_peers(|peers, now_us| {
            (peers.has_all_functions(now_us), peers.catch_up_status(now_us))
        });
        catch_up.is_starting |= executor.state.control.is_unconfirmed();
        let state = (is_confirmed, catch_up.is_starting, catch_up.caught_up_for_us > 0);
        let has_changed = last_state.replace(state) != Some(state);
        for (at, slot) in executor.slots.iter().enumerate() {
            if has_changed || is_second {
                if executor.state.control.known_logs.replaces_lost_log() {
                    executor.drive_shard(at, now, Input::ReplacesLostLog);
                }
                executor.drive_shard(at, now, Input::FunctionsConfirmed(is_confirmed));
                executor.drive_shard(at, now, Input::CatchUp(catch_up));
            }
            let due = slot.shard.borrow().next_wake();
            if is_second || due.is_some_and(|due| due <= now.mono_us) {
                executor.drive_shard(at, now, Input::Tick);
            }
            for routes in executor.state.control.take_routes(slot.number) {
                executor.drive_shard(at, now, Input::Routes(routes));
            }
        }
        for (at, had_space) in had_space.iter_mut().enumerate() {
            let space = executor.state.disk_spaces.for_shard(executor.slots[at].number);
            let has_space = space.last_sample().has_space();
            if std::mem::replace(had_space, has_space) != has_space {
                if !has_space {
                    executor.remove_spare_segments(at);
                }
                executor.drive_shard(at, now, Input::DiskHasSpace(has_space));
            }
            executor.fail_overdue_disk_operations(at);
            if let Some(error) = executor.state.data_dir_error()
                && executor.slots[at].shard.borrow().failure().is_none()
            {
                executor.drive_shard(at, now, Input::DiskFailed { error: error.clone() });
            }
            // Another shard may need the space now, while this one keeps spare segments.
            if space.has_shortage() && executor.slots[at].disk.has_spare_segment() {
                executor.remove_spare_segments(at);
            }
        }
        busy_disks.tell_shards(&executor, now, is_second);
        let shortages = shortage_count();
        if std::mem::replace(&mut file_shortages, shortages) != shortages {
            executor.handle_file_shortage();
        }
        poll_shard_health(&executor);
        if executor.id == 0 {
            super::role_change::hand_over_if_requested(&executor);
        }
        executor.publish_replication_views(true);
        if is_second {
            next_second = now.mono_us + SECOND_US;
            run_each_second(&executor);
            log_function_faults(&executor, now.mono_us, &mut faults_logged_us);
        }
        if now.mono_us >= next_minute {
            next_minute = now.mono_us + 60 * SECOND_US;
            (0..executor.slots.len()).for_each(|at| executor.remove_idle_spare_segment(at));
        }
        if executor.state.is_stopping() {
            let since = *stop_seen.get_or_insert_with(|| {
                begin_stop(&executor);
                now.mono_us
            });
            let timeout_us = executor.state.config.stop_timeout.as_micros() as u64;
            if executor.state.all_stopped() || now.mono_us.saturating_sub(since) > timeout_us {
                executor.finished.set();
            }
        }
        executor.end_of_turn_signal.set();
        let next_wake =
            executor.slots.iter().filter_map(|slot| slot.shard.borrow().next_wake()).min();
        // A shard whose disk fails immediately never becomes ready.
        let has_begun =
            |slot: &ShardSlot| slot.was_ready.get() || slot.shard.borrow().failure().is_some();
        let has_begun = executor.slots.iter().all(has_begun);
        if !catch_up.is_starting || !has_begun {
            waiting_since_us = now.mono_us;
        }
        // The wait for a name server can last for ever.
        let is_soon_started = catch_up.is_starting && now.mono_us - waiting_since_us < SECOND_US;
        let is_serving = has_begun && !is_soon_started && stop_seen.is_none();
        let interval = if is_serving { POLL_INTERVAL } else { STARTUP_POLL_INTERVAL };
        let poll_at = now.mono_us + interval.as_micros() as u64;
        executor.tick_timer.set(next_wake.map_or(poll_at, |at| at.clamp(now.mono_us + 1, poll_at)));
        let now_us = || executor.state.now().mono_us;
        executor.tick_timer.wait(&executor.runtime, now_us, || executor.has_finished()).await;
    }
}

/// Whether the disk of each of an executor's shards is busy with durable writes.
struct BusyDisks {
    by_slot: Vec<(DurableWriteRate, bool)>,
    sampled_us: u64,
}

impl BusyDisks {
    /// Ticks come much more often under load, and a sample reads the counters of other executors.
    const SAMPLE_INTERVAL_US: u64 = 50_000;

    fn new(executor: &Executor) -> BusyDisks {
        let transfers = &executor.state.threads.transfers;
        let rate = |slot: &ShardSlot| (transfers.write_rate_on_disk_of(slot.number), false);
        BusyDisks { by_slot: executor.slots.iter().map(rate).collect(), sampled_us: 0 }
    }

    /// A shard that was opened again has forgotten a busy disk, so it is reminded each second.
    fn tell_shards(&mut self, executor: &Rc<Executor>, now: Now, is_second: bool) {
        if !is_second && now.mono_us < self.sampled_us + Self::SAMPLE_INTERVAL_US {
            return;
        }
        self.sampled_us = now.mono_us;
        for (at, (rate, was_busy)) in self.by_slot.iter_mut().enumerate() {
            let is_busy = rate.is_busy(&executor.state.threads.transfers.writes, now.mono_us);
            if std::mem::replace(was_busy, is_busy) != is_busy || is_busy && is_second {
                executor.drive_shard(at, now, Input::DurableWritesOnDisk(is_busy));
            }
        }
    }
}

/// Reports each shard's readiness, rejection of messages and failure, which must be noticed
/// quickly.
fn poll_shard_health(executor: &Rc<Executor>) {
    for slot in &executor.slots {
        let shard = slot.shard.borrow();
        if !slot.was_ready.get() && shard.is_ready() {
            slot.was_ready.set(true);
            executor.state.mark_shard_ready();
        }
        // The broker may be stopped as soon as this is seen, and must then unregister.
        if shard.is_fully_drained() {
            executor.state.control.publish_stats(
                slot.number,
                shard.metrics(),
                &slot.latency.borrow(),
            );
        }
        let rejection = shard.send_rejection_reason();
        if executor.state.control.set_send_rejection_reason(slot.number, rejection.clone()) {
            let shard = slot.number;
            match rejection {
                Some(reason) => tracing::warn!(shard, reason, "messages are refused"),
                None => tracing::info!(shard, "messages are accepted again"),
            }
        }
        if let Some(reason) = shard.failure()
            && executor.state.control.mark_failed(slot.number, reason.to_owned())
        {
            tracing::error!(
                shard = slot.number,
                reason,
                "the shard stopped writing. Durable messages are served, new ones are refused. Restart \
                 the broker when the disk works again"
            );
        }
    }
}

fn run_each_second(executor: &Rc<Executor>) {
    executor.state.mark_alive(executor.id);
    let is_waived = !executor.settings().function_config().needs_confirmed_deploys;
    executor
        .state
        .control
        .peer_store
        .allows_unconfirmed_functions
        .store(is_waived, Ordering::Relaxed);
    let available = executor.state.available_memory.load(Ordering::Relaxed);
    let spare =
        executor.state.config.tail_cache_growth_allowance(available, executor.state.shards());
    for slot_index in 0..executor.slots.len() {
        executor.drive_shard(slot_index, executor.state.now(), Input::SpareMemory(spare));
    }
    let busy_us = cpu_time_us();
    for slot in &executor.slots {
        let mut shard = slot.shard.borrow_mut();
        let latency = slot.latency.borrow();
        let p99_us = |histogram: &Histogram<u64>| histogram.value_at_quantile(0.99) / 1000;
        let disk = executor.state.disk_spaces.for_shard(slot.number).last_sample();
        shard.set_host_stats(HostStats {
            connections: executor.connections.count_for_shard(slot.number),
            disk_bytes: disk.total,
            disk_free: disk.free,
            disk_reserve: disk.min_free,
            append_p99_us: p99_us(&latency.append_to_ack),
            flush_p99_us: p99_us(&latency.flush),
            busy_us,
        });
        let mut stats = shard.metrics();
        for owner in slot.disk_timeouts.stalled_readers(Instant::now()) {
            stats.failing_readers.insert(owner);
        }
        let view = shard.controller_view();
        executor.state.caught_up.record(slot.number, &view, &stats);
        if !view.is_master && view.has_caught_up {
            executor.state.data_dir.restored.settle(slot.number);
        }
        log_clock_jump(executor, slot, stats.clock_ahead_ms);
        log_rewound_queues(slot, stats.queues_rewound);
        executor.state.control.publish_stats(slot.number, stats, &latency);
        executor.state.control.publish_lags(slot.number, shard.group_lags());
        executor.state.control.publish_expiries(slot.number, shard.unread_expiries());
        executor.state.control.publish_functions(slot.number, shard.function_usage());
    }
    (0..executor.slots.len())
        .for_each(|slot_index| executor.fail_shard_if_files_missing(slot_index));
    executor.connections.close_timed_out_and_shrink(&executor.settings());
    executor.revalidate_connection_users();
    executor.abandon_overdue_transfers();
}

/// Logs the last fault of each function that had new ones, at most once a minute.
fn log_function_faults(executor: &Executor, now_us: u64, logged_us: &mut Option<u64>) {
    let since_us = *logged_us;
    if since_us.is_some_and(|since_us| now_us < since_us + 60 * SECOND_US) {
        return;
    }
    for usage in executor.slots.iter().flat_map(|slot| slot.shard.borrow().function_usage()) {
        let Some(fault) = usage.last_fault.filter(|fault| Some(fault.at_us) > since_us) else {
            continue;
        };
        *logged_us = Some(now_us);
        tracing::warn!(
            function = usage.name,
            topic = fault.topic,
            queue = fault.queue.queue,
            offset = fault.offset,
            reason = fault.reason,
            "a filter function failed, so the message was delivered"
        );
    }
}

/// CPU time that this thread has used: with one executor for each thread, the executor's.
fn cpu_time_us() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.tv_sec as u64 * SECOND_US + time.tv_nsec as u64 / 1000
}

/// A smaller clock jump is not logged, because an ordinary restart looks the same.
const CLOCK_JUMP_LOGGED_MS: u64 = 60_000;

/// Logs once that the clock jumped, and once that it is trusted again.
fn log_clock_jump(executor: &Executor, slot: &ShardSlot, ahead_ms: u64) {
    let jumped = ahead_ms >= CLOCK_JUMP_LOGGED_MS;
    if slot.clock_jumped.replace(jumped) == jumped {
        return;
    }
    let shard = slot.number;
    let hold = executor.state.config.clock_hold.as_secs();
    if jumped {
        tracing::warn!(
            shard,
            ahead_seconds = ahead_ms / 1000,
            "the broker was offline, or the system clock jumped forward since the log was last \
             written: retention waits {hold} s before it uses the new time (clock_hold)"
        );
    } else {
        tracing::info!(shard, "retention uses the system clock again");
    }
}

/// Logs that consumers had read messages which the log does not have.
fn log_rewound_queues(slot: &ShardSlot, queues: u64) {
    let before = slot.logged_rewound_queues.replace(queues);
    if queues > before {
        tracing::warn!(
            shard = slot.number,
            queues = queues - before,
            "consumers had read more messages of these queues than the log had at startup. The \
             data directory is an older backup, and everything stored after it was taken is lost. \
             Consumers continue where the backup ends"
        );
    }
}

fn begin_stop(executor: &Rc<Executor>) {
    super::accept::stop();
    let now = executor.state.now();
    for slot_index in 0..executor.slots.len() {
        executor.drive_shard(slot_index, now, Input::Stop);
    }
}
