//! Time on an executor: ticks of the shards, and regular checks.
//!
//! Invariants:
//! - a shard gets its tick when it asked for it, and at least each second;
//! - flags that other threads set are seen within [`LOOK`]. An idle executor wakes no more often.

use super::executor::{Executor, Slot};
use hdrhistogram::Histogram;
use ringmq_core::{Host, Input};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Pause between two looks at flags from outside. Ten wake-ups a second cost a quarter of a percent
/// of an executor.
const LOOK: Duration = Duration::from_millis(100);
/// The pause until the executor's shards are ready, because the broker waits for them.
const LOOK_AT_START: Duration = Duration::from_millis(1);
const SECOND_US: u64 = 1_000_000;

/// Runs the executor's clock until the executor has finished.
pub(crate) async fn run(executor: Rc<Executor>) {
    let (mut next_second, mut next_minute) = (0, 0);
    let mut stop_seen = None;
    let mut had_room = vec![true; executor.slots.len()];
    let mut told = None;
    let mut faults_logged_us = None;
    while !executor.has_finished() {
        let now = executor.state.now();
        let is_second = now.mono_us >= next_second;
        // Functions are called only in ticks, so a broker that was frozen learns of it in time.
        let roster = &executor.state.control.roster;
        let (is_confirmed, catch_up) =
            roster.with(|peers, now_us| (peers.has_all_functions(now_us), peers.catch_up(now_us)));
        let state = (is_confirmed, catch_up.is_starting, catch_up.lease_us > 0);
        let is_news = told.replace(state) != Some(state);
        for (at, slot) in executor.slots.iter().enumerate() {
            if is_news || is_second {
                executor.drive(at, now, Input::FunctionsConfirmed(is_confirmed));
                executor.drive(at, now, Input::CatchUp(catch_up));
            }
            let due = slot.shard.borrow().next_wake();
            if is_second || due.is_some_and(|due| due <= now.mono_us) {
                executor.drive(at, now, Input::Tick);
            }
            for routes in executor.state.control.take_routes(slot.number) {
                executor.drive(at, now, Input::Routes(routes));
            }
        }
        for (at, had_room) in had_room.iter_mut().enumerate() {
            let room = executor.state.rooms.of(executor.slots[at].number);
            let has_room = room.noted().has_room();
            if std::mem::replace(had_room, has_room) != has_room {
                if !has_room {
                    executor.drop_spares(at);
                }
                executor.drive(at, now, Input::DiskHasRoom(has_room));
            }
            executor.report_overdue(at);
            if let Some(error) = executor.state.lost()
                && executor.slots[at].shard.borrow().failure().is_none()
            {
                executor.drive(at, now, Input::DiskFailed { error: error.clone() });
            }
            // Another shard may need the space now, while this one keeps files for later.
            if room.is_wanted() && executor.slots[at].disk.has_spare() {
                executor.drop_spares(at);
            }
        }
        look(&executor);
        executor.show(true);
        if is_second {
            next_second = now.mono_us + SECOND_US;
            each_second(&executor);
            report_faults(&executor, now.mono_us, &mut faults_logged_us);
        }
        if now.mono_us >= next_minute {
            next_minute = now.mono_us + 60 * SECOND_US;
            (0..executor.slots.len()).for_each(|at| executor.drop_idle_spare(at));
        }
        if executor.state.is_stopping() {
            let since = *stop_seen.get_or_insert_with(|| {
                begin_stop(&executor);
                now.mono_us
            });
            let limit = executor.state.config.stop_timeout.as_micros() as u64;
            if executor.state.all_stopped() || now.mono_us.saturating_sub(since) > limit {
                executor.finished.set();
            }
        }
        executor.turn.set();
        let wanted = executor.slots.iter().filter_map(|slot| slot.shard.borrow().next_wake()).min();
        // A shard whose disk fails immediately never becomes ready.
        let has_begun =
            |slot: &Slot| slot.was_ready.get() || slot.shard.borrow().failure().is_some();
        let has_begun = executor.slots.iter().all(has_begun);
        let pause = if has_begun && !catch_up.is_starting { LOOK } else { LOOK_AT_START };
        let look_at = now.mono_us + pause.as_micros() as u64;
        executor.wake.set(wanted.map_or(look_at, |at| at.clamp(now.mono_us + 1, look_at)));
        let now_us = || executor.state.now().mono_us;
        executor.wake.wait(&executor.runtime, now_us, || executor.has_finished()).await;
    }
}

