//! A tokio runtime that takes boxed futures.
//!
//! Tokio's `block_on` and `spawn` are compiled again for each type of future, and each test has
//! its own. Here the generic functions only box, so tokio's are compiled once.

use std::pin::Pin;
use tokio::runtime::{Handle, Runtime};
use tokio::task::JoinHandle;

/// A boxed future that may move between threads.
pub type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A runtime with a thread for each core.
#[derive(Debug)]
pub struct TestRuntime(Option<Runtime>);

impl Default for TestRuntime {
    fn default() -> TestRuntime {
        TestRuntime::new()
    }
}

impl TestRuntime {
    /// Starts its threads.
    pub fn new() -> TestRuntime {
        TestRuntime(Some(Runtime::new().expect("threads can be made")))
    }

    fn tokio(&self) -> &Runtime {
        self.0.as_ref().expect("only its drop takes it")
    }

    /// Runs `work` to its end on this thread.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let work = Box::pin(work);
        let mut done = None;
        self.block_on_boxed(Box::pin(async { done = Some(work.await) }));
        done.expect("the work has ended")
    }

    fn block_on_boxed(&self, work: Pin<Box<dyn Future<Output = ()> + '_>>) {
        self.tokio().block_on(work);
    }

    /// Runs `work` as a task.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let work: BoxedFuture<T> = Box::pin(work);
        self.tokio().spawn(work)
    }
}

impl Drop for TestRuntime {
    fn drop(&mut self) {
        // Async code must not wait for the threads.
        if let Some(runtime) = self.0.take_if(|_| Handle::try_current().is_ok()) {
            runtime.shutdown_background();
        }
    }
}
