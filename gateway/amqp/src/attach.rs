//! Attaches links: resolves their sources and targets to topics, consumer groups and temporary
//! destinations.

use super::AmqpState;
use super::charges::StorageQuotaCharge;
use super::error::{AmqpCondition, AmqpError};
use super::expiry::ExpirySweptQueue;
use super::feeder::{FeederEvent, LinkFeeder};
use super::link::LinkId;
use super::messages::{self, MessageOrigin};
use super::peer::{LinkDemand, LinkTermini};
use super::performative::AttachRequest;
use super::sections::MessageSections;
use super::selectors;
use super::session::IncomingDelivery;
use super::sources::MessageSource;
use super::subscriptions::{self, SubscriberGuard};
use super::temporary::{self, TEMPORARY_TOPIC, TemporaryDestination, TemporaryDestinations};
use super::terminus::{
    DestinationKind, LinkTarget, Terminus, add_address_mapping_to_error, with_address,
};
use super::unsettled::{self, UnsettledMessages};
use ringmq::{ClientInfo, ConsumeFrom, ErrorKind, Filter, Message, SimpleConsumerBuilder};
use ringmq_access::{AclResource as Guarded, Action, User, authorization};
use ringmq_gateway_base::GATEWAY_NAME;
use ringmq_gateway_base::consumer_shares::ConsumerSlot;
use ringmq_gateway_base::invisible::INVISIBLE_TIME;
use ringmq_gateway_base::time::now_ms;
use ringmq_gateway_base::users::AuthenticatedClient;
use ringmq_schema::names::DEAD_LETTER_PREFIX;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

/// The user and client that a connection belongs to.
#[derive(Clone)]
pub(super) struct ConnectionOwner {
    pub(super) identity: AuthenticatedClient,
    /// The container id, which is the JMS client id.
    pub(super) container_id: Arc<str>,
    /// Its user and address, which stay the same if it opens a connection for each message.
    pub(super) user_and_address: Arc<str>,
    pub(super) temporaries: Arc<TemporaryDestinations>,
}

impl ConnectionOwner {
    /// Checks a permission against the gateway's cached users. Brokers do not check it for route
    /// lookups or for the gateway's own requests, which would reveal other users' resources.
    fn authorize_cached(
        &self,
        amqp: &AmqpState,
        action: Action,
        resource: Guarded<'_>,
    ) -> Result<(), AmqpError> {
        let AuthenticatedClient { user, address, .. } = &self.identity;
        if user.is_empty() {
            return Ok(());
        }
        let checked = match amqp.accounts.user(user) {
            Some(user) => authorization::require_permission(&user, action, resource, *address)
                .map_err(|it| it.to_string()),
            None => Err(format!("user {user} was deleted")),
        };
        checked.map_err(|text| AmqpError::new(AmqpCondition::Unauthorized, text))
    }

    /// Checks a permission, and refreshes the cached users before denying it.
    pub(super) async fn authorize(
        &self,
        amqp: &AmqpState,
        action: Action,
        resource: Guarded<'_>,
    ) -> Result<(), AmqpError> {
        if self.authorize_cached(amqp, action, resource).is_ok() {
            return Ok(());
        }
        let refreshed = amqp.accounts.refresh().await;
        refreshed
            .map_err(|error| AmqpError::new(AmqpCondition::ResourceLimit, error.to_string()))?;
        self.authorize_cached(amqp, action, resource)
    }
}

/// Where a message goes.
#[derive(Clone)]
pub(super) enum SendDestination {
    Topic(Arc<str>),
    /// A temporary queue or topic, identified by this tag.
    Temporary(String),
}

impl SendDestination {
    fn from_address(address: &str) -> Result<SendDestination, AmqpError> {
        if let Some(tag) = temporary::tag_of(address) {
            return Ok(SendDestination::Temporary(tag.to_owned()));
        }
        let terminus = Terminus { address: Some(address.to_owned()), ..Terminus::default() };
        Ok(SendDestination::Topic(terminus.topic()?.into()))
    }
}

/// The cluster-side resources that a link holds while it is attached.
pub(super) enum LinkResource {
    /// The client sends to this destination; `None`: each message has its own address.
    Producer(Option<SendDestination>),
    Consumer(Box<ConsumerResources>),
    /// The group of a subscription that the client is about to delete.
    SubscriptionToDelete(Arc<AmqpState>, String),
    /// The client declares and discharges transactions.
    TransactionCoordinator,
    /// A temporary destination, which ends with the link.
    Temporary(Arc<TemporaryDestinations>, String),
}

