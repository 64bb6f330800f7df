//! What links lead to in the cluster.

use super::Amqp;
use super::charges::Charge;
use super::expiry::SweptQueue;
use super::feeder::{Fed, Feeder};
use super::link::LinkId;
use super::messages::{self, Origin};
use super::peer::{Demand, Terminals};
use super::performative::Attach;
use super::refusal::{Condition, Refusal};
use super::sections::Sections;
use super::selectors;
use super::session::Incoming;
use super::sources::Tap;
use super::subscriptions::{self, Subscribed};
use super::temporary::{self, TOPIC, Temporaries, Temporary};
use super::terminus::{Kind, Target, Terminus, explained, with_address};
use super::unsettled::{self, Held};
use ringmq::{ClientInfo, ConsumeFrom, ErrorKind, Filter, Message, SimpleConsumerBuilder};
use ringmq_access::{Action, Resource as Guarded, User, gate};
use ringmq_gateway_base::NAME;
use ringmq_gateway_base::invisible::INVISIBLE;
use ringmq_gateway_base::time::now_ms;
use ringmq_gateway_base::users::Identity;
use ringmq_schema::names::DEAD_LETTER_PREFIX;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

/// Who a connection belongs to.
#[derive(Clone)]
pub(super) struct Owner {
    pub(super) identity: Identity,
    /// The id of the client.
    pub(super) container: Arc<str>,
    /// Its user and address, which stay the same if it opens a connection for each message.
    pub(super) sender: Arc<str>,
    pub(super) temporaries: Arc<Temporaries>,
}

impl Owner {
    /// Checks a right by the gateway's copy of the users. Routes and the gateway's own requests pass no
    /// such check at a broker, and would reveal what other users have.
    fn check(&self, amqp: &Amqp, action: Action, resource: Guarded<'_>) -> Result<(), Refusal> {
        let Identity { user, address, .. } = &self.identity;
        if user.is_empty() {
            return Ok(());
        }
        let checked = match amqp.accounts.user(user) {
            Some(user) => {
                gate::require(&user, action, resource, *address).map_err(|it| it.to_string())
            }
            None => Err(format!("user {user} was deleted")),
        };
        checked.map_err(|text| Refusal::new(Condition::Unauthorized, text))
    }

    /// The same, but only a current copy denies.
    pub(super) async fn require(
        &self,
        amqp: &Amqp,
        action: Action,
        resource: Guarded<'_>,
    ) -> Result<(), Refusal> {
        if self.check(amqp, action, resource).is_ok() {
            return Ok(());
        }
        let refreshed = amqp.accounts.refresh().await;
        refreshed.map_err(|error| Refusal::new(Condition::ResourceLimit, error.to_string()))?;
        self.check(amqp, action, resource)
    }
}

/// Where a message goes.
#[derive(Clone)]
pub(super) enum Place {
    Topic(Arc<str>),
    /// To a temporary queue or topic, which has this tag.
    Temporary(String),
}

impl Place {
    fn of(address: &str) -> Result<Place, Refusal> {
        if let Some(tag) = temporary::tag(address) {
            return Ok(Place::Temporary(tag.to_owned()));
        }
        let place = Terminus { address: Some(address.to_owned()), ..Terminus::default() };
        Ok(Place::Topic(place.topic()?.into()))
    }
}

/// What belongs to a link as long as it exists.
pub(super) enum Resource {
    /// Messages of the client go here; `None`: each says where it goes.
    Inlet(Option<Place>),
    Outlet(Box<Outlet>),
    /// A subscription that the client wants to end.
    Unwanted(Arc<Amqp>, String),
    /// The client begins and ends transactions.
    Coordinator,
    /// A temporary destination, which ends with the link.
    Temporary(Arc<Temporaries>, String),
}

/// Messages for a client.
pub(super) struct Outlet {
    demand: watch::Sender<Demand>,
    task: JoinHandle<()>,
    subscribed: Option<(Arc<Amqp>, Subscribed)>,
    /// The queue that was made for this link.
    temporary: Option<(Arc<Temporaries>, String)>,
    /// The group, the topic and the filter, for operators.
    shown: Option<(String, String, Filter)>,
    _swept: Option<Arc<SweptQueue>>,
}

impl Resource {
    /// Adds what the link consumes to what operators see of its client.
    pub(super) fn describe(&self, info: ClientInfo) -> ClientInfo {
        let Resource::Outlet(outlet) = self else { return info };
        let Some((group, topic, filter)) = &outlet.shown else { return info };
        info.subscribe(group, topic, filter)
    }

