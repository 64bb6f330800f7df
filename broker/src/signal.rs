//! Wakes tasks of the same executor.
//!
//! Invariant: at most one task waits for a [`WakeSignal`]. glommio counts a task's wakers in 16 bits.
//! So no task waits for each message: there is one signal for each executor, file or connection.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};

/// Set when there is work, awaited by the task that does it.
#[derive(Debug, Default)]
pub(crate) struct WakeSignal {
    is_set: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
}

impl WakeSignal {
    /// Wakes the task, or lets its next wait return at once.
    pub(crate) fn set(&self) {
        if !self.is_set.replace(true)
            && let Some(waker) = self.waiter.borrow_mut().take()
        {
            waker.wake();
        }
    }

    /// Waits until the signal is set, then clears it.
    pub(crate) async fn wait(&self) {
        poll_fn(|cx| {
            if self.is_set.take() {
                return Poll::Ready(());
            }
            *self.waiter.borrow_mut() = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

/// Tasks that wait for the same event and are woken together.
#[derive(Debug, Default)]
pub(crate) struct TaskWaiters {
    wakers: RefCell<Vec<Waker>>,
}

impl TaskWaiters {
    /// Waits while `is_blocked` returns true. Each [`TaskWaiters::wake`] makes it check again.
    pub(crate) async fn wait_while(&self, is_blocked: impl Fn() -> bool) {
        poll_fn(|cx| {
            if !is_blocked() {
                return Poll::Ready(());
            }
            self.wakers.borrow_mut().push(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Whether no task waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.wakers.borrow().is_empty()
    }

    /// Wakes all waiting tasks, which check their conditions again.
    pub(crate) fn wake(&self) {
        for waker in self.wakers.take() {
            waker.wake();
        }
    }
}
