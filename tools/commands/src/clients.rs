//! `cluster clients`: lists the clients that are connected to the brokers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmq::{Admin, ConnectedClient};
use ringmq_args::{ClusterClientsArgs, GlobalOptions};
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::output::{
    self, ListColumn, OutputFormat, age, line_or_dash, milliseconds, sanitize_line, value_or_dash,
};
use serde::Serialize;

use super::cluster::BROKERS_ADVICE;
use super::offline::{self, OfflineBrokers};

/// Maximum number of characters of a client-supplied text in a table.
pub(super) const TEXT_MAX: usize = 60;

#[derive(Serialize)]
struct ClientRow {
    /// The client's id; `null` if it has none.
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
    queues: Vec<AssignedQueueRow>,
}

#[derive(Serialize)]
struct AssignedQueueRow {
    topic: String,
    broker: String,
    queue: u32,
}

const COLUMNS: &[ListColumn<ClientRow>] = &[
    ListColumn::text("CLIENT", |row: &ClientRow| {
        sanitize_line(row.client.as_ref().unwrap_or(&row.name), TEXT_MAX)
    }),
    ListColumn::text("ADDRESS", |row: &ClientRow| format_hosts(&row.addresses)),
    ListColumn::number("CONNECTED", |row: &ClientRow| age(Duration::from_millis(row.connected_ms))),
    ListColumn::text("LANGUAGE", |row: &ClientRow| line_or_dash(row.language.as_deref(), TEXT_MAX)),
    ListColumn::text("VERSION", |row: &ClientRow| line_or_dash(row.version.as_deref(), TEXT_MAX)),
    ListColumn::text("PRODUCER GROUPS", |row: &ClientRow| format_list(&row.producer_groups)),
    ListColumn::text("CONSUMES", |row: &ClientRow| format_subscriptions(&row.subscriptions)),
    ListColumn::number("QUEUES", |row: &ClientRow| {
        row.memberships.iter().map(|member| member.queues.len()).sum::<usize>().to_string()
    }),
    ListColumn::text("NAME", |row: &ClientRow| line_or_dash(Some(&row.name), TEXT_MAX)).wide(),
    ListColumn::text("THROUGH", |row: &ClientRow| line_or_dash(row.through.as_deref(), TEXT_MAX))
        .wide(),
    ListColumn::text("USER", |row: &ClientRow| line_or_dash(row.user.as_deref(), TEXT_MAX)).wide(),
    ListColumn::text("BROKERS", |row: &ClientRow| format_list(&row.brokers)).wide(),
    ListColumn::number("CONNECTIONS", |row: &ClientRow| row.addresses.len().to_string()).wide(),
    ListColumn::text("OWNS", |row: &ClientRow| {
        let queues = row.memberships.iter().flat_map(|member| &member.queues);
        let names = queues.map(|q| format!("{}/{}/{}", q.topic, q.broker, q.queue));
        names.collect::<Vec<_>>().join(" ")
    })
    .wide(),
];

pub(super) fn format_list<'a>(texts: impl IntoIterator<Item = &'a String>) -> String {
    let texts: Vec<String> = texts.into_iter().map(|text| sanitize_line(text, TEXT_MAX)).collect();
    value_or_dash(Some(texts.join(", ")))
}

/// The hosts of these addresses, each once.
pub(super) fn format_hosts(addresses: &[String]) -> String {
    let host = |address: &String| address.rsplit_once(':').map(|(host, _)| host.to_owned());
    format_list(&addresses.iter().filter_map(host).collect::<BTreeSet<_>>())
}

/// Topics by group, as in `billing: orders, refunds`.
fn format_subscriptions(subscriptions: &[SubscriptionRow]) -> String {
    let mut groups: BTreeMap<Option<&str>, Vec<String>> = BTreeMap::new();
    for SubscriptionRow { group, topic, filter } in subscriptions {
        let topic = match filter.as_str() {
            "*" => sanitize_line(topic, TEXT_MAX),
            filter => {
                format!("{} ({})", sanitize_line(topic, TEXT_MAX), sanitize_line(filter, TEXT_MAX))
            }
        };
        groups.entry(group.as_deref()).or_default().push(topic);
    }
    let named = groups.into_iter().map(|(group, topics)| match group {
        Some(group) => format!("{}: {}", sanitize_line(group, TEXT_MAX), topics.join(", ")),
        None => topics.join(", "),
    });
    value_or_dash(Some(named.collect::<Vec<_>>().join("; ")))
}

pub(super) async fn run(
    args: &ClusterClientsArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let response =
        offline::query_waiting_out_silent_brokers(admin, global, async || match &args.broker {
            Some(broker) => admin.clients_of(broker).await,
            None => admin.clients().await,
        });
    let response = response.await;
    let mut offline = OfflineBrokers::in_cluster(admin).await?;
    if let Some(broker) = &args.broker {
        offline.retain_only(broker);
    }
    let mut clients = response.map_err(|mut failure| {
        if failure.exit == CommandExit::NotFound {
            failure.advice = BROKERS_ADVICE.to_owned();
        }
        offline.not_found_to_unreachable(failure)
    })?;
    clients.retain(|client| {
        args.topic.as_ref().is_none_or(|topic| client.consumes(topic))
            && args.group.as_ref().is_none_or(|group| client.belongs_to(group))
    });
    let total = clients.len();
    clients.truncate(args.limit as usize);
    let rows: Vec<ClientRow> = clients.into_iter().map(client_row).collect();
    if global.output == OutputFormat::Json {
        let total = ("clients_total", serde_json::json!(total));
        output::json_with_offline("clients", &rows, offline.names(), Some(total))?;
    } else {
        output::list(global.output, "clients", &rows, COLUMNS)?;
    }
    offline.warn("clients that are connected only there are not shown");
    if rows.len() < total && !global.quiet {
        eprintln!("showing {} of {total} clients; --limit shows more", rows.len());
    }
    Ok(())
}

fn client_row(client: ConnectedClient) -> ClientRow {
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
            .map(|queue| AssignedQueueRow {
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
