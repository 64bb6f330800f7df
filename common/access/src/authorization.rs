//! Authorization: which permissions each request needs, and whether its sender has them.
//!
//! Invariants:
//! - [`for_each_requirement`] names every opcode: a new one does not compile before it has its entry;
//! - an unknown id requires the same permission on any resource: the request's handler then reports
//!   that the id is unknown;
//! - a user without ACL rules learns only where brokers are, and an error names only topics and
//!   groups that the user may see or has named;
//! - only servers of the cluster read and write the topics of `names::SERVER_TOPICS`, whatever ACL
//!   rules allow. Administrators may create, change and delete these topics.

use crate::permission_cache::{PermissionCache, ResourceId};
use crate::rule::{self, AclResource, Action};
use crate::user::User;
use crate::{SERVER_USER, mqtt};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{Follow, Verifiable};
use ringmq_schema::frame;
use ringmq_schema::limits::FOLLOWING_COMMITS_MAX;
use ringmq_schema::names::{TRACE_TOPIC, is_reserved, is_server_topic};
use ringmq_schema::opcode::{Opcode, Permission};
use ringmq_schema::tables::read_produce;
use ringmq_schema::{
    access, admin, consume, function, pop, retry, route, timer, trace, transaction,
};
use std::net::IpAddr;
use std::sync::Arc;

/// The authenticated user and address from which requests come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// Name of the user, or [`SERVER_USER`].
    pub user: Arc<str>,
    /// Address of the client.
    pub address: IpAddr,
    /// Whether the requests come directly or through a server.
    pub via: ForwardedBy,
}

/// How a client's requests arrive: directly, or forwarded by a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardedBy {
    /// The client is connected directly.
    Nobody,
    /// A server of the cluster.
    Server,
    /// A gateway that has checked them against the ACL rules for MQTT topics.
    MqttGateway,
}

impl Caller {
    /// Creates the caller for a directly connected client.
    pub fn new(user: Arc<str>, address: IpAddr) -> Caller {
        Caller { user, address, via: ForwardedBy::Nobody }
    }

    /// Whether this is a server of the cluster.
    pub fn is_server(&self) -> bool {
        *self.user == *SERVER_USER
    }
}

/// Resolves the ids in requests to names of topics and groups.
pub trait ResourceNames {
    /// The topic with this id.
    fn topic_name(&self, id: u32) -> Option<&str>;
    /// The group with this id.
    fn group_name(&self, id: u32) -> Option<&str>;
    /// The topic of a transaction.
    fn topic_of_transaction(&self, number: u64) -> Option<&str>;
}

/// Resolves no ids: for requests that identify everything by name.
pub struct NoResourceNames;

impl ResourceNames for NoResourceNames {
    fn topic_name(&self, _: u32) -> Option<&str> {
        None
    }

    fn group_name(&self, _: u32) -> Option<&str> {
        None
    }

    fn topic_of_transaction(&self, _: u64) -> Option<&str> {
        None
    }
}

/// A permission or role that a request requires of its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessRequirement<'a> {
    /// Any authenticated user.
    AnyUser,
    /// Permission for this action on at least one resource.
    OnAnyResource(Action),
    /// Permission for this action on this resource.
    OnResource(Action, AclResource<'a>),
    /// Permission for this action on the topic or group with this id.
    OnResourceId(Action, ResourceId),
    /// Permission for this action on the topic of this transaction.
    OnTransaction(Action, u64),
    /// A user who may change its password.
    MayChangeOwnPassword,
    /// An administrator.
    Administrator,
    /// A server of the cluster.
    Server,
}