/// The feeder task and subscription of a link on which the client consumes.
pub(super) struct ConsumerResources {
    demand: watch::Sender<LinkDemand>,
    task: JoinHandle<()>,
    subscription: Option<(Arc<AmqpState>, SubscriberGuard)>,
    /// The temporary destination that was created for this link.
    temporary: Option<(Arc<TemporaryDestinations>, String)>,
    /// The group, the topic and the filter, for operators.
    group_topic_and_filter: Option<(String, String, Filter)>,
    _swept: Option<Arc<ExpirySweptQueue>>,
    _slot: Option<ConsumerSlot>,
}

impl LinkResource {
    /// Adds the link's subscription to its client's entry in the client list.
    pub(super) fn add_subscription_to(&self, info: ClientInfo) -> ClientInfo {
        let LinkResource::Consumer(outlet) = self else { return info };
        let Some((group, topic, filter)) = &outlet.group_topic_and_filter else { return info };
        info.subscribe(group, topic, filter)
    }

    /// Checks that the user may still consume from the link's topic and group. Brokers authorize
    /// each request, but a link whose requests they reject would just stay silent.
    pub(super) fn authorize(&self, user: &User, from: IpAddr) -> Result<(), String> {
        let LinkResource::Consumer(outlet) = self else { return Ok(()) };
        let Some((group, topic, _)) = &outlet.group_topic_and_filter else { return Ok(()) };
        let group = (!group.is_empty()).then_some(Guarded::Group(group));
        let mut needed = [Guarded::for_topic(topic)].into_iter().chain(group);
        match needed.find(|resource| !user.is_allowed(Action::Subscribe, *resource, from)) {
            Some(denied) => {
                Err(format!("user {} may not subscribe to {denied} any more", user.name))
            }
            None => Ok(()),
        }
    }

    /// Passes the client's new link credit to the feeder.
    pub(super) fn update_demand(&self, demand: LinkDemand) {
        if let LinkResource::Consumer(outlet) = self {
            outlet.demand.send_replace(demand);
        }
    }

    /// Releases the resources, including the client's unsettled messages. `is_closed`: the link is
    /// closed, not only detached.
    pub(super) async fn release(self, is_closed: bool) -> Result<(), AmqpError> {
        match self {
            LinkResource::Producer(_) | LinkResource::TransactionCoordinator => Ok(()),
            LinkResource::Consumer(outlet) => {
                let ConsumerResources { demand, task, subscription, temporary, .. } = *outlet;
                if let Some((all, address)) = temporary {
                    all.remove(&address);
                }
                drop(demand);
                // An aborted task has nothing to clean up.
                let _ = task.await;
                match subscription {
                    Some((amqp, member)) if member.ends_with_last_consumer && member.is_last() => {
                        subscriptions::delete_volatile_if_unused(&amqp, &member.group).await
                    }
                    _ => Ok(()),
                }
            }
            LinkResource::SubscriptionToDelete(amqp, group) if is_closed => {
                subscriptions::delete(&amqp, &group).await
            }
            LinkResource::SubscriptionToDelete(..) => Ok(()),
            LinkResource::Temporary(all, address) => {
                all.remove(&address);
                Ok(())
            }
        }
    }
}

