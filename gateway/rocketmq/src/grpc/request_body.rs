//! Request bodies that are read only while the byte budgets of the connection and the gateway allow it.
//!
//! Invariant: a request reserves its whole message before more of it is read, so requests cannot
//! deadlock. The HTTP/2 windows hold the first bytes of all that wait.

use bytes::{Buf, Bytes};
use futures_util::future::OptionFuture;
use hyper::body::{Body, Frame, SizeHint};
use ringmq_gateway_base::budget::{BudgetShare, Reservation, UNRESERVED_BYTES};
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes in front of a message: whether it is compressed, and its length.
const PREFIX_BYTES: usize = 5;

/// A request's share of the byte budget, which it holds until its response.
pub(super) type RequestPermitSlot = Arc<Mutex<Option<RequestPermit>>>;

type RequestPermit = (OwnedSemaphorePermit, Reservation);

type PermitFuture = Pin<Box<dyn Future<Output = Option<RequestPermit>> + Send>>;

/// A request body that reserves its size from the connection's budget before it is read.
pub(super) struct BudgetedBody<B> {
    body: B,
    budget: Arc<Semaphore>,
    /// The size of the whole budget.
    max_bytes: usize,
    share: BudgetShare,
    permit: RequestPermitSlot,
    /// The beginning of the message, while it waits for its permit.
    chunk_awaiting_permit: Option<(Bytes, PermitFuture)>,
    has_begun: bool,
}

impl<B> BudgetedBody<B> {
    pub(super) fn new(
        body: B,
        budget: &Arc<Semaphore>,
        max_bytes: usize,
        share: BudgetShare,
        permit: &RequestPermitSlot,
    ) -> BudgetedBody<B> {
        BudgetedBody {
            body,
            budget: Arc::clone(budget),
            max_bytes,
            share,
            permit: Arc::clone(permit),
            chunk_awaiting_permit: None,
            has_begun: false,
        }
    }

    /// The bytes to reserve for the message that begins with this chunk.
    fn bytes_to_reserve(&self, first: &[u8]) -> u32 {
        let length =
            first.get(1..PREFIX_BYTES).map_or(self.max_bytes, |mut bytes| bytes.get_u32() as usize);
        length.clamp(1, self.max_bytes) as u32
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for BudgetedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        loop {
            if let Some((_, acquiring)) = &mut self.chunk_awaiting_permit {
                let acquired = ready!(acquiring.as_mut().poll(context));
                *self.permit.lock().expect("nothing panics with it locked") = acquired;
                let first =
                    self.chunk_awaiting_permit.take().map(|(first, _)| Ok(Frame::data(first)));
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
            let budget = Arc::clone(&self.budget);
            let bytes = self.bytes_to_reserve(&data);
            // A small request is already in the window of its stream.
            let reserving =
                (bytes as usize > UNRESERVED_BYTES).then(|| self.share.reserve(bytes as usize));
            let acquiring = Box::pin(async move {
                let permit = budget.acquire_many_owned(bytes).await.ok()?;
                Some((permit, OptionFuture::from(reserving).await.unwrap_or_default()))
            });
            self.chunk_awaiting_permit = Some((data, acquiring));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.chunk_awaiting_permit.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}
