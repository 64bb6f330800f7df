//! Keeps rare events off the path of a connection's task, which wakes for every message.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// Polls one source of events only if that source has woken the task.
#[derive(Default)]
pub struct WakeFilter(Option<Arc<FlagWaker>>);

struct FlagWaker {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for FlagWaker {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl WakeFilter {
    /// Calls `poll`, unless it was pending the last time and has not woken the task since.
    #[inline]
    pub fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        self.0.take_if(|flag| !flag.task.will_wake(context.waker()));
        let flag = self.0.get_or_insert_with(|| {
            Arc::new(FlagWaker { is_woken: AtomicBool::new(true), task: context.waker().clone() })
        });
        if !flag.is_woken.swap(false, Ordering::Acquire) {
            return Poll::Pending;
        }
        let waker = Waker::from(Arc::clone(flag));
        let event = ready!(poll(&mut Context::from_waker(&waker)));
        flag.is_woken.store(true, Ordering::Relaxed);
        Poll::Ready(event)
    }
}

/// A timeout that is restarted much more often than it expires.
pub struct IdleTimer {
    deadline: Instant,
    /// Never fires after `deadline`.
    timer: Pin<Box<Sleep>>,
    wakeups: WakeFilter,
}

impl IdleTimer {
    /// Starts a timer that expires after `timeout`.
    pub fn new(timeout: Duration) -> IdleTimer {
        let deadline = crate::deadline::after(timeout).into();
        let timer = Box::pin(sleep_until(deadline));
        IdleTimer { deadline, timer, wakeups: WakeFilter::default() }
    }

    /// Moves the deadline to `timeout` from now.
    pub fn restart(&mut self, timeout: Duration) {
        self.deadline = crate::deadline::after(timeout).into();
        if self.deadline < self.timer.deadline() {
            self.timer.as_mut().reset(self.deadline);
            self.wakeups = WakeFilter::default();
        }
    }

    /// Ready from the deadline until the next restart.
    #[inline]
    pub fn poll_expired(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.wakeups.poll(context, |context| {
            if self.timer.deadline() < self.deadline {
                self.timer.as_mut().reset(self.deadline);
            }
            self.timer.as_mut().poll(context)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use std::future::poll_fn;

    #[test]
    fn a_source_is_polled_after_its_wakeup_after_an_event_and_for_another_task() {
        let new_task = || {
            Arc::new(FlagWaker { is_woken: AtomicBool::new(false), task: Waker::noop().clone() })
        };
        let mut filter = WakeFilter::default();
        // Returns the waker that the source gets, if it is polled.
        let mut poll = |task: &Waker, result: Poll<()>| {
            let mut waker = None;
            let _ = filter.poll(&mut Context::from_waker(task), |context| {
                waker = Some(context.waker().clone());
                result
            });
            waker
        };
        let task = new_task();
        let task_waker = Waker::from(Arc::clone(&task));
        poll(&task_waker, Poll::Pending).unwrap().wake();
        assert!(task.is_woken.load(Ordering::Relaxed));
        assert!(poll(&task_waker, Poll::Ready(())).is_some());
        assert!(poll(&task_waker, Poll::Pending).is_some());
        assert!(poll(&new_task().into(), Poll::Pending).is_some());
    }

    #[tokio::test]
    async fn only_the_last_restart_counts() {
        let short = Duration::from_millis(2);
        let mut timer = IdleTimer::new(short);
        for _ in 0..2 {
            timer.restart(Duration::MAX);
            let expired = poll_fn(|context| timer.poll_expired(context));
            assert!(tokio::time::timeout(5 * short, expired).await.is_err());
            timer.restart(short);
            poll_fn(|context| timer.poll_expired(context)).await;
            assert!(poll_fn(|context| timer.poll_expired(context)).now_or_never().is_some());
        }
    }
}
