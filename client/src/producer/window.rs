//! The window limits the messages that are taken and not acknowledged yet.
//!
//! Room is given in the order in which it was asked for.

use crate::error::{Error, ErrorKind, Result};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Room in the window, in messages and bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Room {
    pub(super) messages: u32,
    pub(super) bytes: u32,
}

impl Room {
    pub(super) fn add(&mut self, other: Room) {
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}

/// See the module.
pub(super) struct Window {
    messages: Semaphore,
    bytes: Semaphore,
    most: Room,
}

/// Room that was taken. It is given back on drop, unless [`Taken::keep`] was called.
pub(super) struct Taken<'a> {
    window: &'a Window,
    room: Room,
}

impl Taken<'_> {
    /// Passes the room to a batch, which gives it back.
    pub(super) fn keep(mut self) -> Room {
        std::mem::take(&mut self.room)
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        self.window.give_back(self.room);
    }
}

impl Window {
    pub(super) fn new(messages: usize, bytes: usize) -> Window {
        // A semaphore gives at most `u32::MAX` permits at a time, and has at most
        // `usize::MAX >> 3`.
        let most = Room {
            messages: messages.min(u32::MAX as usize >> 3) as u32,
            bytes: bytes.min(u32::MAX as usize >> 3) as u32,
        };
        Window {
            messages: Semaphore::new(most.messages as usize),
            bytes: Semaphore::new(most.bytes as usize),
            most,
        }
    }

    /// Returns the room for this much. Something larger than the window takes the whole window, and
    /// is sent alone.
    fn fit(&self, messages: usize, bytes: usize) -> Room {
        Room {
            messages: messages.min(self.most.messages as usize) as u32,
            bytes: bytes.min(self.most.bytes as usize) as u32,
        }
    }

    /// Takes room if there is enough.
    pub(super) fn try_take(&self, messages: usize, bytes: usize) -> Result<Taken<'_>> {
        let room = self.fit(messages, bytes);
        let mut taken = Taken { window: self, room: Room::default() };
        let first = self.messages.try_acquire_many(room.messages).map_err(|_| self.full())?;
        first.forget();
        taken.room.messages = room.messages;
        self.bytes
            .try_acquire_many(room.bytes)
            .map(SemaphorePermit::forget)
            .map_err(|_| self.full())?;
        taken.room.bytes = room.bytes;
        Ok(taken)
    }

    /// Takes room as soon as there is enough.
    pub(super) async fn take(&self, messages: usize, bytes: usize) -> Taken<'_> {
        let room = self.fit(messages, bytes);
        let mut taken = Taken { window: self, room: Room::default() };
        self.messages.acquire_many(room.messages).await.expect("never closed").forget();
        taken.room.messages = room.messages;
        self.bytes.acquire_many(room.bytes).await.expect("never closed").forget();
        taken.room.bytes = room.bytes;
        taken
    }

    /// Takes over room that was kept. It is given back on drop.
    pub(super) fn hold(&self, room: Room) -> Taken<'_> {
        Taken { window: self, room }
    }

    pub(super) fn give_back(&self, room: Room) {
        self.messages.add_permits(room.messages as usize);
        self.bytes.add_permits(room.bytes as usize);
    }

    /// Returns the number and bytes of the messages in the window.
    pub(super) fn in_use(&self) -> (usize, usize) {
        let messages = self.most.messages as usize - self.messages.available_permits();
        (messages, self.bytes_in_use())
    }

    #[inline]
    pub(super) fn bytes_in_use(&self) -> usize {
        self.most.bytes as usize - self.bytes.available_permits()
    }

    pub(super) fn full(&self) -> Error {
        let Room { messages, bytes } = self.most;
        let text = format!("the window of {messages} messages and {bytes} bytes is full");
        Error::new(ErrorKind::WindowFull, "send", text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn room_is_given_back_and_the_limits_hold() {
        let window = Window::new(2, 100);
        let first = window.try_take(1, 60).unwrap();
        assert_eq!(window.try_take(1, 60).err().unwrap().kind(), ErrorKind::WindowFull);
        assert_eq!(window.in_use(), (1, 60), "the refused one left nothing behind");
        let room = first.keep();
        assert_eq!(window.in_use(), (1, 60));
        window.give_back(room);
        let large = window.take(1, 1000).await;
        assert_eq!(window.in_use(), (1, 100), "larger than the window: alone");
        drop(large);
        assert_eq!(window.in_use(), (0, 0));
    }
}
