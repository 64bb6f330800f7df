//! The window limits the messages that are accepted and not acknowledged yet.
//!
//! Space is granted in the order in which it was requested.

use crate::error::{Error, ErrorKind, Result};
use tokio::sync::{Semaphore, SemaphorePermit};

/// An amount of space in the send window, in messages and bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct WindowSpace {
    pub(super) messages: u32,
    pub(super) bytes: u32,
}

impl WindowSpace {
    pub(super) fn add(&mut self, other: WindowSpace) {
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}

/// Limits the number and bytes of a producer's unacknowledged messages.
pub(super) struct SendWindow {
    messages: Semaphore,
    bytes: Semaphore,
    capacity: WindowSpace,
}

/// Reserved space in the send window. It is released on drop, unless [`WindowPermit::detach`] was
/// called.
pub(super) struct WindowPermit<'a> {
    window: &'a SendWindow,
    space: WindowSpace,
}

impl WindowPermit<'_> {
    /// Passes the space to a batch, which must release it.
    pub(super) fn detach(mut self) -> WindowSpace {
        std::mem::take(&mut self.space)
    }
}

impl Drop for WindowPermit<'_> {
    fn drop(&mut self) {
        self.window.release(self.space);
    }
}

impl SendWindow {
    pub(super) fn new(messages: usize, bytes: usize) -> SendWindow {
        // A semaphore gives at most `u32::MAX` permits at a time, and has at most
        // `usize::MAX >> 3`.
        let capacity = WindowSpace {
            messages: messages.min(u32::MAX as usize >> 3) as u32,
            bytes: bytes.min(u32::MAX as usize >> 3) as u32,
        };
        SendWindow {
            messages: Semaphore::new(capacity.messages as usize),
            bytes: Semaphore::new(capacity.bytes as usize),
            capacity,
        }
    }

    /// Returns the space that these messages need. Something larger than the window takes the whole
    /// window, and is sent alone.
    fn space_for(&self, messages: usize, bytes: usize) -> WindowSpace {
        WindowSpace {
            messages: messages.min(self.capacity.messages as usize) as u32,
            bytes: bytes.min(self.capacity.bytes as usize) as u32,
        }
    }

    /// Reserves space if there is enough.
    pub(super) fn try_acquire(&self, messages: usize, bytes: usize) -> Result<WindowPermit<'_>> {
        let space = self.space_for(messages, bytes);
        let mut permit = WindowPermit { window: self, space: WindowSpace::default() };
        let first =
            self.messages.try_acquire_many(space.messages).map_err(|_| self.full_error())?;
        first.forget();
        permit.space.messages = space.messages;
        self.bytes
            .try_acquire_many(space.bytes)
            .map(SemaphorePermit::forget)
            .map_err(|_| self.full_error())?;
        permit.space.bytes = space.bytes;
        Ok(permit)
    }

    /// Reserves space as soon as there is enough.
    pub(super) async fn acquire(&self, messages: usize, bytes: usize) -> WindowPermit<'_> {
        let space = self.space_for(messages, bytes);
        let mut permit = WindowPermit { window: self, space: WindowSpace::default() };
        self.messages.acquire_many(space.messages).await.expect("never closed").forget();
        permit.space.messages = space.messages;
        self.bytes.acquire_many(space.bytes).await.expect("never closed").forget();
        permit.space.bytes = space.bytes;
        permit
    }

    /// Turns detached space back into a permit, which releases it on drop.
    pub(super) fn reattach(&self, space: WindowSpace) -> WindowPermit<'_> {
        WindowPermit { window: self, space }
    }

    pub(super) fn release(&self, space: WindowSpace) {
        self.messages.add_permits(space.messages as usize);
        self.bytes.add_permits(space.bytes as usize);
    }

    /// Returns the number and bytes of the messages in the window.
    pub(super) fn in_use(&self) -> (usize, usize) {
        let messages = self.capacity.messages as usize - self.messages.available_permits();
        (messages, self.bytes_in_use())
    }

    #[inline]
    pub(super) fn bytes_in_use(&self) -> usize {
        self.capacity.bytes as usize - self.bytes.available_permits()
    }

    pub(super) fn full_error(&self) -> Error {
        let WindowSpace { messages, bytes } = self.capacity;
        let text = format!("the window of {messages} messages and {bytes} bytes is full");
        Error::new(ErrorKind::WindowFull, "send", text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn space_is_released_and_the_limits_hold() {
        let window = SendWindow::new(2, 100);
        let first = window.try_acquire(1, 60).unwrap();
        assert_eq!(window.try_acquire(1, 60).err().unwrap().kind(), ErrorKind::WindowFull);
        assert_eq!(window.in_use(), (1, 60), "the refused one left nothing behind");
        let space = first.detach();
        assert_eq!(window.in_use(), (1, 60));
        window.release(space);
        let large = window.acquire(1, 1000).await;
        assert_eq!(window.in_use(), (1, 100), "larger than the window: alone");
        drop(large);
        assert_eq!(window.in_use(), (0, 0));
    }
}