    /// Checks that the user may still consume what the link does. Brokers judge each request, but a link
    /// that they refuse would stay silent.
    pub(super) fn check(&self, user: &User, from: IpAddr) -> Result<(), String> {
        let Resource::Outlet(outlet) = self else { return Ok(()) };
        let Some((group, topic, _)) = &outlet.shown else { return Ok(()) };
        let group = (!group.is_empty()).then_some(Guarded::Group(group));
        let mut needed = [Guarded::of_topic(topic)].into_iter().chain(group);
        match needed.find(|resource| !user.may(Action::Subscribe, *resource, from)) {
            Some(denied) => {
                Err(format!("user {} may not subscribe to {denied} any more", user.name))
            }
            None => Ok(()),
        }
    }

    /// The client takes more messages, or fewer.
    pub(super) fn demand(&self, demand: Demand) {
        if let Resource::Outlet(outlet) = self {
            outlet.demand.send_replace(demand);
        }
    }

    /// Tidies up. Afterwards, others can have what the client did not settle. `is_closed`: the client does
    /// not come back.
    pub(super) async fn end(self, is_closed: bool) -> Result<(), Refusal> {
        match self {
            Resource::Inlet(_) | Resource::Coordinator => Ok(()),
            Resource::Outlet(outlet) => {
                let Outlet { demand, task, subscribed, temporary, .. } = *outlet;
                if let Some((all, address)) = temporary {
                    all.remove(&address);
                }
                drop(demand);
                // A task that was ended from outside has nothing to tidy up.
                let _ = task.await;
                match subscribed {
                    Some((amqp, of)) if of.is_volatile && of.is_last() => {
                        subscriptions::end_volatile(&amqp, &of.group).await
                    }
                    _ => Ok(()),
                }
            }
            Resource::Unwanted(amqp, group) if is_closed => subscriptions::end(&amqp, &group).await,
            Resource::Unwanted(..) => Ok(()),
            Resource::Temporary(all, address) => {
                all.remove(&address);
                Ok(())
            }
        }
    }
}

/// Finds what a client wants.
pub(super) async fn attach(
    amqp: Arc<Amqp>,
    owner: Owner,
    id: LinkId,
    attach: Attach,
    out: mpsc::Sender<Fed>,
) -> Result<(Terminals, Resource), Refusal> {
    let terminals = |offered| {
        let (source, target) = (attach.source.clone(), attach.target.clone());
        Terminals { source, target, offered }
    };
    if attach.is_receiver {
        let Some(mut source) = attach.source.as_deref().map(Terminus::source) else {
            // This is how a client ends a subscription.
            let (group, source) = subscriptions::find(&amqp, &owner, &attach.name).await?;
            let terminals = Terminals { source, ..terminals(Vec::new()) };
            return Ok((terminals, Resource::Unwanted(amqp, group)));
        };
        if let Some(refusal) = &attach.unsupported {
            return Err(refusal.clone());
        }
        let (mut terminals, mut temporary) = (terminals(Vec::new()), None);
        if source.is_dynamic {
            let address = make_temporary(&amqp, &owner, source.kind).await?;
            terminals.source.iter_mut().for_each(|source| source.address = Some(address.clone()));
            temporary = Some((Arc::clone(&owner.temporaries), address.clone()));
            source.address = Some(address);
        }
        // Only JMS clients name the kind of such an address.
        if source.address.as_deref().and_then(temporary::tag).is_some() {
            source.kind = source.kind.temporary();
        }
        let undo = |_: &Refusal| temporary.iter().for_each(|(all, address)| all.remove(address));
        let filter = selectors::filter(&owner.container, &source).inspect_err(undo)?;
        let found = consume(&amqp, &owner, &attach.name, &source, filter.clone()).await;
        let found = found.map_err(|refusal| explained(refusal, source.address.as_deref()));
        let Found { tap, held, subscribed } = found.inspect_err(undo)?;
        let (demand, demanded) = watch::channel(Demand::default());
        let feeder = Feeder {
            amqp: Arc::clone(&amqp),
            id,
            tap,
            held,
            demand: demanded,
            out,
            has_polled: false,
            dry: None,
            suspect_from: None,
        };
        let task = tokio::spawn(feeder.run());
        let (topic, group) = match (&subscribed, source.kind) {
            (Some(subscribed), _) => (source.topic().ok(), subscribed.group.clone()),
            (None, Kind::Queue) => source.queue().map(|(topic, group)| (Some(topic), group))?,
            (None, Kind::Topic) => (source.topic().ok(), String::new()),
            (None, _) => (None, String::new()),
        };
        let selects = source.kind == Kind::Queue && !source.is_copy && filter != Filter::all();
        let swept =
            topic.as_ref().filter(|_| selects).map(|topic| SweptQueue::hold(&amqp, topic, &group));
        let shown = topic.map(|topic| (group, topic, filter));
        let subscribed = subscribed.map(|subscribed| (amqp, subscribed));
        let outlet = Outlet { demand, task, subscribed, temporary, shown, _swept: swept };
        return Ok((terminals, Resource::Outlet(Box::new(outlet))));
    }
    match attach.target.as_deref().map(Target::of) {
        Some(Target::Place(target)) if target.is_dynamic => {
            let address = make_temporary(&amqp, &owner, target.kind).await?;
            let target = with_address(attach.target.clone(), &address);
            let terminals = Terminals { target, ..terminals(Vec::new()) };
            Ok((terminals, Resource::Temporary(owner.temporaries, address)))
        }
        Some(Target::Place(target)) => {
            let place = target.address.as_deref().map(Place::of).transpose()?;
            if let Some(Place::Topic(topic)) = &place {
                let found = find_topic(&amqp, &owner, Action::Publish, topic).await;
                found.map_err(|refusal| explained(refusal, target.address.as_deref()))?;
            }
            Ok((terminals(vec!["DELAYED_DELIVERY"]), Resource::Inlet(place)))
        }
        Some(Target::Coordinator) => Ok((terminals(Vec::new()), Resource::Coordinator)),
        None => Err(unsupported("a producer without a target")),
    }
}