/// Why a request is not authorized.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// No ACL rule allows the action, or one denies it.
    #[error(
        "user {user} may not {action} {resource} from {}. {advice}",
        address.to_canonical()
    )]
    Denied {
        /// The user.
        user: Box<str>,
        /// The name of the action.
        action: &'static str,
        /// The resource, in human-readable form.
        resource: Box<str>,
        /// How an administrator can allow the action.
        advice: Box<str>,
        /// Where the request came from.
        address: IpAddr,
    },
    /// Only administrators may send this request.
    #[error(
        "user {0} is not an administrator, and only administrators may send {1}: `ringmq user \
         alter {0} --administrator yes` makes it one"
    )]
    OnlyAdministrators(String, &'static str),
    /// Only servers of the cluster may send this request.
    #[error(
        "only servers of the cluster may send {1}, and user {0} is not one: give the server the \
         same cluster_key_file as the others"
    )]
    OnlyServers(String, &'static str),
    /// Only servers of the cluster read and write the topic.
    #[error(
        "topic {topic} belongs to the gateways of the cluster: user {user} may not {action} it, \
         and no ACL rule can allow that"
    )]
    ServerTopic {
        /// The user.
        user: Box<str>,
        /// The name of the action.
        action: &'static str,
        /// The topic.
        topic: Box<str>,
    },
    /// The request fails FlatBuffers verification.
    #[error("malformed {0} request")]
    Malformed(&'static str),
}

impl AccessError {
    /// The status of the error response.
    pub fn status(&self) -> Status {
        match self {
            AccessError::Malformed(_) => Status::BadRequest,
            _ => Status::Denied,
        }
    }
}

/// Checks that a user may send this request. Servers may send any. `cache` has this user's earlier
/// grants.
pub fn authorize(
    user: &User,
    cache: &PermissionCache,
    caller: &Caller,
    opcode: Opcode,
    table: &[u8],
    names: &dyn ResourceNames,
) -> Result<(), AccessError> {
    // Administrators may do everything, except send peer requests or access the messages of
    // gateways' topics.
    let applies_to_admins = matches!(
        opcode.permission(),
        Permission::Peer | Permission::Publish | Permission::Subscribe
    );
    if user.is_administrator && !applies_to_admins {
        return Ok(());
    }
    let from = caller.address;
    // A client that uses an id may not know the name, so the error must not reveal it.
    let denied_without_name = |action, resource: AclResource<'_>, what: String| {
        let kind = if matches!(resource, AclResource::Group(_)) { "group" } else { "topic" };
        let advice = advice_to_allow(user, opcode, action, &format!("--{kind} NAME"));
        denied_error(user, action, what, advice, from)
    };
    let is_hidden = |resource| !user.is_allowed(Action::Get, resource, from);
    for_each_requirement(opcode, table, names, &mut |requirement| {
        let (action, resource_id) = match requirement {
            AccessRequirement::OnResourceId(action, resource_id) => (action, resource_id),
            AccessRequirement::OnTransaction(action, number) => {
                let Some(topic) = names.topic_of_transaction(number).map(AclResource::for_topic)
                else {
                    return check_requirement(user, from, opcode, requirement);
                };
                return check_requirement(
                    user,
                    from,
                    opcode,
                    AccessRequirement::OnResource(action, topic),
                )
                .map_err(|error| {
                    let what = format!("the topic of transaction {number}");
                    if is_hidden(topic) { denied_without_name(action, topic, what) } else { error }
                });
            }
            // The gateway chooses the settings of a shared subscription, not its client.
            AccessRequirement::OnResource(Action::Create, group @ AclResource::Group(_))
                if caller.via == ForwardedBy::MqttGateway =>
            {
                return check_requirement(
                    user,
                    from,
                    opcode,
                    AccessRequirement::OnResource(Action::Subscribe, group),
                );
            }
            requirement => return check_requirement(user, from, opcode, requirement),
        };
        if cache.is_granted(action, resource_id, from) {
            return Ok(());
        }
        let (resource, id) = match resource_id {
            ResourceId::Topic(0) => (Some(AclResource::AllTopics), 0),
            ResourceId::Topic(id) => (names.topic_name(id).map(AclResource::for_topic), id),
            ResourceId::Group(id) => (names.group_name(id).map(AclResource::Group), id),
        };
        let is_for_mqtt = caller.via == ForwardedBy::MqttGateway && action == Action::Publish;
        let Some(resource) = resource else {
            let requirement = if is_for_mqtt {
                AccessRequirement::AnyUser
            } else {
                AccessRequirement::OnAnyResource(action)
            };
            return check_requirement(user, from, opcode, requirement);
        };
        // Not cached: the user's other clients do not have this right.
        if is_for_mqtt
            && !matches!(resource, AclResource::Topic(topic) if is_reserved(topic))
            && mqtt::may_publish_via_gateway(user, resource, from)
        {
            return Ok(());
        }
        check_requirement(user, from, opcode, AccessRequirement::OnResource(action, resource))
            .map_err(|error| {
                // A gateway has the id from a name that its client gave.
                if caller.via != ForwardedBy::Nobody || id == 0 || !is_hidden(resource) {
                    return error;
                }
                let kind =
                    if matches!(resource_id, ResourceId::Group(_)) { "group" } else { "topic" };
                denied_without_name(action, resource, format!("the {kind} with id {id}"))
            })?;
        cache.insert(action, resource_id, from);
        Ok(())
    })
}

