//! The threads of a blocking client. One runs the async client; listeners are called on others.
//!
//! They end when the last handle of the client is dropped, within the client's drop timeout.

use crate::Client;
use crate::background::thread_start_error;
use crate::error::{Error, Result};
use crate::pacing::is_in_async_code;
use std::cell::Cell;
use std::future::Future;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{JoinHandle, Thread};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, EnterGuard, Handle};
use tokio::sync::oneshot;

thread_local! {
    /// Whether this thread calls listeners.
    static CALLS_LISTENERS: Cell<bool> = const { Cell::new(false) };
}

pub(super) struct BlockingRuntime {
    handle: Handle,
    drop_timeout: Duration,
    /// Dropping it closes the client and ends the thread.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl BlockingRuntime {
    /// Connects a client on a thread of its own. `drop_timeout` bounds closing it when the runtime
    /// is dropped.
    pub(super) fn connect(
        connecting: impl Future<Output = Result<Client>> + Send + 'static,
        drop_timeout: Duration,
    ) -> Result<(Client, Arc<BlockingRuntime>)> {
        check_may_block()?;
        let runtime = Builder::new_current_thread()
            .enable_all()
            .thread_name("ringmq-listener")
            .on_thread_start(|| CALLS_LISTENERS.set(true))
            .build()
            .map_err(thread_start_error)?;
        let handle = runtime.handle().clone();
        let (connected, connection) = mpsc::sync_channel(1);
        let (stop, stopped) = oneshot::channel::<()>();
        let live = async move {
            let client = connecting.await;
            let opened = client.as_ref().ok().cloned();
            // The thread that called `connect` waits for it.
            let _ = connected.send(client);
            let Some(client) = opened else { return Instant::now() };
            // The channel closes when the last handle is dropped.
            let _ = stopped.await;
            let deadline = crate::deadline::after(drop_timeout);
            if let Err(error) = client.shutdown(drop_timeout).await {
                tracing::warn!(%error, "a client was dropped before its work was done");
            }
            deadline
        };
        let thread =
            std::thread::Builder::new().name("ringmq-client".to_owned()).spawn(move || {
                let deadline = runtime.block_on(live);
                runtime.shutdown_timeout(deadline.saturating_duration_since(Instant::now()));
            });
        let thread = Some(thread.map_err(thread_start_error)?);
        let runtime = Arc::new(BlockingRuntime { handle, drop_timeout, stop: Some(stop), thread });
        let client = connection.recv().unwrap_or_else(|_| Err(Error::closed("connect")))?;
        Ok((client, runtime))
    }

    /// Waits for a future on this thread.
    pub(super) fn wait<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        check_may_block()?;
        // `Handle::block_on` would panic in a task that has opted out of Tokio's budget.
        let _entered = self.handle.enter();
        let waker = Waker::from(Arc::new(ThreadWaker(std::thread::current())));
        let mut future = std::pin::pin!(future);
        loop {
            match future.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(result) => return result,
                Poll::Pending => std::thread::park(),
            }
        }
    }

    /// Waits until a dropped consumer has closed, if this thread may wait for that.
    pub(super) fn close_on_drop<F>(&self, close: impl FnOnce(Duration) -> F)
    where
        F: Future<Output = Result<()>>,
    {
        if may_block_on_drop()
            && let Err(error) = self.wait(close(self.drop_timeout))
        {
            tracing::warn!(%error, "a consumer was dropped before its work was done");
        }
    }

    /// Enters the runtime's context, for calls that spawn a task without waiting.
    pub(super) fn enter(&self) -> EnterGuard<'_> {
        self.handle.enter()
    }
}

impl Drop for BlockingRuntime {
    fn drop(&mut self) {
        drop(self.stop.take());
        if may_block_on_drop()
            && let Some(thread) = self.thread.take()
            && thread.thread().id() != std::thread::current().id()
        {
            // A panic was reported when it happened.
            let _ = thread.join();
        }
    }
}

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Whether a drop may block this thread. Async code must not wait, and a listener would wait for
/// itself.
fn may_block_on_drop() -> bool {
    !CALLS_LISTENERS.get() && !is_in_async_code()
}

/// Runs application code on a thread that it may block. Dropping the future does not stop it.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let called = tokio::task::spawn_blocking(work).await;
    match called.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is ending, and this task with it.
        Err(Err(_cancelled)) => std::future::pending().await,
    }
}

/// Fails if blocking this thread would stall the tasks of an async runtime.
fn check_may_block() -> Result<()> {
    if !is_in_async_code() {
        return Ok(());
    }
    let text = "it belongs to an async runtime: use ringmq::Client there instead of \
                ringmq::blocking::Client, or call this inside tokio::task::spawn_blocking";
    Err(Error::invalid("block this thread", text))
}
