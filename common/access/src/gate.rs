//! What each request touches, and whether its sender may.
//!
//! Invariants:
//! - [`touched`] names every opcode: a new one does not compile before it has its entry;
//! - an id that nothing has needs a user who may do the same with some resource: the request itself
//!   finds out that it is unknown, and says so;
//! - a user without rules learns only where brokers are, and an error names no topic or group that its
//!   user neither may see nor has named;
//! - only servers of the cluster read and write the topics of `names::SERVER_TOPICS`, whatever rules
//!   allow. Administrators may create, change and delete these topics.

use crate::decisions::{Decisions, Numbered};
use crate::rule::{self, Action, Resource};
use crate::user::User;
use crate::{SERVER, mqtt};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{Follow, Verifiable};
use ringmq_schema::frame;
use ringmq_schema::limits::FOLLOWING_COMMITS_MAX;
use ringmq_schema::names::{TRACE_TOPIC, is_of_servers, is_reserved};
use ringmq_schema::opcode::{Opcode, Permission};
use ringmq_schema::tables::read_produce;
use ringmq_schema::{
    access, admin, consume, function, pop, retry, route, timer, trace, transaction,
};
use std::net::IpAddr;
use std::sync::Arc;

/// Who sends the requests of a connection, and from where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// Name of the user, or [`SERVER`].
    pub user: Arc<str>,
    /// Address of the client.
    pub address: IpAddr,
    /// Who passes its requests on.
    pub via: Via,
}

/// Who passes the requests of a client on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Via {
    /// Nobody.
    Itself,
    /// A server of the cluster.
    Server,
    /// A gateway that has judged them by the rules for MQTT topics.
    MqttGateway,
}

impl Caller {
    /// A client with a connection of its own.
    pub fn new(user: Arc<str>, address: IpAddr) -> Caller {
        Caller { user, address, via: Via::Itself }
    }

    /// Whether this is a server of the cluster.
    pub fn is_server(&self) -> bool {
        *self.user == *SERVER
    }
}

/// Names of what requests call by number.
pub trait Names {
    /// The topic with this id.
    fn topic(&self, id: u32) -> Option<&str>;
    /// The group with this id.
    fn group(&self, id: u32) -> Option<&str>;
    /// The topic of a transaction.
    fn topic_of_transaction(&self, number: u64) -> Option<&str>;
}

/// For requests that call everything by name.
pub struct NoNames;

impl Names for NoNames {
    fn topic(&self, _: u32) -> Option<&str> {
        None
    }

    fn group(&self, _: u32) -> Option<&str> {
        None
    }

    fn topic_of_transaction(&self, _: u64) -> Option<&str> {
        None
    }
}

/// What a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need<'a> {
    /// Any user.
    User,
    /// A user who may do this with any resource.
    Somewhere(Action),
    /// A user who may do this.
    Of(Action, Resource<'a>),
    /// A user who may do this with what has this number.
    OfNumber(Action, Numbered),
    /// A user who may do this with the topic of a transaction.
    OfTransaction(Action, u64),
    /// A user who may change its password.
    OwnPassword,
    /// An administrator.
    Administrator,
    /// A server of the cluster.
    Server,
}