/// Checks that a user may perform this action on this resource from this address.
pub fn require_permission(
    user: &User,
    action: Action,
    resource: AclResource<'_>,
    from: IpAddr,
) -> Result<(), AccessError> {
    // Only the advice for routes depends on the opcode.
    check_requirement(user, from, Opcode::Ping, AccessRequirement::OnResource(action, resource))
}

fn denied_error(
    user: &User,
    action: Action,
    resource: String,
    advice: String,
    from: IpAddr,
) -> AccessError {
    AccessError::Denied {
        user: user.name.as_str().into(),
        action: action.name(),
        resource: resource.into(),
        advice: advice.into(),
        address: from,
    }
}

fn check_requirement(
    user: &User,
    from: IpAddr,
    opcode: Opcode,
    requirement: AccessRequirement<'_>,
) -> Result<(), AccessError> {
    let name = || user.name.clone();
    let denied = |action, resource, advice| Err(denied_error(user, action, resource, advice, from));
    match requirement {
        AccessRequirement::AnyUser => Ok(()),
        AccessRequirement::OnAnyResource(_) if user.is_administrator => Ok(()),
        AccessRequirement::OnAnyResource(action)
            if rule::allows_on_any_resource(&user.rules, action, from) =>
        {
            Ok(())
        }
        AccessRequirement::OnAnyResource(action) => {
            let advice = advice_to_allow(user, opcode, action, "--topic NAME");
            denied(action, "any topic".to_owned(), advice)
        }
        AccessRequirement::OnResource(action, AclResource::Topic(topic))
            if is_server_topic(topic) && !may_access_server_topic(user, action) =>
        {
            let user = name().into();
            let action = action.name();
            Err(AccessError::ServerTopic { user, action, topic: topic.into() })
        }
        AccessRequirement::OnResource(action, resource)
            if user.is_allowed(action, resource, from) =>
        {
            Ok(())
        }
        AccessRequirement::OnResource(action, resource) => {
            let advice = match rule::denying_rule_index(&user.rules, action, resource, from) {
                Some(at) => advice_on_denial(user, at),
                None => advice_to_allow(user, opcode, action, &cli_option_for(resource)),
            };
            denied(action, resource.to_string(), advice)
        }
        // `authorize` resolves known ids to names before this point.
        AccessRequirement::OnResourceId(action, _)
        | AccessRequirement::OnTransaction(action, _) => {
            check_requirement(user, from, opcode, AccessRequirement::OnAnyResource(action))
        }
        AccessRequirement::MayChangeOwnPassword => {
            match rule::denying_rule_index(&user.rules, Action::Alter, AclResource::Cluster, from) {
                Some(at) if !user.is_administrator => {
                    denied(Action::Alter, "its password".to_owned(), advice_on_denial(user, at))
                }
                _ => Ok(()),
            }
        }
        AccessRequirement::Administrator if user.is_administrator => Ok(()),
        AccessRequirement::Administrator => {
            Err(AccessError::OnlyAdministrators(name(), opcode.name()))
        }
        AccessRequirement::Server => Err(AccessError::OnlyServers(name(), opcode.name())),
    }
}