/// Returns the address of a new temporary destination.
async fn make_temporary(amqp: &Amqp, owner: &Owner, kind: Kind) -> Result<String, Refusal> {
    let temporary = Temporary::new(amqp, kind.temporary()).await?;
    owner.temporaries.add(&temporary);
    Ok(temporary.address.clone())
}

fn unsupported(what: &str) -> Refusal {
    Refusal::new(Condition::NotImplemented, format!("{what} is not supported"))
}

/// Finds a topic with which the user may do this. Creates it if the brokers want that.
async fn find_topic(
    amqp: &Amqp,
    owner: &Owner,
    action: Action,
    topic: &str,
) -> Result<(), Refusal> {
    owner.require(amqp, action, Guarded::of_topic(topic)).await?;
    let producer = owner.identity.agent.patient(&amqp.config).await?;
    match producer.queues(topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            owner.identity.agent.ordered(NAME, &amqp.config).topic(topic).build().await?;
            Ok(())
        }
        found => Ok(found.map(drop)?),
    }
}

/// Where the messages for a consumer come from, and go back to.
struct Found {
    tap: Tap,
    held: Arc<Held>,
    subscribed: Option<Subscribed>,
}

async fn consume(
    amqp: &Arc<Amqp>,
    owner: &Owner,
    link: &str,
    source: &Terminus,
    filter: Filter,
) -> Result<Found, Refusal> {
    let agent = &owner.identity.agent;
    let most = amqp.config.amqp_unsettled_max;
    match source.kind {
        Kind::Queue => {
            let (topic, group) = source.queue()?;
            let consumer = pop(owner, &topic, &group, filter.clone(), ConsumeFrom::First);
            match find_topic(amqp, owner, Action::Subscribe, &topic).await {
                // The first dead letter creates its topic.
                Err(refusal)
                    if refusal.condition == Condition::NotFound
                        && topic.starts_with(DEAD_LETTER_PREFIX)
                        && !source.is_copy =>
                {
                    let (tap, held) =
                        (Tap::Awaited(Box::new(consumer)), popped(amqp, owner, &topic, &group));
                    return Ok(Found { tap, held, subscribed: None });
                }
                found => found?,
            }
            // Also for those who only look: the group begins with the first message.
            let consumer = consumer.build().await?;
            if source.is_copy {
                Tap::Pop(consumer).close().await;
                let tap = Tap::browse(amqp, agent, &topic, &group, filter);
                let held = Held::new(unsettled::Owner::Client(mpsc::unbounded_channel().0), most);
                return Ok(Found { tap, held, subscribed: None });
            }
            Ok(Found {
                held: popped(amqp, owner, &topic, &group),
                tap: Tap::Pop(consumer),
                subscribed: None,
            })
        }
        Kind::Topic => {
            if source.has_wildcards() {
                return Err(unsupported("a topic with wildcards"));
            }
            let topic = source.topic()?;
            find_topic(amqp, owner, Action::Subscribe, &topic).await?;
            if !source.is_lasting && !source.is_shared {
                let (back, returned) = mpsc::unbounded_channel();
                let tap = Tap::read(agent, &topic, filter, returned).await?;
                let held = Held::new(unsettled::Owner::Client(back), most);
                return Ok(Found { tap, held, subscribed: None });
            }
            let subscribed = subscriptions::subscribe(amqp, owner, link, source).await?;
            let group = &subscribed.group;
            let consumer = pop(owner, &topic, group, filter, ConsumeFrom::Last).build().await?;
            let held = popped(amqp, owner, &topic, group);
            Ok(Found { tap: Tap::Pop(consumer), held, subscribed: Some(subscribed) })
        }
        Kind::TemporaryQueue | Kind::TemporaryTopic => {
            let address = source.address.as_deref().unwrap_or_default();
            let temporary = owner.temporaries.find(address)?;
            let (back, returned) = mpsc::unbounded_channel();
            let is_copy = source.is_copy && source.kind == Kind::TemporaryQueue;
            let tap = Tap::read_temporary(amqp, temporary, is_copy, filter, returned).await?;
            // What a browser gives back was never taken.
            let back = if is_copy { mpsc::unbounded_channel().0 } else { back };
            let held = Held::new(unsettled::Owner::Client(back), most);
            Ok(Found { tap, held, subscribed: None })
        }
    }
}