/// Why a request is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// No rule allows it, or one denies it.
    #[error(
        "user {user} may not {action} {resource} from {}. {advice}",
        address.to_canonical()
    )]
    Denied {
        /// The user.
        user: Box<str>,
        /// The name of the action.
        action: &'static str,
        /// The resource, for people.
        resource: Box<str>,
        /// What an administrator can do.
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
    OfServers {
        /// The user.
        user: Box<str>,
        /// The name of the action.
        action: &'static str,
        /// The topic.
        topic: Box<str>,
    },
    /// The table does not verify.
    #[error("malformed {0} request")]
    Unreadable(&'static str),
}

impl Refused {
    /// The status of the answer.
    pub fn status(&self) -> Status {
        match self {
            Refused::Unreadable(_) => Status::BadRequest,
            _ => Status::Denied,
        }
    }
}

/// Checks that a user may send this request. Servers may send any. `known` has earlier decisions about
/// this user.
pub fn check(
    (user, known): (&User, &Decisions),
    caller: &Caller,
    opcode: Opcode,
    table: &[u8],
    names: &dyn Names,
) -> Result<(), Refused> {
    // Administrators may do everything, except with messages of gateways.
    let is_judged = matches!(
        opcode.permission(),
        Permission::Peer | Permission::Publish | Permission::Subscribe
    );
    if user.is_administrator && !is_judged {
        return Ok(());
    }
    let from = caller.address;
    // A client that asks by number may not know the name.
    let unnamed = |action, resource: Resource<'_>, what: String| {
        let kind = if matches!(resource, Resource::Group(_)) { "group" } else { "topic" };
        let advice = allow(user, opcode, action, &format!("--{kind} NAME"));
        denied(user, (action, what), advice, from)
    };
    let is_hidden = |resource| !user.may(Action::Get, resource, from);
    touched(opcode, table, names, &mut |need| {
        let (action, numbered) = match need {
            Need::OfNumber(action, numbered) => (action, numbered),
            Need::OfTransaction(action, number) => {
                let Some(topic) = names.topic_of_transaction(number).map(Resource::of_topic) else {
                    return judge(user, from, opcode, need);
                };
                return judge(user, from, opcode, Need::Of(action, topic)).map_err(|refused| {
                    let what = format!("the topic of transaction {number}");
                    if is_hidden(topic) { unnamed(action, topic, what) } else { refused }
                });
            }
            // The gateway chooses the settings of a shared subscription, not its client.
            Need::Of(Action::Create, group @ Resource::Group(_))
                if caller.via == Via::MqttGateway =>
            {
                return judge(user, from, opcode, Need::Of(Action::Subscribe, group));
            }
            need => return judge(user, from, opcode, need),
        };
        if known.allow(action, numbered, from) {
            return Ok(());
        }
        let (resource, id) = match numbered {
            Numbered::Topic(0) => (Some(Resource::AllTopics), 0),
            Numbered::Topic(id) => (names.topic(id).map(Resource::of_topic), id),
            Numbered::Group(id) => (names.group(id).map(Resource::Group), id),
        };
        let is_for_mqtt = caller.via == Via::MqttGateway && action == Action::Publish;
        let Some(resource) = resource else {
            let need = if is_for_mqtt { Need::User } else { Need::Somewhere(action) };
            return judge(user, from, opcode, need);
        };
        // Not noted: the user's other clients do not have this right.
        if is_for_mqtt
            && !matches!(resource, Resource::Topic(topic) if is_reserved(topic))
            && mqtt::may_store(user, resource, from)
        {
            return Ok(());
        }
        judge(user, from, opcode, Need::Of(action, resource)).map_err(|refused| {
            // A gateway has the id from a name that its client gave.
            if caller.via != Via::Itself || id == 0 || !is_hidden(resource) {
                return refused;
            }
            let kind = if matches!(numbered, Numbered::Group(_)) { "group" } else { "topic" };
            unnamed(action, resource, format!("the {kind} with id {id}"))
        })?;
        known.note(action, numbered, from);
        Ok(())
    })
}

/// Checks that a user may do this from this address.
pub fn require(
    user: &User,
    action: Action,
    resource: Resource<'_>,
    from: IpAddr,
) -> Result<(), Refused> {
    // Only the advice for routes depends on the opcode.
    judge(user, from, Opcode::Ping, Need::Of(action, resource))
}

fn denied(
    user: &User,
    (action, resource): (Action, String),
    advice: String,
    from: IpAddr,
) -> Refused {
    let (user, action) = (user.name.as_str().into(), action.name());
    Refused::Denied {
        user,
        action,
        resource: resource.into(),
        advice: advice.into(),
        address: from,
    }
}