/// Advice on how to remove the deny rule at this index.
pub fn advice_on_denial(user: &User, rule_index: usize) -> String {
    let name = &user.name;
    let number = rule_index + 1;
    format!(
        "ACL rule {number} denies it. An administrator can delete that: `ringmq acl rm {name} {number}`"
    )
}

/// Whether the user can be allowed this action on a topic of `names::SERVER_TOPICS`.
fn may_access_server_topic(user: &User, action: Action) -> bool {
    match action {
        Action::Publish | Action::Subscribe => false,
        Action::Create | Action::Alter | Action::Delete => user.is_administrator,
        Action::Get | Action::List => true,
    }
}

/// The command that allows an action with the resource that `option` names.
fn advice_to_allow(user: &User, opcode: Opcode, action: Action, option: &str) -> String {
    let create = format!("An administrator can allow it: `ringmq acl create {} --allow", user.name);
    let is_implied = action.is_get_or_list() && option != "--cluster";
    if is_implied && opcode == Opcode::QueryRoute {
        // Clients query a topic's route before they send or consume.
        return format!(
            "{create} publish {option}` to send messages. To consume, allow `subscribe` instead, with \
             {option} and also with --group GROUP"
        );
    }
    let note = if is_implied { ". The rights to publish or subscribe include it" } else { "" };
    format!("{create} {} {option}`{note}", action.name())
}

fn cli_option_for(resource: AclResource<'_>) -> String {
    match resource {
        AclResource::Cluster => "--cluster".to_owned(),
        AclResource::Topic(name) => format!("--topic {name}"),
        AclResource::Group(name) => format!("--group {name}"),
        AclResource::AllTopics => "--topic '*'".to_owned(),
    }
}

type RequirementCheck<'c> = &'c mut dyn FnMut(AccessRequirement<'_>) -> Result<(), AccessError>;

fn parse<'a, T>(opcode: Opcode, table: &'a [u8]) -> Result<T::Inner, AccessError>
where
    T: Follow<'a> + Verifiable + 'a,
{
    frame::read_table::<T>(table).map_err(|_| AccessError::Malformed(opcode.name()))
}

/// Whether this is the topic of trace reports, as clients create it.
fn is_trace_topic(topic: &admin::Topic<'_>) -> bool {
    topic.name() == TRACE_TOPIC
        && [topic.read_queues(), topic.write_queues()] == [trace::QUEUES; 2]
        && topic.retention_bytes() == trace::RETENTION_BYTES
        && topic.layout().is_none()
        && !topic.latest_per_key()
}