/// Resolves an attach request. Returns the termini for the response, and the link's resources.
pub(super) async fn attach_link(
    amqp: Arc<AmqpState>,
    owner: ConnectionOwner,
    id: LinkId,
    attach: AttachRequest,
    out: mpsc::Sender<FeederEvent>,
) -> Result<(LinkTermini, LinkResource), AmqpError> {
    let termini = |offered| {
        let source = attach.source.clone();
        let target = attach.target.clone();
        LinkTermini { source, target, offered_capabilities: offered }
    };
    if attach.is_client_receiver {
        let Some(mut source) = attach.source.as_deref().map(Terminus::from_source) else {
            // A client unsubscribes by attaching without a source.
            let (group, source) =
                subscriptions::find_for_unsubscribe(&amqp, &owner, &attach.name).await?;
            let termini = LinkTermini { source, ..termini(Vec::new()) };
            return Ok((termini, LinkResource::SubscriptionToDelete(amqp, group)));
        };
        if let Some(error) = &attach.unsupported_filter_error {
            return Err(error.clone());
        }
        let mut termini = termini(Vec::new());
        let mut temporary = None;
        if source.is_dynamic {
            let address = create_temporary(&amqp, &owner, source.kind).await?;
            termini.source.iter_mut().for_each(|source| source.address = Some(address.clone()));
            temporary = Some((Arc::clone(&owner.temporaries), address.clone()));
            source.address = Some(address);
        }
        // Only JMS clients name the kind of such an address.
        if source.address.as_deref().and_then(temporary::tag_of).is_some() {
            source.kind = source.kind.to_temporary();
        }
        let undo = |_: &AmqpError| temporary.iter().for_each(|(all, address)| all.remove(address));
        let filter = selectors::build_filter(&owner.container_id, &source).inspect_err(undo)?;
        let slot = acquire_consumer_slot(&amqp, &owner, &source).await.inspect_err(undo)?;
        let found = open_consumer(&amqp, &owner, &attach.name, &source, filter.clone()).await;
        let found =
            found.map_err(|error| add_address_mapping_to_error(error, source.address.as_deref()));
        let ConsumerParts { message_source, unsettled, subscription } = found.inspect_err(undo)?;
        let (demand, demanded) = watch::channel(LinkDemand::default());
        let feeder = LinkFeeder {
            amqp: Arc::clone(&amqp),
            id,
            source: message_source,
            unsettled,
            demand: demanded,
            out,
            last_receive_was_long_poll: false,
            last_drained_demand: None,
            isolate_from_attempt: None,
        };
        let task = tokio::spawn(feeder.run());
        let (topic, group) = match (&subscription, source.kind) {
            (Some(subscription), _) => (source.topic().ok(), subscription.group.clone()),
            (None, DestinationKind::Queue) => {
                source.topic_and_group().map(|(topic, group)| (Some(topic), group))?
            }
            (None, DestinationKind::Topic) => (source.topic().ok(), String::new()),
            (None, _) => (None, String::new()),
        };
        let selects =
            source.kind == DestinationKind::Queue && !source.is_browsing && filter != Filter::all();
        let swept = topic
            .as_ref()
            .filter(|_| selects)
            .map(|topic| ExpirySweptQueue::get_or_start_sweeper(&amqp, topic, &group));
        let shown = topic.map(|topic| (group, topic, filter));
        let subscription = subscription.map(|subscription| (amqp, subscription));
        let outlet = ConsumerResources {
            demand,
            task,
            subscription,
            temporary,
            group_topic_and_filter: shown,
            _swept: swept,
            _slot: slot,
        };
        return Ok((termini, LinkResource::Consumer(Box::new(outlet))));
    }
    match attach.target.as_deref().map(LinkTarget::from_wire) {
        Some(LinkTarget::Destination(target)) if target.is_dynamic => {
            let address = create_temporary(&amqp, &owner, target.kind).await?;
            let target = with_address(attach.target.clone(), &address);
            let termini = LinkTermini { target, ..termini(Vec::new()) };
            Ok((termini, LinkResource::Temporary(owner.temporaries, address)))
        }
        Some(LinkTarget::Destination(target)) => {
            let destination =
                target.address.as_deref().map(SendDestination::from_address).transpose()?;
            if let Some(SendDestination::Topic(topic)) = &destination {
                let found = ensure_topic(&amqp, &owner, Action::Publish, topic).await;
                found.map_err(|error| {
                    add_address_mapping_to_error(error, target.address.as_deref())
                })?;
            }
            Ok((termini(vec!["DELAYED_DELIVERY"]), LinkResource::Producer(destination)))
        }
        Some(LinkTarget::Coordinator) => {
            Ok((termini(Vec::new()), LinkResource::TransactionCoordinator))
        }
        None => Err(unsupported("a producer without a target")),
    }
}

/// Creates a temporary destination, and returns its address.
async fn create_temporary(
    amqp: &AmqpState,
    owner: &ConnectionOwner,
    kind: DestinationKind,
) -> Result<String, AmqpError> {
    let temporary = TemporaryDestination::new(amqp, kind.to_temporary()).await?;
    owner.temporaries.add(&temporary);
    Ok(temporary.address.clone())
}

fn unsupported(what: &str) -> AmqpError {
    AmqpError::new(AmqpCondition::NotImplemented, format!("{what} is not supported"))
}

/// Checks that the user may perform `action` on the topic, and that it exists. Creates it if the
/// brokers allow automatic creation.
async fn ensure_topic(
    amqp: &AmqpState,
    owner: &ConnectionOwner,
    action: Action,
    topic: &str,
) -> Result<(), AmqpError> {
    owner.authorize(amqp, action, Guarded::for_topic(topic)).await?;
    let producer = owner.identity.user_client.idempotent_producer(&amqp.config).await?;
    match producer.queues(topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            owner
                .identity
                .user_client
                .ordered_producer(GATEWAY_NAME, &amqp.config)
                .topic(topic)
                .build()
                .await?;
            Ok(())
        }
        found => Ok(found.map(drop)?),
    }
}

