//! A thread that measures on request, for one time slice of the requested length.

use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::anyhow;

/// Handle to a measuring thread, which returns its samples when it stops.
#[derive(Debug)]
pub(super) struct ProbeThread<T> {
    slice_durations: mpsc::Sender<Duration>,
    done: mpsc::Receiver<()>,
    /// `None` after the thread has failed.
    thread: Option<JoinHandle<anyhow::Result<T>>>,
    /// The error to report if the thread panics: the likely cause.
    panic_hint: &'static str,
}

/// The probe thread's ends of the channels.
pub(super) struct ProbeThreadChannels {
    slice_durations: mpsc::Receiver<Duration>,
    done: mpsc::Sender<()>,
}

impl<T: Send + 'static> ProbeThread<T> {
    /// Starts the thread.
    pub(super) fn start(
        name: &str,
        panic_hint: &'static str,
        work: impl FnOnce(ProbeThreadChannels) -> anyhow::Result<T> + Send + 'static,
    ) -> std::io::Result<ProbeThread<T>> {
        let (commands, todo) = mpsc::channel();
        let (finished, done) = mpsc::channel();
        let requests = ProbeThreadChannels { slice_durations: todo, done: finished };
        let thread = std::thread::Builder::new().name(name.into()).spawn(|| work(requests))?;
        Ok(ProbeThread { slice_durations: commands, done, thread: Some(thread), panic_hint })
    }

    /// Measures for `duration`.
    pub(super) fn measure(&mut self, duration: Duration) -> anyhow::Result<()> {
        if self.slice_durations.send(duration).is_ok() && self.done.recv().is_ok() {
            return Ok(());
        }
        // The thread has exited: return its error.
        self.join().and_then(|_| Err(anyhow!(self.panic_hint)))
    }

    /// Stops the thread and returns all samples.
    pub(super) fn finish(mut self) -> anyhow::Result<T> {
        drop(std::mem::replace(&mut self.slice_durations, mpsc::channel().0));
        self.join()
    }

    fn join(&mut self) -> anyhow::Result<T> {
        let unusable = || anyhow!(self.panic_hint);
        self.thread.take().ok_or_else(unusable)?.join().map_err(|_| unusable())?
    }
}

impl ProbeThreadChannels {
    /// Waits until the next slice is to be measured; `None` at the end.
    pub(super) fn next_slice_duration(&self) -> Option<Duration> {
        self.slice_durations.recv().ok()
    }

    /// Reports the end of a slice.
    pub(super) fn report_slice_done(&self) {
        // If the owner is gone, there is no next request either.
        let _ = self.done.send(());
    }
}