/// Calls `check` with each requirement of a request, and stops at the first error.
pub fn for_each_requirement(
    opcode: Opcode,
    table: &[u8],
    names: &dyn ResourceNames,
    check: RequirementCheck<'_>,
) -> Result<(), AccessError> {
    use AclResource::{AllTopics, Cluster, Group};
    use Action::{Alter, Create, Delete, Get, List, Publish, Subscribe};
    let topic = |check: RequirementCheck<'_>, action: Action, id: u32| {
        check(AccessRequirement::OnResourceId(action, ResourceId::Topic(id)))
    };
    // Group id 0: no group.
    let group = |check: RequirementCheck<'_>, action: Action, id: u32| {
        check(AccessRequirement::OnResourceId(action, ResourceId::Group(id)))
    };
    // Queues of the same topic are adjacent, so repeated ids are checked once.
    let topics =
        |check: RequirementCheck<'_>, action: Action, ids: &mut dyn Iterator<Item = u32>| {
            let mut last = None;
            for id in ids {
                if last != Some(id) {
                    topic(&mut *check, action, id)?;
                    last = Some(id);
                }
            }
            Ok(())
        };
    let named = |check: RequirementCheck<'_>, action: Action, name: &str| {
        check(AccessRequirement::OnResource(action, AclResource::for_topic(name)))
    };
    let malformed = |_| AccessError::Malformed(opcode.name());
    match opcode {
        Opcode::Hello | Opcode::Ping | Opcode::Authenticate => Ok(()),
        // Any user may register its clients and look up the brokers.
        Opcode::RegisterClients | Opcode::QueryCluster => check(AccessRequirement::AnyUser),
        // The response has only what the user may see.
        Opcode::ListTopics
        | Opcode::ListGroups
        | Opcode::QueryTopics
        | Opcode::ListStored
        | Opcode::ListTrash
        | Opcode::ListClients => check(AccessRequirement::AnyUser),
        Opcode::QueryController => check(AccessRequirement::OnResource(List, Cluster)),
        Opcode::QueryShard | Opcode::QueryBroker => {
            check(AccessRequirement::OnResource(Get, Cluster))
        }
        Opcode::ListProgress => {
            let request = parse::<admin::ListProgress<'_>>(opcode, table)?;
            request.topic().map_or(Ok(()), |name| named(&mut *check, Get, name))?;
            match request.group() {
                Some(name) => check(AccessRequirement::OnResource(Get, Group(name))),
                None => check(AccessRequirement::AnyUser),
            }
        }
        Opcode::ChangeConfig | Opcode::DrainBroker | Opcode::ChangeRole | Opcode::FailOver => {
            check(AccessRequirement::OnResource(Alter, Cluster))
        }
        Opcode::BeginMoves | Opcode::CancelMoves => {
            check(AccessRequirement::OnResource(Alter, Cluster))
        }
        // The response names users with their limits.
        Opcode::QueryProfile => check(AccessRequirement::OnResource(Alter, Cluster)),
        // The client checks the lag of all groups first, and only an administrator sees them all.
        Opcode::GrowTopic => check(AccessRequirement::Administrator),
        // A restore writes messages, and the offsets of any group.
        Opcode::RestoreQueues | Opcode::RestoreRun | Opcode::QueryTrashed => {
            check(AccessRequirement::Administrator)?;
            check(AccessRequirement::OnResource(Alter, Cluster))
        }
        Opcode::ListMoves => check(AccessRequirement::OnResource(Get, Cluster)),
        Opcode::FinalizeFormat => check(AccessRequirement::OnResource(Alter, Cluster)),
        Opcode::ForgetPeer => check(AccessRequirement::OnResource(Delete, Cluster)),
        Opcode::ForgetBroker | Opcode::ForgetReplica | Opcode::ForgetSlave => {
            check(AccessRequirement::OnResource(Delete, Cluster))
        }
        // With `own_keys`, the rest of the request is ignored.
        Opcode::ChangeAccess => {
            match parse::<access::ChangeAccess<'_>>(opcode, table)?.own_keys() {
                Some(_) => check(AccessRequirement::MayChangeOwnPassword),
                None => check(AccessRequirement::Administrator),
            }
        }
        Opcode::ListUsers => {
            let is_own = parse::<access::ListUsers<'_>>(opcode, table)?.own();
            check(if is_own {
                AccessRequirement::AnyUser
            } else {
                AccessRequirement::Administrator
            })
        }
        Opcode::ChangeFunction | Opcode::SealSecret => check(AccessRequirement::Administrator),
        // Whoever may subscribe may call any function, but not read its code.
        Opcode::ListFunctions => {
            match parse::<function::ListFunctions<'_>>(opcode, table)?.wasm_of() {
                Some(_) => check(AccessRequirement::Administrator),
                None => check(AccessRequirement::AnyUser),
            }
        }
        Opcode::Produce => topic(check, Publish, read_produce(table).map_err(malformed)?.topic),
        Opcode::EndTransaction => {
            let request = parse::<transaction::EndTransaction<'_>>(opcode, table)?;
            check(AccessRequirement::OnTransaction(Publish, request.transaction()))?;
            let mut following =
                request.following().into_iter().flatten().take(FOLLOWING_COMMITS_MAX);
            following.try_for_each(|one| {
                check(AccessRequirement::OnTransaction(Publish, one.transaction()))
            })
        }
        Opcode::CheckBack => {
            let request = parse::<transaction::CheckBack<'_>>(opcode, table)?;
            let mut groups = request.groups().into_iter().flatten().peekable();
            if groups.peek().is_none() {
                // The responses have messages of any topic.
                return check(AccessRequirement::OnResource(Subscribe, AllTopics));
            }
            groups.try_for_each(|name| check(AccessRequirement::OnResource(Publish, Group(name))))
        }
        Opcode::Recall => {
            let id = parse::<timer::Recall<'_>>(opcode, table)?.topic();
            topic(check, Publish, id)
        }
        // Without a transaction or topic, the response has only what the user may see.
        Opcode::ListTransactions => {
            match parse::<transaction::ListTransactions<'_>>(opcode, table)?.only() {
                0 => check(AccessRequirement::AnyUser),
                number => check(AccessRequirement::OnTransaction(Subscribe, number)),
            }
        }
        Opcode::ListTimers => match parse::<timer::ListTimers<'_>>(opcode, table)?.topic() {
            0 => check(AccessRequirement::AnyUser),
            id => topic(check, Get, id),
        },
        Opcode::Fetch => {
            let request = parse::<consume::Fetch<'_>>(opcode, table)?;
            if request.moving() {
                return check(AccessRequirement::Server);
            }
            group(&mut *check, Subscribe, request.group())?;
            let queues = request.queues();
            topics(check, Subscribe, &mut queues.iter().flatten().map(|queue| queue.topic()))
        }
        Opcode::CommitOffsets => {
            let request = parse::<consume::CommitOffsets<'_>>(opcode, table)?;
            group(&mut *check, Subscribe, request.group())?;
            let entries = request.entries();
            topics(check, Subscribe, &mut entries.iter().flatten().map(|entry| entry.topic()))
        }
        Opcode::ResetOffsets => {
            let request = parse::<consume::ResetOffsets<'_>>(opcode, table)?;
            group(&mut *check, Alter, request.group())?;
            let entries = request.entries();
            topics(check, Get, &mut entries.iter().flatten().map(|entry| entry.topic()))
        }
        Opcode::QueryOffsets => {
            let request = parse::<consume::QueryOffsets<'_>>(opcode, table)?;
            group(&mut *check, Get, request.group())?;
            let queues = request.queues();
            topics(check, Get, &mut queues.iter().flatten().map(|queue| queue.topic()))
        }
        Opcode::QueryLag => {
            let request = parse::<consume::QueryLag<'_>>(opcode, table)?;
            group(&mut *check, Get, request.group())?;
            let queues = request.queues();
            topics(check, Get, &mut queues.iter().flatten().map(|queue| queue.topic()))
        }
        Opcode::SearchOffsets => {
            let queues = parse::<consume::SearchOffsets<'_>>(opcode, table)?.queues();
            topics(check, Get, &mut queues.iter().flatten().map(|queue| queue.topic()))
        }
        Opcode::GroupHeartbeat => {
            let request = parse::<consume::GroupHeartbeat<'_>>(opcode, table)?;
            check(AccessRequirement::OnResource(Subscribe, Group(request.group())))?;
            let mut subscriptions = request.subscriptions().into_iter().flatten();
            subscriptions.try_for_each(|one| named(&mut *check, Subscribe, one.topic()))
        }
        Opcode::BeginGroup => {
            let request = parse::<consume::BeginGroup<'_>>(opcode, table)?;
            check(AccessRequirement::OnResource(Subscribe, Group(request.group())))?;
            let mut topics = request.topics().into_iter().flatten();
            topics.try_for_each(|one| named(&mut *check, Subscribe, one.topic()))
        }
        Opcode::LockQueues => {
            let request = parse::<consume::LockQueues<'_>>(opcode, table)?;
            check(AccessRequirement::OnResource(Subscribe, Group(request.group())))?;
            let queues = request.queues();
            topics(check, Subscribe, &mut queues.iter().flatten().map(|queue| queue.topic()))
        }
        Opcode::GroupLeave => {
            let request = parse::<consume::GroupLeave<'_>>(opcode, table)?;
            check(AccessRequirement::OnResource(Subscribe, Group(request.group())))
        }
        Opcode::Pop => {
            let request = parse::<pop::Pop<'_>>(opcode, table)?;
            group(&mut *check, Subscribe, request.group())?;
            topic(check, Subscribe, request.topic())
        }
        Opcode::Ack => {
            let request = parse::<pop::Ack<'_>>(opcode, table)?;
            group(&mut *check, Subscribe, request.group())?;
            let receipts = request.receipts();
            topics(check, Subscribe, &mut receipts.iter().flatten().map(|one| one.topic()))
        }
        Opcode::ChangeInvisible => {
            let request = parse::<pop::ChangeInvisible<'_>>(opcode, table)?;
            group(&mut *check, Subscribe, request.group())?;
            let receipts = request.receipts();
            topics(check, Subscribe, &mut receipts.iter().flatten().map(|one| one.topic()))
        }
        Opcode::RetryLater => {
            let request = parse::<retry::RetryLater<'_>>(opcode, table)?;
            group(&mut *check, Subscribe, request.group())?;
            topic(check, Subscribe, request.topic())
        }
        // A dead-letter topic belongs to its group.
        Opcode::RetryLetter => {
            topic(check, Alter, parse::<retry::RetryLetter<'_>>(opcode, table)?.topic())
        }
        Opcode::DiscardLetters => {
            topic(check, Alter, parse::<retry::DiscardLetters<'_>>(opcode, table)?.topic())
        }
        Opcode::ListHandled => {
            topic(check, Get, parse::<retry::ListHandled<'_>>(opcode, table)?.topic())
        }
        Opcode::PurgeQueue => {
            topic(check, Delete, parse::<retry::PurgeQueue<'_>>(opcode, table)?.topic())
        }
        Opcode::EmptyTrash => match parse::<retry::EmptyTrash<'_>>(opcode, table)? {
            request if request.is_group() => {
                check(AccessRequirement::OnResource(Delete, Group(request.name())))
            }
            request => named(check, Delete, request.name()),
        },
        // The responses to these requests contain messages.
        Opcode::GetMessage => match parse::<consume::GetMessage<'_>>(opcode, table)?.topic() {
            // The lookup finds only what the user may read.
            0 => check(AccessRequirement::OnAnyResource(Subscribe)),
            id => topic(check, Subscribe, id),
        },
        Opcode::FindMessages => {
            let id = parse::<consume::FindMessages<'_>>(opcode, table)?.topic();
            // All teams share this topic, and each finds only the traces of its own topics.
            topic(
                check,
                if names.topic_name(id) == Some(TRACE_TOPIC) { Get } else { Subscribe },
                id,
            )
        }
        Opcode::CountMessages => {
            let id = parse::<consume::CountMessages<'_>>(opcode, table)?.topic();
            topic(check, Subscribe, id)
        }
        // Inboxes have random names, which only the requester and its consumer know.
        Opcode::AwaitReplies => check(AccessRequirement::OnAnyResource(Publish)),
        Opcode::Reply => check(AccessRequirement::OnAnyResource(Subscribe)),
        Opcode::CreateTopic => {
            let topic = parse::<admin::CreateTopic<'_>>(opcode, table)?.topic();
            // The first client with a message trace creates its topic.
            if is_trace_topic(&topic) && named(&mut *check, Publish, TRACE_TOPIC).is_ok() {
                return Ok(());
            }
            named(check, Create, topic.name())
        }
        Opcode::AlterTopic => {
            let request = parse::<admin::AlterTopic<'_>>(opcode, table)?;
            named(check, Alter, request.topic().name())
        }
        Opcode::DeleteTopic => {
            let request = parse::<admin::DeleteTopic<'_>>(opcode, table)?;
            named(check, Delete, request.name())
        }
        Opcode::DescribeTopic => {
            let request = parse::<admin::DescribeTopic<'_>>(opcode, table)?;
            named(check, Get, request.name())
        }
        Opcode::QueryQueues => {
            let id = parse::<admin::QueryQueues<'_>>(opcode, table)?.topic();
            topic(check, Get, id)
        }
        Opcode::CreateGroup => {
            let request = parse::<admin::CreateGroup<'_>>(opcode, table)?;
            let group = Group(request.name());
            if request.settings().is_some() {
                return check(AccessRequirement::OnResource(Create, group));
            }
            // Consumers create their group when they first use it.
            let used = check(AccessRequirement::OnResource(Subscribe, group));
            used.or_else(|error| {
                check(AccessRequirement::OnResource(Create, group)).map_err(|_| error)
            })
        }
        Opcode::AlterGroup => {
            let request = parse::<admin::AlterGroup<'_>>(opcode, table)?;
            // A split decides what its canary group gets too.
            if let Some(split) = request.split() {
                check(AccessRequirement::OnResource(Alter, Group(split.canary_group())))?;
            }
            check(AccessRequirement::OnResource(Alter, Group(request.name())))
        }
        Opcode::DeleteGroup => {
            let request = parse::<admin::DeleteGroup<'_>>(opcode, table)?;
            check(AccessRequirement::OnResource(Delete, Group(request.name())))
        }
        Opcode::DeleteOffsets => {
            let request = parse::<admin::DeleteOffsets<'_>>(opcode, table)?;
            check(AccessRequirement::OnResource(Delete, Group(request.group())))
        }
        Opcode::DescribeGroup => {
            let request = parse::<admin::DescribeGroup<'_>>(opcode, table)?;
            check(AccessRequirement::OnResource(Get, Group(request.name())))
        }
        Opcode::QueryRoute => {
            let request = parse::<route::QueryRoute<'_>>(opcode, table)?;
            let mut topics = request.topics().into_iter().flatten();
            topics.try_for_each(|name| named(&mut *check, Get, name))
        }
        Opcode::ActFor
        | Opcode::FindAccessKey
        | Opcode::ShareGroup
        | Opcode::QueryDefinitions
        | Opcode::TakeDefinitions
        | Opcode::AddPeer
        | Opcode::RegisterBroker
        | Opcode::BrokerHeartbeat
        | Opcode::BrokerChanges
        | Opcode::UnregisterBroker
        | Opcode::RouteChanged
        | Opcode::Controller
        | Opcode::ShareUsers
        | Opcode::RegisterGateway
        | Opcode::ReplicateFetch
        | Opcode::ReplicateEpochs
        | Opcode::ReplicateRead
        | Opcode::RegisterReplica
        | Opcode::ReportReplica
        | Opcode::ChangeInSync
        | Opcode::StepDown
        | Opcode::WatchSet
        | Opcode::StepMove
        | Opcode::ReportMove
        | Opcode::AcceptMove
        | Opcode::InspectMove
        | Opcode::ExportState
        | Opcode::ExportTimers
        | Opcode::ImportRun
        | Opcode::PromiseEpoch => check(AccessRequirement::Server),
    }
}
