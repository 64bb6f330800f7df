//! The memory that requests of all protocols may take together, and each user's share of it.
//!
//! Invariants:
//! - a request above [`UNRESERVED_BYTES`] is read only after its size is reserved, so small ones
//!   never wait for large ones;
//! - reservations cannot deadlock: a request that waits for one either has a timeout, or holds only
//!   bytes that another task releases;
//! - reservations are granted in the order of their requests.

use crate::config::Config;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// What a connection may buffer without a reservation.
pub const UNRESERVED_BYTES: usize = 64 << 10;
/// A stream that pauses this long within a large message is closed, because others wait for its bytes.
pub const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A user gets one of this many equal parts.
const USER_SHARES: usize = 4;
/// Without access control, a protocol gets one of this many equal parts.
const PROTOCOL_SHARES: usize = 2;

/// Whose share it is.
#[derive(PartialEq, Eq, Hash)]
enum ShareOwner {
    /// The empty name stands for all connections whose user is not known yet.
    User(Box<str>),
    Protocol(&'static str),
}

/// The gateway's `buffer_bytes_max`.
pub struct MemoryBudget {
    total: Arc<Semaphore>,
    total_bytes: usize,
    is_shared_by_users: bool,
    shares: Mutex<HashMap<ShareOwner, Arc<Semaphore>>>,
}

/// One user's part of the budget.
#[derive(Clone)]
pub struct BudgetShare {
    own: Arc<Semaphore>,
    total: Arc<Semaphore>,
    bytes_max: usize,
}

/// Bytes that count against a share and against the budget until this is dropped.
#[derive(Default)]
pub struct Reservation(Option<[OwnedSemaphorePermit; 2]>);

impl MemoryBudget {
    pub fn new(config: &Config) -> MemoryBudget {
        MemoryBudget {
            total: Arc::new(Semaphore::new(config.buffer_bytes_max)),
            total_bytes: config.buffer_bytes_max,
            is_shared_by_users: config.access,
            shares: Mutex::default(),
        }
    }

    /// The share of a user, or of the protocol if access control is off.
    pub fn share(&self, user: &str, protocol: &'static str) -> BudgetShare {
        let (owner, parts) = match self.is_shared_by_users {
            true => (ShareOwner::User(user.into()), USER_SHARES),
            false => (ShareOwner::Protocol(protocol), PROTOCOL_SHARES),
        };
        let bytes_max = self.total_bytes.div_ceil(parts);
        let mut shares = self.shares.lock().expect("nothing panics with it locked");
        let own = shares.entry(owner).or_insert_with(|| Arc::new(Semaphore::new(bytes_max)));
        BudgetShare { own: Arc::clone(own), total: Arc::clone(&self.total), bytes_max }
    }

    /// Forgets the shares that nobody uses.
    pub fn evict_idle(&self) {
        let mut shares = self.shares.lock().expect("nothing panics with it locked");
        shares.retain(|_, share| Arc::strong_count(share) > 1);
    }

    pub(crate) fn reserved_bytes(&self) -> usize {
        self.total_bytes - self.total.available_permits()
    }
}

impl BudgetShare {
    /// Waits until these bytes are free. More than the share takes the whole share.
    pub fn reserve(&self, bytes: usize) -> BoxFuture<'static, Reservation> {
        let BudgetShare { own, total, bytes_max } = self.clone();
        // The setting is below 512 MiB.
        let bytes = bytes.min(bytes_max) as u32;
        Box::pin(async move {
            // The share comes first, so that a user's waiting requests are in nobody else's way.
            let own = own.acquire_many_owned(bytes).await.ok();
            let total = total.acquire_many_owned(bytes).await.ok();
            Reservation(own.zip(total).map(Into::into))
        })
    }

    /// Waits until a reservation covers this many bytes. If it has some already, limit the wait.
    pub async fn grow(&self, reservation: &mut Reservation, bytes: usize) {
        let missing = bytes.min(self.bytes_max).saturating_sub(reservation.bytes());
        reservation.merge(self.reserve(missing).await);
    }

    /// Makes a reservation cover this many bytes, if that needs no waiting.
    pub fn try_grow(&self, reservation: &mut Reservation, bytes: usize) -> bool {
        let missing = bytes.min(self.bytes_max).saturating_sub(reservation.bytes()) as u32;
        if missing == 0 {
            return true;
        }
        let take = |from: &Arc<Semaphore>| Arc::clone(from).try_acquire_many_owned(missing).ok();
        let Some(more) = take(&self.own).and_then(|own| Some([own, take(&self.total)?])) else {
            return false;
        };
        reservation.merge(Reservation(Some(more)));
        true
    }
}

