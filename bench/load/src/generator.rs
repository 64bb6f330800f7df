//! Drives all send streams of a run, continuously or in time slices.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use ringmq::Producer;

use crate::args::{LoadArgs, SendRate};
use crate::payload::{BodyFillers, BodyGenerator};
use crate::run::LoadRun;
use crate::schedule::{ScheduleAdherence, SendSchedule};
use crate::stream::{KeyDistribution, SendStream, StopCondition, StreamTarget};

/// All send streams of a run.
pub struct LoadGenerator {
    run: Arc<LoadRun>,
    streams: Vec<SendStream>,
    load: LoadArgs,
    messages_left: u64,
    warm_up_ns: u64,
    measured_ns: u64,
    /// End of the last slice.
    last_slice_end_ns: u64,
    adherence: Option<ScheduleAdherence>,
    stop: Arc<AtomicBool>,
}

impl LoadGenerator {
    /// Streams for `load` on `producers`, at most `messages` in all.
    pub fn new(
        run: &Arc<LoadRun>,
        producers: &[Producer],
        topic: &str,
        load: &LoadArgs,
        messages: u64,
        warm_up: Duration,
    ) -> LoadGenerator {
        let requested = load.producers.max(u32::try_from(producers.len()).unwrap_or(u32::MAX));
        let number = match load.rate {
            // A stream needs at least one request in flight.
            SendRate::Max => requested.min(load.in_flight),
            SendRate::PerSecond(_) => requested,
        };
        let topic: Arc<str> = topic.into();
        let lane = |number: u32| StreamTarget {
            producer: producers[number as usize % producers.len()].clone(),
            topic: Arc::clone(&topic),
            topic_number: 0,
        };
        let lanes = (0..number).map(lane).collect();
        LoadGenerator::with_targets(
            run,
            lanes,
            load,
            None,
            KeyDistribution::None,
            messages,
            warm_up,
        )
    }

    /// Creates a stream for each of `targets`. Bodies come from `fillers`, or are random without
    /// them.
    pub fn with_targets(
        run: &Arc<LoadRun>,
        targets: Vec<StreamTarget>,
        load: &LoadArgs,
        fillers: Option<&BodyFillers>,
        keys: KeyDistribution,
        messages: u64,
        warm_up: Duration,
    ) -> LoadGenerator {
        let stream = |(number, lane)| {
            let template = match fillers {
                Some(fillers) => BodyGenerator::with_fillers(run.id, number, fillers),
                None => BodyGenerator::new(run.id, number, load.size),
            };
            SendStream::new(run, lane, number, template, keys, load.batch as usize)
        };
        LoadGenerator {
            run: Arc::clone(run),
            streams: (0..).zip(targets).map(stream).collect(),
            load: load.clone(),
            messages_left: messages,
            warm_up_ns: nanoseconds(warm_up),
            measured_ns: 0,
            last_slice_end_ns: 0,
            adherence: None,
            stop: Arc::default(),
        }
    }

    /// Starts the warm-up now, so that setup is not measured.
    pub fn start_warm_up(&mut self, warm_up: Duration) {
        self.run.start_warm_up(warm_up);
        self.warm_up_ns = self.run.warm_up_end_ns();
    }

    /// A flag that ends the current time slice early when it is set.
    pub fn stop_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.stop)
    }

    /// Sends for `duration` or until all messages are sent, and waits for the last response.
    pub async fn send_for(&mut self, duration: Duration) -> anyhow::Result<()> {
        let start_ns = self.run.clock.now_ns();
        let sent_before = self.run.progress().sent;
        match self.load.rate {
            SendRate::Max => self.run_closed_loops(start_ns + nanoseconds(duration)).await,
            SendRate::PerSecond(rate) => self.run_open_loops(start_ns, rate, duration).await?,
        }
        let sent = self.run.progress().sent - sent_before;
        self.messages_left = self.messages_left.saturating_sub(sent);
        self.last_slice_end_ns = self.run.clock.now_ns();
        self.measured_ns += self.last_slice_end_ns.saturating_sub(start_ns.max(self.warm_up_ns));
        Ok(())
    }

    /// Whether all messages are sent, or sending has failed permanently.
    pub fn is_done(&self) -> bool {
        self.messages_left == 0 || self.streams.iter().all(SendStream::has_given_up)
    }

    /// Time of load, without the warm-up and the time between slices.
    pub fn measured_ns(&self) -> u64 {
        self.measured_ns
    }

    /// Time before and between slices, without the warm-up.
    pub fn paused_ns(&self) -> u64 {
        self.last_slice_end_ns.saturating_sub(self.warm_up_ns + self.measured_ns)
    }

    /// How well the schedule was kept; `None` in a closed loop.
    pub fn schedule_adherence(&self) -> Option<ScheduleAdherence> {
        self.adherence
    }

    async fn run_closed_loops(&mut self, time_ns: u64) {
        let streams = self.streams.len() as u64;
        let in_flight = u64::from(self.load.in_flight);
        let left = self.messages_left;
        let loops = self.streams.iter_mut().enumerate().map(|(at, stream)| {
            let messages =
                stream.generated_count().saturating_add(even_share(left, streams, at as u64));
            let in_flight = even_share(in_flight, streams, at as u64).max(1);
            let until = StopCondition {
                deadline_ns: time_ns,
                max_messages: messages,
                stop: Arc::clone(&self.stop),
            };
            stream.run_closed_loop(in_flight as usize, until)
        });
        join_all(loops).await;
    }

    async fn run_open_loops(
        &mut self,
        start_ns: u64,
        rate: u64,
        duration: Duration,
    ) -> anyhow::Result<()> {
        let batch = u64::from(self.load.batch);
        let number = self.streams.len() as u64;
        // The first request is due after its thread has started.
        let start_ns = start_ns + 20_000_000;
        let total = SendSchedule::new(start_ns, rate, batch);
        let requests = total.requests_in(nanoseconds(duration)).min(self.messages_left / batch);
        let streams =
            std::mem::take(&mut self.streams).into_iter().enumerate().map(|(at, stream)| {
                // Stream k has the requests k, k + n, k + 2n ... of the whole schedule.
                let first_ns = total.due_ns(at as u64);
                let schedule = SendSchedule::new(first_ns, rate, batch * number);
                let stop = Arc::clone(&self.stop);
                stream.run_open_loop(schedule, even_share(requests, number, at as u64), stop)
            });
        for (stream, punctuality) in try_join_all(streams).await? {
            self.streams.push(stream);
            self.adherence.get_or_insert_default().merge(punctuality);
        }
        Ok(())
    }
}

/// The share of part `at` of `parts`. The first parts get the remainder.
fn even_share(total: u64, parts: u64, at: u64) -> u64 {
    total / parts + u64::from(at < total % parts)
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::even_share;

    #[test]
    fn shares_add_up() {
        for (total, parts) in [(10, 3), (2, 4), (0, 1), (1_000_001, 7)] {
            assert_eq!((0..parts).map(|at| even_share(total, parts, at)).sum::<u64>(), total);
        }
    }
}
