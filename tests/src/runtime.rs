//! A tokio runtime that takes boxed futures.
//!
//! Tokio's `block_on` and `spawn` are compiled again for each type of future, and each test has
//! its own. Here the generic functions only box, so tokio's are compiled once.

use std::pin::Pin;
use tokio::task::JoinHandle;

/// A future that may move between threads, without its type.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A runtime with a thread for each core. It must not be dropped in async code.
#[derive(Debug)]
pub struct Runtime(tokio::runtime::Runtime);

impl Default for Runtime {
    fn default() -> Runtime {
        Runtime::new()
    }
}

impl Runtime {
    /// Starts its threads.
    pub fn new() -> Runtime {
        Runtime(tokio::runtime::Runtime::new().expect("threads can be made"))
    }

    /// Runs `work` to its end on this thread.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let (work, mut done) = (Box::pin(work), None);
        self.drive(Box::pin(async { done = Some(work.await) }));
        done.expect("the work has ended")
    }

    fn drive(&self, work: Pin<Box<dyn Future<Output = ()> + '_>>) {
        self.0.block_on(work);
    }

    /// Runs `work` as a task.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let work: Boxed<T> = Box::pin(work);
        self.0.spawn(work)
    }
}