impl Reservation {
    fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |[own, _]| own.num_permits())
    }

    /// Frees all but this many bytes.
    pub fn shrink_to(&mut self, bytes: usize) {
        let surplus = self.bytes().saturating_sub(bytes);
        if surplus > 0 {
            self.0.iter_mut().flatten().for_each(|permit| drop(permit.split(surplus)));
        }
    }

    /// Both must be of the same share.
    fn merge(&mut self, other: Reservation) {
        match (&mut self.0, other.0) {
            (Some(own), Some(more)) => own.iter_mut().zip(more).for_each(|(a, b)| a.merge(b)),
            (own @ None, more) => *own = more,
            (_, None) => {}
        }
    }
}

/// The reservation of a connection whose messages arrive as one stream of bytes.
pub struct StreamBudget {
    share: BudgetShare,
    held: Reservation,
    waiting: Option<BoxFuture<'static, Reservation>>,
}

impl StreamBudget {
    pub fn new(share: BudgetShare) -> StreamBudget {
        StreamBudget { share, held: Reservation::default(), waiting: None }
    }

    /// Adjusts the reservation to the bytes of the messages that are being stored, and to the whole
    /// size of the one that is arriving. If it returns false, the connection reads nothing, and calls
    /// this again after [`StreamBudget::granted`], or when a message is stored.
    pub fn may_read(&mut self, storing_bytes: usize, arriving_bytes: usize) -> bool {
        let beyond_unreserved =
            |bytes: usize| bytes.saturating_sub(UNRESERVED_BYTES).min(self.share.bytes_max);
        let needed = beyond_unreserved(storing_bytes + arriving_bytes);
        let is_covered = needed <= self.held.bytes()
            || self.waiting.is_none() && self.share.try_grow(&mut self.held, needed);
        if is_covered {
            self.held.shrink_to(needed);
            self.waiting = None;
            return true;
        }
        self.held.shrink_to(beyond_unreserved(storing_bytes));
        if self.waiting.is_none() {
            // The grant must still suffice when all that is held now has been freed.
            let missing = (needed - self.held.bytes()).max(beyond_unreserved(arriving_bytes));
            self.waiting = Some(self.share.reserve(missing));
        }
        false
    }

    /// Waits for the bytes that [`StreamBudget::may_read`] has asked for. Cancelling this keeps the
    /// connection's place among those that wait.
    pub fn granted(&mut self) -> impl Future<Output = ()> {
        std::future::poll_fn(|context| {
            let Some(waiting) = &mut self.waiting else { return std::task::Poll::Pending };
            waiting.poll_unpin(context).map(|more| {
                self.held.merge(more);
                self.waiting = None;
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn budget(access: bool) -> MemoryBudget {
        MemoryBudget::new(&Config { buffer_bytes_max: 16 * MIB, access, ..Config::default() })
    }

    #[test]
    fn a_user_gets_a_quarter_with_all_protocols_and_all_users_get_the_budget() {
        let budget = budget(true);
        let take = |user, protocol| budget.share(user, protocol).reserve(99 * MIB).now_or_never();
        let mut held = vec![take("a", "http").unwrap()];
        assert!(take("a", "mqtt").is_none());
        held.extend(["b", "c", "d"].map(|user| take(user, "http").unwrap()));
        assert!(take("e", "http").is_none() && budget.reserved_bytes() == 16 * MIB);
        budget.evict_idle();
        held.pop();
        assert!(take("a", "http").is_none() && take("e", "http").is_some());
    }

    #[test]
    fn without_users_a_protocol_gets_half() {
        let budget = budget(false);
        let take = |protocol| budget.share("", protocol).reserve(99 * MIB).now_or_never();
        let _held = take("http").unwrap();
        assert!(take("http").is_none() && take("mqtt").is_some());
    }

    #[test]
    fn streams_that_wait_hold_only_what_they_are_storing() {
        let budget = budget(true);
        let [mut first, mut second] =
            [(); 2].map(|()| StreamBudget::new(budget.share("a", "mqtt")));
        assert!(first.may_read(0, 2 * MIB) && second.may_read(0, 2 * MIB));
        for stream in [&mut first, &mut second] {
            assert!(!stream.may_read(2 * MIB, 3 * MIB));
            assert!(stream.granted().now_or_never().is_none());
        }
        assert!(!first.may_read(0, 3 * MIB) && !second.may_read(0, 3 * MIB));
        assert!(first.granted().now_or_never().is_some() && first.may_read(0, 3 * MIB));
        assert!(second.granted().now_or_never().is_none());
        assert!(first.may_read(0, 100));
        assert!(second.granted().now_or_never().is_some() && second.may_read(0, 3 * MIB));
        drop(second);
        assert_eq!(budget.reserved_bytes(), 0);
    }
}