/// Counts a consumer that pops against its user's share.
async fn acquire_consumer_slot(
    amqp: &AmqpState,
    owner: &ConnectionOwner,
    source: &Terminus,
) -> Result<Option<ConsumerSlot>, AmqpError> {
    let topic = match source.kind {
        DestinationKind::Queue if !source.is_browsing => source.topic_and_group().map(|it| it.0),
        DestinationKind::Topic if source.is_durable || source.is_shared => source.topic(),
        _ => return Ok(None),
    };
    // `open_consumer` reports an invalid address, and a topic that the user may not read.
    let Ok(topic) = topic else { return Ok(None) };
    if owner.authorize(amqp, Action::Subscribe, Guarded::for_topic(&topic)).await.is_err() {
        return Ok(None);
    }
    let slot = amqp.acquire_consumer_slot(&owner.identity.user, &[&topic]).await;
    slot.map(Some).map_err(|error| AmqpError::new(AmqpCondition::ResourceLimit, error.to_string()))
}

/// A new consumer's message source, its tracker of unsettled messages, and its subscription.
struct ConsumerParts {
    message_source: MessageSource,
    unsettled: Arc<UnsettledMessages>,
    subscription: Option<SubscriberGuard>,
}

async fn open_consumer(
    amqp: &Arc<AmqpState>,
    owner: &ConnectionOwner,
    link: &str,
    source: &Terminus,
    filter: Filter,
) -> Result<ConsumerParts, AmqpError> {
    let user_client = &owner.identity.user_client;
    let max_unsettled = amqp.config.amqp_unsettled_max;
    match source.kind {
        DestinationKind::Queue => {
            let (topic, group) = source.topic_and_group()?;
            let consumer =
                pop_consumer_builder(owner, &topic, &group, filter.clone(), ConsumeFrom::First);
            match ensure_topic(amqp, owner, Action::Subscribe, &topic).await {
                // The first dead letter creates its topic.
                Err(error)
                    if error.condition == AmqpCondition::NotFound
                        && topic.starts_with(DEAD_LETTER_PREFIX)
                        && !source.is_browsing =>
                {
                    let message_source = MessageSource::AwaitingTopic(Box::new(consumer));
                    let unsettled = unsettled_for_group(amqp, owner, &topic, &group);
                    return Ok(ConsumerParts { message_source, unsettled, subscription: None });
                }
                found => found?,
            }
            // Built for browsers too, so that the group starts at the first message.
            let consumer = consumer.build().await?;
            if source.is_browsing {
                MessageSource::Pop(consumer).close().await;
                let message_source =
                    MessageSource::browse(amqp, user_client, &topic, &group, filter);
                let unsettled = UnsettledMessages::new(
                    unsettled::ReleaseTarget::SameClient(mpsc::unbounded_channel().0),
                    max_unsettled,
                );
                return Ok(ConsumerParts { message_source, unsettled, subscription: None });
            }
            Ok(ConsumerParts {
                unsettled: unsettled_for_group(amqp, owner, &topic, &group),
                message_source: MessageSource::Pop(consumer),
                subscription: None,
            })
        }
        DestinationKind::Topic => {
            if source.has_wildcards() {
                return Err(unsupported("a topic with wildcards"));
            }
            let topic = source.topic()?;
            ensure_topic(amqp, owner, Action::Subscribe, &topic).await?;
            if !source.is_durable && !source.is_shared {
                let (release_tx, release_rx) = mpsc::unbounded_channel();
                let message_source =
                    MessageSource::read_topic(user_client, &topic, filter, release_rx).await?;
                let unsettled = UnsettledMessages::new(
                    unsettled::ReleaseTarget::SameClient(release_tx),
                    max_unsettled,
                );
                return Ok(ConsumerParts { message_source, unsettled, subscription: None });
            }
            let subscription = subscriptions::subscribe(amqp, owner, link, source).await?;
            let group = &subscription.group;
            let consumer = pop_consumer_builder(owner, &topic, group, filter, ConsumeFrom::Last)
                .build()
                .await?;
            Ok(ConsumerParts {
                message_source: MessageSource::Pop(consumer),
                unsettled: unsettled_for_group(amqp, owner, &topic, group),
                subscription: Some(subscription),
            })
        }
        DestinationKind::TemporaryQueue | DestinationKind::TemporaryTopic => {
            let address = source.address.as_deref().unwrap_or_default();
            let temporary = owner.temporaries.find(address)?;
            let (release_tx, release_rx) = mpsc::unbounded_channel();
            let is_copy = source.is_browsing && source.kind == DestinationKind::TemporaryQueue;
            let message_source =
                MessageSource::read_temporary(amqp, temporary, is_copy, filter, release_rx).await?;
            // A browser consumes nothing, so messages that it releases are not redelivered.
            let release_tx = if is_copy { mpsc::unbounded_channel().0 } else { release_tx };
            let unsettled = UnsettledMessages::new(
                unsettled::ReleaseTarget::SameClient(release_tx),
                max_unsettled,
            );
            Ok(ConsumerParts { message_source, unsettled, subscription: None })
        }
    }
}

