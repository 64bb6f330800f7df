//! Authorizes requests, and filters what their callers may see.
//!
//! Invariants:
//! - a request is authorized once, before any subsystem sees it, against the tables of the shard
//!   that serves it;
//! - lists contain only what their caller may see: the context holds the caller while a list is
//!   built.

use crate::context::ShardContext;
use crate::request::{RequestResult, request_error};
use crate::state::accounts::UserAccount;
use ringmq_access::{AclResource, Action, Caller, ResourceNames, User, authorization};
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::names::TRACE_TOPIC;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::RecordRef;
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::trace;

impl ResourceNames for ShardContext {
    fn topic_name(&self, id: u32) -> Option<&str> {
        self.state.registry.topic(id).map(|topic| topic.settings.name.as_str())
    }

    fn group_name(&self, id: u32) -> Option<&str> {
        self.state.registry.group(id).map(|group| group.name.as_str())
    }

    fn topic_of_transaction(&self, number: u64) -> Option<&str> {
        let StoredId { shard, position } = StoredId::from_number(number, self.config.shards);
        let transactions = &self.state.transactions;
        let open = transactions.half_message(position).map(|half| half.queue.topic);
        let topic = open.or_else(|| transactions.resolution(position).map(|end| end.queue.topic));
        self.topic_name(topic.filter(|_| shard == self.config.shard)?)
    }
}

impl ShardContext {
    /// Checks that the caller is authenticated and may send this request.
    pub(crate) fn authorize(&self, caller: &Caller, frame: &Frame<'_>) -> RequestResult {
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
            return Err(request_error(Status::Unauthenticated, text));
        }
        let account = accounts.get(&caller.user);
        let Some((user, acl_cache)) = account.and_then(UserAccount::user) else {
            let text = format!("user {} was deleted", caller.user);
            return Err(request_error(Status::Unauthenticated, text));
        };
        authorization::authorize(user, acl_cache, caller, opcode, frame.table, self)
            .map_err(|denial| request_error(denial.status(), denial.to_string()))
    }

    /// The user of a caller, unless it was deleted.
    pub(crate) fn user_of(&self, caller: &Caller) -> Option<&User> {
        self.state.registry.accounts().get(&caller.user)?.user.as_deref()
    }

    /// Whether a caller may perform an action on a resource. `None` is unrestricted.
    pub(crate) fn is_allowed(
        &self,
        caller: Option<&Caller>,
        action: Action,
        resource: AclResource<'_>,
    ) -> bool {
        caller.is_none_or(|caller| {
            self.user_of(caller)
                .is_some_and(|user| user.is_allowed(action, resource, caller.address))
        })
    }

    /// Whether the current request's caller may see this resource in a list.
    pub(crate) fn may_list(&self, resource: AclResource<'_>) -> bool {
        self.is_allowed(self.caller.as_ref(), Action::List, resource)
    }

    /// Whether a caller may list what belongs to a topic. A deleted topic needs the permission for
    /// all topics.
    pub(crate) fn may_list_topic(&self, caller: Option<&Caller>, topic: u32) -> bool {
        let resource =
            self.topic_name(topic).map_or(AclResource::AllTopics, AclResource::for_topic);
        self.is_allowed(caller, Action::List, resource)
    }

    /// Whether a look-up may return this message to the caller.
    pub(crate) fn may_read(&self, caller: &Caller, record: &RecordRef<'_>) -> bool {
        let Some(topic) = self.topic_name(record.header.topic.get()) else { return false };
        let Some(user) = self.user_of(caller) else { return false };
        authorization::require_permission(
            user,
            Action::Subscribe,
            AclResource::for_topic(topic),
            caller.address,
        )
        .is_ok()
            || topic == TRACE_TOPIC && is_trace_visible(user, caller, record).unwrap_or(false)
    }
}

/// Whether a trace report names only a topic and a group that the caller may see.
fn is_trace_visible(user: &User, caller: &Caller, report: &RecordRef<'_>) -> Option<bool> {
    report.check_payload().ok()?;
    let message = report.message().ok()?;
    let property = |key| Some(message.properties()?.iter().find(|it| it.key() == key)?.value());
    let sees = |resource| user.is_allowed(Action::Get, resource, caller.address);
    let (topic, _) = property(trace::QUEUE_PROPERTY)?.split_once('/')?;
    let is_send = trace::SEND_TAGS.contains(&message.tag()?);
    Some(
        sees(AclResource::for_topic(topic))
            && (is_send || sees(AclResource::Group(property(trace::NAME_PROPERTY)?))),
    )
}
