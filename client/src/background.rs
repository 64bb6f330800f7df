//! The client's own thread, for requests that must not depend on the application yielding:
//! heartbeats, commits and renewals. Sends stay on the application's runtime, and pay no thread hop.
//!
//! Invariants:
//! - a client has at most one such thread, shared with the clients that act for its users;
//! - no application code runs on it, except `on_missed`, which must not block.

use crate::error::{Error, ErrorKind, Result};
use futures_util::FutureExt as _;
use std::mem::DropGuard;
use std::panic::AssertUnwindSafe;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// A thread with a runtime. Dropping it cancels its tasks and ends the thread.
pub(crate) struct BackgroundThread {
    pub(crate) runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl BackgroundThread {
    pub(crate) fn start() -> Result<BackgroundThread> {
        let (stop, stopped) = oneshot::channel();
        let (hand_over, handed_over) = std::sync::mpsc::channel::<tokio::runtime::Runtime>();
        let run = move || {
            let Ok(runtime) = handed_over.recv() else { return };
            let _ = runtime.block_on(stopped);
            // A DNS lookup may still block a thread of the runtime.
            runtime.shutdown_background();
        };
        // The thread comes first: dropping an unused runtime in async code would panic.
        std::thread::Builder::new()
            .name("ringmq-session".into())
            .spawn(run)
            .map_err(thread_start_error)?;
        let runtime =
            Builder::new_current_thread().enable_all().build().map_err(thread_start_error)?;
        let handle = runtime.handle().clone();
        hand_over.send(runtime).expect("the thread waits for its runtime");
        Ok(BackgroundThread { runtime: handle, _stop: stop })
    }
}

pub(crate) fn thread_start_error(cause: std::io::Error) -> Error {
    Error::new(ErrorKind::Server, "start the client's thread", cause.to_string())
}

/// Spawns a task that nobody aborts, on the current runtime. Calls `on_runtime_shutdown` if the runtime ends
/// before the task, so that nobody waits for the task in vain.
pub(crate) fn spawn_with_shutdown_hook(
    task: impl Future<Output = ()> + Send + 'static,
    on_runtime_shutdown: impl FnOnce() + Send + 'static,
) {
    // Created outside the task, which may be dropped before its first poll.
    let guard = DropGuard::new((), move |()| on_runtime_shutdown());
    // A task that panics may have poisoned the locks that `on_runtime_shutdown` needs.
    tokio::spawn(AssertUnwindSafe(task).catch_unwind().map(move |_| DropGuard::dismiss(guard)));
}
