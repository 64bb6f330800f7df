//! Whether the sender of a request may send it.
//!
//! Invariants:
//! - it is judged once, before any subject sees the request, by the tables of the shard that serves it;
//! - lists have only what their reader may see: while a list is made, the context knows its reader.

use crate::context::Context;
use crate::request::{Handled, refuse};
use crate::seam::Memory;
use crate::state::accounts::Account;
use ringmq_access::{Action, Caller, Names, Resource, User, gate};
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::names::TRACE_TOPIC;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::RecordRef;
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::trace;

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
        gate::check((user, known), caller, opcode, frame.table, self)
            .map_err(|refused| refuse(refused.status(), refused.to_string()))
    }

    /// The user of a sender, unless it was deleted.
    pub(crate) fn user_of(&self, caller: &Caller) -> Option<&User> {
        self.state.registry.accounts().get(&caller.user)?.user.as_deref()
    }

    /// Whether a reader may do this. `None` may do everything.
    pub(crate) fn may(
        &self,
        reader: Option<&Caller>,
        action: Action,
        resource: Resource<'_>,
    ) -> bool {
        reader.is_none_or(|reader| {
            self.user_of(reader).is_some_and(|user| user.may(action, resource, reader.address))
        })
    }

    /// Whether the reader of the list that is made may see this.
    pub(crate) fn shows(&self, resource: Resource<'_>) -> bool {
        self.may(self.reader.as_ref(), Action::List, resource)
    }

    /// Whether a list for this reader has what concerns a topic. Nobody owns a deleted one.
    pub(crate) fn shows_topic(&self, reader: Option<&Caller>, topic: u32) -> bool {
        let resource = self.topic(topic).map_or(Resource::AllTopics, Resource::of_topic);
        self.may(reader, Action::List, resource)
    }

    /// Whether a look-up may return this message to its reader.
    pub(crate) fn may_read(&self, reader: &Caller, record: &RecordRef<'_>) -> bool {
        let Some(topic) = self.topic(record.header.topic.get()) else { return false };
        let Some(user) = self.user_of(reader) else { return false };
        gate::require(user, Action::Subscribe, Resource::of_topic(topic), reader.address).is_ok()
            || topic == TRACE_TOPIC && is_about_own(user, reader, record).unwrap_or(false)
    }
}

/// Whether a trace report names only a topic and a group that its reader may see.
fn is_about_own(user: &User, reader: &Caller, report: &RecordRef<'_>) -> Option<bool> {
    report.check_payload().ok()?;
    let message = report.message().ok()?;
    let property = |key| Some(message.properties()?.iter().find(|it| it.key() == key)?.value());
    let sees = |resource| user.may(Action::Get, resource, reader.address);
    let (topic, _) = property(trace::QUEUE)?.split_once('/')?;
    let is_send = trace::SEND_TAGS.contains(&message.tag()?);
    Some(
        sees(Resource::of_topic(topic))
            && (is_send || sees(Resource::Group(property(trace::NAME)?))),
    )
}