/// Checks what changes rarely and must be noticed soon.
fn look(executor: &Rc<Executor>) {
    for slot in &executor.slots {
        let shard = slot.shard.borrow();
        if !slot.was_ready.get() && shard.is_ready() {
            slot.was_ready.set(true);
            executor.state.shard_is_ready();
        }
        // The broker may be stopped as soon as this is seen, and must then unregister.
        if shard.is_emptied() {
            executor.state.control.publish(slot.number, shard.figures(), &slot.latency.borrow());
        }
        let refuses = shard.refuses_messages();
        if executor.state.control.refuses(slot.number, refuses.clone()) {
            let shard = slot.number;
            match refuses {
                Some(reason) => tracing::warn!(shard, reason, "messages are refused"),
                None => tracing::info!(shard, "messages are accepted again"),
            }
        }
        if let Some(reason) = shard.failure()
            && executor.state.control.fail(slot.number, reason.to_owned())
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

fn each_second(executor: &Rc<Executor>) {
    executor.state.turns(executor.id);
    let is_waived = !executor.settings().function_config().needs_confirmation;
    executor.state.control.roster.calls_unconfirmed.store(is_waived, Ordering::Relaxed);
    let available = executor.state.available_memory.load(Ordering::Relaxed);
    let spare = executor.state.config.spare_memory(available, executor.state.shards());
    for at in 0..executor.slots.len() {
        executor.drive(at, executor.state.now(), Input::SpareMemory(spare));
    }
    let busy_us = cpu_time_us();
    for slot in &executor.slots {
        let mut shard = slot.shard.borrow_mut();
        let latency = slot.latency.borrow();
        let p99_us = |histogram: &Histogram<u64>| histogram.value_at_quantile(0.99) / 1000;
        let disk = executor.state.rooms.of(slot.number).noted();
        shard.set_host(Host {
            connections: executor.connections.count_of(slot.number),
            disk_bytes: disk.total,
            disk_free: disk.free,
            disk_reserve: disk.wanted,
            append_p99_us: p99_us(&latency.append),
            flush_p99_us: p99_us(&latency.flush),
            busy_us,
        });
        let figures = shard.figures();
        report_clock(executor, slot, figures.clock_ahead_ms);
        report_set_back(slot, figures.queues_set_back);
        report_ignored_peers(slot, figures.ignores_peers);
        executor.state.control.publish(slot.number, figures, &latency);
        executor.state.control.publish_lags(slot.number, shard.lags());
        executor.state.control.publish_functions(slot.number, shard.function_usage());
    }
    (0..executor.slots.len()).for_each(|at| executor.look_for_files(at));
    executor.connections.sweep(&executor.settings());
    executor.dismiss();
    executor.give_up_overdue_loans();
}

/// Logs the last fault of each function that had new ones, at most once a minute.
fn report_faults(executor: &Executor, now_us: u64, logged_us: &mut Option<u64>) {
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

/// A smaller difference is not treated as a leap when the log is read: a restarted broker looks the
/// same.
const LEAP_REPORTED_MS: u64 = 60_000;

/// Reports once that the clock leapt, and once that it is trusted again.
fn report_clock(executor: &Executor, slot: &Slot, ahead_ms: u64) {
    let leapt = ahead_ms >= LEAP_REPORTED_MS;
    if slot.clock_leapt.replace(leapt) == leapt {
        return;
    }
    let (shard, hold) = (slot.number, executor.state.config.clock_hold.as_secs());
    if leapt {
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

/// Reports that consumers had read messages which the log does not have.
fn report_set_back(slot: &Slot, queues: u64) {
    let before = slot.queues_set_back.replace(queues);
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

fn report_ignored_peers(slot: &Slot, ignores_peers: bool) {
    if !slot.ignores_peers.replace(ignores_peers) && ignores_peers {
        tracing::warn!(
            shard = slot.number,
            "retention resumes although other brokers may have newer settings: deletion_grace is \
             over, disk space is low, or a user is near its limit of stored bytes"
        );
    }
}

fn begin_stop(executor: &Rc<Executor>) {
    super::accept::stop();
    let now = executor.state.now();
    for at in 0..executor.slots.len() {
        executor.drive(at, now, Input::Stop);
    }
}
