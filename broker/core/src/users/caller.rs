//! Whether the sender of a request may send it.
//!
//! Invariants:
//! - it is judged once, before any subject sees the request, by the tables of the shard that serves it;
//! - lists have only what their reader may see: while a list is made, the context knows its reader.

use crate::context::Context;
use crate::request::{Handled, refuse};
use crate::seam::Memory;
use crate::state::accounts::Account;
use ringmq_access::{Action, Caller, Names, Resource, gate};
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::stored_id::StoredId;

impl<M: Memory> Names for Context<M> {
    fn topic(&self, id: u32) -> Option<&str> {
        self.state.registry.topic(id).map(|topic| topic.settings.name.as_str())
    }

    fn group(&self, id: u32) -> Option<&str> {
        self.state.registry.group(id).map(|group| group.name.as_str())
    }

    fn topic_of_transaction(&self, number: u64) -> Option<&str> {
        let StoredId { shard, position } = StoredId::from_number(number, self.config.shards);
        let transactions = &self.state.transactions;
        let open = transactions.half(position).map(|half| half.queue.topic);
        let topic = open.or_else(|| transactions.ended(position).map(|end| end.queue.topic));
        self.topic(topic.filter(|_| shard == self.config.shard)?)
    }
}

impl<M: Memory> Context<M> {
    /// Checks that the sender may send this request.
    pub(crate) fn check_caller(&self, caller: &Caller, frame: &Frame<'_>) -> Handled {
        let Some(opcode) = frame.header.opcode() else { return Ok(()) };
        if caller.is_server() {
            return Ok(());
        }
        let accounts = self.state.registry.accounts();
        if caller.user.is_empty() {
            let is_first = accounts.users().next().is_none();
            if is_first
                && opcode == Opcode::ChangeAccess
                && caller.address.to_canonical().is_loopback()
            {
                return Ok(());
            }
            let text = if is_first {
                "access control is on and there is no user yet: on the host of the broker, `ringmq \
                 user create NAME --administrator yes` creates the first one"
            } else {
                "access control is on: name a user with --user and --password-file, or with RINGMQ_USER and \
                 RINGMQ_PASSWORD_FILE"
            };
            return Err(refuse(Status::Unauthenticated, text));
        }
        let account = accounts.get(&caller.user);
        let Some((user, known)) = account.and_then(Account::user) else {
            let text = format!("user {} was deleted", caller.user);
            return Err(refuse(Status::Unauthenticated, text));
        };
        gate::check((user, known), caller.address, opcode, frame.table, self)
            .map_err(|refused| refuse(refused.status(), refused.to_string()))
    }

    /// Whether the reader of the list that is made may see this.
    pub(crate) fn shows(&self, resource: Resource<'_>) -> bool {
        let Some(Caller { user, address }) = &self.reader else { return true };
        let account = self.state.registry.accounts().get(user);
        let user = account.and_then(|account| account.user.as_ref());
        user.is_some_and(|user| user.may(Action::List, resource, *address))
    }
}