fn judge(user: &User, from: IpAddr, opcode: Opcode, need: Need<'_>) -> Result<(), Refused> {
    let name = || user.name.clone();
    let denied = |action, resource, advice| Err(denied(user, (action, resource), advice, from));
    match need {
        Need::User => Ok(()),
        Need::Somewhere(_) if user.is_administrator => Ok(()),
        Need::Somewhere(action) if rule::allows_somewhere(&user.rules, action, from) => Ok(()),
        Need::Somewhere(action) => {
            let advice = allow(user, opcode, action, "--topic NAME");
            denied(action, "any topic".to_owned(), advice)
        }
        Need::Of(action, Resource::Topic(topic))
            if is_of_servers(topic) && !may_with_topic_of_servers(user, action) =>
        {
            let (user, action) = (name().into(), action.name());
            Err(Refused::OfServers { user, action, topic: topic.into() })
        }
        Need::Of(action, resource) if user.may(action, resource, from) => Ok(()),
        Need::Of(action, resource) => {
            let advice = match rule::denial(&user.rules, action, resource, from) {
                Some(at) => advice_on_denial(user, at),
                None => allow(user, opcode, action, &option_of(resource)),
            };
            denied(action, resource.to_string(), advice)
        }
        // `check` has found its name.
        Need::OfNumber(action, _) | Need::OfTransaction(action, _) => {
            judge(user, from, opcode, Need::Somewhere(action))
        }
        Need::OwnPassword => {
            match rule::denial(&user.rules, Action::Alter, Resource::Cluster, from) {
                Some(at) if !user.is_administrator => {
                    denied(Action::Alter, "its password".to_owned(), advice_on_denial(user, at))
                }
                _ => Ok(()),
            }
        }
        Need::Administrator if user.is_administrator => Ok(()),
        Need::Administrator => Err(Refused::OnlyAdministrators(name(), opcode.name())),
        Need::Server => Err(Refused::OnlyServers(name(), opcode.name())),
    }
}

/// What to do about the deny rule at this place.
pub fn advice_on_denial(user: &User, at: usize) -> String {
    let (name, number) = (&user.name, at + 1);
    format!(
        "ACL rule {number} denies it. An administrator can delete that: `ringmq acl rm {name} {number}`"
    )
}

/// Whether some user may do this with a topic of `names::SERVER_TOPICS`.
fn may_with_topic_of_servers(user: &User, action: Action) -> bool {
    match action {
        Action::Publish | Action::Subscribe => false,
        Action::Create | Action::Alter | Action::Delete => user.is_administrator,
        Action::Get | Action::List => true,
    }
}

/// The command that allows an action with the resource that `option` names.
fn allow(user: &User, opcode: Opcode, action: Action, option: &str) -> String {
    let create = format!("An administrator can allow it: `ringmq acl create {} --allow", user.name);
    let is_look = action.only_looks() && option != "--cluster";
    if is_look && opcode == Opcode::QueryRoute {
        // Clients look for a topic before they send or read.
        return format!(
            "{create} publish {option}` to send messages. To consume, allow `subscribe` instead, with \
             {option} and also with --group GROUP"
        );
    }
    let note = if is_look { ". The rights to publish or subscribe include it" } else { "" };
    format!("{create} {} {option}`{note}", action.name())
}

fn option_of(resource: Resource<'_>) -> String {
    match resource {
        Resource::Cluster => "--cluster".to_owned(),
        Resource::Topic(name) => format!("--topic {name}"),
        Resource::Group(name) => format!("--group {name}"),
        Resource::AllTopics => "--topic '*'".to_owned(),
    }
}

type Check<'c> = &'c mut dyn FnMut(Need<'_>) -> Result<(), Refused>;

fn read<'a, T>(opcode: Opcode, table: &'a [u8]) -> Result<T::Inner, Refused>
where
    T: Follow<'a> + Verifiable + 'a,
{
    frame::read_table::<T>(table).map_err(|_| Refused::Unreadable(opcode.name()))
}

/// Whether this is the topic of trace reports, as clients create it.
fn is_trace_topic(topic: &admin::Topic<'_>) -> bool {
    topic.name() == TRACE_TOPIC
        && [topic.read_queues(), topic.write_queues()] == [trace::QUEUES; 2]
        && topic.retention_bytes() == trace::RETENTION_BYTES
        && topic.layout().is_none()
        && !topic.latest_per_key()
}

