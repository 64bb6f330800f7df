//! The timer that wakes an executor's tick loop.

use crate::sys::runtime::IoRuntime;
use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Poll, Waker};
use std::time::Duration;

/// The time of an executor's next tick, which can be moved while the tick loop waits.
#[derive(Debug, Default)]
pub(crate) struct TickTimer {
    at_us: Cell<u64>,
    waker: RefCell<Option<Waker>>,
}

impl TickTimer {
    /// Moves the wake-up to `at_us`, if that is earlier.
    pub(crate) fn set_if_earlier(&self, at_us: Option<u64>) {
        if let Some(at_us) = at_us
            && at_us < self.at_us.get()
        {
            self.at_us.set(at_us);
            self.notify();
        }
    }

    /// Wakes the waiting task, so that it checks the time again.
    pub(crate) fn notify(&self) {
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }

    /// Sets the wake-up time, earlier or later.
    pub(super) fn set(&self, at_us: u64) {
        self.at_us.set(at_us);
    }

    /// Waits until the wake-up time, or until `has_finished` returns true.
    pub(super) async fn wait(
        &self,
        runtime: &IoRuntime,
        now_us: impl Fn() -> u64,
        has_finished: impl Fn() -> bool,
    ) {
        let mut armed = None;
        poll_fn(|cx| {
            let now = now_us();
            let at = self.at_us.get();
            if at <= now || has_finished() {
                return Poll::Ready(());
            }
            if armed.as_ref().is_none_or(|(fires_at, _)| *fires_at != at) {
                let timer = runtime.timer(Duration::from_micros(at - now));
                armed = Some((at, timer));
            }
            *self.waker.borrow_mut() = Some(cx.waker().clone());
            let (_, timer) = armed.as_mut().expect("armed above");
            Pin::new(timer).poll(cx)
        })
        .await;
    }
}
