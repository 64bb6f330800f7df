//! One task for the short sends of a connection that need the general path.
//!
//! With a task for each, threads wake each other for a few microseconds of work, and hand the
//! producer's lock back and forth.
//!
//! Invariants:
//! - a send that waits delays no other;
//! - a send runs to its end, also after its connection has closed.

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt as _};
use tokio::sync::mpsc;

/// While this many sends have not begun, the connection is not read.
const WAITING_MAX: usize = 64;

/// The task that runs a connection's short sends concurrently. The first send starts it.
#[derive(Default)]
pub(super) struct SmallMessageSendTask(Option<mpsc::Sender<BoxFuture<'static, ()>>>);

impl SmallMessageSendTask {
    /// Adds a send. `spawn` gets the task when one is needed.
    pub(super) async fn add(
        &mut self,
        send: BoxFuture<'static, ()>,
        spawn: impl Fn(BoxFuture<'static, ()>),
    ) {
        let task = self.0.get_or_insert_with(|| {
            let (task, mut waiting) = mpsc::channel(WAITING_MAX);
            let sends = stream::poll_fn(move |context| waiting.poll_recv(context));
            spawn(Box::pin(sends.for_each_concurrent(None, std::convert::identity)));
            task
        });
        // The task ends early only by a panic.
        if let Err(unsent) = task.send(send).await {
            spawn(unsent.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::watch;

    #[tokio::test]
    async fn waiting_sends_delay_no_other_and_outlive_their_connection() {
        let mut sends = SmallMessageSendTask::default();
        let last = 3 * WAITING_MAX;
        let (done, mut ended) = mpsc::unbounded_channel();
        let gate = watch::Sender::new(false);
        for number in 0..=last {
            let done = done.clone();
            let mut gate = gate.subscribe();
            let send = Box::pin(async move {
                gate.wait_for(|is_open| *is_open || number == last).await.unwrap();
                done.send(number).unwrap();
            });
            sends.add(send, |task| drop(tokio::spawn(task))).await;
        }
        drop((sends, done));
        assert_eq!(ended.recv().await, Some(last));
        gate.send_replace(true);
        assert_eq!(stream::poll_fn(|context| ended.poll_recv(context)).count().await, last);
    }
}
