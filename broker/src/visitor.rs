//! What is known of the other side of a connection: plain data, which the executor fills in.

use ringmq_access::Caller;
use ringmq_access::acting::Actors;
use ringmq_access::guard::Login;
use ringmq_access::quotas::{Seat, Usage};
use ringmq_access::scram::Keys;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Visitor {
    pub(crate) login: RefCell<Login>,
    /// Who it claimed to be when it last began to authenticate.
    pub(crate) claimed: RefCell<Option<String>>,
    /// `None`: nobody has asked yet. Without a name, it has not authenticated.
    pub(crate) caller: RefCell<Option<Arc<Caller>>>,
    /// The keys that its password had.
    pub(crate) keys: RefCell<Option<Keys>>,
    /// Users for whom it acts, if it is a server.
    pub(crate) actors: RefCell<Actors>,
    /// For whom the requests that wait for their answers were sent, by correlation.
    pub(crate) acted: RefCell<HashMap<u64, Arc<Caller>>>,
    /// Counts it among the connections of its user. Servers, and clients without a name, have none.
    pub(crate) seat: RefCell<Option<Seat>>,
    /// What the users take for whom it acts.
    pub(crate) usages: RefCell<BTreeMap<Arc<str>, Arc<Usage>>>,
    /// One-way messages came that are more than its user may send.
    pub(crate) is_held: Cell<bool>,
    /// Changes that wait for their answers.
    pub(crate) changes: RefCell<Vec<Begun>>,
    /// Whether there are any.
    pub(crate) is_audited: Cell<bool>,
}

/// A change that waits for its answer.
#[derive(Debug)]
pub(crate) struct Begun {
    pub(crate) correlation: u64,
    pub(crate) action: &'static str,
    pub(crate) resource: String,
    /// What changes, if the other two do not say it.
    pub(crate) change: Option<String>,
}

impl Visitor {
    /// Returns who sends the requests of this connection.
    pub(crate) fn caller(&self, address: impl FnOnce() -> IpAddr) -> Arc<Caller> {
        let mut caller = self.caller.borrow_mut();
        let nobody = || Arc::new(Caller::new("".into(), address()));
        Arc::clone(caller.get_or_insert_with(nobody))
    }
}
