//! Bodies of requests, of which a connection sends only as much as there is room for.
//!
//! Invariant: a request has room for all of its message before more of it is read, so that none waits
//! for another that waits too. The windows of HTTP/2 hold the beginnings of all that wait.

use bytes::{Buf, Bytes};
use hyper::body::{Body, Frame, SizeHint};
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes in front of a message: whether it is compressed, and its length.
const PREFIX: usize = 5;

/// The place of a request, which it has until it is answered.
pub(super) type Place = Arc<Mutex<Option<OwnedSemaphorePermit>>>;

type Taking = Pin<Box<dyn Future<Output = Option<OwnedSemaphorePermit>> + Send>>;

/// See the module.
pub(super) struct Incoming<B> {
    body: B,
    room: Arc<Semaphore>,
    /// Bytes for which there is room.
    most: usize,
    place: Place,
    /// The beginning of the message, while it waits for room.
    first: Option<(Bytes, Taking)>,
    has_begun: bool,
}

impl<B> Incoming<B> {
    pub(super) fn new(body: B, room: &Arc<Semaphore>, most: usize, place: &Place) -> Incoming<B> {
        let (room, place) = (Arc::clone(room), Arc::clone(place));
        Incoming { body, room, most, place, first: None, has_begun: false }
    }

    /// Bytes of the message that begins like this.
    fn bytes(&self, first: &[u8]) -> u32 {
        let length = first.get(1..PREFIX).map_or(self.most, |mut bytes| bytes.get_u32() as usize);
        length.clamp(1, self.most) as u32
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Incoming<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        loop {
            if let Some((_, taking)) = &mut self.first {
                let taken = ready!(taking.as_mut().poll(context));
                *self.place.lock().expect("nothing panics with it locked") = taken;
                let first = self.first.take().map(|(first, _)| Ok(Frame::data(first)));
                return Poll::Ready(first);
            }
            let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
            let data = match frame {
                Some(Ok(frame)) if !self.has_begun => match frame.into_data() {
                    Ok(data) => data,
                    Err(frame) => return Poll::Ready(Some(Ok(frame))),
                },
                other => return Poll::Ready(other),
            };
            self.has_begun = true;
            let (room, bytes) = (Arc::clone(&self.room), self.bytes(&data));
            let taking = Box::pin(async move { room.acquire_many_owned(bytes).await.ok() });
            self.first = Some((data, taking));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}