fn unsettled_for_group(
    amqp: &Arc<AmqpState>,
    owner: &ConnectionOwner,
    topic: &str,
    group: &str,
) -> Arc<UnsettledMessages> {
    let owner = unsettled::ReleaseTarget::Group {
        amqp: Arc::clone(amqp),
        group: amqp.group_access(&owner.identity.user_client, group),
        name: group.into(),
        topic: topic.into(),
    };
    UnsettledMessages::new(owner, amqp.config.amqp_unsettled_max)
}

/// Configures a pop consumer for a group. In a queue, messages that do not match the selector
/// remain for other consumers. In a subscription they do not, because its consumers share one
/// selector.
fn pop_consumer_builder(
    owner: &ConnectionOwner,
    topic: &str,
    group: &str,
    filter: Filter,
    from: ConsumeFrom,
) -> SimpleConsumerBuilder {
    // Only a queue starts at its first message.
    let is_queue = matches!(from, ConsumeFrom::First);
    let consumer =
        owner.identity.user_client.client.simple_consumer(group).subscribe(topic, filter);
    let consumer = consumer.invisible_for(INVISIBLE_TIME).from(from).keep_unwanted(is_queue);
    ringmq::gateway::binds_by(consumer, messages::GROUP)
}

/// The error for a message that was not stored, extended with the client's name for the
/// destination.
pub(super) fn explain_send_error(
    amqp: &AmqpState,
    owner: Option<&ConnectionOwner>,
    error: AmqpError,
    incoming: &IncomingDelivery,
) -> AmqpError {
    let sections = MessageSections::decode(incoming.payload.clone()).ok();
    let address = sections.as_ref().and_then(messages::destination_address);
    // A producer without a destination was not checked when it attached.
    let denial = match (owner, address.map(SendDestination::from_address)) {
        (Some(owner), Some(Ok(SendDestination::Topic(topic)))) => {
            owner.authorize_cached(amqp, Action::Publish, Guarded::for_topic(&topic)).err()
        }
        _ => None,
    };
    add_address_mapping_to_error(denial.unwrap_or(error), address)
}

/// Converts an incoming transfer to a message for the cluster. The gateway itself sends messages
/// for temporary destinations, because users have no permissions on their topic. These come with a
/// quota charge.
pub(super) fn build_message(
    amqp: &Arc<AmqpState>,
    owner: &ConnectionOwner,
    id: LinkId,
    destination: Option<SendDestination>,
    incoming: &IncomingDelivery,
) -> Result<(Message, Option<StorageQuotaCharge>), AmqpError> {
    let sections = MessageSections::decode(incoming.payload.clone())?;
    let now_ms = now_ms();
    let destination = match destination {
        Some(destination) => destination,
        None => SendDestination::from_address(
            messages::destination_address(&sections).ok_or_else(|| {
                let text = "the message has no destination address";
                AmqpError::new(AmqpCondition::InvalidField, text)
            })?,
        )?,
    };
    let (topic, tag) = match &destination {
        SendDestination::Topic(topic) => (Arc::clone(topic), None),
        SendDestination::Temporary(tag) => (TEMPORARY_TOPIC.into(), Some(&**tag)),
    };
    if tag.is_none() && messages::is_for_jms_queue(&sections) {
        super::queue_groups::note_send(amqp, owner, &topic);
    }
    // JMS guarantees the order of the messages of a session.
    let group = format!("{}/{}", owner.container_id, id.channel);
    let user = &*owner.identity.user;
    let origin = MessageOrigin {
        container_id: &owner.container_id,
        default_message_group: &group,
        queue_selection_key: Arc::clone(&owner.user_and_address),
        user,
        temporary_destination_tag: tag,
    };
    let charge = tag.map(|_| StorageQuotaCharge {
        user: Arc::clone(&owner.identity.user),
        due_ms: messages::due_ms(&sections.annotations, now_ms).unwrap_or(0),
    });
    Ok((messages::from_amqp(sections, &topic, &origin, now_ms)?, charge))
}
