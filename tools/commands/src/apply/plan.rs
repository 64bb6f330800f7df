//! What the masters have, how it differs from a file, and the requests that remove a difference.

use std::collections::BTreeMap;
use std::fmt;

use ringmq::access::{User, UserSpec};
use ringmq::{Admin, BrokerDefinitions, GroupSpec, TopicSpec};
use ringmq_args::TopicCreateOrAlterArgs;
use ringmq_inspect::text::format_names;
use ringmq_terminal::failure::CommandError;
use serde::Serialize;

use super::file::Location;

/// The definitions of every master.
pub(super) struct ClusterState {
    pub(super) brokers: Vec<BrokerDefinitions>,
    /// For each broker, its users by name. Empty unless the file has users.
    pub(super) users: BTreeMap<String, BTreeMap<String, User>>,
}

/// One topic, group or user, as each broker that has it reports it.
pub(super) type Copies<'a, T> = [(&'a str, &'a T)];

/// All that one topic, group or user needs.
#[derive(Serialize)]
pub(super) struct Change {
    action: &'static str,
    kind: &'static str,
    name: String,
    line: usize,
    /// Empty for a creation.
    pub(super) differences: Vec<Difference>,
    /// What needs confirmation. Each continues the sentence "This".
    pub(super) risks: Vec<String>,
    applied: bool,
    #[serde(skip)]
    pub(super) location: Location,
    #[serde(skip)]
    pub(super) steps: Vec<Step>,
    #[serde(skip)]
    pub(super) demotes_caller: bool,
}

/// A setting that has another value than the file's on some broker.
#[derive(Serialize)]
pub(super) struct Difference {
    pub(super) key: &'static str,
    pub(super) present: String,
    pub(super) wanted: String,
}

/// What one command would do.
pub(super) enum Step {
    CreateTopic(TopicCreateOrAlterArgs),
    UpdateTopic(TopicSpec),
    FixTopic,
    CreateGroup(GroupSpec),
    UpdateGroup(GroupSpec),
    CreateUser(UserSpec),
    UpdateUser(UserSpec),
}

impl ClusterState {
    /// Only administrators may read the users.
    pub(super) async fn read(
        admin: &Admin,
        with_users: bool,
    ) -> Result<ClusterState, CommandError> {
        let brokers = admin.definitions().await?;
        let mut users = BTreeMap::new();
        for on in brokers.iter().filter(|_| with_users) {
            let listed = admin.users_of(&on.broker).await?.into_iter();
            users.insert(on.broker.clone(), listed.map(|it| (it.name.clone(), it)).collect());
        }
        Ok(ClusterState { brokers, users })
    }

    /// What `find` returns on each broker.
    pub(super) fn copies<'a, T>(
        &'a self,
        find: impl Fn(&'a BrokerDefinitions) -> Option<&'a T>,
    ) -> Vec<(&'a str, &'a T)> {
        self.brokers.iter().filter_map(|on| Some((&*on.broker, find(on)?))).collect()
    }

    /// The brokers that have none of these copies.
    pub(super) fn brokers_without<T>(&self, copies: &Copies<'_, T>) -> Vec<String> {
        let names = self.brokers.iter().map(|on| on.broker.clone());
        names.filter(|name| copies.iter().all(|(broker, _)| broker != name)).collect()
    }
}

impl Change {
    /// The creation of a topic, group or user.
    pub(super) fn create(kind: &'static str, name: &str, at: &Location, step: Step) -> Change {
        Change { action: "create", steps: vec![step], ..Change::alter(kind, name, at) }
    }

    /// A change of one that exists, without a difference so far.
    pub(super) fn alter(kind: &'static str, name: &str, at: &Location) -> Change {
        Change {
            action: "alter",
            kind,
            name: name.to_owned(),
            line: at.line,
            differences: Vec::new(),
            risks: Vec::new(),
            applied: false,
            location: at.clone(),
            steps: Vec::new(),
            demotes_caller: false,
        }
    }

    /// Notes a difference if the file names a value, and a copy has another one. Values are compared
    /// as text, so their format must not round. Returns whether they differ.
    pub(super) fn compare<T>(
        &mut self,
        key: &'static str,
        wanted: Option<String>,
        copies: &Copies<'_, T>,
        value_of: impl Fn(&T) -> String,
    ) -> bool {
        let Some(wanted) = wanted else { return false };
        let mut brokers_by_value: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (broker, copy) in copies {
            brokers_by_value.entry(value_of(copy)).or_default().push((*broker).to_owned());
        }
        if brokers_by_value.keys().all(|value| *value == wanted) {
            return false;
        }
        let show = |(value, brokers): (&String, &Vec<String>)| match brokers_by_value.len() {
            1 => value.clone(),
            _ => format!("{value} on {}", format_names(brokers)),
        };
        let present = Vec::from_iter(brokers_by_value.iter().map(show)).join("; ");
        self.differences.push(Difference { key, present, wanted });
        true
    }

    /// Notes that these brokers should have the object too.
    pub(super) fn add_missing_brokers(&mut self, missing: &[String]) {
        if !missing.is_empty() {
            let present = format!("missing on {}", format_names(missing));
            self.differences.push(Difference { key: "broker", present, wanted: "created".into() });
        }
    }

    /// The change, unless there is no difference.
    pub(super) fn if_needed(self) -> Option<Change> {
        (!self.differences.is_empty()).then_some(self)
    }

    /// Sends the requests.
    pub(super) async fn make(&mut self, admin: &Admin) -> Result<(), CommandError> {
        for step in std::mem::take(&mut self.steps) {
            match step {
                Step::CreateTopic(args) => _ = crate::topic::create_topic(&args, admin).await?,
                Step::UpdateTopic(spec) => admin.update_topic(spec).await?,
                Step::FixTopic => admin.fix_topic(&self.name).await?,
                Step::CreateGroup(spec) => admin.create_group(spec).await?,
                Step::UpdateGroup(spec) => admin.update_group(spec).await?,
                Step::CreateUser(spec) => admin.create_user(spec).await?,
                Step::UpdateUser(spec) => admin.update_user(spec).await?,
            }
        }
        self.applied = true;
        Ok(())
    }

    /// What was done, as in `created topic orders`.
    pub(super) fn summary(&self) -> String {
        let done = if self.action == "create" { "created" } else { "changed" };
        format!("{done} {} {}", self.kind, self.name)
    }
}

/// The lines of the plan.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} {} {}", self.action, self.kind, self.name)?;
        for Difference { key, present, wanted } in &self.differences {
            writeln!(f, "  {key}: {present} -> {wanted}")?;
        }
        self.risks.iter().try_for_each(|risk| writeln!(f, "  needs confirmation: {risk}"))
    }
}

/// A limit, for which 0 means none.
pub(super) fn show_limit(limit: impl Into<u64>) -> String {
    match limit.into() {
        0 => "none".to_owned(),
        limit => limit.to_string(),
    }
}
