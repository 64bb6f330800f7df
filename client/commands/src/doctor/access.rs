//! Who would be refused if access control were switched on, for clusters that are about to do so: they have
//! users, and serve everybody.

use std::collections::BTreeSet;

use ringmq::{Admin, ConnectedClient};
use ringmq_inspect::findings::{Finding, Kind, Urgency};
use ringmq_terminal::output::count;

/// Most names in a finding.
const NAMES_MAX: usize = 5;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Unready {
    /// Users without a rule, who are no administrators.
    users: Vec<String>,
    /// Programs that name no user, with their hosts.
    clients: BTreeSet<String>,
}

/// Finds them. Nobody is unready if access control is on, or nobody prepares for it.
pub(super) async fn unready(admin: &Admin) -> Unready {
    // Brokers that do not answer are reported in any case.
    let users = match admin.has_access_control().await {
        Ok(false) => admin.users("").await.unwrap_or_default(),
        _ => Vec::new(),
    };
    if users.is_empty() {
        return Unready::default();
    }
    let clients = admin.clients().await.unwrap_or_default();
    let may_nothing =
        users.into_iter().filter(|user| !user.is_administrator && user.rules.is_empty());
    Unready {
        users: may_nothing.map(|user| user.name).collect(),
        clients: clients.iter().filter(|client| client.user.is_none()).map(shown).collect(),
    }
}

fn shown(client: &ConnectedClient) -> String {
    let host = client.addresses.first().map_or_else(String::new, |at| format!(" at {}", at.ip()));
    format!("{}{host}", client.name)
}

impl Unready {
    pub(super) fn findings(&self) -> Vec<Finding> {
        let note = |found: String, advice: &str| {
            Finding::new(Kind::Access, Urgency::Note, "access control", found, advice)
        };
        let mut findings = Vec::new();
        if !self.clients.is_empty() {
            let (number, names) = (count(self.clients.len() as u64, "client"), some(&self.clients));
            findings.push(note(
                format!("it is off, and would reject {number} without valid credentials: {names}"),
                "give them a name and password; `ringmq cluster clients -o wide` shows the user of each",
            ));
        }
        if !self.users.is_empty() {
            let (number, names) = (count(self.users.len() as u64, "user"), some(&self.users));
            findings.push(note(
                format!("it is off, and {number} would have no permissions with it on: {names}"),
                "`ringmq acl create USER --help` shows how to grant permissions",
            ));
        }
        findings
    }
}

fn some<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let mut names = names.into_iter();
    let first: Vec<&str> = names.by_ref().take(NAMES_MAX).map(String::as_str).collect();
    let more = if names.next().is_some() { ", ..." } else { "" };
    first.join(", ") + more
}
