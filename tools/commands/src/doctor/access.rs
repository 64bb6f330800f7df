//! Finds who would be rejected if access control were enabled, in clusters that prepare for it:
//! they have users, but access control is off. Also finds gateways with unsafe settings.

use std::collections::BTreeSet;

use ringmq::{Admin, ConnectedClient};
use ringmq_gateway_base::unsafe_gateway_settings;
use ringmq_inspect::findings::{Finding, FindingKind, Urgency};
use ringmq_terminal::output::count;

/// Maximum number of names in a finding.
const NAMES_MAX: usize = 5;

/// The users and clients that would lose access if access control were enabled.
#[derive(Debug, Default)]
pub(crate) struct AccessControlGaps {
    /// Users who have no ACL rule and are not administrators.
    users_without_acls: Vec<String>,
    /// Clients that are not authenticated, with their hosts.
    unauthenticated_clients: BTreeSet<String>,
}

/// Finds the gaps. There are none if access control is on, or if no user exists.
pub(super) async fn find_gaps(admin: &Admin) -> AccessControlGaps {
    // Errors are ignored: other findings report unresponsive brokers.
    let users = match admin.has_access_control().await {
        Ok(false) => admin.users("").await.unwrap_or_default(),
        _ => Vec::new(),
    };
    if users.is_empty() {
        return AccessControlGaps::default();
    }
    let clients = admin.clients().await.unwrap_or_default();
    let without_permissions =
        users.into_iter().filter(|user| !user.is_administrator && user.rules.is_empty());
    AccessControlGaps {
        users_without_acls: without_permissions.map(|user| user.name).collect(),
        unauthenticated_clients: clients
            .iter()
            .filter(|client| client.user.is_none())
            .map(client_label)
            .collect(),
    }
}

/// One note for each unsafe setting that some gateway has.
pub(super) async fn unsafe_gateway_findings(admin: &Admin) -> Vec<Finding> {
    const SETTINGS: [(&str, &str, &str); 2] = [
        (
            "anonymous_user",
            "admits clients without credentials",
            "give that user only permissions that anyone may have, or remove the setting",
        ),
        (
            "mqtt_drop_rejected",
            "acknowledges and drops the rejected messages of MQTT 3.1.1 clients",
            "remove the setting, unless those messages may be lost",
        ),
    ];
    let clients = admin.clients().await.unwrap_or_default();
    let findings = SETTINGS.into_iter().filter_map(|(setting, effect, advice)| {
        let has_it = |it: &&ConnectedClient| {
            it.through.is_none() && unsafe_gateway_settings(&it.name).any(|it| it == setting)
        };
        let addresses = clients.iter().filter(has_it).filter_map(|it| it.addresses.first());
        let hosts = BTreeSet::from_iter(addresses.map(|at| at.ip().to_string()));
        let found = format!("{setting} {effect}, at {}", first_names(&hosts));
        let note = Finding::new(FindingKind::Access, Urgency::Note, "gateways", found, advice);
        (!hosts.is_empty()).then_some(note)
    });
    findings.collect()
}

fn client_label(client: &ConnectedClient) -> String {
    let host = client.addresses.first().map_or_else(String::new, |at| format!(" at {}", at.ip()));
    format!("{}{host}", client.name)
}

impl AccessControlGaps {
    pub(super) fn findings(&self) -> Vec<Finding> {
        let note = |found: String, advice: &str| {
            Finding::new(FindingKind::Access, Urgency::Note, "access control", found, advice)
        };
        let mut findings = Vec::new();
        if !self.unauthenticated_clients.is_empty() {
            let number = count(self.unauthenticated_clients.len() as u64, "client");
            let names = first_names(&self.unauthenticated_clients);
            findings.push(note(
                format!("it is off, and would reject {number} without valid credentials: {names}"),
                "give them a name and password; `ringmq cluster clients -o wide` shows the user of each",
            ));
        }
        if !self.users_without_acls.is_empty() {
            let number = count(self.users_without_acls.len() as u64, "user");
            let names = first_names(&self.users_without_acls);
            findings.push(note(
                format!("it is off, and {number} would have no permissions with it on: {names}"),
                "`ringmq acl create USER --help` shows how to grant permissions",
            ));
        }
        findings
    }
}

fn first_names<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let mut names = names.into_iter();
    let first: Vec<&str> = names.by_ref().take(NAMES_MAX).map(String::as_str).collect();
    let more = if names.next().is_some() { ", ..." } else { "" };
    first.join(", ") + more
}
