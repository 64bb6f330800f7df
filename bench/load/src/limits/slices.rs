//! A thread that measures in slices, each when it is ordered and for as long as it is ordered.

use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::anyhow;

/// The thread. It returns its samples at the end.
#[derive(Debug)]
pub(super) struct Slices<T> {
    commands: mpsc::Sender<Duration>,
    done: mpsc::Receiver<()>,
    /// `None` after it has failed.
    thread: Option<JoinHandle<anyhow::Result<T>>>,
    /// The likely reason if it panics.
    unusable: &'static str,
}

/// The thread's side.
pub(super) struct Orders {
    commands: mpsc::Receiver<Duration>,
    done: mpsc::Sender<()>,
}

impl<T: Send + 'static> Slices<T> {
    /// Starts the thread.
    pub(super) fn start(
        name: &str,
        unusable: &'static str,
        work: impl FnOnce(Orders) -> anyhow::Result<T> + Send + 'static,
    ) -> std::io::Result<Slices<T>> {
        let (commands, todo) = mpsc::channel();
        let (finished, done) = mpsc::channel();
        let orders = Orders { commands: todo, done: finished };
        let thread = std::thread::Builder::new().name(name.into()).spawn(|| work(orders))?;
        Ok(Slices { commands, done, thread: Some(thread), unusable })
    }

    /// Measures for `duration`.
    pub(super) fn measure(&mut self, duration: Duration) -> anyhow::Result<()> {
        if self.commands.send(duration).is_ok() && self.done.recv().is_ok() {
            return Ok(());
        }
        // The thread has ended, and knows why.
        self.join().and_then(|_| Err(anyhow!(self.unusable)))
    }

    /// Ends the thread and returns all samples.
    pub(super) fn finish(mut self) -> anyhow::Result<T> {
        drop(std::mem::replace(&mut self.commands, mpsc::channel().0));
        self.join()
    }

    fn join(&mut self) -> anyhow::Result<T> {
        let unusable = || anyhow!(self.unusable);
        self.thread.take().ok_or_else(unusable)?.join().map_err(|_| unusable())?
    }
}

impl Orders {
    /// Waits until the next slice is to be measured; `None` at the end.
    pub(super) fn next(&self) -> Option<Duration> {
        self.commands.recv().ok()
    }

    /// Reports the end of a slice.
    pub(super) fn done(&self) {
        // If the owner is gone, there is no next order either.
        let _ = self.done.send(());
    }
}