/// Names what a request needs, one after the other, until `check` refuses one.
pub fn touched(
    opcode: Opcode,
    table: &[u8],
    names: &dyn Names,
    check: Check<'_>,
) -> Result<(), Refused> {
    use Action::{Alter, Create, Delete, Get, List, Publish, Subscribe};
    use Resource::{AllTopics, Cluster, Group};
    let topic = |check: Check<'_>, action: Action, id: u32| {
        check(Need::OfNumber(action, Numbered::Topic(id)))
    };
    // 0: none.
    let group = |check: Check<'_>, action: Action, id: u32| {
        check(Need::OfNumber(action, Numbered::Group(id)))
    };
    // Many queues: those of one topic follow each other.
    let topics = |check: Check<'_>, action: Action, ids: &mut dyn Iterator<Item = u32>| {
        let mut last = None;
        for id in ids {
            if last != Some(id) {
                topic(&mut *check, action, id)?;
                last = Some(id);
            }
        }
        Ok(())
    };
    let named = |check: Check<'_>, action: Action, name: &str| {
        check(Need::Of(action, Resource::of_topic(name)))
    };
    let refuse = |_| Refused::Unreadable(opcode.name());
    match opcode {
        Opcode::Hello | Opcode::Ping | Opcode::Authenticate => Ok(()),
        // What clients say of themselves, and where brokers are.
        Opcode::RegisterClients | Opcode::QueryCluster => check(Need::User),
        // The answer has only what the user may see.
        Opcode::ListTopics
        | Opcode::ListGroups
        | Opcode::QueryTopics
        | Opcode::ListStored
        | Opcode::ListTrash
        | Opcode::ListClients => check(Need::User),
        Opcode::QueryController => check(Need::Of(List, Cluster)),
        Opcode::QueryShard | Opcode::QueryBroker => check(Need::Of(Get, Cluster)),
        Opcode::ListProgress => {
            let request = read::<admin::ListProgress<'_>>(opcode, table)?;
            request.topic().map_or(Ok(()), |name| named(&mut *check, Get, name))?;
            match request.group() {
                Some(name) => check(Need::Of(Get, Group(name))),
                None => check(Need::User),
            }
        }
        Opcode::ChangeConfig | Opcode::DrainBroker | Opcode::ChangeRole | Opcode::FailOver => {
            check(Need::Of(Alter, Cluster))
        }
        Opcode::BeginMoves | Opcode::CancelMoves => check(Need::Of(Alter, Cluster)),
        // The response names users with their limits.
        Opcode::QueryProfile => check(Need::Of(Alter, Cluster)),
        // The client checks the lag of all groups first, and only an administrator sees them all.
        Opcode::GrowTopic => check(Need::Administrator),
        Opcode::ListMoves => check(Need::Of(Get, Cluster)),
        Opcode::FinalizeFormat => check(Need::Of(Alter, Cluster)),
        Opcode::ForgetPeer => check(Need::Of(Delete, Cluster)),
        Opcode::ForgetBroker | Opcode::ForgetReplica => check(Need::Of(Delete, Cluster)),
        // With `own_keys`, nothing else of the request counts.
        Opcode::ChangeAccess => match read::<access::ChangeAccess<'_>>(opcode, table)?.own_keys() {
            Some(_) => check(Need::OwnPassword),
            None => check(Need::Administrator),
        },
        Opcode::ListUsers => {
            let is_own = read::<access::ListUsers<'_>>(opcode, table)?.own();
            check(if is_own { Need::User } else { Need::Administrator })
        }
        Opcode::ChangeFunction | Opcode::SealSecret => check(Need::Administrator),
        // Whoever may subscribe may call any function, but not read its code.
        Opcode::ListFunctions => {
            match read::<function::ListFunctions<'_>>(opcode, table)?.wasm_of() {
                Some(_) => check(Need::Administrator),
                None => check(Need::User),
            }
        }
        Opcode::Produce => topic(check, Publish, read_produce(table).map_err(refuse)?.topic),
        Opcode::EndTransaction => {
            let request = read::<transaction::EndTransaction<'_>>(opcode, table)?;
            check(Need::OfTransaction(Publish, request.transaction()))?;
            let mut following =
                request.following().into_iter().flatten().take(FOLLOWING_COMMITS_MAX);
            following.try_for_each(|one| check(Need::OfTransaction(Publish, one.transaction())))
        }
        Opcode::CheckBack => {
            let request = read::<transaction::CheckBack<'_>>(opcode, table)?;
            let mut groups = request.groups().into_iter().flatten().peekable();
            if groups.peek().is_none() {
                // The answers have messages of any topic.
                return check(Need::Of(Subscribe, AllTopics));
            }
            groups.try_for_each(|name| check(Need::Of(Publish, Group(name))))
        }
        Opcode::Recall => {
            let id = read::<timer::Recall<'_>>(opcode, table)?.topic();
            topic(check, Publish, id)
        }
        // Without a transaction or topic, the answer has only what the user may see.
        Opcode::ListTransactions => {
            match read::<transaction::ListTransactions<'_>>(opcode, table)?.only() {
                0 => check(Need::User),
                number => check(Need::OfTransaction(Subscribe, number)),
            }
        }
        Opcode::ListTimers => match read::<timer::ListTimers<'_>>(opcode, table)?.topic() {
            0 => check(Need::User),
            id => topic(check, Get, id),
        },
        Opcode::Fetch => {
            let request = read::<consume::Fetch<'_>>(opcode, table)?;
            if request.moving() {
                return check(Need::Server);
            }
            group(&mut *check, Subscribe, request.group())?;
            let queues = request.queues();
            topics(check, Subscribe, &mut queues.iter().flatten().map(|queue| queue.topic()))
        }
        Opcode::CommitOffsets => {
            let request = read::<consume::CommitOffsets<'_>>(opcode, table)?;
            group(&mut *check, Subscribe, request.group())?;
            let entries = request.entries();
            topics(check, Subscribe, &mut entries.iter().flatten().map(|entry| entry.topic()))
        }
        Opcode::ResetOffsets => {
            let request = read::<consume::ResetOffsets<'_>>(opcode, table)?;
            group(&mut *check, Alter, request.group())?;
            let entries = request.entries();
            topics(check, Get, &mut entries.iter().flatten().map(|entry| entry.topic()))
        }
        Opcode::QueryOffsets => {
            let request = read::<consume::QueryOffsets<'_>>(opcode, table)?;
            group(&mut *check, Get, request.group())?;
            let queues = request.queues();
            topics(check, Get, &mut queues.iter().flatten().map(|queue| queue.topic()))
        }
        Opcode::QueryLag => {
            let request = read::<consume::QueryLag<'_>>(opcode, table)?;
            group(&mut *check, Get, request.group())?;
            let queues = request.queues();
            topics(check, Get, &mut queues.iter().flatten().map(|queue| queue.topic()))
        }
        Opcode::SearchOffsets => {
            let queues = read::<consume::SearchOffsets<'_>>(opcode, table)?.queues();
            topics(check, Get, &mut queues.iter().flatten().map(|queue| queue.topic()))
        }
        Opcode::GroupHeartbeat => {
            let request = read::<consume::GroupHeartbeat<'_>>(opcode, table)?;
            check(Need::Of(Subscribe, Group(request.group())))?;
            let mut subscriptions = request.subscriptions().into_iter().flatten();
            subscriptions.try_for_each(|one| named(&mut *check, Subscribe, one.topic()))
        }
        Opcode::BeginGroup => {
            let request = read::<consume::BeginGroup<'_>>(opcode, table)?;
            check(Need::Of(Subscribe, Group(request.group())))?;
            let mut topics = request.topics().into_iter().flatten();
            topics.try_for_each(|one| named(&mut *check, Subscribe, one.topic()))
        }
        Opcode::LockQueues => {
            let request = read::<consume::LockQueues<'_>>(opcode, table)?;
            check(Need::Of(Subscribe, Group(request.group())))?;
            let queues = request.queues();
            topics(check, Subscribe, &mut queues.iter().flatten().map(|queue| queue.topic()))
        }
        Opcode::GroupLeave => {
            let request = read::<consume::GroupLeave<'_>>(opcode, table)?;
            check(Need::Of(Subscribe, Group(request.group())))
        }
        Opcode::Pop => {
            let request = read::<pop::Pop<'_>>(opcode, table)?;
            group(&mut *check, Subscribe, request.group())?;
            topic(check, Subscribe, request.topic())
        }
        Opcode::Ack => {
            let request = read::<pop::Ack<'_>>(opcode, table)?;
            group(&mut *check, Subscribe, request.group())?;
            let receipts = request.receipts();
            topics(check, Subscribe, &mut receipts.iter().flatten().map(|one| one.topic()))
        }
        Opcode::ChangeInvisible => {
            let request = read::<pop::ChangeInvisible<'_>>(opcode, table)?;
            group(&mut *check, Subscribe, request.group())?;
            let receipts = request.receipts();
            topics(check, Subscribe, &mut receipts.iter().flatten().map(|one| one.topic()))
        }
        Opcode::RetryLater => {
            let request = read::<retry::RetryLater<'_>>(opcode, table)?;
            group(&mut *check, Subscribe, request.group())?;
            topic(check, Subscribe, request.topic())
        }
        // A dead-letter topic belongs to its group.
        Opcode::RetryLetter => {
            topic(check, Alter, read::<retry::RetryLetter<'_>>(opcode, table)?.topic())
        }
        Opcode::DiscardLetters => {
            topic(check, Alter, read::<retry::DiscardLetters<'_>>(opcode, table)?.topic())
        }
        Opcode::ListHandled => {
            topic(check, Get, read::<retry::ListHandled<'_>>(opcode, table)?.topic())
        }
        Opcode::PurgeQueue => {
            topic(check, Delete, read::<retry::PurgeQueue<'_>>(opcode, table)?.topic())
        }
        Opcode::EmptyTrash => match read::<retry::EmptyTrash<'_>>(opcode, table)? {
            request if request.is_group() => check(Need::Of(Delete, Group(request.name()))),
            request => named(check, Delete, request.name()),
        },
        // These send messages themselves.
        Opcode::GetMessage => match read::<consume::GetMessage<'_>>(opcode, table)?.topic() {
            // It finds only what the user may read.
            0 => check(Need::Somewhere(Subscribe)),
            id => topic(check, Subscribe, id),
        },
        Opcode::FindMessages => {
            let id = read::<consume::FindMessages<'_>>(opcode, table)?.topic();
            // All teams share this topic, and each finds only the reports about its own topics.
            topic(check, if names.topic(id) == Some(TRACE_TOPIC) { Get } else { Subscribe }, id)
        }
        Opcode::CountMessages => {
            let id = read::<consume::CountMessages<'_>>(opcode, table)?.topic();
            topic(check, Subscribe, id)
        }
        // Inboxes have random names, which only the requester and its consumer know.
        Opcode::AwaitReplies => check(Need::Somewhere(Publish)),
        Opcode::Reply => check(Need::Somewhere(Subscribe)),
        Opcode::CreateTopic => {
            let topic = read::<admin::CreateTopic<'_>>(opcode, table)?.topic();
            // The first client with a message trace creates its topic.
            if is_trace_topic(&topic) && named(&mut *check, Publish, TRACE_TOPIC).is_ok() {
                return Ok(());
            }
            named(check, Create, topic.name())
        }
        Opcode::AlterTopic => {
            let request = read::<admin::AlterTopic<'_>>(opcode, table)?;
            named(check, Alter, request.topic().name())
        }
        Opcode::DeleteTopic => {
            let request = read::<admin::DeleteTopic<'_>>(opcode, table)?;
            named(check, Delete, request.name())
        }
        Opcode::DescribeTopic => {
            let request = read::<admin::DescribeTopic<'_>>(opcode, table)?;
            named(check, Get, request.name())
        }
        Opcode::QueryQueues => {
            let id = read::<admin::QueryQueues<'_>>(opcode, table)?.topic();
            topic(check, Get, id)
        }
        Opcode::CreateGroup => {
            let request = read::<admin::CreateGroup<'_>>(opcode, table)?;
            let group = Group(request.name());
            if request.settings().is_some() {
                return check(Need::Of(Create, group));
            }
            // Consumers create their group when they first use it.
            let used = check(Need::Of(Subscribe, group));
            used.or_else(|refused| check(Need::Of(Create, group)).map_err(|_| refused))
        }
        Opcode::AlterGroup => {
            let request = read::<admin::AlterGroup<'_>>(opcode, table)?;
            check(Need::Of(Alter, Group(request.name())))
        }
        Opcode::DeleteGroup => {
            let request = read::<admin::DeleteGroup<'_>>(opcode, table)?;
            check(Need::Of(Delete, Group(request.name())))
        }
        Opcode::DeleteOffsets => {
            let request = read::<admin::DeleteOffsets<'_>>(opcode, table)?;
            check(Need::Of(Delete, Group(request.group())))
        }
        Opcode::DescribeGroup => {
            let request = read::<admin::DescribeGroup<'_>>(opcode, table)?;
            check(Need::Of(Get, Group(request.name())))
        }
        Opcode::QueryRoute => {
            let request = read::<route::QueryRoute<'_>>(opcode, table)?;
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
        | Opcode::PromiseEpoch => check(Need::Server),
    }
}
