//! `cluster clients`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmq::{Admin, ConnectedClient};
use ringmq_args::{Clients, Global};
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::{self, Column, Form, age, line, milliseconds};
use serde::Serialize;

use super::away::{self, Away};
use super::cluster::BROKERS_ADVICE;

/// Most characters of a client's text in a table.
pub(super) const TEXT_MAX: usize = 60;

#[derive(Serialize)]
struct ClientRow {
    /// `null`: an older client.
    client: Option<String>,
    name: String,
    language: Option<String>,
    version: Option<String>,
    through: Option<String>,
    user: Option<String>,
    addresses: Vec<String>,
    brokers: BTreeSet<String>,
    connected_ms: u64,
    producer_groups: BTreeSet<String>,
    subscriptions: Vec<SubscriptionRow>,
    memberships: Vec<MembershipRow>,
}

#[derive(Serialize)]
struct SubscriptionRow {
    group: Option<String>,
    topic: String,
    filter: String,
}

#[derive(Serialize)]
struct MembershipRow {
    group: String,
    member: String,
    queues: Vec<QueueRow>,
}

#[derive(Serialize)]
struct QueueRow {
    topic: String,
    broker: String,
    queue: u32,
}

const COLUMNS: &[Column<ClientRow>] = &[
    Column::text("CLIENT", |row: &ClientRow| {
        line(row.client.as_ref().unwrap_or(&row.name), TEXT_MAX)
    }),
    Column::text("ADDRESS", |row: &ClientRow| hosts(&row.addresses)),
    Column::number("CONNECTED", |row: &ClientRow| age(Duration::from_millis(row.connected_ms))),
    Column::text("LANGUAGE", |row: &ClientRow| or_dash(row.language.as_deref())),
    Column::text("VERSION", |row: &ClientRow| or_dash(row.version.as_deref())),
    Column::text("PRODUCER GROUPS", |row: &ClientRow| listed(&row.producer_groups)),
    Column::text("CONSUMES", |row: &ClientRow| consumes(&row.subscriptions)),
    Column::number("QUEUES", |row: &ClientRow| {
        row.memberships.iter().map(|member| member.queues.len()).sum::<usize>().to_string()
    }),
    Column::text("NAME", |row: &ClientRow| or_dash(Some(&row.name))).wide(),
    Column::text("THROUGH", |row: &ClientRow| or_dash(row.through.as_deref())).wide(),
    Column::text("USER", |row: &ClientRow| or_dash(row.user.as_deref())).wide(),
    Column::text("BROKERS", |row: &ClientRow| listed(&row.brokers)).wide(),
    Column::number("CONNECTIONS", |row: &ClientRow| row.addresses.len().to_string()).wide(),
    Column::text("OWNS", |row: &ClientRow| {
        let queues = row.memberships.iter().flat_map(|member| &member.queues);
        let names = queues.map(|q| format!("{}/{}/{}", q.topic, q.broker, q.queue));
        names.collect::<Vec<_>>().join(" ")
    })
    .wide(),
];

/// Text that a client chose, for a table.
pub(super) fn or_dash(text: Option<&str>) -> String {
    text.filter(|text| !text.is_empty()).map_or_else(|| "-".to_owned(), |text| line(text, TEXT_MAX))
}

pub(super) fn listed<'a>(texts: impl IntoIterator<Item = &'a String>) -> String {
    let texts: Vec<String> = texts.into_iter().map(|text| line(text, TEXT_MAX)).collect();
    or_dash_all(&texts)
}

fn or_dash_all(texts: &[String]) -> String {
    if texts.is_empty() { "-".to_owned() } else { texts.join(", ") }
}

/// The hosts of these addresses, each once.
pub(super) fn hosts(addresses: &[String]) -> String {
    let host = |address: &String| address.rsplit_once(':').map(|(host, _)| host.to_owned());
    listed(&addresses.iter().filter_map(host).collect::<BTreeSet<_>>())
}

/// Topics by group, as in `billing: orders, refunds`.
fn consumes(subscriptions: &[SubscriptionRow]) -> String {
    let mut groups: BTreeMap<Option<&str>, Vec<String>> = BTreeMap::new();
    for SubscriptionRow { group, topic, filter } in subscriptions {
        let topic = match filter.as_str() {
            "*" => line(topic, TEXT_MAX),
            filter => format!("{} ({})", line(topic, TEXT_MAX), line(filter, TEXT_MAX)),
        };
        groups.entry(group.as_deref()).or_default().push(topic);
    }
    let named = groups.into_iter().map(|(group, topics)| match group {
        Some(group) => format!("{}: {}", line(group, TEXT_MAX), topics.join(", ")),
        None => topics.join(", "),
    });
    let named: Vec<String> = named.collect();
    if named.is_empty() { "-".to_owned() } else { named.join("; ") }
}

pub(super) async fn run(args: &Clients, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let asked = away::ask(admin, global, async || match &args.broker {
        Some(broker) => admin.clients_of(broker).await,
        None => admin.clients().await,
    });
    let asked = asked.await;
    let mut away = Away::anywhere(admin).await?;
    if let Some(broker) = &args.broker {
        away.only(broker);
    }
    let mut clients = asked.map_err(|mut failure| {
        if failure.exit == Exit::NotFound {
            failure.advice = BROKERS_ADVICE.to_owned();
        }
        away.doubt(failure)
    })?;
    clients.retain(|client| {
        args.topic.as_ref().is_none_or(|topic| client.consumes(topic))
            && args.group.as_ref().is_none_or(|group| client.belongs_to(group))
    });
    let total = clients.len();
    clients.truncate(args.limit as usize);
    let rows: Vec<ClientRow> = clients.into_iter().map(row).collect();
    if global.output == Form::Json {
        let total = ("clients_total", serde_json::json!(total));
        output::json_beside("clients", &rows, away.names(), Some(total))?;
    } else {
        output::list(global.output, "clients", &rows, COLUMNS)?;
    }
    away.warn("clients that are connected only there are not shown");
    if rows.len() < total && !global.quiet {
        eprintln!("showing {} of {total} clients; --limit shows more", rows.len());
    }
    Ok(())
}

fn row(client: ConnectedClient) -> ClientRow {
    let subscriptions = client.subscriptions.into_iter().map(|subscription| SubscriptionRow {
        group: subscription.group,
        topic: subscription.topic,
        filter: subscription.filter,
    });
    let memberships = client.memberships.into_iter().map(|membership| MembershipRow {
        group: membership.group,
        member: membership.member,
        queues: membership
            .queues
            .into_iter()
            .map(|queue| QueueRow {
                topic: queue.topic.to_string(),
                broker: queue.broker.to_string(),
                queue: queue.id,
            })
            .collect(),
    });
    ClientRow {
        client: client.id,
        name: client.name,
        language: client.language,
        version: client.version,
        through: client.through,
        user: client.user,
        addresses: client.addresses.iter().map(ToString::to_string).collect(),
        brokers: client.brokers,
        connected_ms: milliseconds(client.connected),
        producer_groups: client.producer_groups,
        subscriptions: subscriptions.collect(),
        memberships: memberships.collect(),
    }
}