fn popped(amqp: &Arc<Amqp>, owner: &Owner, topic: &str, group: &str) -> Arc<Held> {
    let owner = unsettled::Owner::Group {
        amqp: Arc::clone(amqp),
        group: amqp.group(&owner.identity.agent, group),
        name: group.into(),
        topic: topic.into(),
    };
    Held::new(owner, amqp.config.amqp_unsettled_max)
}

/// Consumes for a group. What a selector leaves out stays in a queue for others, and not in a subscription: its
/// consumers have one selector.
fn pop(
    owner: &Owner,
    topic: &str,
    group: &str,
    filter: Filter,
    from: ConsumeFrom,
) -> SimpleConsumerBuilder {
    // Only a queue begins with its first message.
    let is_queue = matches!(from, ConsumeFrom::First);
    let consumer = owner.identity.agent.client.simple_consumer(group).subscribe(topic, filter);
    let consumer = consumer.invisible_for(INVISIBLE).from(from).keep_unwanted(is_queue);
    ringmq::gateway::binds_by(consumer, messages::GROUP)
}

/// Why a message was not stored, with the name that it has for its destination.
pub(super) fn not_stored(
    amqp: &Amqp,
    owner: Option<&Owner>,
    refusal: Refusal,
    incoming: &Incoming,
) -> Refusal {
    let sections = Sections::read(incoming.payload.clone()).ok();
    let address = sections.as_ref().and_then(messages::address);
    // A producer without a destination was not checked when it attached.
    let denial = match (owner, address.map(Place::of)) {
        (Some(owner), Some(Ok(Place::Topic(topic)))) => {
            owner.check(amqp, Action::Publish, Guarded::of_topic(&topic)).err()
        }
        _ => None,
    };
    explained(denial.unwrap_or(refusal), address)
}

/// The message for the cluster. The gateway itself sends those for temporary destinations, because users have
/// no rights in their topic. These come with a charge.
pub(super) fn message(
    owner: &Owner,
    id: LinkId,
    place: Option<Place>,
    incoming: &Incoming,
) -> Result<(Message, Option<Charge>), Refusal> {
    let sections = Sections::read(incoming.payload.clone())?;
    let now_ms = now_ms();
    let place = match place {
        Some(place) => place,
        None => Place::of(messages::address(&sections).ok_or_else(|| {
            let text = "the message has no destination address";
            Refusal::new(Condition::InvalidField, text)
        })?)?,
    };
    let (topic, tag) = match &place {
        Place::Topic(topic) => (Arc::clone(topic), None),
        Place::Temporary(tag) => (TOPIC.into(), Some(&**tag)),
    };
    // JMS promises an order for the messages of a session.
    let group = format!("{}/{}", owner.container, id.channel);
    let user = &*owner.identity.user;
    let origin = Origin {
        container: &owner.container,
        group: &group,
        sender: Arc::clone(&owner.sender),
        user,
        tag,
    };
    let charge = tag.map(|_| Charge {
        user: Arc::clone(&owner.identity.user),
        due_ms: messages::due_ms(&sections.annotations, now_ms).unwrap_or(0),
    });
    Ok((messages::stored(sections, &topic, &origin, now_ms)?, charge))
}
