//! What the shards and the controller have to know of each other, between the executors and the
//! control plane.

use super::shared::{Shared, lock};
use ringmq_core::config::{Elected, InSync};
use ringmq_core::elect::{Next, Wish};
use ringmq_core::replicate::view::View;
use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// A copy to the staging ring that takes longer than a lease has met a disk that hangs.
const COPY_MAX: Duration = Duration::from_secs(1);

/// What all shards are to do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Orders {
    /// A slave takes nothing of lower epochs.
    pub(crate) promise: u32,
    /// Its next master may lack what consumers saw.
    pub(crate) may_lose: bool,
    /// A master waits for these slaves.
    pub(crate) in_sync: Option<Arc<InSync>>,
    /// See [`Wish::roster`].
    pub(crate) roster: Vec<u32>,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Elections {
    /// A name server may have a controller, which wants to know of the shards.
    is_wanted: AtomicBool,
    /// A controller decides who leads.
    is_governed: AtomicBool,
    /// See [`Me::is_confirmed`](ringmq_core::elect::Me::is_confirmed).
    is_confirmed: AtomicBool,
    views: Vec<Mutex<View>>,
    /// For each shard: since when its executor copies to the staging ring.
    copies: Vec<Mutex<Option<Instant>>>,
    orders: Mutex<Orders>,
    /// Grows with each change of the orders.
    number: AtomicU64,
    next: Mutex<Option<Next>>,
    /// Wake the executors.
    bells: OnceLock<Vec<UnixStream>>,
}

impl Elections {
    pub(super) fn new(shards: u16) -> Elections {
        Elections {
            is_wanted: AtomicBool::new(false),
            is_governed: AtomicBool::new(false),
            is_confirmed: AtomicBool::new(false),
            views: (0..shards).map(|_| Mutex::default()).collect(),
            copies: (0..shards).map(|_| Mutex::default()).collect(),
            orders: Mutex::default(),
            number: AtomicU64::new(0),
            next: Mutex::default(),
            bells: OnceLock::new(),
        }
    }
}

impl Shared {
    /// The executors run, and hear these bells.
    pub(crate) fn hear(&self, bells: Vec<UnixStream>) {
        // A broker starts its executors once.
        let _ = self.elections.bells.set(bells);
    }

    /// Whether a controller decides who leads.
    pub(crate) fn is_governed(&self) -> bool {
        self.elections.is_governed.load(Ordering::Relaxed)
    }

    /// Whether this process has had the whole log in its present role.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.elections.is_confirmed.load(Ordering::Relaxed)
    }

    /// Whether somebody looks at the views of the shards.
    pub(crate) fn wants_views(&self) -> bool {
        self.elections.is_wanted.load(Ordering::Relaxed)
    }

    /// A shard shows what the controller has to know. `is_news`: the controller waits for it.
    pub(crate) fn show(&self, shard: u16, view: View, is_news: bool) {
        let Some(slot) = self.elections.views.get(usize::from(shard)) else { return };
        *lock(slot) = view;
        if is_news {
            self.changed.notify_one();
        }
    }

    /// A copy to the staging ring begins or has ended. An executor that it blocks cannot show that.
    pub(crate) fn note_copy(&self, shard: u16, since: Option<Instant>) {
        *lock(&self.elections.copies[usize::from(shard)]) = since;
    }

    /// What the shards showed last; `None`: some have not been opened.
    pub(super) fn views(&self) -> Option<Vec<View>> {
        self.elections.is_wanted.store(true, Ordering::Relaxed);
        let mut views: Vec<View> =
            self.elections.views.iter().map(|view| lock(view).clone()).collect();
        for (view, since) in views.iter_mut().zip(&self.elections.copies) {
            view.is_stuck |= lock(since).is_some_and(|since| since.elapsed() > COPY_MAX);
        }
        views.iter().all(|view| view.is_open).then_some(views)
    }

    /// Does what the controller decided.
    pub(super) fn carry_out(&self, wish: Wish, is_confirmed: bool) {
        let Wish { promise, may_lose, master, in_sync, next, roster } = wish;
        self.elections.is_confirmed.store(is_confirmed, Ordering::Relaxed);
        let is_slave = in_sync.is_none() && next != Some(Next::Follows);
        self.elections.is_governed.store(true, Ordering::Relaxed);
        if is_slave && next.is_none() {
            self.set_master(master.as_deref());
        }
        if let Some(next) = next {
            lock(&self.elections.next).get_or_insert(next);
        }
        let orders = Orders { promise, may_lose, in_sync: in_sync.map(Arc::new), roster };
        let mut known = lock(&self.elections.orders);
        if *known == orders {
            return;
        }
        *known = orders;
        self.elections.number.fetch_add(1, Ordering::Release);
        drop(known);
        for mut bell in self.elections.bells.get().iter().flat_map(|bells| bells.iter()) {
            // One that is full rings already.
            let _ = bell.write(&[1]);
        }
    }

    /// Orders that are newer than the last ones that an executor took.
    pub(crate) fn take_orders(&self, taken: &mut u64) -> Option<Orders> {
        let number = self.elections.number.load(Ordering::Acquire);
        (std::mem::replace(taken, number) != number).then(|| lock(&self.elections.orders).clone())
    }

    /// A master goes on without its slaves, which the controller cannot take out of the set. Returns
    /// whether it had to: it has lost its lease.
    pub(crate) fn go_on_alone(&self) -> bool {
        let views = self.views().unwrap_or_default();
        let epoch = views.iter().map(|view| view.epoch).max().unwrap_or(0) + 1;
        let has_to = views.iter().any(|view| view.leads && view.lacks_lease);
        if has_to {
            let in_sync = InSync { number: 1, members: Vec::new() };
            let next = Next::Leads(Elected { epoch, in_sync }, 0);
            lock(&self.elections.next).get_or_insert(next);
        }
        has_to
    }

    /// How the broker is to start again, if so.
    pub(crate) fn next(&self) -> Option<Next> {
        lock(&self.elections.next).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_stuck_while_a_copy_blocks_its_executor() {
        let shared = Shared::new(1);
        shared.show(0, View { is_open: true, ..View::default() }, false);
        for since in [Some(Instant::now() - 2 * COPY_MAX), None] {
            shared.note_copy(0, since);
            assert_eq!(shared.views().unwrap()[0].is_stuck, since.is_some());
        }
    }
}
